//! Reads the values of keys, which are stored in the log or, during evaluation, in the entry that the leader is
//! building.
//!
//! A value may be only on disk, and the core does not block on the disk. The core substitutes zeros for such a value
//! and continues, so that a single pass finds all missing values. It then discards the result and schedules disk reads
//! for those values.

use std::cell::RefCell;

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{Offset, Rejection};
use sequor_state::keys::kv::version_encoding::{ValueLocation, ValueReader};
use sequor_wal::{Index, PrefetchTask, ReadBlockingPolicy, ReadError};

use crate::core::{replica::Replica, work_budget::WorkBudget};

/// Reads the values of keys from the log without blocking, and collects the disk reads for those that are not in
/// memory.
#[derive(Debug)]
pub(in crate::core) struct LogValueReader<'a> {
    replica: &'a Replica,
    /// The index of the entry that the leader is building, whose values are in `draft_values`, each with its byte
    /// position.
    draft_entry_index: Index,
    draft_values: &'a [(usize, Bytes)],
    blocking_policy: ReadBlockingPolicy,
    pending_prefetches: RefCell<Vec<PrefetchTask>>,
    read_error: RefCell<Option<ReadError>>,
    budget: &'a WorkBudget,
}

impl<'a> LogValueReader<'a> {
    /// Creates a reader for the values in the log.
    pub(in crate::core) fn new(
        replica: &'a Replica,
        wait: ReadBlockingPolicy,
        budget: &'a WorkBudget,
    ) -> Self {
        let pending_prefetches = RefCell::default();
        let read_error = RefCell::default();
        Self {
            replica,
            draft_entry_index: Index::MAX,
            draft_values: &[],
            blocking_policy: wait,
            pending_prefetches,
            read_error,
            budget,
        }
    }

    /// Extends this reader with the values of the entry at index `next`, which the leader is still building.
    pub(in crate::core) fn with_draft(self, next: Index, draft_values: &'a [(usize, Bytes)]) -> Self {
        Self { draft_entry_index: next, draft_values, ..self }
    }

    /// Returns the disk reads that are needed before all values are available.
    ///
    /// # Errors
    ///
    /// Returns the [`ReadError`] of the first value that could not be read. The broker must halt.
    pub(in crate::core) fn into_prefetch_tasks(self) -> Result<Vec<PrefetchTask>, ReadError> {
        self.read_error.into_inner().map_or(Ok(self.pending_prefetches.into_inner()), Err)
    }

    fn read(
        &self,
        ValueLocation { entry_index, byte_offset, value_bytes, crc }: ValueLocation,
    ) -> Result<Bytes, ReadError> {
        let byte_offset = byte_offset as usize;
        inject_bug!(ValueMisplaced, let byte_offset = byte_offset - 1);
        let begin = byte_offset;
        let end = byte_offset + value_bytes as usize;
        if entry_index == self.draft_entry_index {
            let (from, draft_values) =
                &self.draft_values[self.draft_values.partition_point(|(from, _)| *from <= begin) - 1];
            return Ok(draft_values.slice(begin - from..end - from));
        }

        let value = match self.replica.read_entry_bytes(entry_index, begin..end, self.blocking_policy) {
            Err(ReadError::NotInMemory { .. }) => {
                self.pending_prefetches
                    .borrow_mut()
                    .push(self.replica.log().prefetch_task(entry_index, begin..end));
                return Ok(vec![0; value_bytes as usize].into());
            }
            read => read?,
        };
        if crc32fast::hash(&value) == crc {
            return Ok(value);
        }

        // The value's checksum does not match: either the entry is corrupt or the state is wrong. Read the whole entry,
        // which verifies the entry's checksum and so reports corruption.
        let value = self.replica.log().entry(entry_index)?.data.slice(begin..end);
        assert_eq!(
            crc32fast::hash(&value),
            crc,
            "entry {entry_index} has a different value than the state expects"
        );
        Ok(value)
    }
}

impl ValueReader for LogValueReader<'_> {
    fn value(&self, location: ValueLocation) -> Result<Bytes, Rejection> {
        self.read(location).map_err(|error| {
            self.read_error.borrow_mut().get_or_insert(error);
            Rejection::LogUnreadable { at: Offset(0) }
        })
    }

    fn record_work(&self, steps: usize) {
        self.budget.charge(steps);
    }
}
