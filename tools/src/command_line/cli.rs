//! The command line: the list of commands.
//!
//! Each command's own flags are in the file of that command, and those that all have in `global.rs`. The first of these
//! that is set gives the value of a flag:
//!
//! 1. the flag on the command line
//! 2. its environment variable; an empty variable counts as not set, so `SEQUOR_CONTEXT= sequor status` clears one
//! 3. the context file or the broker's configuration file
//! 4. the default that the help shows

use std::{env, process::ExitCode};

use clap::{
    CommandFactory as _, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use sequor_cli_common::parse;
use tracing_subscriber::filter::LevelFilter;

use crate::{command_line::{companion::CompanionArgs, completions::CompletionsArgs, man::ManArgs}, consumer::ConsumerArgs, cron::CronArgs, databases, gateway, ids::IdsArgs, instance::InstanceArgs, job::{JobArgs, once::OnceArgs}, kv::KvArgs, local::{bench::BenchArgs, dev::DevArgs, quickstart::QuickstartArgs}, locks::{guard::GuardArgs, lease::LeaseArgs, lock::{ElectArgs, LockArgs}, reboot_lock::RebootLockArgs}, operation::{access::AccessArgs, backup::BackupArgs, certs::CertsArgs, check::CheckArgs, member::MemberArgs, restore::RestoreArgs, serve::ServeArgs, status::StatusArgs, wal::WalArgs}, records::{append::AppendArgs, producer::ProducerArgs, tail::TailArgs, trim::TrimArgs}, rotate::RotateArgs, supervisor::WatchdogArgs, top::TopArgs};
use sequor_cli_common::global::Global;

const EXAMPLES: &str = "\
Examples:
  sequor quickstart                                   demo: three brokers, and the leader is killed
  sequor dev                                          development cluster in ./sequor-dev
  seq 1000 | sequor append --producer numbers         write to it from the same directory
  sequor tail                                         the newest ten records
  sequor kv put config/mode fast                      write a key; see `sequor kv --help`
  sequor lock nightly -- ./nightly.sh                 run a command on one machine at a time
  sequor certs init demo --brokers 3                  create a cluster: certificates and configuration
  sequor serve --config demo/broker-1.toml            run one of its brokers
  sequor --context demo/context.toml append --producer import/1 lines.txt
  sequor --context demo/context.toml status

An empty environment variable counts as not set.

Exit codes, except for `check`:
  0 ok      3 precondition failed         5 cluster unhealthy
  1 error   4 unreachable or timed out    6 not allowed
  2 usage";

/// A replicated log that writes every record exactly once.
#[derive(Debug, Parser)]
#[command(name = "sequor", version, after_help = EXAMPLES, max_term_width = 110)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// The default log level of the command. None for commands that log nothing.
    pub(crate) fn usual_level(&self) -> Option<LevelFilter> {
        match self.command {
            Command::Certs(_) | Command::Restore(_) | Command::Completions(_) | Command::Man(_) => None,
            // A line of the log would land in the middle of its screen.
            Command::Top(_) => None,
            Command::Serve(_) => Some(LevelFilter::INFO),
            _ => Some(LevelFilter::WARN),
        }
    }
}

/// The commands as the help of `sequor` shows them. Those that no group names come last.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Getting started", &["quickstart", "dev"]),
    ("Log", &["append", "tail", "producer", "consumer", "kv", "trim", "capture", "gateway"]),
    ("Coordination", &["ids", "lock", "elect", "lease", "guard", "reboot-lock"]),
    ("Jobs", &["once", "run", "cron", "migrate", "instance", "rotate"]),
    ("Operations", &["certs", "access", "serve", "member", "status", "top", "check", "backup", "restore", "wal"]),
    ("Other", &[]),
];

/// The help of `sequor` itself, which has many commands: clap can only list them all in one piece.
fn grouped(command: clap::Command) -> clap::Command {
    let is_named = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    let (all, mut text) = (command.clone(), String::new());
    let shown = || all.get_subcommands().filter(|command| !command.is_hide_set());
    for (heading, names) in GROUPS {
        let line = |command: &clap::Command| {
            format!(
                "  {:<13}{}\n",
                command.get_name(),
                command.get_about().map(ToString::to_string).unwrap_or_default()
            )
        };
        let in_group = names.iter().filter_map(|name| shown().find(|command| command.get_name() == *name));
        let others = shown().filter(|command| names.is_empty() && !is_named(command.get_name()));
        let lines: String = in_group.chain(others).map(line).collect();
        text += &format!("{heading}:\n{lines}\n");
    }
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{text}Options:\n{{options}}{{after-help}}"
    ))
}

/// Whether the command line names this command, however wrong the rest of it is.
pub(crate) fn is_asked_for(command: &str) -> bool {
    let read = Cli::command().ignore_errors(true).try_get_matches_from(env::args_os());
    read.is_ok_and(|matches| matches.subcommand_name() == Some(command))
}

/// What `sequor` alone says.
const FIRST_STEPS: &str = "\
sequor quickstart   see it work: three brokers, and the leader is killed
sequor dev          a cluster to develop against, in this directory
sequor --help       all commands
";

/// Parses the command line of `sequor`, with grouped help and hints for usage errors.
pub(crate) fn read() -> Result<Cli, ExitCode> {
    parse::read_with(grouped, usage)
}

/// The text for a usage error, or for `sequor` without arguments.
fn usage(error: &clap::Error) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand && env::args_os().len() == 1 {
        return FIRST_STEPS.to_owned();
    }
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(name)) => parse::render(error) + &elsewhere(name),
        _ => parse::render(error),
    }
}

/// The commands of other commands that are called so: people who know etcd try `sequor get`.
fn elsewhere(name: &str) -> String {
    let mut program = Cli::command();
    program.build();
    let commands = program.get_subcommands().filter(|command| !command.is_hide_set());
    let has = |command: &&clap::Command| command.find_subcommand(name).is_some();
    let found: Vec<_> =
        commands.filter(has).map(|command| format!("`sequor {} {name}`", command.get_name())).collect();
    if found.is_empty() { String::new() } else { format!("\nThere is {}.\n", found.join(", ")) }
}

/// The commands. Clap reads the definition of a command only when somebody asks for it, and takes the doc comment of
/// its arguments for its help then, if they have one.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Demo: append a file to three brokers, kill the leader half way, and check every record.
    Quickstart(QuickstartArgs),
    /// Run a development cluster in one process. It keeps its data.
    Dev(DevArgs),
    /// Create the certificates and configuration files of a cluster, and renew certificates.
    Certs(CertsArgs),
    /// Say which client may do what.
    Access(AccessArgs),
    /// Run one broker.
    Serve(ServeArgs),
    /// Append the lines of a file as records. With --producer NAME, running it again writes no line twice.
    Append(AppendArgs),
    /// Print the newest records, or the records from an offset on.
    Tail(TailArgs),
    /// Forget the oldest records, to free disk space.
    Trim(TrimArgs),
    /// List, show and close producers, and look up whether a sequence number was written.
    Producer(ProducerArgs),
    /// Read, write and watch keys, with compare-and-set, transactions and history.
    Kv(KvArgs),
    /// Run a command while holding a distributed lock.
    Lock(LockArgs),
    /// Let only one machine of a fleet reboot at a time.
    RebootLock(RebootLockArgs),
    /// Elect one process as leader, or watch who the leader is.
    Elect(ElectArgs),
    /// Grant, renew and revoke leases. A key that is put with a lease is deleted when the lease ends.
    Lease(LeaseArgs),
    /// List and remove guards. A guard lets only the holder of a lock write to some keys or records.
    Guard(GuardArgs),
    /// Run consumer groups: a command processes each record once.
    Consumer(ConsumerArgs),
    /// Get unique numbers.
    Ids(IdsArgs),
    /// Run a command once under a name, however often and wherever it is started.
    Once(OnceArgs),
    /// Run a job of several steps, each once.
    Run(JobArgs),
    /// Run commands at certain times, each time on one machine.
    Cron(CronArgs),
    /// Take the logs of a program away once in each period, on each machine or on one of many.
    Rotate(RotateArgs),
    /// Run schema migrations: each script once in each database.
    #[command(disable_help_flag = true, after_help = databases::MIGRATE_HELP)]
    Migrate(CompanionArgs),
    /// Copy the changes of a PostgreSQL database into the log, each exactly once.
    #[command(disable_help_flag = true, after_help = databases::CAPTURE_HELP)]
    Capture(CompanionArgs),
    /// Serve exactly-once streams over HTTP, for programs in any language.
    #[command(disable_help_flag = true, after_help = gateway::HELP)]
    Gateway(CompanionArgs),
    /// Run a program and tell migrations its version.
    Instance(InstanceArgs),
    /// Runs a command for as long as its parent renews a lease.
    #[command(hide = true)]
    Watchdog(WatchdogArgs),
    /// Show the state of every broker.
    Status(StatusArgs),
    /// Watch brokers, groups, locks and schedules on a live screen.
    Top(TopArgs),
    /// Check the cluster for a monitor: what is wrong, and what to do. It has exit codes of its own.
    Check(CheckArgs),
    /// List, add, replace and remove the brokers of a cluster, and choose its leader.
    Member(MemberArgs),
    /// Copy everything that a running cluster holds into one file.
    Backup(BackupArgs),
    /// Make a new cluster from a backup.
    Restore(RestoreArgs),
    /// Check, print or repair the data directory of a stopped broker.
    Wal(WalArgs),
    /// Measure append throughput and latency for each batch size.
    Bench(BenchArgs),
    /// Print the completion script for a shell.
    Completions(CompletionsArgs),
    /// Print the manual page, or write one page for each command.
    Man(ManArgs),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
