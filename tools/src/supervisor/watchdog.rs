//! `sequor watchdog`: the process between a holder and its command. It carries out what a
//! [`Watchdog`] decides.
//!
//! | it is | so that |
//! |---|---|
//! | the system's subreaper | nothing that the command starts gets out of sight |
//! | in a session of its own | Ctrl-Z does not stop it, and its end sends SIGHUP to no group |
//! | deaf to signals | `pkill sequor` reaches the command once, by way of the holder |
//! | woken when the holder dies | it does its work also if somebody has stopped it |
//!
//! If the holder and the watchdog are killed at once, the system still kills the command itself.

use std::{
    ffi::{OsStr, OsString},
    io,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, getppid, kill_process, set_child_subreaper,
    set_parent_process_death_signal, setsid, wait,
};
use tokio::signal::unix::{SignalKind, signal};

use sequor_supervisor::{
    Report, Word,
    watchdog::{Event, Order, Remark, Watchdog},
};

use super::{
    absent,
    clock::{Alarm, now},
    descendants::{self, Process},
    link::{Link, News},
    signals,
};
use sequor_cli_common::{exit::{Exit, Failure}, interruption::{Interruptions, Listener}, terminal::output};

/// What is said of processes that were killed, and have not ended.
pub(super) const SURVIVE: &str = "cannot end what another user has started, or what hangs in the system";
/// Longest pause between two looks at the command. Whoever has started sequor may have blocked SIGCHLD.
const LOOK: Duration = Duration::from_secs(1);
/// As a shell says it: there is no such program; it cannot be run.
const ABSENT: u8 = 127;
const UNRUNNABLE: u8 = 126;

#[derive(Debug, clap::Args)]
pub(crate) struct WatchdogArgs {
    /// The process that has started this one.
    parent: u32,
    /// Become the command.
    #[arg(long)]
    pub(crate) exec: bool,
    /// Give the command a session of its own, without a terminal.
    #[arg(long)]
    no_terminal: bool,
    /// The command.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// What a command needs is gone.
pub(crate) fn lost() -> Failure {
    Exit::Precondition.because("the lock is lost: somebody else may have it. The command has ended")
}

pub(super) fn cannot_start(program: &OsStr) -> impl Fn(io::Error) -> Failure + use<> {
    let text = format!("cannot start {}", program.display());
    move |error| Failure::from(error).context(&text)
}

/// This program. It may have been replaced by a newer one since it was started; then it is still there by this name.
pub(super) fn own_program() -> io::Result<PathBuf> {
    let absent =
        || io::Error::new(io::ErrorKind::NotFound, "`/proc` is not mounted, and this program needs it");
    Some(PathBuf::from("/proc/self/exe")).filter(|own| own.exists()).ok_or_else(absent)
}

pub(super) fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// A program that the system kills when this process is gone. By itself, that is only enough for a program of sequor
/// that starts no others, and works under no lock.
pub(crate) fn bound(words: &[OsString], has_terminal: bool) -> io::Result<Command> {
    let mut command = Command::new(own_program()?);
    command.args(["watchdog", "--exec", &getpid().to_string()]);
    command.args((!has_terminal).then_some("--no-terminal")).arg("--").args(words);
    Ok(command)
}

/// Has the system send a signal when the parent is gone.
fn bind(args: &WatchdogArgs, signal: Signal) -> Result<(), Failure> {
    let bound = set_parent_process_death_signal(Some(signal));
    if bound.is_err() || getppid() != pid(args.parent) {
        return Err(lost());
    }
    Ok(())
}

pub(crate) fn become_command(args: &WatchdogArgs) -> Result<(), Failure> {
    let (program, rest) = args.command.split_first().expect("clap wants one");
    bind(args, Signal::KILL)?;
    if args.no_terminal {
        setsid().map_err(io::Error::from).map_err(cannot_start(program))?;
    }
    let mut source = Command::new(program).args(rest).exec();
    let is_absent = source.kind() == io::ErrorKind::NotFound;
    if is_absent && let Some(needed) = absent::needed_by(program) {
        source = io::Error::new(source.kind(), needed);
    }
    // What it means is in the code. So nobody takes it for an answer of the command.
    let _told = cannot_start(program)(source).report("sequor");
    Err(Failure::Code(if is_absent { ABSENT } else { UNRUNNABLE }))
}

pub(crate) async fn watch(args: &WatchdogArgs) -> Result<(), Failure> {
    let cannot = cannot_start(&args.command[0]);
    let _deaf = (Interruptions::listen()?, Listener::new(signals::OTHERS)?);
    bind(args, Signal::CONT)?;
    // For `top`. `pkill -9 sequor` should not find it.
    let _is_called_exe = rustix::thread::set_name(c"lease-watchdog");
    set_child_subreaper(Some(getpid())).map_err(io::Error::from).map_err(&cannot)?;
    let (mut children, alarm) =
        (signal(SignalKind::child()).map_err(&cannot)?, Alarm::new().map_err(&cannot)?);
    let (link, brief, stdin) = Link::accept().map_err(&cannot)?;
    let mut driver = Driver {
        core: Watchdog::new(brief.ttl, brief.until, brief.leaves_running),
        link,
        words: &args.command,
        has_terminal: brief.has_terminal,
        stdin: Some(stdin),
        command: None,
        is_orphaned: false,
    };
    while driver.pass().is_none() {
        tokio::select! {
            _ = children.recv() => {}
            word = driver.link.next(), if !driver.is_orphaned => driver.hear(word),
            () = alarm.at(Some(driver.core.next_tick().min(now() + LOOK))) => {}
        }
    }
    Ok(())
}

struct Driver<'a> {
    core: Watchdog,
    link: Link,
    words: &'a [OsString],
    has_terminal: bool,
    /// For the command. None once that is started.
    stdin: Option<OwnedFd>,
    /// Until it was waited for.
    command: Option<Pid>,
    is_orphaned: bool,
}

impl Driver<'_> {
    fn hear(&mut self, word: Option<Word>) {
        // Such as `timeout`, which makes a group of its own.
        let has_left =
            || self.command.and_then(Process::find).is_some_and(|command| !command.is_in_foreground);
        let word = word.map(|word| match word {
            Word::Signal { signal, is_delivered: true } => Word::Signal { signal, is_delivered: !has_left() },
            word => word,
        });
        self.is_orphaned = word.is_none();
        self.core.handle(now(), word.map_or(Event::Orphaned, Event::Word));
    }

    /// Takes all that has happened, and carries the orders out. Returns the report, when it is sent.
    fn pass(&mut self) -> Option<Report> {
        // What has ended before a word has come, has ended by itself.
        self.reap();
        while !self.is_orphaned
            && let Ok(word) = self.link.take()
        {
            self.hear(word);
        }
        self.core.tick(now());
        while let Some(order) = self.core.poll_order() {
            match order {
                Order::Start => self.start(),
                Order::Signal(signal) => self.signal_command(signals::raw(signal)),
                Order::TerminateAll => self.signal_all(Signal::TERM),
                Order::ContinueAll => self.signal_all(Signal::CONT),
                Order::KillAll => self.signal_all(Signal::KILL),
                Order::Say(remark) => self.say(remark),
                Order::Report(report) => {
                    self.link.send(&News::Report(report));
                    return Some(report);
                }
            }
        }
        None
    }

    fn reap(&mut self) {
        while self.stdin.is_none() {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((process, status))) if Some(process) == self.command => {
                    self.command = None;
                    self.core.handle(now(), Event::CommandEnded(code(status)));
                }
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_no_child) => return self.core.handle(now(), Event::AllEnded),
            }
        }
    }

    fn start(&mut self) {
        let stdin = self.stdin.take().expect("it is started once");
        let started =
            bound(self.words, self.has_terminal).and_then(|mut command| command.stdin(stdin).spawn());
        match started {
            Ok(command) => self.command = pid(command.id()),
            Err(error) => {
                let _told = cannot_start(&self.words[0])(error).report("sequor");
                self.core.handle(now(), Event::CommandEnded(UNRUNNABLE));
                self.core.handle(now(), Event::AllEnded);
            }
        }
        // The command stays in the group of the holder. Without a terminal, this process has a group of its own
        // already.
        let _leads_a_group = setsid();
    }

    fn signal_command(&self, signal: Signal) {
        // One that has ended is still there until it is waited for.
        let _of_another_user = self.command.map(|command| kill_process(command, signal));
    }

    fn signal_all(&self, signal: Signal) {
        // It takes a while to find the others.
        self.signal_command(signal);
        descendants::signal(signal, |_| true);
    }

    fn say(&self, remark: Remark) {
        let what = match remark {
            Remark::Outlive => "waits for what its command has started",
            Remark::Survive => SURVIVE,
        };
        let Some(text) = descendants::named(|_| true).map(|named| format!("{what}: {named}")) else { return };
        if !self.link.send(&News::Remark(text.clone())) {
            output::say("sequor", &text);
        }
    }
}

/// The exit code, as a shell says it.
fn code(status: WaitStatus) -> u8 {
    let by_signal = || status.terminating_signal().map_or(1, |signal| 128 + signal);
    u8::try_from(status.exit_status().unwrap_or_else(by_signal)).unwrap_or(1)
}
