//! Fast-forwards over idle periods, in which the brokers exchange only heartbeats.
//!
//! A period is idle if there is a leader, all running brokers follow it and have written and applied the same log, and
//! no client request is pending. Every second is then like the one before, so the simulator may *skip* to a later time.
//! The clocks of all machines advance, and all ticks and heartbeats are delayed by the skipped time.
//!
//! A skip behaves as if all machines and the network were suspended together. The brokers are notified of the
//! suspension, so that they do not mistake late ticks for CPU overload. Simulating an idle day thus costs nothing.
//! Time-dependent features still work: log time follows the clocks, and a skip ends when the leader has to write an
//! entry for a session.

use sequor_broker::core::{BrokerCore, time::MonotonicTime};
use sequor_protocol::BrokerId;

use super::{
    brokers::machine::SimMachine,
    world::{SimEvent, SimWorld},
};

/// Maximum idle time that is skipped at once, in microseconds. The limit only prevents arithmetic overflow.
const SKIP_US_MAX: u64 = 1_000_000_000_000_000;
/// Minimum idle time that is worth the overhead of a skip, in microseconds.
const SKIP_US_MIN: u64 = 50_000;

/// Returns whether this kind of event also occurs in an idle cluster.
fn is_periodic(event: &SimEvent) -> bool {
    matches!(event, SimEvent::Tick { .. } | SimEvent::BackgroundTasks { .. } | SimEvent::Datagram { .. })
}

impl SimWorld {
    /// Returns for how many microseconds the cluster will stay idle, or `None` if it is not idle.
    pub(super) fn remaining_idle_us(&self) -> Option<u64> {
        if !self.network.is_healthy() || self.are_client_responses_held() || !self.is_converged() {
            return None;
        }

        let leader = self
            .running_unpaused_machines()
            .find(|machine| machine.core.as_ref().is_some_and(BrokerCore::is_leader))?;
        let until_own_entry =
            leader.core.as_ref()?.time_to_internal_entry_us(leader.clock.local_time(self.now));
        let mut others = self.events.iter().filter(|(_, event)| !is_periodic(event));
        let until_other = others.next().map(|((at, _), _)| at.micros_since(self.now));
        let skip_us = [until_own_entry, until_other].into_iter().flatten().fold(SKIP_US_MAX, u64::min);
        (skip_us >= SKIP_US_MIN).then_some(skip_us)
    }

    /// Returns whether the leader has sent heartbeats since `start`, and no message between brokers is in flight.
    pub(super) fn has_exchanged_heartbeats_since(&self, start: MonotonicTime) -> bool {
        self.last_heartbeat_at > start
            && !self.events.values().any(|event| matches!(event, SimEvent::Datagram { .. }))
    }

    /// Returns the machines whose brokers are running and not paused.
    fn running_unpaused_machines(&self) -> impl Iterator<Item = &SimMachine> {
        self.machines.iter().filter(|machine| machine.is_running_unpaused())
    }

    /// Returns whether a quorum is running, and all running brokers follow one leader and have the same log.
    fn is_converged(&self) -> bool {
        let running: Vec<&BrokerCore> =
            self.running_unpaused_machines().filter_map(|machine| machine.core.as_ref()).collect();
        let Some(leader) = running.iter().find(|core| core.is_leader()) else { return false };
        let own = leader.status();
        let last = leader.log().last_entry_id();
        let follows = |core: &&BrokerCore| {
            core.leader() == own.leader
                && core.status().term == own.term
                && core.status().commit == own.commit
                && core.log().last_entry_id() == last
                && core.is_idle()
        };

        // The readers of a stopped or paused follower wait for the leader to announce it.
        let is_unannounced = |machine: &SimMachine| {
            !machine.is_running_unpaused() && leader.may_announce_unreachable(BrokerId(machine.id))
        };
        !self.machines.iter().any(is_unannounced)
            && running.len() * 2 > self.machines.len()
            && running.iter().all(follows)
            && !self.running_unpaused_machines().any(SimMachine::is_writing)
    }

    /// Fast-forwards an idle cluster to `now`.
    pub(super) fn fast_forward_to(&mut self, now: MonotonicTime) {
        let by_us = now.micros_since(self.now);
        let later = |((at, tie), event)| {
            if is_periodic(&event) { ((at + by_us, tie), event) } else { ((at, tie), event) }
        };
        self.events = std::mem::take(&mut self.events).into_iter().map(later).collect();
        let awake = self.machines.iter_mut().filter(|machine| machine.is_running_unpaused());
        let cores = awake.filter_map(|machine| machine.core.as_mut());
        cores.for_each(|core| core.handle_cluster_pause(by_us));
        self.now = self.now.max(now);
    }
}
