//! Reads a chain of batches: those of one topic or one producer, each of which has the location of its predecessor
//! (`sequor_state::topics`).
//!
//! The reader touches only those batches, and not the rest of their entries. It verifies their own checksums instead of
//! the entry's.

use bytes::Bytes;
use sequor_protocol::{
    BatchLocation, BatchPosition, Offset, Rejection, StoredBatch, TopicPosition, batch::Batch,
};
use sequor_state::topics::{extent::Extent, topic::Topic};
use sequor_wal::{Index, PrefetchTask, ReadError};

use super::indexed_state_machine::AppliedView;
use crate::core::reads::DiskReadRetries;

/// CPU cost of reading one location, in work units. Each KiB costs one more.
const WORK_PER_LOCATION: usize = 16;

/// The links that a chain follows, and the offsets that it is ordered by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) enum ChainKind {
    /// The batches of a producer, with their log offsets.
    Producer,
    /// The batches of a topic, with their topic offsets.
    Topic,
}

/// A verified batch of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) struct ChainedBatch {
    /// The offset of the first record, as the chain counts it.
    pub(in crate::core) first: Offset,
    pub(in crate::core) position: BatchPosition,
    pub(in crate::core) batch: Batch,
    /// The entry that holds this copy of the batch.
    pub(in crate::core) index: Index,
    /// The prefix and the batch, as stored.
    pub(in crate::core) stored: Bytes,
    previous: Option<BatchLocation>,
}

impl ChainedBatch {
    /// Returns the batch as it is stored, but without its records before the topic offset `first`.
    pub(super) fn stored_from(&self, first: Offset) -> Bytes {
        let count = first.0.saturating_sub(self.first.0);
        let Some(batch) = (count > 0).then(|| self.batch.without_first(count as u32)).flatten() else {
            return self.stored.clone();
        };
        let topic = self.position.topic.map(|topic| TopicPosition { offset: first, ..topic });
        let position = BatchPosition { offset: self.position.offset.plus(count), topic, ..self.position };
        StoredBatch { position, first_unacked: self.batch.first_sequence(), batch }.to_bytes()
    }
}

/// The batches of a chain in ascending order, or the disk read that is needed to continue.
pub(in crate::core) type ChainRead<T = Vec<ChainedBatch>> = Result<Result<T, PrefetchTask>, ReadError>;

/// Follows a chain backwards. It keeps its progress while it waits for the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::core) struct ChainReader {
    /// The arguments of the read in progress.
    request: Option<(ChainKind, BatchLocation, Offset)>,
    /// The batches that were read so far, newest first.
    batches: Vec<ChainedBatch>,
    retries: DiskReadRetries,
}

impl ChainReader {
    /// Returns the batches up to the location `last` that have a record at or after `from`. After a disk read, a call
    /// with the same arguments continues where this one stopped.
    pub(in crate::core) fn read(
        &mut self,
        applied: AppliedView<'_>,
        kind: ChainKind,
        last: BatchLocation,
        from: Offset,
    ) -> ChainRead {
        if self.request != Some((kind, last, from)) {
            *self = Self { request: Some((kind, last, from)), ..Self::default() };
        }
        while let Some(location) =
            self.batches.last().map_or(Some(last), |oldest| oldest.previous.filter(|_| oldest.first > from))
        {
            // A producer's chain leads into the trimmed part of the log. A topic's extents are retained.
            if kind == ChainKind::Producer && location.index < applied.log().first_index() {
                break;
            }
            let BatchLocation { index, at, bytes } = location;
            let part = at as usize..(at + bytes) as usize;
            let data = match applied.replica.read_range(index, part.clone(), self.retries.blocking_policy()) {
                Err(ReadError::NotInMemory { .. }) => {
                    self.retries = self.retries.incremented();
                    return Ok(Err(applied.log().prefetch_task(index, part)));
                }
                data => data?,
            };
            self.retries = DiskReadRetries::default();
            applied.work_units.update(|units| units + WORK_PER_LOCATION + part.len() / 1024);
            let batches = match decode(kind, location, data) {
                Ok(batches) => batches,
                // Reading the whole entry verifies its checksum, and so reports the corruption.
                Err(_) => decode(kind, location, applied.log().entry(index)?.data.slice(part))
                    .expect("the index points at stored batches"),
            };
            self.batches.extend(batches.into_iter().rev());
        }
        let newest_first = std::mem::take(self).batches.into_iter();
        Ok(Ok(newest_first.rev().filter(|it| it.first.plus(it.batch.count().into()) > from).collect()))
    }

    /// Returns the batches of an extent that have readable records.
    pub(in crate::core) fn read_extent(
        &mut self,
        applied: AppliedView<'_>,
        topic: &Topic,
        extent: &Extent,
    ) -> ChainRead {
        self.read(applied, ChainKind::Topic, extent.last(), extent.start.max(topic.first()))
    }

    /// Finds the first readable record of an extent whose log offset is at least `log_offset`. The extent must end
    /// after that offset. Returns the record's topic offset, its log offset, and the entry that holds it.
    pub(in crate::core) fn find_log_offset(
        &mut self,
        applied: AppliedView<'_>,
        (topic, extent): (&Topic, &Extent),
        log_offset: Offset,
    ) -> ChainRead<(Offset, Offset, Index)> {
        Ok(self.read_extent(applied, topic, extent)?.map(|batches| {
            let found =
                batches.iter().find(|it| it.position.offset.plus(it.batch.count().into()) > log_offset);
            let ChainedBatch { first, position, index, .. } =
                found.expect("the extent ends after the offset");
            let skipped =
                log_offset.0.saturating_sub(position.offset.0).max(topic.first().0.saturating_sub(first.0));
            (first.plus(skipped), position.offset.plus(skipped), *index)
        }))
    }
}

/// Decodes and verifies the batches at a location.
fn decode(kind: ChainKind, location: BatchLocation, mut data: Bytes) -> Result<Vec<ChainedBatch>, Rejection> {
    let malformed = Rejection::Malformed { what: sequor_protocol::InvalidRequestPart::Batch };
    if data.len() != location.bytes as usize {
        return Err(malformed);
    }
    let mut batches = Vec::with_capacity(1);
    while !data.is_empty() {
        let mut stored = data.clone();
        let StoredBatch { position, batch, .. } = StoredBatch::take_verified(&mut data)?;
        stored.truncate(stored.len() - data.len());
        let (first, previous) = match (kind, position.topic) {
            (ChainKind::Producer, _) => (position.offset, position.previous),
            (ChainKind::Topic, Some(topic)) => (topic.offset, topic.previous),
            (ChainKind::Topic, None) => return Err(malformed),
        };
        batches.push(ChainedBatch {
            first,
            position,
            batch: Batch::parse(batch)?,
            index: location.index,
            stored,
            previous,
        });
    }
    Ok(batches)
}
