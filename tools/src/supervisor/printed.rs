//! What a command prints: passed on as it comes, with its last line kept. Many programs say there what is wrong.

use std::{
    os::fd::AsFd,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    task::JoinHandle,
    time::timeout,
};

use super::Outputs;
use sequor_cli_common::terminal::outlet::Stream;

/// How long the last words of a command are waited for that has ended.
pub(crate) const LAST_WORDS: Duration = Duration::from_millis(200);
/// How much of the end is kept. Bytes.
const END_BYTES: usize = 4 << 10;
/// How much of the last line is told. Bytes.
const LINE_BYTES: usize = 300;

/// See the file's header.
#[derive(Debug)]
pub(crate) struct Printed {
    /// Of stderr, and of stdout.
    ends: [Arc<Mutex<Vec<u8>>>; 2],
    passing: Vec<JoinHandle<()>>,
}

impl Printed {
    /// Takes those outputs that are piped.
    pub(crate) fn by(outputs: Outputs) -> Self {
        let ends = <[Arc<Mutex<Vec<u8>>>; 2]>::default();
        let [end_of_stderr, end_of_stdout] = ends.clone();
        let of_stderr = outputs.stderr.map(|from| tokio::spawn(pass_on(from, Stream::Err, end_of_stderr)));
        let of_stdout = outputs.stdout.map(|from| tokio::spawn(pass_on(from, Stream::Out, end_of_stdout)));
        Self { ends, passing: of_stderr.into_iter().chain(of_stdout).collect() }
    }

    /// The last line of a command that has ended: of stderr, if there is one. Empty if it has printed nothing.
    pub(crate) async fn last_line(self) -> String {
        let all = async {
            for passing in self.passing {
                let _passed = passing.await;
            }
        };
        // The last output may still be in the pipe.
        let _last = timeout(LAST_WORDS, all).await;
        let last = |end: &Arc<Mutex<Vec<u8>>>| last_line(&end.lock().unwrap_or_else(PoisonError::into_inner));
        self.ends.iter().map(last).find(|line| !line.is_empty()).unwrap_or_default()
    }
}

async fn pass_on(mut from: impl AsyncRead + AsFd + Unpin, to: Stream, end: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = vec![0; END_BYTES];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        {
            let mut end = end.lock().unwrap_or_else(PoisonError::into_inner);
            end.extend_from_slice(&buffer[..count]);
            let spare = end.len().saturating_sub(END_BYTES);
            end.drain(..spare);
        }
        to.pass_on(&buffer[..count], from.as_fd()).await;
    }
}

/// The last line in which something stands, for people. The causes of an error belong to it, as `sequor` prints them.
pub(crate) fn last_line(printed: &[u8]) -> String {
    let text = String::from_utf8_lossy(printed);
    let mut line = String::new();
    for above in text.lines().rev().map(str::trim_end).filter(|line| !line.trim().is_empty()) {
        line.insert_str(0, above.trim_start());
        if !above.starts_with("  because: ") {
            break;
        }
        line.insert_str(0, "; ");
    }
    line.truncate(line.floor_char_boundary(LINE_BYTES));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_has_text_and_its_causes() {
        assert_eq!(last_line(b""), "");
        assert_eq!(last_line(b"one\ntwo\n\n  \n"), "two");
        let error = b"begun\nsequor: cannot start /bin/reprot\n  because: No such file\n";
        assert_eq!(last_line(error), "sequor: cannot start /bin/reprot; because: No such file");
        assert_eq!(last_line(&[b'x'; 1000]).len(), LINE_BYTES);
    }
}
