//! Preallocates spare segments before the log needs them, so that no append waits for a segment to be created.
//!
//! Spare segments are also a reserve for when the disk is full, or the process cannot open or map more files. The log
//! reports the first failed preallocation while the other spare segments are still available. The broker can then
//! reject client writes and still complete its own essential writes.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    Disk, LogSettings, OsResource, PreallocateResult, PreallocateTask, SpareSegment,
    format::segment::SegmentHeader,
};

/// The spare segments that are ready, and the one that is being preallocated.
///
/// Invariants:
/// - ids are contiguous and ascend in order of use, and no file is created twice with the same id;
/// - at most one task is in flight; otherwise a segment could be used after one with a higher id;
/// - `exhausted_resource` is set from the first failed task until the configured number of spare segments is ready.
#[derive(Debug)]
pub(crate) struct SpareSegmentPool {
    disk: Arc<dyn Disk>,
    cluster_id: [u8; 16],
    incarnation: [u8; 16],
    ready_segments: VecDeque<SpareSegment>,
    preallocating_segment_id: Option<u64>,
    next_segment_id: u64,
    exhausted_resource: Option<OsResource>,
}

impl SpareSegmentPool {
    /// Creates the pool with the spare segments that recovery found. `next` is above every segment id seen so far.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        (cluster_id, incarnation): ([u8; 16], [u8; 16]),
        ready_segments: VecDeque<SpareSegment>,
        next: u64,
    ) -> Self {
        assert!(
            ready_segments.iter().all(|spare| spare.header.segment_id < next),
            "segment ids are never reused"
        );
        Self {
            disk,
            cluster_id,
            incarnation,
            ready_segments,
            preallocating_segment_id: None,
            next_segment_id: next,
            exhausted_resource: None,
        }
    }

    /// Takes the next spare segment.
    pub(crate) fn take(&mut self) -> Option<SpareSegment> {
        self.ready_segments.pop_front()
    }

    /// Returns a task to preallocate another segment, if too few are ready and no task is in flight.
    pub(crate) fn next_task(&mut self, settings: &LogSettings) -> Option<PreallocateTask> {
        if self.preallocating_segment_id.is_some()
            || self.ready_segments.len() >= settings.spare_segment_count
        {
            return None;
        }

        let header = SegmentHeader {
            alignment: settings.alignment,
            segment_id: self.next_segment_id,
            file_bytes: settings.segment_bytes,
            cluster_id: self.cluster_id,
            incarnation: self.incarnation,
        };

        self.preallocating_segment_id = Some(self.next_segment_id);
        self.next_segment_id += 1;
        Some(PreallocateTask { disk: Arc::clone(&self.disk), header })
    }

    /// Handles the result of the task in flight. `wanted` is the number of spare segments that should be ready.
    pub(crate) fn complete_task(&mut self, prepared: PreallocateResult, wanted: usize) {
        let in_flight = self.preallocating_segment_id.take().expect("a preallocation task is in flight");
        match prepared {
            PreallocateResult::Ready(spare) => {
                assert_eq!(spare.header.segment_id, in_flight, "the segment belongs to the task in flight");
                self.ready_segments.push_back(spare);
                self.exhausted_resource.take_if(|_| self.ready_segments.len() >= wanted);
            }
            PreallocateResult::Exhausted { resource: exhausted, .. } => {
                // No file was created with this id. The next task reuses it, so that ids stay contiguous.
                self.next_segment_id = in_flight;
                self.exhausted_resource = Some(exhausted);
            }
        }
    }

    /// Returns the directory that stores the segments.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    /// Returns the exhausted resource that made a recent preallocation fail, if any.
    pub(crate) fn exhausted_resource(&self) -> Option<OsResource> {
        self.exhausted_resource
    }

    /// Returns the total size of the spare segments that are ready, in bytes.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready_segments.iter().map(|spare| spare.header.file_bytes).sum()
    }

    /// Returns whether at least `wanted` spare segments are ready.
    pub(crate) fn has_ready_spares(&self, wanted: usize) -> bool {
        self.ready_segments.len() >= wanted
    }
}
