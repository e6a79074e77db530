//! Distributed cron: commands that run once per fire time. `keys.rs` describes the key layout.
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
mod history;
pub(crate) mod keys;
mod rejections;
mod schedule_definition;
mod schedule_status;
mod scheduled_run;
mod scheduler;

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::try_join_all;
use sequor_client::{
    CallError, Client, Compare, CompareOp, ErrorKind, KeyRange, KeyValue, Kv, KvError, Lease, Listing,
    LockError, Op, RangeQuery, Transaction, WatchQuery, Watcher,
    protocol::{Rejection, Revision, SessionPurpose, limits::NAME_BYTES_MAX},
    stored::{DecodeError, StoredValue, is_valid_object_name},
};
use thiserror::Error;

use self::keys::{
    CANCELLATION, CLAIM, DEFINITION, HISTORY, LAST_FAILURE, LAST_SUCCESS, NAMESPACE, NEXT_FIRE_TIME,
    PENDING_RUN, REJECTION, TASKS, active_schedule_key, keys_absent_compare, prefix_through_name,
    schedule_key_range, schedule_unchanged_compare,
};
#[cfg(test)]
pub(crate) use self::scheduled_run::RunClaim;
pub use self::{
    cron_expr::{CronExpr, CronExprError},
    history::{ScheduleHistoryEntry, ScheduledRunOutcome, SkipReason},
    rejections::DeclinedRunNotice,
    schedule_definition::{MissedRunPolicy, OverlappingRunPolicy, PauseReason, Schedule},
    schedule_status::{ScheduleHealth, ScheduleStatus},
    scheduled_run::ScheduledRun,
    scheduler::SchedulerTickResult,
};
pub(crate) use self::{history::HistoryRecord, rejections::RejectionRecord, scheduled_run::PendingRunRecord};
use crate::{
    TaskUpdateError, UnsafeRetries,
    stored_types::{Timestamp, parse_name_and_suffix},
};

/// Maximum size of a command, its check and their arguments, in bytes.
const COMMAND_BYTES_MAX: usize = 64 << 10;

/// An error from an operation on schedules.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// The name is empty, too long, or contains control characters.
    #[error("a schedule name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    InvalidName,
    /// The command is empty.
    #[error("the schedule has no command: specify a program and its arguments")]
    NoCommand,
    /// The command, its check and their arguments exceed 64 KiB.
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
    /// A run cannot run again, because the schedule with this name is paused.
    #[error("nothing was changed: schedule {0} is paused. Run `sequor cron resume {0}` first")]
    Paused(String),
    /// The task of a run could not be resolved.
    #[error(transparent)]
    Task(#[from] TaskUpdateError),
    /// The retry options are inconsistent.
    #[error(transparent)]
    Retries(#[from] UnsafeRetries),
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

impl ScheduleError {
    /// Returns what the caller should do next.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidName | Self::NoCommand | Self::TooLong | Self::Retries(_) | Self::CronExpr(_) => {
                ErrorKind::Invalid
            }
            Self::NotFound(_) | Self::Exists(_) | Self::Running { .. } | Self::Paused(_) => {
                ErrorKind::FailedPrecondition
            }
            Self::Task(error) => error.kind(),
            Self::Lock(error) => error.kind(),
            Self::Kv(error) => error.kind(),
        }
    }

    fn with_manage_rule(self) -> Self {
        if let Self::Kv(error) = self { Self::Kv(error.with_manage_rule()) } else { self }
    }
}

impl From<DecodeError> for ScheduleError {
    fn from(error: DecodeError) -> Self {
        Self::Kv(error.into())
    }
}

/// A handle to the cron schedules of a cluster. Each fire time of a schedule gets exactly one outcome.
///
/// `sequor cron run` is the standard worker. This one handles schedules without checks and retries:
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::Client;
/// use sequor_jobs::{ScheduleClient, TaskAction, TaskResult, WorkOutcome};
///
/// # fn run(command: &[String]) -> WorkOutcome { WorkOutcome::Done(TaskResult::Absent) }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let schedules = ScheduleClient::new(&client);
/// let lease = schedules.grant_worker_lease(Duration::from_secs(30)).await?;
/// let lock = schedules.scheduler_lock().acquire().await?; // one worker is the scheduler
/// schedules.tick(&lock, client.time_ms().await?).await?;
/// for pending in schedules.oldest_pending_runs().await?.items {
///     if let Some(claimed) = schedules.claim(&pending, "me", &lease).await? {
///         let mut attempt = schedules.task_attempt(&claimed, &lease);
///         if attempt.next_action().await? == TaskAction::Work {
///             attempt.report_work(run(&claimed.schedule.command)).await?;
///         }
///         schedules.finish_run(&claimed).await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ScheduleClient {
    client: Client,
    kv: Kv,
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
    pub async fn grant_worker_lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.client.lease_for_purpose(SessionPurpose::Lock, ttl).await
    }

    /// Creates a schedule and returns it as stored. Its first fire time is the first one after `now_ms`; the given
    /// `next_ms` is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::InvalidName`], [`ScheduleError::NoCommand`], [`ScheduleError::TooLong`] or
    /// [`ScheduleError::CronExpr`] if the name, the command or the cron expression is invalid,
    /// [`ScheduleError::Retries`] if the retry options are inconsistent,
    /// [`ScheduleError::Exists`] if the name is taken, and [`ScheduleError::Kv`] if the write fails.
    pub async fn add(&self, name: &str, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if !is_valid_object_name(name) {
            return Err(ScheduleError::InvalidName);
        }

        let schedule = self.prepare_new_schedule(schedule, now_ms)?;
        let none = Transaction::new().when(Compare::absent(DEFINITION.key(name)));
        let created =
            self.kv.transact(put_schedule(none, name, &schedule)).await.map_err(KvError::with_manage_rule)?;
        if created.failed_compare.is_none() {
            Ok(schedule)
        } else {
            Err(ScheduleError::Exists(name.to_owned()))
        }
    }

    /// Validates a new schedule, and sets its cluster and its first fire time.
    fn prepare_new_schedule(&self, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if schedule.command.is_empty() {
            return Err(ScheduleError::NoCommand);
        }
        if schedule.command.iter().chain(&schedule.retry.check).map(String::len).sum::<usize>()
            > COMMAND_BYTES_MAX
        {
            return Err(ScheduleError::TooLong);
        }
        schedule.retry.validate()?;

        let cluster = self.client.config().cluster;
        Ok(Schedule { next_ms: schedule.first_fire_time_after(now_ms)?, cluster, ..schedule })
    }

    /// Replaces a schedule, or creates it if it does not exist. The schedule keeps its history, and stays paused if it
    /// was. Pending runs are kept; the unclaimed ones use the new definition.
    ///
    /// # Errors
    ///
    /// Returns the validation errors of [`ScheduleClient::add`], and [`ScheduleError::Kv`] if a request fails.
    pub async fn replace(&self, name: &str, new: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        let new = self.prepare_new_schedule(new, now_ms)?;
        loop {
            // Fire times that have elapsed under the old expression must not be lost.
            let (old, revision) = match self.tick_until_caught_up(name, now_ms).await {
                Err(ScheduleError::NotFound(_)) => match self.add(name, new.clone(), now_ms).await {
                    Err(ScheduleError::Exists(_)) => continue,
                    created => return created,
                },
                result => result.map_err(ScheduleError::with_manage_rule)?,
            };

            // If the expression is unchanged, keep the stored next fire time. Recomputing it with older time zone data
            // could repeat a run.
            let is_same = (&old.calendar, &old.zone) == (&new.calendar, &new.zone);
            let next_ms = if is_same { old.next_ms } else { new.next_ms };
            let new = Schedule { pause: old.pause, next_ms, ..new.clone() };
            if self.put_if_unchanged(name, &new, revision).await? {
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
            let (schedule, revision) =
                self.read_schedule(name).await.map_err(ScheduleError::with_manage_rule)?;
            let paused = Schedule { pause: Some(PauseReason::Manual), ..schedule };
            if self.put_if_unchanged(name, &paused, revision).await? {
                return Ok(());
            }
        }
    }

    /// Resumes a paused schedule. Fire times before `now_ms` are skipped, including runs that were unclaimed when the
    /// schedule was paused or the cluster was backed up.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a request
    /// fails.
    pub async fn resume(&self, name: &str, now_ms: i64) -> Result<(), ScheduleError> {
        loop {
            let (schedule, revision) =
                self.tick_until_caught_up(name, now_ms).await.map_err(ScheduleError::with_manage_rule)?;
            if schedule.pause.is_none() {
                return Ok(());
            }
            if self.put_if_unchanged(name, &Schedule { pause: None, ..schedule }, revision).await? {
                return Ok(());
            }
        }
    }

    /// Stores a schedule if it is unchanged since `revision`. Returns whether it was stored.
    async fn put_if_unchanged(
        &self,
        name: &str,
        schedule: &Schedule,
        revision: Revision,
    ) -> Result<bool, KvError> {
        let same = self
            .delete_stale_active_key(
                Transaction::new().when(schedule_unchanged_compare(name, revision)),
                name,
            )
            .await?;
        Ok(self.kv.transact(put_schedule(same, name, schedule)).await?.failed_compare.is_none())
    }

    /// Extends a transaction to delete the schedule's `active` key from the time before a restore, if it has one.
    async fn delete_stale_active_key(&self, txn: Transaction, name: &str) -> Result<Transaction, KvError> {
        // An undecodable schedule can still be removed.
        let stored = self.kv.get(DEFINITION.key(name)).await?.and_then(|item| Schedule::decode(&item).ok());
        Ok(match stored.filter(|stored| stored.cluster != self.client.config().cluster) {
            Some(stored) => txn.then(Op::delete(KeyRange::One(active_schedule_key(stored.cluster, name)))),
            None => txn,
        })
    }

    async fn read_schedule(&self, name: &str) -> Result<(Schedule, Revision), ScheduleError> {
        let known = self.read_schedules(Some(name)).await?.try_into_items()?.pop();
        let known = known.map(|(_, schedule, revision)| (schedule, revision));
        known.ok_or_else(|| ScheduleError::NotFound(name.to_owned()))
    }

    /// Removes a schedule and its history, even if they cannot be decoded.
    ///
    /// A caller that may list all schedules also deletes any other key under this name in the namespace `cron`, even if
    /// the schedule does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Running`] while a run is executing, because a new schedule with the same name could
    /// otherwise run the command concurrently. Returns [`ScheduleError::NotFound`] if the schedule does not exist.
    pub async fn remove(&self, name: &str) -> Result<(), ScheduleError> {
        // No worker writes a claim without a lease. Such a key would never expire.
        let query = RangeQuery::new(CLAIM.range_for_name(name)).keys_only();
        let claims = self.kv.all(query).await.map_err(KvError::with_manage_rule)?;
        for claim in claims.page.items.into_iter().filter(|claim| claim.lease.is_none()) {
            let key = KeyRange::One(claim.key);
            let unchanged = Compare::Modified(key.clone(), CompareOp::Equal, claim.modified);
            self.kv.transact(Transaction::new().when(unchanged).then(Op::delete(key))).await?;
        }

        let exists = Compare::Version(KeyRange::One(DEFINITION.key(name)), CompareOp::Greater, 0);
        let mut remove =
            Transaction::new().when(exists).when(keys_absent_compare(CLAIM.range_for_name(name)));
        let schedule_kinds = [DEFINITION, NEXT_FIRE_TIME, LAST_SUCCESS, LAST_FAILURE];
        let run_kinds = [PENDING_RUN, CANCELLATION, REJECTION, HISTORY, TASKS.record_kind, TASKS.result_kind];
        for kind in schedule_kinds.into_iter().chain(run_kinds) {
            remove = remove.then(Op::delete(kind.range_for_name(name)));
        }
        remove =
            remove.then(Op::delete(KeyRange::One(active_schedule_key(self.client.config().cluster, name))));

        let remove = self.delete_stale_active_key(remove, name).await?;
        match self.kv.transact(remove).await?.failed_compare {
            None => Ok(self.delete_remaining_keys(name).await?),
            Some(unmet) if unmet.compare == 0 => {
                self.delete_remaining_keys(name).await?;
                Err(ScheduleError::NotFound(name.to_owned()))
            }
            Some(_) => {
                let mut open = self.pending_runs(Some(name)).await?.items.into_iter();
                let worker = open.find_map(|due| due.claimed_by).unwrap_or_else(|| "a worker".to_owned());
                Err(ScheduleError::Running { name: name.to_owned(), worker })
            }
        }
    }

    /// Deletes the keys of all kinds under a name that has no schedule. The rule `cron NAME` allows writing any kind.
    async fn delete_remaining_keys(&self, name: &str) -> Result<(), KvError> {
        // The kind precedes the name in a key, so only a scan of the namespace finds an unknown kind.
        let items = match self.kv.all(RangeQuery::new(NAMESPACE.all_keys()).keys_only()).await {
            Err(error) if matches!(error.rejection(), Some(Rejection::PermissionDenied { .. })) => {
                return Ok(());
            }
            all => all?.page.items,
        };
        let mut prefixes: Vec<_> =
            items.iter().filter_map(|item| prefix_through_name(&item.key, name)).collect();
        prefixes.dedup();

        let deletions = prefixes.into_iter().map(|prefix| {
            let is_removed = keys_absent_compare(KeyRange::One(DEFINITION.key(name)));
            self.kv.transact(Transaction::new().when(is_removed).then(Op::delete(KeyRange::prefix(prefix))))
        });
        try_join_all(deletions).await?;
        Ok(())
    }

    /// Returns all schedules with their names, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn list(&self) -> Result<Listing<(String, Schedule)>, KvError> {
        let Listing { items, decode_errors } = self.read_schedules(None).await?;
        let items = items.into_iter().map(|(name, schedule, _)| (name, schedule)).collect();
        Ok(Listing { items, decode_errors })
    }

    /// Reads one schedule or all, each with the revision that last wrote its next fire time.
    async fn read_schedules(
        &self,
        name: Option<&str>,
    ) -> Result<Listing<(String, Schedule, Revision)>, KvError> {
        let definitions = self.kv.all(RangeQuery::new(schedule_key_range(DEFINITION, name))).await?;
        let mut schedules = Listing::default();
        if definitions.page.items.is_empty() {
            return Ok(schedules);
        }

        let query = RangeQuery::new(schedule_key_range(NEXT_FIRE_TIME, name)).at(definitions.revision);
        let fire_times = self.kv.all(query).await?.page.items;
        let fire_times: BTreeMap<_, _> = fire_times.iter().map(|item| (&item.key, item)).collect();
        let decode = |item: &KeyValue| {
            // The brokers do not audit a key with a suffix, so it must never count as a definition.
            let (name, "") = parse_name_and_suffix(item)? else {
                return Err(DecodeError::malformed(&item.key).into());
            };
            let schedule = Schedule::decode(item)?.for_cluster(self.client.config().cluster);
            let next_key = NEXT_FIRE_TIME.key(name);
            let next = fire_times.get(&next_key).ok_or_else(|| DecodeError::malformed(&next_key))?;
            let Timestamp(next_ms) = Timestamp::decode(next)?;
            Ok(Some((name.to_owned(), Schedule { next_ms, ..schedule }, next.modified)))
        };
        definitions.page.items.iter().try_for_each(|item| schedules.push(decode(item)))?;
        Ok(schedules)
    }

    /// Watches all schedules and runs. A worker uses the events as a signal to check for runs to claim.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the watch cannot be opened.
    pub async fn watch(&self) -> Result<Watcher, KvError> {
        self.kv.watch(WatchQuery::new(NAMESPACE.all_keys())).await
    }
}

fn put_schedule(txn: Transaction, name: &str, schedule: &Schedule) -> Transaction {
    let put = Op::put(DEFINITION.key(name), schedule.encode());
    let active = active_schedule_key(schedule.cluster, name);
    let index =
        if schedule.pause.is_none() { Op::put(active, "") } else { Op::delete(KeyRange::One(active)) };
    txn.then(put).then(Op::put(NEXT_FIRE_TIME.key(name), Timestamp(schedule.next_ms).encode())).then(index)
}
