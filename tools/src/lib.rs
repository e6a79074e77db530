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

pub mod broker_errors;
pub mod command_line;
mod consumer;
mod cron;
mod databases;
mod gateway;
mod ids;
mod instance;
mod job;
mod kv;
pub mod local;
mod locks;
pub mod operation;
pub mod records;
mod rotate;
mod supervisor;
mod top;

use std::process::ExitCode;

use clap::CommandFactory as _;
use sequor_broker::io::{CONNECTION_LOG_TARGETS, STATE_LOG_TARGETS, process::signals::before_exit};
use sequor_cli_common::terminal::logging::SpecialTargets;
use sequor_cli_common::program::{block_on, flush_before_exit, program};

use command_line::{
    cli::{self, Cli, Command},
    completions,
    man,
};
use sequor_cli_common::exit::{Exit, Failure};
use local::{bench, dev, quickstart};
use locks::{guard, lease, lock, reboot_lock};
use operation::{access, backup, certs, check, member, restore, serve, status, wal};
use records::{append, producer, tail, trim};

/// Does what the command line asks for. All that the program does.
pub fn main() -> ExitCode {
    prepare_for_brokers();
    let cli = match cli::read() {
        Ok(cli) => cli,
        // A monitor would take the code of wrong usage for a cluster that is down.
        Err(exit) if exit == Exit::Usage.into() && cli::is_asked_for("check") => {
            return check::UNKNOWN.into();
        }
        Err(exit) => return exit,
    };
    program("sequor", &cli.global.clone(), cli.usual_level(), || run(cli))
}

/// Prepares the log of a process that may run brokers. Call it before [`program`].
pub fn prepare_for_brokers() {
    before_exit(flush_before_exit);
    SpecialTargets { never_deduplicated: STATE_LOG_TARGETS, deduplicated_at_info: CONNECTION_LOG_TARGETS }.install();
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
