//! Spares: segments that are made before the log needs them. So no append waits while a segment is filled
//! with zeros.
//!
//! Spares are also a reserve for a broker that cannot get new segments: its disk is full, or the process may
//! not open or map more files. The log reports the first spare that cannot be made while the other spares are
//! still there. The owner of the log can then refuse new writes from clients, and still write what it must.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::format::segment::Header;
use crate::{Disk, Haste, Prepared, Resource, Settings, Spare, SpareOrder};

/// The spares that are ready, and the spare that is being made.
///
/// Invariants:
/// - ids rise without a gap in the order of use, and no file is made twice under the same id;
/// - at most one order is out at a time; otherwise a segment could be used after one with a higher id;
/// - `lacking` is set from the first order that fails until as many spares are ready as are wanted.
#[derive(Debug)]
pub(crate) struct Spares {
    disk: Arc<dyn Disk>,
    cluster: [u8; 16],
    incarnation: [u8; 16],
    ready: VecDeque<Spare>,
    ordered: Option<u64>,
    next: u64,
    lacking: Option<Resource>,
    /// Haste of the spare that is being made.
    haste: Haste,
}

impl Spares {
    /// Starts with the spares that recovery found. `next` is above every segment id ever seen.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        (cluster, incarnation): ([u8; 16], [u8; 16]),
        ready: VecDeque<Spare>,
        next: u64,
    ) -> Self {
        assert!(ready.iter().all(|spare| spare.header.segment < next), "ids are not given twice");
        Self {
            disk,
            cluster,
            incarnation,
            ready,
            ordered: None,
            next,
            lacking: None,
            haste: Haste::default(),
        }
    }

    /// Takes the next spare into use.
    pub(crate) fn take(&mut self) -> Option<Spare> {
        self.hasten();
        self.ready.pop_front()
    }

    /// Finishes the spare that is being made as soon as possible, because somebody may soon wait for it.
    pub(crate) fn hasten(&self) {
        self.haste.set(true);
    }

    /// Orders one more spare, if fewer are ready than wanted and none is being made.
    pub(crate) fn order(&mut self, settings: &Settings) -> Option<SpareOrder> {
        if self.ordered.is_some() || self.ready.len() >= settings.spares {
            return None;
        }
        let header = Header {
            alignment: settings.alignment,
            segment: self.next,
            bytes: settings.segment_bytes,
            cluster: self.cluster,
            incarnation: self.incarnation,
        };
        // While all other spares are ready, nobody waits for the last one. The exception: writes are refused
        // until it is there.
        let is_last = !self.ready.is_empty() && self.ready.len() + 1 == settings.spares;
        self.haste.set(!is_last || self.lacking.is_some());
        self.ordered = Some(self.next);
        self.next += 1;
        Some(SpareOrder { disk: Arc::clone(&self.disk), header, haste: self.haste.clone() })
    }

    /// Takes the result of the order. `wanted` is the number of spares that should be ready.
    pub(crate) fn prepared(&mut self, prepared: Prepared, wanted: usize) {
        let ordered = self.ordered.take().expect("a spare comes when it was ordered");
        match prepared {
            Prepared::Spare(spare) => {
                assert_eq!(spare.header.segment, ordered, "the spare is the one that was ordered");
                self.ready.push_back(spare);
                self.lacking.take_if(|_| self.ready.len() >= wanted);
            }
            Prepared::NoRoom { lacking, .. } => {
                // No file was made under this id. The next order uses it again, so that ids have no gap.
                self.next = ordered;
                self.lacking = Some(lacking);
            }
        }
    }

    /// The directory in which the segments lie.
    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    /// The resource that was lacking for the last orders, if any.
    pub(crate) fn lacking(&self) -> Option<Resource> {
        self.lacking
    }

    /// Whether at least `wanted` spares are ready.
    pub(crate) fn are_ready(&self, wanted: usize) -> bool {
        self.ready.len() >= wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::memory::MemoryDisk;

    /// Orders the next spare, if one is wanted. Returns whether there was haste at the order, and whether
    /// there was haste after `meanwhile`.
    fn made(spares: &mut Spares, settings: &Settings, meanwhile: fn(&mut Spares)) -> Option<(bool, bool)> {
        let order = spares.order(settings)?;
        let at_first = order.haste.is_needed();
        meanwhile(spares);
        let in_the_end = order.haste.is_needed();
        spares.prepared(order.run().unwrap(), settings.spares);
        Some((at_first, in_the_end))
    }

    #[test]
    fn only_the_last_spare_is_made_without_haste_and_only_until_another_is_taken() {
        let settings = Settings { segment_bytes: 64 << 10, spares: 3, ..Settings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = Spares::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        let nothing = |_: &mut Spares| {};
        let first: Vec<_> = std::iter::from_fn(|| made(&mut spares, &settings, nothing)).collect();
        assert_eq!(first, [(true, true), (true, true), (false, false)]);
        spares.take().unwrap();
        let take = |spares: &mut Spares| drop(spares.take().unwrap());
        assert_eq!(made(&mut spares, &settings, take), Some((false, true)), "one is taken while one is made");
    }

    #[test]
    fn who_refuses_writes_or_is_about_to_end_has_haste() {
        let settings = Settings { segment_bytes: 64 << 10, spares: 2, ..Settings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = Spares::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        while made(&mut spares, &settings, |_| {}).is_some() {}
        spares.take().unwrap();
        assert!(!spares.order(&settings).unwrap().haste.is_needed());
        let no_room = Prepared::NoRoom { lacking: Resource::Disk, file: "segment".into(), bytes: 1 };
        spares.prepared(no_room, settings.spares);
        assert_eq!(made(&mut spares, &settings, |_| {}), Some((true, true)), "the disk was full");
        spares.take().unwrap();
        let end = |spares: &mut Spares| spares.hasten();
        assert_eq!(made(&mut spares, &settings, end), Some((false, true)), "it is about to end");
    }

    #[test]
    fn a_log_that_keeps_one_spare_waits_for_it() {
        let settings = Settings { segment_bytes: 64 << 10, spares: 1, ..Settings::default() };
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let mut spares = Spares::new(disk, ([1; 16], [2; 16]), VecDeque::new(), 1);
        assert_eq!(made(&mut spares, &settings, |_| {}), Some((true, true)));
    }
}
