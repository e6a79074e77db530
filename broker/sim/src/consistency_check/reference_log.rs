//! The reference log, which is the first broker's log. The checker compares all other logs, all readers and all
//! acknowledgements with it.

use super::{BatchSummary, RecordDigest};

/// A batch summary whose `producer_id` is an index into the checker's list of producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexedBatch {
    pub(super) offset: u64,
    pub(super) producer_id: u32,
    pub(super) record_count: u32,
    pub(super) epoch: u64,
    pub(super) first_sequence: u64,
    pub(super) digest: RecordDigest,
}

impl IndexedBatch {
    pub(super) fn new(producer_id: u32, batch: &BatchSummary) -> Self {
        let BatchSummary { offset, epoch, first, count, digest, .. } = *batch;
        Self { offset, producer_id, record_count: count, epoch, first_sequence: first, digest }
    }

    pub(super) fn end_sequence(&self) -> u64 {
        self.first_sequence.saturating_add(self.record_count.into())
    }

    pub(super) fn end_offset(&self) -> u64 {
        self.offset.saturating_add(self.record_count.into())
    }
}

/// The part of the log that belongs to one producer.
#[derive(Debug, Default)]
struct ProducerLog {
    /// The producer's batches, as indexes into [`ReferenceLog::batches`], in ascending order of sequence number.
    batch_indexes: Vec<u32>,
    /// One past the highest used sequence number.
    next_sequence: u64,
    /// Each epoch of the producer, and the next sequence number at the time it was opened.
    first_sequence_by_epoch: Vec<(u64, u64)>,
}

/// A log entry that opens a producer epoch or skips sequence numbers, and contains no batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerMarker {
    /// Number of batches before the entry.
    pub(super) preceding_batch_count: usize,
    pub(super) producer_id: u32,
    pub(super) kind: ProducerMarkerKind,
}

/// The effect of an entry without a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProducerMarkerKind {
    /// The entry skips these sequence numbers.
    Skip { first: u64, end: u64 },
    /// The entry opens the producer with this epoch.
    Epoch { epoch: u64 },
}

/// The result of checking an entry's epoch and sequence numbers against its producer's earlier entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SequenceContinuity {
    Valid,
    /// The entry covers no sequence numbers.
    Empty,
    /// The entry carries a different epoch than the last opened one.
    Fenced {
        current_epoch: u64,
    },
    /// The entry opens an epoch that is not higher than the last one.
    Reused {
        previous_epoch: u64,
    },
    /// The entry leaves out these sequence numbers.
    Gap {
        from: u64,
        to: u64,
    },
    /// The entry's first sequence number is already in the log.
    Duplicated,
    /// The entry's first sequence number is not in the log, but higher ones are.
    Reordered {
        highest_sequence: u64,
    },
}

/// The log of the first broker, indexed by offset and by producer.
#[derive(Debug, Default)]
pub(super) struct ReferenceLog {
    pub(super) batches: Vec<IndexedBatch>,
    pub(super) markers: Vec<ProducerMarker>,
    producers: Vec<ProducerLog>,
}

impl ReferenceLog {
    /// Returns the end offset.
    pub(super) fn end_offset(&self) -> u64 {
        self.batches.last().map_or(0, IndexedBatch::end_offset)
    }

    /// Appends the next batch. If it was staged, its sequence numbers are already used.
    pub(super) fn push(&mut self, batch: IndexedBatch, was_staged: bool) -> SequenceContinuity {
        let index = u32::try_from(self.batches.len()).expect("less than four billion batches");
        let continuity =
            match self.mark_sequences_used(batch.producer_id, batch.first_sequence, batch.end_sequence()) {
                SequenceContinuity::Reordered { .. } if was_staged => SequenceContinuity::Valid,
                other => other,
            };
        let position = self.producers[batch.producer_id as usize]
            .batch_indexes
            .partition_point(|index| self.batches[*index as usize].first_sequence <= batch.first_sequence);
        let producer_log = self.producer_log(batch.producer_id);
        if !matches!(continuity, SequenceContinuity::Duplicated | SequenceContinuity::Reordered { .. }) {
            producer_log.batch_indexes.insert(position, index);
        }

        let fenced = producer_log
            .first_sequence_by_epoch
            .last()
            .map(|(epoch, _)| *epoch)
            .filter(|epoch| *epoch != batch.epoch);
        self.batches.push(batch);
        match (continuity, fenced) {
            (SequenceContinuity::Valid, Some(by)) => SequenceContinuity::Fenced { current_epoch: by },
            _ => continuity,
        }
    }

    /// Appends an entry that contains no batch.
    pub(super) fn push_marker(&mut self, producer_id: u32, kind: ProducerMarkerKind) -> SequenceContinuity {
        self.markers.push(ProducerMarker { preceding_batch_count: self.batches.len(), producer_id, kind });
        match kind {
            ProducerMarkerKind::Skip { first, end } => self.mark_sequences_used(producer_id, first, end),
            ProducerMarkerKind::Epoch { epoch } => {
                let producer_log = self.producer_log(producer_id);
                let before = producer_log.first_sequence_by_epoch.last().map(|(before, _)| *before);
                producer_log.first_sequence_by_epoch.push((epoch, producer_log.next_sequence));
                match before.filter(|before| *before >= epoch) {
                    Some(before) => SequenceContinuity::Reused { previous_epoch: before },
                    None => SequenceContinuity::Valid,
                }
            }
        }
    }

    fn mark_sequences_used(&mut self, producer: u32, first: u64, end: u64) -> SequenceContinuity {
        let is_present = self.offset_of_sequence(producer, first).is_some();
        let producer_log = self.producer_log(producer);
        let next = producer_log.next_sequence;
        producer_log.next_sequence = next.max(end);

        match first {
            _ if first >= end => SequenceContinuity::Empty,
            _ if first == next => SequenceContinuity::Valid,
            _ if first > next => SequenceContinuity::Gap { from: next, to: first - 1 },
            _ if is_present => SequenceContinuity::Duplicated,
            _ => SequenceContinuity::Reordered { highest_sequence: next - 1 },
        }
    }

    fn producer_log(&mut self, producer: u32) -> &mut ProducerLog {
        let at = producer as usize;
        if self.producers.len() <= at {
            self.producers.resize_with(at + 1, ProducerLog::default);
        }
        &mut self.producers[at]
    }

    /// Returns the batch that contains an offset.
    pub(super) fn batch_at_offset(&self, offset: u64) -> Option<&IndexedBatch> {
        let position = self.batches.partition_point(|batch| batch.offset <= offset);
        self.batches[..position].last().filter(|batch| offset < batch.end_offset())
    }

    /// Returns whether a sequence number is written or skipped, so that nothing else can be written with it.
    pub(super) fn is_sequence_used(&self, producer: u32, sequence: u64) -> bool {
        self.producers
            .get(producer as usize)
            .is_some_and(|producer_log| sequence < producer_log.next_sequence)
    }

    /// Returns the next sequence number at the time this epoch was opened, or `None` if the log never opens this epoch.
    pub(super) fn first_sequence_of_epoch(&self, producer: u32, epoch: u64) -> Option<u64> {
        let epochs = &self.producers.get(producer as usize)?.first_sequence_by_epoch;
        epochs.iter().find(|(opened, _)| *opened == epoch).map(|(_, next)| *next)
    }

    /// Returns the offset of a sequence number.
    pub(super) fn offset_of_sequence(&self, producer: u32, sequence: u64) -> Option<u64> {
        self.batch_at_sequence(producer, sequence)
            .map(|batch| batch.offset + (sequence - batch.first_sequence))
    }

    /// Returns the batch that contains a sequence number.
    pub(super) fn batch_at_sequence(&self, producer: u32, sequence: u64) -> Option<&IndexedBatch> {
        let indexes = &self.producers.get(producer as usize)?.batch_indexes;
        let position =
            indexes.partition_point(|index| self.batches[*index as usize].first_sequence <= sequence);
        Some(&self.batches[*indexes[..position].last()? as usize])
            .filter(|batch| sequence < batch.end_sequence())
    }
}
