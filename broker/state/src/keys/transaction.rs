//! A decoded transaction, and the reader that carries out its steps. `ops/transact.rs` decides it, and `tokens.rs`
//! checks that its client may write.
//!
//! A step sees what the steps before it have done. The reader keeps those changes aside (`own`, `gone`), and the
//! state stays as it is.
//!
//! The leader sends no heartbeat while it evaluates a request. So the reader counts what it looks at. A list ends early
//! then, and says where it goes on. A transaction is refused.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Bound;

use bytes::Bytes;
use sequor_client::protocol::batch::Batch;
use sequor_client::protocol::limits::KV_BYTES_MAX;
use sequor_client::protocol::{
    Branch, Changed, Compare, Epoch, Field, IdempotencyKey, KeyValue, Keys, Offset, ProducerId, Query,
    Refusal, Relation, Response, Revision, Scope, Selection, Sequence, Step, StepResult, Transact,
    Transacted, Unmet,
};
use xxhash_rust::xxh3::xxh3_128;

use super::commit::{Commit, Outcome};
use super::guards::token_after;
use super::key_ranges::KeyRanges;
use super::kv::merged::{Merged, Source as Sorted};
use super::kv::version::{Place, Value, Version};
use super::kv::{Kv, Written};
use crate::effect::{readable, u64_at};

/// Size of an answer beyond its items, and of an item beyond its key and value. Bytes.
const ITEM_BYTES: usize = 48;
/// Maximum size of a written key in the log, beyond what the client sent. Bytes.
const WRITTEN_BYTES: usize = 24;
/// Longest value of a counter: the digits of `u64::MAX`. Bytes.
const COUNTER_BYTES_MAX: usize = 20;
/// Longest number of a lease in the log. Bytes.
const LEASE_BYTES_MAX: usize = 10;
/// Keys that a transaction may look at, deleted ones included. To count the keys of an interval is 64 times cheaper
/// than to look at them. Count.
const LOOKS_MAX: usize = 1 << 18;
/// How often somebody looks who wants a key as it was at an old revision. Count.
const LOOKS_PER_OLD: usize = 8;
/// What it takes to delete a key of an interval, in looks, unless the interval has so many that the view moves them as
/// a whole. Count.
const LOOKS_PER_DELETED: usize = 16;
/// Keys that one page of a list may look at. Count.
const PAGE_LOOKS_MAX: usize = 1 << 15;
/// What it takes to show a key in an answer, in looks. Count.
const LOOKS_PER_ITEM: usize = 4;
/// Bytes of a value that cost as much to show as a key to look at. Bytes.
const BYTES_PER_LOOK: usize = 64;
/// Keys in an interval that cost as much to count as one to look at. Count.
const KEYS_PER_LOOK: usize = 64;

/// Values that lie in the log.
pub trait Values: Debug {
    /// The value at this place.
    ///
    /// # Errors
    /// [`Refusal::LogUnreadable`]: the broker must stop.
    fn value(&self, place: Place) -> Result<Bytes, Refusal>;

    /// Hears of so many keys that somebody has looked at.
    fn looked_at(&self, _keys: usize) {}
}

/// None of them.
impl Values for () {
    fn value(&self, _: Place) -> Result<Bytes, Refusal> {
        Err(Refusal::Unavailable)
    }
}

/// The data of all entries of a log, for a caller that has them in memory. The first item is empty.
impl Values for Vec<Bytes> {
    fn value(&self, Place { index, at, bytes, .. }: Place) -> Result<Bytes, Refusal> {
        Ok(self[index as usize].slice(at as usize..(at + bytes) as usize))
    }
}

/// A decoded transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The request.
    pub asked: Transact,
    /// The records that the branches append.
    then: Option<Batch>,
    otherwise: Option<Batch>,
    /// Digest of everything that decides what the transaction does.
    pub(crate) digest: [u8; 16],
    /// Maximum size of the transaction in an entry. Bytes.
    pub(crate) bytes_max: usize,
}

impl Transaction {
    /// Decodes a transaction.
    ///
    /// # Errors
    /// What is wrong with the transaction in any state.
    pub(crate) fn read(asked: Transact) -> Result<Self, Refusal> {
        let batch = |branch: &Branch| branch.batch.clone().map(|batch| read_batch(batch, &asked)).transpose();
        let (then, otherwise) = (batch(&asked.then)?, batch(&asked.otherwise)?);
        let records = then.iter().chain(&otherwise).map(Batch::count).max().unwrap_or_default();
        let is_of_nobody =
            (asked.producer, asked.epoch, asked.first) == (ProducerId(0), Epoch(0), Sequence(0));
        if asked.count != records.saturating_add(1) || asked.once.is_some() && (records > 0 || !is_of_nobody)
        {
            return Err(Refusal::Malformed { what: Field::Transaction });
        }
        let steps = asked.then.steps.len().max(asked.otherwise.steps.len());
        let content = (&asked.when, &asked.then, &asked.otherwise);
        let bytes = sequor_client::protocol::encoding::size_of(&content);
        let taken_over = asked.then.steps.iter().chain(&asked.otherwise.steps).map(|step| match step {
            Step::Add { .. } => COUNTER_BYTES_MAX + LEASE_BYTES_MAX,
            Step::Put { keeps_lease: true, .. } => LEASE_BYTES_MAX,
            _ => 0,
        });
        let bytes_max = bytes + taken_over.sum::<usize>() + WRITTEN_BYTES * (steps + 4) + 80;
        if bytes_max > KV_BYTES_MAX {
            let (found, limit) = (bytes_max as u64, KV_BYTES_MAX as u64);
            return Err(Refusal::TooLarge { what: Field::Transaction, found, limit });
        }
        let content = postcard::to_extend(&content, Vec::with_capacity(bytes)).expect("it came as such");
        Ok(Self { digest: xxh3_128(&content).to_le_bytes(), asked, then, otherwise, bytes_max })
    }

    /// The producer whose requests are decided in order with this one. One without a producer has a number of its own,
    /// which no producer can have.
    pub fn line(&self) -> ProducerId {
        match self.asked.once {
            Some(IdempotencyKey { id, .. }) => ProducerId(u64_at(&id, 0) | 1 << 63),
            None => self.asked.producer,
        }
    }

    pub(crate) fn end(&self) -> Sequence {
        self.asked.first.plus(self.asked.count.into())
    }

    /// The branch that is taken if all conditions hold, or the other one; and its records.
    pub(crate) fn branch(&self, holds: bool) -> (&Branch, Option<&Batch>) {
        match holds {
            true => (&self.asked.then, self.then.as_ref()),
            false => (&self.asked.otherwise, self.otherwise.as_ref()),
        }
    }

    /// What the log holds of this transaction, after the reader has carried it out with this answer.
    pub(crate) fn commit(&self, reader: Reader<'_>, answer: &Transacted) -> Commit {
        let (asked, (_, batch)) = (&self.asked, self.branch(answer.unmet.is_none()));
        let number = answer.results.iter().find_map(|result| match result {
            StepResult::Deleted { count: number, .. } | StepResult::Added { sum: number } => Some(*number),
            _ => None,
        });
        Commit {
            producer: asked.producer,
            epoch: asked.epoch,
            first: asked.first,
            count: asked.count - batch.map_or(0, Batch::count),
            settled: asked.settled,
            once: asked.once,
            digest: self.digest,
            at: reader.at,
            unmet: answer.unmet.as_ref().map(|unmet| unmet.compare),
            number: number.unwrap_or_default(),
            written: reader.written,
            guards: reader.guards,
            values: reader.put.into(),
            values_at: 0,
        }
    }

    /// The answer to a repetition, without a look at any key. `end` is where the log ended before the transaction.
    pub(crate) fn recall(&self, Outcome { at, unmet, writes, number }: Outcome, end: Offset) -> Response {
        let ((branch, batch), mut number) = (self.branch(unmet.is_none()), Some(number));
        let mut result = |step: &Step| match step {
            Step::Put { previous: false, .. } => Some(StepResult::Put { previous: None }),
            Step::Delete { previous, .. } => {
                let count = number.take().filter(|_| !previous)?;
                Some(StepResult::Deleted { count, previous: Vec::new() })
            }
            Step::Add { .. } => Some(StepResult::Added { sum: number.take()? }),
            Step::Guard { .. } => Some(StepResult::Guarded { token: token_after(at) }),
            Step::Unguard(_) => Some(StepResult::Unguarded),
            Step::Put { .. } | Step::Get(_) => None,
        };
        Response::Transacted(Transacted {
            unmet: unmet.map(|compare| Unmet { compare, found: None }),
            results: branch.steps.iter().map(|step| result(step).unwrap_or(StepResult::Forgotten)).collect(),
            revision: at.plus(writes.into()),
            offset: batch.map(|_| end),
            end: end.plus(batch.map_or(0, Batch::count).into()),
            duplicate: true,
        })
    }
}

/// Reads a batch of a transaction. The batch must have the last of the transaction's sequence numbers.
fn read_batch(batch: Bytes, asked: &Transact) -> Result<Batch, Refusal> {
    let batch = readable(batch)?;
    let end = asked.first.plus(asked.count.into());
    let is_its =
        (batch.producer(), batch.epoch(), batch.end_sequence()) == (asked.producer, asked.epoch, end);
    if is_its && batch.first_sequence() > asked.first {
        return Ok(batch);
    }
    Err(Refusal::Malformed { what: Field::Transaction })
}

/// The version of a key, from the state or from an earlier step.
#[derive(Clone, Debug)]
pub(crate) struct Found<'a> {
    created: Revision,
    modified: Revision,
    version: u64,
    value: Source<'a>,
    lease: Option<ProducerId>,
}

#[derive(Clone, Debug)]
enum Source<'a> {
    State(Value<'a>),
    Own(Bytes),
}

impl<'a> From<Version<'a>> for Found<'a> {
    fn from(Version { created, modified, version, value, lease, .. }: Version<'a>) -> Self {
        Self { created, modified, version, value: Source::State(value), lease }
    }
}

/// Reads the view at a revision, with the changes that a transaction has made on top of it.
#[derive(Debug)]
pub struct Reader<'a> {
    kv: &'a Kv,
    at: Revision,
    values: &'a dyn Values,
    /// Room that is left in the answer. Bytes.
    room: usize,
    /// Keys that it has looked at, and how many it may look at. Count.
    looks: Cell<usize>,
    looks_max: usize,
    /// Single keys that earlier steps have written or deleted.
    own: BTreeMap<Bytes, Option<Found<'a>>>,
    /// Ranges of keys that earlier steps have deleted. None of them holds a key that the transaction writes.
    gone: KeyRanges,
    written: Vec<Written>,
    guards: Vec<(Scope, Option<ProducerId>)>,
    put: Vec<u8>,
}

impl<'a> Reader<'a> {
    /// Reads one page at a revision, which must be readable.
    pub fn of_page(kv: &'a Kv, at: Revision, values: &'a dyn Values) -> Self {
        Self { looks_max: PAGE_LOOKS_MAX, ..Self::new(kv, at, values) }
    }

    pub(crate) fn new(kv: &'a Kv, at: Revision, values: &'a dyn Values) -> Self {
        Self {
            kv,
            at,
            values,
            room: KV_BYTES_MAX,
            looks: Cell::default(),
            looks_max: LOOKS_MAX,
            own: BTreeMap::new(),
            gone: KeyRanges::default(),
            written: Vec::new(),
            guards: Vec::new(),
            put: Vec::new(),
        }
    }

    /// Notes that somebody looks at so many keys for this reader.
    pub fn look(&self, keys: usize) {
        self.looks.set(self.looks.get() + keys);
        self.values.looked_at(keys);
    }

    /// Whether it has looked at more than it may. What it has found since is not complete.
    pub fn is_spent(&self) -> bool {
        self.looks.get() > self.looks_max
    }

    /// Limits the answer to this size, if that is less than now. Bytes.
    pub fn with_room(mut self, bytes: usize) -> Self {
        self.room = self.room.min(bytes);
        self
    }

    /// The keys that a query selects.
    pub fn into_selection(mut self, query: &Query) -> Result<Selection, Refusal> {
        self.select(query)
    }

    /// A change, with the version before it if the watcher wants that. `None` if the answer has no room for them. The
    /// first change may fill a whole message.
    pub fn tell(
        &mut self,
        (now, before): (KeyValue, Revision),
        with_previous: bool,
        is_first: bool,
    ) -> Option<Changed> {
        let item = |value_bytes| ITEM_BYTES + now.key.len() + value_bytes;
        let is_remembered = with_previous && before >= self.kv.oldest();
        let previous = is_remembered.then(|| self.kv.get(&now.key, before)).flatten();
        let now_bytes = item(now.value.as_ref().map_or(0, Bytes::len));
        let bytes = now_bytes + previous.map_or(0, |previous| item(previous.value.bytes()));
        if bytes > self.room && !is_first {
            return None;
        }
        let left = self.room.saturating_sub(bytes);
        if is_first {
            self.room = KV_BYTES_MAX.saturating_sub(now_bytes);
        }
        // An error is not lost here: the values remember it. If two large values do not fit one message, the version
        // before comes without its value.
        let mut shown =
            |previous: &Found<'_>, with_value| self.show(&now.key, previous, with_value).ok().flatten();
        let previous = previous.map(Found::from);
        let previous =
            previous.and_then(|previous| shown(&previous, true).or_else(|| shown(&previous, false)));
        self.room = left;
        Some(Changed { now, previous })
    }

    /// The version of a key after the earlier steps.
    fn find(&self, key: &Bytes) -> Option<Found<'a>> {
        if let Some(own) = self.own.get(key) {
            return own.clone();
        }
        self.look(1);
        self.kv.get(key, self.at).filter(|_| !self.gone.contains(key)).map(Found::from)
    }

    /// The versions of these keys after the earlier steps, in the order of the keys. `None` stands for something that
    /// it had to look at and that is not there.
    fn all<'b>(&'b self, keys: &'b Keys, descending: bool) -> Sorted<'b, Option<Found<'a>>>
    where
        'a: 'b,
    {
        let (from, until) = match keys {
            Keys::One(key) => {
                return Box::new(self.find(key).map(|found| (key.clone(), Some(found))).into_iter());
            }
            Keys::Between { from, until } => (from, until),
        };
        let state = self.kv.select(keys, self.at, descending);
        let looks = if self.at == self.kv.revision() { 1 } else { LOOKS_PER_OLD };
        let state =
            state.inspect(move |_| self.look(looks)).map(|(key, version)| (key, version.map(Found::from)));
        if self.own.is_empty() && self.gone.is_empty() {
            return Box::new(state);
        }
        let state = state.map(|(key, found)| {
            let is_changed = self.own.contains_key(&key) || self.gone.contains(&key);
            (key, found.filter(|_| !is_changed))
        });
        let own = self.own_within(from, until.as_ref()).map(|(key, found)| (key.clone(), found.clone()));
        let own: Sorted<'b, _> = if descending { Box::new(own.rev()) } else { Box::new(own) };
        Box::new(Merged::new([own, Box::new(state)], descending))
    }

    fn own_within(
        &self,
        from: &Bytes,
        until: Option<&Bytes>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Found<'a>>)> {
        let until = until.map_or(Bound::Unbounded, |until| Bound::Excluded(until.max(from)));
        self.own.range::<Bytes, _>((Bound::Included(from), until)).inspect(|_| self.look(1))
    }

    /// How many of these keys there are after the earlier steps.
    fn count(&self, keys: &Keys) -> u64 {
        let (from, until) = match keys {
            Keys::Between { from, until } if self.at == self.kv.revision() => (from, until.as_ref()),
            _ => {
                let all = self.all(keys, false).take_while(|_| !self.is_spent());
                return all.filter(|(_, found)| found.is_some()).count() as u64;
            }
        };
        let count = |from: &Bytes, until: Option<&Bytes>| {
            let count = self.kv.count(from, until.map(|until| &until[..]));
            self.look(1 + count / KEYS_PER_LOOK);
            count
        };
        let gone: usize = self.gone.within(from, until).map(|(from, until)| count(from, until)).sum();
        let mut found = count(from, until) - gone;
        for (key, own) in self.own_within(from, until) {
            let was_there = self.kv.get(key, self.at).is_some() && !self.gone.contains(key);
            found = found + usize::from(own.is_some()) - usize::from(was_there);
        }
        found as u64
    }

    fn value(&self, found: &Found<'_>) -> Result<Bytes, Refusal> {
        match &found.value {
            Source::Own(value) => Ok(value.clone()),
            Source::State(Value::Here(value)) => Ok(Bytes::copy_from_slice(value)),
            Source::State(Value::There(place)) => self.values.value(*place),
        }
    }

    /// A key, as the answer shows it. `None` if the answer has no room for it.
    pub(crate) fn show(
        &mut self,
        key: &Bytes,
        found: &Found<'_>,
        with_value: bool,
    ) -> Result<Option<KeyValue>, Refusal> {
        let value_bytes = match &found.value {
            _ if !with_value => 0,
            Source::Own(value) => value.len(),
            Source::State(value) => value.bytes(),
        };
        let Some(room) = self.room.checked_sub(ITEM_BYTES + key.len() + value_bytes) else { return Ok(None) };
        self.room = room;
        self.values.looked_at(LOOKS_PER_ITEM + value_bytes / BYTES_PER_LOOK);
        let value = with_value.then(|| self.value(found)).transpose()?;
        let Found { created, modified, version, lease, .. } = *found;
        Ok(Some(KeyValue { key: key.clone(), value, created, modified, version, lease }))
    }

    /// The keys that a query selects.
    pub(crate) fn select(&mut self, query: &Query) -> Result<Selection, Refusal> {
        let limit = if query.limit == 0 { usize::MAX } else { query.limit as usize };
        let rest = |next: &Bytes| Some(query.keys.from(next, query.descending));
        let mut selection = Selection::default();
        let (mut chosen, mut bytes) = (Vec::new(), 0);
        for (key, found) in self.all(&query.keys, query.descending) {
            if self.is_spent() {
                selection.rest = rest(&key);
                break;
            }
            let Some(found) = found else { continue };
            // A repetition looks at more than the first time, and has to end at the same key.
            if chosen.len() == limit || bytes > self.room {
                selection.rest = rest(&key);
                break;
            }
            bytes += ITEM_BYTES + key.len();
            chosen.push((key, found));
        }
        for (key, found) in &chosen {
            let Some(item) = self.show(key, found, query.values)? else {
                selection.rest = rest(key);
                break;
            };
            selection.items.push(item);
        }
        // At an old revision, it has to look at each key, and may not have come to the end.
        let count = query.count.then(|| self.count(&query.keys));
        selection.count = count.filter(|_| self.at == self.kv.revision() || !self.is_spent());
        Ok(selection)
    }

    /// The first condition that does not hold.
    pub(crate) fn first_unmet(&mut self, when: &[Compare], end: Offset) -> Result<Option<Unmet>, Refusal> {
        for (at, compare) in (0..).zip(when) {
            if let Some(found) = self.contradiction(compare, end)? {
                return Ok(Some(Unmet { compare: at, found }));
            }
        }
        Ok(None)
    }

    /// Whether a condition fails: `Some` if it does, with the key that contradicts it, if there is one.
    fn contradiction(&mut self, compare: &Compare, end: Offset) -> Result<Option<Option<KeyValue>>, Refusal> {
        let Some(keys) = compare.keys() else {
            let Compare::End(is, expected) = compare else { unreachable!("all others speak of keys") };
            return Ok((!is.holds(&end, expected)).then_some(None));
        };
        let mut is_empty = true;
        let mut wrong = None;
        for (key, found) in self.all(keys, false).take_while(|_| !self.is_spent()) {
            let Some(found) = found else { continue };
            is_empty = false;
            let holds = match compare {
                Compare::Value(_, is, value) => self.holds(&found, *is, value)?,
                Compare::Version(_, is, version) => is.holds(&found.version, version),
                Compare::Created(_, is, revision) => is.holds(&found.created, revision),
                Compare::Modified(_, is, revision) => is.holds(&found.modified, revision),
                Compare::Lease(_, is, lease) => is.holds(&found.lease.unwrap_or_default(), lease),
                Compare::End(..) => unreachable!("it speaks of no key"),
            };
            if !holds {
                wrong = Some((key, found));
                break;
            }
        }
        if let Some((key, found)) = wrong {
            // If the answer has no room for the value, it shows the key without it. The client can read the value.
            let shown = match self.show(&key, &found, true)? {
                None => self.show(&key, &found, false)?,
                shown => shown,
            };
            return Ok(Some(shown));
        }
        let holds = !is_empty
            || match compare {
                Compare::Value(..) | Compare::End(..) => false,
                Compare::Version(_, is, version) => is.holds(&0, version),
                Compare::Created(_, is, revision) | Compare::Modified(_, is, revision) => {
                    is.holds(&Revision(0), revision)
                }
                Compare::Lease(_, is, lease) => is.holds(&ProducerId(0), lease),
            };
        Ok((!holds).then_some(None))
    }

    fn holds(&self, found: &Found<'_>, is: Relation, value: &Bytes) -> Result<bool, Refusal> {
        // Most unequal values differ in length. Then there is no need to read the value.
        if let Source::State(there) = &found.value
            && there.bytes() != value.len()
            && matches!(is, Relation::Equal | Relation::NotEqual)
        {
            return Ok(is == Relation::NotEqual);
        }
        Ok(is.holds(&self.value(found)?, value))
    }

    /// Carries out the steps of a branch. They are refused if the reader is spent after them.
    pub(crate) fn take_all(&mut self, steps: &[Step]) -> Result<Vec<StepResult>, Refusal> {
        let mut results = Vec::with_capacity(steps.len());
        steps.iter().try_for_each(|step| self.take(step).map(|result| results.push(result)))?;
        let (found, limit) = (self.looks.get() as u64, LOOKS_MAX as u64);
        if self.is_spent() {
            Err(Refusal::TooLarge { what: Field::Looks, found, limit })
        } else {
            Ok(results)
        }
    }

    /// The revision after the steps so far.
    pub(crate) fn revision_after(&self) -> Revision {
        self.at.plus((!self.written.is_empty()).into())
    }

    /// Carries out a step.
    fn take(&mut self, step: &Step) -> Result<StepResult, Refusal> {
        match step {
            Step::Get(query) => self.select(query).map(StepResult::Got),
            Step::Put { key, value, previous, lease, keeps_lease } => {
                let before = self.find(key);
                let previous = match before.as_ref().filter(|_| *previous) {
                    Some(found) => Some(self.must_show(key, found)?),
                    None => None,
                };
                let kept = before.as_ref().and_then(|found| found.lease).filter(|_| *keeps_lease);
                self.write(key, before.as_ref(), value.clone(), lease.or(kept));
                Ok(StepResult::Put { previous })
            }
            Step::Add { key, by } => {
                let before = self.find(key);
                let found = before.as_ref().map_or(Ok(Some(0)), |found| self.counter(found))?;
                let sum = found.and_then(|found| found.checked_add_signed(*by));
                let sum = sum.ok_or_else(|| Refusal::NoCounter { key: key.clone(), found })?;
                let lease = before.as_ref().and_then(|found| found.lease);
                self.write(key, before.as_ref(), sum.to_string().into(), lease);
                Ok(StepResult::Added { sum })
            }
            Step::Delete { keys, previous } => {
                let (count, previous) = match previous {
                    true => {
                        let there = self.select(&Query::new(keys.clone()))?;
                        if there.rest.is_some() {
                            return Err(too_large());
                        }
                        (there.items.len() as u64, there.items)
                    }
                    false => (self.count(keys), Vec::new()),
                };
                if count > 0 {
                    let written = Written::Delete { keys: keys.clone(), count };
                    match keys {
                        Keys::One(key) => _ = self.own.insert(key.clone(), None),
                        Keys::Between { from, until } => {
                            self.looks.set(self.looks.get() + written.writes() * LOOKS_PER_DELETED);
                            self.gone.add(from, until.as_ref());
                        }
                    }
                    self.written.push(written);
                }
                Ok(StepResult::Deleted { count, previous })
            }
            Step::Guard { scope, lease } => {
                self.guards.push((scope.clone(), Some(*lease)));
                Ok(StepResult::Guarded { token: token_after(self.at) })
            }
            Step::Unguard(scope) => {
                self.guards.push((scope.clone(), None));
                Ok(StepResult::Unguarded)
            }
        }
    }

    /// Gives a key its next version.
    fn write(&mut self, key: &Bytes, before: Option<&Found<'_>>, value: Bytes, lease: Option<ProducerId>) {
        let modified = self.at.plus(1);
        let (created, version) = before.map_or((modified, 1), |found| (found.created, found.version + 1));
        let bytes = u32::try_from(value.len()).expect("a transaction is below 1 MiB");
        self.written.push(Written::Put { key: key.clone(), bytes, created, version, lease });
        self.put.extend_from_slice(&value);
        self.own.insert(
            key.clone(),
            Some(Found { created, modified, version, value: Source::Own(value), lease }),
        );
    }

    /// The value of a counter. `None` if the key is none.
    fn counter(&self, found: &Found<'_>) -> Result<Option<u64>, Refusal> {
        if matches!(&found.value, Source::State(value) if value.bytes() > COUNTER_BYTES_MAX) {
            return Ok(None);
        }
        let digits = self.value(found)?;
        Ok(str::from_utf8(&digits).ok().and_then(|digits| digits.parse().ok()))
    }

    fn must_show(&mut self, key: &Bytes, found: &Found<'_>) -> Result<KeyValue, Refusal> {
        self.show(key, found, true)?.ok_or_else(too_large)
    }
}

/// The answer of a transaction has no room for all that it has to show.
fn too_large() -> Refusal {
    let limit = KV_BYTES_MAX as u64;
    Refusal::TooLarge { what: Field::Transaction, found: limit + 1, limit }
}
