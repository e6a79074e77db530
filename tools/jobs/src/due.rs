//! What happens to one due time: a worker takes it or refuses it, somebody may cancel it, and it gets its outcome.
//!
//! ```text
//!   open ──claim──► a worker runs the command ──end──► its outcome
//!    │                └──abandon, or the worker dies──► it begins again, or counts as interrupted
//!    └──refuse──► if nobody else takes it, it expires
//! ```
//!
//! After an outage, a month of due times may wait. Each of them is a short key, and workers read only the next few of
//! each schedule. So a run costs the same, however many wait behind it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use sequor_client::{
    Compare, KeyValue, Keys, KvError, Lease, Query, Relation, Step, Transaction, Watch, Watched,
    protocol::{ProducerId, Revision},
};

use crate::{
    keys::{due_of, key, read, time, times, value},
    schedule::{Outcome, Overlap, Schedule},
    schedules::{ScheduleError, Schedules},
};

/// Due times of one schedule that wait and that [`Schedules::next`] gives. Count.
const NEXT_MAX: usize = 64;
/// Due times that it asks for at a time. Count.
const PAGE_MAX: u32 = 128;

/// A due time that has come and has no outcome yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// The schedule's name.
    pub name: String,
    /// When it was due. Milliseconds since 1970.
    pub due_ms: i64,
    /// What is to be done.
    pub schedule: Schedule,
    /// Who runs it; none if nobody does yet.
    pub worker: Option<String>,
    /// How often it was begun before by a worker that was gone then.
    pub interruptions: u32,
    /// The last of these workers.
    interrupted_on: Option<String>,
    pub(crate) revision: Revision,
    /// The schedule may be as it was at this revision.
    read_at: Revision,
}

/// How a due time stands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The due time after this one.
    next_ms: i64,
    /// Who runs it, and by which schedule. One that waits follows the schedule as it is now.
    running: Option<(String, Schedule)>,
    interruptions: u32,
    interrupted_on: Option<String>,
}

impl Progress {
    /// Of a due time that has just come, before the one at `next_ms`.
    pub(crate) fn new(next_ms: i64) -> Self {
        Self { next_ms, ..Self::default() }
    }
}

/// A worker that does not take a due time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The schedule's name.
    pub name: String,
    /// When it was due. Milliseconds since 1970.
    pub due_ms: i64,
    /// Who does not take it.
    pub worker: String,
    /// Whether it runs as many commands as it can. Else it may not run this one.
    pub is_full: bool,
    /// Since when this is known. Milliseconds since 1970.
    pub since_ms: i64,
}

impl Schedules {
    /// All due times that have no outcome yet, the oldest of each schedule first.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn open(&self) -> Result<Vec<Due>, KvError> {
        self.open_among(Keys::prefix(key("open", ""))).await
    }

    /// Those of one schedule.
    pub(crate) async fn open_of(&self, name: &str) -> Result<Vec<Due>, KvError> {
        self.open_among(Keys::prefix(times("open", name))).await
    }

    async fn open_among(&self, keys: Keys) -> Result<Vec<Due>, KvError> {
        let all = self.kv.all(Query::new(keys)).await?;
        self.dues(&all.selection.items, all.revision).await
    }

    /// What a worker needs of [`Schedules::open`]: the due times of each schedule up to the 64th that waits.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn next(&self) -> Result<Vec<Due>, KvError> {
        let (mut from, end) = (key("open", ""), key("open\x01", ""));
        let (mut items, mut read_at) = (Vec::new(), None);
        let mut waiting: BTreeMap<String, usize> = BTreeMap::new();
        loop {
            let page =
                self.kv.all(Query::new(Keys::between(from.clone(), end.clone())).limit(PAGE_MAX)).await?;
            let oldest = *read_at.get_or_insert(page.revision);
            let is_last = page.selection.items.len() < PAGE_MAX as usize;
            for item in page.selection.items {
                from = [&item.key[..], b"\0"].concat().into();
                let Some((name, _)) = name_and_time(&item.key) else { continue };
                let waiting = waiting.entry(name.clone()).or_default();
                if *waiting >= NEXT_MAX {
                    from = from.max(key("open", &format!("{name}\x01")));
                    continue;
                }
                *waiting += usize::from(read(&item).is_some_and(|it: Progress| it.running.is_none()));
                items.push(item);
            }
            if is_last {
                return self.dues(&items, oldest).await;
            }
        }
    }

    /// The due times of these keys, which were read at this revision or later.
    async fn dues(&self, items: &[KeyValue], read_at: Revision) -> Result<Vec<Due>, KvError> {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        let known: BTreeMap<_, _> = self.list().await?.into_iter().collect();
        let due = |item: &KeyValue| {
            let (name, due_ms) = name_and_time(&item.key)?;
            let Progress { next_ms, running, interruptions, interrupted_on } = read(item)?;
            let now = known.get(&name);
            let (worker, schedule) = match running {
                Some((worker, schedule)) => {
                    let schedule = schedule.read_in(self.client.config().cluster);
                    // If it is interrupted during a pause, it does not begin again.
                    let pause = schedule.pause.or_else(|| now.and_then(|now| now.pause));
                    (Some(worker), Schedule { pause, ..schedule })
                }
                None => (None, Schedule { next_ms, ..now?.clone() }),
            };
            let revision = item.modified;
            Some(Due { name, due_ms, schedule, worker, interruptions, interrupted_on, revision, read_at })
        };
        Ok(items.iter().filter_map(due).collect())
    }

    /// Notes that this worker may not run the command of a due time. It expires if nobody else takes it.
    ///
    /// # Errors
    ///
    /// [`KvError`]. Repeating it is harmless.
    pub async fn refuse(&self, due: &Due, worker: &str, now_ms: i64) -> Result<(), KvError> {
        self.note_refusal(due, Step::put(refused(due, worker), value(&(now_ms, false))), worker).await
    }

    /// Notes that this worker has no room for a due time. If nobody else takes it, its outcome says so. The note ends
    /// with the worker's lease.
    ///
    /// # Errors
    ///
    /// [`KvError`]. Repeating it is harmless.
    pub async fn put_off(&self, due: &Due, worker: &str, lease: &Lease) -> Result<(), KvError> {
        let note = Step::put(refused(due, worker), value(&(self.client.wall_clock_ms(), true)));
        self.note_refusal(due, note.with_lease(lease.id()), worker).await
    }

    async fn note_refusal(&self, due: &Due, note: Step, worker: &str) -> Result<(), KvError> {
        let first = Transaction::new().when(Compare::absent(refused(due, worker))).when(due.unchanged());
        self.kv.transact(first.then(note)).await.map(drop)
    }

    /// The workers that do not take an open due time.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn refusals(&self) -> Result<Vec<Refused>, KvError> {
        self.refusals_among(key("refused", "")).await
    }

    /// Those of one due time.
    pub(crate) async fn refusals_of(&self, due: &Due) -> Result<Vec<Refused>, KvError> {
        self.refusals_among(refused(due, "")).await
    }

    async fn refusals_among(&self, beginning: Bytes) -> Result<Vec<Refused>, KvError> {
        let prefix = key("refused", "");
        let all = self.kv.all(Query::new(Keys::prefix(beginning))).await?;
        let refused = |item: KeyValue| {
            let mut parts = item.key[prefix.len()..].splitn(3, |byte| *byte == 0);
            let mut text = || Some(String::from_utf8_lossy(parts.next()?).into_owned());
            let (name, due, worker) = (text()?, text()?, text()?);
            let (since_ms, is_full) = read(&item)?;
            Some(Refused { name, due_ms: due_of(due.as_bytes())?, worker, is_full, since_ms })
        };
        Ok(all.selection.items.into_iter().filter_map(refused).collect())
    }

    /// The lease of the worker that has taken a due time. None if that lease has ended, or nobody has taken it.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn lease_of(&self, due: &Due) -> Result<Option<ProducerId>, KvError> {
        Ok(self.kv.get(time("alive", &due.name, due.due_ms)).await?.and_then(|alive| alive.lease))
    }

    /// Takes a due time, if nobody else has it and its command may begin now. The lease says that the worker is alive.
    ///
    /// # Errors
    ///
    /// [`KvError`]; if it may be taken all the same ([`KvError::outcome`]), [`Schedules::lease_of`] tells. If its
    /// command does not begin, the due time is interrupted when the lease ends.
    pub async fn claim(&self, due: &Due, worker: &str, lease: &Lease) -> Result<Option<Due>, KvError> {
        if due.worker.is_some() || due.schedule.pause.is_some() {
            return Ok(None);
        }
        let alive = Step::put(time("alive", &due.name, due.due_ms), "").with_lease(lease.id());
        let progress = Progress {
            next_ms: due.schedule.next_ms,
            running: Some((worker.to_owned(), due.schedule.clone())),
            interruptions: due.interruptions,
            interrupted_on: due.interrupted_on.clone(),
        };
        let open = Step::put(time("open", &due.name, due.due_ms), value(&progress));
        // Whoever may write keys may write a due time. But the command is always that of the schedule.
        let schedule = Keys::One(key("schedule", &due.name));
        let same = Compare::Modified(schedule, Relation::Less, due.read_at.plus(1));
        let mut claim = Transaction::new().when(due.unchanged()).when(same).then(open).then(alive);
        if due.schedule.overlap != Overlap::Allow {
            // Those before it have an outcome, and none runs.
            let before = Keys::between(times("open", &due.name), time("open", &due.name, due.due_ms));
            claim = claim.when(Compare::Version(before, Relation::Equal, 0));
        }
        let done = self.kv.transact(claim.then(due.without_refusals())).await?;
        let worker = Some(worker.to_owned());
        Ok(done.unmet.is_none().then(|| Due { worker, revision: done.revision, ..due.clone() }))
    }

    /// Writes the outcome of a due time that this worker has taken. False if it has one already: the worker was taken
    /// for dead.
    ///
    /// # Errors
    ///
    /// [`KvError`]. Repeating it is harmless.
    pub async fn end(&self, due: &Due, outcome: Outcome) -> Result<bool, KvError> {
        let alive = Step::delete(Keys::One(time("alive", &due.name, due.due_ms)));
        let done = self
            .kv
            .transact(due.done(Transaction::new(), &outcome).then(alive).then(due.without_refusals()))
            .await?;
        Ok(done.unmet.is_none())
    }

    /// Lets others decide what becomes of a due time whose command this worker has stopped or not begun.
    ///
    /// # Errors
    ///
    /// [`KvError`]. Repeating it is harmless.
    pub async fn abandon(&self, due: &Due) -> Result<(), KvError> {
        let alive = Step::delete(Keys::One(time("alive", &due.name, due.due_ms)));
        self.kv.transact(Transaction::new().when(due.unchanged()).then(alive)).await.map(drop)
    }

    /// Wants the commands of a schedule to end that run now, wherever that is. Gives their due times: each has an
    /// outcome when its command has ended.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::NoSuch`].
    pub async fn cancel(&self, name: &str) -> Result<Vec<Due>, ScheduleError> {
        self.find(name).await?;
        let mut running = Vec::new();
        for due in self.open_of(name).await?.into_iter().filter(|due| due.worker.is_some()) {
            let stop = Step::put(time("stop", name, due.due_ms), "");
            if self.kv.transact(Transaction::new().when(due.unchanged()).then(stop)).await?.unmet.is_none() {
                running.push(due);
            }
        }
        Ok(running)
    }

    /// Waits until somebody wants the command of this due time to end.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn cancelled(&self, due: &Due) -> Result<(), KvError> {
        let stop = Watch::new(Keys::One(time("stop", &due.name, due.due_ms))).with_snapshot();
        let mut watcher = self.kv.watch(stop).await?;
        loop {
            if let Watched::Changed(change) = watcher.next().await?
                && change.now.value.is_some()
            {
                return Ok(());
            }
        }
    }
}

impl Due {
    pub(crate) fn unchanged(&self) -> Compare {
        Compare::Modified(Keys::One(time("open", &self.name, self.due_ms)), Relation::Equal, self.revision)
    }

    /// Some worker runs the command of its schedule. So no later due time expires because of earlier refusals.
    fn without_refusals(&self) -> Step {
        Step::delete(Keys::prefix(times("refused", &self.name)))
    }

    /// Lets it wait for a worker again, if nobody has changed it. The one that ran it is gone.
    pub(crate) fn again(&self, step: Transaction) -> Transaction {
        let progress = Progress {
            interruptions: self.interruptions + 1,
            interrupted_on: self.worker.clone(),
            ..Progress::new(self.schedule.next_ms)
        };
        step.when(self.unchanged()).then(Step::put(time("open", &self.name, self.due_ms), value(&progress)))
    }

    /// Gives it its outcome, if nobody has changed it. One whose command has begun is never called skipped.
    pub(crate) fn done(&self, step: Transaction, outcome: &Outcome) -> Transaction {
        let begun_on = self.interrupted_on.clone().filter(|_| outcome.is_skip());
        let interrupted = begun_on.map(|worker| Outcome::Interrupted { worker });
        let outcome = interrupted.as_ref().unwrap_or(outcome);
        let time = |kind| time(kind, &self.name, self.due_ms);
        let done = step
            .when(self.unchanged())
            .then(Step::delete(Keys::One(time("open"))))
            .then(Step::delete(Keys::One(time("stop"))))
            .then(Step::delete(Keys::prefix(refused(self, ""))))
            .then(Step::put(time("done"), value(outcome)));
        match outcome {
            Outcome::Ran { code: 0, .. } => {
                done.then(Step::put(key("success", &self.name), value(&self.due_ms)))
            }
            _ => done,
        }
    }
}

/// The schedule and the time in the key of an open due time.
fn name_and_time(open: &[u8]) -> Option<(String, i64)> {
    let mut parts = open.rsplitn(3, |byte| *byte == 0);
    let due_ms = due_of(parts.next()?)?;
    let name = String::from_utf8_lossy(parts.next()?).into_owned();
    (open == time("open", &name, due_ms)).then_some((name, due_ms))
}

/// The key with which a worker refuses a due time.
fn refused(due: &Due, worker: &str) -> Bytes {
    key("refused", &format!("{}\0{:016x}\0{worker}", due.name, due.due_ms))
}
