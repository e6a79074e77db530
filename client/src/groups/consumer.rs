//! Consumer groups: one member at a time gets the records of the log, and each record is processed once.
//!
//! ```text
//!   the group's position and state   written with the results, in one transaction: see `group.rs`
//!   lock consumer/GROUP              held by the member that is active; the others wait
//!   producer consumer/GROUP          writes the results
//! ```
//!
//! The members of a divided group share the work: see `partitions.rs`.
//!
//! Results, state and position always match. The transaction moves the position only if nobody else has moved it. When
//! a frozen member wakes up, three things refuse its writes: the lock, the position, and the producer's epoch.

use std::{
    collections::VecDeque,
    future::{pending, poll_fn},
    num::NonZeroU32,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::{sync::watch, task::JoinHandle};

use crate::groups::group::GroupExt as _;
use crate::{
    client::Client,
    core::{Failure, Transaction},
    error::{AppendError, CallError, TailError},
    groups::{
        descent::{self, Descent},
        error::ConsumerError,
        lag::Counting,
        set_aside::{SetAside, first_retried, forgetting, forgetting_rests},
    },
    keys::kv::KvError,
    locks::lock::{Lock, Locking},
    protocol::{
        Compare, Field, Filter, Group, Keys, Lag, Offset, Refusal, Relation, Scope, Step,
        batch::{PushError, Record},
        limits::KV_BYTES_MAX,
    },
    records::{
        producer::Producer,
        tail::{Tail, TailRecord},
    },
};

/// Largest commit: brokers add a little to a transaction. Bytes.
const COMMIT_BYTES_MAX: usize = KV_BYTES_MAX - (1 << 10);
/// Longest text that a group keeps about a failure. Bytes.
const FAULT_BYTES_MAX: usize = 256;
/// Longest reason for which a record is set aside. Bytes.
const REASON_BYTES_MAX: usize = 4 << 10;

/// A group that is not joined yet, from [`Client::consumer`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `join`"]
pub struct Joining {
    pub(crate) client: Client,
    pub(crate) group: String,
    pub(crate) filter: Filter,
    pub(crate) may_change: bool,
    pub(crate) from_end: bool,
    pub(crate) ttl: Duration,
    pub(crate) value: Bytes,
    /// The group as this member has first seen it, or has last joined it. Clones share it: they join again.
    pub(crate) seen: Arc<Mutex<Option<Shape>>>,
}

/// The filter of a group, and its number of partitions.
type Shape = (Filter, Option<NonZeroU32>);

/// What a member knows of its group before it has the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    /// Nothing: the group may have to be begun.
    Unknown,
    /// This member has just begun it at the first record of the log.
    New,
    /// It was there. If it is gone, somebody has deleted it, and a new one would process everything again.
    Old,
}

impl Joining {
    /// Only records of this producer.
    pub fn producer(mut self, name: impl Into<String>) -> Self {
        self.filter.producer = Some(name.into());
        self
    }

    /// Only records whose key has this prefix.
    pub fn keys(mut self, prefix: impl Into<Bytes>) -> Self {
        self.filter.keys = Some(prefix.into());
        self
    }

    /// Gives the group this filter if it has another one. It goes on at its position: what it has passed with the old
    /// filter, it does not process. Default: [`ConsumerError::OtherFilter`]. A member takes no later change back:
    /// [`ConsumerError::Changed`].
    pub fn change_filter(mut self) -> Self {
        self.may_change = true;
        self
    }

    /// Starts a new group at the end of the log. Default: at the first record. A group with a position always continues
    /// there.
    pub fn from_end(mut self) -> Self {
        self.from_end = true;
        self
    }

    /// How long other members wait if this one dies: 500 ms to an hour. Default: 10 s.
    ///
    /// A task of the same runtime renews the lock. If a call blocks all threads of the runtime for so long, the group
    /// is lost, and the record comes again: use `tokio::task::spawn_blocking`.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// A text about this member, for others to read.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Waits until this member is the active one, and continues at the group's position. It waits on through any
    /// outage.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`].
    pub async fn join(self) -> Result<Consumer, ConsumerError> {
        let group = Group { name: self.group.clone(), ..Group::default() };
        // Who would wait for the active member in vain hears it at once. If nobody answers, the lock waits.
        let before = self.client.kv().get(group.key()).await.ok().flatten();
        if let Some(there) = &before {
            self.fits(&Group::of(there)?, None)?;
        }
        let age = if before.is_some() { Age::Old } else { Age::Unknown };
        loop {
            let lock = self.lock(&group).guard(Scope::Producer(group.own())).acquire().await?;
            let joined = tokio::select! {
                biased;
                // Another member may have worked while this one was away.
                () = lock.lost() => continue,
                joined = self.clone().activate(lock, None, age) => joined,
            };
            match joined {
                Err(error) if error.is_outage() => {}
                joined => return joined,
            }
        }
    }

    /// The lock of a group.
    pub(crate) fn lock(&self, group: &Group) -> Locking {
        self.client.lock(group.own()).ttl(self.ttl).value(self.value.clone())
    }

    /// Whether a group can go on in this way.
    pub(crate) fn fits(&self, known: &Group, partitions: Option<NonZeroU32>) -> Result<(), ConsumerError> {
        if known.filter.partition != self.filter.partition {
            return Err(ConsumerError::Taken(known.name.clone()));
        }
        if !self.may_change && known.filter != self.filter {
            return Err(ConsumerError::OtherFilter(known.filter.clone()));
        }
        let is_changed = self.is_changed(known);
        if is_changed && (&known.filter, known.partitions) != (&self.filter, partitions) {
            return Err(ConsumerError::Changed);
        }
        match known.partitions == partitions {
            true => Ok(()),
            false => Err(ConsumerError::Divided(known.partitions)),
        }
    }

    /// Whether the group had another shape when this member has seen it first, or has joined it.
    pub(crate) fn is_changed(&self, known: &Group) -> bool {
        let shape = (known.filter.clone(), known.partitions);
        *self.seen.lock().expect("nothing panics while it is held").get_or_insert(shape.clone()) != shape
    }

    /// Notes that the group has the shape that this member wants.
    pub(crate) fn has_joined(&self, partitions: Option<NonZeroU32>) {
        *self.seen.lock().expect("nothing panics while it is held") = Some((self.filter.clone(), partitions));
    }

    /// Makes the holder of the group's lock its active member.
    pub(crate) async fn activate(
        self,
        lock: Lock,
        revoked: Option<watch::Receiver<bool>>,
        age: Age,
    ) -> Result<Consumer, ConsumerError> {
        let new = Group { name: self.group.clone(), filter: self.filter.clone(), ..Group::default() };
        let (client, kv) = (self.client.clone(), lock.kv());
        let (there, state) = tokio::try_join!(kv.get(new.key()), kv.get(new.state_key()))?;
        let known = there.as_ref().map(Group::of).transpose()?;
        known.as_ref().map_or(Ok(()), |known| self.fits(known, None))?;
        if known.is_none() && age != Age::Unknown {
            // Somebody has deleted the group, or divided it anew. The lock has guarded its producer once more.
            client.unguard(Scope::Producer(new.own())).await?;
            return Err(ConsumerError::Superseded);
        }
        let writer = client.producer(new.own()).open().await?;
        let is_new = known.as_ref().map_or(!self.from_end, |known| age == Age::New && known.is_placed);
        let position = match &known {
            Some(known) if known.filter == new.filter => None,
            Some(known) => Some(known.position),
            // The first member sets the position, so a later `from_end` has no effect.
            None => Some(client.end().await.map(|log| if self.from_end { log.end } else { log.first })?),
        };
        let mut lag = match position {
            Some(position) => place(&client, &lock, known.as_ref(), (&new, position), is_new).await?,
            None => client.lag(&new).await?,
        };
        self.has_joined(None);
        let missed = client.missed(std::slice::from_ref(&lag)).await?[0];
        if missed > 0 && is_new {
            lag = place(&client, &lock, Some(&lag.group), (&new, lag.first), is_new).await?;
        } else if missed > 0 {
            return Err(ConsumerError::trimmed(&lag, missed));
        }
        // The log has nothing for the group before that.
        let from = if is_new && !lag.is_counted { lag.first } else { lag.open.max(lag.first) };
        let tail = client.tail_filtered(from.max(lag.group.position), new.filter).await?;
        let mut consumer = Consumer {
            client,
            lock,
            revoked,
            writer,
            tail,
            overtaken: None,
            group: lag.group,
            since: lag.since,
            descent: Descent::default(),
            taken: VecDeque::new(),
            state: state.and_then(|state| state.value),
            next_state: None,
            retried: Vec::new(),
        };
        if consumer.group.fault.is_some() && lag.records == 0 {
            // No record could show that the group works again.
            consumer.write(Group { fault: None, ..consumer.group.clone() }, Vec::new(), &[]).await?;
        }
        Ok(consumer)
    }
}

/// Puts a group at a position, if it is as `known`, and counts its records.
async fn place(
    client: &Client,
    lock: &Lock,
    known: Option<&Group>,
    (group, position): (&Group, Offset),
    is_new: bool,
) -> Result<Lag, ConsumerError> {
    let absent = Compare::Version(Keys::One(group.key()), Relation::Equal, 0);
    let put = Step::put(group.key(), group.placed(position, client.wall_clock_ms()).value());
    let place = Transaction::new().when(known.map_or(absent, Group::unmoved)).then(put);
    if lock.kv().transact(place).await?.unmet.is_some() {
        return Err(ConsumerError::Superseded);
    }
    let mut lag = [client.lag(group).await?];
    client.count_lags(&mut lag, if is_new { Counting::New } else { Counting::Briefly }).await?;
    let [lag] = lag;
    Ok(lag)
}

/// Where a member goes on that was overtaken by a trim at the offset `read`, if it has missed nothing. It has seen so
/// many of the records that its group counts as passed.
async fn resume(client: Client, group: Group, read: Offset, seen: u64) -> Result<Offset, ConsumerError> {
    let mut lag = client.lag(&group).await?;
    let passed = lag.group.passed.earlier + lag.group.passed.later;
    (lag.records, lag.open) = ((lag.records + passed).saturating_sub(seen), lag.open.max(read));
    match client.missed(std::slice::from_ref(&lag)).await?[0] {
        0 => Ok(lag.first),
        missed => Err(ConsumerError::trimmed(&lag, missed)),
    }
}

/// The beginning of a text, with a mark if it was longer than so many bytes.
fn shortened(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
    text
}

/// The active member of a group.
///
/// ```no_run
/// use sequor_client::Record;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut orders = client.consumer("billing").producer("orders").join().await?;
/// let mut number = match orders.state() {
///     Some(state) => std::str::from_utf8(state)?.parse()?,
///     None => 1,
/// };
/// loop {
///     let mut invoices = Vec::new();
///     for order in orders.next_batch(500).await? {
///         invoices.push(Record::new(format!("invoice {number} for {:?}", order.text())));
///         number += 1;
///     }
///     orders.set_state(number.to_string());
///     // The invoices are in the log, their numbers are used, and the orders are processed: all of it, or nothing.
///     orders.commit(invoices).await?;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    client: Client,
    lock: Lock,
    /// Whether another member is to have this partition.
    revoked: Option<watch::Receiver<bool>>,
    writer: Producer,
    tail: Tail,
    /// Finds out where the tail goes on, after a trim has overtaken it. A task, so that `next` stays cancel safe.
    overtaken: Option<JoinHandle<Result<Offset, ConsumerError>>>,
    /// The group as this member left it.
    group: Group,
    /// See [`Lag::since`].
    since: Offset,
    descent: Descent,
    /// The records that were taken and not committed.
    taken: VecDeque<Offset>,
    state: Option<Bytes>,
    /// The state that the next commit writes.
    next_state: Option<Bytes>,
    /// The records that are tried again, in their order. Commits are for these, and not for those of the tail.
    retried: Vec<TailRecord>,
}

impl Consumer {
    /// Waits for the next record, without a limit. Cancel safe. The group skips its own results, and what other groups
    /// have made of them.
    ///
    /// # Errors
    ///
    /// [`ConsumerError::Tail`]; [`ConsumerError::Trimmed`]; [`ConsumerError::Superseded`] once this member has lost
    /// its lock.
    pub async fn next(&mut self) -> Result<TailRecord, ConsumerError> {
        loop {
            if let Some(record) = self.next_before(Offset(u64::MAX)).await? {
                return Ok(record);
            }
        }
    }

    /// Waits for the next record, and adds those that have come with it: `max` at most, and at least one. Commit them
    /// together, for a commit takes much longer than a record. Cancel safe.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::next`].
    pub async fn next_batch(&mut self, max: usize) -> Result<Vec<TailRecord>, ConsumerError> {
        let mut batch = vec![self.next().await?];
        while batch.len() < max
            && let Some(next) = self.next().now_or_never()
        {
            batch.push(next?);
        }
        Ok(batch)
    }

    /// As [`Consumer::next`]. None if there is no further record for the group before the offset `end`.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::next`].
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, ConsumerError> {
        loop {
            if let Some(overtaken) = &mut self.overtaken {
                let from = overtaken.await.unwrap_or(Err(TailError::Closed.into()));
                // If this call ends before it has another tail, the next one gets the same answer.
                self.overtaken = Some(self.client.config().spawn(std::future::ready(from.clone())));
                self.tail = self.client.tail_filtered(from?, self.group.filter.clone()).await?;
                self.overtaken = None;
            }
            let lease = self.lock.lease();
            let is_idle = self.descent.is_empty() && self.retried.is_empty();
            if !lease.lives().await || (is_idle && self.is_revoked()) {
                return Err(ConsumerError::Superseded);
            }
            let revoked = async {
                match &mut self.revoked {
                    Some(revoked) if is_idle => _ = revoked.wait_for(|is_revoked| *is_revoked).await,
                    _ => pending().await,
                }
            };
            let next = {
                let (mut next, mut revoked) = (pin!(self.tail.next_before(end)), pin!(revoked));
                // This process may have been frozen since the last look. A record that is taken has to be returned, so
                // this looks first.
                poll_fn(|context| {
                    if lease.left().is_zero() || revoked.as_mut().poll(context).is_ready() {
                        return Poll::Ready(None);
                    }
                    next.as_mut().poll(context).map(Some)
                })
                .await
            };
            let Some(next) = next else { continue };
            if next.as_ref().is_err_and(|error| error.trimmed_before().is_some()) {
                let seen = self.group.passed.earlier + self.group.passed.later + self.taken.len() as u64;
                let resume = resume(self.client.clone(), self.group.clone(), self.read(), seen);
                self.overtaken = Some(self.client.config().spawn(resume));
                continue;
            }
            let Some(record) = next? else { return Ok(None) };
            let groups = descent::groups(&record.record);
            if !groups.contains(self.group.family().as_bytes()) && record.offset >= self.group.position {
                self.descent.note(record.offset, groups);
                self.taken.push_back(record.offset);
                return Ok(Some(record));
            }
        }
    }

    /// Whether another member is to have this partition. Commit what you have, and leave: when nothing is left to
    /// commit, [`Consumer::next`] ends with [`ConsumerError::Superseded`].
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        // Without its `Partitions` nobody could tell any more.
        let is_revoked =
            |revoked: &watch::Receiver<bool>| *revoked.borrow() || revoked.has_changed().is_err();
        self.revoked.as_ref().is_some_and(is_revoked)
    }

    /// The next record that the group had set aside and has to process again ([`Client::retry`]). Until all that
    /// this has returned is committed, commits belong to these records alone.
    ///
    /// # Errors
    ///
    /// [`ConsumerError::Kv`].
    pub async fn next_retried(&mut self) -> Result<Option<TailRecord>, ConsumerError> {
        let from = self.retried.last().map_or(Offset(0), |last| last.offset.plus(1));
        let next = first_retried(self.lock.kv(), &self.group.name, from).await?;
        self.retried.extend(next.clone());
        Ok(next)
    }

    /// Whether [`Consumer::next_retried`] has a record.
    ///
    /// # Errors
    ///
    /// [`ConsumerError::Kv`].
    pub async fn has_retried(&self) -> Result<bool, ConsumerError> {
        Ok(first_retried(self.lock.kv(), &self.group.name, Offset(0)).await?.is_some())
    }

    /// The group as this member left it: its name, its position, and how often its first record has failed.
    #[must_use]
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// How far the member has read the log, including the records that it skipped.
    #[must_use]
    pub fn read(&self) -> Offset {
        self.tail.position()
    }

    /// The lock that makes this member the active one.
    #[must_use]
    pub fn lock(&self) -> &Lock {
        &self.lock
    }

    /// What the group's program wanted to know when it goes on. It always matches the position. None if nobody has set
    /// it.
    #[must_use]
    pub fn state(&self) -> Option<&Bytes> {
        self.next_state.as_ref().or(self.state.as_ref())
    }

    /// Sets the state. The next commit writes it, in the same transaction as results and position. If that commit
    /// fails, the state is as before.
    pub fn set_state(&mut self, state: impl Into<Bytes>) {
        self.next_state = Some(state.into());
    }

    /// Commits all records that [`Consumer::next`] has returned, and appends the results, in one transaction.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`]. After any error, join again. After [`ConsumerError::TooLarge`] and
    /// [`ConsumerError::Record`], [`Consumer::rewind`] is enough.
    pub async fn commit(&mut self, results: impl IntoIterator<Item = Record>) -> Result<(), ConsumerError> {
        self.commit_up_to(self.read(), results).await
    }

    /// Commits the records before an offset, and appends the results, in one transaction.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::commit`].
    pub async fn commit_up_to(
        &mut self,
        end: Offset,
        results: impl IntoIterator<Item = Record>,
    ) -> Result<(), ConsumerError> {
        self.commit_each([(end, results)]).await
    }

    /// Does several commits in one transaction. Each has the offset before which its records lie, and their results.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::commit`].
    pub async fn commit_each<R: IntoIterator<Item = Record>>(
        &mut self,
        commits: impl IntoIterator<Item = (Offset, R)>,
    ) -> Result<(), ConsumerError> {
        let (mut position, mut all, mut retried) = (self.group.position, Vec::new(), 0);
        for (end, results) in commits {
            let mut groups = if self.retried.is_empty() {
                self.descent.common(std::mem::replace(&mut position, end), end)
            } else {
                let these = self.retried[retried..].iter().take_while(|record| record.offset < end);
                let each: Vec<_> = these.map(|record| descent::groups(&record.record)).collect();
                retried += each.len();
                each.into_iter().reduce(|common, groups| &common & &groups).unwrap_or_default()
            };
            groups.insert(self.group.family().to_owned().into());
            all.extend(results.into_iter().map(|result| descent::naming(result, &groups)));
        }
        let forget = |record: &TailRecord| forgetting(&self.group.name, record.offset);
        let mut steps: Vec<_> = self.retried[..retried].iter().flat_map(forget).collect();
        let state = self.next_state.take();
        steps.extend(state.clone().map(|state| Step::put(self.group.state_key(), state)));
        let mut group = self.moved(position);
        if retried > 0 {
            group.aside_in_a_row = 0;
        }
        if self.group.failures > 0 && group.failures == 0 {
            // A member may have died while it set the record aside.
            steps.push(forgetting_rests(&group.name, self.group.position));
        }
        self.write(group, steps, &all).await?;
        self.retried.drain(..retried);
        self.state = state.or(self.state.take());
        Ok(())
    }

    /// Writes the group, if nobody else has moved it, with other steps and records.
    async fn write(
        &mut self,
        group: Group,
        steps: Vec<Step>,
        records: &[Record],
    ) -> Result<(), ConsumerError> {
        let group = Group { is_placed: false, moved_ms: self.client.wall_clock_ms(), ..group };
        let write =
            self.lock.transaction().when(self.group.unmoved()).then(Step::put(group.key(), group.value()));
        let alone = write.bytes();
        let mut write = steps.into_iter().fold(write, Transaction::then);
        let kept = write.bytes() - alone;
        let results = records.iter().map(|record| {
            record.key.as_ref().map_or(0, Bytes::len) + record.value.as_ref().map_or(0, Bytes::len)
        });
        let too_large =
            ConsumerError::TooLarge { bytes: kept + results.sum::<usize>(), limit: COMMIT_BYTES_MAX };
        for record in records {
            write = match write.append(record) {
                Ok(write) => write,
                Err(PushError::Record(refusal))
                    if !matches!(refusal, Refusal::TooLarge { what: Field::Records, .. }) =>
                {
                    return Err(PushError::Record(refusal).into());
                }
                Err(_) => return Err(too_large),
            };
        }
        if write.bytes() > COMMIT_BYTES_MAX {
            return Err(too_large);
        }
        match self.writer.transact(write).await {
            Ok(done) if done.unmet.is_none() => {}
            // Somebody has moved the position, joined, or deleted the group with its producer.
            Ok(_)
            | Err(AppendError::Failed(Failure::Refused(
                Refusal::SessionExpired | Refusal::Fenced { .. } | Refusal::Guarded { .. },
            ))) => {
                return Err(ConsumerError::Superseded);
            }
            Err(error) => return Err(error.into()),
        }
        self.descent.forget(group.position);
        self.taken.drain(..self.taken.partition_point(|offset| *offset < group.position));
        self.group = group;
        Ok(())
    }

    /// The group once it has passed the records before an offset. It goes on to the next record that this member has
    /// taken, so a trim up to there is known to do no harm.
    fn moved(&self, end: Offset) -> Group {
        let done = self.taken.partition_point(|offset| *offset < end);
        let earlier = self.taken.partition_point(|offset| *offset < end.min(self.since));
        let position = self.taken.get(done).copied().unwrap_or(end).max(self.group.position);
        let mut group = Group { position, ..self.group.clone() };
        group.passed.earlier += earlier as u64;
        group.passed.later += (done - earlier) as u64;
        // Who passes records that the group skips has not processed its first one.
        if done > 0 { Group { failures: 0, aside_in_a_row: 0, fault: None, ..group } } else { group }
    }

    /// Notes why this member does not get on. `sequor check` and the metrics tell of it until the group has processed a
    /// record.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::commit`].
    pub async fn report(&mut self, fault: impl Into<String>) -> Result<(), ConsumerError> {
        let fault = Some(shortened(fault.into(), FAULT_BYTES_MAX));
        self.write(Group { fault, ..self.moved(self.group.position) }, Vec::new(), &[]).await
    }

    /// Notes that the first record which is not committed could not be processed. Returns how often that has happened,
    /// also to earlier members. A commit begins to count anew.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::commit`].
    pub async fn fail(&mut self) -> Result<u32, ConsumerError> {
        let failures = self.group.failures.saturating_add(1);
        self.write(Group { failures, ..self.moved(self.group.position) }, Vec::new(), &[]).await?;
        Ok(failures)
    }

    /// Commits the records up to this one, and puts it aside with the reason, in one transaction. After
    /// [`Consumer::next_retried`], puts that record aside again. [`Client::set_aside`] lists them.
    ///
    /// # Errors
    ///
    /// As of [`Consumer::commit`].
    pub async fn set_aside(
        &mut self,
        offset: Offset,
        reason: impl Into<String>,
    ) -> Result<(), ConsumerError> {
        let (reason, at_ms) = (shortened(reason.into(), REASON_BYTES_MAX), self.client.wall_clock_ms());
        let (record, group) = match self.retried.iter().find(|retried| retried.offset == offset) {
            Some(retried) => (retried.clone(), self.group.clone()),
            None => {
                let record = self.client.tail(offset).await?.next().await?;
                // After a rewind, this member has not taken it again.
                if let Err(at) = self.taken.binary_search(&offset) {
                    self.taken.insert(at, offset);
                }
                let is_first = self.taken.front() == Some(&offset);
                let aside_in_a_row = if is_first { self.group.aside_in_a_row.saturating_add(1) } else { 1 };
                (record, Group { aside_in_a_row, ..self.moved(offset.plus(1)) })
            }
        };
        let (rest, steps) = SetAside { record, reason, at_ms, is_retried: false }.steps(&self.group.name)?;
        if let Some(rest) = rest {
            self.write(self.group.clone(), vec![rest], &[]).await?;
        }
        self.write(group, steps.into(), &[]).await?;
        self.retried.retain(|retried| retried.offset != offset);
        Ok(())
    }

    /// Goes back to the first record that is not committed, and to the state of the last commit.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`].
    pub async fn rewind(&mut self) -> Result<(), ConsumerError> {
        self.tail = self.client.tail_filtered(self.group.position, self.group.filter.clone()).await?;
        (self.descent, self.next_state, self.retried, self.overtaken) =
            (Descent::default(), None, Vec::new(), None);
        self.taken.clear();
        Ok(())
    }

    /// Whether the group's position is where this member left it. [`Client::seek`] may have moved it.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn is_current(&self) -> Result<bool, KvError> {
        let there = self.lock.kv().get(self.group.key()).await?;
        Ok(there.is_some_and(|there| there.value == Some(self.group.value())))
    }

    /// Leaves the group, so that the next member continues at once.
    ///
    /// # Errors
    ///
    /// [`CallError`]; the next member then continues when the lease has ended.
    pub async fn leave(self) -> Result<(), CallError> {
        self.lock.release().await
    }
}

impl Client {
    /// A consumer group with this name: 1 to 246 bytes, none of them 0. Call [`Joining::join`] to join it.
    pub fn consumer(&self, group: impl Into<String>) -> Joining {
        let (group, ttl) = (group.into(), Duration::from_secs(10));
        Joining {
            client: self.clone(),
            group,
            filter: Filter::default(),
            may_change: false,
            from_end: false,
            ttl,
            value: Bytes::new(),
            seen: Arc::default(),
        }
    }
}
