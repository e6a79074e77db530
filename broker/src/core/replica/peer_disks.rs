//! What a leader knows about the free space of its followers.
//!
//! An entry commits only if a quorum can store it. A leader with a larger disk must therefore stop client writes before
//! the followers that it depends on have used up their reserve, or no trim could commit any more (`disk_full.rs`).

use std::{cmp::Reverse, collections::BTreeMap};

use sequor_protocol::{BrokerId, SegmentResourceKind, SpacePressure};

use super::volume::SpaceReport;

/// The resources, by the lowest two bits of an encoded [`DiskReport::Exhausted`].
const RESOURCES: [SegmentResourceKind; 4] = [
    SegmentResourceKind::Disk,
    SegmentResourceKind::Files,
    SegmentResourceKind::Memory,
    SegmentResourceKind::Checkpoint,
];

/// The levels, by the lowest two bits of an encoded [`DiskReport::Space`].
const PRESSURES: [SpacePressure; 4] =
    [SpacePressure::Normal, SpacePressure::Short, SpacePressure::Backpressure, SpacePressure::Full];
/// Marks an encoded [`DiskReport::Exhausted`]. The higher bits hold a size in bytes.
const EXHAUSTED_BIT: u64 = 1 << 2;
const BYTES_SHIFT: u32 = 3;

/// The state of a log that cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogShortage {
    pub(super) resource: SegmentResourceKind,
    /// How many more bytes fit into the existing segments.
    pub(super) preallocated_bytes: u64,
}

/// What a follower says about its disk in each response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskReport {
    Space(SpaceReport),
    Exhausted(LogShortage),
}

impl DiskReport {
    pub(super) fn encode(self) -> u64 {
        let (bytes, flags) = match self {
            Self::Space(space) => (space.relocation_bytes_max, space.pressure as u64),
            Self::Exhausted(shortage) => {
                let resource = RESOURCES.iter().position(|it| *it == shortage.resource).unwrap_or(0);
                (shortage.preallocated_bytes, EXHAUSTED_BIT | resource as u64)
            }
        };
        bytes.min(u64::MAX >> BYTES_SHIFT) << BYTES_SHIFT | flags
    }

    pub(super) fn decode(encoded: u64) -> Self {
        let bytes = encoded >> BYTES_SHIFT;
        let kind = (encoded & 3) as usize;
        if encoded & EXHAUSTED_BIT == 0 {
            Self::Space(SpaceReport { pressure: PRESSURES[kind], relocation_bytes_max: bytes })
        } else {
            Self::Exhausted(LogShortage { resource: RESOURCES[kind], preallocated_bytes: bytes })
        }
    }

    fn pressure(self) -> SpacePressure {
        match self {
            Self::Space(space) => space.pressure,
            Self::Exhausted(_) => SpacePressure::Backpressure,
        }
    }

    fn shortage(self) -> Option<LogShortage> {
        if let Self::Exhausted(shortage) = self { Some(shortage) } else { None }
    }
}

/// A summary of the reports of the reachable followers.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerSpace {
    /// The highest pressure and the lowest budget. The leader reclaims space for every follower.
    pub(super) worst: SpaceReport,
    /// The highest pressure in the quorum with the most space. Only this one stops appends.
    pub(super) quorum_pressure: SpacePressure,
}

/// The last report of each follower.
#[derive(Debug, Default)]
pub(super) struct PeerDisks {
    reports: BTreeMap<BrokerId, DiskReport>,
}

impl PeerDisks {
    pub(super) fn record(&mut self, peer: BrokerId, report: DiskReport) {
        self.reports.insert(peer, report);
    }

    pub(super) fn clear(&mut self) {
        self.reports.clear();
    }

    pub(super) fn pressure(&self, peer: BrokerId) -> SpacePressure {
        self.reports.get(&peer).map(|report| report.pressure()).unwrap_or_default()
    }

    pub(super) fn shortage(&self, peer: BrokerId) -> Option<LogShortage> {
        self.reports.get(&peer)?.shortage()
    }

    /// Returns the summary, and the worst shortage in the reachable quorum with the most space.
    pub(super) fn summarize(
        &self,
        voters: impl Iterator<Item = BrokerId>,
        is_reachable: impl Fn(BrokerId) -> bool,
    ) -> (PeerSpace, Option<LogShortage>) {
        let mut worst = SpaceReport::default();
        for (_, report) in self.reports.iter().filter(|(peer, _)| is_reachable(**peer)) {
            worst.pressure = worst.pressure.max(report.pressure());
            if let DiskReport::Space(space) = report {
                worst.relocation_bytes_max = worst.relocation_bytes_max.min(space.relocation_bytes_max);
            }
        }

        let last =
            (worst.pressure > SpacePressure::Normal).then(|| self.last_of_best_quorum(voters, is_reachable));
        let last = last.flatten();
        let quorum_pressure = last.map(|voter| self.pressure(voter)).unwrap_or_default();
        (PeerSpace { worst, quorum_pressure }, last.and_then(|voter| self.shortage(voter)))
    }

    fn last_of_best_quorum(
        &self,
        voters: impl Iterator<Item = BrokerId>,
        is_reachable: impl Fn(BrokerId) -> bool,
    ) -> Option<BrokerId> {
        let mut voters: Vec<_> = voters.collect();
        let quorum = voters.len() / 2 + 1;
        voters.retain(|voter| is_reachable(*voter));
        voters.sort_by_key(|it| {
            (self.shortage(*it).map(|it| Reverse(it.preallocated_bytes)), self.pressure(*it))
        });
        voters.get(quorum - 1).copied()
    }
}
