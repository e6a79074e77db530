//! Holds: how a snapshot or a backup keeps the entries that it has not copied yet from being deleted.
//!
//! A hold is local to one broker, and is not persisted. It cannot fill the disk:
//!
//! - It has a lease, so it ends if its transfer has died.
//! - It has a size limit: the size of the log when the hold began, but at least the window and four segments. Beyond
//!   that, the broker deletes the oldest held segments, and the transfer fails when it reaches them.
//! - It keeps nothing while the disk is nearly full.

use std::collections::BTreeMap;

use sequor_protocol::BrokerId;
use sequor_wal::{Index, Log};

use crate::core::time::MonotonicTime;

/// A hold ends if it is not renewed for this many microseconds.
pub const HOLD_LEASE_US: u64 = 30_000_000;
/// The lowest size limit of a hold, in segments.
const HELD_SEGMENTS_MIN: usize = 4;
/// Maximum number of backups with a hold. Further backups run without one.
const BACKUP_HOLDS_MAX: usize = 64;

/// Identifies a transfer that reads this broker's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransferId {
    /// A snapshot for this broker.
    Snapshot(BrokerId),
    /// A backup, with a random number that its client chose.
    Backup(u64),
}

#[derive(Clone, Copy, Debug)]
struct Hold {
    first_index: Index,
    expires_at: MonotonicTime,
    /// Maximum number of segments that only holds keep.
    held_segments_max: usize,
}

/// The holds on one broker's log.
#[derive(Debug, Default)]
pub(in crate::core) struct TransferHolds {
    holds: BTreeMap<TransferId, Hold>,
    is_disk_nearly_full: bool,
}

impl TransferHolds {
    /// Creates, moves or renews a hold on the entries from `first_index` on.
    pub(in crate::core) fn acquire_or_renew(
        &mut self,
        now: MonotonicTime,
        id: TransferId,
        first_index: Index,
        log: &Log,
        window_bytes: Option<u64>,
    ) {
        let held_segments_max = match self.holds.get(&id) {
            Some(hold) => hold.held_segments_max,
            None if matches!(id, TransferId::Backup(_)) && self.holds.len() >= BACKUP_HOLDS_MAX => return,
            // The log includes what other holds keep, so its size would raise the limit with each overlapping transfer.
            None if let Some(other) = self.holds.values().next() => other.held_segments_max,
            None => {
                let kept_segments = window_bytes.unwrap_or(0).div_ceil(log.settings().segment_bytes);
                log.segment_first_indexes().count().max(kept_segments as usize).max(HELD_SEGMENTS_MIN)
            }
        };
        self.holds.insert(id, Hold { first_index, expires_at: now + HOLD_LEASE_US, held_segments_max });
    }

    /// Ends a hold, if it exists.
    pub(in crate::core) fn release(&mut self, id: TransferId) {
        self.holds.remove(&id);
    }

    /// Ends the holds whose lease has expired, and suspends all holds while the disk is nearly full.
    pub(super) fn expire_or_suspend(&mut self, now: MonotonicTime, is_disk_nearly_full: bool) {
        self.is_disk_nearly_full = is_disk_nearly_full;
        self.holds.retain(|_, hold| hold.expires_at > now);
    }

    /// Returns the first entry that each hold keeps within its size limit, given that the broker keeps the entries from
    /// `needed_index` on in any case.
    pub(super) fn first_pinned_indexes(
        &self,
        log: &Log,
        needed_index: Index,
    ) -> impl Iterator<Item = (TransferId, Index)> {
        self.holds.iter().filter(|_| !self.is_disk_nearly_full).map(move |(id, hold)| {
            let mut older = log.segment_first_indexes().rev().skip_while(|first| *first > needed_index);
            (*id, hold.first_index.max(older.nth(hold.held_segments_max).unwrap_or(0)))
        })
    }
}
