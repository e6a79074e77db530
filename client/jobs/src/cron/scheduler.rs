//! The scheduler creates a pending run for each fire time that has passed, and moves the runs that no worker will
//! execute to the history. One worker at a time holds the scheduler lock, and does this for all schedules.
//!
//! Every write compares what it depends on, so the lock only avoids conflicts. A client that changes a schedule first
//! brings that schedule up to date without the lock.

use std::collections::BTreeSet;

use sequor_client::{
    Compare, CompareOp, KeyRange, KvError, Lock, LockBuilder, LockError, Op, RangeQuery, Transaction,
    protocol::Revision,
    stored::{DecodeError, StoredValue},
};

use super::{
    CronExprError, DeclinedRunNotice, HistoryRecord, PendingRunRecord, Schedule, ScheduleClient,
    ScheduleError, ScheduledRun, SkipReason,
    keys::{
        HISTORY, NAMESPACE, NEXT_FIRE_TIME, PENDING_RUN, REJECTION, TASKS, parse_run_key, run_key,
        run_key_range, schedule_unchanged_compare, with_failure_marker,
    },
    schedule_definition::LATE_THRESHOLD_MS,
};
use crate::stored_types::Timestamp;

/// Maximum number of scheduled runs that one transaction updates.
const RUNS_PER_TXN_MAX: usize = 100;

/// The result of one scheduler tick: see [`ScheduleClient::tick`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulerTickResult {
    /// The earliest next fire time of all schedules, as Unix time in milliseconds. `None` if there are no schedules.
    pub next_fire_time_ms: Option<i64>,
    /// The schedules whose fire times this process cannot compute, for example because it does not know their time
    /// zone.
    pub invalid_schedules: Vec<(String, CronExprError)>,
    /// The keys that this process cannot decode. Their schedules or runs make no progress.
    pub decode_errors: Vec<DecodeError>,
}

impl SchedulerTickResult {
    /// Keeps an error that affects only the schedule `name`, and returns any other error.
    fn record_schedule_error(&mut self, name: &str, error: ScheduleError) -> Result<(), ScheduleError> {
        match error {
            ScheduleError::CronExpr(error) => self.invalid_schedules.push((name.to_owned(), error)),
            ScheduleError::Kv(KvError::Decode(error)) => self.decode_errors.push(error),
            error => return Err(error),
        }
        Ok(())
    }
}

impl ScheduleClient {
    /// Returns a builder for the scheduler lock. Only its holder may call [`ScheduleClient::tick`].
    pub fn scheduler_lock(&self) -> LockBuilder {
        // No schedule has an empty name, so only the ACL rule `cron *` covers this lock.
        self.client.lock(NAMESPACE.lock_name("")).allow_reserved_name()
    }

    /// Returns whether a worker holds the scheduler lock.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn is_scheduler_running(&self) -> Result<bool, KvError> {
        Ok(!self.client.locks().holders(&NAMESPACE.lock_name("")).await?.is_empty())
    }

    /// Runs one scheduler tick. For each fire time that has passed, creates a pending run or records why it is skipped.
    /// Also handles the runs whose worker has died. Get `now_ms` from `Client::time_ms`.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Lock`] if the scheduler lock was lost, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn tick(&self, lock: &Lock, now_ms: i64) -> Result<SchedulerTickResult, ScheduleError> {
        let scheduler = Scheduler { client: self, lock: Some(lock), now_ms };
        let schedules = self.read_schedules(None).await?;
        let pending = self.oldest_pending_runs().await?;
        let incomplete = pending.undecodable_names();
        let decode_errors = [schedules.decode_errors, pending.decode_errors].concat();
        let mut result = SchedulerTickResult { decode_errors, ..SchedulerTickResult::default() };
        for runs in pending.items.chunk_by(|one, other| one.schedule_name == other.schedule_name) {
            if let Err(error) = scheduler.reap_finished_runs(runs).await {
                result.record_schedule_error(&runs[0].schedule_name, error)?;
            }
        }

        let busy: BTreeSet<_> =
            self.oldest_pending_runs().await?.items.into_iter().map(|run| run.schedule_name).collect();
        for (name, mut schedule, revision) in schedules.items {
            if incomplete.contains(&name) {
                continue;
            }
            if let Err(error) =
                scheduler.create_due_runs(&name, &mut schedule, revision, busy.contains(&name)).await
            {
                result.record_schedule_error(&name, error)?;
            }
            if schedule.next_ms > now_ms {
                result.next_fire_time_ms = Some(
                    result.next_fire_time_ms.map_or(schedule.next_ms, |next| next.min(schedule.next_ms)),
                );
            }
        }
        Ok(result)
    }

    /// Runs a tick for one schedule, and returns the schedule once nothing is left to do.
    pub(super) async fn tick_until_caught_up(
        &self,
        name: &str,
        now_ms: i64,
    ) -> Result<(Schedule, Revision), ScheduleError> {
        let scheduler = Scheduler { client: self, lock: None, now_ms };
        loop {
            let (mut schedule, revision) = self.read_schedule(name).await?;
            let runs = self.pending_runs(Some(name)).await?.try_into_items()?;
            if scheduler.reap_finished_runs(&runs).await? {
                continue;
            }

            // A schedule whose fire times cannot be computed can still be replaced.
            if schedule.next_ms > now_ms || schedule.first_fire_time_after(schedule.next_ms).is_err() {
                return Ok((schedule, revision));
            }
            scheduler.create_due_runs(name, &mut schedule, revision, !runs.is_empty()).await?;
        }
    }

    /// Expires each run that a worker rejected and that no other worker claimed within `timeout_ms` milliseconds. A run
    /// that waits for the previous run, or for worker capacity, does not expire.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Lock`] if the scheduler lock was lost, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn expire_declined_runs(
        &self,
        lock: &Lock,
        now_ms: i64,
        timeout_ms: i64,
    ) -> Result<(), ScheduleError> {
        let listing = self.declined_runs(None).await?;
        let incomplete = listing.undecodable_names();
        let rejections = listing.items;
        if rejections.iter().all(|rejected| {
            rejected.is_worker_at_capacity || now_ms - rejected.first_declined_at_ms < timeout_ms
        }) {
            return Ok(());
        }

        let open = self.oldest_pending_runs().await?.items;
        let running: BTreeSet<_> =
            open.iter().filter(|run| run.claimed_by.is_some()).map(|run| &run.schedule_name).collect();
        for run in open
            .iter()
            .filter(|run| !running.contains(&run.schedule_name) && !incomplete.contains(&run.schedule_name))
        {
            let is_of_run = |rejected: &&DeclinedRunNotice| {
                rejected.schedule_name == run.schedule_name && rejected.fire_time_ms == run.fire_time_ms
            };
            let by: Vec<_> = rejections.iter().filter(is_of_run).collect();
            let is_recent = by.iter().all(|rejected| now_ms - rejected.first_declined_at_ms < timeout_ms);
            if is_recent || by.iter().any(|rejected| rejected.is_worker_at_capacity) {
                continue;
            }

            let rejected_by = by.into_iter().map(|rejected| rejected.worker.clone()).collect();
            Scheduler { client: self, lock: Some(lock), now_ms }
                .move_to_history(run, SkipReason::Expired { rejected_by })
                .await?;
        }
        Ok(())
    }
}

/// Makes the decisions of one tick.
struct Scheduler<'a> {
    client: &'a ScheduleClient,
    lock: Option<&'a Lock>,
    now_ms: i64,
}

impl Scheduler<'_> {
    /// Creates or skips a run for each elapsed fire time of one schedule, and advances its next fire time.
    async fn create_due_runs(
        &self,
        name: &str,
        schedule: &mut Schedule,
        mut revision: Revision,
        mut is_busy: bool,
    ) -> Result<(), ScheduleError> {
        let now_ms = self.now_ms;
        // If the stored next fire time is too far in the future, the clock has moved backward: roll the schedule
        // back. Ignore a step of a few seconds, and differences in time zone data.
        let expected_ms = schedule.first_fire_time_after(now_ms + LATE_THRESHOLD_MS);
        if expected_ms.is_ok_and(|next_ms| next_ms < schedule.next_ms) && schedule.fires_at(schedule.next_ms)
        {
            let Some(written) = self.recover_from_clock_jump(name, schedule, revision).await? else {
                return Ok(());
            };
            revision = written;
        }
        if schedule.next_ms > now_ms {
            return Ok(());
        }

        let started = self.premature_fire_times(name, schedule.next_ms, is_busy).await?;
        while schedule.next_ms <= now_ms {
            let mut txn = self.lock_guarded_txn().when(schedule_unchanged_compare(name, revision));
            let mut last_skipped_ms = None;
            for _ in 0..RUNS_PER_TXN_MAX {
                let fire_time_ms = schedule.next_ms;
                if fire_time_ms > now_ms {
                    break;
                }

                schedule.next_ms = schedule.next_occurrence(fire_time_ms)?;
                if started.contains(&fire_time_ms) {
                    continue;
                }

                let key = |kind| run_key(kind, name, fire_time_ms);
                txn = txn.then(match schedule.skip_reason(fire_time_ms, now_ms, is_busy) {
                    Some(reason) => {
                        if reason != SkipReason::Paused {
                            last_skipped_ms = Some(fire_time_ms);
                        }
                        Op::put(key(HISTORY), HistoryRecord::Skipped(reason).encode())
                    }
                    None => {
                        is_busy = true;
                        let record = PendingRunRecord { next_ms: schedule.next_ms, last_claim: None };
                        Op::put(key(PENDING_RUN), record.encode())
                    }
                });
            }

            let txn =
                last_skipped_ms.into_iter().fold(txn, |txn, at_ms| with_failure_marker(txn, name, at_ms));
            let txn = txn.then(Op::put(NEXT_FIRE_TIME.key(name), Timestamp(schedule.next_ms).encode()));
            // The compare fails if a client changed or removed the schedule. The next tick handles that.
            let Some(written) = self.commit(txn).await? else { break };
            revision = written;
        }
        Ok(())
    }

    /// Recovers after the clocks were set too far ahead: undoes the scheduling decisions for future fire times and for
    /// the latest past one. A run that has started does not start again. Returns `None` if a client changes the
    /// schedule concurrently.
    async fn recover_from_clock_jump(
        &self,
        name: &str,
        schedule: &mut Schedule,
        revision: Revision,
    ) -> Result<Option<Revision>, ScheduleError> {
        let last_ms = schedule.last_fire_time(self.now_ms)?.unwrap_or(self.now_ms);
        let premature = RangeQuery::new(run_key_range(HISTORY, name, last_ms..i64::MAX));
        let mut to_delete = Vec::new();
        for item in self.client.kv.all(premature).await?.page.items {
            if HistoryRecord::decode(&item)? != HistoryRecord::Started {
                to_delete.push((item.key, item.modified));
            }
        }
        let is_last_skipped =
            to_delete.first().is_some_and(|(key, _)| *key == run_key(HISTORY, name, last_ms));
        schedule.next_ms =
            if is_last_skipped { last_ms } else { schedule.first_fire_time_after(self.now_ms)? };

        let pending = self.client.pending_runs(Some(name)).await?.try_into_items()?;
        let waiting = pending.iter().filter(|run| !has_started(run) && run.fire_time_ms > self.now_ms);
        to_delete.extend(waiting.map(|run| (run.key(PENDING_RUN), run.revision)));
        for chunk in to_delete.chunks(RUNS_PER_TXN_MAX) {
            let mut txn = self.lock_guarded_txn().when(schedule_unchanged_compare(name, revision));
            for (key, revision) in chunk {
                let key = KeyRange::One(key.clone());
                txn = txn.when(Compare::Modified(key.clone(), CompareOp::Equal, *revision));
                txn = txn.then(Op::delete(key));
            }
            if self.commit(txn).await?.is_none() {
                return Ok(None);
            }
        }

        let put = Op::put(NEXT_FIRE_TIME.key(name), Timestamp(schedule.next_ms).encode());
        self.commit(self.lock_guarded_txn().when(schedule_unchanged_compare(name, revision)).then(put)).await
    }

    /// Returns the elapsed fire times from `from_ms` on whose runs were created early, while the clocks were ahead. If
    /// `is_busy`, some of those runs may still be pending.
    async fn premature_fire_times(
        &self,
        name: &str,
        from_ms: i64,
        is_busy: bool,
    ) -> Result<BTreeSet<i64>, KvError> {
        let read =
            |kind| self.client.kv.all(RangeQuery::new(run_key_range(kind, name, from_ms..self.now_ms + 1)));
        // Read the pending runs first: a run that finishes in between then appears among the tasks.
        let pending = if is_busy { read(PENDING_RUN).await?.page.items } else { Vec::new() };
        let tasks = read(TASKS.record_kind).await?.page.items;
        pending.iter().chain(&tasks).map(|item| Ok(parse_run_key(item)?.1)).collect()
    }

    /// Moves those pending runs of one schedule to the history that are over or must be skipped. Returns whether it has
    /// found any.
    async fn reap_finished_runs(&self, runs: &[ScheduledRun]) -> Result<bool, ScheduleError> {
        // If a run is executing or waiting for a retry, the next run may keep waiting.
        let may_wait = runs.iter().any(has_started);
        let mut has_found = false;
        let mut paused = Vec::new();
        for run in runs.iter().filter(|run| run.claimed_by.is_none()) {
            let is_paused = run.schedule.pause.is_some();
            if is_paused && !has_started(run) {
                paused.push(run);
            } else if is_paused || run.is_finished() {
                has_found = true;
                self.move_to_history(run, SkipReason::Cancelled).await?;
            } else if !may_wait && run.schedule.should_skip_unclaimed(run.fire_time_ms, self.now_ms) {
                has_found |= self.skip_unclaimed(run).await?;
            }
        }

        for chunk in paused.chunks(RUNS_PER_TXN_MAX) {
            let skip = |txn, run| self.client.move_to_history(txn, run, SkipReason::Paused);
            self.commit(chunk.iter().copied().fold(self.lock_guarded_txn(), skip)).await?;
        }
        Ok(has_found || !paused.is_empty())
    }

    /// Skips a run that no worker has claimed. If workers rejected the run only because they are not allowed to execute
    /// its command, the run waits until it expires instead, and the result is `false`.
    async fn skip_unclaimed(&self, run: &ScheduledRun) -> Result<bool, ScheduleError> {
        let rejections =
            self.client.declined_runs_in(KeyRange::prefix(run.key(REJECTION))).await?.try_into_items()?;
        let full: Vec<_> =
            rejections.iter().filter(|it| it.is_worker_at_capacity).map(|it| it.worker.clone()).collect();
        if full.is_empty() && !rejections.is_empty() {
            return Ok(false);
        }
        self.move_to_history(run, SkipReason::Unclaimed { full }).await.map(|()| true)
    }

    /// Moves a run to the history, unless it has changed. `skip_reason` applies only if its task has never started.
    async fn move_to_history(
        &self,
        run: &ScheduledRun,
        skip_reason: SkipReason,
    ) -> Result<(), ScheduleError> {
        self.commit(self.client.move_to_history(self.lock_guarded_txn(), run, skip_reason)).await.map(drop)
    }

    fn lock_guarded_txn(&self) -> Transaction {
        self.lock.map_or_else(Transaction::new, Lock::transaction)
    }

    /// Commits a scheduler transaction and returns its revision. Returns `None` if the run or its schedule changed
    /// concurrently.
    async fn commit(&self, txn: Transaction) -> Result<Option<Revision>, ScheduleError> {
        let done = self.client.kv.transact(txn).await?;
        match done.failed_compare {
            // The first compare checks the scheduler lock.
            Some(unmet) if unmet.compare == 0 && self.lock.is_some() => Err(LockError::Lost.into()),
            unmet => Ok(unmet.is_none().then_some(done.revision)),
        }
    }
}

fn has_started(run: &ScheduledRun) -> bool {
    run.claimed_by.is_some() || run.task.record.is_some()
}
