//! The top-level command line parser and the list of commands.
//!
//! Each command defines its flags in its own file; the global flags are in `global_flags.rs`. A flag takes its value
//! from the first of these sources that is set:
//!
//! 1. the flag on the command line
//! 2. its environment variable; an empty variable counts as not set, so `SEQUOR_CONTEXT= sequor status` clears it
//! 3. the context file or the broker's configuration file
//! 4. the default that the help shows

use std::{env, process::ExitCode};

use clap::{
    CommandFactory as _, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use sequor_cli_common::{arg_parsing, global_flags::GlobalArgs};
use tracing_subscriber::filter::LevelFilter;

use crate::{
    admin::{
        access::AccessArgs, backup::BackupArgs, certs::CertsArgs, check::CheckArgs, member::MemberArgs,
        recovery::RecoveryArgs, restore::RestoreArgs, serve::ServeArgs, status::StatusArgs,
        upgrade::UpgradeArgs, wal::WalArgs,
    },
    command_line::{
        completions::CompletionsArgs,
        man_pages::ManArgs,
        optional_commands::{GatewayArgs, MigrateArgs},
    },
    consumer::ConsumerArgs,
    cron::CronArgs,
    id_sequences::IdsArgs,
    job::{JobArgs, run_once::RunOnceArgs},
    kv::KvArgs,
    local_cluster::{bench::BenchArgs, dev::DevArgs, quickstart::QuickstartArgs},
    locks::{
        fence::FenceArgs,
        lease::LeaseArgs,
        lock::{ElectArgs, LockArgs},
        reboot_lock::RebootLockArgs,
    },
    records::{
        append::AppendArgs, producer::ProducerArgs, retention::RetentionArgs, tail::TailArgs,
        topic::TopicArgs, transaction::TransactionArgs, trim::TrimArgs,
    },
    register_app_version::InstanceArgs,
    rotate::RotateArgs,
    supervisor::WatchdogArgs,
    top::TopArgs,
};

const EXAMPLES: &str = "\
Examples:
  sequor quickstart                                   demo: failover in a cluster of three brokers
  sequor dev                                          development cluster in ./sequor-dev
  seq 1000 | sequor append --topic numbers            write to it from this directory or below
  sequor tail --topic numbers                         print the last ten records
  sequor kv put config/mode fast                      write a key; see `sequor kv --help`
  sequor ids allocate order --range 1000              allocate a range of unique IDs
  sequor lock nightly -- ./nightly.sh                 run a command on one machine at a time
  sequor certs init demo --brokers 3                  create the files of a cluster
  sequor serve --config demo/broker-1.toml            run one of its brokers
  sequor --context demo/context.toml append --topic lines --producer import/1 lines.txt
  sequor --context demo/context.toml status

A preview can change in any release. An empty environment variable counts as not set.

Exit codes, except for `check`:
  0 ok      3 precondition failed         6 not allowed
  1 error   4 unreachable or timed out    7 result not stored
  2 usage   5 cluster unhealthy           8 migrations pending";

/// The command line. Its description is that of the manifest.
#[derive(Debug, Parser)]
#[command(name = "sequor", version, about = env!("CARGO_PKG_DESCRIPTION"), after_help = EXAMPLES, max_term_width = 110)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Returns the prefix of the command's errors and progress messages.
    pub(crate) fn message_prefix(&self) -> &'static str {
        match self.command {
            Command::Migrate(_) => "sequor migrate",
            Command::Gateway(_) => "sequor gateway",
            _ => "sequor",
        }
    }

    /// Returns the default log level of the command, or `None` if the command does not log.
    pub(crate) fn default_log_level(&self) -> Option<LevelFilter> {
        match self.command {
            Command::Certs(_) | Command::Restore(_) | Command::Completions(_) | Command::Man(_) => None,
            // A log line would corrupt the full-screen display.
            Command::Top(_) => None,
            Command::Serve(_) | Command::Gateway(_) => Some(LevelFilter::INFO),
            _ => Some(LevelFilter::WARN),
        }
    }
}

/// The sections of the command list in `sequor --help`. Commands that are not listed here go into the last section.
const HELP_SECTIONS: [(&str, &[&str]); 8] = [
    ("Log", &["append", "tail", "topic", "retention", "consumer", "producer", "transaction", "kv"]),
    ("Sequencer and benchmark", &["ids", "migrate", "bench"]),
    ("Local cluster", &["quickstart", "dev"]),
    ("Locks", &["lock", "elect", "lease", "fence", "reboot-lock"]),
    ("Jobs", &["once", "run", "cron", "rotate"]),
    ("Integrations", &["gateway", "instance"]),
    (
        "Operations",
        &[
            "certs", "access", "serve", "member", "status", "top", "check", "trim", "backup", "restore",
            "recovery", "upgrade", "wal",
        ],
    ),
    ("Other", &[]),
];

/// Replaces the top-level help with one that groups the commands into sections. Clap can only print a single list.
fn with_help_sections(command: clap::Command) -> clap::Command {
    let has_section = |name: &str| HELP_SECTIONS.iter().any(|(_, names)| names.contains(&name));
    let all = command.clone();
    let mut text = String::new();
    let visible_commands = || all.get_subcommands().filter(|command| !command.is_hide_set());
    for (heading, names) in HELP_SECTIONS {
        let line = |command: &clap::Command| {
            format!(
                "  {:<13}{}\n",
                command.get_name(),
                command.get_about().map(ToString::to_string).unwrap_or_default()
            )
        };

        let in_group =
            names.iter().filter_map(|name| visible_commands().find(|command| command.get_name() == *name));
        let others =
            visible_commands().filter(|command| names.is_empty() && !has_section(command.get_name()));
        let lines: String = in_group.chain(others).map(line).collect();
        text += &format!("{heading}:\n{lines}\n");
    }

    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{text}Options:\n{{options}}{{after-help}}"
    ))
}

/// Returns whether the command line invokes `command`, even if the other arguments are invalid.
pub(crate) fn is_subcommand_invoked(command: &str) -> bool {
    let read = Cli::command().ignore_errors(true).try_get_matches_from(env::args_os());
    read.is_ok_and(|matches| matches.subcommand_name() == Some(command))
}

/// Printed when `sequor` is run without arguments.
const GETTING_STARTED: &str = "\
sequor quickstart   demo: failover in a cluster of three brokers
sequor dev          run a development cluster in this directory
sequor --help       list all commands
";

/// Parses the command line of `sequor`, with grouped help and hints for usage errors.
pub(crate) fn parse() -> Result<Cli, ExitCode> {
    arg_parsing::parse_args_with_hooks(with_help_sections, render_usage)
}

/// Words that users of other systems try as commands, each with the tip that replaces clap's suggestion. Clap suggests
/// by spelling: `producer` for `produce`.
const FOREIGN_COMMANDS: [(&[&str], &str); 7] = [
    (&["produce", "publish", "pub", "send", "write"], "`sequor append` writes records"),
    (
        &["consume", "subscribe", "sub", "read", "fetch", "cat", "log", "logs"],
        "`sequor tail` prints records, and `sequor consumer run` processes them in a consumer group",
    ),
    (&["topics", "stream", "streams"], "`sequor topic list` shows the topics"),
    (
        &["partition", "partitions"],
        "all topics share one log. `sequor topic create --partitions` divides a topic for Kafka's consumer groups",
    ),
    (&["group", "groups", "consumer-groups", "offsets"], "`sequor consumer list` shows the consumer groups"),
    (&["acl", "acls", "auth", "user", "role"], "`sequor access` manages ACLs"),
    (&["sequence", "sequencer"], "`sequor ids` allocates unique IDs, and `sequor migrate` runs migrations"),
];

/// The text for a usage error, or for `sequor` without arguments.
fn render_usage(error: &mut clap::Error) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand && env::args_os().len() == 1 {
        return GETTING_STARTED.to_owned();
    }
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return arg_parsing::render_usage_error(error);
    };

    if let Some((_, tip)) = FOREIGN_COMMANDS.iter().find(|(names, _)| names.contains(&name.as_str())) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    arg_parsing::render_usage_error(error) + &suggest_subcommands(&name)
}

/// Suggests nested subcommands with this name. For example, etcd users try `sequor get` for `sequor kv get`.
fn suggest_subcommands(name: &str) -> String {
    let mut program = Cli::command();
    program.build();
    let commands = program.get_subcommands().filter(|command| !command.is_hide_set());
    let has = |command: &&clap::Command| command.find_subcommand(name).is_some();
    let found: Vec<_> =
        commands.filter(has).map(|command| format!("`sequor {} {name}`", command.get_name())).collect();
    if found.is_empty() { String::new() } else { format!("\nDid you mean {}?\n", found.join(", ")) }
}

/// The subcommands.
///
/// Clap builds each subcommand's definition lazily (`defer`). As a side effect, a doc comment on a subcommand's
/// arguments struct would replace the help text of its variant here.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Demo: append a file to three brokers, kill the leader halfway, and verify every record.
    Quickstart(QuickstartArgs),
    /// Run a development cluster in one process. Its data persists across restarts.
    Dev(DevArgs),
    /// Create the certificates and configuration files of a cluster, and renew certificates.
    Certs(CertsArgs),
    /// Manage ACLs and quotas: what each client may read and write.
    Access(AccessArgs),
    /// Run one broker.
    Serve(ServeArgs),
    /// Append the lines of a file as records. With --producer NAME, reruns write no duplicates.
    Append(AppendArgs),
    /// Print the newest records, or follow the log from an offset.
    Tail(TailArgs),
    /// Delete the oldest records that have no topic.
    Trim(TrimArgs),
    /// Create, list, describe, alter, trim and delete topics.
    Topic(TopicArgs),
    /// Show and change how long topics keep their records.
    Retention(RetentionArgs),
    /// List, inspect and retire producers, and check whether a sequence number was written.
    Producer(ProducerArgs),
    /// List and abort open transactions (preview).
    Transaction(TransactionArgs),
    /// Read, write and watch keys, with compare-and-set, transactions and history.
    Kv(KvArgs),
    /// Run a command while holding a distributed lock.
    Lock(LockArgs),
    /// Let only one machine of a fleet reboot at a time (preview).
    RebootLock(RebootLockArgs),
    /// Elect one process as leader, or watch who the leader is.
    Elect(ElectArgs),
    /// Grant, renew and revoke leases. Keys attached to a lease are deleted when it expires.
    Lease(LeaseArgs),
    /// List and remove fences. A fenced scope accepts only writes with the current fencing token.
    Fence(FenceArgs),
    /// Run and manage consumer groups, which pipe each record to a command.
    Consumer(ConsumerArgs),
    /// Allocate unique IDs or ranges of them, and manage their sequences.
    Ids(IdsArgs),
    /// Run a command once per name, no matter how often or where it is started (preview).
    Once(RunOnceArgs),
    /// Run a multi-step job. Each step runs once per run (preview).
    Run(JobArgs),
    /// Run commands on a schedule, each run on exactly one machine (preview).
    Cron(CronArgs),
    /// Rotate log files once per period, on every machine or on one of many (preview).
    Rotate(RotateArgs),
    /// Run schema migrations: each script once per database.
    Migrate(MigrateArgs),
    /// Serve HTTP, Kafka and etcd clients, and the web UI (preview).
    Gateway(GatewayArgs),
    /// Run an application and register its version, for migrations to check.
    Instance(InstanceArgs),
    /// Run a command for as long as the parent process renews a lease.
    #[command(hide = true)]
    Watchdog(WatchdogArgs),
    /// Show the state of every broker.
    Status(StatusArgs),
    /// Show a live dashboard of brokers, consumer groups, producers, locks and records.
    Top(TopArgs),
    /// Run health checks, with Nagios-style exit codes for monitoring systems.
    Check(CheckArgs),
    /// List, add, replace and remove brokers, and transfer leadership.
    Member(MemberArgs),
    /// Back up a running cluster to a single file, or verify such a file.
    Backup(BackupArgs),
    /// Create a new cluster from a backup.
    Restore(RestoreArgs),
    /// Resume id sequences and tasks after a restore.
    Recovery(RecoveryArgs),
    /// Finalize an upgrade of the brokers.
    Upgrade(UpgradeArgs),
    /// Verify, dump or repair the data directory of a stopped broker.
    Wal(WalArgs),
    /// Measure throughput by batch size and round-trip time, or latency at a fixed rate.
    Bench(BenchArgs),
    /// Print the completion script for a shell.
    Completions(CompletionsArgs),
    /// Print the man page, or write one page for each command.
    Man(ManArgs),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
