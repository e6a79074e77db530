//! `sequor consumer`: consumer groups, which process each record of the log once.
//!
//! ```text
//!   the log ── records, as JSON ──► stdin of the command
//!   the log ◄── results and position, in one transaction ── its stdout
//! ```

mod acknowledgements;
mod aside;
mod attempt;
mod fault;
mod lag;
mod member;
mod processing;
mod sharing;
mod way;

use std::{ffi::OsString, num::NonZeroU32, sync::atomic::AtomicU64, time::Duration};

use serde::de::IgnoredAny;

use sequor_client::{
    Client, LockError,
    protocol::{Filter, Offset},
};

pub(crate) use self::lag::{Standing, Unprocessed, all_lags, standings, time};
use self::{
    aside::AsideArgs,
    lag::{absent, known},
    member::Member,
    way::{Mode, Prefetch, Way},
};

use sequor_cli_common::{global::{Global, Shape, duration, lifetime, number}, exit::{Exit, Failure}, interruption::Interruptions, remote, terminal::{shell, visible::visible, waiting::{self, Told, say}}};
use crate::{command_line::moment::{Moment, moment}, records::producer::not_forgotten};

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
    /// Process records with a command. One member of the group is active and the others stand by, or they share the
    /// work.
    #[command(after_help = "\
The command reads records from its standard input. Each is a JSON object on a line, as `sequor tail -o json` prints \
it:
  {\"offset\":7,\"producer\":\"orders\",\"sequence\":7,\"timestamp\":1700000000000,\"key\":null,\"value\":\"order 7\"}

On its standard output, the command acknowledges all records up to an offset, and adds the resulting records:
  {\"ack\":7,\"results\":[\"invoice 7\",{\"key\":\"eu\",\"value\":\"statistics\"}]}

sequor writes the results and the group's position in one transaction. After any crash, the results of each record \
are in the log exactly once. Other effects of the command, such as mails or writes to a database, can happen twice: \
the command may die after the effect and before its acknowledgement.

A group keeps its --producer and --key: it has passed all other records. Started with others, it does nothing.

The group skips the records that it wrote itself, and what other groups have made of them. When it is started again, \
it continues at its position.

With --state, the group keeps what the command wants to know when it goes on, such as the next number or a sum. The \
first line that the command reads is then {\"state\":1}, and its acknowledgements can set a new one. Results, position \
and state are one transaction:
  {\"ack\":7,\"results\":[\"invoice 42\"],\"state\":43}

With --partitions, the members share the work. Each starts the command once for each partition that it has. All \
records with the same key are in one partition, and are processed in their order. If members come or go, the others \
hand over partitions. Results are in the log under consumer/GROUP/0, consumer/GROUP/1 and so on: `sequor tail \
--producer 'consumer/GROUP/*'` reads all. Each partition has a state of its own.

With --set-aside-after, the group goes on if the command fails on a record. It gives the command that record alone, N \
times with pauses, and then puts it aside: see `sequor help consumer set-aside`. A command that somebody kills counts \
as no failure of the record. After ten records in a row it sets no more aside: then a database is down, or the command \
is broken. It tries the next record again and again, and with --until-end it ends.

  --mode exactly-once    as above
  --mode at-most-once    a record counts as processed when it is sent to the command, read or not; sequor ignores the \
command's output

If the cluster does not hear a member for --ttl, others may have its work. So the member ends its command, and joins \
the group again when it can.

Exit code: that of the command. 1 also if records were set aside, or if the command ends by itself without \
--until-end. 3: the group was deleted, or has another --producer, --key or --partitions. 4: with --until-end, the \
cluster cannot be reached.

Examples:
  sequor consumer run billing --producer orders -- ./bill.py
  sequor consumer run billing --partitions 8 -- ./bill.py       on several machines: they share the work
  sequor consumer run bills --until-end -- ./bill.py  stop at the current end of the log
  sequor consumer run invoices --state 1 -- ./invoices.py
  sequor consumer run log --from-end --mode at-most-once -- logger")]
    Run(Box<RunArgs>),
    /// List all groups, and how far they are.
    #[command(after_help = "\
The lag is the number of records that the group still has to process. Records that it does not take do not count. \
\"Last commit\" is the time since the group has moved. `sequor check` warns of groups that stand still.

Examples:
  sequor consumer list -o json | jq 'select(.lag > 1000)'")]
    List {
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Show how far a group is behind the end of the log, in records and in time.
    #[command(after_help = "\
The lag is the number of records that the group still has to process, in all of its partitions. Records that it does \
not take do not count. The time is the age of the first one.

Exit code 3: there is no such group.

Examples:
  sequor consumer lag billing")]
    Lag {
        /// Name of the group.
        group: String,
        /// How to print the lag.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Move a group to another offset, or to a moment.
    #[command(after_help = "\
A group that goes back processes records again, and writes their results again: that wants --yes. If it goes forward \
over records that it has not processed, the command says how many it leaves out.

If a member is active, the brokers refuse its next acknowledgement. It starts its command again, at the new place.

Exit code 3: there is no such group or offset, or --yes is missing.

Examples:
  sequor consumer seek billing 8                      leave out what lies before offset 8
  sequor consumer seek billing 0 --yes                process the whole log again
  sequor consumer seek billing --since 2h --yes       process the last two hours again
  sequor consumer seek billing --skip-trimmed         go on without the records that were trimmed")]
    Seek {
        /// Name of the group.
        group: String,
        /// Offset of the next record for the group.
        #[arg(value_parser = number, required_unless_present_any = ["since", "skip_trimmed"])]
        offset: Option<u64>,
        /// Go on with the first record that was written at or after this time: how long ago, such as 10m or 2h, or a
        /// date and time with its zone, such as 2026-12-20T12:00:00Z. The clock of the broker that led at that time
        /// counts.
        #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "offset")]
        since: Option<Moment>,
        /// Leave out the records that were trimmed before the group had processed them, and no others. Partitions that
        /// have missed nothing stay where they are.
        #[arg(long, conflicts_with_all = ["offset", "since"])]
        skip_trimmed: bool,
        /// Go back, and process records again.
        #[arg(long)]
        yes: bool,
    },
    /// List the records that a group could not process, and have it try them again.
    SetAside(AsideArgs),
    /// Delete a group. If it is run again, it starts as a new group.
    #[command(after_help = "\
Exit code 3: there is no such group.

Examples:
  sequor consumer delete billing --yes")]
    Delete {
        /// Name of the group.
        group: String,
        /// Confirm: this cannot be undone.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct RunArgs {
    /// Name of the group.
    group: String,
    /// Only records of this producer. `import/*` stands for all that begin like it.
    #[arg(long, value_name = "NAME")]
    producer: Option<String>,
    /// Only records whose key has this prefix.
    #[arg(long, value_name = "PREFIX")]
    key: Option<String>,
    /// Give the group another --producer or --key than before. It goes on at its position.
    #[arg(long)]
    change_filter: bool,
    /// Share the work: divide it by keys into so many partitions, and give each member its part of them.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=60))]
    partitions: Option<u32>,
    /// Give the command at most so many records that it has not acknowledged. Default: 10000, and 100 with
    /// --partitions, because a partition is handed over when the command has processed what it was given. A command
    /// that acknowledges none of them for 10 s gets more, unless this is set.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    prefetch: Option<u32>,
    /// Start a new group at the end of the log instead of its beginning.
    #[arg(long)]
    from_end: bool,
    /// Stop when the command has processed the records that were in the log at the start.
    #[arg(long)]
    until_end: bool,
    /// When a record counts as processed.
    #[arg(long, default_value = "exactly-once")]
    mode: Mode,
    /// How long the other members wait if this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,
    /// Keep a state for the command. This JSON value is the first one.
    #[arg(long, value_name = "INITIAL", value_parser = json)]
    state: Option<String>,
    /// If the command fails so often on a record, put the record aside and go on.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    set_aside_after: Option<u32>,
    /// Set no more than so many records aside one after the other. If the next one fails, too, the records are hardly
    /// at fault: the group tries it until the command works again.
    #[arg(long, value_name = "N", default_value_t = 10, requires = "set_aside_after",
          value_parser = clap::value_parser!(u32).range(1..))]
    set_aside_in_a_row: u32,
    /// Kill the command if it has records and acknowledges none of them for so long. That is a failure.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    /// The command that processes the records.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// A JSON value on one line.
fn json(text: &str) -> Result<String, String> {
    let checked = serde_json::from_str::<IgnoredAny>(text);
    checked.map_err(|error| format!("it has to be JSON, such as 1 or {{\"next\":1}}: {error}"))?;
    // Line feeds can only stand between its parts.
    Ok(text.replace(['\n', '\r'], " "))
}

pub(crate) async fn run(args: ConsumerArgs, global: &Global) -> Result<(), Failure> {
    match &args.command {
        ConsumerCommand::Delete { yes: false, .. } => {
            return Err(
                Exit::Usage.because("nothing was done: the group would begin anew. Say --yes to do it")
            );
        }
        ConsumerCommand::Run(args)
            if args.mode == Mode::AtMostOnce
                && (args.state.is_some() || args.set_aside_after.is_some() || args.timeout.is_some()) =>
        {
            return Err(Exit::Usage.because(
                "--state, --set-aside-after and --timeout need acknowledgements, which --mode at-most-once ignores",
            ));
        }
        _ => {}
    }
    let mut interruptions = Interruptions::listen()?;
    let client = remote::connect(global).await?;
    let work = async {
        match args.command {
            ConsumerCommand::Run(args) => take_part(*args, &client, global, &mut interruptions).await,
            ConsumerCommand::List { output } => lag::list(&client, output).await,
            ConsumerCommand::Lag { group, output } => lag::one(&client, &group, output).await,
            ConsumerCommand::Seek { group, skip_trimmed: true, .. } => skip_trimmed(&client, &group).await,
            ConsumerCommand::Seek { group, offset, since, yes, .. } => {
                let offset = match (offset, since) {
                    (None, Some(since)) => since.offset(&client).await?,
                    (offset, _) => Offset(offset.expect("clap wants one of the two")),
                };
                seek(&client, group, offset, yes).await
            }
            ConsumerCommand::SetAside(args) => aside::run(&client, args).await,
            ConsumerCommand::Delete { group, .. } => {
                for there in known(&client, &group).await? {
                    if there.name == group && there.family() != group {
                        return Err(Exit::Precondition.because(format!(
                            "nothing was done: {} is a partition, and its group needs it. `sequor consumer delete {}` \
                             deletes the group with all of its partitions",
                            visible(&group),
                            shell::word(there.family().as_ref())
                        )));
                    }
                }
                // Somebody else may have been first.
                match client.forget_group(&group).await {
                    Ok(_) => Ok(()),
                    Err(LockError::Call(error)) => Err(not_forgotten(error)),
                    Err(error) => Err(error.into()),
                }
            }
        }
    };
    let done = Box::pin(waiting::during(&client, Told::Everybody, work)).await;
    client.close().await;
    done
}

async fn take_part(
    args: RunArgs,
    client: &Client,
    global: &Global,
    interruptions: &mut Interruptions,
) -> Result<(), Failure> {
    if let Some(name) = (Filter { producer: args.producer.clone(), ..Filter::default() }).one_producer()
        && let Ok(None) = client.lookup(name).await
    {
        let name = visible(name);
        say(&format!(
            "there is no producer {name} yet: `sequor producer list` shows those that there are. Streams of the \
             gateway are not in the log: write to `/v1/log` there"
        ));
    }
    let RunArgs { mode, until_end, ttl, state, timeout: patience, set_aside_in_a_row: in_a_row, .. } = args;
    let joining = client.consumer(&args.group).ttl(ttl).value(remote::own_name());
    let joining = args.producer.into_iter().fold(joining, sequor_client::Joining::producer);
    let joining = args.key.into_iter().fold(joining, sequor_client::Joining::keys);
    let joining = if args.from_end { joining.from_end() } else { joining };
    let joining = if args.change_filter { joining.change_filter() } else { joining };
    let records = args.prefetch.unwrap_or(if args.partitions.is_some() { 100 } else { 10_000 }) as usize;
    let prefetch = Prefetch { records, is_fixed: args.prefetch.is_some() };
    let set_aside =
        args.set_aside_after.map(|failures| sequor_supervisor::restarts::Rules { failures, in_a_row });
    let (end, aside) = (None, AtomicU64::default());
    let way = Way { mode, until_end, end, ttl, prefetch, state, set_aside, patience, aside };
    let partitions = args.partitions.and_then(NonZeroU32::new);
    let member = Member { client, group: &args.group, joining, partitions };
    member.run(way, (&args.command, global), interruptions).await
}

async fn seek(client: &Client, group: String, offset: Offset, yes: bool) -> Result<(), Failure> {
    let before = client.lags_of(&group).await?;
    let position = before.iter().map(|lag| lag.group.position).max().ok_or_else(|| absent(&group))?;
    let log = client.end().await?;
    let wrong = if offset > log.end {
        Some(format!("the log ends at offset {}, and has no {offset}", log.end))
    } else if offset < log.first {
        let first = log.first;
        Some(format!(
            "offset {offset} was trimmed, and the log begins at offset {first}. --skip-trimmed goes on there"
        ))
    } else if offset < position && !yes {
        Some(format!(
            "group {} stands at offset {position}. It would process the records from offset {offset} on again, and write \
             their results again. Say --yes to do it",
            visible(&group)
        ))
    } else {
        None
    };
    if let Some(wrong) = wrong {
        return Err(Exit::Precondition.because(format!("nothing was done: {wrong}")));
    }
    let mut left_out = Vec::new();
    for lag in &before {
        left_out.extend(Unprocessed::before(client, lag, offset).await?);
    }
    if !client.seek(&group, offset).await? {
        return Err(absent(&group));
    }
    say_left_out(left_out);
    Ok(())
}

async fn skip_trimmed(client: &Client, group: &str) -> Result<(), Failure> {
    known(client, group).await?;
    let moved = client.skip_trimmed(group).await?;
    if moved.is_empty() {
        say("the group has missed nothing, and stays where it is");
    }
    say_left_out(moved.iter().map(|(lag, missed)| Unprocessed {
        from: lag.open,
        records: *missed,
        is_counted: lag.is_counted,
    }));
    Ok(())
}

/// Says what the partitions of a group leave out, if they do.
fn say_left_out(all: impl IntoIterator<Item = Unprocessed>) {
    let sum = |sum: Unprocessed, other: Unprocessed| Unprocessed {
        from: sum.from.min(other.from),
        records: sum.records + other.records,
        is_counted: sum.is_counted && other.is_counted,
    };
    if let Some(all) = all.into_iter().reduce(sum) {
        say(&format!(
            "the group leaves out {} that it has not processed, from offset {} on",
            all.words(),
            all.from
        ));
    }
}
