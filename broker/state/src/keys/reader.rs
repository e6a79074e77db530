//! Reads the keys at a revision: a page of a list, changes for a watcher, or the compares and steps of a transaction.
//!
//! A step sees what the steps before it have done. The reader keeps those changes aside (`own`, `gone`), and the
//! state stays as it is. It charges all work to a [`Budget`], and stops when that is exhausted.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use sequor_protocol::encoding::size_of;
use sequor_protocol::limits::{BULK_DELETIONS_MAX, KV_BYTES_MAX, LEASE_KEYS_BYTES_MAX, TRANSACTION_RESULTS_BYTES_MAX, TRANSACTION_STEPS_MAX};
use sequor_protocol::{Changed, Compare, Field, KeyValue, Keys, Limited, Offset, ProducerId, Query, Refusal, Relation, Revision, Scope, Selection, Step, StepResult, Unmet};

use super::budget::{Budget, PAGE_STEPS_MAX};
use super::commit::Commit;
use super::guards::token_after;
use super::key_ranges::KeyRanges;
use super::kv::merged::{Merged, Source as Sorted};
use super::kv::version::{Value, Values, Version};
use super::kv::{DeletedIntervals, Kv, Written, load_of};
use crate::work::BYTES_PER_STEP;

/// Maximum size of an item in a response, beyond its key and value. Bytes.
const ITEM_BYTES: usize = 48;
/// Longest value of a counter: the digits of `u64::MAX`. Bytes.
pub(super) const COUNTER_BYTES_MAX: usize = 20;
/// The steps that it takes to send an item of a response, and the bytes of its value that take one more. The size of
/// a response limits them, so only the event loop counts them.
const STEPS_PER_ITEM: usize = 4;
const BYTES_SENT_PER_STEP: usize = 64;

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

impl Found<'_> {
    fn value_bytes(&self) -> usize {
        match &self.value {
            Source::Own(value) => value.len(),
            Source::State(value) => value.bytes(),
        }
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
    budget: Budget<'a>,
    /// Single keys that earlier steps have written or deleted.
    own: BTreeMap<Bytes, Option<Found<'a>>>,
    /// Ranges of keys that earlier steps have deleted. None of them holds a key that the transaction writes.
    gone: KeyRanges,
    written: Vec<Written>,
    guards: Vec<(Scope, Option<ProducerId>)>,
    put: Vec<u8>,
    /// For each lease, the size of the keys that the steps attach to it. Bytes.
    attached: BTreeMap<ProducerId, usize>,
}

impl<'a> Reader<'a> {
    /// Reads one page at a revision, which must be readable.
    pub fn of_page(kv: &'a Kv, at: Revision, values: &'a dyn Values) -> Self {
        Self { budget: Budget::new(PAGE_STEPS_MAX, values), ..Self::new(kv, at, values) }
    }

    pub(crate) fn new(kv: &'a Kv, at: Revision, values: &'a dyn Values) -> Self {
        Self {
            kv,
            at,
            values,
            room: KV_BYTES_MAX,
            budget: Budget::new(TRANSACTION_STEPS_MAX, values),
            own: BTreeMap::new(),
            gone: KeyRanges::default(),
            written: Vec::new(),
            guards: Vec::new(),
            put: Vec::new(),
            attached: BTreeMap::new(),
        }
    }

    /// Charges for finding a key in the history.
    pub fn charge_old_read(&self, key: &[u8]) {
        self.budget.charge_old_read(key.len(), self.kv.pending_bulk_deletions());
    }

    /// Charges for finding a key at the reader's revision.
    fn charge_read(&self, key: &[u8]) {
        if self.at == self.kv.revision() {
            self.budget.charge_read(key.len());
        } else {
            self.charge_old_read(key);
        }
    }

    /// Whether the budget is exhausted. What the reader has found since then is not complete.
    pub fn is_spent(&self) -> bool {
        self.budget.is_exhausted()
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
        self.charge_read(key);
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
        // The list of an old revision merges all pending bulk deletions.
        let sources = if self.at == self.kv.revision() { 1 } else { 1 + self.kv.pending_bulk_deletions() };
        self.budget.charge(sources);
        let state = state.inspect(|(key, _)| self.charge_read(key));
        let state = state.map(|(key, version)| (key, version.map(Found::from)));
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
        let own = self.own.range::<Bytes, _>((Bound::Included(from), until));
        own.inspect(|(key, _)| self.budget.charge_read(key.len()))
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
            self.budget.charge_read(from.len());
            self.budget.charge_count(count);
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

    /// The deletion of a key, as the response shows it. `None` if the response has no room for it.
    pub(crate) fn show_deletion(&mut self, key: &Bytes, at: Revision) -> Option<KeyValue> {
        self.room = self.room.checked_sub(ITEM_BYTES + key.len())?;
        Some(KeyValue { key: key.clone(), value: None, created: at, modified: at, version: 0, lease: None })
    }

    /// A key, as the answer shows it. `None` if the answer has no room for it.
    pub(crate) fn show(
        &mut self,
        key: &Bytes,
        found: &Found<'_>,
        with_value: bool,
    ) -> Result<Option<KeyValue>, Refusal> {
        let value_bytes = if with_value { found.value_bytes() } else { 0 };
        let Some(room) = self.room.checked_sub(ITEM_BYTES + key.len() + value_bytes) else { return Ok(None) };
        self.room = room;
        self.values.looked_at(STEPS_PER_ITEM + value_bytes / BYTES_SENT_PER_STEP);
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

    /// The first condition that does not hold. Returns [`Refusal::TooLarge`] if the budget is exhausted.
    pub(crate) fn first_unmet(&mut self, when: &[Compare], end: Offset) -> Result<Option<Unmet>, Refusal> {
        for (at, compare) in (0..).zip(when) {
            let contradiction = self.contradiction(compare, end)?;
            self.budget.check()?;
            if let Some(found) = contradiction {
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
        if found.value_bytes() != value.len() && matches!(is, Relation::Equal | Relation::NotEqual) {
            return Ok(is == Relation::NotEqual);
        }
        self.budget.charge(found.value_bytes() / BYTES_PER_STEP);
        Ok(is.holds(&self.value(found)?, value))
    }

    /// Carries out the steps of a branch. `unmet` is the part of the response that is known already.
    ///
    /// Returns [`Refusal::TooLarge`] as soon as the budget is exhausted, and [`Refusal::AnswerTooLarge`] as soon as the
    /// results do not fit a response.
    pub(crate) fn take_all(
        &mut self,
        steps: &[Step],
        unmet: Option<&Unmet>,
    ) -> Result<Vec<StepResult>, Refusal> {
        let (mut results, mut bytes) = (Vec::with_capacity(steps.len()), size_of(&unmet));
        for step in steps {
            let result = self.take(step)?;
            self.budget.check()?;
            bytes += size_of(&result);
            if bytes > TRANSACTION_RESULTS_BYTES_MAX {
                return Err(Refusal::AnswerTooLarge {
                    found: bytes as u64,
                    limit: TRANSACTION_RESULTS_BYTES_MAX as u64,
                });
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Checks the limits of what the steps have written, and charges for the work of applying it.
    pub(crate) fn check_writes(&self) -> Result<(), Refusal> {
        self.attached.iter().try_for_each(|(lease, bytes)| self.check_lease_size(*lease, *bytes))?;
        let DeletedIntervals { key_by_key, bulk } = self.kv.deleted_intervals(&self.written);
        for key in self.kv.keys_within(&key_by_key) {
            self.budget.charge_deletion(key.len());
            self.budget.check()?;
        }
        let (found, limit) = (bulk.len() as u64, BULK_DELETIONS_MAX as u64);
        if found > limit {
            return Err(Refusal::TooLarge { what: Field::BulkDeletions, found, limit });
        }
        if found > 0 && found + self.kv.pending_bulk_deletions() as u64 > limit {
            return Err(Refusal::TooMany { of: Limited::BulkDeletions, limit });
        }
        Ok(())
    }

    /// Checks that a lease has room for new keys of this size.
    fn check_lease_size(&self, lease: ProducerId, new_bytes: usize) -> Result<(), Refusal> {
        let mut bytes = self.kv.load_max(lease) + new_bytes;
        if bytes > LEASE_KEYS_BYTES_MAX && self.kv.pending_bulk_deletions() > 0 {
            let keys = self.kv.attached_to(lease, &[]).inspect(|key| self.budget.charge_read(key.len()));
            bytes = keys.map(|key| load_of(&key)).sum::<usize>() + new_bytes;
            self.budget.check()?;
        }
        let (found, limit) = (bytes as u64, LEASE_KEYS_BYTES_MAX as u64);
        if found > limit { Err(Refusal::TooLarge { what: Field::LeaseKeys, found, limit }) } else { Ok(()) }
    }

    /// What the steps have written, as a commit of no client.
    pub(super) fn into_commit(self) -> Commit {
        Commit { guards: self.guards, ..Commit::unasked(self.at, self.written, self.put.into()) }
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
                            self.budget.check()?;
                            return Err(too_large());
                        }
                        (there.items.len() as u64, there.items)
                    }
                    false => (self.count(keys), Vec::new()),
                };
                if count > 0 {
                    match keys {
                        Keys::One(key) => _ = self.own.insert(key.clone(), None),
                        Keys::Between { from, until } => self.gone.add(from, until.as_ref()),
                    }
                    self.written.push(Written::Delete { keys: keys.clone(), count });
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
        if let Some(lease) = lease.filter(|lease| before.is_none_or(|found| found.lease != Some(*lease))) {
            *self.attached.entry(lease).or_default() += load_of(key);
        }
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
