//! `sequor trim`: deletes the oldest records without a topic, and waits until their disk space is free.
//!
//! After a trim, the brokers relocate what is still needed, write checkpoints and delete segments. This command polls
//! them until they have finished, and then reports what pins the remaining segments.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use sequor_cli_common::{
    cluster_status::{self, BrokerStatusRow, STATUS_TIMEOUT},
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, parse_number},
    reports::log_pins::pin_holder_name_and_advice,
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::{self, NOTICE_DELAY, WaitNoticeDelay, print_wait_notice},
        sanitize::sanitize,
    },
};
use sequor_client::{
    Client, ConsumerError, TrimResult, UnprocessedPolicy, UnprocessedRecords,
    protocol::{BrokerCounters, LogPinHolder, Offset, RetentionStatus},
};
use tokio::time::sleep;

use crate::admin::check;

/// Interval between polls of the brokers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A full broker pauses between two relocations, until it has a new segment. It has finished after this much idle time.
const FULL_DISK_IDLE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Topics keep their records: `sequor topic trim` deletes those. If a consumer group has not processed all of the \
records, the command does nothing, lists the groups, and requires --keep-unread or --yes. Offsets stay the same, and \
the brokers still deduplicate the writes of each producer.

Brokers reclaim disk space without this command, but leave their newest entries in place while they have room. A trim \
lets them reclaim all garbage before the offset at once, so the next backup may not overlap the previous one.

The command waits until the brokers have deleted the unneeded segments, and prints the freed space on stderr. \
Brokers delete only whole segments, and never the newest one. With `--no-wait`, they do so in the background.

To delete records automatically by age or size, see `sequor retention`.

Prints the offset up to which the records are deleted.

Examples:
  sequor trim --before 1000000
  sequor trim --before 1000000 --keep-unread
  sequor trim --before 1000000 --yes")]
pub(crate) struct TrimArgs {
    /// Delete the records without a topic before this log offset.
    #[arg(long, value_name = "OFFSET", value_parser = parse_number)]
    before: u64,
    #[command(flatten)]
    unprocessed: UnprocessedArgs,
    /// Do not wait until the disk space is free.
    #[arg(long)]
    no_wait: bool,
}

// The flags that say what a trim does with unprocessed records.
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
    pub(super) fn report_trim_result(
        &self,
        trimmed: Result<TrimResult, ConsumerError>,
    ) -> Result<Offset, CliError> {
        let TrimResult { first, unprocessed, undecodable_groups, .. } =
            trimmed.map_err(trim_error_with_hint)?;
        super::warn_of_unprotected_groups(&undecodable_groups);
        if self.keep_unread {
            unprocessed.iter().for_each(|kept| print_wait_notice(&describe_retained_records(kept)));
        }
        Ok(first)
    }
}

pub(crate) async fn run(args: TrimArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let deadline = Instant::now() + connection::load_client_config(global)?.request_timeout;
    let mut output = BufferedStdout::new();
    let work = async {
        // Clamp to the end offset: no group can miss records that do not exist yet.
        let before = Offset(args.before).min(client.end().await?.end);
        let initial = fetch_progress_by_broker(&client).await?;
        let first = args
            .unprocessed
            .report_trim_result(client.cluster().trim_log_with(before, args.unprocessed.policy()).await)?;
        output.push_line(&first.to_string());
        output.flush().await?;
        if !args.no_wait {
            let brokers = wait_for_segment_deletion(&client, deadline).await?;
            brokers.iter().for_each(|(id, broker)| {
                print_wait_notice(&broker.describe_freed_space(*id, initial.get(id)));
            });
        }
        Ok(())
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

/// Converts an error from trimming into a failure that names the flags for unprocessed records.
fn trim_error_with_hint(error: ConsumerError) -> CliError {
    match error {
        ConsumerError::Unprocessed(_) => CliExitCode::Precondition.with_message(format!(
            "{error}. --keep-unread keeps those records, --yes deletes them anyway, and `sequor consumer delete` \
             removes a group that is no longer needed"
        )),
        error => error.into(),
    }
}

fn describe_retained_records(
    UnprocessedRecords { group, first_offset: position, .. }: &UnprocessedRecords,
) -> String {
    let name = sanitize(&group.name);
    let group_name = sanitize(group.parent_or_own_name());
    format!(
        "the records from offset {position} on are kept for the consumer group {name}. `sequor consumer delete \
         {group_name}` removes a group that is no longer needed"
    )
}

/// A broker's progress in freeing disk space.
#[derive(Debug)]
struct TrimProgress {
    commit_index: u64,
    applied_index: u64,
    removed_bytes: u64,
    is_disk_full: bool,
    retention: RetentionStatus,
}

impl TrimProgress {
    /// Describes how much space the broker has freed, and why it retains older segments.
    fn describe_freed_space(&self, id: u64, initial: Option<&Self>) -> String {
        // The counter restarts at 0 when the broker restarts.
        let removed_before = initial.map_or(0, |initial| initial.removed_bytes);
        let freed = self.removed_bytes.checked_sub(removed_before).unwrap_or(self.removed_bytes);
        let mut text = format!("broker {id} has freed {} MiB", freed >> 20);
        if freed == 0 && !self.is_disk_full && initial.is_some_and(|initial| initial.is_disk_full) {
            text = format!("broker {id} has space again");
        }
        if self.retention.is_reclaiming {
            return text + " so far, and continues in the background";
        }

        if self.is_disk_full {
            text += ", and still has no space for appends";
        }

        for pin in self.retention.pins.iter().filter(|pin| pin.holder != LogPinHolder::Window) {
            let (holder, advice) = pin_holder_name_and_advice(pin.holder);
            text += &format!(". It keeps {} MiB for {holder}: {advice}", pin.bytes >> 20);
        }
        text
    }
}

/// Requests the progress of all brokers. Brokers that do not respond are omitted.
async fn fetch_progress_by_broker(client: &Client) -> Result<BTreeMap<u64, TrimProgress>, CliError> {
    let brokers = cluster_status::KnownBrokers::discover(client, STATUS_TIMEOUT).await?;
    let (rows, healths) = tokio::join!(
        brokers.fetch_status_rows(client, STATUS_TIMEOUT),
        check::fetch_health(client, &brokers.brokers, STATUS_TIMEOUT)
    );
    let to_progress = |row: &BrokerStatusRow| {
        let BrokerCounters { removed_bytes, .. } = row.counters?;
        let retention = healths.get(&row.id)?.retention.clone();
        Some((
            row.id,
            TrimProgress {
                commit_index: row.commit?,
                applied_index: row.applied?,
                removed_bytes,
                is_disk_full: row.exhausted.is_some(),
                retention,
            },
        ))
    };
    Ok(rows.iter().filter_map(to_progress).collect())
}

/// Waits until every reachable broker has deleted its unneeded segments, or until the deadline.
async fn wait_for_segment_deletion(
    client: &Client,
    deadline: Instant,
) -> Result<BTreeMap<u64, TrimProgress>, CliError> {
    let started = Instant::now();
    let mut is_logged = false;
    // The commit index at a poll in which no broker was busy. A follower may still have lagged then.
    let mut quiet_commit = None;
    let mut busy_at = started;
    let mut last_removed_bytes = None;
    loop {
        let brokers = fetch_progress_by_broker(client).await?;
        let is_busy = brokers.values().any(|broker| broker.retention.is_reclaiming);
        let removed_bytes: u64 = brokers.values().map(|broker| broker.removed_bytes).sum();
        if last_removed_bytes.replace(removed_bytes) != Some(removed_bytes) || is_busy {
            busy_at = Instant::now();
        }

        let may_resume =
            brokers.values().any(|broker| broker.is_disk_full) && busy_at.elapsed() < FULL_DISK_IDLE_TIME;
        let is_quiet = !is_busy && !may_resume;
        let is_applied = |commit| brokers.values().all(|broker| broker.applied_index >= commit);
        if is_quiet && quiet_commit.is_some_and(is_applied) || Instant::now() >= deadline {
            return Ok(brokers);
        }

        quiet_commit =
            quiet_commit.or(brokers.values().map(|broker| broker.commit_index).max()).filter(|_| is_quiet);
        if started.elapsed() >= NOTICE_DELAY && !std::mem::replace(&mut is_logged, true) {
            print_wait_notice("waiting for the brokers to delete segments");
        }
        sleep(POLL_INTERVAL).await;
    }
}
