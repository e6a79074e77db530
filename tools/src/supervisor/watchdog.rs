//! `sequor watchdog`: the process between a lease holder and its command. It executes the actions of a [`Watchdog`].
//!
//! | the watchdog | so that |
//! |---|---|
//! | is a child subreaper | no descendant of the command escapes it |
//! | has its own session | Ctrl-Z does not stop it, and its exit sends no SIGHUP to any group |
//! | ignores signals | `pkill sequor` reaches the command only once, through the holder |
//! | gets SIGCONT when the holder dies | it still acts if it has been suspended |
//!
//! If the lease holder and the watchdog are killed together, the kernel still kills the command's own process.

use std::{
    ffi::{OsStr, OsString},
    io,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, getppid, kill_process, setsid, wait};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, HasExitCode},
    signals::{ShutdownSignalListener, SignalListener},
    terminal::buffered_stdout,
};
use sequor_supervisor::{
    SupervisorMessage, WatchdogExitMessage,
    watchdog::{Watchdog, WatchdogAction, WatchdogEvent, WatchdogWarning},
};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    exec_not_found_hint, signals,
    watchdog_socket::{WatchdogLink, WatchdogMessage},
};
use crate::platform::{
    self, BootClockTimer,
    descendant_processes::{self, ProcStat},
    proc_files::self_exe,
    time_since_boot as now,
};

/// The message for processes that survive SIGKILL.
pub(super) const UNKILLABLE_MESSAGE: &str =
    "cannot kill processes that belong to another user or are stuck in the kernel";
/// Maximum interval between checks of the command, in case the parent of sequor has blocked SIGCHLD.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The shell's exit code for a program that is not found.
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_NOT_EXECUTABLE: u8 = 126;

#[derive(Debug, clap::Args)]
pub(crate) struct WatchdogArgs {
    /// Pid of the parent process.
    parent: u32,
    /// Replace this process with the command.
    #[arg(long)]
    pub(crate) exec: bool,
    /// Run the command in its own session, without a terminal.
    #[arg(long)]
    no_terminal: bool,
    /// The command to run.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The error for a command that was stopped because its lock was lost.
#[derive(Debug, thiserror::Error)]
#[error("the lock was lost, and another client may hold it. The command was stopped")]
pub(crate) struct LockLostError;

impl HasExitCode for LockLostError {
    fn exit_code(&self) -> CliExitCode {
        CliExitCode::Precondition
    }
}

pub(super) fn start_error_mapper(program: &OsStr) -> impl Fn(io::Error) -> CliError + use<> {
    let text = format!("cannot start {}", program.display());
    move |error| CliError::from(error).context(&text)
}

pub(super) fn pid_from_u32(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// Returns a command that the kernel kills when this process dies.
fn command_with_death_signal(argv: &[OsString], has_terminal: bool) -> io::Result<Command> {
    let mut command = Command::new(self_exe()?);
    command.args(["watchdog", "--exec", &getpid().to_string()]);
    command.args((!has_terminal).then_some("--no-terminal")).arg("--").args(argv);
    Ok(command)
}

/// Asks the kernel to send `signal` to this process when its parent dies. Fails if the parent is already gone.
fn set_parent_death_signal(args: &WatchdogArgs, signal: Signal) -> Result<(), CliError> {
    let bound = platform::set_parent_death_signal(signal);
    if bound.is_err() || getppid() != pid_from_u32(args.parent) {
        return Err(LockLostError.into());
    }
    Ok(())
}

pub(crate) fn exec_command(args: &WatchdogArgs) -> Result<(), CliError> {
    let (program, rest) = args.command.split_first().expect("clap requires a command");
    set_parent_death_signal(args, Signal::KILL)?;
    if args.no_terminal {
        setsid().map_err(io::Error::from).map_err(start_error_mapper(program))?;
    }

    let mut source = Command::new(program).args(rest).exec();
    let is_absent = source.kind() == io::ErrorKind::NotFound;
    if is_absent && let Some(needed) = exec_not_found_hint::describe_missing_interpreter(program) {
        source = io::Error::new(source.kind(), needed);
    }

    // Use the shell's exit codes, so that the caller does not mistake a failure to start for a result of the command.
    let _reported = start_error_mapper(program)(source).print_to_stderr("sequor");
    Err(CliError::Code(if is_absent { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }))
}

pub(crate) async fn run_watchdog(args: &WatchdogArgs) -> Result<(), CliError> {
    let cannot = start_error_mapper(&args.command[0]);
    let _ignored_signals = (ShutdownSignalListener::listen()?, SignalListener::new(signals::EXTRA_SIGNALS)?);
    set_parent_death_signal(args, Signal::CONT)?;

    // Set the name that `top` shows, so that `pkill -9 sequor` does not match the watchdog.
    let _best_effort = platform::set_process_name(c"lease-watchdog");
    platform::become_subreaper().map_err(&cannot)?;
    let mut children = signal(SignalKind::child()).map_err(&cannot)?;
    let timer = BootClockTimer::new().map_err(&cannot)?;

    let (link, init, stdin) = WatchdogLink::open_watchdog_end().map_err(&cannot)?;
    let mut driver = WatchdogDriver {
        core: Watchdog::new(init.ttl, init.until, init.leaves_running),
        link,
        argv: &args.command,
        has_terminal: init.has_terminal,
        stdin: Some(stdin),
        command_pid: None,
        is_orphaned: false,
    };

    while driver.process_pending_events().is_none() {
        tokio::select! {
            _ = children.recv() => {}
            message = driver.link.recv(), if !driver.is_orphaned => driver.handle_message(message),
            () = timer.sleep_until(Some(driver.core.next_tick().min(now() + POLL_INTERVAL_MAX))) => {}
        }
    }
    Ok(())
}

struct WatchdogDriver<'a> {
    core: Watchdog,
    link: WatchdogLink,
    argv: &'a [OsString],
    has_terminal: bool,
    /// The command's stdin. `None` once the command has been started.
    stdin: Option<OwnedFd>,
    /// The command's pid, until it is reaped.
    command_pid: Option<Pid>,
    is_orphaned: bool,
}

impl WatchdogDriver<'_> {
    fn handle_message(&mut self, message: Option<SupervisorMessage>) {
        // A command that creates its own process group, such as `timeout`, does not receive signals from the terminal.
        let has_left_foreground = || {
            self.command_pid.and_then(ProcStat::read_for_pid).is_some_and(|command| !command.is_in_foreground)
        };
        let message = message.map(|message| match message {
            SupervisorMessage::Signal { signal, is_delivered: true } => {
                SupervisorMessage::Signal { signal, is_delivered: !has_left_foreground() }
            }
            message => message,
        });
        self.is_orphaned = message.is_none();
        self.core.handle(now(), message.map_or(WatchdogEvent::Orphaned, WatchdogEvent::Message));
    }

    /// Processes all pending events, and executes the resulting actions. Returns the watchdog's exit message once it
    /// has been sent, and `None` until then.
    fn process_pending_events(&mut self) -> Option<WatchdogExitMessage> {
        // Reap first: a command that exited before a message arrived counts as having exited on its own.
        self.reap_children();
        while !self.is_orphaned
            && let Ok(message) = self.link.try_recv()
        {
            self.handle_message(message);
        }

        self.core.tick(now());
        while let Some(action) = self.core.poll_action() {
            match action {
                WatchdogAction::Start => self.start_command(),
                WatchdogAction::Signal(signal) => self.signal_command(signals::to_os_signal(signal)),
                WatchdogAction::TerminateAll => self.signal_all(Signal::TERM),
                WatchdogAction::ContinueAll => self.signal_all(Signal::CONT),
                WatchdogAction::KillAll => self.signal_all(Signal::KILL),
                WatchdogAction::Warn(warning) => self.log_warning(warning),
                WatchdogAction::Report(report) => {
                    self.link.send(&WatchdogMessage::Report(report));
                    return Some(report);
                }
            }
        }
        None
    }

    fn reap_children(&mut self) {
        while self.stdin.is_none() {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((process, status))) if Some(process) == self.command_pid => {
                    self.command_pid = None;
                    self.core.handle(now(), WatchdogEvent::CommandExited(shell_exit_code(status)));
                }
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_no_child) => return self.core.handle(now(), WatchdogEvent::AllExited),
            }
        }
    }

    fn start_command(&mut self) {
        let stdin = self.stdin.take().expect("the command is started only once");
        let started = command_with_death_signal(self.argv, self.has_terminal)
            .and_then(|mut command| command.stdin(stdin).spawn());
        match started {
            Ok(command) => self.command_pid = pid_from_u32(command.id()),
            Err(error) => {
                let _reported = start_error_mapper(&self.argv[0])(error).print_to_stderr("sequor");
                self.core.handle(now(), WatchdogEvent::CommandExited(EXIT_NOT_EXECUTABLE));
                self.core.handle(now(), WatchdogEvent::AllExited);
            }
        }

        // Start a new session for the watchdog; the command stays in the lease holder's process group. Without a
        // terminal, the watchdog already leads a group, and `setsid` fails harmlessly.
        let _may_fail = setsid();
    }

    fn signal_command(&self, signal: Signal) {
        // The pid stays valid until the process is reaped.
        let _permission_denied = self.command_pid.map(|command| kill_process(command, signal));
    }

    fn signal_all(&self, signal: Signal) {
        // Signal the command first, because finding its descendants takes time.
        self.signal_command(signal);
        descendant_processes::signal_descendants(signal, |_| true);
    }

    fn log_warning(&self, warning: WatchdogWarning) {
        let Some(named) = descendant_processes::describe_descendants(|_| true) else { return };
        let text = match warning {
            WatchdogWarning::DescendantsRunning => format!(
                "waiting for processes that the command started: {named}. If they are daemons, use --leave-running"
            ),
            WatchdogWarning::SurvivedKill => format!("{UNKILLABLE_MESSAGE}: {named}"),
        };
        if !self.link.send(&WatchdogMessage::Log(text.clone())) {
            buffered_stdout::print_notice("sequor", &text);
        }
    }
}

/// Returns the exit code as a shell reports it: 128 + the signal for a killed process.
fn shell_exit_code(status: WaitStatus) -> u8 {
    let by_signal = || status.terminating_signal().map_or(1, |signal| 128 + signal);
    u8::try_from(status.exit_status().unwrap_or_else(by_signal)).unwrap_or(1)
}
