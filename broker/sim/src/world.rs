//! The simulated world: a cluster and its clients in one thread, driven by one event queue in order of virtual time.
//!
//! Everything that takes time in a real cluster is a simulation event: the arrival of a message, a write, a sync, a
//! tick. The seed breaks ties between events in the same microsecond. A run therefore depends only on its seed and its
//! fault schedule, which its [trace](SimulationSummary::trace_checksum) verifies.

use std::{
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
};

use bytes::Bytes;
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use sequor_broker::core::{BrokerCore, PEER_WAIT_US, time::MonotonicTime};
use sequor_protocol::{BrokerId, BrokerStatus};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member},
    cpu_cost::CostMeter,
};
use sequor_wal::EntryId;

use super::{
    brokers::{
        clock::SimClock,
        machine::{ELECTION_TIMEOUT_US, SimMachine, TIMELINE},
        storage_limits::random_machine_configs,
    },
    checks::{
        disk_usage,
        flow_control::FlowControlChecker,
        invariants::{InvariantChecker, InvariantViolation, violation_error},
        lost_commits::check_lost_commits_alarm,
        response_checker::ResponseChecker,
        session_expiry::SessionExpiryChecker,
    },
    client::{
        SimClient,
        history_recorder::{HistoryRecorder, applied_payloads},
    },
    coverage::StateCoverageCounters,
    faults::{self, Fault, FaultProfile, FaultSchedule, file_loss::FileLossTracker},
    membership_change_workload::{NEW_BROKERS, SimOperator},
    network::{
        NetworkConditions, SimNetwork,
        connection::{ClientEnd, Connections, MessageToBroker, MessageToClient},
    },
    random::{pick, random_in_range},
};
use crate::checks::restore::check_point_in_time_restore;

/// The end of the fault phase. After this time, the cluster must become quiescent.
const FAULT_PHASE_END: MonotonicTime = MonotonicTime::from_ms(60_000);
/// The end of the fault phase in the profiles with much data, where each second costs far more to simulate.
const SHORT_FAULT_PHASE_END: MonotonicTime = MonotonicTime::from_ms(15_000);
/// The end of the fault phase in [`FaultProfile::Transactions`].
const TRANSACTIONS_FAULT_PHASE_END: MonotonicTime = MonotonicTime::from_ms(6_000);
/// The longest usual pause between two steps of a staged transaction, in microseconds.
const STAGING_PAUSE_US: u64 = 2_000_000;
/// The same in [`FaultProfile::Transactions`].
const SHORT_STAGING_PAUSE_US: u64 = 60_000;
/// The same in [`FaultProfile::Space`].
const SPACE_STAGING_PAUSE_US: u64 = 200_000;
/// Interval between two checks of the brokers' disks during the fault phase, in microseconds.
const DISK_CHECK_INTERVAL_US: u64 = 10_000_000;
/// Number of entries between two checkpoints in [`FaultProfile::Limits`], whose states are large.
const LIMITS_CHECKPOINT_ENTRIES: u64 = 200;
/// Time after the last fault within which the cluster must be healthy again, in microseconds.
pub(super) const RECOVERY_TIMEOUT_US: u64 = 10 * ELECTION_TIMEOUT_US;
/// The recovery timeout that replaces `RECOVERY_TIMEOUT_US` if an fsync takes longer than an election timeout. It
/// allows for ten elections with eight fsyncs each.
const SLOW_DISKS_RECOVERY_TIMEOUT_US: u64 = 25_000_000;
/// Share of runs, per mille, in which all disks are slow.
const ALL_DISKS_SLOW_PER_MILLE: u64 = 40;
const MOST_DISKS_SLOW_PER_MILLE: u64 = 40;
/// In [`FaultProfile::Busy`], an election after this time is a violation. The time before it is a warm-up, in which the
/// brokers measure how slow their CPUs are.
const STABLE_LEADER_FROM: MonotonicTime = MonotonicTime::from_ms(15_000);
/// In [`FaultProfile::Narrow`], an election after this time is a violation.
const NARROW_STABLE_LEADER_FROM: MonotonicTime = MonotonicTime::from_ms(2_000);
/// Maximum number of messages in flight from one broker to another. It is low, so that runs actually reach it.
const PEER_QUEUE_MAX: usize = 32;
/// Maximum size of a chain of batches in the index, in bytes. It is small, so that a chain fits into a small segment,
/// and a topic has many extents.
const CHAIN_BYTES_MAX: u32 = 4 << 10;
/// The sizes from which [`FaultProfile::Transactions`] chooses instead. The first limits a transaction to 8 KiB.
const TRANSACTIONS_CHAIN_BYTES: [u32; 4] = [8, 1 << 10, CHAIN_BYTES_MAX, CHAIN_BYTES_MAX];
/// The size in [`FaultProfile::Space`]. Such an extent exceeds what a relocation may copy on a full volume.
const SPACE_CHAIN_BYTES: u32 = 20 << 10;
/// Maximum number of events in a run: more than a hundred times the average.
const EVENTS_MAX: u64 = 50_000_000;
/// Time after the last fault within which the cluster must be quiescent, in microseconds.
const QUIESCENCE_TIMEOUT_US: u64 = 50_000_000;

/// An event of the simulated world.
#[derive(Debug)]
pub(super) enum SimEvent {
    Tick { broker: u64, boot: u64 },
    LoopIteration { broker: u64, boot: u64 },
    Written { broker: u64, boot: u64 },
    Synced { broker: u64, boot: u64 },
    BackgroundTasks { broker: u64, boot: u64 },
    Datagram { from: u64, to: u64, bytes: Bytes },
    // A broker's uplink is free for the next burst of packets.
    Transmit { broker: u64 },
    // A burst of packets arrives, but completes no message.
    Burst { from: u64, to: u64 },
    PeerLost { broker: u64, peer: u64 },
    ToBroker { connection: u64, message: MessageToBroker },
    ToClient { connection: u64, message: MessageToClient },
    Wake { client: usize },
    Fault(Fault),
    // The operator takes its next action.
    RunOperator,
    // A peer notifies the broker that it was removed from the cluster.
    Removed { broker: u64, boot: u64 },
    Start { broker: u64 },
    // The next chunk of a snapshot reaches a broker.
    SnapshotChunk { broker: u64, source: u64, boot: u64 },
    Resume { broker: u64, boot: u64 },
    // A CPU-starved broker has to wait for its next time slice.
    WaitForCpu { broker: u64, wait_us: u64, until: MonotonicTime },
    Drain { broker: u64, boot: u64, down_us: Option<u64> },
    Stop { broker: u64, boot: u64, down_us: Option<u64> },
    // A broker whose disk has lost data tries to rejoin.
    Rejoin { broker: u64 },
    // A broker that has lost its vote queries its peers.
    RecoverVote { broker: u64 },
    // A broker that has lost its newest segments queries its peers.
    RecoverLogTail { broker: u64 },
    // The deadline by which the leader must have notified the broker of its lost entries.
    CheckLossDetected { broker: u64 },
    // The power fails, and damages the end of a log that had synced this entry a moment before.
    DamageTail { broker: u64, synced: EntryId },
}

/// The statistics and the trace checksum of a simulation run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SimulationSummary {
    /// Number of simulation events that were processed.
    pub event_count: u64,
    /// Number of batches that were acknowledged to clients.
    pub acknowledged_batches: u64,
    /// Number of records that readers received.
    pub delivered_records: u64,
    /// Number of duplicate batches that the brokers detected. Each broker counts only since its last restart.
    pub duplicate_batches: u64,
    /// Number of broker crashes.
    pub crash_count: u64,
    /// Virtual time until the cluster was quiescent, in microseconds.
    pub time_to_quiescence_us: u64,
    /// Checksum of everything that happened: the time of each event, the number of random draws before it,
    /// and every byte that arrived.
    pub trace_checksum: u32,
    /// Coverage counters: the states that the run has reached.
    pub coverage: StateCoverageCounters,
}

impl SimulationSummary {
    /// Adds the results of another run, except its trace.
    pub fn merge(&mut self, other: &Self) {
        self.event_count += other.event_count;
        self.acknowledged_batches += other.acknowledged_batches;
        self.delivered_records += other.delivered_records;
        self.duplicate_batches += other.duplicate_batches;
        self.crash_count += other.crash_count;
        self.time_to_quiescence_us += other.time_to_quiescence_us;
        self.coverage.merge(&other.coverage);
    }
}

/// The whole state of a simulation: machines, clients, network, event queue and checkers.
#[derive(Debug)]
pub(super) struct SimWorld {
    pub(super) now: MonotonicTime,
    pub(super) random: ChaCha8Rng,
    pub(super) events: BTreeMap<(MonotonicTime, u64), SimEvent>,
    scheduled_event_count: u64,
    pub(super) machines: Vec<SimMachine>,
    pub(super) clients: Vec<SimClient>,
    pub(super) connections: Connections,
    pub(super) network: SimNetwork,
    pub(super) invariant_checker: InvariantChecker,
    /// The end of the fault phase.
    pub(super) fault_phase_end: MonotonicTime,
    /// The time after which an election is a violation.
    elections_forbidden_from: Option<MonotonicTime>,
    pub(super) recorder: HistoryRecorder,
    pub(super) response_checker: ResponseChecker,
    pub(super) session_expiry_checker: SessionExpiryChecker,
    /// When a leader last sent a heartbeat.
    #[cfg(feature = "virtual")]
    pub(super) last_heartbeat_at: MonotonicTime,
    /// Present in [`FaultProfile::Narrow`], whose links are slow but lose nothing.
    pub(super) flow_control_checker: Option<FlowControlChecker>,
    pub(super) coverage: StateCoverageCounters,
    pub(super) file_losses: FileLossTracker,
    /// Whether this is the world of `checks/lost_commits.rs`, which has no clients and violates Raft's invariants.
    pub(super) expects_lost_commits: bool,
    pub(super) membership_operator: SimOperator,
    /// Events that are queued for paused brokers, in order.
    pub(super) deferred_events_by_broker: BTreeMap<u64, Vec<SimEvent>>,
    /// Events that are queued for frozen clients.
    deferred_events_by_client: BTreeMap<usize, Vec<SimEvent>>,
    pub(super) trace_hasher: crc32fast::Hasher,
    /// Maximum number of events. A run that exceeds it is considered livelocked.
    events_max: u64,
    pub(super) summary: SimulationSummary,
    /// Counts the work units of the broker that is currently running.
    pub(super) cpu_cost_meter: CostMeter,
}

/// Runs the simulation for a seed to its end, and checks all invariants.
///
/// # Errors
/// Returns the first violation. A panic of a broker or a client counts as a violation.
pub fn run(seed: u64, profile: FaultProfile) -> Result<SimulationSummary, InvariantViolation> {
    let (world, schedule) = SimWorld::new(seed, profile);
    world.run_catching_panics(schedule)
}

/// Returns the fault schedule for a seed.
#[must_use]
pub fn fault_schedule(seed: u64, profile: FaultProfile) -> FaultSchedule {
    SimWorld::new(seed, profile).1
}

/// Runs the simulation for a seed with the given fault schedule instead of its own.
///
/// # Errors
/// Returns the first violation. A panic of a broker or a client counts as a violation.
pub fn replay(
    seed: u64,
    profile: FaultProfile,
    schedule: FaultSchedule,
) -> Result<SimulationSummary, InvariantViolation> {
    SimWorld::new(seed, profile).0.run_catching_panics(schedule)
}

impl SimWorld {
    fn new(seed: u64, profile: FaultProfile) -> (Self, FaultSchedule) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let brokers = match (profile, random_in_range(&mut random, (1, 100))) {
            (FaultProfile::Quiet | FaultProfile::Narrow, _) | (_, 31..) => 3,
            (FaultProfile::Transactions | FaultProfile::Space, 6..) => 3,
            (_, 6..=30) => 5,
            (FaultProfile::Loss | FaultProfile::Congested, _) => 3,
            _ => 1,
        };

        let batch_chain_bytes_max = match profile {
            FaultProfile::Transactions => *pick(&mut random, &TRANSACTIONS_CHAIN_BYTES),
            FaultProfile::Space => SPACE_CHAIN_BYTES,
            _ => CHAIN_BYTES_MAX,
        };
        let settings = ClusterWideSettings { batch_chain_bytes_max, ..ClusterWideSettings::default() };
        let initial = initial_config_with_settings(brokers, settings);
        let new_brokers = if profile == FaultProfile::Members { NEW_BROKERS } else { 0 };
        let has_import = matches!(profile, FaultProfile::Narrow | FaultProfile::Congested);
        let configs = random_machine_configs(&mut random, profile, brokers + new_brokers);
        let machine =
            |(id, config)| SimMachine::new(id, &initial, config, SimClock::with_random_drift(&mut random));
        let mut machines: Vec<SimMachine> = (1..).zip(configs).map(machine).collect();
        machines.iter_mut().for_each(|machine| machine.is_waiting_to_join = machine.id > brokers);

        // Disable checkpoints in these runs. The expectations of `FaultProfile::Loss` assume an untrimmed log. A
        // checkpoint would also mask most recovery bugs, because it records how long the log must be. In
        // `FaultProfile::Narrow`, the follower must catch up from the log instead of a snapshot.
        if matches!(profile, FaultProfile::Loss | FaultProfile::Narrow)
            || profile == FaultProfile::Swarm && seed % 4 == 3
        {
            machines.iter_mut().for_each(|machine| machine.checkpoint_interval_entries = None);
        }

        if profile == FaultProfile::Swarm {
            let slow = match random_in_range(&mut random, (1, 1000)) {
                ..=ALL_DISKS_SLOW_PER_MILLE => machines.len(),
                draw if draw <= ALL_DISKS_SLOW_PER_MILLE + MOST_DISKS_SLOW_PER_MILLE => {
                    machines.len() / 2 + 1
                }
                _ => 0,
            };
            machines[..slow].iter_mut().for_each(|machine| machine.has_slow_disk = true);
        }

        let mut clients = SimClient::initial_clients(&(1..=brokers).collect::<Vec<_>>(), &mut random);
        if profile == FaultProfile::Busy {
            machines.iter_mut().for_each(|machine| machine.has_slow_cpu = true);
            clients.iter_mut().for_each(|client| client.sends_large_requests = true);
        }

        if profile == FaultProfile::Limits {
            machines
                .iter_mut()
                .for_each(|machine| machine.checkpoint_interval_entries = Some(LIMITS_CHECKPOINT_ENTRIES));
            clients[0].enable_size_limit_probe();
        }

        if has_import {
            clients[1].start_bulk_import();
        }

        if profile == FaultProfile::Transactions {
            clients.truncate(2);
        }
        for client in &mut clients {
            client.trims_log = profile != FaultProfile::Space || seed.is_multiple_of(4);
            match profile {
                FaultProfile::Transactions => client.enable_staging(SHORT_STAGING_PAUSE_US),
                FaultProfile::Space => client.enable_staging(SPACE_STAGING_PAUSE_US),
                FaultProfile::Swarm | FaultProfile::Members => client.enable_staging(STAGING_PAUSE_US),
                _ => {}
            }
        }

        let targets = brokers + new_brokers;
        let fault_phase_end = if has_import || matches!(profile, FaultProfile::Limits | FaultProfile::Space) {
            SHORT_FAULT_PHASE_END
        } else if profile == FaultProfile::Transactions {
            TRANSACTIONS_FAULT_PHASE_END
        } else {
            FAULT_PHASE_END
        };
        let schedule = faults::random_schedule(&mut random, profile, targets, clients.len(), fault_phase_end);
        let file_losses = FileLossTracker::new(profile);
        let network = SimNetwork::new(NetworkConditions::HEALTHY, Some(PEER_QUEUE_MAX));
        let mut world = Self {
            clients,
            file_losses,
            network,
            fault_phase_end,
            events_max: EVENTS_MAX,
            ..Self::without_clients(machines, random)
        };
        if profile == FaultProfile::Members {
            world.invariant_checker.track_membership(&initial);
            world.schedule_at(MonotonicTime::from_ms(1_000), SimEvent::RunOperator);
        }

        world.elections_forbidden_from = match profile {
            FaultProfile::Busy => Some(STABLE_LEADER_FROM),
            FaultProfile::Narrow => Some(NARROW_STABLE_LEADER_FROM),
            _ => None,
        };
        world.flow_control_checker = (profile == FaultProfile::Narrow).then(FlowControlChecker::default);
        (world, schedule)
    }

    /// Creates a world with these machines and no clients.
    pub(super) fn without_clients(machines: Vec<SimMachine>, random: ChaCha8Rng) -> Self {
        Self {
            now: MonotonicTime(0),
            random,
            events: BTreeMap::new(),
            scheduled_event_count: 0,
            machines,
            clients: Vec::new(),
            connections: Connections::default(),
            network: SimNetwork::new(NetworkConditions::HEALTHY, None),
            invariant_checker: InvariantChecker::default(),
            fault_phase_end: FAULT_PHASE_END,
            elections_forbidden_from: None,
            recorder: HistoryRecorder::default(),
            response_checker: ResponseChecker::default(),
            session_expiry_checker: SessionExpiryChecker::default(),
            #[cfg(feature = "virtual")]
            last_heartbeat_at: MonotonicTime(0),
            flow_control_checker: None,
            coverage: StateCoverageCounters::default(),
            file_losses: FileLossTracker::default(),
            expects_lost_commits: false,
            membership_operator: SimOperator::default(),
            deferred_events_by_broker: BTreeMap::new(),
            deferred_events_by_client: BTreeMap::new(),
            trace_hasher: crc32fast::Hasher::new(),
            events_max: u64::MAX,
            summary: SimulationSummary::default(),
            cpu_cost_meter: CostMeter::start(),
        }
    }

    /// Runs the world to its end. Converts a panic of a broker or a client into a violation, so that the report
    /// includes the seed.
    fn run_catching_panics(self, schedule: FaultSchedule) -> Result<SimulationSummary, InvariantViolation> {
        // The world is dropped after a panic, so its state does not matter.
        panic::catch_unwind(AssertUnwindSafe(|| self.run(schedule))).unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let message = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(InvariantViolation(format!("a broker or client panicked: {message}")))
        })
    }

    fn run(mut self, schedule: FaultSchedule) -> Result<SimulationSummary, InvariantViolation> {
        match self.broker_ids().end() {
            1 => self.coverage.record("one broker"),
            5 => self.coverage.record("five brokers"),
            _ => {}
        }

        let slow = self.machines.iter().filter(|machine| machine.has_slow_disk).count();
        let healthy_within_us = if slow > 0 { SLOW_DISKS_RECOVERY_TIMEOUT_US } else { RECOVERY_TIMEOUT_US };
        if slow > 0 {
            self.coverage.record(if slow == self.machines.len() {
                "all disks slow"
            } else {
                "most disks slow"
            });
        }

        for broker in self.broker_ids() {
            self.schedule_at(MonotonicTime(0), SimEvent::Start { broker });
        }

        for client in 0..self.clients.len() {
            self.start_client(client)?;
        }

        for (at, fault) in schedule.0 {
            self.schedule_at(at, SimEvent::Fault(fault));
        }

        if let Some(from) = self.elections_forbidden_from {
            self.run_until(from)?;
            self.invariant_checker.forbid_elections();
        }

        while self.now < self.fault_phase_end {
            self.run_until(self.fault_phase_end.min(self.now + DISK_CHECK_INTERVAL_US))?;
            self.check_disks()?;
        }

        self.flow_control_checker.take().map_or(Ok(()), FlowControlChecker::into_result)?;
        self.clear_faults()?;
        self.response_checker.require_responses_to_pending();
        self.recorder.topic_checker.record_due_trims();
        let committed = self.statuses().map(|status| status.commit).max().unwrap_or_default();
        // A broker that has just restarted waits for the voters that stay down.
        let is_any_down =
            self.machines.iter().any(|machine| machine.core.is_none() && !machine.is_waiting_to_join);
        let peer_wait_us = if is_any_down { PEER_WAIT_US } else { 0 };
        while self.now < self.fault_phase_end + healthy_within_us + peer_wait_us {
            self.run_post_fault_time_slice()?;
        }

        let is_settled =
            |id| self.file_losses.has_no_data_loss_since(id, self.fault_phase_end) && self.is_member(id);
        let settled = self.machines.iter().filter(|machine| is_settled(machine.id));
        let cores: Vec<_> = settled.filter_map(|machine| machine.core.as_ref()).collect();
        self.invariant_checker.check_cluster_recovered(&cores, committed)?;
        if !self.clients.iter().any(SimClient::has_written_after_faults) {
            let clients: Vec<_> = self.clients.iter().map(SimClient::describe_state).collect();
            return Err(InvariantViolation(format!(
                "nothing was written in the ten election timeouts after the last fault: {clients:?}, members {:?}",
                self.invariant_checker.members()
            )));
        }

        self.run_until_quiescent()?;
        if self.file_losses.enabled {
            check_lost_commits_alarm(self.random.clone())?;
        }
        self.run_final_checks()
    }

    /// Returns the IDs of all brokers.
    pub(super) fn broker_ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.machines.len() as u64
    }

    /// Schedules an event at a time.
    pub(super) fn schedule_at(&mut self, at: MonotonicTime, event: SimEvent) {
        // The tie-breaker for simultaneous events is random but unique: the upper half is random, the lower half is a
        // counter.
        self.scheduled_event_count += 1;
        let tie = (self.random.next_u64() << 32) | self.scheduled_event_count;
        self.events.insert((at.max(self.now), tie), event);
    }

    /// Schedules an event `micros` microseconds from now.
    pub(super) fn schedule_after(&mut self, micros: u64, event: SimEvent) {
        self.schedule_at(self.now + micros, event);
    }

    /// Removes the events that match `predicate` from the queue.
    pub(super) fn cancel_events(&mut self, predicate: impl Fn(&SimEvent) -> bool) {
        self.events.retain(|_, event| !predicate(event));
    }

    /// Runs all events that are due up to `until`.
    pub(super) fn run_until(&mut self, until: MonotonicTime) -> Result<(), InvariantViolation> {
        while let Some((&(at, _), _)) = self.events.first_key_value().filter(|((at, _), _)| *at <= until) {
            if self.summary.event_count == self.events_max {
                return violation_error(format!(
                    "the event limit was reached after {} s of virtual time: the run is livelocked",
                    at.0 / 1_000_000
                ));
            }
            self.now = at;
            let Some((_, event)) = self.events.pop_first() else { break };
            self.handle_event(event)?;
        }

        self.now = self.now.max(until);
        Ok(())
    }

    /// Ends all faults: every link works, every disk works and has free space, and no broker or client is paused.
    fn clear_faults(&mut self) -> Result<(), InvariantViolation> {
        self.network.heal_links();
        self.network.conditions = NetworkConditions::HEALTHY;
        for machine in &mut self.machines {
            machine.clear_faults();
        }

        self.cancel_events(|event| {
            matches!(
                event,
                SimEvent::Fault(_)
                    | SimEvent::RunOperator
                    | SimEvent::Drain { .. }
                    | SimEvent::Stop { .. }
                    | SimEvent::WaitForCpu { .. }
            )
        });

        for broker in self.broker_ids() {
            self.start_broker(broker)?;
            self.resume_broker(broker)?;
        }

        for client in 0..self.clients.len() {
            self.clients[client].end_fault_phase(self.now);
            self.schedule_at(self.now, SimEvent::Wake { client });
        }
        Ok(())
    }

    fn run_until_quiescent(&mut self) -> Result<(), InvariantViolation> {
        while !self.is_quiescent() {
            if self.now >= self.fault_phase_end + QUIESCENCE_TIMEOUT_US {
                let clients: Vec<String> = self.clients.iter().map(SimClient::describe_state).collect();
                return Err(InvariantViolation(format!(
                    "the world is not quiescent {} s after the last fault: {clients:?}, brokers {:?}",
                    QUIESCENCE_TIMEOUT_US / 1_000_000,
                    self.statuses().collect::<Vec<_>>()
                )));
            }
            self.wake_background_tasks();
            self.run_post_fault_time_slice()?;
        }
        Ok(())
    }

    /// Lets idle brokers delete the segments that an expired hold has released. A real broker polls for them, but a
    /// simulated one deletes segments only along with another background task.
    fn wake_background_tasks(&mut self) {
        let reclaiming =
            self.checkpointing_members().filter(|(_, core)| core.retention_status().is_reclaiming);
        let brokers: Vec<_> = reclaiming.map(|(machine, _)| (machine.id, machine.boot_count)).collect();
        for (broker, boot) in brokers {
            self.schedule_at(self.now, SimEvent::BackgroundTasks { broker, boot });
        }
    }

    /// Runs for 50 ms. First restarts stranded clients, because a membership change may still complete after the last
    /// fault and leave a client that knows only removed brokers.
    fn run_post_fault_time_slice(&mut self) -> Result<(), InvariantViolation> {
        self.restart_clients_without_members()?;
        self.run_until(self.now + 50_000)
    }

    /// Returns the status of each running member.
    pub(super) fn statuses(&self) -> impl Iterator<Item = BrokerStatus> {
        self.cores().map(BrokerCore::status)
    }

    /// Returns the cores of the running members.
    fn cores(&self) -> impl Iterator<Item = &BrokerCore> {
        let members = self.machines.iter().filter(|machine| self.is_member(machine.id));
        members.filter_map(|machine| machine.core.as_ref())
    }

    /// Returns whether all clients have completed their workloads, and all brokers have applied every entry that any
    /// broker knows to be committed.
    fn is_quiescent(&self) -> bool {
        let commit = self.statuses().map(|status| status.commit).max().unwrap_or_default();
        let end = self.statuses().map(|status| status.end).max().unwrap_or_default();
        let newest = self.cores().map(|core| core.state().kv().revision()).max().unwrap_or_default();
        let members = self.machines.iter().filter(|machine| self.is_member(machine.id));
        let all_running = members.into_iter().all(|machine| machine.core.is_some() || machine.is_halted);
        all_running
            && self.file_losses.all_losses_detected()
            && !self.is_leader_reclaiming_disk()
            && self.statuses().all(|status| status.applied == commit)
            && self.clients.iter().all(|client| client.is_done(end, newest, &self.recorder.topic_checker))
    }

    /// Returns the running members that write checkpoints. The others never free space.
    fn checkpointing_members(&self) -> impl Iterator<Item = (&SimMachine, &BrokerCore)> {
        let machines = self
            .machines
            .iter()
            .filter(|it| self.is_member(it.id) && it.checkpoint_interval_entries.is_some());
        machines.filter_map(|machine| Some((machine, machine.core.as_ref()?)))
    }

    fn is_leader_reclaiming_disk(&self) -> bool {
        self.checkpointing_members()
            .any(|(_, core)| core.is_leader() && core.retention_status().is_reclaiming)
    }

    /// Checks the disks of the members. The size of a log is bounded only at a *quiet point*: the broker and a leader
    /// with its state have both finished freeing space.
    fn check_disks(&mut self) -> Result<(), InvariantViolation> {
        let mut quiet = Vec::new();
        for (machine, core) in self.checkpointing_members() {
            if machine.corrupted_files().is_empty()
                && !machine.disk().has_fault_fired()
                && self.file_losses.all_losses_detected()
            {
                disk_usage::check_snapshot_and_backup_available(core, machine.disk())?;
            }
            if disk_usage::has_finished_reclaiming(core) {
                quiet.push(core);
            }
        }

        let Some(leader) = quiet.iter().find(|core| core.is_leader()) else { return Ok(()) };
        for core in quiet.iter().filter(|core| core.applied_index() == leader.applied_index()) {
            let placed =
                self.recorder.topic_checker.first_placed_entry_index(core.state().window_start().offset);
            disk_usage::check_space_amplification(
                core,
                self.invariant_checker.entry_payloads(),
                placed,
                leader.window_bytes_max(),
            )?;
        }

        if self.now < self.fault_phase_end {
            self.coverage.record("disk bound checked between faults");
        }
        Ok(())
    }

    /// Restores the files of the first intact member.
    fn check_restore(&mut self) -> Result<(), InvariantViolation> {
        let is_intact =
            |machine: &SimMachine| machine.corrupted_files().is_empty() && !machine.disk().has_fault_fired();
        let intact = self.checkpointing_members().find(|(machine, _)| is_intact(machine));
        let archive = self.invariant_checker.entry_payloads();
        let mut coverage = StateCoverageCounters::default();
        if let Some((machine, core)) = intact.filter(|_| self.file_losses.all_losses_detected()) {
            check_point_in_time_restore(
                core,
                machine.disk(),
                archive,
                &mut self.random.clone(),
                &mut coverage,
            )?;
        }
        self.coverage.merge(&coverage);
        Ok(())
    }

    fn run_final_checks(mut self) -> Result<SimulationSummary, InvariantViolation> {
        self.check_disks()?;
        self.check_restore()?;
        self.check_removed_brokers_stopped()?;
        self.response_checker
            .check_required_responses(|stream| self.connections.broker_of(stream.0).is_some())?;
        let members = self.machines.iter().filter(|machine| {
            self.invariant_checker.members().is_none_or(|members| members.get(BrokerId(machine.id)).is_some())
        });
        let cores: Vec<&BrokerCore> = members.filter_map(|machine| machine.core.as_ref()).collect();
        self.invariant_checker.check_states_equal(&cores)?;

        let archive = self.invariant_checker.entry_payloads();
        if let Some(core) = cores.first() {
            let initial = sequor_state::state_machine::StateMachine::new(core.state().initial_config());
            self.session_expiry_checker.check_session_lifetimes(applied_payloads(core, archive), self.now)?;
            let replayed = self.response_checker.check_against_log(
                initial,
                TIMELINE,
                applied_payloads(core, archive),
            )?;
            if replayed.hash() != core.state().hash() {
                return violation_error(
                    "the broker's state differs from a replay of the log: restoring a checkpoint changed it"
                        .into(),
                );
            }
        }

        let stats = self.recorder.verify_history(&cores, archive, &mut self.coverage)?;
        self.summary.duplicate_batches = cores.iter().map(|core| core.status().counters.duplicates).sum();
        self.summary.acknowledged_batches = stats.written;
        self.summary.delivered_records = stats.read;
        self.summary.time_to_quiescence_us = self.now.0;
        self.summary.trace_checksum = self.trace_hasher.finalize();
        self.summary.coverage = self.coverage;
        Ok(self.summary)
    }

    /// Checks that every removed broker that knows a current member has stopped.
    fn check_removed_brokers_stopped(&self) -> Result<(), InvariantViolation> {
        let removed = self.machines.iter().filter(|machine| !self.is_member(machine.id));
        for machine in removed {
            let Some(core) = &machine.core else { continue };
            let mut known = core.state().members().iter().map(|member| member.member.id.0);
            if known.any(|id| id != machine.id && self.is_member(id)) {
                return violation_error(format!("broker {} was removed, but is still running", machine.id));
            }
        }
        Ok(())
    }

    fn handle_event(&mut self, event: SimEvent) -> Result<(), InvariantViolation> {
        self.summary.event_count += 1;
        self.trace_hasher.update(&self.now.0.to_le_bytes());
        self.trace_hasher.update(&self.random.get_word_pos().to_le_bytes());

        match &event {
            SimEvent::Datagram { bytes, .. }
            | SimEvent::ToBroker {
                message: MessageToBroker::Frame(bytes) | MessageToBroker::Garbage(bytes),
                ..
            }
            | SimEvent::ToClient { message: MessageToClient::Frame(bytes), .. } => {
                self.trace_hasher.update(bytes);
            }
            _ => {}
        }

        if let SimEvent::ToClient { connection, .. } = event {
            match self.client_end_of(connection) {
                Some(&ClientEnd::Client { number, .. }) => self.deliver_deferred_client_events(number)?,
                #[cfg(feature = "virtual")]
                Some(ClientEnd::Program(_)) => {}
                None => return Ok(()),
            }
        }

        match self.defer_if_paused(event) {
            Some(event) => self.dispatch(event),
            None => Ok(()),
        }
    }

    pub(super) fn dispatch(&mut self, event: SimEvent) -> Result<(), InvariantViolation> {
        match event {
            SimEvent::Tick { broker, boot } => self.tick_broker(broker, boot),
            SimEvent::LoopIteration { broker, boot } => self.run_loop_iteration(broker, boot),
            SimEvent::Written { broker, boot } => self.handle_disk_written(broker, boot),
            SimEvent::Synced { broker, boot } => self.handle_disk_synced(broker, boot),
            SimEvent::BackgroundTasks { broker, boot } => self.handle_background_tasks(broker, boot),
            SimEvent::Datagram { from, to, bytes } => self.handle_datagram(from, to, bytes),
            SimEvent::Transmit { broker } => {
                self.transmit_burst(broker);
                Ok(())
            }
            SimEvent::Burst { from, to } => {
                self.handle_burst_arrival(from, to);
                Ok(())
            }
            SimEvent::PeerLost { broker, peer } => self.notify_peer_lost(broker, peer),
            SimEvent::ToBroker { connection, message } => self.arrive_at_broker(connection, message),
            SimEvent::ToClient { connection, message } => self.arrive_at_client(connection, message),
            SimEvent::Wake { client } => {
                self.deliver_deferred_client_events(client)?;
                self.run_client_until_idle(client)
            }
            SimEvent::Fault(fault) => self.inject_fault(fault),
            SimEvent::RunOperator => self.run_membership_operator(),
            SimEvent::Removed { broker, boot } => self.handle_removal_notice(broker, boot),
            SimEvent::Start { broker } => self.start_broker(broker),
            SimEvent::SnapshotChunk { broker, source, boot } => {
                self.receive_snapshot_chunk(broker, source, boot)
            }
            SimEvent::Resume { broker, boot } if self.machine(broker).boot_count == boot => {
                self.resume_broker(broker)
            }
            SimEvent::Resume { .. } => Ok(()),
            SimEvent::WaitForCpu { broker, wait_us, until } => {
                self.starve_cpu(broker, wait_us, until);
                Ok(())
            }
            SimEvent::Drain { broker, boot, down_us } => self.drain_broker(broker, boot, down_us),
            SimEvent::Stop { broker, boot, down_us } => self.stop_broker(broker, boot, down_us),
            SimEvent::Rejoin { broker } => self.try_rejoin_after_loss(broker),
            SimEvent::RecoverVote { broker } => self.recover_vote(broker),
            SimEvent::RecoverLogTail { broker } if self.machine(broker).is_halted => {
                self.recover_log_tail(broker)
            }
            SimEvent::RecoverLogTail { .. } => Ok(()),
            SimEvent::CheckLossDetected { broker } => self.check_loss_detected(broker),
            SimEvent::DamageTail { broker, synced } => self.damage_tail(broker, synced),
        }
    }

    /// If a client is no longer frozen, delivers the events that were queued for it.
    fn deliver_deferred_client_events(&mut self, client: usize) -> Result<(), InvariantViolation> {
        if self.client_frozen_until(client).is_some() {
            return Ok(());
        }
        for event in self.deferred_events_by_client.remove(&client).unwrap_or_default() {
            self.dispatch(event)?;
        }
        Ok(())
    }

    /// Queues the event if its target is paused or frozen. Otherwise returns the event.
    fn defer_if_paused(&mut self, event: SimEvent) -> Option<SimEvent> {
        let broker = match &event {
            SimEvent::Tick { broker, .. }
            | SimEvent::LoopIteration { broker, .. }
            | SimEvent::Written { broker, .. }
            | SimEvent::Synced { broker, .. }
            | SimEvent::BackgroundTasks { broker, .. }
            | SimEvent::PeerLost { broker, .. }
            | SimEvent::Removed { broker, .. }
            | SimEvent::Drain { broker, .. } => *broker,
            SimEvent::Datagram { to, .. } | SimEvent::Burst { to, .. } => *to,
            SimEvent::ToBroker { connection, .. } => match self.connections.broker_of(*connection) {
                Some(broker) => broker,
                None => return Some(event),
            },
            SimEvent::ToClient { connection, .. } => {
                let number = match self.client_end_of(*connection)? {
                    ClientEnd::Client { number, .. } => *number,
                    #[cfg(feature = "virtual")]
                    ClientEnd::Program(_) => return Some(event),
                };
                let Some(until) = self.client_frozen_until(number) else { return Some(event) };
                self.deferred_events_by_client.entry(number).or_default().push(event);
                self.schedule_at(until, SimEvent::Wake { client: number });
                return None;
            }
            _ => return Some(event),
        };
        if self.machine(broker).is_paused {
            self.deferred_events_by_broker.entry(broker).or_default().push(event);
            return None;
        }
        Some(event)
    }
}

/// Returns the initial members and the default settings of a cluster with this number of brokers.
pub(super) fn initial_config(brokers: u64) -> InitialClusterConfig {
    initial_config_with_settings(brokers, ClusterWideSettings::default())
}

pub(crate) fn initial_config_with_settings(
    brokers: u64,
    settings: ClusterWideSettings,
) -> InitialClusterConfig {
    let members = (1..=brokers).map(|id| Member {
        id: BrokerId(id),
        address: format!("broker-{id}:7400"),
        certificate_fingerprint: [u8::try_from(id).expect("there are few brokers"); 32],
    });
    InitialClusterConfig::new(members.collect(), settings).expect("the genesis is valid")
}
