//! Reports the state of an id generator, and checks its key history for ids that were allocated twice.

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;

use super::{
    IdAllocationError, IdGenerator,
    stored_state::{GeneratorState, parse_counter},
};
use crate::protocol::KeyValue;

/// The allocation state of an id generator. The end of each range is exclusive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdGeneratorStatus {
    /// The highest start value that a caller has stored: see [`IdGenerator::start_at`].
    pub start: u64,
    /// The first id that was never allocated or skipped.
    pub next: u64,
    /// Ranges that are reserved and not confirmed.
    pub reserved: Vec<Range<u64>>,
    /// Ranges that were released or not confirmed in time. The next reservations reuse them.
    pub free: Vec<Range<u64>>,
    /// Number of allocations in the retained key history, which were verified not to overlap.
    pub verified_allocations: u64,
    /// The first id of the verified allocations, or `next` if there are none.
    pub first_verified_id: u64,
}

impl IdGenerator {
    /// Returns the allocation state, and checks the key history for ids that were allocated twice.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::AllocatedTwice`] if the counter was set back, [`IdAllocationError::CorruptCounter`]
    /// if it is not a number, [`IdAllocationError::InvalidName`] if the generator's name is invalid, and
    /// [`IdAllocationError::Kv`] if a read fails.
    pub async fn stats(&self) -> Result<IdGeneratorStatus, IdAllocationError> {
        self.check_name()?;
        let GeneratorState { start_value: start, next_id: next, unconfirmed_ranges } =
            self.read_state().await?;
        let start = start.value;
        let next = next.value;
        let reserved =
            unconfirmed_ranges.iter().filter(|open| open.is_reserved).map(|open| open.range.clone());
        let free = unconfirmed_ranges.iter().filter_map(|open| open.free_ids(start));
        let (verified_allocations, verified_from) = self.verify_counter_monotonic().await?;
        Ok(IdGeneratorStatus {
            start,
            next,
            reserved: reserved.collect(),
            free: free.collect(),
            verified_allocations,
            first_verified_id: verified_from.unwrap_or(next),
        })
    }

    /// Walks back through the counter's history, and checks that it only increased. Returns the number of verified
    /// allocations and the first id of the oldest one.
    async fn verify_counter_monotonic(&self) -> Result<(u64, Option<u64>), IdAllocationError> {
        // A transaction that raises the start value may also raise the counter, but allocates nothing.
        let mut skips = BTreeSet::new();
        self.for_each_key_version(self.start_value_key(), |version| {
            skips.insert(version.modified);
            Ok(())
        })
        .await?;

        let mut count = 0;
        let mut first_id = None;
        let mut verify = |before: u64, write: &KeyValue| {
            let after = parse_counter(write)?;
            if after <= before {
                return Err(IdAllocationError::AllocatedTwice { from: after, revision: write.modified });
            }
            if !skips.contains(&write.modified) {
                count += 1;
                first_id = Some(before);
            }
            Ok(())
        };

        let mut oldest = None;
        self.for_each_key_version(self.counter_key(), |version| {
            let value = parse_counter(&version)?;
            oldest.replace(version).map_or(Ok(()), |newer| verify(value, &newer))
        })
        .await?;

        // If the value before the oldest retained write was compacted, that write cannot be verified.
        if let Some(first) = oldest.filter(|oldest| oldest.version == 1) {
            verify(0, &first)?;
        }
        Ok((count, first_id))
    }

    /// Calls `visit` with each retained version of a key, newest first.
    async fn for_each_key_version(
        &self,
        key: Bytes,
        mut visit: impl FnMut(KeyValue) -> Result<(), IdAllocationError>,
    ) -> Result<(), IdAllocationError> {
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
