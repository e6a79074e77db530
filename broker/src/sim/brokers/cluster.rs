//! The brokers in the simulated world: when each broker works, which messages reach it, and which faults hit
//! it.

use std::error::Error;

use bytes::Bytes;
use sequor_protocol::{BrokerId, Response};
use sequor_state::work;

use crate::sim::chance::{chance, within};
use crate::sim::faults::Fault;
use crate::sim::checks::judge::{Violation, check_matching, violated};
use super::machine::{Death, Machine, StartError};
use crate::sim::network::Node;
use crate::sim::world::{Event, World};

use crate::core::time::Time;
use crate::core::{Core, Halt, INJECTED, PanicReport, PeerMessage};

/// A pass begins at most this long after the event that requests it. So events gather, as in reality.
const PASS_WITHIN_US: u64 = 60;
/// Time that the helper thread needs to make the ordered segments.
const SPARES_US: (u64, u64) = (200, 5_000);
/// Time that a stopping broker waits for another broker to lead, and then for its own disk.
const HAND_OVER_US: (u64, u64) = (0, 500_000);
const LAST_SYNC_US: u64 = 20_000;
/// How long a broker works before it has to wait for a shared processor again.
const TURN_US: (u64, u64) = (500, 10_000);
/// Time that a step of work takes on a slow processor (`core/effort.rs`). It is five times that of a usual one, so
/// that a fifth of the work shows what one request can do to a cluster.
const STEP_US: u64 = 1;
/// Bytes that a broker sends in that time.
const BYTES_PER_STEP: usize = 60;
/// Shorter work is done at once.
const BUSY_US_MIN: u64 = 1_000;
/// A broker that is busy for longer holds up its heartbeats.
const BUSY_FOR_LONG_US: u64 = 30_000;
/// Extra time until a removed broker hears that it was removed.
const DISMISSED_US: (u64, u64) = (0, 400_000);

impl World {
    pub(in crate::sim) fn machine(&mut self, broker: u64) -> &mut Machine {
        &mut self.machines[slot(broker)]
    }

    /// The machine of a broker, if it is still in the given life.
    fn alive(&mut self, broker: u64, life: u64) -> Option<&mut Machine> {
        Some(self.machine(broker)).filter(|machine| machine.life == life && machine.core.is_some())
    }

    /// The core of a broker, if the broker runs.
    pub(in crate::sim) fn core(&mut self, broker: u64) -> Option<&mut Core> {
        self.machine(broker).core.as_mut()
    }

    /// Whether a broker runs and is not frozen.
    pub(in crate::sim) fn is_awake(&mut self, broker: u64) -> bool {
        self.machine(broker).is_awake()
    }

    /// The time on a broker's clock.
    pub(in crate::sim) fn time_at(&self, broker: u64) -> Time {
        self.machines[slot(broker)].clock.read(self.now)
    }

    pub(in crate::sim) fn start(&mut self, broker: u64) -> Result<(), Violation> {
        let machine = &mut self.machines[slot(broker)];
        if machine.core.is_some() || machine.lost || machine.is_stranger || self.losses.keep_away(broker) {
            return Ok(());
        }
        match machine.start(&mut self.random, self.now) {
            Ok(()) if !machine.is_whole() => {
                return violated(format!("broker {broker} starts on damage that it has not noticed"));
            }
            Ok(()) if !machine.struck().is_empty() => self.reached.note("found no damage in rot"),
            Ok(()) => {}
            Err(_) if machine.disk_is_down() => {
                self.reached.note("disk error at a start");
                return self.end_by_disk(broker);
            }
            Err(error) if machine.struck().excuses(error.blames()) => {
                self.reached.note("found damage and refused to start");
                machine.lost = true;
                if let StartError::Vote(_, lost_vote) = error {
                    machine.lost_vote = Some(*lost_vote);
                    self.forget_vote(broker);
                }
                return Ok(());
            }
            Err(error) => {
                let struck = machine.struck();
                return violated(format!("broker {broker} refuses to start, with {struck}: {error}"));
            }
        }
        let machine = &self.machines[slot(broker)];
        if let Some(core) = &machine.core {
            if core.applied_index() > 0 {
                self.reached.note("restarted from a written state");
            }
            self.judge.restarted(broker, core, machine.synced(), &mut self.reached)?;
        }
        self.machine(broker).trust_vote();
        let life = self.machine(broker).life;
        self.after(0, Event::Tick { broker, life });
        self.request_pass(broker);
        Ok(())
    }

    pub(in crate::sim) fn tick(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(machine) = self.alive(broker, life) else { return Ok(()) };
        let Some(core) = &mut machine.core else { return Ok(()) };
        core.handle_tick(machine.clock.read(now));
        let next = machine.clock.when(core.next_alarm(), now);
        self.at(next, Event::Tick { broker, life });
        self.request_pass(broker);
        if !self.is_member(broker) {
            self.dial_as_stranger(broker);
        }
        Ok(())
    }

    /// A removed broker may have nothing to say to anybody. But it keeps dialling those that it knows. They tell it
    /// that it was removed.
    fn dial_as_stranger(&mut self, broker: u64) {
        let Some(core) = self.core(broker) else { return };
        let known: Vec<_> = core.state().members().iter().map(|seated| seated.member.id).collect();
        let tells = |peer: &BrokerId| {
            *peer != BrokerId(broker)
                && self.is_awake_there(peer.0, |core| core.has_dismissed(BrokerId(broker)))
        };
        let Some(peer) = known.into_iter().find(tells) else { return };
        let life = self.machine(broker).life;
        if !self.network.arrivals(&mut self.random, self.now, broker, peer.0).is_empty() {
            for at in self.network.arrivals(&mut self.random, self.now, peer.0, broker) {
                self.at(at, Event::Dismissed { broker, life });
            }
        }
    }

    /// Schedules a pass for a broker. Messages that arrive before it are handled in the same pass.
    pub(in crate::sim) fn request_pass(&mut self, broker: u64) {
        let machine = self.machine(broker);
        if machine.core.is_none() || machine.pass_due {
            return;
        }
        machine.pass_due = true;
        let life = machine.life;
        let wait = within(&mut self.random, (0, PASS_WITHIN_US));
        self.after(wait, Event::Pass { broker, life });
    }

    pub(in crate::sim) fn pass(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        let now = self.now;
        self.meter = work::Meter::start();
        let Some(machine) = self.alive(broker, life) else { return Ok(()) };
        machine.pass_due = false;
        let (local, wall_ms) = (machine.clock.read(now), machine.clock.wall_ms(now));
        let Some(core) = &mut machine.core else { return Ok(()) };
        core.pass(local, wall_ms);
        match core.halted() {
            Some(Halt::LostEntries { .. } | Halt::OtherAcknowledged { .. } | Halt::OtherCommitted { .. })
                if machine.forgetful =>
            {
                return self.stop_for_loss(broker);
            }
            Some(&Halt::Behind { leader }) => {
                self.bury(broker, Death::Kill, None);
                self.after(0, Event::Receive { broker, leader: leader.0, life });
                return Ok(());
            }
            Some(Halt::Removed) => return self.stop_for_removal(broker),
            Some(halt) => return violated(format!("broker {broker} halted: {}", with_causes(halt))),
            None => {}
        }
        if core.wants_pass() {
            self.request_pass(broker);
        }
        self.collect(broker)
    }

    /// Ends a broker for ever that says that it was removed.
    fn stop_for_removal(&mut self, broker: u64) -> Result<(), Violation> {
        // It may be the first one that has applied its removal.
        self.watch(broker)?;
        if self.is_member(broker) {
            return violated(format!("broker {broker} stops as if it was removed, and is a member"));
        }
        self.reached.note("stopped because it was removed");
        self.machine(broker).lost = true;
        self.die(broker, Death::Kill, None)?;
        self.follow_members();
        Ok(())
    }

    /// Carries out everything that a core wants after a pass.
    fn collect(&mut self, broker: u64) -> Result<(), Violation> {
        if let Some(core) = &self.machines[slot(broker)].core {
            self.lifetimes.watch(core, self.now);
        }
        let machine = &mut self.machines[slot(broker)];
        let life = machine.life;
        let written_after = machine.begin_disk_work(&mut self.random, self.now);
        let Some(core) = &mut machine.core else { return Ok(()) };
        let messages: Vec<(BrokerId, PeerMessage)> = std::iter::from_fn(|| core.poll_peer()).collect();
        let replies: Vec<_> = std::iter::from_fn(|| core.poll_reply()).collect();
        let (leads, members) = (core.poll_leads(), core.poll_members());
        while let Some(PanicReport { operation, panic, .. }) = core.poll_panic() {
            if !panic.to_string().ends_with(INJECTED) {
                return violated(format!("{operation} failed in broker {broker}: {panic}"));
            }
            self.reached.note("panic contained");
        }
        if let Some(micros) = written_after {
            self.after(micros, Event::Written { broker, life });
        }
        if self.machine(broker).has_orders() {
            let spares = within(&mut self.random, SPARES_US);
            self.after(spares, Event::Spares { broker, life });
        }
        for (to, message) in messages {
            self.send_datagram(broker, to.0, &message);
        }
        for reply in replies {
            if self.answer_operator(&reply) {
                continue;
            }
            self.reached.note_response(&reply.response);
            self.send_reply(broker, &reply);
        }
        if let Some(leads) = leads {
            self.reached.note("told who leads");
            self.announce(broker, &Response::LeaderChanged(leads));
        }
        if let Some(members) = members {
            self.reached.note("told of other members");
            self.announce(broker, &Response::MembersChanged(members));
        }
        self.deliver(broker);
        self.be_busy(broker);
        self.watch(broker)?;
        self.follow_members();
        Ok(())
    }

    /// Lets a broker with a slow processor do nothing else for as long as its last work takes.
    pub(in crate::sim) fn be_busy(&mut self, broker: u64) {
        let busy_us = std::mem::replace(&mut self.meter, work::Meter::start()).steps() * STEP_US;
        if busy_us < BUSY_US_MIN || !self.machine(broker).is_slow_to_compute {
            return;
        }
        if busy_us >= BUSY_FOR_LONG_US {
            self.reached.note("busy for longer than a heartbeat");
        }
        self.pause(broker, busy_us);
    }

    /// Lets a broker wait for a shared processor, and then work for a moment, again and again until this time.
    pub(in crate::sim) fn wait_for_turn(&mut self, broker: u64, wait_us: u64, until: Time) {
        if self.now < until {
            let wait = within(&mut self.random, (0, wait_us));
            let turn = within(&mut self.random, TURN_US);
            self.pause(broker, wait);
            self.after(wait + turn, Event::Wait { broker, wait_us, until });
        }
    }

    fn watch(&mut self, broker: u64) -> Result<(), Violation> {
        let machine = &self.machines[slot(broker)];
        let Some(core) = &machine.core else { return Ok(()) };
        self.judge.watch(broker, core, &self.machines, &mut self.reached)?;
        // Any other broker will do for the comparison, as long as the choice changes.
        let all = self.machines.len();
        let other =
            &self.machines[(slot(broker) + 1 + self.summary.events as usize % (all - 1).max(1)) % all];
        other.core.as_ref().map_or(Ok(()), |other| check_matching(core.log(), other.log()))
    }

    pub(in crate::sim) fn written(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        if self.alive(broker, life).is_none() {
            return Ok(());
        }
        match self.machines[slot(broker)].write(&mut self.random, self.now) {
            Ok(synced_after) => self.after(synced_after, Event::Synced { broker, life }),
            Err(_) => return self.end_by_disk(broker),
        }
        Ok(())
    }

    pub(in crate::sim) fn synced(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(machine) = self.alive(broker, life) else { return Ok(()) };
        match machine.sync(now) {
            Ok(()) => self.request_pass(broker),
            Err(_) => return self.end_by_disk(broker),
        }
        Ok(())
    }

    pub(in crate::sim) fn spares(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(machine) = self.alive(broker, life) else { return Ok(()) };
        let is_reading = machine.is_reading();
        match machine.make_spares(now) {
            Ok(_) if machine.disk_is_down() => return self.end_by_disk(broker),
            Ok(true) => self.request_pass(broker),
            Ok(false) => {}
            Err(_) => return self.end_by_disk(broker),
        }
        if self.core(broker).is_some_and(|core| core.log().first_index() > 1) {
            self.reached.note("the log begins later");
        }
        if is_reading {
            self.reached.note("read what was not in memory");
        }
        if self.core(broker).is_some_and(|core| core.lacking().is_some()) {
            self.reached.note("disk full");
        }
        Ok(())
    }

    /// Ends the process of a broker after an error of its disk.
    pub(in crate::sim) fn end_by_disk(&mut self, broker: u64) -> Result<(), Violation> {
        if !self.machine(broker).disk_is_down() {
            return violated(format!("broker {broker} cannot use a disk that works"));
        }
        self.reached.note("disk error");
        let death = if chance(&mut self.random, 500) { Death::PowerCut } else { Death::Kill };
        let down_us = within(&mut self.random, (1_000, 1_000_000));
        self.bury(broker, death, Some(down_us));
        Ok(())
    }

    fn send_datagram(&mut self, from: u64, to: u64, message: &PeerMessage) {
        let bytes: Bytes = message.encode().concat().into();
        spend_for(&bytes);
        if self.network.is_full(self.now, from, to) {
            return self.reached.note("peer queue full");
        }
        for at in self.network.arrivals(&mut self.random, self.now, from, to) {
            self.at(at, Event::Datagram { from, to, bytes: bytes.clone() });
        }
    }

    pub(in crate::sim) fn datagram(&mut self, from: u64, to: u64, bytes: Bytes) -> Result<(), Violation> {
        let now = self.time_at(to);
        let Some(core) = &mut self.machines[slot(to)].core else { return Ok(()) };
        let message = PeerMessage::decode(bytes)
            .map_err(|error| Violation(format!("broker {to} cannot read what {from} sent: {error}")))?;
        self.losses.counts(core, from, &message.raft);
        core.handle_peer(now, BrokerId(from), message);
        if core.has_dismissed(BrokerId(from)) {
            let life = self.machine(from).life;
            for at in self.network.arrivals(&mut self.random, self.now, to, from) {
                let noticed = at + within(&mut self.random, DISMISSED_US);
                self.at(noticed, Event::Dismissed { broker: from, life });
            }
        }
        self.request_pass(to);
        Ok(())
    }

    /// A broker learns from a peer that it was removed.
    pub(in crate::sim) fn dismissed(&mut self, broker: u64, life: u64) -> Result<(), Violation> {
        if let Some(core) = self.alive(broker, life).and_then(|machine| machine.core.as_mut()) {
            core.handle_dismissal();
            self.reached.note("removed while it was away");
            self.request_pass(broker);
        }
        Ok(())
    }

    /// Whether a broker runs, is not frozen, and this is true of it.
    pub(in crate::sim) fn is_awake_there(&self, broker: u64, what: impl Fn(&Core) -> bool) -> bool {
        let machine = &self.machines[slot(broker)];
        machine.is_awake() && machine.core.as_ref().is_some_and(what)
    }

    /// Tells a broker that its connection to a peer broke.
    pub(in crate::sim) fn peer_lost(&mut self, broker: u64, peer: u64) -> Result<(), Violation> {
        if let Some(core) = self.core(broker) {
            core.handle_peer_lost(BrokerId(peer));
            self.request_pass(broker);
        }
        Ok(())
    }

    /// Carries out a fault, or its end.
    pub(in crate::sim) fn strike(&mut self, fault: Fault) -> Result<(), Violation> {
        self.losses.note(self.now, fault);
        if self.has_a_target(fault) {
            self.reached.note(fault.name());
        }
        match fault {
            Fault::Die { broker, death, down_us } => return self.die(broker, death, Some(down_us)),
            Fault::DieAll { death, down_us } => {
                for broker in self.brokers() {
                    self.die(broker, death, Some(down_us * broker))?;
                }
            }
            Fault::Stop { broker, down_us } => self.begin_to_stop(broker, Some(down_us)),
            Fault::Pause { broker, for_us } => self.pause(broker, for_us),
            Fault::Starve { broker, wait_us, for_us } => {
                self.wait_for_turn(broker, wait_us, self.now + for_us);
            }
            Fault::Isolate { broker, inward, outward } => {
                for other in self.brokers().filter(|other| *other != broker) {
                    if inward {
                        self.network.cut(Node::Broker(other), Node::Broker(broker));
                    }
                    if outward {
                        self.network.cut(Node::Broker(broker), Node::Broker(other));
                    }
                }
            }
            Fault::CutLink { from, to } => self.network.cut(Node::Broker(from), Node::Broker(to)),
            Fault::BreakLink { from, to } => self.break_link(from, to),
            Fault::Heal => self.network.heal(),
            Fault::Change(weather) => self.network.weather = weather,
            Fault::Jump { broker, by_us } => {
                self.lifetimes.jump(self.now, by_us);
                self.machines[slot(broker)].clock.jump(&mut self.random, by_us);
            }
            Fault::Fill { broker } => self.machine(broker).fill(true),
            Fault::Free => self.machines.iter().for_each(|machine| machine.fill(false)),
            Fault::FailDisk { broker } => self.machines[slot(broker)].fail_disk(&mut self.random),
            Fault::Hang { broker, for_us } => self.machine(broker).hangs_until = self.now + for_us,
            Fault::HangAll { for_us } => {
                let until = self.now + for_us;
                self.machines.iter_mut().for_each(|machine| machine.thaws_at = machine.thaws_at.max(until));
            }
            Fault::Rot { broker, down_us } => return self.rot(broker, down_us),
            Fault::Remember { broker } => self.remember(broker),
            Fault::Lose { broker, what, death, down_us } => {
                return self.lose_files(broker, what, death, down_us);
            }
            Fault::Reset { client } => self.reset_client(client),
            Fault::Storm { times } => self.storm(times),
            Fault::CutClient { client, broker, inward } => {
                let (from, to) = match inward {
                    true => (Node::Client(client), Node::Broker(broker)),
                    false => (Node::Broker(broker), Node::Client(client)),
                };
                self.network.cut(from, to);
            }
            Fault::Garble { client } => self.garble(client),
            Fault::Replace { client } => return self.replace_client(client),
            Fault::Zombie { client, for_us } => return self.make_zombie(client, for_us),
            Fault::Retire { client } => self.retire_producer(client),
            Fault::PauseClient { client, for_us } => self.pause_client(client, for_us),
            Fault::JumpClient { client, by_us } => self.jump_client(client, by_us),
            Fault::Panic { operation, count } => {
                let cores = self.machines.iter_mut().filter_map(|machine| machine.core.as_mut());
                cores.for_each(|core| core.inject_panics(operation, count));
            }
        }
        Ok(())
    }

    /// Whether the fault would hit anything.
    fn has_a_target(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::Die { broker, .. }
            | Fault::Stop { broker, .. }
            | Fault::Starve { broker, .. }
            | Fault::Jump { broker, .. }
            | Fault::FailDisk { broker }
            | Fault::Hang { broker, .. } => self.core(broker).is_some(),
            Fault::Pause { broker, .. } => self.is_awake(broker),
            Fault::DieAll { .. } | Fault::HangAll { .. } => {
                self.machines.iter().any(|machine| machine.core.is_some())
            }
            Fault::Isolate { .. } | Fault::CutLink { .. } | Fault::BreakLink { .. } => {
                self.machines.len() > 1
            }
            Fault::Reset { client } | Fault::Garble { client } => self.is_connected(client),
            Fault::Storm { .. } => (0..self.clients.len()).any(|client| self.is_connected(client)),
            Fault::Retire { client } => self.clients[client].has_open_name(self.now),
            Fault::Zombie { client, .. } => self.clients[client].has_no_heir(self.now),
            Fault::PauseClient { client, .. } => !self.clients[client].is_frozen(self.now),
            // Only the attempt shows whether these faults hit anything.
            Fault::Rot { .. } | Fault::Lose { .. } => false,
            Fault::Heal
            | Fault::Change(_)
            | Fault::Fill { .. }
            | Fault::Free
            | Fault::Remember { .. }
            | Fault::CutClient { .. }
            | Fault::JumpClient { .. }
            | Fault::Panic { .. }
            | Fault::Replace { .. } => true,
        }
    }

    /// Kills the broker on a machine. Starts it again after `down_us` microseconds; `None` leaves it down.
    pub(in crate::sim) fn die(&mut self, broker: u64, death: Death, down_us: Option<u64>) -> Result<(), Violation> {
        if self.machine(broker).core.is_some() {
            self.bury(broker, death, down_us);
        }
        Ok(())
    }

    fn bury(&mut self, broker: u64, death: Death, down_us: Option<u64>) {
        self.reached.note(match death {
            Death::PowerCut => "power cut",
            Death::Kill => "process killed",
        });
        self.machines[slot(broker)].die(death, &mut self.random);
        self.held.remove(&broker);
        self.summary.deaths += 1;
        self.break_connections_of_broker(broker);
        for peer in self.brokers().filter(|peer| *peer != broker) {
            let noticed = within(&mut self.random, (0, 1_000_000));
            self.after(noticed, Event::PeerLost { broker: peer, peer: broker });
        }
        if let Some(down_us) = down_us {
            self.after(down_us, Event::Start { broker });
        }
    }

    /// Damages the disk of a broker, but only if a majority of disks remains good.
    fn rot(&mut self, broker: u64, down_us: u64) -> Result<(), Violation> {
        let rotten = self
            .machines
            .iter()
            .filter(|machine| !machine.struck().is_empty() && machine.id != broker)
            .count();
        if (rotten + 1) * 2 >= self.machines.len() {
            return Ok(());
        }
        self.die(broker, Death::Kill, Some(down_us))?;
        if self.machine(broker).core.is_none()
            && let Some(how) = self.machines[slot(broker)].rot(&mut self.random)
        {
            self.reached.note(Fault::Rot { broker, down_us }.name());
            self.reached.note(how);
        }
        Ok(())
    }

    /// Breaks the connection between two brokers. All messages on their way are lost, and both brokers learn
    /// of it after a while.
    fn break_link(&mut self, one: u64, other: u64) {
        let between = |from: u64, to: u64| (from, to) == (one, other) || (from, to) == (other, one);
        self.forget_events(|event| matches!(event, Event::Datagram { from, to, .. } if between(*from, *to)));
        self.network.forget(one, other);
        for (broker, peer) in [(one, other), (other, one)] {
            let noticed = within(&mut self.random, (0, 1_000_000));
            self.after(noticed, Event::PeerLost { broker, peer });
        }
    }

    /// Tells a broker to stop. Starts it again after `down_us` microseconds; `None` leaves it down.
    pub(in crate::sim) fn begin_to_stop(&mut self, broker: u64, down_us: Option<u64>) {
        let local = self.machines[slot(broker)].clock.read(self.now);
        let Some(core) = self.core(broker) else { return };
        if core.leads() {
            core.hand_over(local);
            self.reached.note("handed over");
        }
        self.request_pass(broker);
        let life = self.machine(broker).life;
        let patience = within(&mut self.random, HAND_OVER_US);
        self.after(patience, Event::Drain { broker, life, down_us });
    }

    pub(in crate::sim) fn drain(&mut self, broker: u64, life: u64, down_us: Option<u64>) -> Result<(), Violation> {
        if let Some(core) = self.alive(broker, life).and_then(|machine| machine.core.as_mut()) {
            core.prepare_to_stop();
            self.request_pass(broker);
            self.after(LAST_SYNC_US, Event::Stop { broker, life, down_us });
        }
        Ok(())
    }

    pub(in crate::sim) fn stop(&mut self, broker: u64, life: u64, down_us: Option<u64>) -> Result<(), Violation> {
        if self.alive(broker, life).is_none() {
            return Ok(());
        }
        self.die(broker, Death::Kill, down_us)
    }

    fn pause(&mut self, broker: u64, for_us: u64) {
        if !self.is_awake(broker) {
            return;
        }
        let machine = self.machine(broker);
        machine.paused = true;
        let life = machine.life;
        self.after(for_us, Event::Resume { broker, life });
    }

    pub(in crate::sim) fn resume(&mut self, broker: u64) -> Result<(), Violation> {
        self.machine(broker).paused = false;
        for event in self.held.remove(&broker).unwrap_or_default() {
            self.dispatch(event)?;
        }
        Ok(())
    }
}

/// Counts the work of sending these bytes.
pub(in crate::sim) fn spend_for(bytes: &Bytes) {
    work::spend((bytes.len() / BYTES_PER_STEP) as u64);
}

/// The message of an error, followed by those of its causes.
fn with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// The position of a broker's machine in the list. Broker ids count from 1.
pub(in crate::sim) fn slot(broker: u64) -> usize {
    usize::try_from(broker - 1).expect("an id fits a usize")
}
