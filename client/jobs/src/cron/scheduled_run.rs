//! The life cycle of a scheduled run: a worker claims or rejects it, a client may cancel it, and it gets an outcome.
//!
//! ```text
//!   pending ──claim──► a worker runs the command ──finish──► outcome
//!    │                   └──abandon, or the worker dies──► retried, or recorded as interrupted
//!    └──reject──► expires unless another worker claims it
//! ```
//!
//! After an outage, a month of runs may be pending. Each run is a short key, and workers read only the next few runs of
//! each schedule, so the cost of a run does not depend on the size of the backlog.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, KeyRange, KeyValue, KvError, Lease, Op, RangeQuery, Transaction, WatchEvent,
    WatchRequest,
    protocol::{ProducerId, Revision},
};
use serde::{Deserialize, Serialize};

use super::{
    ScheduleClient, ScheduleError,
    key_layout::{clear_trouble, decode, encode, key, mark_trouble, parse_fire_time, run_key, runs_prefix},
    schedule_definition::{OverlappingRunPolicy, Schedule, ScheduledRunOutcome},
};

/// Maximum number of unclaimed runs per schedule that [`ScheduleClient::next_runs`] returns.
const UNCLAIMED_PER_SCHEDULE_MAX: usize = 64;
/// Number of runs that [`ScheduleClient::next_runs`] reads per request.
const PAGE_RUNS_MAX: u32 = 128;

/// A pending run of a schedule: its fire time has passed, and it has no outcome yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledRun {
    /// The schedule's name.
    pub name: String,
    /// The fire time, as Unix time in milliseconds.
    pub fire_time_ms: i64,
    /// The schedule that defines the command.
    pub schedule: Schedule,
    /// The worker that has claimed the run, if any.
    pub worker: Option<String>,
    /// Number of earlier attempts whose worker died.
    pub interruptions: u32,
    /// The worker of the last interrupted attempt.
    interrupted_on: Option<String>,
    pub(crate) revision: Revision,
    /// The revision at which the run was read. Its schedule was read at this revision or later.
    read_revision: Revision,
}

/// The stored state of a pending run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingRunState {
    /// The fire time that follows this run's.
    next_ms: i64,
    /// The worker that claimed the run, and the schedule at that time. An unclaimed run uses the current schedule.
    running: Option<(String, Schedule)>,
    interruptions: u32,
    interrupted_on: Option<String>,
}

impl PendingRunState {
    /// Returns the state of a new run. `next_ms` is the following fire time.
    pub(crate) fn new(next_ms: i64) -> Self {
        Self { next_ms, ..Self::default() }
    }
}

/// A record that a worker declined to claim a scheduled run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclinedRunNotice {
    /// The schedule's name.
    pub name: String,
    /// The fire time of the run, as Unix time in milliseconds.
    pub fire_time_ms: i64,
    /// The worker that rejected the run.
    pub worker: String,
    /// `true` if the worker is at its concurrency limit, `false` if it is not allowed to execute the command.
    pub at_capacity: bool,
    /// When the worker first rejected the run, as Unix time in milliseconds.
    pub since_ms: i64,
}

impl ScheduleClient {
    /// Returns all runs that have no outcome yet, oldest first within each schedule.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn pending_runs(&self) -> Result<Vec<ScheduledRun>, KvError> {
        self.pending_runs_in(KeyRange::prefix(key("open", ""))).await
    }

    /// Returns the pending runs of the schedule `name`.
    pub(crate) async fn pending_runs_of(&self, name: &str) -> Result<Vec<ScheduledRun>, KvError> {
        self.pending_runs_in(KeyRange::prefix(runs_prefix("open", name))).await
    }

    async fn pending_runs_in(&self, keys: KeyRange) -> Result<Vec<ScheduledRun>, KvError> {
        let all = self.kv.all(RangeQuery::new(keys)).await?;
        self.decode_runs(&all.page.items, all.revision).await
    }

    /// Like [`ScheduleClient::pending_runs`], but stops after the 64th unclaimed run of each schedule. Workers use this
    /// to find runs to claim.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn next_runs(&self) -> Result<Vec<ScheduledRun>, KvError> {
        let (mut from, end) = (key("open", ""), key("open\x01", ""));
        let (mut items, mut read_at) = (Vec::new(), None);
        let mut waiting: BTreeMap<String, usize> = BTreeMap::new();
        loop {
            let page = self
                .kv
                .all(RangeQuery::new(KeyRange::between(from.clone(), end.clone())).limit(PAGE_RUNS_MAX))
                .await?;
            let oldest = *read_at.get_or_insert(page.revision);
            let is_last = page.page.items.len() < PAGE_RUNS_MAX as usize;
            for item in page.page.items {
                from = [&item.key[..], b"\0"].concat().into();
                let Some((name, _)) = parse_run_key(&item.key) else { continue };
                let waiting = waiting.entry(name.clone()).or_default();
                if *waiting >= UNCLAIMED_PER_SCHEDULE_MAX {
                    from = from.max(key("open", &format!("{name}\x01")));
                    continue;
                }
                *waiting +=
                    usize::from(decode(&item).is_some_and(|it: PendingRunState| it.running.is_none()));
                items.push(item);
            }
            if is_last {
                return self.decode_runs(&items, oldest).await;
            }
        }
    }

    /// Decodes the runs in `items`, which were read at revision `read_at` or later.
    async fn decode_runs(&self, items: &[KeyValue], read_at: Revision) -> Result<Vec<ScheduledRun>, KvError> {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        let schedules: BTreeMap<_, _> = self.list().await?.into_iter().collect();
        let run = |item: &KeyValue| {
            let (name, fire_time_ms) = parse_run_key(&item.key)?;
            let PendingRunState { next_ms, running, interruptions, interrupted_on } = decode(item)?;
            let now = schedules.get(&name);
            let (worker, schedule) = match running {
                Some((worker, schedule)) => {
                    let schedule = schedule.for_cluster(self.client.config().cluster);
                    // A run whose worker dies while its schedule is paused is not retried.
                    let pause = schedule.pause.or_else(|| now.and_then(|now| now.pause));
                    (Some(worker), Schedule { pause, ..schedule })
                }
                None => (None, Schedule { next_ms, ..now?.clone() }),
            };
            let revision = item.modified;
            Some(ScheduledRun {
                name,
                fire_time_ms,
                schedule,
                worker,
                interruptions,
                interrupted_on,
                revision,
                read_revision: read_at,
            })
        };
        Ok(items.iter().filter_map(run).collect())
    }

    /// Records that `worker` is not allowed to execute the run's command. The run expires unless another worker claims
    /// it.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn reject(&self, run: &ScheduledRun, worker: &str, now_ms: i64) -> Result<(), KvError> {
        self.record_rejection(run, Op::put(rejection_key(run, worker), encode(&(now_ms, false))), worker)
            .await
    }

    /// Records that `worker` has no capacity for the run. If no other worker claims the run, its outcome names this
    /// worker. The record is deleted when `lease` expires.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn defer(&self, run: &ScheduledRun, worker: &str, lease: &Lease) -> Result<(), KvError> {
        let put_op = Op::put(rejection_key(run, worker), encode(&(self.client.wall_clock_ms(), true)));
        self.record_rejection(run, put_op.with_lease(lease.id()), worker).await
    }

    async fn record_rejection(&self, run: &ScheduledRun, put_op: Op, worker: &str) -> Result<(), KvError> {
        let first =
            Transaction::new().when(Compare::absent(rejection_key(run, worker))).when(run.unchanged());
        self.kv.transact(first.then(put_op)).await.map(drop)
    }

    /// Returns the workers' rejections of all pending runs.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn rejections(&self) -> Result<Vec<DeclinedRunNotice>, KvError> {
        self.rejections_with_prefix(key("refused", "")).await
    }

    /// Returns the workers' rejections of one run.
    pub(crate) async fn rejections_of(&self, run: &ScheduledRun) -> Result<Vec<DeclinedRunNotice>, KvError> {
        self.rejections_with_prefix(rejection_key(run, "")).await
    }

    async fn rejections_with_prefix(&self, key_prefix: Bytes) -> Result<Vec<DeclinedRunNotice>, KvError> {
        let prefix = key("refused", "");
        let all = self.kv.all(RangeQuery::new(KeyRange::prefix(key_prefix))).await?;
        let rejected = |item: KeyValue| {
            let mut parts = item.key[prefix.len()..].splitn(3, |byte| *byte == 0);
            let mut text = || Some(String::from_utf8_lossy(parts.next()?).into_owned());
            let (name, run, worker) = (text()?, text()?, text()?);
            let (since_ms, is_full) = decode(&item)?;
            Some(DeclinedRunNotice {
                name,
                fire_time_ms: parse_fire_time(run.as_bytes())?,
                worker,
                at_capacity: is_full,
                since_ms,
            })
        };
        Ok(all.page.items.into_iter().filter_map(rejected).collect())
    }

    /// Returns the lease of the worker that claimed the run, or `None` if the run is unclaimed or the lease has
    /// expired.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects the read.
    pub async fn lease_of(&self, run: &ScheduledRun) -> Result<Option<ProducerId>, KvError> {
        Ok(self.kv.get(run_key("alive", &run.name, run.fire_time_ms)).await?.and_then(|alive| alive.lease))
    }

    /// Claims a run for `worker`, whose liveness is tracked by `lease`. Returns `None` if another worker has claimed
    /// the run, or if its command may not start now.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails. If its outcome is unknown ([`KvError::outcome`]), call
    /// [`ScheduleClient::lease_of`] to find out whether the claim succeeded. A claimed run whose command never starts
    /// counts as interrupted when the lease expires.
    pub async fn claim(
        &self,
        run: &ScheduledRun,
        worker: &str,
        lease: &Lease,
    ) -> Result<Option<ScheduledRun>, KvError> {
        if run.worker.is_some() || run.schedule.pause.is_some() {
            return Ok(None);
        }
        let alive = Op::put(run_key("alive", &run.name, run.fire_time_ms), "").with_lease(lease.id());
        let progress = PendingRunState {
            next_ms: run.schedule.next_ms,
            running: Some((worker.to_owned(), run.schedule.clone())),
            interruptions: run.interruptions,
            interrupted_on: run.interrupted_on.clone(),
        };
        let open = Op::put(run_key("open", &run.name, run.fire_time_ms), encode(&progress));
        // Any client with write access can create a run, but the command always comes from the schedule.
        let schedule = KeyRange::One(key("schedule", &run.name));
        let same = Compare::Modified(schedule, CompareOp::Less, run.read_revision.plus(1));
        let mut claim = Transaction::new().when(run.unchanged()).when(same).then(open).then(alive);
        if run.schedule.overlap != OverlappingRunPolicy::Allow {
            // All earlier runs must have an outcome, so that none is still executing.
            let before = KeyRange::between(
                runs_prefix("open", &run.name),
                run_key("open", &run.name, run.fire_time_ms),
            );
            claim = claim.when(Compare::Version(before, CompareOp::Equal, 0));
        }
        let done = self.kv.transact(claim.then(run.clear_rejections())).await?;
        let worker = Some(worker.to_owned());
        Ok(done.failed_compare.is_none().then(|| ScheduledRun {
            worker,
            revision: done.revision,
            ..run.clone()
        }))
    }

    /// Records the outcome of a run that this worker has claimed. Returns `false` if the scheduler presumed the worker
    /// dead and has already recorded an outcome.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn finish(&self, run: &ScheduledRun, outcome: ScheduledRunOutcome) -> Result<bool, KvError> {
        let alive = Op::delete(KeyRange::One(run_key("alive", &run.name, run.fire_time_ms)));
        let done = self
            .kv
            .transact(
                run.record_outcome(Transaction::new(), &outcome).then(alive).then(run.clear_rejections()),
            )
            .await?;
        Ok(done.failed_compare.is_none())
    }

    /// Releases a claimed run whose command this worker has stopped or never started. The scheduler then treats the run
    /// as interrupted.
    ///
    /// # Errors
    ///
    /// Returns [`KvError`] if the write fails or its outcome is unknown. The call is safe to retry.
    pub async fn abandon(&self, run: &ScheduledRun) -> Result<(), KvError> {
        let alive = Op::delete(KeyRange::One(run_key("alive", &run.name, run.fire_time_ms)));
        self.kv.transact(Transaction::new().when(run.unchanged()).then(alive)).await.map(drop)
    }

    /// Requests cancellation of all executing runs of a schedule, on any worker, and returns those runs. Each run gets
    /// its outcome when its command has exited.
    ///
    /// # Errors
    ///
    /// Returns [`ScheduleError::NotFound`] if the schedule does not exist, and [`ScheduleError::Kv`] if a read or write
    /// fails.
    pub async fn cancel(&self, name: &str) -> Result<Vec<ScheduledRun>, ScheduleError> {
        self.find(name).await?;
        let mut running = Vec::new();
        for run in self.pending_runs_of(name).await?.into_iter().filter(|run| run.worker.is_some()) {
            let stop = Op::put(run_key("stop", name, run.fire_time_ms), "");
            if self
                .kv
                .transact(Transaction::new().when(run.unchanged()).then(stop))
                .await?
                .failed_compare
                .is_none()
            {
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
    pub async fn cancelled(&self, run: &ScheduledRun) -> Result<(), KvError> {
        let stop =
            WatchRequest::new(KeyRange::One(run_key("stop", &run.name, run.fire_time_ms))).with_snapshot();
        let mut watcher = self.kv.watch(stop).await?;
        loop {
            if let WatchEvent::Changed(change) = watcher.recv().await?
                && change.current.value.is_some()
            {
                return Ok(());
            }
        }
    }
}

impl ScheduledRun {
    pub(crate) fn unchanged(&self) -> Compare {
        Compare::Modified(
            KeyRange::One(run_key("open", &self.name, self.fire_time_ms)),
            CompareOp::Equal,
            self.revision,
        )
    }

    /// Returns an op that deletes all workers' rejections for this run's schedule. A worker applies it when it claims
    /// or finishes a run, so that stale rejections do not make later runs expire.
    fn clear_rejections(&self) -> Op {
        Op::delete(KeyRange::prefix(runs_prefix("refused", &self.name)))
    }

    /// Extends the transaction to requeue this run after its worker died, provided that the run is unchanged.
    pub(crate) fn requeue(&self, txn: Transaction) -> Transaction {
        let progress = PendingRunState {
            interruptions: self.interruptions + 1,
            interrupted_on: self.worker.clone(),
            ..PendingRunState::new(self.schedule.next_ms)
        };
        txn.when(self.unchanged())
            .then(Op::put(run_key("open", &self.name, self.fire_time_ms), encode(&progress)))
    }

    /// Extends the transaction to record this run's outcome, provided that the run is unchanged. A run whose command
    /// has started before is recorded as interrupted, never as skipped.
    pub(crate) fn record_outcome(&self, txn: Transaction, outcome: &ScheduledRunOutcome) -> Transaction {
        let started_on = self.interrupted_on.clone().filter(|_| outcome.is_skip());
        let interrupted = started_on.map(|worker| ScheduledRunOutcome::Interrupted { worker });
        let outcome = interrupted.as_ref().unwrap_or(outcome);
        let time = |kind| run_key(kind, &self.name, self.fire_time_ms);
        let done = txn
            .when(self.unchanged())
            .then(Op::delete(KeyRange::One(time("open"))))
            .then(Op::delete(KeyRange::One(time("stop"))))
            .then(Op::delete(KeyRange::prefix(rejection_key(self, ""))))
            .then(Op::put(time("done"), encode(outcome)));
        match outcome {
            ScheduledRunOutcome::Ran { code: 0, .. } => {
                let done = done.then(Op::put(key("success", &self.name), encode(&self.fire_time_ms)));
                clear_trouble(done, &self.name, self.fire_time_ms)
            }
            ScheduledRunOutcome::Paused => done,
            _ => mark_trouble(done, &self.name, self.fire_time_ms),
        }
    }
}

/// Parses the schedule name and the fire time from the key of a pending run.
fn parse_run_key(open: &[u8]) -> Option<(String, i64)> {
    let mut parts = open.rsplitn(3, |byte| *byte == 0);
    let fire_time_ms = parse_fire_time(parts.next()?)?;
    let name = String::from_utf8_lossy(parts.next()?).into_owned();
    (open == run_key("open", &name, fire_time_ms)).then_some((name, fire_time_ms))
}

/// Returns the key that records a worker's rejection of a run.
fn rejection_key(run: &ScheduledRun, worker: &str) -> Bytes {
    key("refused", &format!("{}\0{:016x}\0{worker}", run.name, run.fire_time_ms))
}
