//! The scheduler. One worker at a time holds the lock `cron` and schedules for all workers. It creates a pending run
//! for each fire time that has passed, and records the outcome of runs that no worker executes.

use std::collections::BTreeSet;

use sequor_client::{
    Compare, CompareOp, KeyRange, KvError, Lock, LockBuilder, LockError, Op, RangeQuery, Transaction,
    protocol::Revision,
};

use super::{
    ScheduleClient, ScheduleError,
    cron_expr::CronExprError,
    key_layout::{
        decode, encode, key, mark_trouble, next_fire_time_key, parse_fire_time, run_key, unchanged,
    },
    schedule_definition::{InterruptedRunPolicy, LATE_THRESHOLD_MS, Schedule, ScheduledRunOutcome},
    scheduled_run::{DeclinedRunNotice, PendingRunState, ScheduledRun},
};

/// Maximum number of scheduled runs that one transaction updates.
const RUNS_PER_TXN_MAX: usize = 100;

/// The result of one scheduler tick: see [`ScheduleClient::tick`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchedulerTickResult {
    /// The earliest next fire time of all schedules, as Unix time in milliseconds. `None` if there are no schedules.
    pub next_ms: Option<i64>,
    /// The schedules whose fire times this process cannot compute, for example because it does not know their time
    /// zone.
    pub invalid: Vec<(String, CronExprError)>,
}

impl ScheduleClient {
    /// Returns a builder for the scheduler lock. Only its holder may call [`ScheduleClient::tick`].
    pub fn scheduler_lock(&self) -> LockBuilder {
        self.client.lock("cron").allow_reserved_name()
    }

    /// Runs one scheduler tick. For each fire time that has passed, creates a pending run or records why it is skipped.
    /// Also handles the runs whose worker has died. Get `now_ms` from `Client::time_ms`.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Lock`] if the scheduler lock was lost, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn tick(&self, lock: &Lock, now_ms: i64) -> Result<SchedulerTickResult, ScheduleError> {
        let schedules = self.list_with_revisions().await?;
        self.reap_runs(lock, now_ms).await?;
        let busy: BTreeSet<_> = self.next_runs().await?.into_iter().map(|run| run.name).collect();
        let mut result = SchedulerTickResult::default();
        for (name, mut schedule, mut revision) in schedules {
            // If the stored next fire time is too far in the future, the clock has moved backward: roll the schedule
            // back. Ignore a step of a few seconds, and differences in time zone data.
            if schedule
                .first_fire_time_after(now_ms + LATE_THRESHOLD_MS)
                .is_ok_and(|next_ms| next_ms < schedule.next_ms)
                && schedule.fires_at(schedule.next_ms)
            {
                match self.roll_back(lock, &name, schedule, revision, now_ms).await? {
                    Some(rolled_back) => (schedule, revision) = rolled_back,
                    None => continue,
                }
            }
            match self.create_runs(lock, &name, &mut schedule, revision, now_ms, busy.contains(&name)).await {
                // A client with newer time zone data created this schedule. Continue with the other schedules.
                Err(ScheduleError::CronExpr(error)) => result.invalid.push((name, error)),
                opened => opened?,
            }
            if schedule.next_ms > now_ms {
                result.next_ms =
                    Some(result.next_ms.map_or(schedule.next_ms, |next| next.min(schedule.next_ms)));
            }
        }
        Ok(result)
    }

    /// Creates or skips a run for each elapsed fire time of one schedule, and advances its next fire time.
    async fn create_runs(
        &self,
        lock: &Lock,
        name: &str,
        schedule: &mut Schedule,
        mut revision: Revision,
        now_ms: i64,
        mut is_busy: bool,
    ) -> Result<(), ScheduleError> {
        if schedule.next_ms > now_ms {
            return Ok(());
        }
        let started = self.runs_created_early(name, schedule.next_ms, now_ms, is_busy).await?;
        while schedule.next_ms <= now_ms {
            let mut txn = lock.transaction().when(unchanged(name, revision));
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
                let time = |kind| run_key(kind, name, fire_time_ms);
                txn = txn.then(match schedule.skip_reason(fire_time_ms, now_ms, is_busy) {
                    Some(outcome) => {
                        if outcome != ScheduledRunOutcome::Paused {
                            last_skipped_ms = Some(fire_time_ms);
                        }
                        Op::put(time("done"), encode(&outcome))
                    }
                    None => {
                        is_busy = true;
                        Op::put(time("open"), encode(&PendingRunState::new(schedule.next_ms)))
                    }
                });
            }
            let txn = last_skipped_ms.into_iter().fold(txn, |txn, at_ms| mark_trouble(txn, name, at_ms));
            let txn = txn.then(Op::put(next_fire_time_key(name), encode(&schedule.next_ms)));
            // The compare fails if a client changed or removed the schedule. The next tick handles that.
            let Some(written) = self.commit(txn).await? else { break };
            revision = written;
        }
        Ok(())
    }

    /// Recovers after the clocks were set too far ahead: undoes the scheduling decisions for future fire times and for
    /// the latest past one. A run that has started does not start again. Returns `None` if a client changes the
    /// schedule concurrently.
    async fn roll_back(
        &self,
        lock: &Lock,
        name: &str,
        schedule: Schedule,
        revision: Revision,
        now_ms: i64,
    ) -> Result<Option<(Schedule, Revision)>, ScheduleError> {
        let unchanged = unchanged(name, revision);
        let last_ms = schedule.last_fire_time(now_ms)?.unwrap_or(now_ms);
        let premature = KeyRange::between(run_key("done", name, last_ms), run_key("done", name, i64::MAX));
        let outcomes = self.kv.all(RangeQuery::new(premature)).await?.page.items;
        let skipped = outcomes
            .into_iter()
            .filter(|item| decode(item).is_some_and(|past: ScheduledRunOutcome| past.is_skip()));
        let skipped: Vec<_> = skipped.collect();
        let is_last_skipped = skipped.first().is_some_and(|item| item.key == run_key("done", name, last_ms));
        let next_ms = if is_last_skipped { last_ms } else { schedule.first_fire_time_after(now_ms)? };
        let schedule = Schedule { next_ms, ..schedule };
        let open = self.pending_runs_of(name).await?;
        let is_waiting = |run: &&ScheduledRun| run.worker.is_none() && run.fire_time_ms > now_ms;
        let waiting =
            open.iter().filter(is_waiting).map(|run| (run_key("open", name, run.fire_time_ms), run.revision));
        let to_delete: Vec<_> =
            skipped.into_iter().map(|item| (item.key, item.modified)).chain(waiting).collect();
        for chunk in to_delete.chunks(RUNS_PER_TXN_MAX) {
            let mut txn = lock.transaction().when(unchanged.clone());
            for (key, revision) in chunk {
                let key = KeyRange::One(key.clone());
                txn = txn.when(Compare::Modified(key.clone(), CompareOp::Equal, *revision));
                txn = txn.then(Op::delete(key));
            }
            if self.commit(txn).await?.is_none() {
                return Ok(None);
            }
        }
        let put = Op::put(next_fire_time_key(name), encode(&next_ms));
        let done = self.kv.transact(lock.transaction().when(unchanged).then(put)).await?;
        Ok(done.failed_compare.is_none().then_some((schedule, done.revision)))
    }

    /// Returns the fire times from `from_ms` to `until_ms` whose runs were created early, while the clocks were ahead.
    /// If `is_busy`, some of those runs may still be pending.
    async fn runs_created_early(
        &self,
        name: &str,
        from_ms: i64,
        until_ms: i64,
        is_busy: bool,
    ) -> Result<BTreeSet<i64>, KvError> {
        let times = |kind| {
            RangeQuery::new(KeyRange::between(
                run_key(kind, name, from_ms),
                run_key(kind, name, until_ms + 1),
            ))
        };
        // Read the pending runs first: a run that finishes in between then appears among the outcomes.
        let open = if is_busy { self.kv.all(times("open")).await?.page.items } else { Vec::new() };
        let outcomes = self.kv.all(times("done")).await?.page.items;
        let started = outcomes
            .iter()
            .filter(|item| decode(item).is_some_and(|past: ScheduledRunOutcome| !past.is_skip()));
        Ok(started
            .chain(&open)
            .filter_map(|item| parse_fire_time(&item.key[item.key.len() - 16..]))
            .collect())
    }

    /// Handles the pending runs that no worker executes, because their worker died or they must be skipped. Each is
    /// requeued or gets an outcome.
    async fn reap_runs(&self, lock: &Lock, now_ms: i64) -> Result<(), ScheduleError> {
        let open = self.next_runs().await?;
        // If a schedule has a run that is executing or waiting for a retry, its next run may keep waiting.
        let has_started = |run: &&ScheduledRun| run.worker.is_some() || run.interruptions > 0;
        let started: BTreeSet<_> = open.iter().filter(has_started).map(|run| &run.name).collect();
        let mut alive = BTreeSet::new();
        if !started.is_empty() {
            let all = self.kv.all(RangeQuery::new(KeyRange::prefix(key("alive", ""))).keys_only()).await?;
            alive.extend(all.page.items.into_iter().map(|item| item.key));
        }
        let mut paused = Vec::new();
        for run in &open {
            if let Some(worker) = run.worker.clone() {
                let liveness_key = run_key("alive", &run.name, run.fire_time_ms);
                if alive.contains(&liveness_key) {
                    continue;
                }
                let worker_dead = lock.transaction().when(Compare::absent(liveness_key));
                let stop = run_key("stop", &run.name, run.fire_time_ms);
                let should_retry = run.schedule.interrupted == InterruptedRunPolicy::Again
                    && run.schedule.pause.is_none()
                    && self.kv.get(stop.clone()).await?.is_none();
                let txn = match should_retry {
                    true => run.requeue(worker_dead.when(Compare::absent(stop))),
                    false => run.record_outcome(worker_dead, &ScheduledRunOutcome::Interrupted { worker }),
                };
                self.commit(txn).await?;
            } else if run.schedule.pause.is_some() {
                paused.push(run);
            } else if !started.contains(&run.name)
                && run.schedule.should_skip_unclaimed(run.fire_time_ms, now_ms)
            {
                self.skip_unclaimed(lock, run).await?;
            }
        }
        for chunk in paused.chunks(RUNS_PER_TXN_MAX) {
            let skip = chunk
                .iter()
                .fold(lock.transaction(), |txn, run| run.record_outcome(txn, &ScheduledRunOutcome::Paused));
            self.commit(skip).await?;
        }
        Ok(())
    }

    /// Skips the unclaimed runs of a paused schedule. Returns `false` if the schedule changed after `revision`, or if
    /// one of the runs changed concurrently.
    pub(crate) async fn skip_paused_runs(&self, name: &str, revision: Revision) -> Result<bool, KvError> {
        let (mut waiting, mut is_skipped) = (self.pending_runs_of(name).await?, true);
        waiting.retain(|run| run.worker.is_none());
        for chunk in waiting.chunks(RUNS_PER_TXN_MAX) {
            let same = Transaction::new().when(unchanged(name, revision));
            let skip =
                chunk.iter().fold(same, |txn, run| run.record_outcome(txn, &ScheduledRunOutcome::Paused));
            is_skipped &= self.kv.transact(skip).await?.failed_compare.is_none();
        }
        Ok(is_skipped)
    }

    /// Skips a run that no worker has claimed. If workers rejected the run only because they are not allowed to execute
    /// its command, the run waits until it expires instead.
    async fn skip_unclaimed(&self, lock: &Lock, run: &ScheduledRun) -> Result<(), ScheduleError> {
        let rejections = self.rejections_of(run).await?;
        let full: Vec<_> =
            rejections.iter().filter(|it| it.at_capacity).map(|it| it.worker.clone()).collect();
        if full.is_empty() && !rejections.is_empty() {
            return Ok(());
        }
        self.commit(run.record_outcome(lock.transaction(), &ScheduledRunOutcome::Unclaimed { full }))
            .await
            .map(drop)
    }

    /// Expires each run that a worker rejected and that no other worker claimed within `timeout_ms` milliseconds. A run
    /// that waits for the previous run, or for worker capacity, does not expire.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::Lock`] if the scheduler lock was lost, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn expire(&self, lock: &Lock, now_ms: i64, timeout_ms: i64) -> Result<(), ScheduleError> {
        let rejections = self.rejections().await?;
        if rejections.iter().all(|rejected| rejected.at_capacity || now_ms - rejected.since_ms < timeout_ms) {
            return Ok(());
        }
        let open = self.next_runs().await?;
        let running: BTreeSet<_> =
            open.iter().filter(|run| run.worker.is_some()).map(|run| &run.name).collect();
        for run in open.iter().filter(|run| !running.contains(&run.name)) {
            let is_of_run = |rejected: &&DeclinedRunNotice| {
                rejected.name == run.name && rejected.fire_time_ms == run.fire_time_ms
            };
            let by: Vec<_> = rejections.iter().filter(is_of_run).collect();
            let is_recent = by.iter().all(|rejected| now_ms - rejected.since_ms < timeout_ms);
            if is_recent || by.iter().any(|rejected| rejected.at_capacity) {
                continue;
            }
            let rejected_by = by.into_iter().map(|rejected| rejected.worker.clone()).collect();
            self.commit(
                run.record_outcome(lock.transaction(), &ScheduledRunOutcome::Expired { rejected_by }),
            )
            .await?;
        }
        Ok(())
    }

    /// Commits a scheduler transaction and returns its revision. Returns `None` if the run or its schedule changed
    /// concurrently.
    async fn commit(&self, txn: Transaction) -> Result<Option<Revision>, ScheduleError> {
        let done = self.kv.transact(txn).await?;
        match done.failed_compare {
            // The first compare checks the scheduler lock.
            Some(unmet) if unmet.compare == 0 => Err(LockError::Lost.into()),
            unmet => Ok(unmet.is_none().then_some(done.revision)),
        }
    }
}
