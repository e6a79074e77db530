//! A simulated cluster for programs outside the simulator. It has no clients or faults of its own: the program provides
//! both. The invariants are still checked at every step.
//!
//! The driver calls [`EmbeddedCluster::run_until`] with the current time, and [`EmbeddedCluster::next_wakeup`] returns
//! when to call it again. In between, programs connect, send requests, and inject faults. The responses go to each
//! program's [`ResponseSink`].
//!
//! The brokers are configured as in tests with real brokers, not as in the simulator's own runs: their segments can
//! hold the largest entry, and they use the timers of `testing` unless the program asks for the production ones.
//! Their clocks are exact until the program injects a clock jump.

use std::ops::Range;

use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use sequor_broker::core::{RaftTiming, time::MonotonicTime};
use sequor_protocol::{BrokerStatus, ClusterId, Member, RequestId, TopicRetention, frame::Frame};
use sequor_state::cluster::initial_state::ClusterWideSettings;

pub(crate) use super::network::{NetworkConditions, connection::ResponseSink, uplink::UplinkCapacity};
use super::{
    brokers::{
        clock::SimClock,
        cluster::machine_index,
        machine::{CLUSTER, CrashKind, MachineConfig, SimMachine},
    },
    checks::invariants::InvariantViolation,
    network::{
        Endpoint,
        connection::{ClientEnd, MessageToBroker},
    },
    world::{SimEvent, SimWorld, initial_config_with_settings},
};

/// Segments large enough for the largest entry. Timers as in `testing`: a heartbeat every 50 ms, and an
/// election after 500 ms to 1 s without a heartbeat.
const MACHINE_CONFIG: MachineConfig = MachineConfig {
    tick_us: 25_000,
    timing: RaftTiming { heartbeat_ticks: 2, election_ticks: 20 },
    ..MachineConfig::LARGE
};
/// Minimum time between two fast-forwards over idle periods, in microseconds, not counting two network delays. After a
/// fast-forward, all brokers process a few overdue ticks before they receive a heartbeat. A second fast-forward in that
/// window could add enough ticks to trigger an election. A round of heartbeats, such as the one that confirms a lease
/// renewal, ends the cooldown early.
const SKIP_COOLDOWN_US: u64 = 3 * MACHINE_CONFIG.tick_us;
/// Factor by which a delayed message takes longer.
const DELAY_SPIKE_FACTOR: u64 = 10;

/// How a broker is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopMode {
    /// As with SIGKILL: everything written is kept.
    Kill,
    /// A power failure: each sector that was not fsynced is either kept or lost.
    PowerCut,
    /// As with SIGTERM: the broker transfers leadership, fsyncs, and exits a little later.
    Terminate,
}

/// The settings of an [`EmbeddedCluster`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct EmbeddedSettings {
    pub(crate) broker_count: u64,
    pub(crate) retention: TopicRetention,
    /// The initial conditions of the network.
    pub(crate) network: NetworkConditions,
    /// Whether the brokers have the default timers of `sequor serve` instead of those of `testing`.
    pub(crate) has_production_timers: bool,
}

/// A simulated cluster that an external program drives, with its own clients and faults.
#[derive(Debug)]
pub(crate) struct EmbeddedCluster {
    world: SimWorld,
    cluster_settings: ClusterWideSettings,
    /// The latest time at which the current fast-forward ends, or `None` if no idle period is being skipped.
    fast_forward_until: Option<MonotonicTime>,
    /// The cooldown after the last fast-forward.
    fast_forward_cooldown: Range<MonotonicTime>,
}

impl EmbeddedCluster {
    /// Creates a cluster whose brokers start immediately.
    pub(crate) fn new(seed: u64, settings: EmbeddedSettings) -> Self {
        let EmbeddedSettings { broker_count, retention, network, has_production_timers } = settings;
        let config = if has_production_timers { MachineConfig::LARGE } else { MACHINE_CONFIG };
        let cluster_settings = ClusterWideSettings { default_retention: retention, ..Default::default() };
        let genesis = initial_config_with_settings(broker_count, cluster_settings);
        let machines =
            (1..=broker_count).map(|id| SimMachine::new(id, &genesis, config, SimClock::exact())).collect();
        let mut world = SimWorld::without_clients(machines, ChaCha8Rng::seed_from_u64(seed));
        world.invariant_checker.skips_entry_payloads = true;
        world.network.conditions = network;
        for broker in world.broker_ids() {
            world.schedule_at(MonotonicTime(0), SimEvent::Start { broker });
        }

        Self {
            world,
            cluster_settings,
            fast_forward_until: None,
            fast_forward_cooldown: MonotonicTime(0)..MonotonicTime(SKIP_COOLDOWN_US),
        }
    }

    /// Runs all events that are due up to `now`.
    ///
    /// # Errors
    /// Returns the first invariant violation.
    pub(crate) fn run_until(&mut self, now: MonotonicTime) -> Result<(), InvariantViolation> {
        if let Some(until) = self.fast_forward_until.take() {
            self.world.fast_forward_to(now.min(until));
            let late = DELAY_SPIKE_FACTOR * self.world.network.conditions.delay_range_us.1;
            self.fast_forward_cooldown = self.world.now..self.world.now + SKIP_COOLDOWN_US + 2 * late;
        }
        self.world.run_until(now)
    }

    /// Returns when to call [`Self::run_until`] again, unless the program acts before then.
    pub(crate) fn next_wakeup(&mut self) -> MonotonicTime {
        let now = self.world.now;
        if (now >= self.fast_forward_cooldown.end
            || self.world.has_exchanged_heartbeats_since(self.fast_forward_cooldown.start))
            && let Some(skip_us) = self.world.remaining_idle_us()
        {
            self.fast_forward_until = Some(now + skip_us);
            return now + skip_us;
        }
        self.world.events.first_key_value().map_or(MonotonicTime(u64::MAX), |((at, _), _)| *at)
    }

    /// Returns the number of events so far.
    pub(crate) fn event_count(&self) -> u64 {
        self.world.summary.event_count
    }

    /// Returns a checksum of the whole run: the time of each event, the position in the random stream, and every byte
    /// between programs and brokers.
    pub(crate) fn trace_checksum(&self) -> u32 {
        self.world.trace_hasher.clone().finalize()
    }

    /// Draws a random number from the seed.
    pub(crate) fn random_u64(&mut self) -> u64 {
        self.world.random.next_u64()
    }

    /// Returns the wall-clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        SimClock::exact().wall_ms(self.world.now)
    }

    /// Returns the cluster ID.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        CLUSTER
    }

    /// Returns the members of the cluster.
    pub(crate) fn members(&self) -> Vec<Member> {
        let genesis = initial_config_with_settings(self.world.machines.len() as u64, self.cluster_settings);
        let members = genesis.members().iter();
        members.map(|member| Member { id: member.id, address: member.address.clone() }).collect()
    }

    /// Returns the statuses of the running brokers.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = BrokerStatus> {
        self.world.statuses()
    }

    /// Returns whether a broker is running. A paused broker counts as running.
    pub(crate) fn is_running(&mut self, broker: u64) -> bool {
        self.world.core(broker).is_some()
    }

    /// Returns whether a broker is paused.
    pub(crate) fn is_paused(&mut self, broker: u64) -> bool {
        self.world.machine(broker).is_paused
    }

    /// Returns whether two brokers can reach each other in both directions.
    pub(crate) fn are_connected(&self, one: u64, other: u64) -> bool {
        let one = Endpoint::Broker(one);
        let other = Endpoint::Broker(other);
        !self.world.network.is_cut(one, other) && !self.world.network.is_cut(other, one)
    }

    /// Stops a broker, which then stays down.
    pub(crate) fn stop(&mut self, broker: u64, mode: StopMode) -> Result<(), InvariantViolation> {
        match mode {
            StopMode::Kill => self.world.crash_broker(broker, CrashKind::Kill, None),
            StopMode::PowerCut if self.is_running(broker) => {
                self.world.crash_broker(broker, CrashKind::PowerCut, None)
            }
            StopMode::PowerCut => {
                let SimWorld { machines, random, .. } = &mut self.world;
                machines[machine_index(broker)].crash(CrashKind::PowerCut, random);
                Ok(())
            }
            StopMode::Terminate => {
                self.world.start_shutdown(broker, None);
                Ok(())
            }
        }
    }

    /// Starts a stopped broker.
    pub(crate) fn start(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        self.world.start_broker(broker)
    }

    /// Pauses a broker.
    pub(crate) fn pause(&mut self, broker: u64) {
        self.world.machine(broker).is_paused = true;
    }

    /// Resumes a paused broker.
    pub(crate) fn resume(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        self.world.resume_broker(broker)
    }

    /// Cuts the link from one broker to another. The other direction still works.
    pub(crate) fn cut_link(&mut self, from: u64, to: u64) {
        self.world.network.cut_link(Endpoint::Broker(from), Endpoint::Broker(to));
    }

    /// Repairs all links.
    pub(crate) fn heal_links(&mut self) {
        self.world.network.heal_links();
    }

    /// Sets the network conditions.
    pub(crate) fn set_network_conditions(&mut self, conditions: NetworkConditions) {
        self.world.network.conditions = conditions;
    }

    /// Stalls a broker's disk for this many microseconds.
    pub(crate) fn stall_disk(&mut self, broker: u64, for_us: u64) {
        self.world.machine(broker).high_disk_latency_until = self.world.now + for_us;
    }

    /// Sets whether a broker's disk is full.
    pub(crate) fn set_disk_full(&mut self, broker: u64, is_full: bool) {
        self.world.machine(broker).set_disk_full(is_full);
    }

    /// Makes a broker's clocks jump: the monotonic clock forwards by this many microseconds, the wall clock in a random
    /// direction.
    pub(crate) fn jump_clock(&mut self, broker: u64, by_us: u64) {
        let SimWorld { machines, random, .. } = &mut self.world;
        machines[machine_index(broker)].clock.jump(random, by_us);
    }

    /// Sets whether all messages from a broker to programs are held back.
    pub(crate) fn set_client_responses_held(&mut self, broker: u64, is_muted: bool) {
        if is_muted {
            self.world.hold_client_responses(broker);
        } else {
            self.world.release_client_responses(broker);
        }
    }

    /// Breaks all connections of all programs. The programs notice it at once.
    pub(crate) fn break_client_connections(&mut self) {
        self.world.break_external_connections();
    }

    /// Connects a program to a broker.
    pub(crate) fn connect(&mut self, broker: u64, sink: Box<dyn ResponseSink>) -> u64 {
        self.world.connect(ClientEnd::Program(sink), broker)
    }

    /// Sends a request from an external client to its broker.
    pub(crate) fn send_request(&mut self, connection: u64, frame: Frame) {
        self.world.send_external_request(connection, frame);
    }

    /// Notifies the broker that a program has consumed a delivery of a subscription.
    pub(crate) fn acknowledge_delivery(&mut self, connection: u64, id: RequestId) {
        self.world.ack_external_delivery(connection, id);
    }

    /// Cancels a subscription of an external client.
    pub(crate) fn unsubscribe(&mut self, connection: u64, id: RequestId) {
        self.world.send_to_broker(connection, MessageToBroker::Unsubscribe(id));
    }

    /// Closes a connection of an external client.
    pub(crate) fn close_connection(&mut self, connection: u64) {
        self.world.close_external_connection(connection);
    }
}
