//! `sequor`: the command-line interface, one binary for everything that a user does with a cluster.
//!
//! | module | commands |
//! |---|---|
//! | `records/` | `append`, `tail`, `topic`, `producer`, `transaction`, `trim` |
//! | `kv/` | `kv`: read, write, compare and watch keys |
//! | `locks/` | `lock`, `elect`, `lease`, `fence`, `reboot-lock`: mutual exclusion and fencing |
//! | `consumer/` | `consumer`: consumer groups that process each record once |
//! | `job/`, `cron/`, `rotate/` | `once` and `run`; scheduled commands; log rotation, once per period |
//! | `id_sequences.rs`, `register_app_version.rs` | `ids`: unique ids; `instance`: registers running application versions |
//! | `admin/` | `certs`, `serve`, `status`, `check`, `member`, `access`, `backup`, `restore`, `recovery`, `upgrade`, `wal` |
//! | `top/` | `top`: a live dashboard |
//! | `local_cluster/` | `dev`, `quickstart`, `bench`: commands that start their own cluster |
//!
//! | module | shared by all commands |
//! |---|---|
//! | `command_line/` | the list of commands, completions and the man pages |
//! | `supervisor/` | child processes: a child and its descendants are terminated when its lock is lost |
//! | `platform/` | the code that differs between Linux and macOS |
//! | `bench_report/` | the pages and charts of benchmark reports |
//! | `broker_errors.rs` | the exit codes for the errors of the broker and the WAL |
//!
//! `migrate` and `gateway` are separate crates, each behind the Cargo feature of its name.
//!
//! The global flags, the cluster connection, terminal output, exit codes and signals are in `sequor-cli-common`.
//!
//! Data goes to stdout, and everything else to stderr. [`main`] parses the command line, runs one command and turns its
//! result into an exit code.
//!
//! The public modules are for `sequor-lab` in `benches`, which runs chaos tests and benchmarks.

pub mod admin;
pub mod bench_report;
pub mod broker_errors;
pub mod command_line;
mod consumer;
mod cron;
mod id_sequences;
mod job;
mod kv;
pub mod local_cluster;
mod locks;
mod platform;
pub mod records;
mod register_app_version;
mod rotate;
mod supervisor;
mod top;

use std::process::ExitCode;

use admin::{access, backup, certs, check, member, recovery, restore, serve, status, upgrade, wal};
use clap::CommandFactory as _;
use command_line::{
    cli::{self, Cli, Command},
    completions, man_pages,
};
use local_cluster::{bench, dev, quickstart};
use locks::{fence, lease, lock, reboot_lock};
use records::{append, producer, retention, tail, topic, transaction, trim};
use sequor_broker::io::{CONNECTION_LOG_TARGETS, STATE_LOG_TARGETS, process::signals::set_exit_hook};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    process_lifecycle::{block_on, flush_before_exit, run_program},
    terminal::logging::LogDedupOverrides,
};

/// Parses the command line, runs the command, and returns the exit code of the process.
pub fn main() -> ExitCode {
    prepare_broker_logging();
    let cli = match cli::parse() {
        Ok(cli) => cli,
        // Nagios would interpret the exit code for a usage error as "critical", so `check` uses another code.
        Err(exit) if exit == CliExitCode::Usage.into() && cli::is_subcommand_invoked("check") => {
            return check::UNKNOWN.into();
        }
        Err(exit) => return exit,
    };
    run_program(cli.message_prefix(), &cli.global.clone(), cli.default_log_level(), || run(cli))
}

/// Sets up logging for a process that may run brokers. Call it before [`run_program`].
pub fn prepare_broker_logging() {
    set_exit_hook(flush_before_exit);
    LogDedupOverrides {
        exempt_targets: STATE_LOG_TARGETS,
        deduplicated_info_targets: CONNECTION_LOG_TARGETS,
    }
    .install();
}

fn run(cli: Cli) -> Result<(), CliError> {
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
        Command::Elect(args) => block_on(lock::run_elect_command(args, &global)),
        Command::Lease(args) => block_on(lease::run(args, &global)),
        Command::Retention(args) => block_on(retention::run(args, &global)),
        Command::Topic(args) => block_on(topic::run(args, &global)),
        Command::Transaction(args) => block_on(transaction::run(args, &global)),
        Command::Trim(args) => block_on(trim::run(args, &global)),
        Command::Access(args) => block_on(access::run(args, &global, Cli::command())),
        Command::Fence(args) => block_on(fence::run(args, &global)),
        Command::Consumer(args) => block_on(consumer::run(args, &global)),
        Command::Ids(args) => block_on(id_sequences::run(args, &global)),
        Command::Once(args) => block_on(job::run_once::run(args, &global)),
        Command::Run(args) => block_on(job::run(args, &global)),
        Command::Cron(args) => block_on(cron::run(args, &global)),
        Command::Rotate(args) => block_on(rotate::run(args, &global)),
        Command::Migrate(args) => args.run(&global),
        Command::Gateway(args) => args.run(&global),
        Command::Instance(args) => block_on(register_app_version::run(args, &global)),
        Command::Watchdog(args) if args.exec => supervisor::exec_command(&args),
        Command::Watchdog(args) => block_on(supervisor::run_watchdog(&args)),
        Command::Status(args) => block_on(status::run(args, &global)),
        Command::Top(args) => block_on(top::run(args, &global)),
        Command::Check(args) => block_on(check::run(args, &global)),
        Command::Member(args) => block_on(member::run(args, &global)),
        Command::Backup(args) => block_on(backup::run(args, &global)),
        Command::Restore(args) => restore::run(&args),
        Command::Recovery(args) => block_on(recovery::run(args, &global)),
        Command::Upgrade(args) => block_on(upgrade::run(args, &global)),
        Command::Wal(args) => block_on(wal::run(args)),
        Command::Completions(args) => completions::run(&args, Cli::command()),
        Command::Man(args) => man_pages::run(Cli::command(), &args),
        Command::Bench(args) => block_on(bench::run(args, &global)),
        Command::Quickstart(args) => block_on(quickstart::run(args, &global)),
    }
}
