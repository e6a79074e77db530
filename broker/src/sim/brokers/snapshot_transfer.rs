//! Simulates how a broker that is too far behind fetches a snapshot from its leader, as on a real machine
//! (`core/replica/snapshot_catch_up.rs`).
//!
//! Any fault can hit either broker between two chunks, and the leader may trim the next entries.

use super::cluster::machine_index;
use crate::sim::{
    checks::invariants::InvariantViolation,
    network::Endpoint,
    random::{chance, within},
    world::{SimEvent, SimWorld},
};

/// Time to transfer one chunk, in microseconds.
const CHUNK_US: (u64, u64) = (200, 5_000);
/// Probability of a crash at each chunk, per thousand.
const CRASHES_PER_MILLE: u64 = 10;

impl SimWorld {
    /// Receives the next chunk, and starts the broker after the last one. If the leader does not respond, the broker
    /// starts with the data that it has.
    pub(in crate::sim) fn receive_snapshot_chunk(
        &mut self,
        broker: u64,
        leader: u64,
        boot: u64,
    ) -> Result<(), InvariantViolation> {
        let machine = &self.machines[machine_index(broker)];
        if machine.core.is_some() || machine.boot != boot {
            return Ok(());
        }
        let (own, other) = (Endpoint::Broker(broker), Endpoint::Broker(leader));
        let is_cut_off = self.network.is_cut(own, other) || self.network.is_cut(other, own);
        if is_cut_off || !self.is_awake(leader) {
            self.coverage.record("leader unreachable during a snapshot transfer");
            return self.start(broker);
        }
        if chance(&mut self.random, CRASHES_PER_MILLE) {
            self.coverage.record("crashed during a snapshot transfer");
            self.machine(broker).disk().crash(boot);
            return self.start(broker);
        }
        let leader_disk = self.machine(leader).disk().clone();
        match self.machine(broker).receive_snapshot_chunk(&leader_disk) {
            Ok(true) => {
                let micros = within(&mut self.random, CHUNK_US);
                self.schedule_after(micros, SimEvent::SnapshotChunk { broker, leader, boot });
                Ok(())
            }
            Ok(false) => {
                if self.machine(broker).has_pending_snapshot() {
                    self.coverage.record("received a snapshot");
                }
                self.start(broker)
            }
            Err(_) => self.crash_on_disk_error(broker),
        }
    }
}
