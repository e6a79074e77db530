//! Schedules: commands that are due at certain times, each time once. `keys.rs` says how they lie in the cluster.
//!
//! One transaction moves the next due time and opens the one that has come. So a due time can neither be left out nor
//! come twice, whoever decides. From then on exactly one outcome is written for it.
//!
//! Who decides goes by the time on which the brokers agree, and not by his own clock. If even that was ahead, it is
//! taken back what was decided about times that are yet to come.
//!
//! Each machine decides itself what may run there. A worker that may not run a command says so in a key. If nobody else
//! takes the due time, it expires after a while, and its outcome names those who refused it.
//!
//! Each schedule says in which cluster it runs. In one that was restored from a backup it is paused, until somebody
//! resumes it.

use std::time::Duration;

use thiserror::Error;
use tokio::{task::JoinSet, time::sleep};

use sequor_client::{
    CallError, Client, Compare, KeyValue, Keys, Kv, KvError, Lease, LockError, Query, Relation, Step,
    Transaction, Watch, Watcher,
    protocol::{Purpose, Revision, limits::NAME_BYTES_MAX},
    recipe::{is_name, reserved},
};

use crate::{
    calendar::CalendarError,
    keys::{both, due_of, key, next, read, time, times, unchanged, value},
    schedule::{Outcome, Past, Pause, Schedule},
};

/// Longest command, with its arguments. Bytes.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// Outcomes since the last success that a [`Standing`] has at most. Count.
const RECENT_MAX: u32 = 100;
/// How long the worker that decides is waited for.
const DECIDED_WITHIN: Duration = Duration::from_secs(40);
/// Pause between two looks whether it has.
const LOOK: Duration = Duration::from_millis(200);

/// How a schedule does: [`Schedules::standings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The schedule's name.
    pub name: String,
    /// The schedule.
    pub schedule: Schedule,
    /// The last due time whose command has ended with code 0. Milliseconds since 1970.
    pub success_ms: Option<i64>,
    /// What became of that and of the due times since, the oldest first. At most the newest 100.
    pub recent: Vec<Past>,
}

impl Standing {
    /// How many commands have begun since the last success, and were not done.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.recent.iter().filter(|past| past.outcome.is_failure()).count()
    }

    /// The due times since the last success that nobody has begun, though the schedule was not paused.
    pub fn skipped(&self) -> impl Iterator<Item = &Past> {
        self.recent.iter().filter(|past| past.outcome.is_skip() && past.outcome != Outcome::Paused)
    }
}

/// Why a schedule was not made or changed.
#[derive(Clone, Debug, Error)]
pub enum ScheduleError {
    /// It cannot be called that.
    #[error("the name of a schedule has 1 to {NAME_BYTES_MAX} bytes, no control characters")]
    Name,
    /// Its command is too long.
    #[error("a command has at most {COMMAND_BYTES_MAX} bytes")]
    TooLong,
    /// There is none of this name.
    #[error("there is no schedule {0}")]
    NoSuch(String),
    /// There is one of this name already.
    #[error("there is a schedule {0} already: `sequor cron add --replace` changes it")]
    Exists(String),
    /// Its command runs.
    #[error(
        "the command of {name} runs on {worker}, and without its schedule nobody would know: wait for it, or end it with \
         `sequor cron cancel {name}`. `sequor cron pause {name}` keeps the next one from beginning"
    )]
    Runs {
        /// The schedule.
        name: String,
        /// The worker.
        worker: String,
    },
    /// What has come is to be decided by the old times.
    #[error(
        "nobody has decided yet about due times of {0} that have come: the worker that does so does not answer. Try again \
         in a minute"
    )]
    Undecided(String),
    /// Its times make no sense.
    #[error(transparent)]
    Calendar(#[from] CalendarError),
    /// Another worker decides now.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Keys could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// The schedules of a cluster.
///
/// `sequor cron run` is the worker. A worker of one's own does the same:
///
/// ```no_run
/// use std::time::Duration;
/// use sequor_client::Client;
/// use sequor_jobs::{Outcome, Schedules};
///
/// # fn run(command: &[String]) -> i32 { 0 }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let schedules = Schedules::new(&client);
/// let lease = schedules.lease(Duration::from_secs(30)).await?;
/// let lock = schedules.lead().acquire().await?;          // one worker decides what is due
/// schedules.decide(&lock, client.time_ms().await?).await?;
/// for due in schedules.next().await? {
///     if let Some(due) = schedules.claim(&due, "me", &lease).await? {
///         let code = run(&due.schedule.command);
///         let (last_line, interruptions) = (String::new(), due.interruptions);
///         let ran = Outcome::Ran { worker: "me".into(), code, took_ms: 0, last_line, interruptions };
///         schedules.end(&due, ran).await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Schedules {
    pub(crate) client: Client,
    pub(crate) kv: Kv,
}

impl Schedules {
    /// The schedules of the cluster of this client.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), kv: client.kv() }
    }

    /// A lease for a worker, with which it claims what is due.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.client.lease_for(Purpose::Lock, ttl).await
    }

    /// Makes a schedule. Its first due time is the next one after `now_ms`; what `next_ms` says does not matter.
    ///
    /// # Errors
    ///
    /// [`ScheduleError`].
    pub async fn add(&self, name: &str, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if !is_name(name) {
            return Err(ScheduleError::Name);
        }
        let schedule = self.sound(schedule, now_ms)?;
        let none = Transaction::new().when(Compare::absent(key("schedule", name)));
        let made = self.kv.transact(written(none, name, &schedule)).await?;
        if made.unmet.is_none() { Ok(schedule) } else { Err(ScheduleError::Exists(name.to_owned())) }
    }

    /// The schedule as it begins.
    fn sound(&self, schedule: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        if schedule.command.iter().map(String::len).sum::<usize>() > COMMAND_BYTES_MAX {
            return Err(ScheduleError::TooLong);
        }
        let cluster = self.client.config().cluster;
        Ok(Schedule { next_ms: schedule.following(now_ms)?, cluster, ..schedule })
    }

    /// Changes a schedule, or makes it if there is none. It keeps its history, and stays paused if it is. Due times
    /// that have come are kept: those that nobody has begun follow the new schedule.
    ///
    /// # Errors
    ///
    /// [`ScheduleError`].
    pub async fn replace(&self, name: &str, new: Schedule, now_ms: i64) -> Result<Schedule, ScheduleError> {
        let new = self.sound(new, now_ms)?;
        loop {
            // What has come by the old times must not be left out.
            let (old, revision) = match self.decided(name, now_ms).await {
                Err(ScheduleError::NoSuch(_)) => match self.add(name, new.clone(), now_ms).await {
                    Err(ScheduleError::Exists(_)) => continue,
                    made => return made,
                },
                decided => decided?,
            };
            // Who has older time zones must not have the same due time come again.
            let is_same = (&old.calendar, &old.zone) == (&new.calendar, &new.zone);
            let next_ms = if is_same { old.next_ms } else { new.next_ms };
            let new = Schedule { pause: old.pause, next_ms, ..new.clone() };
            if self.put(name, &new, revision).await? {
                return Ok(new);
            }
        }
    }

    /// Pauses a schedule. Due times that come meanwhile are skipped, and so are those that wait for a worker.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::NoSuch`].
    pub async fn pause(&self, name: &str) -> Result<(), ScheduleError> {
        loop {
            let (schedule, revision) = self.find(name).await?;
            let paused = Schedule { pause: Some(Pause::Asked), ..schedule };
            if self.put(name, &paused, revision).await? {
                return Ok(());
            }
        }
    }

    /// Lets a paused schedule go on. What came before `now_ms` is skipped, also if it waited for a worker when the
    /// schedule was paused or the cluster was backed up.
    ///
    /// # Errors
    ///
    /// [`ScheduleError`].
    pub async fn resume(&self, name: &str, now_ms: i64) -> Result<(), ScheduleError> {
        loop {
            let (schedule, revision) = self.decided(name, now_ms).await?;
            if schedule.pause.is_none() {
                return Ok(());
            }
            // Perhaps no worker has decided since the pause.
            let is_skipped = self.skip_waiting(name, revision).await?;
            if is_skipped && self.put(name, &Schedule { pause: None, ..schedule }, revision).await? {
                return Ok(());
            }
        }
    }

    /// Writes a schedule, if nobody has changed it since this revision.
    async fn put(&self, name: &str, schedule: &Schedule, revision: Revision) -> Result<bool, KvError> {
        let same = Transaction::new().when(unchanged(name, revision));
        Ok(self.kv.transact(written(same, name, schedule)).await?.unmet.is_none())
    }

    pub(crate) async fn find(&self, name: &str) -> Result<(Schedule, Revision), ScheduleError> {
        let known = self.known(both(name)).await?.pop();
        let known = known.map(|(_, schedule, revision)| (schedule, revision));
        known.ok_or_else(|| ScheduleError::NoSuch(name.to_owned()))
    }

    /// A schedule, when it is decided about all its due times that have come: by the worker that does so, or here, if
    /// there is none.
    async fn decided(&self, name: &str, now_ms: i64) -> Result<(Schedule, Revision), ScheduleError> {
        let mut waited = Duration::ZERO;
        loop {
            let (schedule, revision) = self.find(name).await?;
            // Times that nobody can tell are no reason to keep them.
            if schedule.next_ms > now_ms || schedule.following(schedule.next_ms).is_err() {
                return Ok((schedule, revision));
            }
            match self.lead().wait(Duration::ZERO).acquire().await {
                Ok(lock) => {
                    self.decide(&lock, now_ms).await?;
                    lock.release().await.map_err(LockError::from)?;
                }
                Err(LockError::Held { .. }) if waited < DECIDED_WITHIN => {
                    sleep(LOOK).await;
                    waited += LOOK;
                }
                Err(LockError::Held { .. }) => return Err(ScheduleError::Undecided(name.to_owned())),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Removes a schedule and its history.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::Runs`] while its command runs: a new schedule of this name could run it a second time at once.
    pub async fn remove(&self, name: &str) -> Result<(), ScheduleError> {
        let there = Compare::Version(Keys::One(key("schedule", name)), Relation::Greater, 0);
        let nothing_runs = Compare::Version(Keys::prefix(times("alive", name)), Relation::Equal, 0);
        let mut remove = Transaction::new().when(there).when(nothing_runs).then(Step::delete(both(name)));
        for kind in ["open", "done", "stop", "refused"] {
            remove = remove.then(Step::delete(Keys::prefix(times(kind, name))));
        }
        remove = remove.then(Step::delete(Keys::One(key("success", name))));
        match self.kv.transact(remove).await?.unmet {
            None => Ok(()),
            Some(unmet) if unmet.compare == 0 => Err(ScheduleError::NoSuch(name.to_owned())),
            Some(_) => {
                let mut open = self.open_of(name).await?.into_iter();
                let worker = open.find_map(|due| due.worker).unwrap_or_else(|| "a machine".to_owned());
                Err(ScheduleError::Runs { name: name.to_owned(), worker })
            }
        }
    }

    /// All schedules, by their names.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn list(&self) -> Result<Vec<(String, Schedule)>, KvError> {
        Ok(self.all().await?.into_iter().map(|(name, schedule, _)| (name, schedule)).collect())
    }

    pub(crate) async fn all(&self) -> Result<Vec<(String, Schedule, Revision)>, KvError> {
        self.known(Keys::prefix(key("schedule", ""))).await
    }

    /// The schedules among these keys, each with the revision that has written its next due time.
    async fn known(&self, keys: Keys) -> Result<Vec<(String, Schedule, Revision)>, KvError> {
        let (all, prefix) = (self.kv.all(Query::new(keys)).await?.selection.items, key("schedule", ""));
        // The next due time comes directly after its schedule.
        let known = |pair: &[KeyValue]| {
            let [schedule, next] = pair else { return None };
            let name = String::from_utf8_lossy(&schedule.key[prefix.len()..]).into_owned();
            let known = read::<Schedule>(schedule)?.read_in(self.client.config().cluster);
            Some((name, Schedule { next_ms: read(next)?, ..known }, next.modified))
        };
        Ok(all.chunks(2).filter_map(known).collect())
    }

    /// How each schedule does, by their names.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn standings(&self) -> Result<Vec<Standing>, KvError> {
        let (prefix, mut asked) = (key("success", ""), JoinSet::new());
        let successes = self.kv.all(Query::new(Keys::prefix(prefix.clone()))).await?.selection.items;
        for (name, schedule) in self.list().await? {
            let success = successes.iter().find(|item| item.key[prefix.len()..] == *name.as_bytes());
            let (success_ms, kv) = (success.and_then(read::<i64>), self.kv.clone());
            asked.spawn(async move {
                let since = time("done", &name, success_ms.unwrap_or(0));
                let since = Keys::between(since, time("done", &name, i64::MAX));
                let recent = newest(&kv, since, RECENT_MAX).await?;
                Ok(Standing { name, schedule, success_ms, recent })
            });
        }
        let mut standings = asked.join_all().await.into_iter().collect::<Result<Vec<_>, KvError>>()?;
        standings.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(standings)
    }

    /// The newest outcomes of a schedule, the oldest of them first.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::NoSuch`].
    pub async fn history(&self, name: &str, limit: u32) -> Result<Vec<Past>, ScheduleError> {
        self.find(name).await?;
        Ok(newest(&self.kv, Keys::prefix(times("done", name)), limit).await?)
    }

    /// Tells of every change of a schedule and of a due time: when there is one, it is worth to look.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn watch(&self) -> Result<Watcher, KvError> {
        self.kv.watch(Watch::new(Keys::prefix(reserved("cron", "")))).await
    }

    /// Forgets all but the newest outcomes of a schedule.
    ///
    /// # Errors
    ///
    /// [`ScheduleError::NoSuch`].
    pub async fn forget(&self, name: &str, kept: u32) -> Result<u64, ScheduleError> {
        let (schedule, _) = self.find(name).await?;
        let prefix = times("done", name);
        // What is yet to come could begin a second time.
        let mut until = time("done", name, schedule.next_ms);
        if kept > 0 {
            let query = Query::new(Keys::prefix(prefix.clone())).descending().keys_only().limit(kept);
            let newest = self.kv.all(query).await?.selection.items;
            until = newest.last().map_or(until.clone(), |oldest| until.min(oldest.key.clone()));
        }
        Ok(self.kv.delete(Keys::between(prefix, until)).await?)
    }
}

fn written(step: Transaction, name: &str, schedule: &Schedule) -> Transaction {
    let put = Step::put(key("schedule", name), value(schedule));
    step.then(put).then(Step::put(next(name), value(&schedule.next_ms)))
}

/// The newest of these outcomes, the oldest of them first.
async fn newest(kv: &Kv, outcomes: Keys, limit: u32) -> Result<Vec<Past>, KvError> {
    let newest = kv.all(Query::new(outcomes).descending().limit(limit)).await?.selection.items;
    let past = |item: &KeyValue| {
        let at = item.key.iter().rposition(|byte| *byte == 0)? + 1;
        Some(Past { due_ms: due_of(&item.key[at..])?, outcome: read(item)? })
    };
    Ok(newest.iter().rev().filter_map(past).collect())
}
