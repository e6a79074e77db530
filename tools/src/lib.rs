//! `sequor`: one binary for everything a user does with one replicated log.
//!
//! | file | what the user gets |
//! |---|---|
//! | `cli.rs`, `global.rs`, `setting.rs` | the command line: the list of commands, the flags of all of them, and what the environment sets |
//! | `certs.rs` | `certs init`: a cluster's certificates, identities and configuration |
//! | `serve.rs` | `serve`: one broker |
//! | `dev/` | `dev`: a cluster in one process, to develop against, and the buttons of its page |
//! | `append.rs`, `append/`, `input_check.rs`, `past.rs`, `confirmation.rs` | `append`: the lines of a file, each exactly once |
//! | `form.rs`, `pieces.rs` | how records lie in a stream of bytes, and how they are read from one |
//! | `tail.rs`, `content.rs` | `tail`: the log, as bytes or as JSON |
//! | `producer.rs` | `producer`: names and numbers, listed, shown and closed |
//! | `kv/` | `kv`: keys, read, written, compared and watched |
//! | `lock.rs`, `lease.rs`, `guard.rs` | `lock`, `elect`, `lease`, `guard`: one at a time, and nobody else writes |
//! | `consumer/` | `consumer`: groups that process each record once |
//! | `reboot_lock.rs` | `reboot-lock`: only some machines of a fleet are down at the same time |
//! | `ids.rs` | `ids`: unique numbers |
//! | `job/` | `once`: a command that is done once; `run`: a job of several steps |
//! | `cron/` | `cron`: commands that are due at certain times |
//! | `rotate/` | `rotate`: logs, taken away once in each period |
//! | `databases.rs`, `instance.rs` | `migrate`, `capture`: schema migrations and changes of a database, by the programs in `tools/migrate`; `instance`: which versions run |
//! | `gateway.rs`, `companion.rs` | `gateway`: streams over HTTP, by the program in `tools/gateway`; how such a program is found |
//! | `access.rs` | `access`: who may do what |
//! | `supervisor/` | every command that sequor starts: it ends with its lock, and so does all that it has started |
//! | `scope.rs` | what is guarded, as a word |
//! | `status.rs` | `status`: what each broker says of itself |
//! | `top/`, `overview/` | `top`: a live screen; the figures that it shares with the gateway's page |
//! | `check.rs` | `check`: what is wrong with a cluster, with the exit codes of monitors |
//! | `backup.rs`, `restore.rs` | `backup`: a whole cluster in one file; `restore`, `member recover`: a new cluster from what is left |
//! | `wal/` | `wal verify`, `wal dump`: data directories, looked at and not touched |
//! | `bench.rs`, `load.rs` | `bench`: records a second against the size of a batch |
//! | `quickstart/` | `quickstart`: all of it, on a cluster of its own, with a leader killed half way |
//! | `completions.rs`, `man.rs` | `completions`, `man`: the command line, for shells and for `man` |
//! | `cluster.rs`, `place.rs`, `interruption.rs` | a cluster of processes, where it lives, and the signal that ends it |
//! | `ports.rs` | free ports for such a cluster |
//! | `context.rs`, `remote.rs`, `waiting.rs` | which cluster a command talks to, how its answers become exit codes, and what is said while it is silent |
//! | `exit.rs`, `interruption.rs` | exit codes, signals |
//! | `output.rs`, `stderr.rs`, `logging.rs`, `outlet.rs` | stdout, stderr, the log, and their queues |
//! | `descriptors.rs` | how many files may be open |
//! | `words.rs`, `table.rs`, `visible.rs`, `shell.rs` | numbers and tables for people, text of others, paths to paste |
//!
//! Data goes to stdout, all else to stderr. [`main`] is glue: it parses, runs one command and turns what came of it
//! into an exit code.
//!
//! The public modules are for the programs beside this one, and for `sequor-lab` in `benches`, which attacks and
//! measures sequor.

mod access;
mod append;
mod backup;
mod bench;
mod certs;
mod check;
pub mod cli;
pub mod cluster;
mod companion;
mod completions;
mod confirmation;
mod consumer;
mod content;
mod context;
mod cron;
mod databases;
mod descriptors;
pub mod dev;
pub mod exit;
mod form;
mod gateway;
pub mod global;
mod guard;
mod ids;
mod input_check;
mod instance;
pub mod interruption;
mod job;
mod kv;
mod lease;
pub mod load;
mod lock;
mod logging;
mod man;
mod member;
mod moment;
mod outlet;
pub mod output;
pub mod overview;
mod past;
mod pieces;
pub mod place;
pub mod ports;
mod producer;
mod quickstart;
mod reboot_lock;
pub mod remote;
mod restore;
mod rotate;
mod scope;
pub mod serve;
pub mod setting;
mod shell;
pub mod status;
mod stderr;
mod supervisor;
pub mod table;
pub mod tail;
mod top;
mod trim;
pub mod visible;
mod waiting;
mod wal;
pub mod words;

use std::{
    pin::{Pin, pin},
    process::ExitCode,
};

use clap::CommandFactory as _;
use sequor_broker::io::signals::before_exit;
use signal_hook::low_level::emulate_default_handler;
use tokio::{runtime, signal::unix::SignalKind};
use tracing_subscriber::filter::LevelFilter;

use cli::{Cli, Command};
use exit::{Exit, Failure, cannot};
use global::Global;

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
        Command::Access(args) => block_on(access::run(args, &global)),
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
        Command::Watchdog(args) => supervisor::watch(&args),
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
