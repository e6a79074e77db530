//! The lists of an overview: consumer groups, locks and schedules. Each fails alone.

use std::{cmp::Reverse, time::Duration};

use serde::Serialize;
use tokio::time::timeout;

use sequor_client::{Claimant, Client, Lag, protocol::Recipe};
use sequor_jobs::Schedules;

use crate::{schedules::{pending::Waiting, outcome::Ended}, exit::{Exit, Failure}, cluster_status::Members, terminal::visible::excerpt};

/// Rows of one list. Count.
const ROWS_MAX: usize = 200;
/// Holders of one lock that are named, and as many waiters. Count.
const PARTIES_MAX: usize = 20;
/// Longest wait for a list.
const READ_WITHIN: Duration = Duration::from_secs(10);

/// Why a list is not shown to somebody.
const NO_RULE: &str = "it takes the rule `read state`: ask an administrator for `sequor access grant`";

/// All lists.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Lists {
    /// Consumer groups and their partitions. If there are too many, those with the largest lag.
    pub groups: List<Group>,
    /// Locks and elections. Those that sequor takes for itself come last.
    pub locks: List<Lock>,
    /// Schedules, by their names.
    pub schedules: List<Schedule>,
}

/// One list.
#[derive(Clone, Debug, Serialize)]
pub struct List<T> {
    /// What was last read.
    pub rows: Vec<T>,
    /// Rows that are left out. Count.
    pub more: usize,
    /// Why the list could not be read, such as the rule that is missing.
    pub trouble: Option<String>,
}

/// A consumer group, or a partition of one.
#[derive(Clone, Debug, Serialize)]
pub struct Group {
    /// Its name.
    pub name: String,
    /// The offset of the first record that it has not processed.
    pub position: u64,
    /// Records that it still has to process. Count.
    pub lag: u64,
    /// Whether `lag` is an upper bound.
    pub at_most: bool,
    /// When it has last committed. Milliseconds since 1970.
    pub committed_ms: i64,
    /// For how long records have waited, and it has processed none. Milliseconds.
    pub waiting_ms: u64,
    /// Members that are active or stand by. Count.
    pub members: u64,
    /// Records that it has set aside. Count.
    pub set_aside: u64,
    /// Why its command has failed, if it has processed nothing since.
    pub fault: Option<String>,
}

/// A lock, or an election.
#[derive(Clone, Debug, Serialize)]
pub struct Lock {
    /// Its name.
    pub name: String,
    /// Whether sequor takes it for a group, a job or the like.
    pub is_own: bool,
    /// The first of those who hold it.
    pub holders: Vec<Party>,
    /// The first of those who wait, in their order.
    pub waiters: Vec<Party>,
    /// All who hold it. Count.
    pub holding: usize,
    /// All who wait. Count.
    pub waiting: usize,
}

/// Somebody who holds a lock, or waits for it.
#[derive(Clone, Debug, Serialize)]
pub struct Party {
    /// What it says of itself, or else the number of its lease.
    pub who: String,
    /// The token of a holder.
    pub token: Option<u64>,
}

/// A schedule.
#[derive(Clone, Debug, Serialize)]
pub struct Schedule {
    /// Its name.
    pub name: String,
    /// Its calendar.
    pub when: String,
    /// The next due time. Milliseconds since 1970. None while it is paused.
    pub next_ms: Option<i64>,
    /// The last due time that has an outcome. Milliseconds since 1970.
    pub last_ms: Option<i64>,
    /// That outcome, for people.
    pub last: Option<String>,
    /// How many commands have failed since the last success. Count.
    pub failures: usize,
    /// How the oldest due time without an outcome stands, for people.
    pub now: Option<String>,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        let trouble = Some("the cluster has not answered yet".to_owned());
        Self { rows: Vec::new(), more: 0, trouble }
    }
}

impl<T> List<T> {
    /// The old rows stay through an outage. Who has lost the rule for them sees them no longer.
    fn take(&mut self, read: Result<Vec<T>, Failure>) {
        match read {
            Ok(mut rows) => {
                let more = rows.len().saturating_sub(ROWS_MAX);
                rows.truncate(ROWS_MAX);
                *self = Self { rows, more, trouble: None };
            }
            // The brokers would name a rule that also allows to take every lock, or to work in every group.
            Err(Failure::Told { exit: Exit::NotAllowed, .. }) => {
                *self = Self { trouble: Some(NO_RULE.to_owned()), ..Self::default() };
            }
            Err(failure) => self.trouble = Some(excerpt(failure.to_string().as_bytes())),
        }
    }
}

impl Lists {
    /// Takes what was read, and hands on the members.
    pub(super) fn take(&mut self, read: Read) -> Option<Members> {
        self.groups.take(read.groups);
        self.locks.take(read.locks);
        self.schedules.take(read.schedules);
        read.members
    }

    /// How many rows the cluster has sent for them.
    pub(super) fn rows(&self) -> u32 {
        let shown = self.groups.rows.len() + self.locks.rows.len() + self.schedules.rows.len();
        u32::try_from(shown + self.groups.more + self.locks.more + self.schedules.more).unwrap_or(u32::MAX)
    }
}

/// What the leader has said.
#[derive(Debug)]
pub(super) struct Read {
    groups: Result<Vec<Group>, Failure>,
    locks: Result<Vec<Lock>, Failure>,
    schedules: Result<Vec<Schedule>, Failure>,
    members: Option<Members>,
}

impl Read {
    pub(super) async fn of(client: Client, patience: Duration) -> Self {
        let (groups, locks, schedules) =
            tokio::join!(in_time(groups(&client)), in_time(locks(&client)), in_time(schedules(&client)));
        let members = Members::of(&client, patience).await.ok().filter(|members| members.is_from_leader);
        Self { groups, locks, schedules, members }
    }
}

async fn in_time<T>(read: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let late =
        || Exit::Unreachable.because(format!("no leader has answered for {} s", READ_WITHIN.as_secs()));
    timeout(READ_WITHIN, read).await.unwrap_or_else(|_| Err(late()))
}

async fn groups(client: &Client) -> Result<Vec<Group>, Failure> {
    let mut lags = client.lags().await?;
    if lags.len() > ROWS_MAX {
        lags.sort_by_key(|lag| Reverse(lag.records));
    }
    let group = |lag: Lag| Group {
        name: excerpt(lag.group.name.as_bytes()),
        position: lag.group.position.0,
        lag: lag.records,
        at_most: !lag.is_counted,
        committed_ms: lag.group.moved_ms,
        waiting_ms: lag.waiting_ms,
        members: lag.members,
        set_aside: lag.set_aside,
        fault: lag.group.fault.map(|fault| excerpt(fault.as_bytes())),
    };
    Ok(lags.into_iter().map(group).collect())
}

impl Party {
    pub(super) fn of(claimant: &Claimant) -> Self {
        let who = match claimant.value.is_empty() {
            true => format!("lease {}", claimant.lease),
            false => excerpt(&claimant.value),
        };
        Self { who, token: claimant.token.map(|token| token.0) }
    }
}

async fn locks(client: &Client) -> Result<Vec<Lock>, Failure> {
    let lock = |(name, claimants): (String, Vec<Claimant>)| {
        let (holders, waiters): (Vec<_>, Vec<_>) = claimants.iter().partition(|one| one.token.is_some());
        let named = |all: &[&Claimant]| all.iter().take(PARTIES_MAX).map(|one| Party::of(one)).collect();
        Lock {
            is_own: Recipe::is_own_lock(&name),
            name: excerpt(name.as_bytes()),
            holders: named(&holders),
            waiters: named(&waiters),
            holding: holders.len(),
            waiting: waiters.len(),
        }
    };
    let mut locks: Vec<_> = client.locks().await?.into_iter().map(lock).collect();
    let is_cut = locks.len() > ROWS_MAX;
    locks.sort_by_key(|lock| (Reverse(if is_cut { lock.waiting } else { 0 }), lock.is_own));
    Ok(locks)
}

async fn schedules(client: &Client) -> Result<Vec<Schedule>, Failure> {
    let mut standings = Schedules::new(client).standings().await?;
    if standings.len() > ROWS_MAX {
        standings.sort_by_key(|standing| Reverse(standing.failures()));
    }
    if standings.is_empty() {
        return Ok(Vec::new());
    }
    let waiting = Waiting::look(client).await?;
    let schedule = |standing: &sequor_jobs::Standing| {
        let last = standing.recent.last().map(Ended::new);
        Schedule {
            name: excerpt(standing.name.as_bytes()),
            when: excerpt(standing.schedule.calendar.as_bytes()),
            next_ms: standing.schedule.pause.is_none().then_some(standing.schedule.next_ms),
            last_ms: last.as_ref().map(|last| last.due_ms),
            last: last.map(|last| excerpt(last.words().as_bytes())),
            failures: standing.failures(),
            now: waiting.now(&standing.name).map(|now| excerpt(now.as_bytes())),
        }
    };
    Ok(standings.iter().map(schedule).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_outlive_an_outage_but_not_their_rule() {
        let mut list = List::default();
        list.take(Ok(vec![0; ROWS_MAX + 3]));
        assert_eq!((list.rows.len(), list.more, &list.trouble), (ROWS_MAX, 3, &None));
        list.take(Err(Exit::Unreachable.because("silence")));
        assert_eq!((list.rows.len(), list.trouble.as_deref()), (ROWS_MAX, Some("silence")));
        list.take(Err(Exit::NotAllowed.because("no rule")));
        assert_eq!((list.rows.len(), list.more, list.trouble.as_deref()), (0, 0, Some(NO_RULE)));
    }
}
