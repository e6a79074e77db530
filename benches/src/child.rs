//! Child processes that end with this one.
//!
//! The standard input of a child is a pipe from this process. The child ends when the pipe closes, so no process is
//! left behind, however this one ends. A child reports that it is ready with one line on its standard output.

use sequor_cli_common::exit::{Exit, Failure, cannot};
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

/// Longest wait for a child to be ready: three nodes of a peer, and who leads them.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Longest wait for a child that was told to end. Then it is killed.
const END_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two looks at it.
const LOOK: Duration = Duration::from_millis(10);

/// A program does not start.
fn cannot_start(program: &str, error: io::Error) -> Failure {
    cannot(format_args!("start {program}: is it installed and in PATH?"))(error)
}

/// A process that ends with this one.
#[derive(Debug)]
pub(crate) struct Dependant {
    child: Child,
    output: BufReader<ChildStdout>,
    program: String,
}

impl Dependant {
    /// Starts a program. Its stderr is ours.
    ///
    /// # Errors
    /// If it cannot be started.
    pub(crate) fn start<A: AsRef<OsStr>>(
        program: impl AsRef<OsStr>,
        arguments: impl IntoIterator<Item = A>,
        environment: impl IntoIterator<Item = (String, OsString)>,
    ) -> Result<Self, Failure> {
        let name = program.as_ref().to_string_lossy().into_owned();
        let started = Command::new(program.as_ref())
            .args(arguments)
            .envs(environment)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = started.map_err(|error| cannot_start(&name, error))?;
        let output = BufReader::new(child.stdout.take().expect("it was asked for"));
        Ok(Self { child, output, program: name })
    }

    /// Waits for the line that says that it is ready.
    ///
    /// # Errors
    /// If it ends before, or takes too long.
    pub(crate) fn ready(&mut self) -> Result<String, Failure> {
        self.ready_within(READY_TIMEOUT)
    }

    fn ready_within(&mut self, patience: Duration) -> Result<String, Failure> {
        let until = Instant::now() + patience;
        let mut line = Vec::new();
        while line.last() != Some(&b'\n') {
            let program = &self.program;
            if !is_readable(self.output.get_ref(), until.saturating_duration_since(Instant::now())) {
                let text = format!("{program} was not ready within {} s", patience.as_secs());
                return Err(Exit::Error.because(text));
            }
            // What is there may be half a line; what follows it is not ours to take.
            let there = self.output.fill_buf().unwrap_or_default();
            let bytes = there.iter().position(|&byte| byte == b'\n').map_or(there.len(), |end| end + 1);
            if bytes == 0 {
                return Err(Exit::Error.because(format!(
                    "{program} ended before it was ready; what it wrote to stderr says why"
                )));
            }
            line.extend_from_slice(&there[..bytes]);
            self.output.consume(bytes);
        }
        Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
    }

    /// Its process id.
    #[must_use]
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Dependant {
    fn drop(&mut self) {
        // Its input is closed, so it ends by itself, and ends what depends on it.
        drop(self.child.stdin.take());
        let until = Instant::now() + END_TIMEOUT;
        while Instant::now() < until {
            match self.child.try_wait() {
                Ok(None) => thread::sleep(LOOK),
                _ => return,
            }
        }
        let _already_gone = self.child.kill();
        let _already_gone = self.child.wait();
    }
}

/// Whether anything comes out of a pipe within `patience`, its end included.
fn is_readable(pipe: &ChildStdout, patience: Duration) -> bool {
    let patience = Timespec::try_from(patience).expect("a few minutes");
    loop {
        match poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&patience)) {
            Err(Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0),
        }
    }
}

/// Ends this process when its standard input closes: what a dependant starts with.
pub(crate) fn end_with_stdin() {
    thread::spawn(|| {
        let _over = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(0);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependant_says_when_it_is_ready_and_ends_with_its_input() {
        let script = "echo ready; cat > /dev/null; exit 0";
        let mut child = Dependant::start("sh", ["-c", script], []).unwrap();
        assert_eq!(child.ready().unwrap(), "ready");
        let process = child.id();
        drop(child);
        assert!(!std::path::Path::new(&format!("/proc/{process}")).exists());
    }

    #[test]
    fn one_that_never_becomes_ready_is_told() {
        let mut child = Dependant::start("sh", ["-c", "exit 3"], []).unwrap();
        assert!(child.ready().unwrap_err().to_string().contains("ended before it was ready"));
        let absent = Dependant::start("no-such-program-here", ["x"], []).unwrap_err().to_string();
        assert!(absent.starts_with("cannot start no-such-program-here"), "{absent}");
    }

    #[test]
    fn one_that_says_half_a_line_is_not_waited_for_for_ever() {
        let mut child = Dependant::start("sh", ["-c", "printf rea; cat > /dev/null"], []).unwrap();
        let ready = child.ready_within(Duration::from_millis(50));
        assert!(ready.unwrap_err().to_string().contains("was not ready within"));
    }
}
