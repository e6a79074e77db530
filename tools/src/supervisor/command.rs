//! A command that is to be started, and its watchdog as the holder sees it.
//!
//! If the watchdog is killed, the holder becomes the parent of its processes, as the system's subreaper. It kills them.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::File,
    io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid};
use tokio::{
    process::{Child, ChildStderr, ChildStdout},
    time::sleep,
};

use sequor_supervisor::{Report, Time, Word, watchdog::KILLED_WITHIN};

use super::{
    descendants::{self, Process},
    link::{Brief, Link, News},
    watchdog::{SURVIVE, cannot_start, own_program, pid},
};
use sequor_cli_common::{exit::Failure, terminal::output};

/// Pause between two rounds of killing.
const PAUSE: Duration = Duration::from_millis(2);

/// The watchdogs of this process that nobody has waited for yet. So no other process has their numbers.
static WATCHDOGS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

fn watchdogs() -> MutexGuard<'static, BTreeSet<i32>> {
    WATCHDOGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What is to be started. Unless told otherwise, it shares input, outputs and terminal with this process.
#[derive(Debug, Default)]
pub(crate) struct Command {
    words: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
    stdin: Input,
    stdout: Option<Stdio>,
    stderr: Option<Stdio>,
    is_unattended: bool,
    leaves_running: bool,
    pub(super) limit: Option<Duration>,
}

#[derive(Debug, Default)]
enum Input {
    #[default]
    Shared,
    Empty,
    From(OwnedFd),
}

/// The outputs of a command that are piped.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(crate) stdout: Option<ChildStdout>,
    pub(crate) stderr: Option<ChildStderr>,
}

impl Command {
    /// A program and its arguments.
    pub(crate) fn new(words: &[impl AsRef<OsStr>]) -> Self {
        Self { words: words.iter().map(Into::into).collect(), ..Self::default() }
    }

    pub(crate) fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.variables.push((name.into(), value.into()));
        self
    }

    pub(crate) fn stdin(self, from: impl Into<OwnedFd>) -> Self {
        Self { stdin: Input::From(from.into()), ..self }
    }

    pub(crate) fn stdout(self, to: impl Into<Stdio>) -> Self {
        Self { stdout: Some(to.into()), ..self }
    }

    /// Pipes its standard error, if that `is_wanted`.
    pub(crate) fn pipe_stderr(self, is_wanted: bool) -> Self {
        Self { stderr: is_wanted.then(Stdio::piped), ..self }
    }

    /// Nobody sits beside it. Ctrl-C does not reach it, and it has no terminal: if it wants to ask something, it fails
    /// at once instead of waiting for ever.
    pub(crate) fn unattended(self) -> Self {
        Self { is_unattended: true, stdin: Input::Empty, ..self }
    }

    /// Whether it is over when the command itself has ended, and not the last process that it has started.
    pub(crate) fn leave_running(self, leaves_running: bool) -> Self {
        Self { leaves_running, ..self }
    }

    /// How long it may take.
    pub(crate) fn limit(self, limit: Option<Duration>) -> Self {
        Self { limit, ..self }
    }

    /// Starts its watchdog, for a lease with this time to live that is sure until then. When all processes have ended,
    /// a task calls `ended`.
    pub(super) fn start(
        self,
        lease: (Duration, Time),
        context: Option<&Path>,
        ended: impl FnOnce(Option<Report>) + Send + 'static,
    ) -> Result<(Watched, Outputs), Failure> {
        let cannot = cannot_start(&self.words[0]);
        let (mut child, link) = self.spawn(lease, context).map_err(cannot)?;
        let outputs = Outputs { stdout: child.stdout.take(), stderr: child.stderr.take() };
        let pid = child.id().and_then(pid).expect("nobody has waited for it");
        watchdogs().insert(pid.as_raw_pid());
        let watched = Watched { pid, link: Arc::new(link) };
        let (following, started) = (watched.clone(), Process::find(pid).map(|seen| seen.started));
        tokio::spawn(async move { ended(following.follow(child, started).await) });
        Ok((watched, outputs))
    }

    fn spawn(self, (ttl, until): (Duration, Time), context: Option<&Path>) -> io::Result<(Child, Link)> {
        let stdin = match self.stdin {
            Input::Shared => io::stdin().as_fd().try_clone_to_owned()?,
            Input::Empty => File::open("/dev/null")?.into(),
            Input::From(from) => from,
        };
        let brief =
            Brief { ttl, until, leaves_running: self.leaves_running, has_terminal: !self.is_unattended };
        let (link, other_end) = Link::open(brief, stdin.as_fd())?;
        let mut watchdog = tokio::process::Command::new(own_program()?);
        watchdog.arg0("sequor").arg("watchdog").arg(getpid().to_string()).arg("--").args(self.words);
        watchdog
            .envs(context.map(|context| ("SEQUOR_CONTEXT", context)))
            .envs(self.variables)
            .stdin(other_end);
        watchdog.stdout(self.stdout.unwrap_or_else(Stdio::inherit));
        watchdog.stderr(self.stderr.unwrap_or_else(Stdio::inherit));
        if self.is_unattended {
            watchdog.process_group(0);
        }
        set_child_subreaper(Some(getpid()))?;
        Ok((watchdog.spawn()?, link))
    }
}

/// A watchdog that runs.
#[derive(Clone, Debug)]
pub(super) struct Watched {
    pid: Pid,
    link: Arc<Link>,
}

impl Watched {
    pub(super) fn tell(&self, word: Word) {
        // If a word is lost, the watchdog does nothing. The supervisor kills it then, when the lease ends.
        self.link.send(&word);
        self.send(Signal::CONT);
    }

    pub(super) fn kill(&self) {
        self.send(Signal::KILL);
    }

    fn send(&self, signal: Signal) {
        if watchdogs().contains(&self.pid.as_raw_pid()) {
            let _is_gone = kill_process(self.pid, signal);
        }
    }

    /// Waits until the watchdog and all that it has watched have ended. It was `started` at that tick of the system.
    async fn follow(self, mut child: Child, started: Option<u64>) -> Option<Report> {
        let mut report = None;
        while let Some(news) = self.link.next().await {
            match news {
                News::Remark(text) => output::say("sequor", &text),
                News::Report(last) => report = Some(last),
            }
        }
        let _status = child.wait().await;
        watchdogs().remove(&self.pid.as_raw_pid());
        if let (None, Some(started)) = (report, started) {
            kill_orphans(started).await;
        }
        report
    }
}

/// Kills what a watchdog has left that was killed itself.
async fn kill_orphans(started: u64) {
    // A shell may have started others before it became this program.
    let is_younger = |child| Process::find(child).is_none_or(|child| child.started >= started);
    let is_orphan = |child: Pid| !watchdogs().contains(&child.as_raw_pid()) && is_younger(child);
    let begun = Instant::now();
    while begun.elapsed() < KILLED_WITHIN {
        let killed = descendants::signal(Signal::KILL, is_orphan);
        if killed.is_empty() {
            break;
        }
        sleep(PAUSE).await;
        // Nobody asks how they have ended.
        killed.into_iter().for_each(|process| _ = waitpid(Some(process), WaitOptions::NOHANG));
    }
    if let Some(named) = descendants::named(is_orphan) {
        output::say("sequor", &format!("{SURVIVE}: {named}"));
    }
}

/// Whether a command with this exit code was ended by a signal, or had a command whose end it reports: by which one.
pub(crate) fn by_signal(code: u8) -> Option<u8> {
    code.checked_sub(128).filter(|signal| (1..=64).contains(signal))
}
