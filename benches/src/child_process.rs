//! Child processes that exit when this process does.
//!
//! A child's standard input is a pipe from this process. The child exits when the pipe closes, so no process is left
//! behind however this process ends. A child signals that it is ready with one line on its standard output.

use std::{
    ffi::{OsStr, OsString},
    io::{self, BufRead, BufReader},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};

/// Timeout for a child process to become ready. It is long enough for three nodes of a system under comparison to start
/// and elect a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a child has to exit after its input is closed. It is then killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which a child is polled for its exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the error for a program that cannot be started.
fn spawn_error(program: &str, error: io::Error) -> CliError {
    wrap_action_error(format_args!("start {program}: is it installed and in PATH?"))(error)
}

/// A child process that exits when it is dropped, or when this process exits.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    child: Child,
    output: BufReader<ChildStdout>,
    program: String,
}

impl ChildProcess {
    /// Starts a program, which inherits this process's stderr.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub(crate) fn start<A: AsRef<OsStr>>(
        program: impl AsRef<OsStr>,
        arguments: impl IntoIterator<Item = A>,
        environment: impl IntoIterator<Item = (String, OsString)>,
    ) -> Result<Self, CliError> {
        let name = program.as_ref().to_string_lossy().into_owned();
        let started = Command::new(program.as_ref())
            .args(arguments)
            .envs(environment)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = started.map_err(|error| spawn_error(&name, error))?;
        let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
        Ok(Self { child, output, program: name })
    }

    /// Waits for the child's readiness line and returns it.
    ///
    /// # Errors
    /// Fails if the child exits first, or is not ready within `READY_TIMEOUT`.
    pub(crate) fn wait_until_ready(&mut self) -> Result<String, CliError> {
        self.wait_until_ready_within(READY_TIMEOUT)
    }

    fn wait_until_ready_within(&mut self, limit: Duration) -> Result<String, CliError> {
        let deadline = Instant::now() + limit;
        let mut line = Vec::new();
        while line.last() != Some(&b'\n') {
            let program = &self.program;
            if !is_readable_within(self.output.get_ref(), deadline.saturating_duration_since(Instant::now()))
            {
                let text = format!("{program} was not ready within {} s", limit.as_secs());
                return Err(CliExitCode::Error.with_message(text));
            }

            // The buffer may hold a partial line. Consume nothing past the end of the line.
            let buffered = self.output.fill_buf().unwrap_or_default();
            let bytes = buffered.iter().position(|&byte| byte == b'\n').map_or(buffered.len(), |end| end + 1);
            if bytes == 0 {
                return Err(CliExitCode::Error.with_message(format!(
                    "{program} exited before it was ready; see its stderr for the reason"
                )));
            }
            line.extend_from_slice(&buffered[..bytes]);
            self.output.consume(bytes);
        }
        Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
    }

    /// Returns the process ID.
    #[must_use]
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Closing the input makes the child exit, which in turn stops its own children.
        drop(self.child.stdin.take());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < deadline {
            match self.child.try_wait() {
                Ok(None) => thread::sleep(POLL_INTERVAL),
                _ => return,
            }
        }

        let _already_gone = self.child.kill();
        let _already_gone = self.child.wait();
    }
}

/// Returns whether the pipe has data or reaches end-of-file within the timeout.
fn is_readable_within(pipe: &ChildStdout, limit: Duration) -> bool {
    let limit = Timespec::try_from(limit).expect("the timeout is a few minutes at most");
    loop {
        match poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&limit)) {
            Err(Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0),
        }
    }
}

/// Exits this process when its standard input closes. A child process calls this at startup.
pub(crate) fn exit_on_stdin_eof() {
    thread::spawn(|| {
        let _over = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(0);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_reports_readiness_and_exits_when_dropped() {
        let script = "echo ready; cat > /dev/null; exit 0";
        let mut child = ChildProcess::start("sh", ["-c", script], []).unwrap();
        assert_eq!(child.wait_until_ready().unwrap(), "ready");
        let process = child.pid();
        drop(child);
        assert!(!std::path::Path::new(&format!("/proc/{process}")).exists());
    }

    #[test]
    fn child_that_exits_early_or_cannot_start_is_an_error() {
        let mut child = ChildProcess::start("sh", ["-c", "exit 3"], []).unwrap();
        assert!(child.wait_until_ready().unwrap_err().to_string().contains("exited before it was ready"));
        let absent = ChildProcess::start("no-such-program-here", ["x"], []).unwrap_err().to_string();
        assert!(absent.starts_with("cannot start no-such-program-here"), "{absent}");
    }

    #[test]
    fn partial_readiness_line_times_out() {
        let mut child = ChildProcess::start("sh", ["-c", "printf rea; cat > /dev/null"], []).unwrap();
        let ready = child.wait_until_ready_within(Duration::from_millis(50));
        assert!(ready.unwrap_err().to_string().contains("was not ready within"));
    }
}
