//! Reads keys at a revision: a list page, the events for a watch, or the compares and ops of a transaction.
//!
//! Each op sees the writes of the ops before it. The reader buffers those writes (`buffered_versions`,
//! `deleted_ranges`) and never changes the state. It charges its CPU cost to a `CostBudget`, and stops when the budget
//! is exhausted.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use sequor_protocol::{
    Compare, CompareOp, FailedCompare, FenceScope, InvalidRequestPart, KeyChange, KeyPage, KeyRange,
    KeyRanges, KeyValue, LimitedResourceKind, Op, OpResult, ProducerId, RangeQuery, Rejection, Revision,
    encoding::encoded_size,
    limits::{
        BULK_DELETIONS_MAX, KV_BYTES_MAX, LEASE_KEYS_BYTES_MAX, TRANSACTION_RESULTS_BYTES_MAX,
        TRANSACTION_WORK_UNITS_MAX,
    },
};

use super::{
    evaluated_txn::Commit,
    fences::next_fencing_token,
    kv::{
        DeletedRanges, KeyWrite, KvView, encoded_deletion_bytes_max,
        merge_iter::{KeyIter, MergeIter},
        version_encoding::{KeyVersion, StoredValueRef, ValueReader},
    },
    request_cost_budget::{CostBudget, PAGE_WORK_MAX},
};
use crate::cpu_cost::BYTES_PER_UNIT;

/// Maximum size in bytes of an item in a response, excluding its key and value.
const ITEM_BYTES: usize = 48;
/// Maximum length in bytes of a counter's value: the digits of `u64::MAX`.
pub(super) const COUNTER_BYTES_MAX: usize = 20;
/// CPU work units for sending one item of a response. The cost of sending counts only against the event loop's budget,
/// not the request's, because the response size limit already bounds it.
const UNITS_PER_ITEM: usize = 4;
const BYTES_SENT_PER_UNIT: usize = 64;

/// The version of a key, from the state or from an earlier op of the same transaction.
#[derive(Clone, Debug)]
pub(crate) struct VisibleVersion<'a> {
    create_revision: Revision,
    mod_revision: Revision,
    version: u64,
    value: ValueSource<'a>,
    lease: Option<ProducerId>,
}

#[derive(Clone, Debug)]
enum ValueSource<'a> {
    State(StoredValueRef<'a>),
    Pending(Bytes),
}

impl<'a> From<KeyVersion<'a>> for VisibleVersion<'a> {
    fn from(KeyVersion { create_revision, mod_revision, version, value, lease, .. }: KeyVersion<'a>) -> Self {
        Self { create_revision, mod_revision, version, value: ValueSource::State(value), lease }
    }
}

impl VisibleVersion<'_> {
    fn value_bytes(&self) -> usize {
        match &self.value {
            ValueSource::Pending(value) => value.len(),
            ValueSource::State(value) => value.value_bytes(),
        }
    }
}

/// Reads the key-value view at a revision, overlaid with the pending writes of a transaction.
#[derive(Debug)]
pub struct KvReader<'a> {
    kv: &'a KvView,
    revision: Revision,
    value_reader: &'a dyn ValueReader,
    /// Remaining capacity of the response in bytes.
    remaining_response_bytes: usize,
    budget: CostBudget<'a>,
    /// Single keys that earlier ops have written or deleted.
    buffered_versions: BTreeMap<Bytes, Option<VisibleVersion<'a>>>,
    /// Key ranges that earlier ops have deleted. None of them contains a key that the transaction writes.
    deleted_ranges: KeyRanges,
    key_writes: Vec<KeyWrite>,
    fence_changes: Vec<(FenceScope, Option<ProducerId>)>,
    buffered_values: Vec<u8>,
    /// For each lease, the size in bytes of the keys that the ops attach to it.
    attached_bytes_by_lease: BTreeMap<ProducerId, usize>,
}

impl<'a> KvReader<'a> {
    /// Creates a reader for one list page at a revision, which must be readable.
    pub fn for_page(kv: &'a KvView, at: Revision, values: &'a dyn ValueReader) -> Self {
        Self { budget: CostBudget::new(PAGE_WORK_MAX, values), ..Self::new(kv, at, values) }
    }

    pub(crate) fn new(kv: &'a KvView, at: Revision, value_reader: &'a dyn ValueReader) -> Self {
        Self {
            kv,
            revision: at,
            value_reader,
            remaining_response_bytes: KV_BYTES_MAX,
            budget: CostBudget::new(TRANSACTION_WORK_UNITS_MAX, value_reader),
            buffered_versions: BTreeMap::new(),
            deleted_ranges: KeyRanges::default(),
            key_writes: Vec::new(),
            fence_changes: Vec::new(),
            buffered_values: Vec::new(),
            attached_bytes_by_lease: BTreeMap::new(),
        }
    }

    /// Charges the CPU budget for finding a key in the history.
    pub fn charge_history_read(&self, key: &[u8]) {
        self.budget.charge_history_read(key.len(), self.kv.bulk_deletion_count());
    }

    /// Charges the CPU budget for finding a key at the reader's revision.
    fn charge_read(&self, key: &[u8]) {
        if self.revision == self.kv.revision() {
            self.budget.charge_read(key.len());
        } else {
            self.charge_history_read(key);
        }
    }

    /// Returns whether the request's CPU budget is exhausted. Results produced since then are incomplete.
    pub fn is_budget_exhausted(&self) -> bool {
        self.budget.is_exhausted()
    }

    /// Lowers the size limit of the response to `bytes`. Never raises it.
    pub fn with_response_limit(mut self, bytes: usize) -> Self {
        self.remaining_response_bytes = self.remaining_response_bytes.min(bytes);
        self
    }

    /// Returns the keys that a query selects, and the remaining range if the page is full.
    pub fn into_key_page(mut self, query: &RangeQuery) -> Result<KeyPage, Rejection> {
        self.read_page(query)
    }

    /// Builds the watch event for a change, with the previous version if requested. Returns `None` if the response is
    /// full. The first event always fits, and may fill a whole message.
    pub fn build_watch_event(
        &mut self,
        (now, before): (KeyValue, Revision),
        with_previous: bool,
        is_first: bool,
    ) -> Option<KeyChange> {
        let item = |value_bytes| ITEM_BYTES + now.key.len() + value_bytes;
        let is_retained = with_previous && before >= self.kv.oldest_revision_of_key(&now.key);
        let previous = is_retained.then(|| self.kv.get(&now.key, before)).flatten();
        let now_bytes = item(now.value.as_ref().map_or(0, Bytes::len));
        let bytes = now_bytes + previous.map_or(0, |previous| item(previous.value.value_bytes()));
        if bytes > self.remaining_response_bytes && !is_first {
            return None;
        }

        let left = self.remaining_response_bytes.saturating_sub(bytes);
        if is_first {
            self.remaining_response_bytes = KV_BYTES_MAX.saturating_sub(now_bytes);
        }

        // Ignoring an error is safe here, because `value_reader` records it. If two large values do not fit into one
        // message, the previous version is sent without its value.
        let mut item_for = |previous: &VisibleVersion<'_>, with_value| {
            self.build_item_if_fits(&now.key, previous, with_value).ok().flatten()
        };
        let previous = previous.map(VisibleVersion::from);
        let previous =
            previous.and_then(|previous| item_for(&previous, true).or_else(|| item_for(&previous, false)));
        self.remaining_response_bytes = left;
        Some(KeyChange { current: now, previous })
    }

    /// Returns the version of a key, including the buffered writes of the transaction's earlier ops.
    fn find_version(&self, key: &Bytes) -> Option<VisibleVersion<'a>> {
        if let Some(pending) = self.buffered_versions.get(key) {
            return pending.clone();
        }
        self.charge_read(key);
        self.kv
            .get(key, self.revision)
            .filter(|_| !self.deleted_ranges.contains(key))
            .map(VisibleVersion::from)
    }

    /// Iterates in key order over the versions of `keys`, including the buffered writes of the transaction's earlier
    /// ops. Yields `None` for a key that was scanned but does not exist.
    fn scan<'b>(&'b self, keys: &'b KeyRange, descending: bool) -> KeyIter<'b, Option<VisibleVersion<'a>>>
    where
        'a: 'b,
    {
        let (from, until) = match keys {
            KeyRange::One(key) => {
                return Box::new(self.find_version(key).map(|found| (key.clone(), Some(found))).into_iter());
            }
            KeyRange::Between { from, until } => (from, until),
        };
        let state = self.kv.scan_at_revision(keys, self.revision, descending);

        // A scan at an old revision merges all pending bulk deletions.
        let sources = if self.revision == self.kv.revision() { 1 } else { 1 + self.kv.bulk_deletion_count() };
        self.budget.charge(sources);
        let state = state.inspect(|(key, _)| self.charge_read(key));
        let state = state.map(|(key, version)| (key, version.map(VisibleVersion::from)));
        if self.buffered_versions.is_empty() && self.deleted_ranges.is_empty() {
            return Box::new(state);
        }

        let state = state.map(|(key, found)| {
            let is_changed = self.buffered_versions.contains_key(&key) || self.deleted_ranges.contains(&key);
            (key, found.filter(|_| !is_changed))
        });
        let pending =
            self.buffered_in_range(from, until.as_ref()).map(|(key, found)| (key.clone(), found.clone()));
        let pending: KeyIter<'b, _> = if descending { Box::new(pending.rev()) } else { Box::new(pending) };
        Box::new(MergeIter::new([pending, Box::new(state)], descending))
    }

    fn buffered_in_range(
        &self,
        from: &Bytes,
        until: Option<&Bytes>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<VisibleVersion<'a>>)> {
        let until = until.map_or(Bound::Unbounded, |until| Bound::Excluded(until.max(from)));
        let pending = self.buffered_versions.range::<Bytes, _>((Bound::Included(from), until));
        pending.inspect(|(key, _)| self.budget.charge_read(key.len()))
    }

    /// Returns how many of `keys` exist, including the buffered writes of the transaction's earlier ops.
    fn count_keys(&self, keys: &KeyRange) -> u64 {
        let (from, until) = match keys {
            KeyRange::Between { from, until } if self.revision == self.kv.revision() => {
                (from, until.as_ref())
            }
            _ => {
                let all = self.scan(keys, false).take_while(|_| !self.is_budget_exhausted());
                return all.filter(|(_, found)| found.is_some()).count() as u64;
            }
        };

        let count = |from: &Bytes, until: Option<&Bytes>| {
            let count = self.kv.count_between(from, until.map(|until| &until[..]));
            self.budget.charge_read(from.len());
            self.budget.charge_key_count(count);
            count
        };

        let deleted_ranges: usize =
            self.deleted_ranges.intersect(from, until).map(|(from, until)| count(from, until)).sum();
        let mut found = count(from, until) - deleted_ranges;
        for (key, pending) in self.buffered_in_range(from, until) {
            let was_there = self.kv.get(key, self.revision).is_some() && !self.deleted_ranges.contains(key);
            found = found + usize::from(pending.is_some()) - usize::from(was_there);
        }
        found as u64
    }

    fn read_value(&self, found: &VisibleVersion<'_>) -> Result<Bytes, Rejection> {
        match &found.value {
            ValueSource::Pending(value) => Ok(value.clone()),
            ValueSource::State(StoredValueRef::Inline(value)) => Ok(Bytes::copy_from_slice(value)),
            ValueSource::State(StoredValueRef::InLog(location)) => self.value_reader.value(*location),
        }
    }

    /// Builds the response item for a deleted key. Returns `None` if the response is full.
    pub(crate) fn build_deleted_item(&mut self, key: &Bytes, at: Revision) -> Option<KeyValue> {
        self.remaining_response_bytes = self.remaining_response_bytes.checked_sub(ITEM_BYTES + key.len())?;
        Some(KeyValue { key: key.clone(), value: None, created: at, modified: at, version: 0, lease: None })
    }

    /// Builds the response item for a key. Returns `None` if the response is full.
    pub(crate) fn build_item_if_fits(
        &mut self,
        key: &Bytes,
        found: &VisibleVersion<'_>,
        with_value: bool,
    ) -> Result<Option<KeyValue>, Rejection> {
        let value_bytes = if with_value { found.value_bytes() } else { 0 };
        let Some(capacity) = self.remaining_response_bytes.checked_sub(ITEM_BYTES + key.len() + value_bytes)
        else {
            return Ok(None);
        };

        self.remaining_response_bytes = capacity;
        self.value_reader.record_work(UNITS_PER_ITEM + value_bytes / BYTES_SENT_PER_UNIT);
        let value = with_value.then(|| self.read_value(found)).transpose()?;
        let VisibleVersion { create_revision: created, mod_revision: modified, version, lease, .. } = *found;
        Ok(Some(KeyValue {
            key: key.clone(),
            value,
            created,
            modified,
            version,
            lease: lease.map(Into::into),
        }))
    }

    /// Returns the keys that a query selects, and the remaining range if the page is full.
    pub(crate) fn read_page(&mut self, query: &RangeQuery) -> Result<KeyPage, Rejection> {
        let limit = if query.limit == 0 { usize::MAX } else { query.limit as usize };
        let rest = |next: &Bytes| Some(query.keys.remaining_from(next, query.descending));
        let mut selection = KeyPage::default();
        let mut chosen = Vec::new();
        let mut bytes = 0;
        for (key, found) in self.scan(&query.keys, query.descending) {
            if self.is_budget_exhausted() {
                selection.rest = rest(&key);
                break;
            }
            let Some(found) = found else { continue };

            // Stop on the limit or the response size alone. A retried transaction scans more deleted keys than the
            // original did, but must return the same page.
            if chosen.len() == limit || bytes > self.remaining_response_bytes {
                selection.rest = rest(&key);
                break;
            }
            bytes += ITEM_BYTES + key.len();
            chosen.push((key, found));
        }

        for (key, found) in &chosen {
            let Some(item) = self.build_item_if_fits(key, found, query.values)? else {
                selection.rest = rest(key);
                break;
            };
            selection.items.push(item);
        }

        // At an old revision, counting examines each key, so the count is incomplete if the budget ran out.
        let count = query.count.then(|| self.count_keys(&query.keys));
        selection.count =
            count.filter(|_| self.revision == self.kv.revision() || !self.is_budget_exhausted());
        Ok(selection)
    }

    /// Returns the first compare that fails, or [`Rejection::TooLarge`] if the budget is exhausted. `offset_holds`
    /// evaluates a compare of an end offset, given its index.
    pub(crate) fn first_failed_compare(
        &mut self,
        when: &[Compare],
        offset_holds: impl Fn(u32, &Compare) -> bool,
    ) -> Result<Option<FailedCompare>, Rejection> {
        for (at, compare) in (0..).zip(when) {
            let failure = match compare.keys() {
                Some(keys) => self.find_compare_failure(compare, keys)?,
                None => (!offset_holds(at, compare)).then_some(None),
            };
            self.budget.check_not_exhausted()?;
            if let Some(found) = failure {
                return Ok(Some(FailedCompare { compare: at, found }));
            }
        }
        Ok(None)
    }

    /// Evaluates one compare. Returns `Some` if it fails, with the key that made it fail, if there is one.
    fn find_compare_failure(
        &mut self,
        compare: &Compare,
        keys: &KeyRange,
    ) -> Result<Option<Option<KeyValue>>, Rejection> {
        let mut is_empty = true;
        let mut failing = None;
        for (key, found) in self.scan(keys, false).take_while(|_| !self.is_budget_exhausted()) {
            let Some(found) = found else { continue };
            is_empty = false;
            let holds = match compare {
                Compare::Value(_, is, value) => self.compare_value(&found, *is, value)?,
                Compare::Version(_, is, version) => is.evaluate(&found.version, version),
                Compare::Created(_, is, revision) => is.evaluate(&found.create_revision, revision),
                Compare::Modified(_, is, revision) => is.evaluate(&found.mod_revision, revision),
                Compare::Lease(_, is, lease) => is.evaluate(&found.lease.unwrap_or_default().0, &lease.0),
                Compare::End(..)
                | Compare::TopicEnd(..)
                | Compare::Staged(..)
                | Compare::TopicUnchanged { .. } => {
                    unreachable!("the compare has no keys")
                }
            };
            if !holds {
                failing = Some((key, found));
                break;
            }
        }

        if let Some((key, found)) = failing {
            // If the value does not fit into the response, return the key without it. The client can read the value
            // separately.
            let item = match self.build_item_if_fits(&key, &found, true)? {
                None => self.build_item_if_fits(&key, &found, false)?,
                item => item,
            };
            return Ok(Some(item));
        }

        let holds = !is_empty
            || match compare {
                Compare::Value(..)
                | Compare::End(..)
                | Compare::TopicEnd(..)
                | Compare::Staged(..)
                | Compare::TopicUnchanged { .. } => false,
                Compare::Version(_, is, version) => is.evaluate(&0, version),
                Compare::Created(_, is, revision) | Compare::Modified(_, is, revision) => {
                    is.evaluate(&Revision(0), revision)
                }
                Compare::Lease(_, is, lease) => is.evaluate(&0, &lease.0),
            };
        Ok((!holds).then_some(None))
    }

    fn compare_value(
        &self,
        found: &VisibleVersion<'_>,
        is: CompareOp,
        value: &Bytes,
    ) -> Result<bool, Rejection> {
        // Most unequal values differ in length. Then there is no need to read the value.
        if found.value_bytes() != value.len() && matches!(is, CompareOp::Equal | CompareOp::NotEqual) {
            return Ok(is == CompareOp::NotEqual);
        }
        self.budget.charge(found.value_bytes() / BYTES_PER_UNIT);
        Ok(is.evaluate(&self.read_value(found)?, value))
    }

    /// Executes the ops of a branch. `failed_compare` counts towards the size limit of the response.
    ///
    /// Returns [`Rejection::TooLarge`] as soon as the budget is exhausted, and [`Rejection::ResponseTooLarge`] as soon
    /// as the results do not fit into a response.
    pub(crate) fn execute_all(
        &mut self,
        ops: &[Op],
        failed_compare: Option<&FailedCompare>,
    ) -> Result<Vec<OpResult>, Rejection> {
        let mut results = Vec::with_capacity(ops.len());
        let mut bytes = encoded_size(&failed_compare);
        for op in ops {
            let result = self.execute(op)?;
            self.budget.check_not_exhausted()?;
            bytes += encoded_size(&result);
            if bytes > TRANSACTION_RESULTS_BYTES_MAX {
                return Err(Rejection::ResponseTooLarge {
                    found: bytes as u64,
                    limit: TRANSACTION_RESULTS_BYTES_MAX as u64,
                });
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Checks the writes of the ops against the limits, and charges the CPU budget for applying them.
    pub(crate) fn check_write_limits(&self) -> Result<(), Rejection> {
        self.attached_bytes_by_lease
            .iter()
            .try_for_each(|(lease, bytes)| self.check_lease_size(*lease, *bytes))?;

        let DeletedRanges { deleted_per_key, deleted_in_bulk } =
            self.kv.classify_range_deletions(&self.key_writes);
        for key in self.kv.keys_within(&deleted_per_key) {
            self.budget.charge_deletion(key.len());
            self.budget.check_not_exhausted()?;
        }

        let found = deleted_in_bulk.len() as u64;
        let limit = BULK_DELETIONS_MAX as u64;
        if found > limit {
            return Err(Rejection::TooLarge { what: InvalidRequestPart::BulkDeletions, found, limit });
        }
        if found > 0 && found + self.kv.bulk_deletion_count() as u64 > limit {
            return Err(Rejection::TooMany { of: LimitedResourceKind::BulkDeletions, limit });
        }
        Ok(())
    }

    /// Checks that attaching keys of `new_bytes` bytes keeps a lease within its size limit.
    fn check_lease_size(&self, lease: ProducerId, new_bytes: usize) -> Result<(), Rejection> {
        let mut bytes = self.kv.lease_deletion_bytes_max(lease) + new_bytes;
        if bytes > LEASE_KEYS_BYTES_MAX && self.kv.bulk_deletion_count() > 0 {
            let keys = self.kv.lease_keys(lease, &[]).inspect(|key| self.budget.charge_read(key.len()));
            bytes = keys.map(|key| encoded_deletion_bytes_max(&key)).sum::<usize>() + new_bytes;
            self.budget.check_not_exhausted()?;
        }

        let found = bytes as u64;
        let limit = LEASE_KEYS_BYTES_MAX as u64;
        if found > limit {
            Err(Rejection::TooLarge { what: InvalidRequestPart::LeaseKeys, found, limit })
        } else {
            Ok(())
        }
    }

    /// Converts the buffered writes into a commit without a producer.
    pub(super) fn into_commit(self) -> Commit {
        Commit {
            fence_changes: self.fence_changes,
            ..Commit::new_internal(self.revision, self.key_writes, self.buffered_values.into())
        }
    }

    /// Returns the revision after the ops executed so far.
    pub(crate) fn revision_after_ops(&self) -> Revision {
        self.revision.plus((!self.key_writes.is_empty()).into())
    }

    /// Executes one op.
    fn execute(&mut self, op: &Op) -> Result<OpResult, Rejection> {
        match op {
            Op::Get(query) => self.read_page(query).map(OpResult::Get),
            Op::Put { key, value, previous, lease, keeps_lease } => {
                let before = self.find_version(key);
                let previous = match before.as_ref().filter(|_| *previous) {
                    Some(found) => Some(self.build_item_or_reject(key, found)?),
                    None => None,
                };
                let kept = before.as_ref().and_then(|found| found.lease).filter(|_| *keeps_lease);
                self.buffer_put(key, before.as_ref(), value.clone(), lease.map(Into::into).or(kept));
                Ok(OpResult::Put { previous })
            }
            Op::Add { key, by, floor, limit } => {
                let before = self.find_version(key);
                let found = before.as_ref().map_or(Ok(Some(0)), |found| self.parse_counter(found))?;
                let sum = found.and_then(|found| found.checked_add_signed(*by));
                let sum = sum.map(|sum| sum.max(*floor)).filter(|sum| sum <= limit);
                let sum = sum.ok_or_else(|| Rejection::InvalidCounter { key: key.clone(), found })?;
                let lease = before.as_ref().and_then(|found| found.lease);
                self.buffer_put(key, before.as_ref(), sum.to_string().into(), lease);
                Ok(OpResult::Added { sum })
            }
            Op::Delete { keys, previous } => {
                let (count, previous) = if *previous {
                    let selected = self.read_page(&RangeQuery::new(keys.clone()))?;
                    if selected.rest.is_some() {
                        self.budget.check_not_exhausted()?;
                        return Err(response_too_large());
                    }
                    (selected.items.len() as u64, selected.items)
                } else {
                    (self.count_keys(keys), Vec::new())
                };

                if count > 0 {
                    match keys {
                        KeyRange::One(key) => _ = self.buffered_versions.insert(key.clone(), None),
                        KeyRange::Between { from, until } => self.deleted_ranges.add(from, until.as_ref()),
                    }
                    self.key_writes.push(KeyWrite::Delete { keys: keys.clone(), count });
                }
                Ok(OpResult::Deleted { count, previous })
            }
            Op::Fence { scope, lease } => {
                self.fence_changes.push((scope.clone(), Some((*lease).into())));
                Ok(OpResult::Fenced { token: next_fencing_token(self.revision) })
            }
            Op::Unfence(scope) => {
                self.fence_changes.push((scope.clone(), None));
                Ok(OpResult::Unfenced)
            }
            // `staging/actions.rs` evaluates this op, which touches no key.
            Op::Staged(..) => Ok(OpResult::Staged),
        }
    }

    /// Buffers the next version of a key.
    fn buffer_put(
        &mut self,
        key: &Bytes,
        before: Option<&VisibleVersion<'_>>,
        value: Bytes,
        lease: Option<ProducerId>,
    ) {
        let mod_revision = self.revision.plus(1);
        let (created, version) =
            before.map_or((mod_revision, 1), |found| (found.create_revision, found.version + 1));
        let bytes = u32::try_from(value.len()).expect("a transaction is below 1 MiB");
        self.key_writes.push(KeyWrite::Put { key: key.clone(), bytes, created, version, lease });
        self.buffered_values.extend_from_slice(&value);
        if let Some(lease) = lease.filter(|lease| before.is_none_or(|found| found.lease != Some(*lease))) {
            *self.attached_bytes_by_lease.entry(lease).or_default() += encoded_deletion_bytes_max(key);
        }

        self.buffered_versions.insert(
            key.clone(),
            Some(VisibleVersion {
                create_revision: created,
                mod_revision,
                version,
                value: ValueSource::Pending(value),
                lease,
            }),
        );
    }

    /// Parses a value as a counter. Returns `None` if it is not a decimal `u64`.
    fn parse_counter(&self, found: &VisibleVersion<'_>) -> Result<Option<u64>, Rejection> {
        if matches!(&found.value, ValueSource::State(value) if value.value_bytes() > COUNTER_BYTES_MAX) {
            return Ok(None);
        }
        let digits = self.read_value(found)?;
        Ok(str::from_utf8(&digits).ok().and_then(|digits| digits.parse().ok()))
    }

    fn build_item_or_reject(
        &mut self,
        key: &Bytes,
        found: &VisibleVersion<'_>,
    ) -> Result<KeyValue, Rejection> {
        self.build_item_if_fits(key, found, true)?.ok_or_else(response_too_large)
    }
}

/// Returns the rejection for a transaction whose results do not fit into its response.
fn response_too_large() -> Rejection {
    let limit = KV_BYTES_MAX as u64;
    Rejection::TooLarge { what: InvalidRequestPart::Transaction, found: limit + 1, limit }
}
