//! A running `append` process that the test feeds in portions, so that the data in flight at a kill does not depend on
//! the speed of the machine.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    ops::Range,
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Stdio},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use serde_json::Value;

use super::{Cluster, WAIT_TIMEOUT};

/// The bytes of an input, and where its lines end.
#[derive(Clone, Debug)]
pub(crate) struct Input {
    pub(crate) bytes: Arc<[u8]>,
    line_end_offsets: Arc<[usize]>,
}

impl Input {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        let mut ends: Vec<usize> =
            (1..).zip(&bytes).filter(|(_, byte)| **byte == b'\n').map(|(end, _)| end).collect();
        if ends.last() != Some(&bytes.len()) {
            ends.push(bytes.len());
        }
        Self { bytes: bytes.into(), line_end_offsets: ends.into() }
    }

    pub(crate) fn line_count(&self) -> u64 {
        self.line_end_offsets.len() as u64
    }

    /// Returns the byte offset at which the first `lines` lines end.
    fn byte_offset_after(&self, lines: u64) -> usize {
        lines.checked_sub(1).map_or(0, |last| self.line_end_offsets[last as usize])
    }
}

/// A running `append` process, and how far its batches have been acknowledged.
#[derive(Debug)]
pub(crate) struct AppendProcess {
    input: Input,
    fed_bytes: usize,
    feed: Option<mpsc::Sender<Range<usize>>>,
    feeder: Option<JoinHandle<()>>,
    child: Child,
    acks: mpsc::Receiver<String>,
    stderr_log: PathBuf,
    /// End offset of the last acknowledged batch.
    pub(crate) acked_end_offset: u64,
}

impl AppendProcess {
    /// Starts `append` on an input, without feeding it any line yet.
    pub(crate) fn start(cluster: &Cluster, producer: &str, batch: usize, input: &Input) -> Self {
        let stderr_log = cluster.path("append.err");
        let mut child = cluster
            .command(&[
                "append",
                "--partial-line",
                "accept",
                "-o",
                "json",
                "--producer",
                producer,
                "--batch",
                &batch.to_string(),
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&stderr_log).unwrap())
            .spawn()
            .unwrap();

        let acks = stdout_line_channel(child.stdout.take().unwrap());
        let mut stdin = child.stdin.take().unwrap();
        let (feed, portions) = mpsc::channel::<Range<usize>>();
        let bytes = Arc::clone(&input.bytes);
        let feeder = thread::spawn(move || {
            for portion in portions {
                // The `append` process may have been killed.
                if stdin.write_all(&bytes[portion]).is_err() {
                    return;
                }
            }
        });

        let feed = Some(feed);
        let feeder = Some(feeder);
        Self {
            input: input.clone(),
            fed_bytes: 0,
            feed,
            feeder,
            child,
            acks,
            stderr_log,
            acked_end_offset: 0,
        }
    }

    /// Feeds the input up to line `lines`.
    pub(crate) fn feed(&mut self, lines: u64) {
        let end = self.input.byte_offset_after(lines);
        if end > self.fed_bytes {
            let feed = self.feed.as_ref().expect("the input is open until `finish`");
            feed.send(self.fed_bytes..end).expect("the feeder runs until the process is killed");
            self.fed_bytes = end;
        }
    }

    /// Waits until the log is acknowledged up to `end`.
    pub(crate) fn wait_for_offset(&mut self, end: u64) {
        while self.acked_end_offset < end {
            assert!(
                self.next_ack(),
                "append exited after offset {}: {}",
                self.acked_end_offset,
                self.stderr_log()
            );
        }
    }

    /// Reads the next acknowledgement. Returns `false` at the end of the output.
    fn next_ack(&mut self) -> bool {
        let line = match self.acks.recv_timeout(WAIT_TIMEOUT) {
            Ok(line) => line,
            Err(mpsc::RecvTimeoutError::Disconnected) => return false,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                panic!(
                    "no acknowledgement after offset {} within {WAIT_TIMEOUT:?}: {}",
                    self.acked_end_offset,
                    self.stderr_log()
                )
            }
        };

        let ack: Value = serde_json::from_str(&line).unwrap();
        let first = ack["first_offset"].as_u64().unwrap();
        let last = ack["last_offset"].as_u64().unwrap();
        assert_eq!(last + 1 - first, ack["records"].as_u64().unwrap(), "{ack}");
        assert!(
            self.acked_end_offset == 0 || first == self.acked_end_offset,
            "acknowledged {ack} after offset {}",
            self.acked_end_offset
        );
        self.acked_end_offset = last + 1;
        true
    }

    /// Kills the process with SIGKILL. Returns the acknowledged end offset, including everything that it had printed.
    pub(crate) fn kill(mut self) -> u64 {
        self.child.kill().unwrap();
        while self.next_ack() {}
        self.acked_end_offset
    }

    /// Feeds the rest of the input, and waits for a successful exit. Returns the acknowledged end offset.
    pub(crate) fn finish(mut self) -> u64 {
        self.feed(self.input.line_count());
        self.feed = None;
        while self.next_ack() {}
        let status = self.child.wait().unwrap();
        assert!(status.success(), "append: {status}: {}", self.stderr_log());
        self.acked_end_offset
    }

    /// Feeds the rest of the input, and waits for an exit with `code`. Returns stderr.
    pub(crate) fn expect_failure(mut self, code: i32) -> String {
        self.feed(self.input.line_count());
        self.feed = None;
        while self.next_ack() {}
        let status = self.child.wait().unwrap();
        assert_eq!(status.code(), Some(code), "append: {}", self.stderr_log());
        self.stderr_log()
    }

    fn stderr_log(&self) -> String {
        fs::read_to_string(&self.stderr_log).unwrap_or_default()
    }
}

impl Drop for AppendProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.feed = None;
        let _ = self.feeder.take().map(JoinHandle::join);
    }
}

/// Forwards the complete lines of a command's stdout to a channel, so that they can be awaited with a timeout.
fn stdout_line_channel(stdout: ChildStdout) -> mpsc::Receiver<String> {
    let (to_test, lines) = mpsc::channel();
    thread::spawn(move || {
        let mut stdout = BufReader::new(stdout);
        let mut line = String::new();
        // The last line of a killed command may be truncated, even in the middle of a character.
        while stdout.read_line(&mut line).is_ok() && line.ends_with('\n') {
            if to_test.send(std::mem::take(&mut line)).is_err() {
                return;
            }
        }
    });
    lines
}

/// Asserts that the whole log equals `expected`.
pub(crate) fn assert_log_is(cluster: &Cluster, expected: &[u8]) {
    let tailed = cluster.run_ok(&["tail", "--from", "start", "-o", "raw"]);
    if tailed != expected {
        let at = tailed.iter().zip(expected).take_while(|(a, b)| a == b).count();
        let found = tailed.len();
        let wanted = expected.len();
        panic!("the log is not the input: {found} bytes, not {wanted}, and they differ at byte {at}");
    }
}

/// Writes an input to a file, for commands that need one.
pub(crate) fn write(path: &Path, input: &Input) {
    fs::write(path, &input.bytes).unwrap();
}

/// Runs `append` on `input`. Returns its exit code, stdout and stderr.
pub(crate) fn append(cluster: &Cluster, args: &[&str], input: &[u8]) -> (i32, String, String) {
    cluster.run_with_input(&[&["append"], args].concat(), input)
}
