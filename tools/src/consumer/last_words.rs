//! What a command says last on stderr: many programs print there what is wrong. All of it is passed on at once.

use std::{
    os::fd::AsFd as _,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{io::AsyncReadExt as _, process::ChildStderr, task::JoinHandle, time::timeout};

use crate::outlet::Stream;

/// How much of the last line is kept. Bytes.
const LINE_BYTES_MAX: usize = 1000;

/// See the file's header.
pub(super) struct LastWords {
    /// The newest bytes.
    heard: Arc<Mutex<Vec<u8>>>,
    passing: JoinHandle<()>,
}

impl LastWords {
    pub(super) fn of(mut stderr: ChildStderr) -> Self {
        let heard = Arc::<Mutex<Vec<u8>>>::default();
        let hear = Arc::clone(&heard);
        let passing = tokio::spawn(async move {
            let mut piece = [0; 4096];
            while let Ok(count @ 1..) = stderr.read(&mut piece).await {
                let piece = &piece[..count];
                Stream::Err.pass_on(piece, stderr.as_fd()).await;
                let mut heard = hear.lock().unwrap_or_else(PoisonError::into_inner);
                heard.extend(piece);
                let old = heard.len().saturating_sub(LINE_BYTES_MAX);
                heard.drain(..old);
            }
        });
        Self { heard, passing }
    }

    /// The last line, after the command has ended. Processes that it has started may go on speaking: they are waited
    /// for only this long.
    pub(super) async fn line(self, patience: Duration) -> Option<String> {
        let _speaks_on = timeout(patience, self.passing).await;
        last_line(&self.heard.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

fn last_line(heard: &[u8]) -> Option<String> {
    let mut lines = heard.rsplit(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.find(|line| !line.is_empty()).map(|line| String::from_utf8_lossy(line).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_that_says_something_counts() {
        assert_eq!(last_line(b"Traceback\n  ValueError: x\n\n").as_deref(), Some("ValueError: x"));
        assert_eq!(last_line(b"\n \n"), None);
    }
}
