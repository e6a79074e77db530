//! Tracks the peers that are fetching a snapshot, and holds the log that they still need (`transfer_holds.rs`).
//!
//! ```text
//!  the peer             requests a checkpoint ─► stores the snapshot's log ─► catches up through Raft ─► is current
//!  the hold starts at   the first entry          its next entry               its next entry             (released)
//! ```
//!
//! The receiver reports its progress to all members. Its source holds the log, and so does the leader, from which it
//! will catch up. A new leader therefore takes over the hold.

use std::collections::BTreeMap;

use sequor_protocol::{BrokerId, SnapshotProgress};
use sequor_wal::{Index, LogEnd};
use serde::{Deserialize, Serialize};

use crate::core::{BrokerCore, TransferId, replica::Replica, time::MonotonicTime};

/// A transfer counts as interrupted after this many microseconds without a report.
const REPORT_TIMEOUT_US: u64 = 5_000_000;
/// The leader forgets a transfer after this many microseconds without a report or an acknowledgement.
const CATCH_UP_TIMEOUT_US: u64 = 60_000_000;

/// The periodic report of a broker that is fetching a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// The broker that supplies the snapshot, if one is chosen.
    pub source_broker: Option<BrokerId>,
    /// The first entry that the receiver has not stored, or 0 if it does not know yet.
    pub next_index: Index,
    /// How much the receiver has stored.
    pub progress: SnapshotProgress,
}

/// The transfers in progress, by receiver.
pub(in crate::core) type OutgoingSnapshots = BTreeMap<BrokerId, OutgoingSnapshot>;

/// The state of one transfer.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::core) struct OutgoingSnapshot {
    /// When the receiver last sent a request, a report or a new acknowledgement.
    last_activity_at: MonotonicTime,
    /// The first entry that the receiver needs.
    next_index: Index,
    /// The receiver's Raft match index at `last_activity_at`.
    match_index: Index,
    /// The last reported progress, until the receiver has restarted.
    progress: Option<SnapshotProgress>,
    /// The end of the receiver's log, which a checkpoint must supersede.
    receiver_log_end: Option<LogEnd>,
}

impl BrokerCore {
    /// Holds the whole log for a peer whose log ends at `receiver_log_end`. The driver calls this before it chooses a
    /// checkpoint for that peer.
    pub fn handle_snapshot_request(
        &mut self,
        now: MonotonicTime,
        peer: BrokerId,
        receiver_log_end: Option<LogEnd>,
    ) {
        let match_index = self.replica.match_index(peer);
        let transfer = OutgoingSnapshot {
            last_activity_at: now,
            match_index,
            receiver_log_end,
            ..OutgoingSnapshot::default()
        };
        self.outgoing_snapshots.insert(peer, transfer);
        self.hold_log_for_transfer(now, TransferId::Snapshot(peer), 0);
    }

    /// Records the progress of a peer that is fetching a snapshot from this broker or from another one.
    pub fn handle_snapshot_report(&mut self, now: MonotonicTime, peer: BrokerId, report: SnapshotReport) {
        if !self.is_leader() && report.source_broker != Some(self.settings.broker) {
            return;
        }

        let transfer = self.outgoing_snapshots.entry(peer).or_default();
        transfer.last_activity_at = now;
        transfer.match_index = self.replica.match_index(peer);
        transfer.progress = Some(report.progress);
        if report.next_index > 0 {
            transfer.next_index = report.next_index;
        }
        let next_index = transfer.next_index;
        if report.progress.is_disk_full {
            self.release_log_hold(TransferId::Snapshot(peer));
            self.replica.receiver_lacks_space_until = now + REPORT_TIMEOUT_US;
        } else {
            self.hold_log_for_transfer(now, TransferId::Snapshot(peer), next_index);
        }
    }

    /// Advances the holds of the followers that are catching up, and releases those that are no longer needed.
    pub(in crate::core) fn update_outgoing_snapshots(&mut self, now: MonotonicTime) {
        let timeout_us = if self.is_leader() { CATCH_UP_TIMEOUT_US } else { REPORT_TIMEOUT_US };
        for (peer, mut transfer) in std::mem::take(&mut self.outgoing_snapshots) {
            let match_index = self.replica.match_index(peer);
            let mut has_caught_up = false;
            if self.is_leader() && match_index > transfer.match_index {
                let next_index = match_index + 1;
                transfer = OutgoingSnapshot {
                    last_activity_at: now,
                    next_index,
                    match_index,
                    progress: None,
                    receiver_log_end: None,
                };
                self.hold_log_for_transfer(now, TransferId::Snapshot(peer), next_index);
                has_caught_up = self.log().segment_first_indexes().next_back() <= Some(next_index);
            }

            // A follower that has kept its log acknowledges nothing new in an idle cluster.
            has_caught_up |= self.is_leader()
                && now.micros_since(transfer.last_activity_at) >= REPORT_TIMEOUT_US
                && self.replica.replication_lag(now, peer) == Some(0);

            if has_caught_up
                || self.is_removed_peer(peer)
                || now.micros_since(transfer.last_activity_at) >= timeout_us
            {
                self.release_log_hold(TransferId::Snapshot(peer));
            } else {
                self.outgoing_snapshots.insert(peer, transfer);
            }
        }
    }

    /// Returns whether a new checkpoint would supersede the log of a peer, and the one at index `newest` does not.
    pub(crate) fn is_checkpoint_awaited_by_peer(&self, newest: Index) -> bool {
        let supersedes =
            |end: LogEnd, index| end.is_superseded_by(index, self.log().term(index).unwrap_or(0));
        let mut ends = self.outgoing_snapshots.values().filter_map(|transfer| transfer.receiver_log_end);
        ends.any(|end| !supersedes(end, newest) && supersedes(end, self.state.applied_index()))
    }
}

/// Returns the progress of a member that is receiving a snapshot.
pub(in crate::core) fn snapshot_progress(
    transfers: &OutgoingSnapshots,
    replica: &Replica,
    now: MonotonicTime,
    member: BrokerId,
) -> Option<SnapshotProgress> {
    let transfer = transfers.get(&member)?;
    let is_receiving = now.micros_since(transfer.last_activity_at) < REPORT_TIMEOUT_US
        && replica.replication_lag(now, member) != Some(0);
    transfer.progress.filter(|_| is_receiving)
}
