//! The lists in an overview: consumer groups, locks and schedules. Each list can fail independently.

use std::{cmp::Reverse, time::Duration};

use sequor_client::{
    Client, GroupLag, LockQueueEntry,
    stored::{DecodeError, Namespace},
};
use sequor_jobs::{Listing, ScheduleClient};
use serde::Serialize;
use tokio::time::timeout;

use crate::{
    cluster_status::KnownBrokers,
    exit_codes::{CliError, CliExitCode},
    schedules::{pending_runs::PendingRuns, run_outcome::RunOutcomeJson},
    terminal::sanitize::printable_excerpt,
};

/// Maximum number of rows in a list.
const ROWS_MAX: usize = 200;
/// Maximum number of holders listed per lock. The same limit applies to waiters.
const LOCK_CLIENTS_MAX: usize = 20;
/// Timeout for reading a list.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The error shown in place of a list that the client may not read.
const ACCESS_DENIED: &str =
    "requires the ACL rule `read state`: an administrator can add it with `sequor access grant`";

/// The consumer groups, locks and schedules of an overview.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClusterResourceTables {
    /// Consumer groups and their partitions. If there are too many, only those with the largest lag.
    pub groups: TruncatedRowList<ConsumerGroupRow>,
    /// Locks and elections. The locks that sequor uses internally come last.
    pub locks: TruncatedRowList<LockRow>,
    /// Schedules, sorted by name.
    pub schedules: TruncatedRowList<ScheduleRow>,
}

/// One list of an overview, truncated to a maximum number of rows.
#[derive(Clone, Debug, Serialize)]
pub struct TruncatedRowList<T> {
    /// The rows from the last successful read.
    pub rows: Vec<T>,
    /// Number of rows omitted.
    pub more: usize,
    /// Why the last read failed, such as a missing ACL rule.
    pub error: Option<String>,
    /// The error of the first key that is missing in the rows, because it cannot be decoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undecodable: Option<String>,
}

/// A consumer group, or a partition of one.
#[derive(Clone, Debug, Serialize)]
pub struct ConsumerGroupRow {
    /// Name of the group or partition.
    pub name: String,
    /// Offset of the first record that the group has not processed.
    pub position: u64,
    /// Number of records that the group still has to process.
    pub lag: u64,
    /// Whether `lag` is an upper bound.
    pub is_upper_bound: bool,
    /// Time of the last commit, in milliseconds since the Unix epoch.
    pub committed_ms: i64,
    /// Milliseconds for which records have been waiting without the group processing any.
    pub waiting_ms: u64,
    /// Number of active and standby members.
    pub members: u64,
    /// Number of dead letters.
    pub dead_letters: u64,
    /// The last error reported by a member's command, if the group has processed no record since.
    pub last_error: Option<String>,
}

/// A lock, or an election.
#[derive(Clone, Debug, Serialize)]
pub struct LockRow {
    /// Name of the lock.
    pub name: String,
    /// Whether sequor uses the lock internally, for a group, a job or similar.
    pub is_internal: bool,
    /// The holders, up to a limit.
    pub holders: Vec<LockParticipant>,
    /// The waiters in queue order, up to a limit.
    pub waiters: Vec<LockParticipant>,
    /// Total number of holders.
    pub holder_count: usize,
    /// Total number of waiters.
    pub waiter_count: usize,
}

/// A client that holds a lock or waits for it.
#[derive(Clone, Debug, Serialize)]
pub struct LockParticipant {
    /// The value that the client published, or its lease id if the value is empty.
    pub owner: String,
    /// The fencing token. `None` for a waiter.
    pub fencing_token: Option<u64>,
}

/// A cron schedule.
#[derive(Clone, Debug, Serialize)]
pub struct ScheduleRow {
    /// Name of the schedule.
    pub name: String,
    /// The cron expression.
    pub when: String,
    /// The next fire time in milliseconds since the Unix epoch. `None` while the schedule is paused.
    pub next_ms: Option<i64>,
    /// Fire time of the last finished run, in milliseconds since the Unix epoch.
    pub last_ms: Option<i64>,
    /// The outcome of the last finished run, as text.
    pub last: Option<String>,
    /// Number of failed runs since the last success.
    pub failures: usize,
    /// The state of the oldest pending run, as text.
    pub state: Option<String>,
}

impl<T> Default for TruncatedRowList<T> {
    fn default() -> Self {
        let error = Some("the cluster has not responded yet".to_owned());
        Self { rows: Vec::new(), more: 0, error, undecodable: None }
    }
}

impl<T> TruncatedRowList<T> {
    /// Stores the result of a read. The old rows are kept during an outage, but cleared if access is denied.
    fn store_fetch_result(&mut self, read: Result<Listing<T>, CliError>) {
        match read {
            Ok(Listing { items: mut rows, decode_errors }) => {
                let undecodable =
                    decode_errors.first().map(|it| printable_excerpt(it.to_string().as_bytes()));
                let more = rows.len().saturating_sub(ROWS_MAX);
                rows.truncate(ROWS_MAX);
                *self = Self { rows, more, error: None, undecodable };
            }
            // Replace the brokers' error text, which suggests an ACL rule that is too broad: it would also allow taking
            // every lock or joining every group.
            Err(CliError::Message { exit: CliExitCode::NotAllowed, .. }) => {
                *self = Self { error: Some(ACCESS_DENIED.to_owned()), ..Self::default() };
            }
            Err(failure) => self.error = Some(printable_excerpt(failure.to_string().as_bytes())),
        }
    }
}

impl ClusterResourceTables {
    /// Stores the lists that were read, and returns the membership that was read with them.
    pub(super) fn store_fetched_lists(&mut self, read: FetchedOverviewLists) -> Option<KnownBrokers> {
        self.groups.store_fetch_result(read.groups);
        self.locks.store_fetch_result(read.locks);
        self.schedules.store_fetch_result(read.schedules);
        read.members
    }

    /// Returns the total number of rows that the cluster sent, including omitted ones.
    pub(super) fn total_row_count(&self) -> u32 {
        let listed = self.groups.rows.len() + self.locks.rows.len() + self.schedules.rows.len();
        u32::try_from(listed + self.groups.more + self.locks.more + self.schedules.more).unwrap_or(u32::MAX)
    }
}

/// The result of reading the lists and the membership from the leader.
#[derive(Debug)]
pub(super) struct FetchedOverviewLists {
    groups: Result<Listing<ConsumerGroupRow>, CliError>,
    locks: Result<Listing<LockRow>, CliError>,
    schedules: Result<Listing<ScheduleRow>, CliError>,
    members: Option<KnownBrokers>,
}

impl FetchedOverviewLists {
    pub(super) async fn fetch(client: Client, timeout: Duration) -> Self {
        let (groups, locks, schedules) = tokio::join!(
            with_read_timeout(fetch_group_rows(&client)),
            with_read_timeout(fetch_lock_rows(&client)),
            with_read_timeout(fetch_schedule_rows(&client))
        );
        let members = KnownBrokers::discover(&client, timeout)
            .await
            .ok()
            .filter(|members| members.is_confirmed_by_leader);
        Self { groups, locks, schedules, members }
    }
}

async fn with_read_timeout<T>(read: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let timed_out = || {
        CliExitCode::Unreachable
            .with_message(format!("no leader responded within {} s", READ_TIMEOUT.as_secs()))
    };
    timeout(READ_TIMEOUT, read).await.unwrap_or_else(|_| Err(timed_out()))
}

async fn fetch_group_rows(client: &Client) -> Result<Listing<ConsumerGroupRow>, CliError> {
    let Listing { items: mut lags, decode_errors } = client.groups().lags().await?;
    if lags.len() > ROWS_MAX {
        lags.sort_by_key(|lag| Reverse(lag.records));
    }

    let group = |lag: GroupLag| ConsumerGroupRow {
        name: printable_excerpt(lag.group.name.as_bytes()),
        position: lag.group.position.0,
        lag: lag.records,
        is_upper_bound: !lag.is_exact,
        committed_ms: lag.group.updated_ms,
        waiting_ms: lag.waiting_ms,
        members: lag.members,
        dead_letters: lag.dead_letters,
        last_error: lag.group.last_error.map(|fault| printable_excerpt(fault.as_bytes())),
    };
    Ok(Listing { items: lags.into_iter().map(group).collect(), decode_errors })
}

impl LockParticipant {
    pub(super) fn from_entry(entry: &LockQueueEntry) -> Self {
        let who = if entry.value.is_empty() {
            format!("lease {}", entry.lease)
        } else {
            printable_excerpt(&entry.value)
        };
        Self { owner: who, fencing_token: entry.token.map(|token| token.0) }
    }
}

async fn fetch_lock_rows(client: &Client) -> Result<Listing<LockRow>, CliError> {
    let lock = |(name, entries): (String, Vec<LockQueueEntry>)| {
        let (holders, waiters): (Vec<_>, Vec<_>) = entries.iter().partition(|one| one.token.is_some());
        let named = |all: &[&LockQueueEntry]| {
            all.iter().take(LOCK_CLIENTS_MAX).map(|one| LockParticipant::from_entry(one)).collect()
        };
        LockRow {
            is_internal: Namespace::parse_lock_name(&name).is_some(),
            name: printable_excerpt(name.as_bytes()),
            holders: named(&holders),
            waiters: named(&waiters),
            holder_count: holders.len(),
            waiter_count: waiters.len(),
        }
    };
    let Listing { items, decode_errors } = client.locks().list().await?;
    let mut locks: Vec<_> = items.into_iter().map(lock).collect();
    let is_truncated = locks.len() > ROWS_MAX;
    locks.sort_by_key(|lock| (Reverse(if is_truncated { lock.waiter_count } else { 0 }), lock.is_internal));
    Ok(Listing { items: locks, decode_errors })
}

async fn fetch_schedule_rows(client: &Client) -> Result<Listing<ScheduleRow>, CliError> {
    let Listing { items: mut statuses, decode_errors } = ScheduleClient::new(client).statuses().await?;
    if statuses.len() > ROWS_MAX {
        statuses.sort_by_key(|status| Reverse(status.failure_count_since_success()));
    }
    if statuses.is_empty() && decode_errors.is_empty() {
        return Ok(Listing::default());
    }

    let waiting = PendingRuns::load(client, None).await?;
    let schedule = |status: &sequor_jobs::ScheduleStatus| {
        let last = status.runs_from_last_success.last().map(RunOutcomeJson::new);
        ScheduleRow {
            name: printable_excerpt(status.name.as_bytes()),
            when: printable_excerpt(status.schedule.calendar.as_bytes()),
            next_ms: status.schedule.pause.is_none().then_some(status.schedule.next_ms),
            last_ms: last.as_ref().map(|last| last.fire_time_ms),
            last: last.map(|last| printable_excerpt(last.describe().as_bytes())),
            failures: status.failure_count_since_success(),
            state: waiting.describe_oldest_run(&status.name).map(|now| printable_excerpt(now.as_bytes())),
        }
    };

    let undecodable_row = |error: &DecodeError| ScheduleRow {
        name: printable_excerpt(error.object_name().unwrap_or_default().as_bytes()),
        when: String::new(),
        next_ms: None,
        last_ms: None,
        last: None,
        failures: 0,
        state: Some(printable_excerpt(format!("blocked: {error}").as_bytes())),
    };
    Ok(decode_errors.iter().map(undecodable_row).chain(statuses.iter().map(schedule)).map(Ok).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_survive_an_outage_but_are_cleared_when_access_is_denied() {
        let mut list = TruncatedRowList::default();
        list.store_fetch_result(Ok([0; ROWS_MAX + 3].into_iter().map(Ok).collect()));
        assert_eq!((list.rows.len(), list.more, &list.error), (ROWS_MAX, 3, &None));
        list.store_fetch_result(Err(CliExitCode::Unreachable.with_message("silence")));
        assert_eq!((list.rows.len(), list.error.as_deref()), (ROWS_MAX, Some("silence")));
        list.store_fetch_result(Err(CliExitCode::NotAllowed.with_message("no rule")));
        assert_eq!((list.rows.len(), list.more, list.error.as_deref()), (0, 0, Some(ACCESS_DENIED)));
    }
}
