//! `sequor`: one binary for everything a user does with one replicated log.
//!
//! | where | what the user gets |
//! |---|---|
//! | `records/` | `append`, `tail`, `producer`, `trim` |
//! | `kv/` | `kv`: keys, read, written, compared and watched |
//! | `locks/` | `lock`, `elect`, `lease`, `guard`, `reboot-lock`: one at a time, and nobody else writes |
//! | `consumer/` | `consumer`: groups that process each record once |
//! | `job/`, `cron/`, `rotate/` | `once` and `run`; commands that are due at certain times; logs, taken away once in each period |
//! | `ids.rs`, `instance.rs` | `ids`: unique numbers; `instance`: which versions run |
//! | `databases.rs`, `gateway.rs` | `migrate`, `capture` and `gateway`, by the programs in `tools/migrate` and `tools/gateway` |
//! | `operation/` | `certs`, `serve`, `status`, `check`, `member`, `access`, `backup`, `restore`, `wal` |
//! | `top/`, `overview/` | `top`: a live screen; the figures that it shares with the gateway's page |
//! | `local/` | `dev`, `quickstart`, `bench`: clusters that a command makes for itself |
//!
//! | where | what all commands share |
//! |---|---|
//! | `command_line/` | the list of commands, their common flags, completions and the manual |
//! | `terminal/` | stdout, stderr and the log; words and tables for people |
//! | `supervisor/` | every command that sequor starts: it ends with its lock, and so does all that it has started |
//! | `context.rs`, `remote.rs` | which cluster a command talks to, and how its answers become exit codes |
//! | `exit.rs`, `interruption.rs`, `descriptors.rs` | exit codes, signals, and how many files may be open |
//!
//! Data goes to stdout, all else to stderr. [`main`] is glue: it parses, runs one command and turns what came of it
//! into an exit code.
//!
//! The public modules are for the programs beside this one, and for `sequor-lab` in `benches`, which attacks and
//! measures sequor.

pub mod command_line;
mod consumer;
mod context;
mod cron;
mod databases;
mod descriptors;
pub mod exit;
mod gateway;
mod ids;
mod instance;
pub mod interruption;
mod job;
mod kv;
pub mod local;
mod locks;
pub mod operation;
pub mod overview;
pub mod records;
pub mod remote;
mod rotate;
mod supervisor;
pub mod terminal;
mod top;

use std::{
    pin::{Pin, pin},
    process::ExitCode,
};

use clap::CommandFactory as _;
use sequor_broker::io::signals::before_exit;
use signal_hook::low_level::emulate_default_handler;
use tokio::{runtime, signal::unix::SignalKind};
use tracing_subscriber::filter::LevelFilter;

use command_line::{
    cli::{self, Cli, Command},
    completions,
    global::Global,
    man,
};
use exit::{Exit, Failure, cannot};
use local::{bench, dev, quickstart};
use locks::{guard, lease, lock, reboot_lock};
use operation::{access, backup, certs, check, member, restore, serve, status, wal};
use records::{append, producer, tail, trim};
use terminal::{logging, outlet, stderr};

/// The memory of all programs that use this library, also of `sequor-migrate` and `sequor-gateway`. A write needs many
/// small pieces: with the allocators of glibc and musl, brokers need 20 to 30 % more processor time.
#[global_allocator]
static MEMORY: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    let cli: Cli = match cli::read() {
        Ok(cli) => cli,
        // A monitor would take the code of wrong usage for a cluster that is down.
        Err(exit) if exit == Exit::Usage.into() && cli::is_asked_for("check") => {
            return check::UNKNOWN.into();
        }
        Err(exit) => return exit,
    };
    program("sequor", &cli.global.clone(), cli.usual_level(), || run(cli))
}

/// Runs a command of the program of this name. Logs as asked, or from the usual level on; not at all without one. Tells
/// on stderr what went wrong, and gives the code to end with.
pub fn program(
    name: &str,
    global: &Global,
    usual: Option<LevelFilter>,
    command: impl FnOnce() -> Result<(), Failure>,
) -> ExitCode {
    stderr::take_panics();
    before_exit(|| {
        outlet::hurry();
        logging::tell_the_rest();
        last_words();
    });
    let outcome = usual.map_or(Ok(()), |usual| logging::start(global, usual)).and_then(|()| {
        descriptors::raise_limit();
        command()
    });
    logging::tell_the_rest();
    let code = match outcome.and_then(|()| outlet::finish_stdout()) {
        Ok(()) => Exit::Ok.into(),
        Err(failure) => failure.report(name),
    };
    last_words();
    if code == Exit::Interrupted.into() {
        // A shell ends its script at Ctrl-C only if the command has died of it.
        let _still_here = emulate_default_handler(SignalKind::interrupt().as_raw_value());
    }
    code
}

/// Waits for the readers of what is still queued. The exit code is decided.
fn last_words() {
    let _decided = outlet::finish_stdout();
    outlet::finish_stderr();
}

fn run(cli: Cli) -> Result<(), Failure> {
    let global = cli.global;
    match cli.command {
        Command::Certs(args) => certs::run(args),
        Command::Serve(args) => serve::run(args),
        Command::Dev(args) => block_on(dev::run(args, &global)),
        Command::Append(args) => block_on(append::run(args, &global)),
        Command::Tail(args) => block_on(tail::run(args, &global)),
        Command::Producer(args) => block_on(producer::run(args, &global)),
        Command::Kv(args) => block_on(kv::run(args, &global)),
        Command::Lock(args) => block_on(lock::run(args, &global)),
        Command::RebootLock(args) => block_on(reboot_lock::run(args, &global)),
        Command::Elect(args) => block_on(lock::elect(args, &global)),
        Command::Lease(args) => block_on(lease::run(args, &global)),
        Command::Trim(args) => block_on(trim::run(args, &global)),
        Command::Access(args) => block_on(access::run(args, &global, Cli::command())),
        Command::Guard(args) => block_on(guard::run(args, &global)),
        Command::Consumer(args) => block_on(consumer::run(args, &global)),
        Command::Ids(args) => block_on(ids::run(args, &global)),
        Command::Once(args) => block_on(job::once::run(args, &global)),
        Command::Run(args) => block_on(job::run(args, &global)),
        Command::Cron(args) => block_on(cron::run(args, &global)),
        Command::Rotate(args) => block_on(rotate::run(args, &global)),
        Command::Migrate(args) => databases::MIGRATE.run(&args, &global),
        Command::Capture(args) => databases::CAPTURE.run(&args, &global),
        Command::Gateway(args) => gateway::GATEWAY.run(&args, &global),
        Command::Instance(args) => block_on(instance::run(args, &global)),
        Command::Watchdog(args) if args.exec => supervisor::become_command(&args),
        Command::Watchdog(args) => block_on(supervisor::watch(&args)),
        Command::Status(args) => block_on(status::run(args, &global)),
        Command::Top(args) => block_on(top::run(args, &global)),
        Command::Check(args) => block_on(check::run(args, &global)),
        Command::Member(args) => block_on(member::run(args, &global)),
        Command::Backup(args) => block_on(backup::run(args, &global)),
        Command::Restore(args) => restore::run(&args),
        Command::Wal(args) => block_on(wal::run(args)),
        Command::Completions(args) => completions::run(&args, Cli::command()),
        Command::Man(args) => man::run(Cli::command(), &args),
        Command::Bench(args) => block_on(bench::run(args, &global)),
        Command::Quickstart(args) => block_on(quickstart::run(args, &global)),
    }
}

/// Runs a command that talks to brokers, on one thread.
///
/// # Errors
/// What the command says, or if the system gives no event loop.
pub fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    block_on_pinned(pin!(command))
}

/// One runtime for all commands: with the type of each one, it would be compiled more than twenty times.
fn block_on_pinned(command: Pin<&mut dyn Future<Output = Result<(), Failure>>>) -> Result<(), Failure> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(cannot("start the runtime"))?;
    let outcome = runtime.block_on(command);
    // A thread may still wait for a line from a terminal: it need not come.
    runtime.shutdown_background();
    outcome
}
