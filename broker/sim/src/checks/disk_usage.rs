//! Checks a broker that has finished freeing space: it can be the source of a snapshot and of a backup, and its log is
//! within the bound of `docs/storage.md`.
//!
//! The checker reads the broker's files and the entries of the whole run. It does not use the broker's pins.

use bytes::Bytes;
use sequor_broker::core::{
    BrokerCore,
    applied_state::{restore::CheckpointSet, snapshot::Snapshot},
};
use sequor_protocol::LogPinHolder;
use sequor_state::{entry_effects::EntryEffectIter, staging::table::RunId, topics::extent::Extent};
use sequor_wal::{Checkpoint, Index, disk::memory::MemoryDisk};

use super::invariants::{InvariantViolation, violation_error};

/// The resolution of the brokers' sparse indexes, in bytes.
const INDEX_RESOLUTION_BYTES: u64 = 64 << 10;
/// Upper bound for the key or name of a value or extent, with its header, in bytes.
const ITEM_OVERHEAD_BYTES: u64 = 64;

/// Checks that the files of a broker hold a snapshot and a backup.
pub(crate) fn check_snapshot_and_backup_available(
    core: &BrokerCore,
    disk: &MemoryDisk,
) -> Result<(), InvariantViolation> {
    let first = core.log().first_index();
    // A simulated broker has no file for the initial checkpoint.
    if first == 1 && Checkpoint::list_indexes(disk).is_ok_and(|all| all.is_empty()) {
        return Ok(());
    }

    for (purpose, found) in [
        ("snapshot", Snapshot::load_newest(disk).map(|it| it.is_some())),
        ("backup", CheckpointSet::load(disk, first).map(|it| it.is_some())),
    ] {
        if !matches!(found, Ok(true)) {
            return violation_error(format!(
                "broker {} cannot serve a {purpose}: {found:?}",
                core.status().id
            ));
        }
    }
    Ok(())
}

/// Returns whether a broker has nothing left to free. A transfer or a full disk may keep it from doing so.
pub(crate) fn has_finished_reclaiming(core: &BrokerCore) -> bool {
    let status = core.retention_status();
    let is_held =
        status.pins.iter().any(|pin| matches!(pin.holder, LogPinHolder::Snapshot(_) | LogPinHolder::Backup));
    !status.is_reclaiming && !is_held && core.local_or_quorum_shortage().is_none()
}

/// Checks that a broker's log before the window is at most twice the data that must stay, apart from rounding. So is
/// the part that exceeds `window_bytes_max`, the limit of the leader. `archive` has the data of all entries from index
/// 1 on. Records of the window were staged from the entry `first_placed_index` on, so it starts there at the latest.
pub(crate) fn check_space_amplification(
    core: &BrokerCore,
    archive: &[Bytes],
    first_placed_index: Option<Index>,
    window_bytes_max: Option<u64>,
) -> Result<(), InvariantViolation> {
    let state = core.state();
    let window = state.window_start();
    let mut history_bytes = 0;
    let mut log_bytes = 0;
    let mut bytes_before_window = 0;
    for (index, data) in (1..=core.applied_index()).zip(archive) {
        for effect in EntryEffectIter::from_entry_data(data.clone()).into_iter().flatten().flatten() {
            let change =
                effect.key_changes().filter(|change| change.prev_revision >= state.kv().oldest_revision());
            history_bytes += change.map_or(0, |change| change.encoded_bytes() as u64);
            if effect.appended_offsets().is_some_and(|offsets| offsets.start < window.offset)
                && index < window.index
            {
                bytes_before_window = log_bytes;
            }
        }
        if index >= core.log().first_index() && first_placed_index.is_none_or(|placed| index < placed) {
            log_bytes += data.len() as u64;
        }
    }

    let values = state.kv().scan_at_oldest_revision(Bytes::new());
    let values = values.filter_map(|(key, version)| {
        Some(key.len() as u64 + u64::from(version?.value_location()?.value_bytes))
    });
    let staged = state.staging().runs_from(RunId::default()).map(|(_, run)| run.stored_bytes());
    let other_bytes =
        history_bytes + values.chain(staged).map(|bytes| bytes + ITEM_OVERHEAD_BYTES).sum::<u64>();
    let excess_bytes = log_bytes.saturating_sub(window_bytes_max.unwrap_or(u64::MAX));
    for (old_bytes, end_offset) in [(bytes_before_window, window.offset), (excess_bytes, state.end_offset())]
    {
        let extents =
            state.topics().iter_from("").flat_map(|(_, topic)| topic.extents_from(topic.first_offset()));
        let extents = extents.filter(|extent| extent.first_log_offset < end_offset).map(Extent::stored_bytes);
        let promised_bytes = other_bytes + extents.map(|bytes| bytes + ITEM_OVERHEAD_BYTES).sum::<u64>();
        if old_bytes > 2 * promised_bytes + 2 * core.log().settings().segment_bytes + INDEX_RESOLUTION_BYTES {
            return violation_error(format!(
                "broker {} keeps {old_bytes} bytes of old log for {promised_bytes} bytes that must stay: {:?}",
                core.status().id,
                core.retention_status()
            ));
        }
    }
    Ok(())
}
