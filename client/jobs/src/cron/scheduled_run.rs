//! The queue of pending runs. A claim is the lock of a run's task, and only that task records what the command did.
//!
//! ```text
//!   pending ──claim──► a worker follows the task's actions ──finish──► history
//!    │                   └──abandon, or the worker dies──► pending, or history if only an operator can continue
//!    └──reject──► expires unless another worker claims it
//! ```
//!
//! After an outage, a month of runs may be pending. Each run is a short key, and workers read only the next few runs of
//! each schedule, so the cost of a run does not depend on the size of the backlog.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, KvError, Lease, Op, RangeQuery, Transaction, WatchEvent,
    WatchQuery,
    protocol::{ClusterId, LeaseId, Revision, Token},
    stored::{KeyKind, StoredValue},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    HistoryRecord, Listing, OverlappingRunPolicy, PauseReason, Schedule, ScheduleClient, ScheduleError,
    SkipReason,
    keys::{
        CANCELLATION, CLAIM, DEFINITION, HISTORY, LAST_FAILURE, LAST_SUCCESS, PENDING_RUN, REJECTION,
        keys_absent_compare, parse_run_key, run_key, run_key_range, schedule_key_range, task_store,
        with_failure_marker,
    },
};
use crate::{
    stored_types::Timestamp,
    task::{StoredTask, TaskAttempt, TaskLock, TaskOptions, TaskResolution, quote_for_shell},
};

/// Maximum number of unclaimed runs per schedule that [`ScheduleClient::oldest_pending_runs`] returns.
const UNCLAIMED_PER_SCHEDULE_MAX: usize = 64;
/// Number of runs that [`ScheduleClient::oldest_pending_runs`] reads per request.
const PAGE_RUNS_MAX: u32 = 128;

/// A pending run of a schedule: its fire time has passed, and it has no outcome yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledRun {
    /// The schedule's name.
    pub schedule_name: String,
    /// The fire time, as Unix time in milliseconds.
    pub fire_time_ms: i64,
    /// The schedule as it was defined when the run was read.
    pub schedule: Schedule,
    /// The worker that holds the run's claim, if any.
    pub claimed_by: Option<String>,
    /// The task as the last worker left it. It is read only while no worker holds the claim.
    pub(super) task: StoredTask,
    /// Whether the last worker left the run after its cancellation was requested.
    is_cancelled: bool,
    /// Whether the schedule's check or `retry_on` was replaced after the last claim. The new ones say nothing about
    /// the command that ran.
    has_retry_policy_changed: bool,
    pub(super) revision: Revision,
    /// The revision at which the run was read. Its schedule was read at this revision or later.
    read_revision: Revision,
}

impl ScheduledRun {
    /// Returns whether the run needs no further worker.
    pub(super) fn is_finished(&self) -> bool {
        let needs_operator =
            self.has_retry_policy_changed || self.schedule.retry.policy().needs_manual_resolution();
        self.is_cancelled
            || self
                .task
                .record
                .as_ref()
                .is_some_and(|task| task.is_done() || task.is_running_or_unknown() && needs_operator)
    }

    pub(super) fn key(&self, kind: KeyKind) -> Bytes {
        run_key(kind, &self.schedule_name, self.fire_time_ms)
    }

    pub(super) fn unchanged_compare(&self) -> Compare {
        Compare::Modified(KeyRange::One(self.key(PENDING_RUN)), CompareOp::Equal, self.revision)
    }

    /// Returns an op that deletes all workers' rejections for this run's schedule. A worker applies it when it claims
    /// or finishes a run, so that stale rejections do not make later runs expire.
    fn delete_declines_op(&self) -> Op {
        Op::delete(REJECTION.range_for_name(&self.schedule_name))
    }
}

/// The stored state of a pending run. Each claim rewrites it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PendingRunRecord {
    /// The fire time that follows this run's.
    pub(crate) next_ms: i64,
    /// Without a claim, the run has no task.
    pub(crate) last_claim: Option<RunClaim>,
}

/// Who claimed a run, and on which terms.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunClaim {
    pub(crate) worker: String,
    pub(crate) cluster: ClusterId,
    /// The [`retry_policy_digest`] of the schedule at that time.
    pub(crate) recovery_digest: u64,
}

impl RunClaim {
    fn new(worker: &str, schedule: &Schedule) -> Self {
        Self {
            worker: worker.to_owned(),
            cluster: schedule.cluster,
            recovery_digest: retry_policy_digest(schedule),
        }
    }
}

/// Returns a digest of the options that let a worker continue after an unknown outcome.
fn retry_policy_digest(Schedule { retry, .. }: &Schedule) -> u64 {
    xxh3_64_with_seed(retry.check.join("\0").as_bytes(), retry.policy().retries_any_failure.into())
}

impl StoredValue for PendingRunRecord {
    const FORMAT: u8 = 1;
}

impl ScheduleClient {
    /// Returns the runs of one schedule or of all that have no outcome yet, oldest first within each schedule.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn pending_runs(&self, name: Option<&str>) -> Result<Listing<ScheduledRun>, KvError> {
        let all = self.kv.all(RangeQuery::new(schedule_key_range(PENDING_RUN, name))).await?;
        self.load_runs(name, &all.page.items, all.revision).await
    }

    /// Like [`ScheduleClient::pending_runs`], but stops after the 64th unclaimed run of each schedule. Workers use this
    /// to find runs to claim.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn oldest_pending_runs(&self) -> Result<Listing<ScheduledRun>, KvError> {
        let mut from = PENDING_RUN.key("");
        let mut items = Vec::new();
        let mut first_revision = None;
        let mut unclaimed_counts: BTreeMap<String, usize> = BTreeMap::new();
        loop {
            let query =
                RangeQuery::new(PENDING_RUN.all_keys().remaining_from(&from, false)).limit(PAGE_RUNS_MAX);
            let read = self.kv.all(query).await?;
            let read_revision = *first_revision.get_or_insert(read.revision);
            let is_last = read.page.items.len() < PAGE_RUNS_MAX as usize;

            for item in read.page.items {
                from = [&item.key[..], b"\0"].concat().into();
                if let Ok((name, _)) = parse_run_key(&item) {
                    let unclaimed = unclaimed_counts.entry(name.to_owned()).or_default();
                    if *unclaimed >= UNCLAIMED_PER_SCHEDULE_MAX {
                        from = from.max(run_key(PENDING_RUN, name, i64::MAX));
                        continue;
                    }
                    *unclaimed += usize::from(
                        !PendingRunRecord::decode(&item).is_ok_and(|run| run.last_claim.is_some()),
                    );
                }
                items.push(item);
            }
            if is_last {
                return self.load_runs(None, &items, read_revision).await;
            }
        }
    }

    /// Loads the pending runs in `items`, which were read at `read_revision` or later.
    async fn load_runs(
        &self,
        name: Option<&str>,
        items: &[KeyValue],
        read_revision: Revision,
    ) -> Result<Listing<ScheduledRun>, KvError> {
        if items.is_empty() {
            return Ok(Listing::default());
        }

        let (schedules, claims) = tokio::try_join!(
            self.read_schedules(name),
            self.kv.all(RangeQuery::new(schedule_key_range(CLAIM, name)))
        )?;
        let claims = claims.page.items.into_iter().map(|item| item.key).collect();
        let mut runs = Listing { items: Vec::new(), decode_errors: schedules.decode_errors };
        let schedules = schedules.items.into_iter().map(|(name, schedule, _)| (name, schedule)).collect();
        for item in items {
            runs.push(self.load_run(item, &schedules, &claims, read_revision).await)?;
        }

        let incomplete = runs.undecodable_names();
        runs.items.retain(|run| run.claimed_by.is_some() || !incomplete.contains(&run.schedule_name));
        Ok(runs)
    }

    async fn load_run(
        &self,
        item: &KeyValue,
        schedules: &BTreeMap<String, Schedule>,
        claims: &BTreeSet<Bytes>,
        read_revision: Revision,
    ) -> Result<Option<ScheduledRun>, KvError> {
        let (name, fire_time_ms) = parse_run_key(item)?;
        let PendingRunRecord { next_ms, last_claim } = PendingRunRecord::decode(item)?;
        let Some(schedule) = schedules.get(name) else { return Ok(None) };
        let mut run = ScheduledRun {
            schedule_name: name.to_owned(),
            fire_time_ms,
            schedule: Schedule { next_ms, ..schedule.clone() },
            claimed_by: None,
            task: StoredTask::default(),
            is_cancelled: false,
            has_retry_policy_changed: false,
            revision: item.modified,
            read_revision,
        };
        let Some(claim) = last_claim else { return Ok(Some(run)) };
        run.has_retry_policy_changed = claim.recovery_digest != retry_policy_digest(schedule);

        // A run that was claimed before a backup may have finished since, even if its schedule has been resumed.
        if claim.cluster != self.client.config().cluster {
            run.schedule.pause.get_or_insert(PauseReason::Restored);
        }
        if claims.contains(&run.key(CLAIM)) {
            run.claimed_by = Some(claim.worker);
        } else {
            run.task = task_store(&self.kv, name, fire_time_ms).read().await?;
            run.is_cancelled = self.kv.get(run.key(CANCELLATION)).await?.is_some();
        }
        Ok(Some(run))
    }

    /// Returns the lease of the worker that claimed the run, or `None` if the run is unclaimed or the lease has
    /// expired.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn claim_holder_lease(&self, run: &ScheduledRun) -> Result<Option<LeaseId>, KvError> {
        Ok(self.kv.get(run.key(CLAIM)).await?.and_then(|claim| claim.lease))
    }

    /// Claims a run for `worker`, whose liveness is tracked by `lease`. Returns `None` if another worker has claimed
    /// the run, or if its command may not start now.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails. If its outcome is unknown ([`KvError::outcome`]), call
    /// [`ScheduleClient::claim_holder_lease`] to find out whether the claim succeeded. If so, abandon the run.
    pub async fn claim(
        &self,
        run: &ScheduledRun,
        worker: &str,
        lease: &Lease,
    ) -> Result<Option<ScheduledRun>, KvError> {
        if run.claimed_by.is_some() || run.schedule.pause.is_some() || run.is_finished() {
            return Ok(None);
        }

        let last_claim = Some(RunClaim::new(worker, &run.schedule));
        let record = PendingRunRecord { next_ms: run.schedule.next_ms, last_claim };
        // Any client with write access can create a run, but the command always comes from the schedule.
        let definition = KeyRange::One(DEFINITION.key(&run.schedule_name));
        let mut claim = Transaction::new()
            .when(run.unchanged_compare())
            .when(Compare::Modified(definition, CompareOp::Less, run.read_revision.plus(1)))
            .when(Compare::absent(run.key(CANCELLATION)))
            .then(Op::put(run.key(PENDING_RUN), record.encode()))
            .then(Op::put(run.key(CLAIM), "").with_lease(lease.id()))
            .then(run.delete_declines_op());
        if run.schedule.overlap != OverlappingRunPolicy::Allow {
            // Earlier runs go first. A later run can be executing if an operator has resolved this one.
            claim = claim
                .when(keys_absent_compare(run_key_range(
                    PENDING_RUN,
                    &run.schedule_name,
                    0..run.fire_time_ms,
                )))
                .when(keys_absent_compare(CLAIM.range_for_name(&run.schedule_name)));
        }

        let done = self.kv.transact(claim).await?;
        let claimed =
            ScheduledRun { claimed_by: Some(worker.to_owned()), revision: done.revision, ..run.clone() };
        Ok(done.failed_compare.is_none().then_some(claimed))
    }

    /// Returns a call of the task of a run that was claimed with `lease`. Follow its actions, and then call
    /// [`ScheduleClient::finish_run`] or [`ScheduleClient::release_claim`].
    #[must_use]
    pub fn task_attempt(&self, run: &ScheduledRun, lease: &Lease) -> TaskAttempt {
        let fire_time = format_fire_time(run.fire_time_ms);
        let options = TaskOptions {
            display_name: format!("{} at {fire_time}", run.schedule_name),
            resolve_cli_args: format!("cron resolve {} {fire_time} ", quote_for_shell(&run.schedule_name)),
            worker: run.claimed_by.clone().unwrap_or_default(),
            policy: run.schedule.retry.policy(),
            retries_through_outages: true,
            is_scheduled: true,
            ..TaskOptions::default()
        };

        let is_claimed = Compare::Modified(KeyRange::One(run.key(CLAIM)), CompareOp::Equal, run.revision);
        let is_held = Box::new(Transaction::new().when(is_claimed));
        let lock = TaskLock::Borrowed { token: Token(run.revision.0), validity: lease.validity(), is_held };
        TaskAttempt::new(options, task_store(&self.kv, &run.schedule_name, run.fire_time_ms), lock)
    }

    /// Moves a run that this worker has claimed to the history, with the current state of its task. Returns `false` if
    /// the claim was lost, and the scheduler or another worker has taken over.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if a request fails or its outcome is unknown. The call is safe to retry.
    pub async fn finish_run(&self, run: &ScheduledRun) -> Result<bool, KvError> {
        let mut run = run.clone();
        loop {
            run.task = task_store(&self.kv, &run.schedule_name, run.fire_time_ms).read().await?;
            let txn = self
                .move_to_history(Transaction::new(), &run, SkipReason::Cancelled)
                .then(Op::delete(KeyRange::One(run.key(CLAIM))))
                .then(run.delete_declines_op());
            match self.kv.transact(txn).await?.failed_compare {
                // An earlier worker has just recorded its outcome.
                Some(failed) if failed.compare > 0 => {}
                failed => return Ok(failed.is_none()),
            }
        }
    }

    /// Extends a transaction to move a run to the history, provided that the run and then its task are unchanged.
    /// `skip_reason` applies only if the task has never started.
    pub(super) fn move_to_history(
        &self,
        txn: Transaction,
        run: &ScheduledRun,
        skip_reason: SkipReason,
    ) -> Transaction {
        let store = task_store(&self.kv, &run.schedule_name, run.fire_time_ms);
        let record = if run.task.record.is_some() {
            HistoryRecord::Started
        } else {
            HistoryRecord::Skipped(skip_reason)
        };
        let is_task_unchanged = run.task.record.is_some().then(|| store.unchanged_compare(run.task.revision));
        let txn = is_task_unchanged
            .into_iter()
            .fold(txn.when(run.unchanged_compare()), Transaction::when)
            .then(Op::delete(KeyRange::One(run.key(PENDING_RUN))))
            .then(Op::delete(KeyRange::One(run.key(CANCELLATION))))
            .then(Op::delete(KeyRange::prefix(run.key(REJECTION))))
            .then(Op::put(run.key(HISTORY), record.encode()));

        match &run.task.record {
            Some(task) if task.is_done() => txn
                .then(Op::put(LAST_SUCCESS.key(&run.schedule_name), Timestamp(run.fire_time_ms).encode()))
                .then(Op::delete(run_key_range(
                    LAST_FAILURE,
                    &run.schedule_name,
                    0..run.fire_time_ms.saturating_add(1),
                ))),
            _ if record == HistoryRecord::Skipped(SkipReason::Paused) => txn,
            _ => with_failure_marker(txn, &run.schedule_name, run.fire_time_ms),
        }
    }

    /// Releases the claim of a run whose command no longer runs. Another worker continues the run if its task has not
    /// started, or if [`Schedule::retry`] permits that.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn release_claim(&self, run: &ScheduledRun) -> Result<(), KvError> {
        let release = Op::delete(KeyRange::One(run.key(CLAIM)));
        self.kv.transact(Transaction::new().when(run.unchanged_compare()).then(release)).await.map(drop)
    }

    /// Records an operator's decision about a run that has started. After [`TaskResolution::Again`], the run is pending
    /// again.
    ///
    /// # Errors
    ///
    /// - [`ScheduleError::NotFound`] if the schedule does not exist.
    /// - [`ScheduleError::Paused`] if the run is to run again, but its schedule is paused.
    /// - [`ScheduleError::Task`] as for [`RunOnceBuilder::resolve`](crate::RunOnceBuilder::resolve). A run counts as
    ///   running while a worker holds its claim.
    /// - [`ScheduleError::Kv`] if a read fails.
    pub async fn resolve_run(
        &self,
        name: &str,
        fire_time_ms: i64,
        resolution: TaskResolution,
    ) -> Result<(), ScheduleError> {
        const OPERATOR: &str = "an operator";

        let (schedule, _) = self.read_schedule(name).await?;
        let store = task_store(&self.kv, name, fire_time_ms);
        let mut requeue = Vec::new();
        if resolution == TaskResolution::Again {
            if schedule.pause.is_some() {
                return Err(ScheduleError::Paused(name.to_owned()));
            }
            let record = PendingRunRecord {
                next_ms: schedule.next_ms,
                last_claim: Some(RunClaim::new(OPERATOR, &schedule)),
            };
            requeue.push(Op::put(store.key(PENDING_RUN), record.encode()));
            requeue.extend([HISTORY, CANCELLATION].map(|kind| Op::delete(KeyRange::One(store.key(kind)))));
        }

        let task_name = format!("{name} at {}", format_fire_time(fire_time_ms));
        let is_unclaimed = Transaction::new().when(Compare::absent(store.key(CLAIM)));
        Ok(store
            .resolve(&task_name, &store.read().await?, resolution, OPERATOR, is_unclaimed, requeue)
            .await?)
    }

    /// Requests cancellation of all executing runs of a schedule, on any worker, and returns those runs. Each run gets
    /// its outcome when its command has exited.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn cancel_active_runs(&self, name: &str) -> Result<Vec<ScheduledRun>, ScheduleError> {
        self.read_schedule(name).await?;
        let mut running = Vec::new();
        for run in self.pending_runs(Some(name)).await?.try_into_items()? {
            let request =
                Transaction::new().when(run.unchanged_compare()).then(Op::put(run.key(CANCELLATION), ""));
            if run.claimed_by.is_some() && self.kv.transact(request).await?.failed_compare.is_none() {
                running.push(run);
            }
        }
        Ok(running)
    }

    /// Waits until a client requests cancellation of the run.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the watch cannot be opened, or fails.
    pub async fn wait_for_cancellation(&self, run: &ScheduledRun) -> Result<(), KvError> {
        let request = WatchQuery::new(KeyRange::One(run.key(CANCELLATION))).with_snapshot();
        let mut watcher = self.kv.watch(request).await?;
        loop {
            if let WatchEvent::Changed(change) = watcher.recv().await?
                && change.current.value.is_some()
            {
                return Ok(());
            }
        }
    }
}

fn format_fire_time(fire_time_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(fire_time_ms).map_or(fire_time_ms.to_string(), |time| time.to_string())
}
