//! `sequor bound`: the process between a command and the program that has started it.
//!
//! | what happens | what it does |
//! |---|---|
//! | a process loses its parent | becomes its parent, as the system's subreaper. So nothing that the command starts gets out of sight |
//! | it gets a signal | passes it on to the command; if that has ended, asks all others to end |
//! | the command has ended | waits for all that it has started, and ends with the command's exit code |
//! | the program that has started it is gone, or says so | kills all |
//! | that program is stopped, as by Ctrl-Z | stops all: nobody renews the lock |
//!
//! If this process is killed, its parent kills the rest: see [`Work`](super::Work). If both are killed at once, the
//! system still kills the command itself.

use std::{
    ffi::OsString,
    fs::File,
    future::pending,
    io,
    os::unix::process::CommandExt as _,
    process::Command,
    time::{Duration, Instant},
};

use rustix::process::{
    Signal, WaitOptions, WaitStatus, getpid, getppid, kill_process, set_child_subreaper,
    set_parent_process_death_signal, setpgid, setsid, wait,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, sleep_until},
};

use super::{Others, absent, as_signal, cannot_start, descendants, lost, own_program, pid};
use crate::{
    block_on,
    exit::Failure,
    interruption::Interruptions,
    waiting::{SILENCE, say},
};

/// Says to this process that all has to end. Nobody else sends it.
pub(super) const END: Signal = Signal::IO;
/// Pause between two looks at processes that were killed.
pub(super) const LOOK: Duration = Duration::from_millis(2);
/// Pause between two looks at the program that has started it. No lock lives for less than twice as long.
const LOOK_AT_PARENT: Duration = Duration::from_millis(200);
/// How often it is said that some still run.
const TELL_EVERY: Duration = Duration::from_secs(3600);
/// The exit code when all was killed, as a shell says it.
const KILLED: u8 = 137;
/// How many of the processes that still run are named. Count.
const NAMED_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct BoundArgs {
    /// The process with which it ends.
    parent: u32,
    /// Become the command.
    #[arg(long)]
    exec: bool,
    /// Give the command a session of its own, without a terminal.
    #[arg(long)]
    no_terminal: bool,
    /// End with the command itself.
    #[arg(long)]
    leave_running: bool,
    /// The command.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(crate) fn run(args: &BoundArgs) -> Result<(), Failure> {
    if args.exec { become_command(args) } else { block_on(guard(args)) }
}

/// Has the system send a signal when the parent is gone.
fn bind(args: &BoundArgs, signal: Signal) -> Result<(), Failure> {
    let bound = set_parent_process_death_signal(Some(signal));
    if bound.is_err() || getppid() != pid(args.parent) {
        return Err(lost());
    }
    Ok(())
}

fn become_command(args: &BoundArgs) -> Result<(), Failure> {
    bind(args, Signal::KILL)?;
    if args.no_terminal {
        setsid().map_err(|error| cannot_start(&args.command)(error.into()))?;
    }
    let (program, rest) = args.command.split_first().expect("clap wants one");
    let mut source = Command::new(program).args(rest).exec();
    let is_absent = source.kind() == io::ErrorKind::NotFound;
    if is_absent && let Some(needed) = absent::needed_by(program) {
        source = io::Error::new(source.kind(), needed);
    }
    // As a shell says it: 127 if there is no such program, 126 if it cannot be run. So nobody takes it for its answer.
    let code = if is_absent { 127 } else { 126 };
    // What it means is in the code.
    let _told = cannot_start(&args.command)(source).report("sequor");
    Err(Failure::Code(code))
}

async fn guard(args: &BoundArgs) -> Result<(), Failure> {
    let cannot = || cannot_start(&args.command);
    let group = descendants::own().and_then(|own| own.group);
    let (mut interruptions, mut others) = (Interruptions::listen()?, Others::listen()?);
    let mut children = signal(SignalKind::child()).map_err(cannot())?;
    let mut end = signal(SignalKind::io()).map_err(cannot())?;
    set_child_subreaper(Some(getpid())).map_err(|error| cannot()(error.into()))?;
    bind(args, END)?;
    let mut command = Command::new(own_program().map_err(cannot())?);
    command.args(["bound", "--exec", &getpid().to_string()]);
    command.args(args.no_terminal.then_some("--no-terminal")).arg("--").args(&args.command);
    let command = command.spawn().map_err(cannot())?;
    let command = pid(command.id());
    // What a terminal sends to the group reaches the command anyway. Only what is passed on is to come here. The
    // command has to be there before: nobody can be put into a group that began outside of this PID namespace.
    // Without a terminal, this process leaves the session, too. The group of a script may have no other tie to it. When
    // the command ended, the system would then send SIGHUP to the whole group if any process of it is frozen.
    if File::open("/dev/tty").is_ok() || setsid().is_err() {
        let _leads_a_session = setpgid(None, None);
    }

    // How the command has ended, and when to say that others still run.
    let mut ended: Option<(WaitStatus, Instant)> = None;
    let mut is_asked = false;
    // Looks that are left until all go on. Who was stopped may first have to say that the lock is lost.
    let mut stopped = 0_u8;
    loop {
        let was_running = ended.is_none();
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((process, status))) if Some(process) == command => {
                    ended = Some((status, Instant::now() + SILENCE));
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                // No child is left.
                Err(_) => return Err(Failure::Code(ended.map_or(1, |(status, _)| code(status)))),
            }
        }
        if let Some((status, _)) = ended
            && was_running
        {
            if args.leave_running {
                return Err(Failure::Code(code(status)));
            }
            // Whoever sits at the terminal can end the rest from there.
            let _is_gone = group.map(|group| setpgid(None, Some(group)));
            if is_asked || asks_to_end(status.terminating_signal()) {
                descendants::signal(Signal::TERM, |_| true);
            }
        }
        let silence = async {
            match ended {
                Some((_, until)) => sleep_until(until.into()).await,
                None => pending().await,
            }
        };
        let passed_on = tokio::select! {
            _ = children.recv() => continue,
            _ = end.recv() => {
                while !descendants::signal(Signal::KILL, |_| true).is_empty() {
                    sleep(LOOK).await;
                }
                name("cannot end what another user has started", &descendants::running());
                return Err(Failure::Code(KILLED));
            }
            () = sleep(LOOK_AT_PARENT) => {
                if descendants::is_parent_stopped() {
                    descendants::signal(Signal::STOP, |_| true);
                    stopped = 2;
                } else if stopped > 0 {
                    stopped -= 1;
                    if stopped == 0 {
                        descendants::signal(Signal::CONT, |_| true);
                    }
                }
                continue;
            }
            () = silence => {
                name("waits for what its command has started", &descendants::running());
                ended = ended.map(|(status, _)| (status, Instant::now() + TELL_EVERY));
                continue;
            }
            interruption = interruptions.next() => as_signal(interruption),
            other = others.next() => other,
        };
        is_asked |= asks_to_end(Some(passed_on.as_raw()));
        match (command, ended) {
            // One that has ended is still there until it is waited for.
            (Some(command), None) => _ = kill_process(command, passed_on),
            _ if asks_to_end(Some(passed_on.as_raw())) => _ = descendants::signal(Signal::TERM, |_| true),
            _ => {}
        }
    }
}

/// Whether who sends this signal wants an end.
fn asks_to_end(signal: Option<i32>) -> bool {
    let asking = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
    signal.is_some_and(|signal| asking.iter().any(|asking| asking.as_raw() == signal))
}

/// The exit code, as a shell says it.
fn code(status: WaitStatus) -> u8 {
    let by_signal = || status.terminating_signal().map_or(1, |signal| 128 + signal);
    u8::try_from(status.exit_status().unwrap_or_else(by_signal)).unwrap_or(1)
}

/// Says on stderr which processes it is about.
fn name(what: &str, processes: &[descendants::Process]) {
    let named: Vec<_> = processes.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = match processes.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    if !named.is_empty() {
        say(&format!("sequor: {what}: {}{more}", named.join("; ")));
    }
}
