//! Damages the end of one broker's log in a power cut of the whole cluster, while other followers lag.
//!
//! | the damage takes | required behaviour |
//! |---|---|
//! | an entry that was synced 100 ms before | The broker does not start, and fetches the log from its peers |
//! | only blocks after the recorded durable end | The broker starts, but waits for the intact ones before it votes |
//!
//! In the second case, the damaged broker and the lagging ones are a quorum, and the intact ones start a little later.

use sequor_broker::core::PEER_WAIT_US;
use sequor_wal::{DurableEnd, EntryId, LogRestorer, OpenError, RawBlock, RawLogItem, inspect};

use super::{
    bit_rot::{PAGE_BYTES, RangeDamage},
    data_dir_file_names::segment_id,
};
use crate::{
    brokers::{
        cluster::machine_index,
        machine::{CrashKind, DurableState, SimMachine, StartError},
    },
    checks::invariants::{InvariantViolation, violation_error},
    random::{chance_per_mille, pick, random_in_range},
    world::{SimEvent, SimWorld},
};

/// The documented limit for the lag of the recorded durable end, in microseconds.
const DURABLE_END_LAG_US: u64 = 100_000;
const DOWNTIME_US: u64 = 200_000;
/// The position of a segment's first block. Damage to the header is left to `bit_rot.rs`.
const FIRST_BLOCK_POSITION: u64 = 512;

impl SimWorld {
    /// Notes what a broker has synced, and schedules the power cut.
    pub(crate) fn schedule_tail_damage(&mut self, broker: u64) {
        let Some(log) = self.core(broker).map(|core| core.log()) else { return };
        let synced = log.entry_id(log.durable_index()).ok().flatten();
        if let Some(synced) = synced.filter(|entry| entry.index > 0 && self.are_all_brokers_intact()) {
            self.schedule_after(DURABLE_END_LAG_US, SimEvent::DamageTail { broker, synced });
        }
    }

    fn are_all_brokers_intact(&self) -> bool {
        let is_intact =
            |machine: &SimMachine| machine.is_running_unpaused() && !machine.has_lost_acked_entries;
        self.machines.iter().all(is_intact)
    }

    pub(crate) fn damage_tail(&mut self, broker: u64, synced: EntryId) -> Result<(), InvariantViolation> {
        if !self.are_all_brokers_intact() || !self.machine(broker).reports_entry_synced(synced) {
            return Ok(());
        }

        let commit = self.invariant_checker.highest_applied_index();
        for id in self.broker_ids() {
            let is_holder =
                id != broker && self.is_unpaused_and(id, |core| core.log().durable_index() >= commit);
            let delay_us =
                if is_holder { random_in_range(&mut self.random, (0, PEER_WAIT_US / 2)) } else { 0 };
            self.crash_broker(id, CrashKind::PowerCut, Some(DOWNTIME_US + delay_us))?;
        }
        self.file_losses.forget_disk_copies();

        let inspection = inspect(self.machine(broker).disk()).expect("no disk fails in this profile");
        let blocks = inspection.iter_blocks_and_entries(0).flatten().filter_map(|item| match item {
            RawLogItem::Block(block) => Some(block),
            RawLogItem::Entry(_) | RawLogItem::Fault(_) => None,
        });
        let mut blocks: Vec<RawBlock> = blocks.collect();
        if chance_per_mille(&mut self.random, 500) {
            let first = blocks.iter().rposition(|block| block.prev_entry.index < synced.index);
            return self.damage_recorded_blocks(broker, &blocks[first.expect("the log has the entry")..]);
        }

        blocks.retain(|block| Some(end_of(block)) > inspection.durable_end());
        let damage = *pick(&mut self.random, &[RangeDamage::Zeros, RangeDamage::Garbage]);
        let machine = &mut self.machines[machine_index(broker)];
        for RawBlock { file, file_offset, unpadded_bytes, .. } in &blocks {
            damage.apply(machine.disk(), file, *file_offset..file_offset + unpadded_bytes, &mut self.random);
            self.coverage.record("tail damaged after the recorded end");
        }
        machine.set_expected_durable_state(DurableState { last_entry: None, ..machine.durable_state() });
        Ok(())
    }

    /// Damages all pages of these blocks, and checks that the broker notices.
    fn damage_recorded_blocks(&mut self, broker: u64, blocks: &[RawBlock]) -> Result<(), InvariantViolation> {
        let damage = *pick(&mut self.random, &RangeDamage::ALL);
        let machine = &mut self.machines[machine_index(broker)];
        for RawBlock { file, file_offset, unpadded_bytes, .. } in blocks {
            let start = (file_offset - file_offset % PAGE_BYTES).max(FIRST_BLOCK_POSITION);
            let end = (file_offset + unpadded_bytes).next_multiple_of(PAGE_BYTES);
            damage.apply(machine.disk(), file, start..end, &mut self.random);
        }

        match machine.start(&mut self.random, self.now) {
            Err(StartError::Log(OpenError::EndLost(_))) => {}
            Err(StartError::Log(OpenError::Corrupt(_))) if damage == RangeDamage::Unreadable => {
                LogRestorer::delete_segments_from(machine.disk(), &blocks[0].file)
                    .expect("the disk can be written");
            }
            result => {
                let first = blocks[0].prev_entry.index + 1;
                return violation_error(format!(
                    "broker {broker} has lost its synced entries from {first} on ({damage:?}), and starts with \
                     {result:?}"
                ));
            }
        }
        self.coverage.record("tail damaged before the recorded end");
        self.start_log_tail_recovery(broker);
        Ok(())
    }
}

fn end_of(block: &RawBlock) -> DurableEnd {
    DurableEnd {
        segment_id: segment_id(&block.file).expect("a block is stored in a segment"),
        index: block.prev_entry.index + u64::from(block.entry_count),
    }
}
