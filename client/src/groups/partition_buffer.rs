//! The newest records of a shared read, sorted by partition.

use std::{collections::VecDeque, num::NonZeroU32};

use crate::{
    protocol::{HashPartition, Offset},
    records::{tail_batch::TailBatch, tail_record::TailRecord},
};

/// The buffered records of one partition.
#[derive(Clone, Debug)]
struct PartitionQueue {
    /// The offset from which no record of the partition is missing.
    start: Offset,
    records: VecDeque<TailRecord>,
}

/// Keeps the records of a read until they are evicted, oldest batch first.
///
/// Invariants: each queue has all of its partition's records from its `start` to `end`, in offset order. `bytes` is the
/// sum of the sizes in `batches`.
#[derive(Debug)]
pub(super) struct PartitionBuffer {
    partition_count: NonZeroU32,
    queues: Vec<PartitionQueue>,
    /// The end offset of each batch, and its size in memory in bytes.
    batches: VecDeque<(Offset, usize)>,
    bytes: usize,
    end: Offset,
    evicted_end: Offset,
}

impl PartitionBuffer {
    /// Creates the buffer of a read that starts at `from`.
    pub(super) fn new(from: Offset, partition_count: NonZeroU32) -> Self {
        let queue = PartitionQueue { start: from, records: VecDeque::new() };
        Self {
            partition_count,
            queues: vec![queue; partition_count.get() as usize],
            batches: VecDeque::new(),
            bytes: 0,
            end: from,
            evicted_end: Offset(0),
        }
    }

    /// Returns the offset that the read has reached.
    pub(super) fn end(&self) -> Offset {
        self.end
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the end of the last evicted batch, or 0.
    pub(super) fn evicted_end(&self) -> Offset {
        self.evicted_end
    }

    /// Returns whether a partition can continue at `position` with this buffer, without missing a record.
    pub(super) fn covers(&self, partition: HashPartition, position: Offset) -> bool {
        let queue =
            self.queues.get(partition.number as usize).filter(|_| partition.of == self.partition_count);
        queue.is_some_and(|queue| (queue.start..=self.end).contains(&position))
    }

    /// Returns a partition's first buffered record from a position that the buffer [covers](Self::covers).
    pub(super) fn first_from(&self, partition: HashPartition, position: Offset) -> Option<&TailRecord> {
        let records = &self.queues[partition.number as usize].records;
        records.get(records.partition_point(|record| record.offset < position))
    }

    /// Adds the next batch of the read.
    pub(super) fn push(&mut self, batch: &TailBatch) {
        // One record keeps its whole batch in memory.
        let mut bytes = batch.batch.decompressed_bytes();
        for record in batch.records() {
            let number =
                HashPartition::number_for_record(record.key.as_deref(), record.offset, self.partition_count);
            bytes += size_of::<TailRecord>() + size_of_val(record.headers.as_slice());
            self.queues[number as usize].records.push_back(record);
        }
        self.batches.push_back((batch.end_offset(), bytes));
        self.bytes += bytes;
        self.skip_to(batch.end_offset());
    }

    /// Records that the read has no further record before `offset`.
    pub(super) fn skip_to(&mut self, offset: Offset) {
        self.end = self.end.max(offset);
    }

    /// Evicts batches that end at or before `before`, until at most `bytes_max` bytes are left.
    pub(super) fn evict(&mut self, bytes_max: usize, before: Offset) {
        while self.bytes > bytes_max
            && let Some((end, bytes)) = self.batches.pop_front_if(|(end, _)| *end <= before)
        {
            self.bytes -= bytes;
            self.evicted_end = end;
            for queue in &mut self.queues {
                while let Some(evicted) = queue.records.pop_front_if(|record| record.offset < end) {
                    queue.start = evicted.offset.plus(1);
                }
            }
        }
    }
}
