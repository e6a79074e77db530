//! Reads a chain of batches: those of one topic or one producer, each of which has the location of its predecessor
//! (`sequor_state::topics`).
//!
//! The reader touches only those batches, and not the rest of their entries. It verifies their own checksums instead of
//! the entry's. It loads the adjacent parts of a cold log only while the chain fills most of them.
//!
//! A link of a chain can be a placement (`sequor_state::staging`). The reader then follows the chain of its run, and
//! gives the staged batches the prefixes that they would have had if the commit had appended them.

use bytes::Bytes;
use sequor_protocol::{
    BatchLocation, BatchPosition, Offset, Rejection, StoredBatch, batch::Batch, limits::BATCH_BYTES_MAX,
    stored_batch::PREFIX_BYTES,
};
use sequor_state::{
    ops::{ExtentBatch, Placement},
    staging::table::Run,
    topics::{extent::Extent, topic::Topic},
};
use sequor_wal::{Index, Log, PrefetchTask, ReadError};

use super::indexed_state_machine::AppliedView;
use crate::core::{reads::DiskReadRetries, replica::SCAN_READ_AHEAD_BYTES};

/// CPU cost of reading one location, in work units. Each KiB costs one more.
const WORK_PER_LOCATION: usize = 16;
/// The disk reads at least one page of this many bytes for a batch.
const PAGE_BYTES: u64 = 4096;
/// The density of a sparse chain is measured again after this many bytes of log.
const DENSITY_SPAN_BYTES_MAX: u64 = 16 << 20;

/// The links that a chain follows, and the offsets that it is ordered by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) enum ChainKind {
    /// The batches of a producer, with their log offsets.
    Producer,
    /// The batches of a topic, with their topic offsets.
    Topic,
    /// The staged batches of a run, with their positions in it.
    Run,
}

impl ChainKind {
    /// Returns the offset of a position as this chain counts it, and the chain's previous link.
    fn link(self, position: &BatchPosition) -> (Offset, Option<BatchLocation>) {
        match self {
            Self::Producer | Self::Run => (position.offset, position.previous),
            Self::Topic => (position.topic.offset, position.topic.previous),
        }
    }
}

/// What a location of a chain holds.
enum ChainItem {
    Batches(Vec<ChainedBatch>),
    Placement(Placement),
}

/// A verified batch of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) struct ChainedBatch {
    /// The offset of the first record, as the chain counts it.
    pub(in crate::core) first_offset: Offset,
    pub(in crate::core) position: BatchPosition,
    pub(in crate::core) batch: Batch,
    /// The location that holds this copy of the batch, without the batches after it, or else its placement.
    location: BatchLocation,
    /// Whether the batch was staged, and `location` is that of its placement.
    is_placed: bool,
    /// The entry that holds the records.
    pub(in crate::core) entry_index: Index,
    /// The prefix and the batch, as stored.
    pub(in crate::core) encoded: Bytes,
    previous_location: Option<BatchLocation>,
}

impl ChainedBatch {
    /// Returns the location of this batch alone, or that of its placement. Relocated batches otherwise share one.
    pub(in crate::core) fn own_location(&self) -> BatchLocation {
        if self.is_placed {
            return self.location;
        }
        let bytes = self.encoded.len() as u32;
        BatchLocation { at: self.location.at + self.location.bytes - bytes, bytes, ..self.location }
    }

    /// Describes the batches of a topic for the split of their extent. Those of one placement become one.
    pub(super) fn to_extent_batches(batches: &[Self]) -> Vec<ExtentBatch> {
        batches.chunk_by(|one, next| one.location == next.location).map(Self::describe).collect()
    }

    /// Describes one or more batches at the same location.
    pub(super) fn describe(run: &[Self]) -> ExtentBatch {
        ExtentBatch {
            topic_offset: run[0].first_offset,
            log_offset: run[0].position.offset,
            record_count: run.iter().map(|it| it.batch.record_count()).sum(),
            stored_bytes: run.iter().map(|it| it.encoded.len() as u32).sum(),
            written_at_ms: run[0].position.topic.written_ms,
            chain_end_location: run[0].location,
            first_entry_index: run[0].entry_index,
        }
    }

    /// Gives a batch of a run the position that its placement assigns. `location` is that of the placement.
    fn placed(self, kind: ChainKind, placement: &Placement, location: BatchLocation) -> Self {
        let position = placement.position_after(self.first_offset.0);
        let first_unacked = self.batch.first_sequence();
        let encoded = StoredBatch { position, first_unacked, batch: self.batch.into_bytes() }.to_bytes();
        // The batch refers to the copy, so that it does not keep the segment with the original.
        let batch = Batch::parse_trusted(encoded.slice(PREFIX_BYTES..));
        let (first_offset, previous_location) = kind.link(&position);
        Self {
            first_offset,
            position,
            batch: batch.expect("the batch was verified"),
            location,
            entry_index: self.entry_index,
            is_placed: true,
            encoded,
            previous_location,
        }
    }

    /// Returns a copy without the records before the topic offset `first`, whose topic chain continues at `previous`.
    pub(super) fn encode_copy(&self, first: Offset, previous: Option<BatchLocation>) -> Bytes {
        let mut position = self.position;
        position.topic.previous = previous;
        let mut batch = self.batch.bytes().clone();
        let removed = first.0 - self.first_offset.0;
        if removed > 0 {
            let rest = self.batch.without_first_records(removed as u32);
            let rest = rest.expect("the leader has validated the records, and the last one is not trimmed");
            // If the producer has compressed much better, the extent might no longer fit into an entry.
            if rest.len() <= batch.len().max(BATCH_BYTES_MAX / 2) {
                batch = rest;
                position.offset = position.offset.plus(removed);
                position.topic.offset = first;
            }
        }
        StoredBatch { position, first_unacked: self.batch.first_sequence(), batch }.to_bytes()
    }
}

/// The batches of a chain in ascending order, or the disk read that is needed to continue.
pub(in crate::core) type ChainRead<T = Vec<ChainedBatch>> = Result<Result<T, PrefetchTask>, ReadError>;

/// Measures how much of the log a reader's batches fill, to choose between exact reads and read-ahead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ChainDensity {
    /// The lowest and the highest entry of the batches.
    entry_index_bounds: Option<(Index, Index)>,
    /// The bytes that the reader may load for the batches: twice their size, and a page for each.
    prefetch_budget_bytes: u64,
    /// The entry and byte offset of the last batch of the previous read. Batches up to there do not count again.
    previous_read_last_position: (Index, u32),
}

impl ChainDensity {
    fn index_bounds_including(self, index: Index) -> (Index, Index) {
        self.entry_index_bounds
            .map_or((index, index), |(lowest, highest)| (lowest.min(index), highest.max(index)))
    }

    fn record_batch(&mut self, location: BatchLocation) {
        self.entry_index_bounds = Some(self.index_bounds_including(location.index));
        if (location.index, location.at) > self.previous_read_last_position {
            self.prefetch_budget_bytes += 2 * u64::from(location.bytes) + PAGE_BYTES;
        }
    }

    /// Returns how many bytes to load on each side of a missing batch in the entry `index`.
    fn prefetch_window_bytes(&mut self, log: &Log, index: Index) -> u64 {
        let (lowest, highest) = self.index_bounds_including(index);
        match log.estimate_bytes_between(lowest, highest) {
            Some(span) if span <= self.prefetch_budget_bytes => return span.min(SCAN_READ_AHEAD_BYTES),
            Some(span) if span <= DENSITY_SPAN_BYTES_MAX => {}
            _ => *self = Self::default(),
        }
        0
    }
}

/// Follows a chain backwards. It keeps its progress while it waits for the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::core) struct ChainReader {
    /// The arguments of the read in progress.
    current_read_args: Option<(ChainKind, BatchLocation, Offset)>,
    /// The batches that were read so far, newest first.
    batches: Vec<ChainedBatch>,
    retries: DiskReadRetries,
    density: ChainDensity,
    /// Reads the runs of the placements in the chain.
    run_reader: Option<Box<ChainReader>>,
}

impl ChainReader {
    /// Returns the batches up to the location `last` that have a record at or after `from`. After a disk read, a call
    /// with the same arguments continues where this one stopped.
    pub(in crate::core) fn read_batches(
        &mut self,
        applied: AppliedView<'_>,
        kind: ChainKind,
        last: BatchLocation,
        from: Offset,
    ) -> ChainRead {
        if self.current_read_args != Some((kind, last, from)) {
            self.finish_and_take_batches();
            self.current_read_args = Some((kind, last, from));
        }

        while let Some(location) = self
            .batches
            .last()
            .map_or(Some(last), |oldest| oldest.previous_location.filter(|_| oldest.first_offset > from))
        {
            // A producer's chain leads into the trimmed part of the log. A topic's extents are retained.
            if kind == ChainKind::Producer && location.index < applied.log().first_index() {
                break;
            }

            let BatchLocation { index, at, bytes } = location;
            let part = at as usize..(at + bytes) as usize;
            let data =
                match applied.replica.read_entry_bytes(index, part.clone(), self.retries.blocking_policy()) {
                    Err(ReadError::NotInMemory { .. }) => {
                        self.retries = self.retries.incremented();
                        let window_bytes = self.density.prefetch_window_bytes(applied.log(), index);
                        let fetch = applied.log().prefetch_task(index, part);
                        return Ok(Err(fetch.with_read_behind(window_bytes).with_read_ahead(window_bytes)));
                    }
                    data => data?,
                };

            self.retries = DiskReadRetries::default();
            self.density.record_batch(location);
            applied.budget.charge(WORK_PER_LOCATION + part.len() / 1024);
            let item = match decode_item(kind, location, data) {
                Ok(item) => item,
                // Reading the whole entry verifies its checksum, and so reports the corruption.
                Err(_) => decode_item(kind, location, applied.log().entry(index)?.data.slice(part))
                    .expect("the index points at stored batches"),
            };
            let batches = match item {
                ChainItem::Batches(batches) => batches,
                ChainItem::Placement(placement) => {
                    match self.read_placement(applied, kind, (&placement, location), from)? {
                        Ok(batches) if batches.is_empty() => break,
                        Ok(batches) => batches,
                        Err(fetch) => return Ok(Err(fetch)),
                    }
                }
            };
            self.batches.extend(batches.into_iter().rev());
        }

        let newest_first = self.finish_and_take_batches().into_iter();
        Ok(Ok(newest_first
            .rev()
            .filter(|it| it.first_offset.plus(it.batch.record_count().into()) > from)
            .collect()))
    }

    /// Returns the batches of a placement at this location that have a record at or after `from`. It reads no earlier
    /// ones, which may be deleted.
    pub(in crate::core) fn read_placement(
        &mut self,
        applied: AppliedView<'_>,
        kind: ChainKind,
        (placement, location): (&Placement, BatchLocation),
        from: Offset,
    ) -> ChainRead {
        let (first, _) = kind.link(&placement.position_after(0));
        let skipped = from.0.saturating_sub(first.0);
        if skipped >= placement.run().record_count.into() {
            return Ok(Ok(Vec::new()));
        }
        let staged = self.run_reader.get_or_insert_default().read_run(applied, placement.run(), skipped)?;
        Ok(staged.map(|all| all.into_iter().map(|batch| batch.placed(kind, placement, location)).collect()))
    }

    /// Returns the batches of a run as they were staged, without those among its first `skipped` records.
    pub(super) fn read_run(&mut self, applied: AppliedView<'_>, run: &Run, skipped: u64) -> ChainRead {
        self.read_batches(applied, ChainKind::Run, run.last_batch_location(), Offset(skipped))
    }

    /// Ends the read in progress, and returns its batches, newest first.
    fn finish_and_take_batches(&mut self) -> Vec<ChainedBatch> {
        if let Some((_, last, _)) = self.current_read_args.take() {
            self.density.previous_read_last_position = (last.index, last.at);
        }
        self.retries = DiskReadRetries::default();
        std::mem::take(&mut self.batches)
    }

    /// Returns the batches of an extent that have readable records.
    pub(in crate::core) fn read_extent(
        &mut self,
        applied: AppliedView<'_>,
        topic: &Topic,
        extent: &Extent,
    ) -> ChainRead {
        self.read_batches(
            applied,
            ChainKind::Topic,
            extent.last_batch_location(),
            extent.first_topic_offset.max(topic.first_offset()),
        )
    }

    /// Finds the first readable record of an extent whose log offset is at least `log_offset`. The extent must end
    /// after that offset. Returns the record's topic offset.
    pub(in crate::core) fn find_record_from_log_offset(
        &mut self,
        applied: AppliedView<'_>,
        (topic, extent): (&Topic, &Extent),
        log_offset: Offset,
    ) -> ChainRead<Offset> {
        Ok(self.read_extent(applied, topic, extent)?.map(|batches| {
            let ends_later =
                |it: &ChainedBatch| it.position.offset.plus(it.batch.record_count().into()) > log_offset;
            let found = batches.into_iter().find(ends_later).expect("the extent ends after the offset");
            found
                .first_offset
                .plus(log_offset.0.saturating_sub(found.position.offset.0))
                .max(topic.first_offset())
        }))
    }
}

/// Decodes and verifies the batches or the placement at a location.
fn decode_item(kind: ChainKind, location: BatchLocation, mut data: Bytes) -> Result<ChainItem, Rejection> {
    let malformed = Rejection::Malformed { what: sequor_protocol::InvalidRequestPart::Batch };
    if data.len() != location.bytes as usize {
        return Err(malformed);
    }
    if let Some(placement) = Placement::from_chain_item(&data) {
        return Ok(ChainItem::Placement(placement));
    }

    let mut batches = Vec::with_capacity(1);
    while !data.is_empty() {
        let mut encoded = data.clone();
        let StoredBatch { position, batch, .. } = StoredBatch::take_verified(&mut data)?;
        encoded.truncate(encoded.len() - data.len());
        let (first_offset, previous_location) = kind.link(&position);
        batches.push(ChainedBatch {
            first_offset,
            position,
            batch: Batch::parse(batch)?,
            location: BatchLocation { bytes: location.bytes - data.len() as u32, ..location },
            is_placed: false,
            entry_index: location.index,
            encoded,
            previous_location,
        });
    }
    Ok(ChainItem::Batches(batches))
}
