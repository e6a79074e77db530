//! A broker that is too far behind asks its leader for a state and a log, as on a real machine
//! (`core/replica/behind.rs`).
//!
//! Between two pieces, anything can happen to either of them. The leader may remove what comes next.

use crate::sim::chance::{chance, within};
use super::cluster::slot;
use crate::sim::checks::judge::Violation;
use crate::sim::network::Node;
use crate::sim::world::{Event, World};

/// Time for a piece. Microseconds.
const PIECE_US: (u64, u64) = (200, 5_000);
/// How often a crash interrupts the broker, for each piece. Per thousand.
const CRASHES_PER_MILLE: u64 = 10;

impl World {
    /// Takes the next piece, and starts the broker after the last one. If the leader does not answer, the broker
    /// starts with what it has.
    pub(in crate::sim) fn receive(&mut self, broker: u64, leader: u64, life: u64) -> Result<(), Violation> {
        let machine = &self.machines[slot(broker)];
        if machine.core.is_some() || machine.life != life {
            return Ok(());
        }
        let (own, other) = (Node::Broker(broker), Node::Broker(leader));
        let is_cut_off = self.network.is_cut(own, other) || self.network.is_cut(other, own);
        if is_cut_off || !self.is_awake(leader) {
            self.reached.note("left alone while it got a new log");
            return self.start(broker);
        }
        if chance(&mut self.random, CRASHES_PER_MILLE) {
            self.reached.note("interrupted while it got a new log");
            self.machine(broker).disk().crash(life);
            return self.start(broker);
        }
        let of_leader = self.machine(leader).disk().clone();
        match self.machine(broker).receive(&of_leader) {
            Ok(true) => {
                let micros = within(&mut self.random, PIECE_US);
                self.after(micros, Event::Receive { broker, leader, life });
                Ok(())
            }
            Ok(false) => {
                if self.machine(broker).has_new_log() {
                    self.reached.note("received a new log");
                }
                self.start(broker)
            }
            Err(_) => self.end_by_disk(broker),
        }
    }
}
