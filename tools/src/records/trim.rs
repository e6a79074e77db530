//! `sequor trim`: deletes the oldest records, and waits until their disk space is free.
//!
//! A broker deletes a segment once neither of its two checkpoints needs it. A trim makes the brokers write those
//! checkpoints immediately, but each checkpoint needs a new log entry. Every trim request creates an entry, so this
//! command repeats the trim until no broker is waiting for one.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use sequor_cli_common::{
    cluster_status::{self, BrokerStatusRow, STATUS_TIMEOUT},
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, number},
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::{self, NOTICE_DELAY, WaitNoticeDelay, notice},
        sanitize::sanitize,
    },
};
use sequor_client::{
    Client, ConsumerError, TrimResult, UnprocessedPolicy, UnprocessedRecords,
    protocol::{BrokerCounters, Offset, SegmentRetentionReason, TrimRequest},
};
use tokio::time::sleep;

use crate::admin::check;

/// Interval between polls of the brokers.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The trim is repeated after this long, in case a broker needs another entry for its checkpoint.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Trimmed records can no longer be read. If a consumer group has not processed all of them, the command does nothing, \
lists the groups, and requires --keep-unread or --yes. Nothing else changes: offsets stay the same, and the brokers \
still deduplicate the writes of each producer. A topic with its own retention keeps its records.

The command waits until the brokers have deleted the unneeded segments, and prints the freed space on stderr. \
Brokers delete only whole segments (`segment_bytes`, 64 MiB by default), and never the newest one. With `--no-wait`, \
they do so in the background.

For automatic retention by size or age, set `keep_bytes` or `keep_hours` in the brokers' configuration.

Prints the first offset that can still be read.

Examples:
  sequor trim --before 1000000
  sequor trim --before 1000000 --keep-unread
  sequor trim --before 1000000 --yes")]
pub(crate) struct TrimArgs {
    /// Delete the records before this offset.
    #[arg(long, value_name = "OFFSET", value_parser = number)]
    before: u64,
    #[command(flatten)]
    unprocessed: UnprocessedArgs,
    /// Do not wait until the disk space is free.
    #[arg(long)]
    no_wait: bool,
}

/// The flags that say what a trim does with unprocessed records.
#[derive(Debug, clap::Args)]
pub(super) struct UnprocessedArgs {
    /// Keep the records that a consumer group has not processed yet.
    #[arg(long, conflicts_with = "yes")]
    keep_unread: bool,
    /// Delete the records even if a consumer group has not processed them.
    #[arg(long)]
    yes: bool,
}

impl UnprocessedArgs {
    pub(super) fn policy(&self) -> UnprocessedPolicy {
        match (self.yes, self.keep_unread) {
            (true, _) => UnprocessedPolicy::Delete,
            (false, true) => UnprocessedPolicy::Keep,
            (false, false) => UnprocessedPolicy::Reject,
        }
    }

    /// Prints which records a trim has kept for consumer groups, and returns the new first offset.
    pub(super) fn report(&self, trimmed: Result<TrimResult, ConsumerError>) -> Result<Offset, CliError> {
        let TrimResult { first, unprocessed } = trimmed.map_err(trim_failure)?;
        if self.keep_unread {
            unprocessed.iter().for_each(|kept| notice(&describe_retained(kept)));
        }
        Ok(first)
    }
}

pub(crate) async fn run(args: TrimArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let deadline = Instant::now() + connection::config(global)?.request_timeout;
    let mut output = BufferedStdout::new();
    let work = async {
        // Clamp to the end offset: no group can miss records that do not exist yet.
        let before = Offset(args.before).min(client.end().await?.end);
        let initial = fetch_progress(&client).await?;
        let first = args.unprocessed.report(client.trim_with(before, args.unprocessed.policy()).await)?;
        output.line(&first.to_string());
        output.flush().await?;
        if !args.no_wait {
            let brokers = wait_for_space(&client, first, deadline).await?;
            brokers.iter().for_each(|(id, broker)| notice(&broker.describe_freed(*id, initial.get(id))));
        }
        Ok(())
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

/// Converts an error from trimming into a failure that names the flags for unprocessed records.
fn trim_failure(error: ConsumerError) -> CliError {
    match error {
        ConsumerError::Unprocessed(_) => CliExitCode::Precondition.because(format!(
            "{error}. --keep-unread keeps those records, --yes deletes them anyway, and `sequor consumer delete` \
             removes a group that is no longer needed"
        )),
        error => error.into(),
    }
}

fn describe_retained(
    UnprocessedRecords { group, first_offset: position, .. }: &UnprocessedRecords,
) -> String {
    let (name, group_name) = (sanitize(&group.name), sanitize(group.base_name()));
    format!(
        "the records from offset {position} on are kept for the consumer group {name}. `sequor consumer delete \
         {group_name}` removes a group that is no longer needed"
    )
}

/// A broker's progress in freeing disk space.
#[derive(Clone, Copy, Debug)]
struct TrimProgress {
    commit: u64,
    applied: u64,
    removed_bytes: u64,
    retention_reason: SegmentRetentionReason,
}

impl TrimProgress {
    /// Describes how much space the broker has freed, and why it retains older segments.
    fn describe_freed(&self, id: u64, initial: Option<&Self>) -> String {
        // The counter restarts at 0 when the broker restarts.
        let removed_before = initial.map_or(0, |initial| initial.removed_bytes);
        let freed = self.removed_bytes.checked_sub(removed_before).unwrap_or(self.removed_bytes);
        let freed = format!("broker {id} has freed {} MiB", freed >> 20);
        match self.retention_reason {
            SegmentRetentionReason::Readers => freed,
            SegmentRetentionReason::Changes => {
                freed
                    + ". It retains older segments for key history: see `sequor kv retain`, `sequor kv compact`"
            }
            SegmentRetentionReason::Values => {
                freed
                    + ". It retains older segments because they store the values of keys, or records that topics keep"
            }
            SegmentRetentionReason::Checkpoints => freed + " so far, and continues in the background",
        }
    }
}

/// Requests the progress of all brokers. Brokers that do not respond are omitted.
async fn fetch_progress(client: &Client) -> Result<BTreeMap<u64, TrimProgress>, CliError> {
    let brokers = cluster_status::KnownBrokers::discover(client, STATUS_TIMEOUT).await?;
    let (rows, healths) = tokio::join!(
        brokers.fetch_rows(client, STATUS_TIMEOUT),
        check::fetch_health(client, &brokers.brokers, STATUS_TIMEOUT)
    );
    let to_progress = |row: &BrokerStatusRow| {
        let BrokerCounters { removed_bytes, .. } = row.counters?;
        let kept_by = healths.get(&row.id)?.retention_reason;
        Some((
            row.id,
            TrimProgress {
                commit: row.commit?,
                applied: row.applied?,
                removed_bytes,
                retention_reason: kept_by,
            },
        ))
    };
    Ok(rows.iter().filter_map(to_progress).collect())
}

/// Waits until every reachable broker has deleted its unneeded segments, or until the deadline.
async fn wait_for_space(
    client: &Client,
    first: Offset,
    deadline: Instant,
) -> Result<BTreeMap<u64, TrimProgress>, CliError> {
    let (started, mut repeated, mut is_logged) = (Instant::now(), Instant::now(), false);
    let mut commit_index = 0;
    loop {
        let brokers = fetch_progress(client).await?;
        if commit_index == 0 {
            commit_index = brokers.values().map(|broker| broker.commit).max().unwrap_or(0);
        }
        let is_pending = |broker: &TrimProgress| {
            broker.applied < commit_index || broker.retention_reason == SegmentRetentionReason::Checkpoints
        };
        let waiting: Vec<_> =
            brokers.iter().filter(|(_, broker)| is_pending(broker)).map(|(id, _)| id.to_string()).collect();
        if waiting.is_empty() || Instant::now() >= deadline {
            return Ok(brokers);
        }
        if started.elapsed() >= NOTICE_DELAY && !std::mem::replace(&mut is_logged, true) {
            notice(&format!("waiting for segments to be deleted on broker {}", waiting.join(", ")));
        }
        if repeated.elapsed() >= REPEAT_INTERVAL {
            client.call(TrimRequest { before: first, reclaim_now: true }).await?;
            repeated = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}
