//! Reads the stored state of an id generator.

use std::{array, collections::BTreeSet, mem, ops::Range};

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{IdAllocationError, IdGenerator};
use crate::{
    core::Transaction,
    protocol::{Compare, CompareOp, KeyRange, KeyValue, Op, RangeQuery, Revision},
    stored::{
        Counter, DecodeError, KeyKind, ReservedKey, StoredValue as _,
        ids::{NEXT, RESERVATION, RESERVATION_LEASE, START, StoredReservation},
    },
};

/// A range that was reserved and is not confirmed.
pub(super) struct UnconfirmedRange {
    pub(super) range: Range<u64>,
    /// Whether the reservation is still valid.
    pub(super) is_reserved: bool,
    /// The revision that wrote the range's key.
    pub(super) modified_revision: Revision,
}

impl UnconfirmedRange {
    /// Returns the ids that another caller may reserve, given the generator's start value.
    pub(super) fn free_ids(&self, start: u64) -> Option<Range<u64>> {
        Some(self.range.start.max(start)..self.range.end).filter(|ids| !self.is_reserved && !ids.is_empty())
    }
}

/// A key whose value is a decimal number. A missing key counts as 0.
pub(super) struct CounterKey {
    key: Bytes,
    pub(super) value: u64,
    modified_revision: Revision,
}

impl CounterKey {
    /// Extends a transaction, so that it sets the counter to `value`, and fails if the counter has changed.
    pub(super) fn compare_and_set(self, transaction: Transaction, value: u64) -> Transaction {
        let unchanged =
            Compare::Modified(KeyRange::One(self.key.clone()), CompareOp::Equal, self.modified_revision);
        transaction.when(unchanged).then(Op::put(self.key, Counter(value).encode()))
    }
}

/// All keys of a generator, at one revision.
pub(super) struct GeneratorState {
    pub(super) start_value: CounterKey,
    pub(super) next_id: CounterKey,
    /// The unconfirmed ranges in ascending order.
    pub(super) unconfirmed_ranges: Vec<UnconfirmedRange>,
}

impl IdGenerator {
    pub(super) async fn read_state(&self) -> Result<GeneratorState, IdAllocationError> {
        let kinds = [START, NEXT, RESERVATION, RESERVATION_LEASE];
        let [start, next, reservations, leases] = self.read_at_one_revision(kinds).await?;

        let leased: BTreeSet<_> = leases.iter().map(parse_range_start_id).collect::<Result<_, _>>()?;
        let mut unconfirmed_ranges = Vec::new();
        for item in &reservations {
            let range = parse_range_start_id(item)?..StoredReservation::decode(item)?.end;
            let is_reserved = leased.contains(&range.start);
            unconfirmed_ranges.push(UnconfirmedRange {
                range,
                is_reserved,
                modified_revision: item.modified,
            });
        }

        let counter = |key: Bytes, stored: Option<&KeyValue>| match stored {
            Some(item) => {
                parse_counter(item).map(|value| CounterKey { key, value, modified_revision: item.modified })
            }
            None => Ok(CounterKey { key, value: 0, modified_revision: Revision(0) }),
        };
        Ok(GeneratorState {
            start_value: counter(self.start_value_key(), start.first())?,
            next_id: counter(self.counter_key(), next.first())?,
            unconfirmed_ranges,
        })
    }

    /// Reads the generator's keys of each kind. The reads are concurrent, so they usually see the same revision.
    async fn read_at_one_revision<const N: usize>(
        &self,
        kinds: [KeyKind; N],
    ) -> Result<[Vec<KeyValue>; N], IdAllocationError> {
        let read = |at| {
            try_join_all(kinds.map(|kind| {
                self.kv.all(RangeQuery { at, ..RangeQuery::new(kind.range_for_name(&self.name)) })
            }))
        };

        let mut responses = read(None).await?;
        let newest = responses.iter().map(|response| response.revision).max();
        if responses.iter().any(|response| Some(response.revision) != newest) {
            responses = read(newest).await?;
        }
        Ok(array::from_fn(|index| mem::take(&mut responses[index].page.items)))
    }

    pub(super) fn counter_key(&self) -> Bytes {
        NEXT.key(&self.name)
    }

    pub(super) fn start_value_key(&self) -> Bytes {
        START.key(&self.name)
    }

    pub(super) fn range_key(&self, kind: KeyKind, first: u64) -> Bytes {
        kind.key_with_suffix(&self.name, format!("{first:020}"))
    }
}

/// Parses the first id of a range from its key.
fn parse_range_start_id(item: &KeyValue) -> Result<u64, DecodeError> {
    let digits = ReservedKey::parse(&item.key).and_then(|key| str::from_utf8(key.suffix).ok());
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(|| DecodeError::malformed(&item.key))
}

/// Returns the value of one version of a counter. A deletion counts as 0.
pub(super) fn parse_counter(item: &KeyValue) -> Result<u64, IdAllocationError> {
    if item.value.is_none() {
        return Ok(0);
    }
    let counter =
        Counter::decode(item).map_err(|error| IdAllocationError::CorruptCounter { key: error.key })?;
    Ok(counter.0)
}
