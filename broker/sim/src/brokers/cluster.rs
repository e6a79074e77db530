//! The simulated brokers: schedules their event-loop iterations, delivers their messages, and applies their faults.

use std::error::Error;

use bytes::Bytes;
use sequor_broker::core::{
    BrokerCore, HaltReason, INJECTED_PANIC_MESSAGE, PanicReport, PeerMessage, time::MonotonicTime,
};
use sequor_protocol::{BrokerId, Response};
use sequor_state::cpu_cost;
use sequor_wal::OpenError;

use super::machine::{CrashKind, SimMachine, StartError};
use crate::{
    checks::invariants::{InvariantViolation, check_log_matching, violation_error},
    faults::Fault,
    network::Endpoint,
    random::{chance_per_mille, random_in_range},
    world::{SimEvent, SimWorld},
};

/// Maximum delay from an event to the iteration that handles it, so that events are batched as on a real broker.
const ITERATION_DELAY_US_MAX: u64 = 60;
/// Range of the time that the background thread needs to preallocate the requested segments, in microseconds.
const PREALLOCATE_US: (u64, u64) = (200, 5_000);
/// Range of the time that a stopping broker waits for a leadership transfer, in microseconds.
const LEADERSHIP_TRANSFER_US: (u64, u64) = (0, 500_000);
const SHUTDOWN_SYNC_WAIT_US: u64 = 20_000;
/// How long a broker runs before it has to wait for a shared CPU again.
const TIME_SLICE_US: (u64, u64) = (500, 10_000);
/// Simulated time per work unit on a slow CPU, in microseconds. This is five times slower than a typical CPU, so the
/// simulator gets the same overload from requests that are a fifth as expensive.
const WORK_UNIT_US: u64 = 1;
/// Number of bytes that a broker can send for one unit of CPU cost.
const BYTES_PER_WORK_UNIT: usize = 60;
/// Minimum CPU time that the simulation charges, in microseconds. Shorter computations take no simulated time.
const BUSY_US_MIN: u64 = 1_000;
/// A broker that is busy for longer than this delays its heartbeats.
const LONG_BUSY_US: u64 = 30_000;
/// Interval at which a broker measures the round-trip times to its peers, in microseconds.
const ROUND_TRIP_SAMPLE_INTERVAL_US: u64 = 1_000_000;
/// Extra delay until a removed broker learns of its removal.
const REMOVAL_NOTICE_US: (u64, u64) = (0, 400_000);

impl SimWorld {
    pub(crate) fn machine(&mut self, broker: u64) -> &mut SimMachine {
        &mut self.machines[machine_index(broker)]
    }

    /// Returns the machine of a broker, or `None` if the broker has stopped or restarted since its start number `boot`.
    fn machine_if_same_boot(&mut self, broker: u64, boot: u64) -> Option<&mut SimMachine> {
        Some(self.machine(broker)).filter(|machine| machine.boot_count == boot && machine.core.is_some())
    }

    /// Returns the core of a broker, if the broker is running.
    pub(crate) fn core(&mut self, broker: u64) -> Option<&mut BrokerCore> {
        self.machine(broker).core.as_mut()
    }

    /// Returns whether a broker is running and not paused.
    pub(crate) fn is_broker_running_unpaused(&mut self, broker: u64) -> bool {
        self.machine(broker).is_running_unpaused()
    }

    /// Returns the time on a broker's clock.
    pub(crate) fn local_time(&self, broker: u64) -> MonotonicTime {
        self.machines[machine_index(broker)].clock.local_time(self.now)
    }

    pub(crate) fn start_broker(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let machine = &mut self.machines[machine_index(broker)];
        if machine.core.is_some()
            || machine.is_halted
            || machine.is_waiting_to_join
            || self.file_losses.must_stay_down(broker)
        {
            return Ok(());
        }

        match machine.start(&mut self.random, self.now) {
            Ok(()) if !machine.is_data_intact() => {
                return violation_error(format!(
                    "broker {broker} starts on corrupt data that it has not detected"
                ));
            }
            Ok(()) if !machine.corrupted_files().is_empty() => self.coverage.record("bit rot was harmless"),
            Ok(()) => {}
            Err(_) if machine.has_disk_failed() => {
                self.coverage.record("disk error at a start");
                return self.crash_on_disk_error(broker);
            }
            Err(StartError::LogDiscarded) => return self.resume_snapshot_transfer(broker),
            Err(StartError::Log(OpenError::Corrupt(damage)))
                if machine.corrupted_files().explains_start_failure(Some(&damage.file)) =>
            {
                return self.repair_segment(broker, &damage.file);
            }
            Err(error) if machine.corrupted_files().explains_start_failure(error.offending_file()) => {
                self.coverage.record("detected corruption and did not start");
                machine.is_halted = true;
                if let StartError::Vote(_, lost_vote) = error {
                    machine.vote_recovery = Some(*lost_vote);
                    self.schedule_vote_recovery(broker);
                }
                return Ok(());
            }
            Err(error) => {
                let corruption = machine.corrupted_files();
                return violation_error(format!(
                    "broker {broker} fails to start, with {corruption}: {error}"
                ));
            }
        }

        let machine = &self.machines[machine_index(broker)];
        if let Some(core) = &machine.core {
            if core.applied_index() > 0 {
                self.coverage.record("restarted from a checkpoint");
            }
            if core.state().staging().open_transactions().any(|open| open.record_count > 0) {
                self.coverage.record("restarted with staged batches");
            }
            self.invariant_checker.check_state_after_restart(
                broker,
                core,
                machine.durable_state(),
                &mut self.coverage,
            )?;
        }

        self.check_no_loss_after_snapshot(broker)?;
        self.machine(broker).mark_vote_synced();
        let boot = self.machine(broker).boot_count;
        self.schedule_after(0, SimEvent::Tick { broker, boot });
        self.schedule_loop_iteration(broker);
        Ok(())
    }

    pub(crate) fn tick_broker(&mut self, broker: u64, boot: u64) -> Result<(), InvariantViolation> {
        let now = self.now;
        let brokers = self.broker_ids();
        let (shortest_us, longest_us) = self.network.conditions.delay_range_us;
        let Some(machine) = self.machine_if_same_boot(broker, boot) else { return Ok(()) };
        machine.measured_free_bytes = machine.disk().free_bytes();
        let Some(core) = &mut machine.core else { return Ok(()) };
        if let Some(free_bytes) = machine.measured_free_bytes {
            core.set_free_disk_bytes(machine.clock.local_time(now), free_bytes);
        }

        if now >= machine.next_rtt_sample_at {
            machine.next_rtt_sample_at = now + ROUND_TRIP_SAMPLE_INTERVAL_US;
            // A real driver reports QUIC's smoothed round-trip time, which is twice the average delay.
            for peer in brokers.filter(|peer| *peer != broker) {
                core.record_peer_rtt(machine.clock.local_time(now), BrokerId(peer), shortest_us + longest_us);
            }
        }

        core.handle_tick(machine.clock.local_time(now));
        let next = machine.clock.to_sim_time(core.next_timeout(), now);
        self.schedule_at(next, SimEvent::Tick { broker, boot });
        self.schedule_loop_iteration(broker);
        if !self.is_member(broker) {
            self.dial_peers_as_removed_broker(broker);
        }
        Ok(())
    }

    /// Simulates a removed broker's connection attempts. It may have no messages to send, but it keeps connecting to
    /// the members that it knows, and they notify it of its removal.
    fn dial_peers_as_removed_broker(&mut self, broker: u64) {
        let Some(core) = self.core(broker) else { return };
        let known: Vec<_> = core.state().members().iter().map(|entry| entry.member.id).collect();
        let knows_removal = |peer: &BrokerId| {
            *peer != BrokerId(broker)
                && self.is_unpaused_and(peer.0, |core| core.is_removed_peer(BrokerId(broker)))
        };
        let Some(peer) = known.into_iter().find(knows_removal) else { return };

        let boot = self.machine(broker).boot_count;
        if !self.network.random_arrival_times(&mut self.random, self.now, broker, peer.0).is_empty() {
            for at in self.network.random_arrival_times(&mut self.random, self.now, peer.0, broker) {
                self.schedule_at(at, SimEvent::Removed { broker, boot });
            }
        }
    }

    /// Schedules an event-loop iteration for a broker. Messages that arrive before it are handled in the same
    /// iteration.
    pub(crate) fn schedule_loop_iteration(&mut self, broker: u64) {
        let machine = self.machine(broker);
        if machine.core.is_none() || machine.iteration_scheduled {
            return;
        }
        machine.iteration_scheduled = true;
        let boot = machine.boot_count;
        let wait = random_in_range(&mut self.random, (0, ITERATION_DELAY_US_MAX));
        self.schedule_after(wait, SimEvent::LoopIteration { broker, boot });
    }

    pub(crate) fn run_loop_iteration(&mut self, broker: u64, boot: u64) -> Result<(), InvariantViolation> {
        let now = self.now;
        self.cpu_cost_meter = cpu_cost::CostMeter::start();
        let Some(machine) = self.machine_if_same_boot(broker, boot) else { return Ok(()) };
        machine.iteration_scheduled = false;
        let local = machine.clock.local_time(now);
        let wall_ms = machine.clock.wall_ms(now);
        let Some(core) = &mut machine.core else { return Ok(()) };
        core.run_iteration(local, wall_ms);

        match core.halt_reason() {
            Some(HaltReason::LostEntries { .. } | HaltReason::AcknowledgedEntryDiffers { .. })
                if machine.has_lost_acked_entries =>
            {
                return self.handle_data_loss_halt(broker);
            }
            Some(&HaltReason::NeedsSnapshot { leader }) => {
                self.take_broker_down(broker, CrashKind::Kill, None);
                self.schedule_after(0, SimEvent::SnapshotChunk { broker, source: leader.0, boot });
                return Ok(());
            }
            Some(HaltReason::Removed) => return self.stop_removed_broker(broker),
            Some(halt) => {
                return violation_error(format!("broker {broker} halted: {}", format_error_chain(halt)));
            }
            None => {}
        }

        if core.needs_iteration() {
            self.schedule_loop_iteration(broker);
        }
        self.execute_core_output(broker)
    }

    /// Permanently stops a broker that reports that it was removed.
    fn stop_removed_broker(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        // Check the invariants first, because this broker may be the first to have applied its removal.
        self.check_invariants(broker)?;
        if self.is_member(broker) {
            return violation_error(format!(
                "broker {broker} stops as if it was removed, but is still a member"
            ));
        }

        self.coverage.record("stopped after removal");
        self.machine(broker).is_halted = true;
        self.crash_broker(broker, CrashKind::Kill, None)?;
        self.handle_membership_change();
        Ok(())
    }

    /// Executes the output of a core after an iteration.
    fn execute_core_output(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        // The check of session expiry needs the archive.
        if let Some(core) = self.machines[machine_index(broker)]
            .core
            .as_ref()
            .filter(|_| !self.invariant_checker.skips_entry_payloads)
        {
            self.session_expiry_checker.record_commits_and_stalls(core, self.now);
        }

        let machine = &mut self.machines[machine_index(broker)];
        let boot = machine.boot_count;
        let written_after = machine.start_disk_tasks(&mut self.random, self.now);
        let Some(core) = &mut machine.core else { return Ok(()) };
        let messages: Vec<(BrokerId, PeerMessage)> =
            std::iter::from_fn(|| core.poll_peer_message()).collect();
        let replies: Vec<_> = std::iter::from_fn(|| core.poll_response()).collect();
        let leader = core.poll_leader_change();
        let members = core.poll_membership_change();
        let unreachable: Vec<_> = std::iter::from_fn(|| core.poll_unreachable_follower()).collect();

        while let Some(PanicReport { operation, panic, .. }) = core.poll_panic() {
            if !panic.to_string().ends_with(INJECTED_PANIC_MESSAGE) {
                return violation_error(format!("{operation} failed in broker {broker}: {panic}"));
            }
            self.coverage.record("panic caught");
        }

        if let Some(micros) = written_after {
            self.schedule_after(micros, SimEvent::Written { broker, boot });
        }
        if self.machine(broker).has_background_tasks() {
            let spares = random_in_range(&mut self.random, PREALLOCATE_US);
            self.schedule_after(spares, SimEvent::BackgroundTasks { broker, boot });
        }

        for (to, message) in messages {
            if message.raft.get_msg_type() == raft::eraftpb::MessageType::MsgTimeoutNow {
                self.invariant_checker.record_leadership_transfer(message.raft.term);
            }
            self.send_datagram(broker, to.0, &message);
        }

        if self.expects_lost_commits {
            return Ok(());
        }
        for reply in replies {
            if self.handle_operator_response(&reply) {
                continue;
            }
            self.coverage.record_response(&reply.response);
            self.send_reply(broker, &reply);
        }

        if let Some(leader) = leader {
            self.coverage.record("announced the leader");
            self.broadcast_to_clients(broker, &Response::LeaderChanged(leader));
        }
        if let Some(members) = members {
            self.coverage.record("announced a membership change");
            self.broadcast_to_clients(broker, &Response::MembersChanged(members));
        }

        for follower in unreachable {
            self.coverage.record("announced an unreachable follower");
            self.broadcast_to_clients(broker, &Response::FollowerUnreachable(follower));
        }

        self.send_subscription_deliveries(broker)?;
        self.block_for_used_cpu_time(broker);
        self.check_invariants(broker)?;
        self.handle_membership_change();
        Ok(())
    }

    /// Blocks a broker with a slow CPU for the simulated CPU time that it has just used.
    pub(crate) fn block_for_used_cpu_time(&mut self, broker: u64) {
        let busy_us = std::mem::replace(&mut self.cpu_cost_meter, cpu_cost::CostMeter::start()).units_used()
            * WORK_UNIT_US;
        if busy_us < BUSY_US_MIN || !self.machine(broker).has_slow_cpu {
            return;
        }
        if busy_us >= LONG_BUSY_US {
            self.coverage.record("busy for longer than a heartbeat interval");
        }
        self.pause_broker(broker, busy_us);
    }

    /// Starves a broker of CPU until `until`: it alternates between waiting and running for a time slice.
    pub(crate) fn starve_cpu(&mut self, broker: u64, wait_us: u64, until: MonotonicTime) {
        if self.now < until {
            let wait = random_in_range(&mut self.random, (0, wait_us));
            let turn = random_in_range(&mut self.random, TIME_SLICE_US);
            self.pause_broker(broker, wait);
            self.schedule_after(wait + turn, SimEvent::WaitForCpu { broker, wait_us, until });
        }
    }

    fn check_invariants(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let machine = &self.machines[machine_index(broker)];
        let Some(core) = &machine.core else { return Ok(()) };
        self.invariant_checker.check_broker(broker, core, &self.machines, &mut self.coverage)?;
        if let Some(free_bytes) = machine.measured_free_bytes {
            self.recorder.topic_checker.record_free_bytes(core, free_bytes);
        }
        if !self.invariant_checker.skips_entry_payloads {
            self.recorder.topic_checker.check_broker(
                broker,
                core,
                self.invariant_checker.entry_payloads(),
            )?;
        }

        // Check log matching against one other broker, which rotates from event to event.
        let all = self.machines.len();
        let other = &self.machines
            [(machine_index(broker) + 1 + self.summary.event_count as usize % (all - 1).max(1)) % all];
        other.core.as_ref().map_or(Ok(()), |other| check_log_matching(core.log(), other.log()))
    }

    pub(crate) fn handle_disk_written(&mut self, broker: u64, boot: u64) -> Result<(), InvariantViolation> {
        if self.machine_if_same_boot(broker, boot).is_none() {
            return Ok(());
        }
        match self.machines[machine_index(broker)].perform_write(&mut self.random, self.now) {
            Ok(synced_after) => self.schedule_after(synced_after, SimEvent::Synced { broker, boot }),
            Err(_) => return self.crash_on_disk_error(broker),
        }
        Ok(())
    }

    pub(crate) fn handle_disk_synced(&mut self, broker: u64, boot: u64) -> Result<(), InvariantViolation> {
        let now = self.now;
        let Some(machine) = self.machine_if_same_boot(broker, boot) else { return Ok(()) };
        match machine.perform_sync(now) {
            Ok(()) => self.schedule_loop_iteration(broker),
            Err(_) => return self.crash_on_disk_error(broker),
        }
        Ok(())
    }

    pub(crate) fn handle_background_tasks(
        &mut self,
        broker: u64,
        boot: u64,
    ) -> Result<(), InvariantViolation> {
        let now = self.now;
        let Some(machine) = self.machine_if_same_boot(broker, boot) else { return Ok(()) };
        let is_reading = machine.has_pending_disk_reads();
        match machine.run_background_tasks(now) {
            Ok(_) if machine.has_disk_failed() => return self.crash_on_disk_error(broker),
            Ok(true) => self.schedule_loop_iteration(broker),
            Ok(false) => {}
            Err(_) => return self.crash_on_disk_error(broker),
        }

        if self.core(broker).is_some_and(|core| core.log().first_index() > 1) {
            self.coverage.record("log start trimmed");
        }
        if is_reading {
            self.coverage.record("cold read from disk");
        }
        if self.core(broker).is_some_and(|core| core.exhausted_resource().is_some()) {
            self.coverage.record("disk full");
        }
        Ok(())
    }

    /// Terminates the process of a broker after a disk error.
    pub(crate) fn crash_on_disk_error(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        if !self.machine(broker).has_disk_failed() {
            return violation_error(format!("broker {broker} reports an error from a working disk"));
        }
        self.coverage.record("disk error");
        let crash =
            if chance_per_mille(&mut self.random, 500) { CrashKind::PowerCut } else { CrashKind::Kill };
        let down_us = random_in_range(&mut self.random, (1_000, 1_000_000));
        self.take_broker_down(broker, crash, Some(down_us));
        Ok(())
    }

    fn send_datagram(&mut self, from: u64, to: u64, message: &PeerMessage) {
        let bytes: Bytes = message.encode().concat().into();
        charge_send_cpu_cost(&bytes);
        #[cfg(feature = "virtual")]
        if message.raft.get_msg_type() == raft::eraftpb::MessageType::MsgHeartbeat {
            self.last_heartbeat_at = self.now;
        }
        if let Some(capacity) = self.network.conditions.uplink {
            return self.enqueue_on_uplink(capacity, (from, to), message, bytes);
        }
        if self.network.is_queue_full(self.now, from, to) {
            return self.coverage.record("peer queue full");
        }

        for at in self.network.random_arrival_times(&mut self.random, self.now, from, to) {
            self.schedule_at(at, SimEvent::Datagram { from, to, bytes: bytes.clone() });
        }
    }

    pub(crate) fn handle_datagram(
        &mut self,
        from: u64,
        to: u64,
        bytes: Bytes,
    ) -> Result<(), InvariantViolation> {
        let now = self.local_time(to);
        let Some(core) = &mut self.machines[machine_index(to)].core else { return Ok(()) };
        let message = PeerMessage::decode(bytes).map_err(|error| {
            InvariantViolation(format!("broker {to} cannot decode the message from {from}: {error}"))
        })?;
        self.file_losses.record_follower_ack(core, from, &message.raft);
        core.handle_peer_message(now, BrokerId(from), message);

        if core.is_removed_peer(BrokerId(from)) {
            let boot = self.machine(from).boot_count;
            for at in self.network.random_arrival_times(&mut self.random, self.now, to, from) {
                let noticed = at + random_in_range(&mut self.random, REMOVAL_NOTICE_US);
                self.schedule_at(noticed, SimEvent::Removed { broker: from, boot });
            }
        }

        self.schedule_loop_iteration(to);
        Ok(())
    }

    /// Notifies a broker that a peer reported its removal.
    pub(crate) fn handle_removal_notice(&mut self, broker: u64, boot: u64) -> Result<(), InvariantViolation> {
        if let Some(core) = self.machine_if_same_boot(broker, boot).and_then(|machine| machine.core.as_mut())
        {
            core.handle_removal_notice();
            self.coverage.record("received a removal notice");
            self.schedule_loop_iteration(broker);
        }
        Ok(())
    }

    /// Returns whether a broker is running, is not paused, and its core satisfies the predicate.
    pub(crate) fn is_unpaused_and(&self, broker: u64, predicate: impl Fn(&BrokerCore) -> bool) -> bool {
        let machine = &self.machines[machine_index(broker)];
        machine.is_running_unpaused() && machine.core.as_ref().is_some_and(predicate)
    }

    /// Notifies a broker that its connection to a peer broke.
    pub(crate) fn notify_peer_lost(&mut self, broker: u64, peer: u64) -> Result<(), InvariantViolation> {
        if let Some(core) = self.core(broker) {
            core.handle_peer_lost(BrokerId(peer));
            self.schedule_loop_iteration(broker);
        }
        Ok(())
    }

    /// Injects a fault, or ends one.
    pub(crate) fn inject_fault(&mut self, fault: Fault) -> Result<(), InvariantViolation> {
        self.file_losses.record_fault(self.now, fault);
        if self.fault_has_target(fault) {
            self.coverage.record(fault.coverage_label());
        }

        match fault {
            Fault::Crash { broker, crash_kind: crash, down_us } => {
                return self.crash_broker(broker, crash, Some(down_us));
            }
            Fault::CrashFollower { down_us } => {
                let follower =
                    self.broker_ids().find(|id| self.is_unpaused_and(*id, |core| !core.is_leader()));
                return follower.map_or(Ok(()), |id| self.crash_broker(id, CrashKind::Kill, Some(down_us)));
            }
            Fault::CrashAll { crash_kind: crash, down_us } => {
                for broker in self.broker_ids() {
                    self.crash_broker(broker, crash, Some(down_us * broker))?;
                }
            }
            Fault::Stop { broker, down_us } => self.start_shutdown(broker, Some(down_us)),
            Fault::Pause { broker, for_us } => self.pause_broker(broker, for_us),
            Fault::Starve { broker, wait_us, for_us } => {
                self.starve_cpu(broker, wait_us, self.now + for_us);
            }
            Fault::Isolate { broker, inbound, outbound } => {
                for other in self.broker_ids().filter(|other| *other != broker) {
                    if inbound {
                        self.network.cut_link(Endpoint::Broker(other), Endpoint::Broker(broker));
                    }
                    if outbound {
                        self.network.cut_link(Endpoint::Broker(broker), Endpoint::Broker(other));
                    }
                }
            }
            Fault::CutLink { from, to } => {
                self.network.cut_link(Endpoint::Broker(from), Endpoint::Broker(to));
            }
            Fault::BreakLink { from, to } => self.break_link(from, to),
            Fault::Heal => self.network.heal_links(),
            Fault::ChangeNetwork(conditions) => self.network.conditions = conditions,
            Fault::JumpClock { broker, by_us } => {
                self.session_expiry_checker.on_clock_jump(self.now, by_us);
                self.machines[machine_index(broker)].clock.jump(&mut self.random, by_us);
            }
            Fault::FillDisk { broker } => self.machine(broker).set_disk_full(true),
            Fault::FreeDisks => self.machines.iter().for_each(|machine| machine.set_disk_full(false)),
            Fault::FailDisk { broker } => {
                self.machines[machine_index(broker)].schedule_disk_failure(&mut self.random);
            }
            Fault::HangDisk { broker, for_us } => {
                self.machine(broker).high_disk_latency_until = self.now + for_us;
            }
            Fault::HangAllDisks { for_us } => {
                let until = self.now + for_us;
                self.machines
                    .iter_mut()
                    .for_each(|machine| machine.disk_blocked_until = machine.disk_blocked_until.max(until));
            }
            Fault::BitRot { broker, down_us } => return self.inject_bit_rot(broker, down_us),
            Fault::DamageTail { broker } => self.schedule_tail_damage(broker),
            Fault::CopyDisk { broker } => self.copy_disk(broker),
            Fault::LoseFiles { broker, kind: what, crash_kind: crash, down_us } => {
                return self.crash_and_lose_files(broker, what, crash, down_us);
            }
            Fault::ResetClient { client } => self.reset_client_connections(client),
            Fault::RetryStorm { times } => self.inject_reconnect_storm(times),
            Fault::CutClient { client, broker, inbound } => {
                let (from, to) = if inbound {
                    (Endpoint::Client(client), Endpoint::Broker(broker))
                } else {
                    (Endpoint::Broker(broker), Endpoint::Client(client))
                };
                self.network.cut_link(from, to);
            }
            Fault::SendGarbage { client } => self.send_garbage(client),
            Fault::ReplaceClient { client } => return self.restart_client(client),
            Fault::Zombie { client, for_us } => return self.make_zombie_producer(client, for_us),
            Fault::Retire { client } => self.retire_producer(client),
            Fault::PauseClient { client, for_us } => self.pause_client(client, for_us),
            Fault::JumpClientClock { client, by_us } => self.jump_client_clock(client, by_us),
            Fault::Panic { operation, count } => {
                let cores = self.machines.iter_mut().filter_map(|machine| machine.core.as_mut());
                cores.for_each(|core| core.inject_panics(operation, count));
            }
        }
        Ok(())
    }

    /// Returns whether the fault would affect anything.
    fn fault_has_target(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::Crash { broker, .. }
            | Fault::Stop { broker, .. }
            | Fault::Starve { broker, .. }
            | Fault::JumpClock { broker, .. }
            | Fault::FailDisk { broker }
            | Fault::HangDisk { broker, .. } => self.core(broker).is_some(),
            Fault::Pause { broker, .. } => self.is_broker_running_unpaused(broker),
            Fault::CrashAll { .. } | Fault::HangAllDisks { .. } => {
                self.machines.iter().any(|machine| machine.core.is_some())
            }
            Fault::CrashFollower { .. }
            | Fault::Isolate { .. }
            | Fault::CutLink { .. }
            | Fault::BreakLink { .. } => self.machines.len() > 1,
            Fault::ResetClient { client } | Fault::SendGarbage { client } => self.is_connected(client),
            Fault::RetryStorm { .. } => (0..self.clients.len()).any(|client| self.is_connected(client)),
            Fault::Retire { client } => self.clients[client].has_open_producer(self.now),
            Fault::Zombie { client, .. } => self.clients[client].can_be_taken_over(self.now),
            Fault::PauseClient { client, .. } => !self.clients[client].is_frozen(self.now),
            // Whether these faults affect anything is known only once they are injected.
            Fault::BitRot { .. } | Fault::LoseFiles { .. } | Fault::DamageTail { .. } => false,
            Fault::Heal
            | Fault::ChangeNetwork(_)
            | Fault::FillDisk { .. }
            | Fault::FreeDisks
            | Fault::CopyDisk { .. }
            | Fault::CutClient { .. }
            | Fault::JumpClientClock { .. }
            | Fault::Panic { .. }
            | Fault::ReplaceClient { .. } => true,
        }
    }

    /// Crashes the broker on a machine. Restarts it after `down_us` microseconds; `None` leaves it down.
    pub(crate) fn crash_broker(
        &mut self,
        broker: u64,
        crash: CrashKind,
        down_us: Option<u64>,
    ) -> Result<(), InvariantViolation> {
        if self.machine(broker).core.is_some() {
            self.take_broker_down(broker, crash, down_us);
        }
        Ok(())
    }

    fn take_broker_down(&mut self, broker: u64, crash: CrashKind, down_us: Option<u64>) {
        self.coverage.record(match crash {
            CrashKind::PowerCut => "power cut",
            CrashKind::Kill => "process killed",
        });
        self.machines[machine_index(broker)].crash(crash, &mut self.random);
        self.deferred_events_by_broker.remove(&broker);
        self.network.drop_queued_messages(broker);
        self.summary.crash_count += 1;
        self.break_connections_of_broker(broker);

        for peer in self.broker_ids().filter(|peer| *peer != broker) {
            let noticed = random_in_range(&mut self.random, (0, 1_000_000));
            self.schedule_after(noticed, SimEvent::PeerLost { broker: peer, peer: broker });
        }

        if let Some(down_us) = down_us {
            self.schedule_after(down_us, SimEvent::Start { broker });
        }
    }

    /// Corrupts the disk of a broker, but only if a quorum of disks remains intact.
    fn inject_bit_rot(&mut self, broker: u64, down_us: u64) -> Result<(), InvariantViolation> {
        let corrupt_disks = self
            .machines
            .iter()
            .filter(|machine| !machine.corrupted_files().is_empty() && machine.id != broker)
            .count();

        // If the membership changes, any broker may become necessary for a quorum. So the corruption must be
        // repairable.
        let is_log_only = self.invariant_checker.members().is_some();
        let is_tolerated = match self.invariant_checker.members() {
            Some(members) => {
                let is_intact = |id: &BrokerId| {
                    id.0 == broker || self.machines[machine_index(id.0)].corrupted_files().is_empty()
                };
                members.voters().count() >= 3
                    && members.voters().all(|id| is_intact(&id))
                    && self.is_member(broker)
            }
            None => (corrupt_disks + 1) * 2 < self.machines.len(),
        };
        if !is_tolerated {
            return Ok(());
        }

        self.crash_broker(broker, CrashKind::Kill, Some(down_us))?;
        if self.machine(broker).core.is_none()
            && let Some(how) =
                self.machines[machine_index(broker)].inject_bit_rot(is_log_only, &mut self.random)
        {
            self.coverage.record(Fault::BitRot { broker, down_us }.coverage_label());
            self.coverage.record(how);
        }
        Ok(())
    }

    /// Breaks the connection between two brokers. All messages in flight are lost, and both brokers notice after a
    /// while.
    fn break_link(&mut self, one: u64, other: u64) {
        let between = |from: u64, to: u64| (from, to) == (one, other) || (from, to) == (other, one);
        self.cancel_events(
            |event| matches!(event, SimEvent::Datagram { from, to, .. } if between(*from, *to)),
        );
        self.network.drop_in_flight(one, other);
        for (broker, peer) in [(one, other), (other, one)] {
            let noticed = random_in_range(&mut self.random, (0, 1_000_000));
            self.schedule_after(noticed, SimEvent::PeerLost { broker, peer });
        }
    }

    /// Starts a graceful shutdown of a broker. Restarts it after `down_us` microseconds; `None` leaves it down.
    pub(crate) fn start_shutdown(&mut self, broker: u64, down_us: Option<u64>) {
        let local = self.machines[machine_index(broker)].clock.local_time(self.now);
        let Some(core) = self.core(broker) else { return };
        if core.is_leader() {
            core.transfer_leadership(local);
            self.coverage.record("leadership transfer on shutdown");
        }
        self.schedule_loop_iteration(broker);
        let boot = self.machine(broker).boot_count;
        let timeout = random_in_range(&mut self.random, LEADERSHIP_TRANSFER_US);
        self.schedule_after(timeout, SimEvent::Drain { broker, boot, down_us });
    }

    pub(crate) fn drain_broker(
        &mut self,
        broker: u64,
        boot: u64,
        down_us: Option<u64>,
    ) -> Result<(), InvariantViolation> {
        if let Some(core) = self.machine_if_same_boot(broker, boot).and_then(|machine| machine.core.as_mut())
        {
            core.prepare_clean_shutdown();
            self.schedule_loop_iteration(broker);
            self.schedule_after(SHUTDOWN_SYNC_WAIT_US, SimEvent::Stop { broker, boot, down_us });
        }
        Ok(())
    }

    pub(crate) fn stop_broker(
        &mut self,
        broker: u64,
        boot: u64,
        down_us: Option<u64>,
    ) -> Result<(), InvariantViolation> {
        if self.machine_if_same_boot(broker, boot).is_none() {
            return Ok(());
        }
        self.crash_broker(broker, CrashKind::Kill, down_us)
    }

    fn pause_broker(&mut self, broker: u64, for_us: u64) {
        if !self.is_broker_running_unpaused(broker) {
            return;
        }
        let machine = self.machine(broker);
        machine.is_paused = true;
        let boot = machine.boot_count;
        self.schedule_after(for_us, SimEvent::Resume { broker, boot });
    }

    pub(crate) fn resume_broker(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        self.machine(broker).is_paused = false;
        for event in self.deferred_events_by_broker.remove(&broker).unwrap_or_default() {
            self.dispatch(event)?;
        }
        Ok(())
    }
}

/// Charges the simulated CPU cost of sending these bytes.
pub(crate) fn charge_send_cpu_cost(bytes: &Bytes) {
    cpu_cost::charge_units((bytes.len() / BYTES_PER_WORK_UNIT) as u64);
}

/// Returns the message of an error, followed by those of its sources.
fn format_error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Returns the index of a broker's machine. Broker IDs start at 1.
pub(crate) fn machine_index(broker: u64) -> usize {
    usize::try_from(broker - 1).expect("an id fits a usize")
}
