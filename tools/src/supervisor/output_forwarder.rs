//! Forwards a command's output as it arrives, and keeps its last line, where many programs print their error.

use std::{
    os::fd::AsFd,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sequor_cli_common::terminal::output_queue::StdStream;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    task::JoinHandle,
    time::timeout,
};

use super::OutputPipes;

/// How long to wait for the remaining output of a command that has exited.
pub(crate) const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of trailing bytes that are kept.
const TAIL_BYTES: usize = 4 << 10;
/// Maximum length of the reported last line in bytes.
const LINE_BYTES: usize = 300;

/// Forwards the piped stdout and stderr of a command to this process's own, and keeps the end of each.
#[derive(Debug)]
pub(crate) struct OutputForwarder {
    /// The tails of stderr and stdout, in that order.
    output_tails: [Arc<Mutex<Vec<u8>>>; 2],
    forwarding_tasks: Vec<JoinHandle<()>>,
}

impl OutputForwarder {
    /// Starts forwarding the streams that are piped.
    pub(crate) fn start(outputs: OutputPipes) -> Self {
        let output_tails = <[Arc<Mutex<Vec<u8>>>; 2]>::default();
        let [end_of_stderr, end_of_stdout] = output_tails.clone();
        let of_stderr = outputs
            .stderr
            .map(|from| tokio::spawn(forward_and_keep_tail(from, StdStream::Err, end_of_stderr)));
        let of_stdout = outputs
            .stdout
            .map(|from| tokio::spawn(forward_and_keep_tail(from, StdStream::Out, end_of_stdout)));
        Self { output_tails, forwarding_tasks: of_stderr.into_iter().chain(of_stdout).collect() }
    }

    /// Returns the last line of a command that has exited, preferring stderr. Empty if it printed nothing.
    pub(crate) async fn wait_for_last_line(self) -> String {
        let all = async {
            for forwarding in self.forwarding_tasks {
                let _joined = forwarding.await;
            }
        };
        // Wait briefly for any output that is still in the pipe.
        let _drained = timeout(OUTPUT_DRAIN_TIMEOUT, all).await;
        let last = |end: &Arc<Mutex<Vec<u8>>>| {
            last_non_blank_line(&end.lock().unwrap_or_else(PoisonError::into_inner))
        };
        self.output_tails.iter().map(last).find(|line| !line.is_empty()).unwrap_or_default()
    }
}

async fn forward_and_keep_tail(
    mut from: impl AsyncRead + AsFd + Unpin,
    to: StdStream,
    end: Arc<Mutex<Vec<u8>>>,
) {
    let mut buffer = vec![0; TAIL_BYTES];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        {
            let mut end = end.lock().unwrap_or_else(PoisonError::into_inner);
            end.extend_from_slice(&buffer[..count]);
            let excess = end.len().saturating_sub(TAIL_BYTES);
            end.drain(..excess);
        }
        to.forward_child_output(&buffer[..count], from.as_fd()).await;
    }
}

/// Returns the last non-blank line. Trailing `because:` lines, as `sequor` prints them, are joined to their error.
pub(crate) fn last_non_blank_line(printed: &[u8]) -> String {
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
    fn last_line_skips_blank_lines_and_includes_causes() {
        assert_eq!(last_non_blank_line(b""), "");
        assert_eq!(last_non_blank_line(b"one\ntwo\n\n  \n"), "two");
        let error = b"begun\nsequor: cannot start /bin/reprot\n  because: No such file\n";
        assert_eq!(last_non_blank_line(error), "sequor: cannot start /bin/reprot; because: No such file");
        assert_eq!(last_non_blank_line(&[b'x'; 1000]).len(), LINE_BYTES);
    }
}
