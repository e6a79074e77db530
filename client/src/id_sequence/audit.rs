//! Reports the state of an id sequence, and checks its key history for ids that were allocated twice.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{
    IdReservation, IdSequence, IdSequenceError, IdSequenceInfo,
    stored_state::{parse_counter, parse_range_start_id, read_at_one_revision},
};
use crate::{
    keys::kv::KvError,
    protocol::{KeyRange, KeyValue, RangeQuery, Rejection, Revision},
    stored::{
        DecodeError, StoredReservation, StoredValue as _,
        ids::{RESERVATION, START},
        kinds::ID_COUNTER,
    },
};

/// Number of reservations whose history is read concurrently.
const CONCURRENT_AUDITS: usize = 32;
/// Maximum number of earlier versions through which a reservation is followed.
const TRACED_VERSIONS_MAX: usize = 16;

/// The state of an id sequence, with its reservations. The end of each range is exclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdSequenceStatus {
    /// The settings and the next id.
    pub info: IdSequenceInfo,
    /// Ranges that are reserved and not confirmed.
    pub reserved: Vec<Range<u64>>,
    /// Ranges that were released or not confirmed in time. The next reservations reuse them.
    pub free: Vec<Range<u64>>,
}

impl IdSequence {
    /// Returns the state of the sequence.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::NotFound`] if the sequence does not exist, [`IdSequenceError::InvalidName`] if its
    /// name is invalid, [`IdSequenceError::CorruptCounter`] if its counter is not a number, and
    /// [`IdSequenceError::Kv`] if a read fails.
    pub async fn describe(&self) -> Result<IdSequenceStatus, IdSequenceError> {
        self.check_name()?;
        let state = self.read_state().await?;
        if !state.exists() {
            return Err(self.not_found());
        }

        let ranges = state.unconfirmed_ranges.iter();
        Ok(IdSequenceStatus {
            info: IdSequenceInfo::new(
                &self.name,
                state.start.value,
                state.next.value,
                state.definition.value,
            ),
            reserved: ranges.clone().filter(|open| open.is_reserved).map(|open| open.range.clone()).collect(),
            free: ranges.filter_map(|open| open.free_ids(state.start.value)).collect(),
        })
    }

    /// Reads the retained history of the counter, and checks that it never decreased. Also
    /// [audits the reservations](Self::audit_reservations). Returns the number of verified allocations.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::AllocatedTwice`] if the counter was set back, even on purpose. Otherwise fails like
    /// [`IdSequence::audit_reservations`].
    pub async fn audit(&self) -> Result<u64, IdSequenceError> {
        self.check_name()?;
        // A transaction that sets the start value also writes the counter, but allocates nothing.
        let mut skips = BTreeSet::new();
        self.for_each_key_version(START.key(&self.name), |version| {
            skips.insert(version.modified);
            Ok(())
        })
        .await?;

        let mut count = 0;
        let mut verify = |before: u64, write: &KeyValue| {
            let after = parse_counter(write)?;
            if after < before {
                return Err(IdSequenceError::AllocatedTwice { from: after, revision: write.modified });
            }
            count += u64::from(!skips.contains(&write.modified));
            Ok(())
        };

        let mut oldest = None;
        self.for_each_key_version(ID_COUNTER.key(&self.name), |version| {
            let value = parse_counter(&version)?;
            oldest.replace(version).map_or(Ok(()), |newer| verify(value, &newer))
        })
        .await?;

        // If the value before the oldest retained write was compacted, that write cannot be verified.
        if let Some(first) = oldest.filter(|oldest| oldest.version == 1) {
            verify(0, &first)?;
        }
        self.audit_reservations().await?;
        Ok(count)
    }

    /// Checks that the unconfirmed ranges do not overlap, and are below the high-water mark. As far as the key history
    /// reaches, also checks that their ids were unused when they were reserved.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::InvalidStoredReservation`] for the first range that breaks a rule,
    /// [`IdSequenceError::CorruptCounter`] if the counter is not a number, and [`IdSequenceError::Kv`] if a read fails.
    pub async fn audit_reservations(&self) -> Result<(), IdSequenceError> {
        self.check_name()?;
        let ranges = [RESERVATION, ID_COUNTER].map(|kind| kind.range_for_name(&self.name));
        let [items, counter] = read_at_one_revision(&self.kv, ranges).await?;
        let next = counter.first().map_or(Ok(0), parse_counter)?;

        let mut previous_end = 0;
        for chunk in items.chunks(CONCURRENT_AUDITS) {
            let checks: Vec<_> = chunk.iter().map(|item| self.had_used_ids(item.clone())).collect();
            for (item, had_used_ids) in chunk.iter().zip(try_join_all(checks).await?) {
                let reservation = decode_reservation(item)?;
                if had_used_ids || reservation.range.start < previous_end || reservation.range.end > next {
                    let name = self.name.clone();
                    return Err(IdSequenceError::InvalidStoredReservation { name, reservation });
                }
                previous_end = reservation.range.end;
            }
        }
        Ok(())
    }

    /// Follows a reservation back through those that it was taken from, and returns whether the first of them had ids
    /// below the counter. Returns `false` if the history does not reach that far.
    async fn had_used_ids(&self, mut item: KeyValue) -> Result<bool, IdSequenceError> {
        let ids = decode_reservation(&item)?.range;
        let up_to_first = KeyRange::between(RESERVATION.key(&self.name), [&item.key[..], b"\0"].concat());
        for _ in 0..TRACED_VERSIONS_MAX {
            let before = Revision(item.modified.0 - 1);
            let Some(nearest) = self.read_last_at(up_to_first.clone(), before).await? else { break };
            let covers = |other: &KeyValue| decode_reservation(other).is_ok_and(|it| ids.end <= it.range.end);
            if let Some(source) = nearest.into_iter().find(covers) {
                item = source;
                continue;
            }

            let counter = self.read_last_at(ID_COUNTER.range_for_name(&self.name), before).await?;
            return Ok(ids.start < counter.unwrap_or_default().first().map_or(Ok(0), parse_counter)?);
        }
        Ok(false)
    }

    /// Returns the last of `keys` at a revision, if there is one. Returns `None` if the revision is compacted.
    async fn read_last_at(&self, keys: KeyRange, at: Revision) -> Result<Option<Vec<KeyValue>>, KvError> {
        let query = RangeQuery { at: Some(at), ..RangeQuery::new(keys).descending().limit(1) };
        match self.kv.all(query).await {
            Err(error) if matches!(error.rejection(), Some(Rejection::Compacted { .. })) => Ok(None),
            read => Ok(Some(read?.page.items)),
        }
    }

    /// Calls `visit` with each retained version of a key, newest first.
    async fn for_each_key_version(
        &self,
        key: Bytes,
        mut visit: impl FnMut(KeyValue) -> Result<(), IdSequenceError>,
    ) -> Result<(), IdSequenceError> {
        let mut before = None;
        loop {
            let page = self.kv.history(key.clone(), before, 0).await?.page;
            before = page.items.last().map(|version| version.modified).or(before);
            page.items.into_iter().try_for_each(&mut visit)?;
            if page.rest.is_none() {
                return Ok(());
            }
        }
    }
}

fn decode_reservation(item: &KeyValue) -> Result<IdReservation, DecodeError> {
    let StoredReservation { end, lease } = StoredReservation::decode(item)?;
    Ok(IdReservation { range: parse_range_start_id(item)?..end, claim: lease })
}
