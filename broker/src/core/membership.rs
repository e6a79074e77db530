//! Applies and reports membership changes on every broker. `leader/membership.rs` decides when a change may start.
//!
//! A broker that applies its own removal halts. If a broker is removed before it receives that entry, its peers ignore
//! its messages (`driver_interface.rs`) and notify it of the removal, which triggers
//! [`BrokerCore::handle_removal_notice`].

use std::sync::Arc;

use sequor_protocol::{BrokerId, ListMembersResponse, Member};
use sequor_state::cluster::members::ClusterMembership;
use sequor_wal::Index;

use super::{
    BrokerCore, HaltReason, applied_state::outgoing_snapshots::snapshot_progress, time::MonotonicTime,
};

impl BrokerCore {
    /// Adds the current leader to a member list and, on the leader, each member's replication lag.
    pub(super) fn add_replication_status(&self, now: MonotonicTime, list: &mut ListMembersResponse) {
        list.leader = self.leader();
        if self.is_leader() {
            for member in &mut list.members {
                member.lag = self.replica.replication_lag(now, member.id);
                member.snapshot = snapshot_progress(&self.outgoing_snapshots, &self.replica, now, member.id);
            }
        }
    }

    /// Passes the membership after an applied entry to Raft. `before` is the membership before that entry.
    pub(super) fn apply_membership(
        &mut self,
        index: Index,
        before: &Arc<ClusterMembership>,
    ) -> Result<(), HaltReason> {
        let after = Arc::clone(self.state.machine().members());
        if Arc::ptr_eq(before, &after) {
            return Ok(());
        }
        self.replica.apply_membership(index, before, &after);
        let own = self.settings.broker;
        if before.get(own).is_some() && after.get(own).is_none() { Err(HaltReason::Removed) } else { Ok(()) }
    }

    /// Sets the addresses that an operator has changed offline. As the leader, this broker proposes those that differ
    /// from the membership. The driver clears them once they are registered.
    pub fn set_pending_addresses(&mut self, addresses: Vec<Member>) {
        self.pending_addresses = addresses;
    }

    /// Returns whether a peer was removed from the cluster. The driver then notifies the peer and rejects its
    /// connections.
    #[must_use]
    pub fn is_removed_peer(&self, peer: BrokerId) -> bool {
        self.state.machine().members().has_left(peer)
    }
}
