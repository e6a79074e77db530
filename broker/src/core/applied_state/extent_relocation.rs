//! The phase of a relocation that copies the records of topics (`sequor_state::ops::RelocateRecords`).
//!
//! The scan collects copies across disk reads until they fill a slice. An entry for each small extent would consist
//! mostly of padding.

use std::sync::Arc;

use sequor_protocol::Offset;
use sequor_state::{
    ops::{Operation, RelocateRecords},
    state_machine::StateMachine,
    topics::{extent::Extent, topic::Topic},
};
use sequor_wal::{PrefetchTask, ReadError};

use super::{
    chain_reader::{ChainReader, ChainedBatch},
    indexed_state_machine::AppliedView,
    reclaim_plan::ReclaimStep,
    relocation::{ITEMS_PER_SLICE, Slice},
};

/// Maximum number of copies in a slice.
const COPIES_MAX: usize = 256;

/// A copy that is not proposed yet. It is valid while the extent is unchanged.
#[derive(Debug)]
struct PendingCopy {
    topic_name: Arc<str>,
    extent: Extent,
    operation: Operation,
    bytes: usize,
}

impl PendingCopy {
    fn is_valid(&self, head: &StateMachine) -> bool {
        let topic = head.topics().get(&self.topic_name).filter(|topic| !topic.has_partly_trimmed_extent());
        topic.and_then(|topic| topic.extents_from(self.extent.first_topic_offset).next())
            == Some(&self.extent)
    }
}

/// Why the scan has stopped.
enum ScanEnd {
    Paused(Option<PrefetchTask>),
    SliceComplete,
}

/// A scan of all extents, by topic name and offset.
#[derive(Debug, Default)]
pub(super) struct ExtentScan {
    topic_name: Arc<str>,
    offset: Offset,
    is_done: bool,
    reader: ChainReader,
    pending: Vec<PendingCopy>,
}

impl ExtentScan {
    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Continues the scan of the speculative state `head`. A slice has at most `bytes_max` bytes, unless its only copy
    /// is larger.
    pub(super) fn next_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        step: ReclaimStep,
        bytes_max: usize,
    ) -> Result<Slice, ReadError> {
        if let Some(stale) = self.pending.iter().position(|copy| !copy.is_valid(head)) {
            self.topic_name = Arc::clone(&self.pending[stale].topic_name);
            self.offset = self.pending[stale].extent.first_topic_offset;
            self.pending.truncate(stale);
        }
        Ok(match self.collect_copies(applied, head, step, bytes_max)? {
            ScanEnd::Paused(fetch) => (Vec::new(), Vec::from_iter(fetch)),
            ScanEnd::SliceComplete => {
                (self.pending.drain(..).map(|copy| copy.operation).collect(), Vec::new())
            }
        })
    }

    fn collect_copies(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        step: ReclaimStep,
        bytes_max: usize,
    ) -> Result<ScanEnd, ReadError> {
        let mut slice_bytes: usize = self.pending.iter().map(|copy| copy.bytes).sum();
        let mut read_bytes = 0;
        let mut scanned = 0;
        for (name, topic) in head.topics().iter_from(&self.topic_name) {
            if *name != self.topic_name {
                self.topic_name = Arc::clone(name);
                self.offset = Offset(0);
            }
            scanned += 1;
            if scanned > ITEMS_PER_SLICE {
                return Ok(ScanEnd::Paused(None));
            }

            for extent in topic.extents_from(self.offset) {
                scanned += 1;
                if scanned > ITEMS_PER_SLICE || read_bytes > 2 * bytes_max {
                    return Ok(ScanEnd::Paused(None));
                }
                if extent.first_entry_index < step.end_index {
                    if topic.has_partly_trimmed_extent() {
                        return Ok(ScanEnd::Paused(None));
                    }
                    let batches = match self.reader.read_extent(applied, topic, extent)? {
                        Ok(batches) => batches,
                        Err(fetch) => return Ok(ScanEnd::Paused(Some(fetch))),
                    };
                    read_bytes += extent.stored_bytes() as usize;
                    let copy = copy_of(name, topic, extent, &batches, step);
                    let is_old = |part: &Extent| part.first_entry_index < step.end_index;
                    let has_more = copy.parts.iter().filter(|part| is_old(part)).count() > 1;
                    let operation = Operation::RelocateRecords(copy);
                    let bytes = operation.encoded_bytes_max();
                    slice_bytes += bytes;
                    if !self.pending.is_empty() && slice_bytes > bytes_max {
                        return Ok(ScanEnd::SliceComplete);
                    }
                    self.pending.push(PendingCopy {
                        topic_name: Arc::clone(name),
                        extent: *extent,
                        operation,
                        bytes,
                    });
                    if has_more || self.pending.len() == COPIES_MAX || slice_bytes + bytes > bytes_max {
                        return Ok(ScanEnd::SliceComplete);
                    }
                }
                self.offset = extent.end_topic_offset;
            }
        }
        self.is_done = true;
        Ok(ScanEnd::SliceComplete)
    }
}

/// Returns the operation that copies the `batches` of an extent, or the first adjacent ones that `step` must copy.
/// Staged batches can be older than those before them, so further ones may remain.
fn copy_of(
    name: &str,
    topic: &Topic,
    extent: &Extent,
    batches: &[ChainedBatch],
    step: ReclaimStep,
) -> RelocateRecords {
    let is_copied = |batch: &ChainedBatch| !step.splits_extents || batch.entry_index < step.end_index;
    let start = batches.iter().position(is_copied).unwrap_or(0);
    let end = start + batches[start..].iter().take_while(|batch| is_copied(batch)).count().max(1);

    let mut parts = Vec::new();
    if end - start < batches.len() {
        let all: Vec<_> = batches.chunks(1).map(ChainedBatch::describe).collect();
        let ranges = [&all[..start], &all[start..end], &all[end..]];
        parts.extend(ranges.into_iter().filter_map(|part| extent.part(&all[0], part)));
    }
    // The times of a part are estimated from wall clocks. A relocation must not change when records expire.
    for part in parts.iter_mut().filter(|_| topic.expires_as_whole(extent)) {
        part.first_log_time_ms = extent.first_log_time_ms;
        part.last_log_time_ms = extent.last_log_time_ms;
    }

    let first_offset = batches[start].first_offset.max(extent.first_topic_offset);
    let previous = if start > 0 { parts.first() } else { topic.extent_before(first_offset) };
    let mut copies =
        vec![batches[start].encode_copy(first_offset, previous.map(Extent::last_batch_location))];
    copies.extend(batches[start + 1..end].iter().map(|batch| batch.encoded.clone()));
    RelocateRecords {
        topic_name: name.to_owned(),
        parts,
        first_offset,
        batches: copies.concat().into(),
        batches_byte_offset: 0,
    }
}
