//! `sequor consumer`: consumer groups, which process each record of the log once.
//!
//! ```text
//!   the log ── records, as JSON ──► stdin of the command
//!   the log ◄── results and position, in one transaction ── its stdout
//! ```

mod ack_parser;
mod command_error;
mod command_process;
mod command_processor;
mod dead_letters;
mod group_member;
mod lag;
mod member_exit;
mod options;

use std::{ffi::OsString, num::NonZeroU32, time::Duration};

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_duration, parse_number, parse_session_ttl},
    record_search::offset_at_time,
    signals::ShutdownSignalListener,
    terminal::{
        cluster_wait_notice::{self, WaitNoticeDelay, print_wait_notice},
        humanize,
        sanitize::sanitize,
        shell_quoting,
    },
};
use sequor_client::{
    CallError, Client, ConsumerError, ConsumerGroupState, GroupLag, HandlerLoop, KvError, LockError,
    UnprocessedRecords,
    protocol::{Offset, RecordFilter, Rejection, partition},
};
use serde::de::IgnoredAny;

pub(crate) use self::lag::{GroupStatus, fetch_group_statuses, format_ms_as_seconds};
use self::{
    dead_letters::DeadLettersArgs,
    group_member::GroupMember,
    lag::{find_group, no_such_group},
    member_exit::MemberExit,
    options::{ConsumeOptions, DeliveryMode, PrefetchLimit},
};
use crate::{
    command_line::time_arg::{TimeArg, parse_time_arg},
    platform::require_linux,
    records::{producer::map_delete_error, tail::parse_topic_selector},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor consumer run billing --producer orders -- ./bill.py
  sequor consumer list
  sequor consumer seek billing 0 --yes")]
pub(crate) struct ConsumerArgs {
    #[command(subcommand)]
    command: ConsumerCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ConsumerCommand {
    /// Pipe records to a command, as the active member of a group or for some of its partitions.
    #[command(after_help = "\
The command reads records from stdin, one JSON object per line, in the format of `sequor tail -o json`:
  {\"offset\":7,\"producer\":\"orders\",\"sequence\":7,\"timestamp\":1700000000000,\"key\":null,\"value\":\"order 7\"}

On stdout, the command acknowledges all records up to an offset, and lists the result records to append:
  {\"ack\":7,\"results\":[\"invoice 7\",{\"key\":\"eu\",\"value\":\"statistics\"}]}

A result with a field such as \"topic\":\"invoices\" is appended to that topic.

sequor commits the results and the group's position in one transaction. After any crash, the results of each record \
are in the log exactly once. External side effects, such as emails or database writes, can happen twice: the command \
may crash after the side effect and before its acknowledgement. A command that stores offsets in a database must \
store $SEQUOR_CLUSTER_ID with them, because a cluster that is restored from a backup assigns offsets again.

Without --partitions, one member of the group is active and the others stand by. A restarted group resumes at its \
committed position. A group with --topic gets every record of that topic. A group without it skips its own results, \
and records that other groups derived from them.

A group stores its filter (--producer and --key), because its position has moved past all other records. A member \
with a different filter is rejected, unless you pass --change-filter. A group cannot change its --topic.

With --state, the group stores a JSON value for the command, such as a counter or a sum. The first input line is \
then {\"state\":1}, and an acknowledgement can set a new state. Results, position and state are committed in one \
transaction:
  {\"ack\":7,\"results\":[\"invoice 42\"],\"state\":43}

With --partitions, the members share the work, and run one process of the command per assigned partition. Records \
with the same key belong to the same partition and are processed in order. Partitions are rebalanced when members \
join or leave. Each partition has its own state, and writes its results as the producer consumer/GROUP/0, \
consumer/GROUP/1 and so on: `sequor tail --producer 'consumer/GROUP/*'` reads them all.

With --max-attempts N, the group continues past a record on which the command fails. It delivers that record alone N \
times, with backoff, and then makes it a dead letter: see `sequor help consumer dead-letters`. A command that is \
killed externally does not count as a failed attempt. After ten consecutive dead letters, the group assumes that the \
command or a dependency is broken and creates no more. It then retries the next record indefinitely, or exits with \
--until-end.

  --mode exactly-once    as described above
  --mode at-most-once    a record counts as processed when it is sent to the command, even if the command never \
reads it; sequor ignores the command's output

If the cluster receives no keep-alive from a member for --ttl, other members may take over its work. The member then \
stops its command, and rejoins the group when it can.

Exit code: that of the command. Also 1 if this run created dead letters, or if the command exits on its own without \
--until-end. 3: the group was deleted, or has a different --producer, --key or --partitions. 4: the cluster is \
unreachable (with --until-end only).

Examples:
  sequor consumer run billing --producer orders -- ./bill.py
  sequor consumer run billing --topic orders -- ./bill.py
  sequor consumer run billing --partitions 8 -- ./bill.py       several machines share the work
  sequor consumer run bills --until-end -- ./bill.py  stop at the current end of the log
  sequor consumer run invoices --state 1 -- ./invoices.py
  sequor consumer run log --from-end --mode at-most-once -- logger")]
    Run(Box<RunArgs>),
    /// List all groups with their positions and lag.
    #[command(after_help = "\
The lag is the number of records that the group still has to process. Records that do not match its filter are not \
counted. \"Last commit\" is the time since the group's position last changed. `sequor check` warns about stalled \
groups.

Examples:
  sequor consumer list -o json | jq 'select(.lag > 1000)'")]
    List {
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Show the lag of a group, in records and in time.
    #[command(after_help = "\
The lag is the number of records that the group still has to process, summed over its partitions. Records that do \
not match its filter are not counted. The time is the age of the oldest unprocessed record.

Exit code 3: there is no such group.

Examples:
  sequor consumer lag billing")]
    Lag {
        /// Name of the group.
        group: String,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Move a group's position to an offset or a point in time.
    #[command(after_help = "\
Seeking backward reprocesses records and writes their results again, so it requires --yes. Seeking forward prints \
how many unprocessed records are skipped.

If a member is active, the brokers reject its next acknowledgement, and it restarts its command at the new position.

Exit code 3: there is no such group or offset, or --yes is missing.

Examples:
  sequor consumer seek billing 8                      skip the records before offset 8
  sequor consumer seek billing 0 --yes                reprocess the whole log
  sequor consumer seek billing --since 2h --yes       reprocess the last two hours
  sequor consumer seek billing --skip-trimmed         continue without the trimmed records")]
    Seek {
        /// Name of the group.
        group: String,
        /// Offset of the next record to process.
        #[arg(value_parser = parse_number, required_unless_present_any = ["since", "skip_trimmed"])]
        offset: Option<u64>,
        /// Seek to the first record written at or after this time: a duration ago, such as 10m or 2h, or a timestamp
        /// with a time zone, such as 2026-12-20T12:00:00Z. Write times come from the clock of the broker that was the
        /// leader.
        #[arg(long, value_name = "TIME", value_parser = parse_time_arg, conflicts_with = "offset")]
        since: Option<TimeArg>,
        /// Skip only the records that were trimmed before the group processed them, or are until its next member
        /// starts. Partitions that missed nothing keep their position.
        #[arg(long, conflicts_with_all = ["offset", "since"])]
        skip_trimmed: bool,
        /// Confirm seeking backward, which reprocesses records.
        #[arg(long)]
        yes: bool,
    },
    /// List, retry or drop the records that a group failed to process.
    DeadLetters(DeadLettersArgs),
    /// Delete a group. A later `consumer run` with the same name creates a new group.
    #[command(after_help = "\
Exit code 3: there is no such group.

Examples:
  sequor consumer delete billing --yes")]
    Delete {
        /// Name of the group.
        group: String,
        /// Confirm the deletion, which cannot be undone.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct RunArgs {
    /// Name of the group.
    group: String,
    /// Process this topic instead of the whole log. All offsets of the group are then the topic's own.
    /// `account/*` selects all topics with that prefix, and `orders#*` all partitions, with the log's order and
    /// offsets.
    #[arg(long, value_name = "NAME", value_parser = parse_topic_selector)]
    topic: Option<String>,
    /// Process only records of this producer. `import/*` matches all producers with that prefix.
    #[arg(long, value_name = "NAME")]
    producer: Option<String>,
    /// Process only records whose key has this prefix.
    #[arg(long, value_name = "PREFIX")]
    key: Option<String>,
    /// Allow a different --producer or --key than the group had before, or `TOPIC#0` in place of `TOPIC`. The group
    /// keeps its position.
    #[arg(long)]
    change_filter: bool,
    /// Split the records by key into N partitions, and distribute them among the members.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=60))]
    partitions: Option<u32>,
    /// Maximum number of unacknowledged records to send to the command. Default: 10000, or 100 with --partitions,
    /// because a rebalance waits until the command has processed them. Unless this flag is set, the limit grows if the
    /// command acknowledges nothing for 10 s.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    prefetch: Option<u32>,
    /// Start a new group at the end of the log instead of at the start.
    #[arg(long)]
    from_end: bool,
    /// Continue with a warning, instead of exiting, whenever records are trimmed before the group has processed them.
    #[arg(long)]
    skip_trimmed: bool,
    /// Exit after processing the records that were in the log when this member started.
    #[arg(long)]
    until_end: bool,
    /// Delivery guarantee: when a record counts as processed.
    #[arg(long, default_value = "exactly-once")]
    mode: DeliveryMode,
    /// Session TTL: how long other members wait if this machine or its connection fails. From 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,
    /// Store state for the command, starting with this JSON value.
    #[arg(long, value_name = "INITIAL", value_parser = single_line_json)]
    state: Option<String>,
    /// After N failed attempts on a record, store it as a dead letter and continue.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// Maximum number of consecutive dead letters. If the next record also fails, the command is probably broken, so
    /// the group retries that record until it succeeds.
    #[arg(long, value_name = "N", default_value_t = 10, requires = "max_attempts",
          value_parser = clap::value_parser!(u32).range(1..))]
    max_consecutive_dead_letters: u32,
    /// Kill the command if it acknowledges none of its pending records for this long. This counts as a failure.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Count the command as finished when its own process exits, without waiting for its child processes. Use it for
    /// commands that start a daemon, as gpg and ssh can.
    #[arg(long)]
    leave_running: bool,
    #[command(flatten)]
    wait: crate::supervisor::WaitArgs,
    /// The command that processes the records.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Validates a JSON value and puts it on a single line.
fn single_line_json(text: &str) -> Result<String, String> {
    let checked = serde_json::from_str::<IgnoredAny>(text);
    checked.map_err(|error| format!("expected JSON, such as 1 or {{\"next\":1}}: {error}"))?;
    // Valid JSON has raw line breaks only between tokens.
    Ok(text.replace(['\n', '\r'], " "))
}

pub(crate) async fn run(args: ConsumerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if matches!(args.command, ConsumerCommand::Run(_)) {
        require_linux("consumer run")?;
    }

    match &args.command {
        ConsumerCommand::Delete { yes: false, .. } => {
            return Err(CliExitCode::Usage.with_message(
                "the group was not deleted: deleting it discards its position. Pass --yes to confirm",
            ));
        }
        ConsumerCommand::Run(args)
            if args.mode == DeliveryMode::AtMostOnce
                && (args.state.is_some() || args.max_attempts.is_some() || args.timeout.is_some()) =>
        {
            return Err(CliExitCode::Usage.with_message(
                "--mode at-most-once cannot be combined with --state, --max-attempts or --timeout: \
                 they need acknowledgements, which that mode ignores",
            ));
        }
        _ => {}
    }

    let mut signals = ShutdownSignalListener::listen()?;
    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            ConsumerCommand::Run(args) => run_group_member(*args, &client, global, &mut signals).await,
            ConsumerCommand::List { output } => lag::list_groups(&client, output).await,
            ConsumerCommand::Lag { group, output } => lag::show_group(&client, &group, output).await,
            ConsumerCommand::Seek { group, skip_trimmed: true, .. } => {
                skip_trimmed_records(&client, &group).await
            }
            ConsumerCommand::Seek { group, offset, since, yes, .. } => {
                let offset = match (offset, since) {
                    (None, Some(since)) => {
                        let filter = find_group(&client, &group).await?.swap_remove(0).filter;
                        offset_at_time(&client, &filter, since.to_unix_ms(client.time_ms().await?)).await?
                    }
                    (offset, _) => Offset(offset.expect("clap requires OFFSET or --since")),
                };
                seek(&client, group, offset, yes).await
            }
            ConsumerCommand::DeadLetters(args) => dead_letters::run(&client, args).await,
            ConsumerCommand::Delete { group, .. } => delete_group(&client, &group).await,
        }
    };
    let done =
        Box::pin(cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Always, work)).await;
    client.close_without_flush().await;
    done
}

async fn run_group_member(
    args: RunArgs,
    client: &Client,
    global: &GlobalArgs,
    signals: &mut ShutdownSignalListener,
) -> Result<(), CliError> {
    if let Some(name) =
        (RecordFilter { producer: args.producer.clone(), ..RecordFilter::default() }).single_producer_name()
        && let Ok(None) = client.producers().get(name).await
    {
        let name = sanitize(name);
        print_wait_notice(&format!("producer {name} does not exist yet: see `sequor producer list`"));
    }

    let RunArgs { mode, until_end, ttl, state, timeout, .. } = args;
    let builder = client.consumer(&args.group).ttl(ttl).value(connection::default_process_name());
    let builder = args.producer.into_iter().fold(builder, sequor_client::ConsumerBuilder::producer);
    let builder = args.topic.iter().fold(builder, sequor_client::ConsumerBuilder::topic);
    let builder = args.key.into_iter().fold(builder, sequor_client::ConsumerBuilder::keys);
    let builder = if args.from_end { builder.from_end() } else { builder };
    let builder = if args.skip_trimmed { builder.skip_trimmed() } else { builder };
    let builder = if args.change_filter { builder.change_filter() } else { builder };
    let max_unacked_records =
        args.prefetch.unwrap_or(if args.partitions.is_some() { 100 } else { 10_000 }) as usize;
    let prefetch = PrefetchLimit { max_unacked_records, is_set_by_user: args.prefetch.is_some() };
    let options = ConsumeOptions {
        allows_orphan_processes: args.leave_running,
        mode,
        cluster_id: client.config().cluster.to_string(),
        stops_at_end: until_end,
        is_partitioned: args.partitions.is_some(),
        prefetch,
        initial_state: state,
        max_attempts: args.max_attempts,
        ack_timeout: timeout,
        command: args.command,
    };

    let handler_loop = builder.handler_loop().max_consecutive_dead_letters(args.max_consecutive_dead_letters);
    let handler_loop = args.max_attempts.into_iter().fold(handler_loop, HandlerLoop::max_attempts);
    let handler_loop = args.wait.timeout().into_iter().fold(handler_loop, HandlerLoop::join_timeout);
    let partitions = args.partitions.and_then(NonZeroU32::new);
    let handler_loop = partitions.into_iter().fold(handler_loop, HandlerLoop::partitions);

    let member = GroupMember {
        client,
        group: &args.group,
        topic: args.topic.as_deref(),
        options,
        global,
        exit: MemberExit::default(),
    };
    member.run(handler_loop, signals).await
}

async fn seek(client: &Client, group: String, offset: Offset, yes: bool) -> Result<(), CliError> {
    let before = client.groups().lags_of(&group).await?;
    check_no_kafka_member(&before)?;
    let position = before.iter().map(|lag| lag.group.position).max().ok_or_else(|| no_such_group(&group))?;
    if !yes && before.iter().all(|lag| (lag.first..position).contains(&offset)) {
        return Err(CliExitCode::Precondition.with_message(format!(
            "the group's offset was not changed: group {} is at offset {position}. It would reprocess the records from \
             offset {offset} and write their results again. Pass --yes to confirm",
            sanitize(&group)
        )));
    }

    let mut skipped = Vec::new();
    for lag in &before {
        skipped.extend(client.groups().unprocessed_before(lag, offset).await);
    }

    if !client.groups().seek(&group, offset).await.map_err(seek_error_to_cli_error)? {
        return Err(no_such_group(&group));
    }
    print_skipped_record_count(skipped);
    Ok(())
}

/// Returns whether Kafka clients use this group, through a gateway.
pub(crate) fn is_kafka_group(group: &ConsumerGroupState) -> bool {
    group.filter.topic.as_ref().is_some_and(|topic| {
        group.name.starts_with("kafka/") && partition::stored_name(&group.name).ends_with(topic)
    })
}

/// Fails if a Kafka consumer owns the group's topic. It would not notice a change, and its next commit would undo it.
fn check_no_kafka_member(lags: &[GroupLag]) -> Result<(), CliError> {
    match lags.iter().find(|lag| lag.members > 0 && is_kafka_group(&lag.group)) {
        None => Ok(()),
        Some(lag) => Err(CliExitCode::Precondition.with_message(format!(
            "nothing was changed: a Kafka consumer is a member of {}. Stop the group's consumers first",
            sanitize(&lag.group.name)
        ))),
    }
}

/// Converts an error from moving a group into a failure that names the flag for a trimmed offset.
fn seek_error_to_cli_error(error: ConsumerError) -> CliError {
    let ConsumerError::Call(CallError::Rejected(Rejection::OffsetOutOfRange {
        requested,
        first,
        end,
        topic,
    })) = error
    else {
        return error.into();
    };

    let source = if topic.is_some() { "topic" } else { "log" };
    let problem = if requested > end {
        format!("the {source} ends at offset {end}, so offset {requested} does not exist")
    } else {
        format!(
            "offset {requested} was trimmed; the {source} starts at offset {first}. Pass --skip-trimmed to \
             continue there"
        )
    };
    CliExitCode::Precondition.with_message(format!("the group's offset was not changed: {problem}"))
}

async fn delete_group(client: &Client, group: &str) -> Result<(), CliError> {
    let if_not_deleted = match client.groups().partitions(group).await {
        Err(KvError::Decode(_)) => Err(partition_not_deleted(group)),
        // An incomplete group has no partitions, but can be deleted.
        Ok(stored) if stored.is_empty() => Err(no_such_group(group)),
        stored => {
            let stored = stored.map_err(KvError::with_manage_rule)?;
            if stored.iter().any(|it| it.name == group && it.parent_or_own_name() != group) {
                return Err(partition_not_deleted(group));
            }
            check_no_kafka_member(&client.groups().lags_of(group).await?)?;
            // Succeed even if the group no longer exists: another client may have deleted it first.
            Ok(())
        }
    };

    match client.groups().delete(group).await {
        Ok(true) => Ok(()),
        Ok(false) => if_not_deleted,
        Err(LockError::Call(error)) => Err(map_delete_error(error)),
        Err(error) => Err(error.into()),
    }
}

fn partition_not_deleted(partition: &str) -> CliError {
    let group = partition.rsplit_once('/').map_or(partition, |(group, _)| group);
    CliExitCode::Precondition.with_message(format!(
        "nothing was deleted: {} is a partition, and cannot be deleted on its own. `sequor consumer delete {}` \
         deletes the group with all of its partitions",
        sanitize(partition),
        shell_quoting::quote_path(group.as_ref())
    ))
}

async fn skip_trimmed_records(client: &Client, group: &str) -> Result<(), CliError> {
    find_group(client, group).await?;
    let moved = client.groups().skip_trimmed(group).await?;
    if moved.is_empty() {
        print_wait_notice("the group missed no records; its position is unchanged");
    }

    print_skipped_record_count(moved.iter().map(|(lag, missed)| UnprocessedRecords {
        group: lag.group.clone(),
        first_offset: lag.first_unprocessed,
        record_count: *missed,
        is_count_exact: lag.is_exact,
    }));
    Ok(())
}

/// Prints how many unprocessed records the group skips, summed over its partitions. Prints nothing if there are none.
fn print_skipped_record_count(all: impl IntoIterator<Item = UnprocessedRecords>) {
    let sum = |sum: UnprocessedRecords, other: UnprocessedRecords| UnprocessedRecords {
        first_offset: sum.first_offset.min(other.first_offset),
        record_count: sum.record_count + other.record_count,
        is_count_exact: sum.is_count_exact && other.is_count_exact,
        ..sum
    };
    if let Some(all) = all.into_iter().reduce(sum) {
        print_wait_notice(&format!(
            "the group skips {}{} that it has not processed, starting at offset {}",
            if all.is_count_exact { "" } else { "up to " },
            humanize::format_count_with_noun(all.record_count, "record"),
            all.first_offset
        ));
    }
}
