//! Distributed cron: commands that run once per fire time. `key_layout.rs` describes the key layout.
//!
//! A single transaction advances the next fire time and creates the run for the elapsed one. So a fire time is never
//! lost or duplicated, whichever worker is the scheduler. Each run then gets exactly one outcome.
//!
//! The scheduler uses the time that the brokers agree on, not its own clock. If the brokers' time was ahead and is
//! corrected, the scheduler rolls back its decisions about future fire times.
//!
//! Each worker decides which commands it allows, and records a rejection for the others. If no other worker claims a
//! rejected run, the run expires, and its outcome names the workers that rejected it.
//!
//! Each schedule stores the ID of its cluster. In a cluster that was restored from a backup, the schedule is paused
//! until a user resumes it.

mod cron_expr;
mod key_layout;
mod schedule_definition;
mod schedule_status;
mod scheduled_run;
mod scheduler;

use std::time::Duration;

use sequor_client::{
    CallError, Client, Compare, CompareOp, KeyRange, KeyValue, Kv, KvError, Lease, LockError, Op, RangeQuery,
    Transaction, WatchRequest, Watcher,
    protocol::{Revision, SessionPurpose, limits::NAME_BYTES_MAX},
    reserved_keys::{is_valid_name, reserved_prefix},
};
use thiserror::Error;
use tokio::time::sleep;

use self::key_layout::{
    active_key, decode, encode, key, next_fire_time_key, parse_fire_time, run_key, runs_prefix,
    schedule_keys, unchanged,
};
pub use self::{
    cron_expr::{CronExpr, CronExprError},
    schedule_definition::{
        InterruptedRunPolicy, MissedRunPolicy, OverlappingRunPolicy, PauseReason, Schedule,
        ScheduleHistoryEntry, ScheduledRunOutcome,
    },
    schedule_status::{ScheduleHealth, ScheduleStatus},
    scheduled_run::{DeclinedRunNotice, ScheduledRun},
    scheduler::SchedulerTickResult,
};

/// Maximum size of a command and its arguments, in bytes.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// How long to wait for the scheduler to handle elapsed fire times.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(40);
/// The polling interval while waiting for the scheduler.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// An error from an operation on schedules.
#[derive(Clone, Debug, Error)]
pub enum ScheduleError {
    /// The name is empty, too long, or contains control characters.
    #[error("a schedule name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    InvalidName,
    /// The command is empty.
    #[error("the schedule has no command: specify a program and its arguments")]
    NoCommand,
    /// The command and its arguments exceed 64 KiB.
    #[error("the command exceeds the limit of {COMMAND_BYTES_MAX} bytes")]
    TooLong,
    /// No schedule has this name.
    #[error("there is no schedule {0}")]
    NotFound(String),
    /// A schedule with this name already exists.
    #[error("schedule {0} already exists: use `sequor cron add --replace` to change it")]
    Exists(String),
    /// The schedule cannot be removed while one of its runs is executing.
    #[error(
        "schedule {name} has a run executing on {worker}, and removing it would lose track of that run: wait for \
         the run, or stop it with `sequor cron cancel {name}`. `sequor cron pause {name}` prevents new runs"
    )]
    Running {
        /// The schedule's name.
        name: String,
        /// The worker that executes the run.
        worker: String,
    },
    /// Timed out waiting for the scheduler to handle the elapsed fire times, which must happen before the schedule can
    /// change.
    #[error(
        "schedule {0} cannot be changed until the scheduler has handled its elapsed fire times, and the worker that \
         holds the scheduler lock is not responding. Try again in a minute"
    )]
    SchedulerTimeout(String),
    /// The cron expression or the time zone is invalid.
    #[error(transparent)]
    CronExpr(#[from] CronExprError),
    /// The scheduler lock was lost, or could not be acquired.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// A handle to the cron schedules of a cluster. Each fire time of a schedule gets exactly one outcome.
///
/// `sequor cron run` is the standard worker. A custom worker follows the same pattern:
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::Client;
/// use sequor_jobs::{ScheduledRunOutcome, ScheduleClient};
///
/// # fn run(command: &[String]) -> i32 { 0 }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let schedules = ScheduleClient::new(&client);
/// let lease = schedules.lease(Duration::from_secs(30)).await?;
/// let lock = schedules.scheduler_lock().acquire().await?; // one worker is the scheduler
/// schedules.tick(&lock, client.time_ms().await?).await?;
/// for pending in schedules.next_runs().await? {
///     if let Some(claimed) = schedules.claim(&pending, "me", &lease).await? {
///         let code = run(&claimed.schedule.command);
///         let (last_line, interruptions) = (String::new(), claimed.interruptions);
///         let outcome = ScheduledRunOutcome::Ran { worker: "me".into(), code, took_ms: 0, last_line, interruptions };
///         schedules.finish(&claimed, outcome).await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ScheduleClient {
    pub(crate) client: Client,
    pub(crate) kv: Kv,
}

impl ScheduleClient {
    /// Creates a handle to the schedules of the client's cluster.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), kv: client.kv() }
    }

    /// Creates a lease with which a worker claims runs.
    ///
    /// # Errors
    ///
    /// Returns [`CallError`] if the cluster does not respond or rejects the request.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.client.lease_for(SessionPurpose::Lock, ttl).await
    }

    /// Creates a schedule and returns it as stored. Its first fire time is the first one after `now_ms`; the given
    /// `next_ms` is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::InvalidName`], [`ScheduleError::NoCommand`], [`ScheduleError::TooLong`] or
    /// [`ScheduleError::CronExpr`] if the name, the command or the cron expression is invalid,
    /// [`ScheduleError::Exists`] if the name is taken, and [`ScheduleError::Kv`] if the write fails.
    pub async fn add(&self, name: &str, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if !is_valid_name(name) {
            return Err(ScheduleError::InvalidName);
        }
        let schedule = self.validate(schedule, now_ms)?;
        let none = Transaction::new().when(Compare::absent(key("schedule", name)));
        let created = self.kv.transact(put_schedule(none, name, &schedule)).await?;
        if created.failed_compare.is_none() {
            Ok(schedule)
        } else {
            Err(ScheduleError::Exists(name.to_owned()))
        }
    }

    /// Validates a new schedule, and sets its cluster and its first fire time.
    fn validate(&self, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if schedule.command.is_empty() {
            return Err(ScheduleError::NoCommand);
        }
        if schedule.command.iter().map(String::len).sum::<usize>() > COMMAND_BYTES_MAX {
            return Err(ScheduleError::TooLong);
        }
        let cluster = self.client.config().cluster;
        Ok(Schedule { next_ms: schedule.first_fire_time_after(now_ms)?, cluster, ..schedule })
    }

    /// Replaces a schedule, or creates it if it does not exist. The schedule keeps its history, and stays paused if it
    /// was. Pending runs are kept; the unclaimed ones use the new definition.
    ///
    /// # Errors
    ///
    /// Returns the validation errors of [`ScheduleClient::add`], [`ScheduleError::SchedulerTimeout`] if the scheduler
    /// does not handle the elapsed fire times within 40 seconds, and [`ScheduleError::Kv`] if a read or write fails.
    pub async fn replace(&self, name: &str, new: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        let new = self.validate(new, now_ms)?;
        loop {
            // Fire times that have elapsed under the old expression must not be lost.
            let (old, revision) = match self.get_after_tick(name, now_ms).await {
                Err(ScheduleError::NotFound(_)) => match self.add(name, new.clone(), now_ms).await {
                    Err(ScheduleError::Exists(_)) => continue,
                    created => return created,
                },
                result => result?,
            };
            // If the expression is unchanged, keep the stored next fire time. Recomputing it with older time zone data
            // could repeat a run.
            let is_same = (&old.calendar, &old.zone) == (&new.calendar, &new.zone);
            let next_ms = if is_same { old.next_ms } else { new.next_ms };
            let new = Schedule { pause: old.pause, next_ms, ..new.clone() };
            if self.put(name, &new, revision).await? {
                return Ok(new);
            }
        }
    }

    /// Pauses a schedule. Its unclaimed runs are skipped, and so are all fire times during the pause.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn pause(&self, name: &str) -> Result<(), ScheduleError> {
        loop {
            let (schedule, revision) = self.find(name).await?;
            let paused = Schedule { pause: Some(PauseReason::Manual), ..schedule };
            if self.put(name, &paused, revision).await? {
                return Ok(());
            }
        }
    }

    /// Resumes a paused schedule. Fire times before `now_ms` are skipped, including runs that were unclaimed when the
    /// schedule was paused or the cluster was backed up.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, [`ScheduleError::SchedulerTimeout`] if the
    /// scheduler does not handle the elapsed fire times within 40 seconds, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn resume(&self, name: &str, now_ms: i64) -> Result<(), ScheduleError> {
        loop {
            let (schedule, revision) = self.get_after_tick(name, now_ms).await?;
            if schedule.pause.is_none() {
                return Ok(());
            }
            // Skip the unclaimed runs here, because the scheduler may not have run since the schedule was paused.
            let is_skipped = self.skip_paused_runs(name, revision).await?;
            if is_skipped && self.put(name, &Schedule { pause: None, ..schedule }, revision).await? {
                return Ok(());
            }
        }
    }

    /// Stores a schedule if it is unchanged since `revision`. Returns whether it was stored.
    async fn put(&self, name: &str, schedule: &Schedule, revision: Revision) -> Result<bool, KvError> {
        let same = self.delete_restored_key(Transaction::new().when(unchanged(name, revision)), name).await?;
        Ok(self.kv.transact(put_schedule(same, name, schedule)).await?.failed_compare.is_none())
    }

    /// Extends a transaction to delete the schedule's `active` key from the time before a restore, if it has one.
    async fn delete_restored_key(&self, txn: Transaction, name: &str) -> Result<Transaction, KvError> {
        let stored = self.kv.get(key("schedule", name)).await?.as_ref().and_then(decode::<Schedule>);
        Ok(match stored.filter(|stored| stored.cluster != self.client.config().cluster) {
            Some(stored) => txn.then(Op::delete(KeyRange::One(active_key(stored.cluster, name)))),
            None => txn,
        })
    }

    pub(crate) async fn find(&self, name: &str) -> Result<(Schedule, Revision), ScheduleError> {
        let known = self.read_schedules(schedule_keys(name)).await?.pop();
        let known = known.map(|(_, schedule, revision)| (schedule, revision));
        known.ok_or_else(|| ScheduleError::NotFound(name.to_owned()))
    }

    /// Returns a schedule once all its elapsed fire times have been handled. Waits for the scheduler, or acts as the
    /// scheduler if there is none.
    async fn get_after_tick(&self, name: &str, now_ms: i64) -> Result<(Schedule, Revision), ScheduleError> {
        let mut waited = Duration::ZERO;
        loop {
            let (schedule, revision) = self.find(name).await?;
            // Do not wait for fire times that cannot be computed.
            if schedule.next_ms > now_ms || schedule.first_fire_time_after(schedule.next_ms).is_err() {
                return Ok((schedule, revision));
            }
            match self.scheduler_lock().wait(Duration::ZERO).acquire().await {
                Ok(lock) => {
                    self.tick(&lock, now_ms).await?;
                    lock.release().await.map_err(LockError::from)?;
                }
                Err(LockError::Held { .. }) if waited < SCHEDULER_TIMEOUT => {
                    sleep(POLL_INTERVAL).await;
                    waited += POLL_INTERVAL;
                }
                Err(LockError::Held { .. }) => return Err(ScheduleError::SchedulerTimeout(name.to_owned())),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Removes a schedule and its history.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Running`] while a run is executing, because a new schedule with the same name could
    /// otherwise run the command concurrently. Returns [`ScheduleError::NotFound`] if the schedule does not exist.
    pub async fn remove(&self, name: &str) -> Result<(), ScheduleError> {
        let exists = Compare::Version(KeyRange::One(key("schedule", name)), CompareOp::Greater, 0);
        let nothing_runs =
            Compare::Version(KeyRange::prefix(runs_prefix("alive", name)), CompareOp::Equal, 0);
        let mut remove =
            Transaction::new().when(exists).when(nothing_runs).then(Op::delete(schedule_keys(name)));
        for kind in ["open", "done", "stop", "refused", "trouble"] {
            remove = remove.then(Op::delete(KeyRange::prefix(runs_prefix(kind, name))));
        }
        remove = remove.then(Op::delete(KeyRange::One(key("success", name))));
        remove = remove.then(Op::delete(KeyRange::One(active_key(self.client.config().cluster, name))));
        let remove = self.delete_restored_key(remove, name).await?;
        match self.kv.transact(remove).await?.failed_compare {
            None => Ok(()),
            Some(unmet) if unmet.compare == 0 => Err(ScheduleError::NotFound(name.to_owned())),
            Some(_) => {
                let mut open = self.pending_runs_of(name).await?.into_iter();
                let worker = open.find_map(|due| due.worker).unwrap_or_else(|| "a worker".to_owned());
                Err(ScheduleError::Running { name: name.to_owned(), worker })
            }
        }
    }

    /// Returns all schedules with their names, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn list(&self) -> Result<Vec<(String, Schedule)>, KvError> {
        Ok(self
            .list_with_revisions()
            .await?
            .into_iter()
            .map(|(name, schedule, _)| (name, schedule))
            .collect())
    }

    pub(crate) async fn list_with_revisions(&self) -> Result<Vec<(String, Schedule, Revision)>, KvError> {
        self.read_schedules(KeyRange::prefix(key("schedule", ""))).await
    }

    /// Reads the schedules in `keys`, each with the revision that last wrote its next fire time.
    pub(crate) async fn read_schedules(
        &self,
        keys: KeyRange,
    ) -> Result<Vec<(String, Schedule, Revision)>, KvError> {
        let (all, prefix) = (self.kv.all(RangeQuery::new(keys)).await?.page.items, key("schedule", ""));
        // The key of the next fire time sorts directly after the key of its schedule.
        let known = |pair: &[KeyValue]| {
            let [schedule, next] = pair else { return None };
            let name = String::from_utf8_lossy(&schedule.key[prefix.len()..]).into_owned();
            let known = decode::<Schedule>(schedule)?.for_cluster(self.client.config().cluster);
            Some((name, Schedule { next_ms: decode(next)?, ..known }, next.modified))
        };
        Ok(all.chunks(2).filter_map(known).collect())
    }

    /// Returns the newest `limit` outcomes of a schedule, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read fails.
    pub async fn history(&self, name: &str, limit: u32) -> Result<Vec<ScheduleHistoryEntry>, ScheduleError> {
        self.find(name).await?;
        Ok(newest_outcomes(&self.kv, KeyRange::prefix(runs_prefix("done", name)), limit).await?)
    }

    /// Watches all schedules and runs. A worker uses the events as a signal to check for runs to claim.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the watch cannot be opened.
    pub async fn watch(&self) -> Result<Watcher, KvError> {
        self.kv.watch(WatchRequest::new(KeyRange::prefix(reserved_prefix("cron", "")))).await
    }

    /// Deletes all but the newest `kept` outcomes of a schedule, and returns the number deleted.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn prune_history(&self, name: &str, kept: u32) -> Result<u64, ScheduleError> {
        let (schedule, _) = self.find(name).await?;
        let prefix = runs_prefix("done", name);
        // Keep the outcomes of future fire times: without them, those runs could start a second time.
        let mut until = run_key("done", name, schedule.next_ms);
        if kept > 0 {
            let query =
                RangeQuery::new(KeyRange::prefix(prefix.clone())).descending().keys_only().limit(kept);
            let newest = self.kv.all(query).await?.page.items;
            until = newest.last().map_or(until.clone(), |oldest| until.min(oldest.key.clone()));
        }
        // The `trouble` keys go last, so that each outcome that remains after a failure still has its key.
        let trouble = runs_prefix("trouble", name);
        let trouble_until = [&trouble[..], &until[prefix.len()..]].concat();
        let deleted = self.kv.delete(KeyRange::between(prefix, until)).await?;
        if deleted > 0 {
            self.kv.delete(KeyRange::between(trouble, trouble_until)).await?;
        }
        Ok(deleted)
    }
}

fn put_schedule(txn: Transaction, name: &str, schedule: &Schedule) -> Transaction {
    let put = Op::put(key("schedule", name), encode(schedule));
    let active = active_key(schedule.cluster, name);
    let index =
        if schedule.pause.is_none() { Op::put(active, "") } else { Op::delete(KeyRange::One(active)) };
    txn.then(put).then(Op::put(next_fire_time_key(name), encode(&schedule.next_ms))).then(index)
}

/// Returns the newest `limit` outcomes in the key range, oldest first.
pub(crate) async fn newest_outcomes(
    kv: &Kv,
    outcomes: KeyRange,
    limit: u32,
) -> Result<Vec<ScheduleHistoryEntry>, KvError> {
    let newest = kv.all(RangeQuery::new(outcomes).descending().limit(limit)).await?.page.items;
    let past = |item: &KeyValue| {
        let at = item.key.iter().rposition(|byte| *byte == 0)? + 1;
        Some(ScheduleHistoryEntry { fire_time_ms: parse_fire_time(&item.key[at..])?, outcome: decode(item)? })
    };
    Ok(newest.iter().rev().filter_map(past).collect())
}
