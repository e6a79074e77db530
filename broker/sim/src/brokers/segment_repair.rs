//! Simulates how a broker repairs a corrupt segment at startup, as on a real machine (`io/storage/segment_repair.rs`).
//!
//! The peers may have trimmed the corrupt entries, or may have joined after them. The simulator never corrupts a quorum
//! of the disks, so every repair must succeed once the faults have ended.

use sequor_broker::core::applied_state::{repair_fallback::RepairFallback, snapshot::Snapshot};
use sequor_state::entry_effects::{EntryEffect, EntryEffectIter};
use sequor_wal::{Disk, Entry, EntryId, Index, RepairError, RepairPlan, read_gap_entries};

use super::{cluster::machine_index, snapshot_transfer::is_disk_full};
use crate::{
    checks::invariants::{InvariantViolation, violation_error},
    world::{SimEvent, SimWorld},
};

/// Duration of a repair, in microseconds.
const REPAIR_US: u64 = 5_000;

/// The result of one attempt to repair a segment.
enum RepairAttempt {
    /// The broker has rewritten or deleted the segment.
    Repaired,
    /// The broker has to replace its log with the snapshot of this peer.
    NeedsSnapshot(u64, Snapshot),
    /// No reachable peer can help yet.
    Blocked,
}

impl SimWorld {
    /// Tries to repair the segment that has prevented the start of a broker, and schedules the next start.
    pub(super) fn repair_segment(&mut self, broker: u64, file: &str) -> Result<(), InvariantViolation> {
        match self.try_repair(broker, file) {
            Ok(RepairAttempt::Repaired) => self.schedule_after(REPAIR_US, SimEvent::Start { broker }),
            Ok(RepairAttempt::NeedsSnapshot(peer, snapshot)) => {
                self.coverage.record("repair fell back to a snapshot");
                let machine = self.machine(broker);
                let step = snapshot.replace_log(
                    &machine.shared_disk(),
                    &machine.identity(),
                    machine.config.wal_settings(),
                );
                return self.continue_snapshot_transfer(broker, peer, step);
            }
            _ if self.machine(broker).has_disk_failed() => return self.crash_on_disk_error(broker),
            Err(error) if !is_disk_full(&error) => {
                return violation_error(format!("broker {broker} cannot repair {file}: {error}"));
            }
            // In a run without checkpoints, no snapshot can replace corrupt entries that were never committed.
            Ok(RepairAttempt::Blocked) if self.machine(broker).checkpoint_interval_entries.is_none() => {
                self.machine(broker).is_halted = true;
            }
            Ok(RepairAttempt::Blocked) | Err(_) => self.restart_after_backoff(broker),
        }
        Ok(())
    }

    fn try_repair(&mut self, broker: u64, file: &str) -> Result<RepairAttempt, RepairError> {
        let peers = self.reachable_peers(broker);
        let machine = self.machine(broker);
        let disk = machine.disk().clone();
        let identity = machine.identity();
        let Ok(state) = machine.load_startup_state(&disk) else { return Ok(RepairAttempt::Blocked) };

        let mut plan =
            RepairPlan::for_segment(&disk, &identity, |file| state.entry_before_segment(file), file)?;
        let mut adopted = None;
        let entries = 'fetch: loop {
            let missing = match self.fetch_missing_entries(&plan, &peers) {
                Ok(entries) => break entries,
                Err(missing) => missing,
            };
            for source in std::iter::once(broker).chain(peers.iter().copied()) {
                let snapshot = if source == broker {
                    Snapshot::load_newest(&disk).ok().flatten()
                } else {
                    self.request_snapshot(broker, source, missing)?
                };
                let Some(snapshot) = snapshot else { continue };

                match snapshot.fallback_for_missing_entry(&disk, &identity, missing)? {
                    Some(RepairFallback::TrimLog) => {
                        plan.skip_entries_through(snapshot.prev_entry);
                        adopted = Some(snapshot);
                        continue 'fetch;
                    }
                    Some(RepairFallback::ReplaceLog) if source != broker => {
                        return Ok(RepairAttempt::NeedsSnapshot(source, snapshot));
                    }
                    _ => {}
                }
            }
            return Ok(RepairAttempt::Blocked);
        };

        if let Some(snapshot) = &adopted {
            snapshot.adopt_checkpoint(&disk, &identity)?;
        }

        let mut effects =
            entries.iter().flat_map(|entry| EntryEffectIter::from_entry_data(entry.data.clone())).flatten();
        if effects.any(|effect| matches!(effect, Ok(EntryEffect::StageBatch(_)))) {
            self.coverage.record("repaired staged batches");
        }

        let rewritten = plan.file_name();
        plan.execute(&disk, &mut entries.into_iter())?;
        self.coverage.record(if adopted.is_some() { "repair trimmed the log" } else { "repaired a segment" });
        let names = disk.list().unwrap_or_default();
        self.machine(broker)
            .corrupted_files
            .mark_segments_repaired(|file| *file == rewritten || !names.contains(file));
        Ok(RepairAttempt::Repaired)
    }

    /// Reads the entries of all gaps from the disks of the peers. The error is an entry that none of them has supplied.
    fn fetch_missing_entries(&self, plan: &RepairPlan, peers: &[u64]) -> Result<Vec<Entry>, Index> {
        let mut entries = Vec::new();
        for gap in plan.missing_ranges() {
            let disks = peers.iter().map(|peer| self.machines[machine_index(*peer)].disk());
            let mut copies = disks.filter_map(|disk| read_gap_entries(disk, gap, usize::MAX).ok());
            let mut missing = gap.prev_entry.index + 1;
            let complete = copies.find(|copy| {
                let last = copy.iter().fold(gap.prev_entry, EntryId::successor);
                missing = missing.max(gap.last_entry.index.min(last.index + 1));
                last.is_same_entry(gap.last_entry)
            });
            entries.extend(complete.ok_or(missing)?);
        }
        Ok(entries)
    }
}
