//! Holds records back until the transactions that they belong to are complete: see
//! [`ConsumerBuilder::whole_transactions`](crate::ConsumerBuilder::whole_transactions).
//!
//! A group has one position, so it can commit only where no producer has an open transaction. If the transactions of
//! several producers overlap in the log, they are released together.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;

use crate::{groups::error::ConsumerError, protocol::Offset, records::tail_record::TailRecord};

/// Maximum size in bytes of the records that a member holds back.
const HELD_BYTES_MAX: usize = 1 << 30;

/// The records that a member has read from the log, and not yet delivered.
#[derive(Debug, Default)]
pub(crate) struct TransactionBuffer {
    records: VecDeque<TailRecord>,
    /// The offsets of the uncommitted records after which no transaction is open.
    txn_boundary_offsets: VecDeque<Offset>,
    /// The producers that have an open transaction.
    producers_in_transaction: BTreeSet<Arc<str>>,
    /// The size of the records after the last boundary.
    bytes_after_last_boundary: usize,
}

impl TransactionBuffer {
    /// Adds the next record of the log. Fails if the open transactions exceed the size limit.
    pub(crate) fn push(&mut self, record: TailRecord) -> Result<(), ConsumerError> {
        let headers = record.headers.iter().flat_map(|header| header.value.iter().chain([&header.name]));
        let parts = headers.chain(&record.key).chain(&record.value);
        self.bytes_after_last_boundary +=
            size_of::<TailRecord>() + parts.map(|part| size_of::<Bytes>() + part.len()).sum::<usize>();
        if self.bytes_after_last_boundary > HELD_BYTES_MAX {
            return Err(ConsumerError::TransactionTooLarge { offset: record.offset, limit: HELD_BYTES_MAX });
        }

        if record.ends_transaction() {
            self.producers_in_transaction.remove(&record.producer);
        } else {
            self.producers_in_transaction.insert(Arc::clone(&record.producer));
        }

        if self.producers_in_transaction.is_empty() {
            self.txn_boundary_offsets.push_back(record.offset);
            self.bytes_after_last_boundary = 0;
        }
        self.records.push_back(record);
        Ok(())
    }

    /// Returns the next record, if its transaction is complete.
    pub(crate) fn pop_if_txn_complete(&mut self) -> Option<TailRecord> {
        let complete = *self.txn_boundary_offsets.back()?;
        if self.first_offset()? <= complete { self.records.pop_front() } else { None }
    }

    pub(crate) fn first_offset(&self) -> Option<Offset> {
        self.records.front().map(|record| record.offset)
    }

    pub(crate) fn record_count(&self) -> usize {
        self.records.len()
    }

    /// Returns whether no transaction is open after the uncommitted record at `offset`.
    pub(crate) fn is_txn_boundary(&self, offset: Offset) -> bool {
        self.txn_boundary_offsets.binary_search(&offset).is_ok()
    }

    /// Forgets the boundaries before the group's committed position.
    pub(crate) fn discard_before(&mut self, position: Offset) {
        self.txn_boundary_offsets
            .drain(..self.txn_boundary_offsets.partition_point(|offset| *offset < position));
    }
}
