//! Preallocates spare segments before the log needs them, so that no append waits for a segment to be zero-filled.
//!
//! Spare segments are also a reserve for when the disk is full, or the process cannot open or map more files. The log
//! reports the first failed preallocation while the other spare segments are still available. The broker can then
//! reject client writes and still complete its own essential writes.

use std::{collections::VecDeque, sync::Arc};

use crate::{
    Disk, IoPriority, LogSettings, OsResource, PreallocateResult, PreallocateTask, SpareSegment,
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
    /// Priority of the preallocation in flight.
    priority: IoPriority,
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
            priority: IoPriority::default(),
        }
    }

    /// Takes the next spare segment, and raises the priority of the preallocation in flight.
    pub(crate) fn take(&mut self) -> Option<SpareSegment> {
        self.raise_priority();
        self.ready_segments.pop_front()
    }

    /// Raises the priority of the preallocation in flight, because the log may soon need the segment.
    pub(crate) fn raise_priority(&self) {
        self.priority.set_high(true);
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

        // Preallocating the last spare segment is not urgent while all others are ready, unless the broker is rejecting
        // writes until it exists.
        let is_last =
            !self.ready_segments.is_empty() && self.ready_segments.len() + 1 == settings.spare_segment_count;
        self.priority.set_high(!is_last || self.exhausted_resource.is_some());
        self.preallocating_segment_id = Some(self.next_segment_id);
        self.next_segment_id += 1;
        Some(PreallocateTask { disk: Arc::clone(&self.disk), header, priority: self.priority.clone() })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;

    /// Preallocates the next spare segment, if one is needed. Returns whether the priority was high before and after
    /// calling `meanwhile`.
    fn preallocate_next(
        spares: &mut SpareSegmentPool,
        settings: &LogSettings,
        meanwhile: fn(&mut SpareSegmentPool),
    ) -> Option<(bool, bool)> {
        let task = spares.next_task(settings)?;
        let at_first = task.priority.is_high();
        meanwhile(spares);
        let in_the_end = task.priority.is_high();
        spares.complete_task(task.run().unwrap(), settings.spare_segment_count);
        Some((at_first, in_the_end))
    }

    #[test]
    fn last_spare_has_low_priority_until_another_spare_is_taken() {
        let settings =
            LogSettings { segment_bytes: 64 << 10, spare_segment_count: 3, ..LogSettings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = SpareSegmentPool::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        let nothing = |_: &mut SpareSegmentPool| {};
        let first: Vec<_> =
            std::iter::from_fn(|| preallocate_next(&mut spares, &settings, nothing)).collect();
        assert_eq!(first, [(true, true), (true, true), (false, false)]);

        spares.take().unwrap();
        let take = |spares: &mut SpareSegmentPool| drop(spares.take().unwrap());
        assert_eq!(
            preallocate_next(&mut spares, &settings, take),
            Some((false, true)),
            "a spare is taken during the preallocation"
        );
    }

    #[test]
    fn priority_is_high_after_disk_full_and_before_shutdown() {
        let settings =
            LogSettings { segment_bytes: 64 << 10, spare_segment_count: 2, ..LogSettings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = SpareSegmentPool::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        while preallocate_next(&mut spares, &settings, |_| {}).is_some() {}
        spares.take().unwrap();
        assert!(!spares.next_task(&settings).unwrap().priority.is_high());

        let failure =
            PreallocateResult::Exhausted { resource: OsResource::Disk, file: "segment".into(), bytes: 1 };
        spares.complete_task(failure, settings.spare_segment_count);
        assert_eq!(preallocate_next(&mut spares, &settings, |_| {}), Some((true, true)), "the disk was full");

        spares.take().unwrap();
        let end = |spares: &mut SpareSegmentPool| spares.raise_priority();
        assert_eq!(
            preallocate_next(&mut spares, &settings, end),
            Some((false, true)),
            "the log is about to close"
        );
    }

    #[test]
    fn single_spare_is_always_preallocated_at_high_priority() {
        let settings =
            LogSettings { segment_bytes: 64 << 10, spare_segment_count: 1, ..LogSettings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = SpareSegmentPool::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        assert_eq!(preallocate_next(&mut spares, &settings, |_| {}), Some((true, true)));
    }
}
