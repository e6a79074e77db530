//! Reads the stored state of an id sequence.

use std::{array, collections::BTreeSet, mem, ops::Range};

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{DEFAULT_START, IdSequence, IdSequenceError};
use crate::{
    core::Transaction,
    keys::kv::{Kv, KvError},
    protocol::{
        Compare, CompareOp, KeyRange, KeyValue, Op, RangeQuery, Revision,
        stored::{IdSequenceDefinition, RecoveryState},
    },
    stored::{
        Counter, DecodeError, KeyKind, ReservedKey, StoredValue as _,
        ids::{RESERVATION, RESERVATION_LEASE, START, StoredReservation},
        kinds::{CLUSTER, ID_COUNTER, ID_DEFINITION, ID_RESUMED, RECOVERY_STATE},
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
    /// Returns the ids that another caller may reserve, given the sequence's start value.
    pub(super) fn free_ids(&self, start: u64) -> Option<Range<u64>> {
        Some(self.range.start.max(start)..self.range.end).filter(|ids| !self.is_reserved && !ids.is_empty())
    }
}

/// One key of a sequence, as it was read. A missing key has the default value and the revision 0.
#[derive(Clone, Debug)]
pub(super) struct Versioned<T> {
    key: Bytes,
    pub(super) value: T,
    modified_revision: Revision,
}

impl<T: Default> Versioned<T> {
    pub(super) fn missing(key: Bytes) -> Self {
        Self { key, value: T::default(), modified_revision: Revision(0) }
    }

    pub(super) fn parse<E>(
        key: Bytes,
        item: Option<&KeyValue>,
        parse: fn(&KeyValue) -> Result<T, E>,
    ) -> Result<Self, E> {
        let Some(item) = item else { return Ok(Self::missing(key)) };
        Ok(Self { key, value: parse(item)?, modified_revision: item.modified })
    }

    pub(super) fn is_stored(&self) -> bool {
        self.modified_revision > Revision(0)
    }

    /// Replaces the value of a missing key.
    fn or(self, value: T) -> Self {
        if self.is_stored() { self } else { Self { value, ..self } }
    }

    pub(super) fn unchanged(&self) -> Compare {
        Compare::Modified(KeyRange::One(self.key.clone()), CompareOp::Equal, self.modified_revision)
    }

    pub(super) fn put(&self, value: Bytes) -> Op {
        Op::put(self.key.clone(), value)
    }
}

/// The keys of a sequence, at one revision.
pub(super) struct SequenceState {
    pub(super) definition: Versioned<IdSequenceDefinition>,
    pub(super) start: Versioned<u64>,
    pub(super) next: Versioned<u64>,
    /// The unconfirmed ranges in ascending order.
    pub(super) unconfirmed_ranges: Vec<UnconfirmedRange>,
    /// Whether the sequence waits for an operator after a restore.
    pub(super) is_paused: bool,
    /// During a recovery, the number of ids that the old cluster may have allocated after a start value that this
    /// cluster does not know. Otherwise 0.
    pub(super) unknown_ids: u64,
    /// The revision that started the unfinished recovery, or 0 if there is none.
    recovery_revision: Revision,
}

impl SequenceState {
    pub(super) fn has_counter(&self) -> bool {
        self.next.is_stored()
    }

    /// Returns whether the counter must be created above the ids that the old cluster may have allocated.
    pub(super) fn must_skip_unknown_ids(&self) -> bool {
        !self.has_counter() && self.unknown_ids > 0
    }

    /// Returns whether no id may be allocated in this state.
    pub(super) fn needs_preparation(&self) -> bool {
        self.is_paused || self.must_skip_unknown_ids() || self.definition.value.is_deleted
    }

    /// Returns a compare that fails once the cluster has paused its sequences again, as it does after lost commits.
    pub(super) fn no_new_recovery(&self) -> Compare {
        Compare::Created(
            KeyRange::One(RECOVERY_STATE.key(CLUSTER)),
            CompareOp::Less,
            self.recovery_revision.plus(1),
        )
    }

    pub(super) fn exists(&self) -> bool {
        self.has_counter() && !self.definition.value.is_deleted
    }

    /// Extends a transaction, so that it stores a start value, and raises the next id to `skip` ids after it. The
    /// brokers reject it if an id above `max` is allocated by then.
    pub(super) fn raise_start(
        &self,
        transaction: Transaction,
        start: u64,
        skip: u64,
        max: u64,
    ) -> Transaction {
        let limit = max.saturating_add(1);
        let raise = Op::Add {
            key: self.next.key.clone(),
            by: 0,
            floor: start.saturating_add(skip).min(limit),
            limit,
        };
        transaction.then(self.start.put(Counter(start).encode())).then(raise)
    }
}

impl IdSequence {
    pub(super) async fn read_state(&self) -> Result<SequenceState, IdSequenceError> {
        let kinds =
            [ID_DEFINITION, START, ID_COUNTER, RESERVATION, RESERVATION_LEASE, ID_RESUMED, RECOVERY_STATE];
        let ranges =
            kinds.map(|kind| kind.range_for_name(if kind == RECOVERY_STATE { CLUSTER } else { &self.name }));
        let [definition, start, next, reservations, leases, resumed, recovery] =
            read_at_one_revision(&self.kv, ranges).await?;
        let recovery_revision = recovery.first().map_or(Revision(0), |item| item.created);
        let recovery = recovery.first().map(RecoveryState::decode).transpose()?;
        let skipped = resumed.first().map(parse_counter).transpose()?;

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

        Ok(SequenceState {
            definition: Versioned::parse(
                ID_DEFINITION.key(&self.name),
                definition.first(),
                IdSequenceDefinition::decode,
            )?,
            start: Versioned::parse(START.key(&self.name), start.first(), parse_counter)?.or(DEFAULT_START),
            next: Versioned::parse(ID_COUNTER.key(&self.name), next.first(), parse_counter)?
                .or(DEFAULT_START),
            unconfirmed_ranges,
            recovery_revision,
            is_paused: skipped.is_none() && recovery.is_some_and(|recovery| recovery.are_ids_paused),
            unknown_ids: recovery.map_or(0, |recovery| skipped.unwrap_or(recovery.skipped_ids)),
        })
    }

    pub(super) fn range_key(&self, kind: KeyKind, first: u64) -> Bytes {
        kind.key_with_suffix(&self.name, format!("{first:020}"))
    }
}

/// Reads the keys of each range. The reads are concurrent, so they usually see the same revision.
pub(super) async fn read_at_one_revision<const N: usize>(
    kv: &Kv,
    ranges: [KeyRange; N],
) -> Result<[Vec<KeyValue>; N], KvError> {
    let read =
        |at| try_join_all(ranges.clone().map(|keys| kv.all(RangeQuery { at, ..RangeQuery::new(keys) })));

    let mut responses = read(None).await?;
    let newest = responses.iter().map(|response| response.revision).max();
    if responses.iter().any(|response| Some(response.revision) != newest) {
        responses = read(newest).await?;
    }
    Ok(array::from_fn(|index| mem::take(&mut responses[index].page.items)))
}

/// Parses the first id of a range from its key.
pub(super) fn parse_range_start_id(item: &KeyValue) -> Result<u64, DecodeError> {
    let digits = ReservedKey::parse(&item.key).and_then(|key| str::from_utf8(key.suffix).ok());
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(|| DecodeError::malformed(&item.key))
}

/// Returns the value of one version of a counter. A deletion counts as 0.
pub(super) fn parse_counter(item: &KeyValue) -> Result<u64, IdSequenceError> {
    if item.value.is_none() {
        return Ok(0);
    }
    let counter =
        Counter::decode(item).map_err(|error| IdSequenceError::CorruptCounter { key: error.key })?;
    Ok(counter.0)
}
