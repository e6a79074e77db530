//! What a leader knows about the free space of its followers.
//!
//! An entry commits only if a quorum can store it. A leader with a larger disk must therefore stop client writes before
//! the followers that it depends on have used up their reserve, or no trim could commit any more (`disk_full.rs`).

use std::collections::BTreeMap;

use sequor_protocol::{BrokerId, SegmentResourceKind};

/// The resources, by the lowest two bits of an encoded [`LogShortage`].
const RESOURCES: [SegmentResourceKind; 4] = [
    SegmentResourceKind::Disk,
    SegmentResourceKind::Files,
    SegmentResourceKind::Memory,
    SegmentResourceKind::Checkpoint,
];

/// The state of a log that cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogShortage {
    pub(super) resource: SegmentResourceKind,
    /// How many more bytes fit into the existing segments.
    pub(super) preallocated_bytes: u64,
}

impl LogShortage {
    /// Encodes the shortage for a peer message. The result is never 0, which means that there is no shortage.
    pub(super) fn encode(self) -> u64 {
        let resource = RESOURCES.iter().position(|resource| *resource == self.resource).unwrap_or(0);
        (self.preallocated_bytes + 1) << 2 | resource as u64
    }

    pub(super) fn decode(encoded: u64) -> Option<Self> {
        let preallocated_bytes = (encoded >> 2).checked_sub(1)?;
        Some(Self { resource: RESOURCES[(encoded & 3) as usize], preallocated_bytes })
    }
}

/// The shortages that the followers have last reported.
#[derive(Debug, Default)]
pub(super) struct PeerDisks {
    shortages: BTreeMap<BrokerId, LogShortage>,
}

impl PeerDisks {
    pub(super) fn record(&mut self, peer: BrokerId, shortage: Option<LogShortage>) {
        match shortage {
            Some(shortage) => self.shortages.insert(peer, shortage),
            None => self.shortages.remove(&peer),
        };
    }

    pub(super) fn clear(&mut self) {
        self.shortages.clear();
    }

    pub(super) fn has_space(&self, peer: BrokerId) -> bool {
        !self.shortages.contains_key(&peer)
    }

    /// Returns the worst shortage in the reachable quorum with the most space. Returns `None` if that quorum has no
    /// shortage, or if no quorum is reachable.
    pub(super) fn quorum_disk_shortage(
        &self,
        voters: impl Iterator<Item = BrokerId>,
        is_reachable: impl Fn(BrokerId) -> bool,
    ) -> Option<LogShortage> {
        if self.shortages.is_empty() {
            return None;
        }
        let mut voters: Vec<_> = voters.collect();
        let quorum = voters.len() / 2 + 1;
        voters.retain(|voter| is_reachable(*voter));
        voters.sort_by_key(|voter| self.shortages.get(voter).map_or(u64::MAX, |it| it.preallocated_bytes));
        self.shortages.get(voters.iter().nth_back(quorum - 1)?).copied()
    }
}
