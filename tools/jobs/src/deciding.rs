//! One worker at a time holds the lock `cron`, and decides for all. It opens the due times that have come. If nobody runs
//! one of them, it writes what became of that.

use std::collections::BTreeSet;

use sequor_client::{
    Compare, Keys, KvError, Lock, LockError, Locking, Query, Relation, Step, Transaction, protocol::Revision,
};

use crate::{
    calendar::CalendarError,
    due::{Due, Progress, Refused},
    keys::{due_of, key, next, read, time, unchanged, value},
    schedule::{Interrupted, LATE_MS, Outcome, Schedule},
    schedules::{ScheduleError, Schedules},
};

/// Due times that one transaction decides about. Count.
const TOGETHER_MAX: usize = 100;

/// What was decided: [`Schedules::decide`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decided {
    /// The next due time of all. Milliseconds since 1970. None if there are no schedules.
    pub next_ms: Option<i64>,
    /// Schedules whose times this program cannot tell, such as those of a time zone that it does not know.
    pub unknown: Vec<(String, CalendarError)>,
}

impl Schedules {
    /// The lock of the one that decides what is due.
    pub fn lead(&self) -> Locking {
        self.client.lock("cron")
    }

    /// Opens every due time that has come, or writes why nobody is to run it. If the worker of a due time is gone, this
    /// writes what became of that due time. `now_ms` is [`Client::time_ms`].
    ///
    /// # Errors
    ///
    /// [`ScheduleError::Lock`] if another worker decides now.
    pub async fn decide(&self, lock: &Lock, now_ms: i64) -> Result<Decided, ScheduleError> {
        let known = self.all().await?;
        self.look_after(lock, now_ms).await?;
        let busy: BTreeSet<_> = self.next().await?.into_iter().map(|due| due.name).collect();
        let mut decided = Decided::default();
        for (name, mut schedule, mut revision) in known {
            // A clock may have gone back by some seconds: that is no reason. Nor are other time zones.
            if schedule.following(now_ms + LATE_MS).is_ok_and(|next_ms| next_ms < schedule.next_ms)
                && schedule.is_due(schedule.next_ms)
            {
                match self.take_back(lock, &name, schedule, revision, now_ms).await? {
                    Some(taken_back) => (schedule, revision) = taken_back,
                    None => continue,
                }
            }
            match self.open_due(lock, &name, &mut schedule, revision, now_ms, busy.contains(&name)).await {
                // Somebody with newer time zones has made it. The others go on.
                Err(ScheduleError::Calendar(error)) => decided.unknown.push((name, error)),
                opened => opened?,
            }
            if schedule.next_ms > now_ms {
                decided.next_ms =
                    Some(decided.next_ms.map_or(schedule.next_ms, |next| next.min(schedule.next_ms)));
            }
        }
        Ok(decided)
    }

    /// Opens or skips the due times of one schedule that have come, and moves its next one.
    async fn open_due(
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
        let begun = self.begun(name, schedule.next_ms, now_ms, is_busy).await?;
        while schedule.next_ms <= now_ms {
            let mut step = lock.transaction().when(unchanged(name, revision));
            for _ in 0..TOGETHER_MAX {
                let due_ms = schedule.next_ms;
                if due_ms > now_ms {
                    break;
                }
                schedule.next_ms = schedule.after(due_ms)?;
                if begun.contains(&due_ms) {
                    continue;
                }
                let time = |kind| time(kind, name, due_ms);
                step = step.then(match schedule.skips(due_ms, now_ms, is_busy) {
                    Some(outcome) => Step::put(time("done"), value(&outcome)),
                    None => {
                        is_busy = true;
                        Step::put(time("open"), value(&Progress::new(schedule.next_ms)))
                    }
                });
            }
            let step = step.then(Step::put(next(name), value(&schedule.next_ms)));
            // Else somebody has changed or removed it. The next look sees that.
            let Some(written) = self.carry_out(step).await? else { break };
            revision = written;
        }
        Ok(())
    }

    /// Takes back what was decided about the due times that are yet to come, and about the last one before them: the
    /// clocks were ahead. What has begun does not begin again. None if somebody changes the schedule at the same time.
    async fn take_back(
        &self,
        lock: &Lock,
        name: &str,
        schedule: Schedule,
        revision: Revision,
        now_ms: i64,
    ) -> Result<Option<(Schedule, Revision)>, ScheduleError> {
        let unchanged = unchanged(name, revision);
        let last_ms = schedule.last(now_ms)?.unwrap_or(now_ms);
        let wrong = Keys::between(time("done", name, last_ms), time("done", name, i64::MAX));
        let decided = self.kv.all(Query::new(wrong)).await?.selection.items;
        let skipped =
            decided.into_iter().filter(|item| read(item).is_some_and(|past: Outcome| past.is_skip()));
        let skipped: Vec<_> = skipped.collect();
        let is_last_skipped = skipped.first().is_some_and(|item| item.key == time("done", name, last_ms));
        let next_ms = if is_last_skipped { last_ms } else { schedule.following(now_ms)? };
        let schedule = Schedule { next_ms, ..schedule };
        let open = self.open_of(name).await?;
        let is_waiting = |due: &&Due| due.worker.is_none() && due.due_ms > now_ms;
        let waiting =
            open.iter().filter(is_waiting).map(|due| (time("open", name, due.due_ms), due.revision));
        let undone: Vec<_> =
            skipped.into_iter().map(|item| (item.key, item.modified)).chain(waiting).collect();
        for some in undone.chunks(TOGETHER_MAX) {
            let mut step = lock.transaction().when(unchanged.clone());
            for (key, revision) in some {
                let key = Keys::One(key.clone());
                step = step.when(Compare::Modified(key.clone(), Relation::Equal, *revision));
                step = step.then(Step::delete(key));
            }
            if self.carry_out(step).await?.is_none() {
                return Ok(None);
            }
        }
        let put = Step::put(next(name), value(&next_ms));
        let done = self.kv.transact(lock.transaction().when(unchanged).then(put)).await?;
        Ok(done.unmet.is_none().then_some((schedule, done.revision)))
    }

    /// The due times between two others that were opened before they had come. With `is_busy`, some may still be open.
    async fn begun(
        &self,
        name: &str,
        from_ms: i64,
        until_ms: i64,
        is_busy: bool,
    ) -> Result<BTreeSet<i64>, KvError> {
        let times =
            |kind| Query::new(Keys::between(time(kind, name, from_ms), time(kind, name, until_ms + 1)));
        // They are read first: one that ends meanwhile is among the others then.
        let open = if is_busy { self.kv.all(times("open")).await?.selection.items } else { Vec::new() };
        let decided = self.kv.all(times("done")).await?.selection.items;
        let begun = decided.iter().filter(|item| read(item).is_some_and(|past: Outcome| !past.is_skip()));
        Ok(begun.chain(&open).filter_map(|item| due_of(&item.key[item.key.len() - 16..])).collect())
    }

    /// Writes what became of the open due times that nobody runs: their worker is gone, or none is to take them.
    async fn look_after(&self, lock: &Lock, now_ms: i64) -> Result<(), ScheduleError> {
        let open = self.next().await?;
        // A schedule whose command runs, or is to begin again, has a reason to let the next due time wait.
        let is_begun = |due: &&Due| due.worker.is_some() || due.interruptions > 0;
        let begun: BTreeSet<_> = open.iter().filter(is_begun).map(|due| &due.name).collect();
        let mut alive = BTreeSet::new();
        if !begun.is_empty() {
            let all = self.kv.all(Query::new(Keys::prefix(key("alive", ""))).keys_only()).await?;
            alive.extend(all.selection.items.into_iter().map(|item| item.key));
        }
        let mut paused = Vec::new();
        for due in &open {
            if let Some(worker) = due.worker.clone() {
                let sign = time("alive", &due.name, due.due_ms);
                if alive.contains(&sign) {
                    continue;
                }
                let gone = lock.transaction().when(Compare::absent(sign));
                let stop = time("stop", &due.name, due.due_ms);
                let is_again = due.schedule.interrupted == Interrupted::Again
                    && due.schedule.pause.is_none()
                    && self.kv.get(stop.clone()).await?.is_none();
                let step = match is_again {
                    true => due.again(gone.when(Compare::absent(stop))),
                    false => due.done(gone, &Outcome::Interrupted { worker }),
                };
                self.carry_out(step).await?;
            } else if due.schedule.pause.is_some() {
                paused.push(due);
            } else if !begun.contains(&due.name) && due.schedule.gives_up(due.due_ms, now_ms) {
                self.give_up(lock, due).await?;
            }
        }
        for some in paused.chunks(TOGETHER_MAX) {
            let skip = some.iter().fold(lock.transaction(), |step, due| due.done(step, &Outcome::Paused));
            self.carry_out(skip).await?;
        }
        Ok(())
    }

    /// Skips the due times of a paused schedule that nobody has begun. False if somebody has changed the schedule since
    /// this revision, or one of them.
    pub(crate) async fn skip_waiting(&self, name: &str, revision: Revision) -> Result<bool, KvError> {
        let (mut waiting, mut is_skipped) = (self.open_of(name).await?, true);
        waiting.retain(|due| due.worker.is_none());
        for some in waiting.chunks(TOGETHER_MAX) {
            let same = Transaction::new().when(unchanged(name, revision));
            let skip = some.iter().fold(same, |step, due| due.done(step, &Outcome::Paused));
            is_skipped &= self.kv.transact(skip).await?.unmet.is_none();
        }
        Ok(is_skipped)
    }

    /// Skips a due time that no worker has taken. One whose command may not run somewhere waits until it expires.
    async fn give_up(&self, lock: &Lock, due: &Due) -> Result<(), ScheduleError> {
        let refusals = self.refusals_of(due).await?;
        let full: Vec<_> = refusals.iter().filter(|it| it.is_full).map(|it| it.worker.clone()).collect();
        if full.is_empty() && !refusals.is_empty() {
            return Ok(());
        }
        self.carry_out(due.done(lock.transaction(), &Outcome::Untaken { full })).await.map(drop)
    }

    /// Ends the due times that expire. Some worker has refused each of them, and no other worker has taken it within
    /// `patience_ms` after that. One that waits for the command before it, or for room, does not expire.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::Lock`] if another worker decides now.
    pub async fn expire(&self, lock: &Lock, now_ms: i64, patience_ms: i64) -> Result<(), ScheduleError> {
        let refusals = self.refusals().await?;
        if refusals.iter().all(|refused| refused.is_full || now_ms - refused.since_ms < patience_ms) {
            return Ok(());
        }
        let open = self.next().await?;
        let running: BTreeSet<_> =
            open.iter().filter(|due| due.worker.is_some()).map(|due| &due.name).collect();
        for due in open.iter().filter(|due| !running.contains(&due.name)) {
            let of_due = |refused: &&Refused| refused.name == due.name && refused.due_ms == due.due_ms;
            let by: Vec<_> = refusals.iter().filter(of_due).collect();
            let is_young = by.iter().all(|refused| now_ms - refused.since_ms < patience_ms);
            if is_young || by.iter().any(|refused| refused.is_full) {
                continue;
            }
            let refused_by = by.into_iter().map(|refused| refused.worker.clone()).collect();
            self.carry_out(due.done(lock.transaction(), &Outcome::Expired { refused_by })).await?;
        }
        Ok(())
    }

    /// Does what the worker that decides has decided, and gives the revision. None if somebody has changed the due time
    /// or its schedule.
    async fn carry_out(&self, decided: Transaction) -> Result<Option<Revision>, ScheduleError> {
        let done = self.kv.transact(decided).await?;
        match done.unmet {
            // Its first condition is the lock.
            Some(unmet) if unmet.compare == 0 => Err(LockError::Lost.into()),
            unmet => Ok(unmet.is_none().then_some(done.revision)),
        }
    }
}
