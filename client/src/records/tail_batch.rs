//! A batch that was read from the log.

use std::sync::Arc;

use crate::{
    core::DeliveredBatch,
    protocol::{
        BatchPosition, Offset, RecordFilter,
        batch::{Batch, RecordRef},
    },
    records::tail_record::{RecordTopic, TailRecord},
};

/// The part of a producer's batch that a [`Tail`](crate::Tail) was asked for. The checksum has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailBatch {
    /// The offset at which this part starts. It is a topic offset if the tail reads a topic.
    pub first_offset: Offset,
    /// The name of the producer. For an anonymous producer, `#` followed by its session ID.
    pub producer: Arc<str>,
    /// The whole batch as its producer wrote it, but decompressed. It includes the records that the tail omits.
    #[doc(hidden)]
    pub batch: Batch,
    /// The position of the whole batch in the log and in its topic.
    #[doc(hidden)]
    pub position: BatchPosition,
    /// Number of records at the start of `batch` that precede this part.
    pub records_to_skip: u32,
    end_offset: Offset,
    filter: Arc<RecordFilter>,
}

impl TailBatch {
    pub(crate) fn new(delivered: DeliveredBatch, producer: Arc<str>, filter: Arc<RecordFilter>) -> Self {
        let DeliveredBatch { first_offset: offset, position, records_to_skip, batch } = delivered;
        let first_offset = offset.plus(records_to_skip.into());
        let end_offset = offset.plus(batch.record_count().into());
        Self { first_offset, producer, batch, position, records_to_skip, end_offset, filter }
    }

    /// Returns the records that match the tail's filter.
    pub fn records(&self) -> impl Iterator<Item = TailRecord> {
        let records = self.offsets().zip(self.batch.records().skip(self.records_to_skip as usize)).map(
            move |(offset, record)| {
                let mut record = record.expect("the client core validates every batch that it delivers");
                let index = u64::from(self.records_to_skip) + offset.0 - self.first_offset.0;
                let topic =
                    record.topic.take().zip(self.position.topic_offset()).map(|(name, first)| RecordTopic {
                        name,
                        offset: first.plus(index),
                        log_offset: self.position.offset.plus(index),
                    });
                let sequence = self.batch.first_sequence().plus(index);
                TailRecord { topic, ..TailRecord::new(offset, Arc::clone(&self.producer), sequence, record) }
            },
        );
        records.filter(|record| record.matches(&self.filter))
    }

    /// Like [`TailBatch::records`], but borrows the records. Cheaper when most records are inspected and discarded.
    pub fn borrowed_records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let records =
            self.offsets().zip(self.batch.records().into_borrowed().skip(self.records_to_skip as usize));
        records.filter_map(|(offset, record)| {
            let record = record.expect("the client core validates every batch that it delivers");
            self.filter.matches(&self.producer, record.key, offset).then_some(record)
        })
    }

    /// Returns the offset after this part.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.end_offset
    }

    fn offsets(&self) -> impl Iterator<Item = Offset> + use<> {
        (self.first_offset.0..self.end_offset.0).map(Offset)
    }

    /// Removes and returns the records from an offset within this part on.
    pub(crate) fn split_off(&mut self, offset: Offset) -> Self {
        let skipped = u32::try_from(offset.0 - self.first_offset.0).expect("the offset is within the batch");
        let rest =
            Self { first_offset: offset, records_to_skip: self.records_to_skip + skipped, ..self.clone() };
        self.end_offset = offset;
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Epoch, ProducerId, Sequence, batch::BatchBuilder};

    fn batch(offset: u64, count: u64, records_to_skip: u32) -> TailBatch {
        let mut builder = BatchBuilder::new();
        (0..count).for_each(|at| builder.push_value(None, &[at as u8], 0).unwrap());
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(100))).unwrap();
        TailBatch::new(
            DeliveredBatch {
                first_offset: Offset(offset),
                records_to_skip,
                batch,
                position: Default::default(),
            },
            "p".into(),
            Arc::default(),
        )
    }

    fn records_of(batch: &TailBatch) -> Vec<(u64, u64, u8)> {
        let see = |at: TailRecord| (at.offset.0, at.sequence.0, at.value.unwrap()[0]);
        let seen: Vec<_> = batch.records().map(see).collect();
        let borrowed = batch.borrowed_records().map(|record| record.value.unwrap()[0]);
        assert!(borrowed.eq(seen.iter().map(|(.., value)| *value)));
        seen
    }

    #[test]
    fn skipping_records_preserves_offsets_and_sequence_numbers() {
        assert_eq!(records_of(&batch(10, 3, 1)), [(11, 101, 1), (12, 102, 2)]);
        assert_eq!(batch(10, 3, 1).end_offset(), Offset(13));
    }

    #[test]
    fn each_record_is_in_one_part_of_a_split_batch() {
        let mut start = batch(10, 4, 1);
        let rest = start.split_off(Offset(13));
        assert_eq!(records_of(&start), [(11, 101, 1), (12, 102, 2)]);
        assert_eq!(records_of(&rest), [(13, 103, 3)]);
        assert_eq!((start.end_offset(), rest.end_offset()), (Offset(13), Offset(14)));
    }
}
