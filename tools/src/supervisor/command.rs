//! The builder for a supervised command, and the lease holder's handle to its watchdog.
//!
//! The lease holder is a child subreaper. If the watchdog is killed, its processes are reparented to the lease holder,
//! which kills them.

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

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::buffered_stdout,
};
use sequor_supervisor::{
    SupervisorMessage, TimeSinceBoot, WatchdogExitMessage, watchdog::EXIT_AFTER_KILL_TIMEOUT,
};
use tokio::{
    process::{Child, ChildStderr, ChildStdout},
    time::sleep,
};

use super::{
    watchdog::{UNKILLABLE_MESSAGE, pid_from_u32, start_error_mapper},
    watchdog_socket::{WatchdogInit, WatchdogLink, WatchdogMessage},
};
use crate::platform::{
    self,
    descendant_processes::{self, ProcStat},
    proc_files::self_exe,
};

/// Delay between rounds of killing orphans.
const KILL_ROUND_DELAY: Duration = Duration::from_millis(2);

/// The pids of this process's watchdogs that have not been reaped yet, and therefore cannot have been reused.
static WATCHDOGS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

fn lock_watchdog_pids() -> MutexGuard<'static, BTreeSet<i32>> {
    WATCHDOGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A command to run under supervision. By default it inherits stdin, stdout, stderr and the terminal.
#[derive(Debug, Default)]
pub(crate) struct SupervisedCommand {
    argv: Vec<OsString>,
    env: Vec<(OsString, OsString)>,
    stdin: StdinSource,
    stdout: Option<Stdio>,
    stderr: Option<Stdio>,
    is_detached_from_terminal: bool,
    leaves_descendants_running: bool,
    pub(super) timeout: Option<Duration>,
}

#[derive(Debug, Default)]
enum StdinSource {
    #[default]
    Inherit,
    Null,
    From(OwnedFd),
}

/// The piped output streams of a command.
#[derive(Debug, Default)]
pub(crate) struct OutputPipes {
    pub(crate) stdout: Option<ChildStdout>,
    pub(crate) stderr: Option<ChildStderr>,
}

impl SupervisedCommand {
    /// Creates a command from a program and its arguments.
    pub(crate) fn new(argv: &[impl AsRef<OsStr>]) -> Self {
        Self { argv: argv.iter().map(Into::into).collect(), ..Self::default() }
    }

    pub(crate) fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.env.push((name.into(), value.into()));
        self
    }

    pub(crate) fn stdin(self, from: impl Into<OwnedFd>) -> Self {
        Self { stdin: StdinSource::From(from.into()), ..self }
    }

    pub(crate) fn stdout(self, to: impl Into<Stdio>) -> Self {
        Self { stdout: Some(to.into()), ..self }
    }

    /// Pipes the command's stderr if `is_wanted` is true.
    pub(crate) fn pipe_stderr(self, is_wanted: bool) -> Self {
        Self { stderr: is_wanted.then(Stdio::piped), ..self }
    }

    /// Detaches the command from the terminal, with stdin from `/dev/null`. Ctrl-C does not reach it, and an
    /// interactive prompt fails immediately instead of hanging.
    pub(crate) fn detach_from_terminal(self) -> Self {
        Self { is_detached_from_terminal: true, stdin: StdinSource::Null, ..self }
    }

    /// Sets whether the command counts as finished when its own process exits, even if descendants are still running.
    pub(crate) fn leave_descendants_running(self, leaves_descendants_running: bool) -> Self {
        Self { leaves_descendants_running, ..self }
    }

    /// Sets the maximum run time.
    pub(crate) fn with_timeout(self, limit: Option<Duration>) -> Self {
        Self { timeout: limit, ..self }
    }

    /// Starts the command's watchdog. `lease` holds the TTL and the time until which the lease is known to be valid. A
    /// background task calls `ended` when all processes have exited.
    pub(super) fn start_under_watchdog(
        self,
        lease: (Duration, TimeSinceBoot),
        context: Option<&Path>,
        ended: impl FnOnce(Option<WatchdogExitMessage>) + Send + 'static,
    ) -> Result<(WatchdogHandle, OutputPipes), CliError> {
        // A schedule that another program has stored may have no command.
        let program =
            self.argv.first().ok_or_else(|| CliExitCode::Error.with_message("the command is empty"))?;
        let cannot = start_error_mapper(program);
        if self.leaves_descendants_running {
            // The daemons of earlier commands have become children of this process. Nothing else reaps them.
            descendant_processes::reap_children(|child| !lock_watchdog_pids().contains(&child.as_raw_pid()));
        }

        let (mut child, link) = self.spawn_watchdog(lease, context).map_err(cannot)?;
        let outputs = OutputPipes { stdout: child.stdout.take(), stderr: child.stderr.take() };
        let pid = child.id().and_then(pid_from_u32).expect("the child has not been reaped");
        lock_watchdog_pids().insert(pid.as_raw_pid());
        let handle = WatchdogHandle { pid, link: Arc::new(link) };
        let following = handle.clone();
        let started = ProcStat::read_for_pid(pid).map(|seen| seen.start_ticks);
        tokio::spawn(async move { ended(following.wait(child, started).await) });
        Ok((handle, outputs))
    }

    fn spawn_watchdog(
        self,
        (ttl, until): (Duration, TimeSinceBoot),
        context: Option<&Path>,
    ) -> io::Result<(Child, WatchdogLink)> {
        let stdin = match self.stdin {
            StdinSource::Inherit => io::stdin().as_fd().try_clone_to_owned()?,
            StdinSource::Null => File::open("/dev/null")?.into(),
            StdinSource::From(from) => from,
        };

        let init = WatchdogInit {
            ttl,
            until,
            leaves_running: self.leaves_descendants_running,
            has_terminal: !self.is_detached_from_terminal,
        };

        let (link, other_end) = WatchdogLink::open_supervisor_end(init, stdin.as_fd())?;
        let mut watchdog = tokio::process::Command::new(self_exe()?);
        watchdog.arg0("sequor").arg("watchdog").arg(getpid().to_string()).arg("--").args(self.argv);
        watchdog.envs(context.map(|context| ("SEQUOR_CONTEXT", context))).envs(self.env).stdin(other_end);
        watchdog.stdout(self.stdout.unwrap_or_else(Stdio::inherit));
        watchdog.stderr(self.stderr.unwrap_or_else(Stdio::inherit));
        if self.is_detached_from_terminal {
            watchdog.process_group(0);
        }
        platform::become_subreaper()?;
        Ok((watchdog.spawn()?, link))
    }
}

/// A handle to a running watchdog.
#[derive(Clone, Debug)]
pub(super) struct WatchdogHandle {
    pid: Pid,
    link: Arc<WatchdogLink>,
}

impl WatchdogHandle {
    pub(super) fn send_message(&self, control: SupervisorMessage) {
        // If a message is lost, the watchdog does nothing, and the supervisor kills it when the lease expires.
        self.link.send(&control);
        self.send_signal(Signal::CONT);
    }

    pub(super) fn kill(&self) {
        self.send_signal(Signal::KILL);
    }

    fn send_signal(&self, signal: Signal) {
        if lock_watchdog_pids().contains(&self.pid.as_raw_pid()) {
            let _best_effort = kill_process(self.pid, signal);
        }
    }

    /// Waits until the watchdog and all of its processes have exited. `started` is its start time in clock ticks since
    /// boot.
    async fn wait(self, mut child: Child, started: Option<u64>) -> Option<WatchdogExitMessage> {
        let mut report = None;
        while let Some(message) = self.link.recv().await {
            match message {
                WatchdogMessage::Log(text) => buffered_stdout::print_notice("sequor", &text),
                WatchdogMessage::Report(last) => report = Some(last),
            }
        }

        let _status = child.wait().await;
        lock_watchdog_pids().remove(&self.pid.as_raw_pid());
        if let (None, Some(started)) = (report, started) {
            kill_orphans(started).await;
        }
        report
    }
}

/// Kills the processes orphaned by a watchdog that was itself killed.
async fn kill_orphans(started: u64) {
    // Do not kill children that are older than the watchdog: a shell may have started them before it exec'ed this
    // program.
    let is_younger = |child| ProcStat::read_for_pid(child).is_none_or(|child| child.start_ticks >= started);
    let is_orphan = |child: Pid| !lock_watchdog_pids().contains(&child.as_raw_pid()) && is_younger(child);
    let started_at = Instant::now();

    while started_at.elapsed() < EXIT_AFTER_KILL_TIMEOUT {
        let killed = descendant_processes::signal_descendants(Signal::KILL, is_orphan);
        if killed.is_empty() {
            break;
        }
        sleep(KILL_ROUND_DELAY).await;
        // Reap the killed processes; their exit status is irrelevant.
        killed.into_iter().for_each(|process| _ = waitpid(Some(process), WaitOptions::NOHANG));
    }

    if let Some(description) = descendant_processes::describe_descendants(is_orphan) {
        buffered_stdout::print_notice("sequor", &format!("{UNKILLABLE_MESSAGE}: {description}"));
    }
}

/// Returns the signal that a shell-style exit code (128 + signal) stands for, if any.
pub(crate) fn signal_from_exit_code(code: u8) -> Option<u8> {
    code.checked_sub(128).filter(|signal| (1..=64).contains(signal))
}
