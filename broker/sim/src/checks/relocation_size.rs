//! Checks that each relocation fits into the free space that its leader had, plus one segment of the reserve.

use std::collections::BTreeMap;

use sequor_broker::core::BrokerCore;
use sequor_state::entry_effects::EntryEffect;
use sequor_wal::Index;

/// Counts the records that the current relocation has copied. A relocation starts by advancing the window.
#[derive(Debug, Default)]
pub(super) struct RelocationSizeChecker {
    /// The most bytes that any leader had available while it could propose each entry.
    available_bytes_by_index: BTreeMap<Index, u64>,
    /// The limit of the current relocation, if its leader has a limited volume.
    bytes_max: Option<u64>,
    copied_bytes: u64,
}

impl RelocationSizeChecker {
    /// Records the free space that a broker last measured, after one of its iterations.
    pub(super) fn record_free_bytes(&mut self, core: &BrokerCore, free_bytes: u64) {
        if core.is_leader() {
            let available_bytes = free_bytes.saturating_add(core.log().settings().segment_bytes);
            for index in core.applied_index() + 1..=core.log().last_index() + 1 {
                let highest = self.available_bytes_by_index.entry(index).or_default();
                *highest = available_bytes.max(*highest);
            }
        }
    }

    /// Checks an effect of the committed entry `index`.
    pub(super) fn check_effect(&mut self, effect: &EntryEffect, index: Index) -> Result<(), String> {
        match effect {
            EntryEffect::AdvanceWindow(_) => {
                self.bytes_max = self.available_bytes_by_index.get(&index).copied();
                self.copied_bytes = 0;
            }
            EntryEffect::RelocateRecords(copy) => self.copied_bytes += copy.op.batches.len() as u64,
            EntryEffect::RelocateStaged(copy) => self.copied_bytes += copy.op.batches.len() as u64,
            _ => {}
        }
        match self.bytes_max {
            Some(bytes_max) if self.copied_bytes > bytes_max => {
                Err(format!("a relocation copies {} bytes into a space of {bytes_max}", self.copied_bytes))
            }
            _ => Ok(()),
        }
    }
}
