//! Reports the state of an id sequence, and checks its key history for ids that were allocated twice.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;

use super::{IdSequence, IdSequenceError, IdSequenceInfo, stored_state::parse_counter};
use crate::{
    protocol::KeyValue,
    stored::{ids::START, kinds::ID_COUNTER},
};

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

    /// Reads the retained history of the counter, and checks that it never decreased. Returns the number of verified
    /// allocations.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::AllocatedTwice`] if the counter was set back, even on purpose, and
    /// [`IdSequenceError::Kv`] if a read fails.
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
        Ok(count)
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
