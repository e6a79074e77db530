//! The world: a cluster and its clients in one thread, driven by one queue of events in the order of virtual
//! time.
//!
//! Everything that takes time in reality is an event here: the arrival of a message, a write, a sync, a tick.
//! If two events have the same microsecond, the seed decides which one comes first. So a run depends only on
//! its seed and on its script of faults. The [trace](Summary::trace) of a run proves that.

use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use sequor_protocol::{BrokerId, Status};
use sequor_state::cluster::genesis::{Genesis, Member};
use sequor_state::work::Meter;

use super::checks::answers::Answers;
use super::chance::within;
use super::client::Client;
use super::brokers::clock::Clock;
use super::network::connection::{Connections, End, ToBroker, ToClient};
use super::coverage::Reached;
use super::faults::{self, Fault, Profile, Script};
use super::checks::judge::{Judge, Violation, violated};
use super::checks::lifetimes::Lifetimes;
use super::faults::loss::Losses;
use super::brokers::machine::{Build, ELECTION_TIMEOUT_US, LINEAGE, Machine};
use super::network::{Network, Weather};
use super::operator::{NEWCOMERS, Operator};
use super::client::recorder::{Recorder, entries};
use crate::core::Core;
use crate::core::time::Time;

/// Faults happen until this time. After that, the cluster must come to rest.
const FAULTS_UNTIL: Time = Time::from_ms(60_000);
/// The same time in the profile [`Profile::Limits`], in which each second costs far more to simulate.
const LIMITS_FAULTS_UNTIL: Time = Time::from_ms(15_000);
/// Entries between two checkpoints in that profile. Its states are large.
const LIMITS_CHECKPOINT_ENTRIES: u64 = 200;
/// Most time after the last fault until the cluster must work well again.
pub(super) const WELL_WITHIN_US: u64 = 10 * ELECTION_TIMEOUT_US;
/// The same limit for worlds in which syncs take longer than an election timeout: ten elections, with twice
/// four syncs each.
const SLOWLY_WELL_WITHIN_US: u64 = 25_000_000;
/// How many worlds have only slow disks, and how many have a majority of slow disks. Per thousand.
const ALL_SLOW_PER_MILLE: u64 = 40;
const MOST_SLOW_PER_MILLE: u64 = 40;
/// In the profile [`Profile::Busy`], nobody may be elected from this time on. Until then, the brokers can find out how
/// slow their processors are.
const STEADY_FROM: Time = Time::from_ms(15_000);
/// Most messages on their way from one broker to another. The limit is low, so that runs really reach it.
/// Count.
const PEER_QUEUE_MAX: usize = 32;
/// Most events in a run. This is more than a hundred times the average.
const EVENTS_MAX: u64 = 50_000_000;
/// The cluster must be at rest this long after the last fault. Microseconds.
const REST_WITHIN_US: u64 = 50_000_000;

/// An event of the simulated world.
#[derive(Debug)]
pub(super) enum Event {
    Tick { broker: u64, life: u64 },
    Pass { broker: u64, life: u64 },
    Written { broker: u64, life: u64 },
    Synced { broker: u64, life: u64 },
    Spares { broker: u64, life: u64 },
    Datagram { from: u64, to: u64, bytes: Bytes },
    PeerLost { broker: u64, peer: u64 },
    ToBroker { connection: u64, what: ToBroker },
    ToClient { connection: u64, what: ToClient },
    Wake { client: usize },
    Fault(Fault),
    // The operator looks after the cluster.
    Operate,
    // A peer tells the broker that it was removed from the cluster.
    Dismissed { broker: u64, life: u64 },
    Start { broker: u64 },
    // The next piece of the leader's log reaches a broker that was too far behind.
    Receive { broker: u64, leader: u64, life: u64 },
    Resume { broker: u64, life: u64 },
    // A broker has to wait for a shared processor again.
    Wait { broker: u64, wait_us: u64, until: Time },
    Drain { broker: u64, life: u64, down_us: Option<u64> },
    Stop { broker: u64, life: u64, down_us: Option<u64> },
    // Time to start a broker whose disk has lost something.
    ComeBack { broker: u64 },
    // Time for a broker that has lost its vote to ask the others.
    Recall { broker: u64 },
    // Time for a broker that has lost its newest segments to ask the others.
    Regain { broker: u64 },
    // By this time, its leader must have told the broker that it has lost entries.
    Told { broker: u64 },
}

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of events.
    pub events: u64,
    /// Batches that clients know to be written.
    pub acknowledged: u64,
    /// Records that readers received.
    pub delivered: u64,
    /// Batches that the last leaders recognised as already written.
    pub duplicates: u64,
    /// Deaths of brokers.
    pub deaths: u64,
    /// Virtual time until the cluster was at rest. Microseconds.
    pub rest_us: u64,
    /// Checksum of everything that happened: the time of each event, the number of random draws before it,
    /// and every byte that arrived.
    pub trace: u32,
    /// The states that the run has reached.
    pub reached: Reached,
}

impl Summary {
    /// Adds the results of another run, except its trace.
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.acknowledged += other.acknowledged;
        self.delivered += other.delivered;
        self.duplicates += other.duplicates;
        self.deaths += other.deaths;
        self.rest_us += other.rest_us;
        self.reached.add(&other.reached);
    }
}

/// The simulated world. See the module's header.
#[derive(Debug)]
pub(super) struct World {
    pub(super) now: Time,
    pub(super) random: ChaCha8Rng,
    pub(super) events: BTreeMap<(Time, u64), Event>,
    ties: u64,
    pub(super) machines: Vec<Machine>,
    pub(super) clients: Vec<Client>,
    pub(super) connections: Connections,
    pub(super) network: Network,
    pub(super) judge: Judge,
    /// Faults happen until this time.
    pub(super) faults_until: Time,
    /// From this time on, nobody has a reason to elect another leader.
    steady_from: Option<Time>,
    pub(super) recorder: Recorder,
    pub(super) answers: Answers,
    pub(super) lifetimes: Lifetimes,
    pub(super) reached: Reached,
    pub(super) losses: Losses,
    pub(super) operator: Operator,
    /// Events that wait for frozen brokers, in their order.
    pub(super) held: BTreeMap<u64, Vec<Event>>,
    /// Events that wait for frozen clients.
    held_for_clients: BTreeMap<usize, Vec<Event>>,
    pub(super) trace: crc32fast::Hasher,
    /// Most events in this world. A world with more would never come to rest.
    events_max: u64,
    pub(super) summary: Summary,
    /// Measures the work of the broker that runs now.
    pub(super) meter: Meter,
}

/// Runs the world of a seed to its end, and judges it.
///
/// # Errors
/// The first promise that was broken.
pub fn run(seed: u64, profile: Profile) -> Result<Summary, Violation> {
    let (world, script) = World::new(seed, profile);
    world.run_caught(script)
}

/// The script of faults for a seed.
#[must_use]
pub fn script(seed: u64, profile: Profile) -> Script {
    World::new(seed, profile).1
}

/// Runs the world of a seed with another script of faults.
///
/// # Errors
/// The first promise that was broken.
pub fn replay(seed: u64, profile: Profile, script: Script) -> Result<Summary, Violation> {
    World::new(seed, profile).0.run_caught(script)
}

/// Looks for a smaller script that still breaks a promise. It removes faults from the script of the seed:
/// first halves, at last single faults. Returns the remaining script and the promise that it breaks.
///
/// # Errors
/// If the seed breaks no promise.
pub fn shrink(seed: u64, profile: Profile) -> Result<(Script, Violation), Summary> {
    let mut least = script(seed, profile);
    let mut violation = match replay(seed, profile, least.clone()) {
        Ok(summary) => return Err(summary),
        Err(violation) => violation,
    };
    let mut size = least.len().div_ceil(2);
    while size > 0 {
        let (before, mut at) = (least.len(), 0);
        while at < least.len() {
            let shorter = least.without(at..(at + size).min(least.len()));
            match replay(seed, profile, shorter.clone()) {
                Err(still) => (least, violation) = (shorter, still),
                Ok(_) => at += size,
            }
        }
        // After a removal, another round may remove faults that were necessary before.
        if size > 1 || least.len() == before {
            size /= 2;
        }
    }
    Ok((least, violation))
}

impl World {
    fn new(seed: u64, profile: Profile) -> (Self, Script) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let brokers = match (profile, within(&mut random, (1, 100))) {
            (Profile::Quiet, _) | (_, 31..) => 3,
            (_, 6..=30) => 5,
            (Profile::Loss, _) => 3,
            _ => 1,
        };
        let genesis = genesis(brokers);
        let newcomers = if profile == Profile::Members { NEWCOMERS } else { 0 };
        let build =
            if matches!(profile, Profile::Busy | Profile::Limits) { Build::LARGE } else { Build::SMALL };
        let mut machine = |id| Machine::new(id, &genesis, build, Clock::draw(&mut random));
        let mut machines: Vec<Machine> = (1..=brokers + newcomers).map(&mut machine).collect();
        machines.iter_mut().for_each(|machine| machine.is_stranger = machine.id > brokers);
        // What the profile `Loss` says of lost files holds for a whole log. And a checkpoint would hide most faults of a
        // recovery, because it tells how long the log has to be.
        if profile == Profile::Loss || profile == Profile::Swarm && seed % 4 == 3 {
            machines.iter_mut().for_each(|machine| machine.checkpoint_every = None);
        }
        if profile == Profile::Swarm {
            let slow = match within(&mut random, (1, 1000)) {
                ..=ALL_SLOW_PER_MILLE => machines.len(),
                draw if draw <= ALL_SLOW_PER_MILLE + MOST_SLOW_PER_MILLE => machines.len() / 2 + 1,
                _ => 0,
            };
            machines[..slow].iter_mut().for_each(|machine| machine.is_slow = true);
        }
        let mut clients = Client::crowd(&(1..=brokers).collect::<Vec<_>>(), &mut random);
        if profile == Profile::Busy {
            machines.iter_mut().for_each(|machine| machine.is_slow_to_compute = true);
            clients.iter_mut().for_each(|client| client.asks_for_much = true);
        }
        if profile == Profile::Limits {
            machines
                .iter_mut()
                .for_each(|machine| machine.checkpoint_every = Some(LIMITS_CHECKPOINT_ENTRIES));
            clients[0].probe_limits();
        }
        let targets = brokers + newcomers;
        let faults_until = if profile == Profile::Limits { LIMITS_FAULTS_UNTIL } else { FAULTS_UNTIL };
        let script = faults::schedule(&mut random, profile, targets, clients.len(), faults_until);
        let losses = Losses::new(profile);
        let network = Network::new(Weather::CALM, Some(PEER_QUEUE_MAX));
        let mut world = Self {
            clients,
            losses,
            network,
            faults_until,
            events_max: EVENTS_MAX,
            ..Self::empty(machines, random)
        };
        if profile == Profile::Members {
            world.judge.follow_members(&genesis);
            world.at(Time::from_ms(1_000), Event::Operate);
        }
        world.steady_from = (profile == Profile::Busy).then_some(STEADY_FROM);
        (world, script)
    }

    /// A new world with these machines and no clients.
    pub(super) fn empty(machines: Vec<Machine>, random: ChaCha8Rng) -> Self {
        Self {
            now: Time(0),
            random,
            events: BTreeMap::new(),
            ties: 0,
            machines,
            clients: Vec::new(),
            connections: Connections::default(),
            network: Network::new(Weather::CALM, None),
            judge: Judge::default(),
            faults_until: FAULTS_UNTIL,
            steady_from: None,
            recorder: Recorder::default(),
            answers: Answers::default(),
            lifetimes: Lifetimes::default(),
            reached: Reached::default(),
            losses: Losses::default(),
            operator: Operator::default(),
            held: BTreeMap::new(),
            held_for_clients: BTreeMap::new(),
            trace: crc32fast::Hasher::new(),
            events_max: u64::MAX,
            summary: Summary::default(),
            meter: Meter::start(),
        }
    }

    /// Runs the world to its end. A panic of a broker or a client counts as a broken promise, so the report
    /// includes the seed.
    fn run_caught(self, script: Script) -> Result<Summary, Violation> {
        // Nobody looks at the world after a panic, so its state does not matter.
        panic::catch_unwind(AssertUnwindSafe(|| self.run(script))).unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let why = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("without a word");
            Err(Violation(format!("somebody panicked: {why}")))
        })
    }

    fn run(mut self, script: Script) -> Result<Summary, Violation> {
        match self.brokers().end() {
            1 => self.reached.note("one broker"),
            5 => self.reached.note("five brokers"),
            _ => {}
        }
        let slow = self.machines.iter().filter(|machine| machine.is_slow).count();
        let well_within_us = if slow > 0 { SLOWLY_WELL_WITHIN_US } else { WELL_WITHIN_US };
        if slow > 0 {
            self.reached.note(if slow == self.machines.len() { "all disks slow" } else { "most disks slow" });
        }
        for broker in self.brokers() {
            self.at(Time(0), Event::Start { broker });
        }
        for client in 0..self.clients.len() {
            self.begin_client(client)?;
        }
        for (at, fault) in script.0 {
            self.at(at, Event::Fault(fault));
        }
        if let Some(from) = self.steady_from {
            self.turn(from)?;
            self.judge.forbid_elections();
        }
        self.turn(self.faults_until)?;
        self.calm_down()?;
        let committed = self.statuses().map(|status| status.commit).max().unwrap_or_default();
        while self.now < self.faults_until + well_within_us {
            self.turn_and_help()?;
        }
        let is_settled = |id| self.losses.is_settled(id, self.faults_until) && self.is_member(id);
        let settled = self.machines.iter().filter(|machine| is_settled(machine.id));
        let cores: Vec<_> = settled.filter_map(|machine| machine.core.as_ref()).collect();
        self.judge.is_well(&cores, committed)?;
        if !self.clients.iter().any(Client::has_written) {
            let clients: Vec<_> = self.clients.iter().map(Client::state).collect();
            return Err(Violation(format!(
                "nothing was written in the ten election timeouts after the last fault: {clients:?}, members {:?}",
                self.judge.members()
            )));
        }
        self.turn_until_rest()?;
        self.conclude()
    }

    /// The ids of all brokers.
    pub(super) fn brokers(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.machines.len() as u64
    }

    /// Schedules an event at a time.
    pub(super) fn at(&mut self, at: Time, event: Event) {
        // The tie-break for events of the same time is random but unique: the upper half is drawn, the lower
        // half is a count.
        self.ties += 1;
        let tie = (self.random.next_u64() << 32) | self.ties;
        self.events.insert((at.max(self.now), tie), event);
    }

    /// Schedules an event after this many microseconds.
    pub(super) fn after(&mut self, micros: u64, event: Event) {
        self.at(self.now + micros, event);
    }

    /// Removes these events from the queue.
    pub(super) fn forget_events(&mut self, which: impl Fn(&Event) -> bool) {
        self.events.retain(|_, event| !which(event));
    }

    /// Runs all events that are due up to this time.
    pub(super) fn turn(&mut self, until: Time) -> Result<(), Violation> {
        while let Some((&(at, _), _)) = self.events.first_key_value().filter(|((at, _), _)| *at <= until) {
            if self.summary.events == self.events_max {
                return violated(format!(
                    "the world turns for ever, {} s after its beginning",
                    at.0 / 1_000_000
                ));
            }
            self.now = at;
            let Some((_, event)) = self.events.pop_first() else { break };
            self.happen(event)?;
        }
        self.now = self.now.max(until);
        Ok(())
    }

    /// Ends all faults: every link works, every disk works and has room, and no broker or client is frozen.
    fn calm_down(&mut self) -> Result<(), Violation> {
        self.network.heal();
        self.network.weather = Weather::CALM;
        for machine in &mut self.machines {
            machine.calm_down();
        }
        self.forget_events(|event| {
            matches!(
                event,
                Event::Fault(_)
                    | Event::Operate
                    | Event::Drain { .. }
                    | Event::Stop { .. }
                    | Event::Wait { .. }
            )
        });
        for broker in self.brokers() {
            self.start(broker)?;
            self.resume(broker)?;
        }
        for client in 0..self.clients.len() {
            self.clients[client].calm_down(self.now);
            self.at(self.now, Event::Wake { client });
        }
        Ok(())
    }

    fn turn_until_rest(&mut self) -> Result<(), Violation> {
        while !self.is_at_rest() {
            if self.now >= self.faults_until + REST_WITHIN_US {
                let clients: Vec<String> = self.clients.iter().map(Client::state).collect();
                return Err(Violation(format!(
                    "{} s after the last fault the world is not at rest: {clients:?}, brokers {:?}",
                    REST_WITHIN_US / 1_000_000,
                    self.statuses().collect::<Vec<_>>()
                )));
            }
            self.turn_and_help()?;
        }
        Ok(())
    }

    /// After the last fault, a change of the members may still end, and a client may know only those who left.
    fn turn_and_help(&mut self) -> Result<(), Violation> {
        self.help_lost_clients()?;
        self.turn(self.now + 50_000)
    }

    /// The status of each running broker.
    pub(super) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.cores().map(Core::status)
    }

    /// The running brokers that belong to the cluster.
    fn cores(&self) -> impl Iterator<Item = &Core> {
        let members = self.machines.iter().filter(|machine| self.is_member(machine.id));
        members.filter_map(|machine| machine.core.as_ref())
    }

    /// Whether all clients have finished their work, and all brokers have applied everything that any broker
    /// knows to be committed.
    fn is_at_rest(&self) -> bool {
        let commit = self.statuses().map(|status| status.commit).max().unwrap_or_default();
        let end = self.statuses().map(|status| status.end).max().unwrap_or_default();
        let newest = self.cores().map(|core| core.state().kv().revision()).max().unwrap_or_default();
        let members = self.machines.iter().filter(|machine| self.is_member(machine.id));
        let run = members.into_iter().all(|machine| machine.core.is_some() || machine.lost);
        run && self.losses.are_told()
            && self.statuses().all(|status| status.applied == commit)
            && self.clients.iter().all(|client| client.is_done(end, newest))
    }

    fn conclude(mut self) -> Result<Summary, Violation> {
        self.check_removed()?;
        let members = self.machines.iter().filter(|machine| {
            self.judge.members().is_none_or(|members| members.get(BrokerId(machine.id)).is_some())
        });
        let cores: Vec<&Core> = members.filter_map(|machine| machine.core.as_ref()).collect();
        self.judge.check_states(&cores)?;
        let archive = self.judge.archive();
        if let Some(core) = cores.first() {
            let genesis = sequor_state::machine::Machine::new(core.state().genesis());
            self.lifetimes.judge(entries(core, archive), self.now)?;
            let folded = self.answers.judge(genesis, LINEAGE, entries(core, archive))?;
            if folded.hash() != core.state().hash() {
                return violated("a state that was written down and read goes another way".into());
            }
        }
        let seen = self.recorder.conclude(&cores, archive, &mut self.reached)?;
        self.summary.duplicates = cores.iter().map(|core| core.status().counters.duplicates).sum();
        self.summary.acknowledged = seen.written;
        self.summary.delivered = seen.read;
        self.summary.rest_us = self.now.0;
        self.summary.trace = self.trace.finalize();
        self.summary.reached = self.reached;
        Ok(self.summary)
    }

    /// Checks that nobody runs who was removed and can reach a member.
    fn check_removed(&self) -> Result<(), Violation> {
        let removed = self.machines.iter().filter(|machine| !self.is_member(machine.id));
        for machine in removed {
            let Some(core) = &machine.core else { continue };
            let mut known = core.state().members().iter().map(|member| member.member.id.0);
            if known.any(|id| id != machine.id && self.is_member(id)) {
                return violated(format!("broker {} was removed, and still runs", machine.id));
            }
        }
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        self.summary.events += 1;
        self.trace.update(&self.now.0.to_le_bytes());
        self.trace.update(&self.random.get_word_pos().to_le_bytes());
        match &event {
            Event::Datagram { bytes, .. }
            | Event::ToBroker { what: ToBroker::Frame(bytes) | ToBroker::Garbage(bytes), .. }
            | Event::ToClient { what: ToClient::Frame(bytes), .. } => self.trace.update(bytes),
            _ => {}
        }
        if let Event::ToClient { connection, .. } = event {
            match self.end_of(connection) {
                Some(&End::Client { number, .. }) => self.thaw(number)?,
                #[cfg(feature = "virtual")]
                Some(End::Program(_)) => {}
                None => return Ok(()),
            }
        }
        match self.hold_if_frozen(event) {
            Some(event) => self.dispatch(event),
            None => Ok(()),
        }
    }

    pub(super) fn dispatch(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Tick { broker, life } => self.tick(broker, life),
            Event::Pass { broker, life } => self.pass(broker, life),
            Event::Written { broker, life } => self.written(broker, life),
            Event::Synced { broker, life } => self.synced(broker, life),
            Event::Spares { broker, life } => self.spares(broker, life),
            Event::Datagram { from, to, bytes } => self.datagram(from, to, bytes),
            Event::PeerLost { broker, peer } => self.peer_lost(broker, peer),
            Event::ToBroker { connection, what } => self.arrive_at_broker(connection, what),
            Event::ToClient { connection, what } => self.arrive_at_client(connection, what),
            Event::Wake { client } => {
                self.thaw(client)?;
                self.wake(client)
            }
            Event::Fault(fault) => self.strike(fault),
            Event::Operate => self.operate(),
            Event::Dismissed { broker, life } => self.dismissed(broker, life),
            Event::Start { broker } => self.start(broker),
            Event::Receive { broker, leader, life } => self.receive(broker, leader, life),
            Event::Resume { broker, life } if self.machine(broker).life == life => self.resume(broker),
            Event::Resume { .. } => Ok(()),
            Event::Wait { broker, wait_us, until } => {
                self.wait_for_turn(broker, wait_us, until);
                Ok(())
            }
            Event::Drain { broker, life, down_us } => self.drain(broker, life, down_us),
            Event::Stop { broker, life, down_us } => self.stop(broker, life, down_us),
            Event::ComeBack { broker } => self.come_back(broker),
            Event::Recall { broker } => self.recall(broker),
            Event::Regain { broker } if self.machine(broker).lost => self.regain(broker),
            Event::Regain { .. } => Ok(()),
            Event::Told { broker } => self.must_be_told(broker),
        }
    }

    /// Wakes a frozen client. It first gets the events that came in the meantime.
    fn thaw(&mut self, client: usize) -> Result<(), Violation> {
        if self.frozen_until(client).is_some() {
            return Ok(());
        }
        for event in self.held_for_clients.remove(&client).unwrap_or_default() {
            self.dispatch(event)?;
        }
        Ok(())
    }

    /// If the target of an event is frozen, keeps the event until the target wakes.
    fn hold_if_frozen(&mut self, event: Event) -> Option<Event> {
        let broker = match &event {
            Event::Tick { broker, .. }
            | Event::Pass { broker, .. }
            | Event::Written { broker, .. }
            | Event::Synced { broker, .. }
            | Event::Spares { broker, .. }
            | Event::PeerLost { broker, .. }
            | Event::Dismissed { broker, .. }
            | Event::Drain { broker, .. } => *broker,
            Event::Datagram { to, .. } => *to,
            Event::ToBroker { connection, .. } => match self.connections.broker_of(*connection) {
                Some(broker) => broker,
                None => return Some(event),
            },
            Event::ToClient { connection, .. } => {
                let number = match self.end_of(*connection)? {
                    End::Client { number, .. } => *number,
                    #[cfg(feature = "virtual")]
                    End::Program(_) => return Some(event),
                };
                let Some(until) = self.frozen_until(number) else { return Some(event) };
                self.held_for_clients.entry(number).or_default().push(event);
                self.at(until, Event::Wake { client: number });
                return None;
            }
            _ => return Some(event),
        };
        if self.machine(broker).paused {
            self.held.entry(broker).or_default().push(event);
            return None;
        }
        Some(event)
    }
}

/// The genesis of a cluster with this number of brokers.
pub(super) fn genesis(brokers: u64) -> Genesis {
    let members = (1..=brokers).map(|id| Member {
        id: BrokerId(id),
        address: format!("broker-{id}:7400"),
        certificate: [u8::try_from(id).expect("there are few brokers"); 32],
    });
    Genesis::new(members.collect(), sequor_state::cluster::genesis::Settings::default()).expect("it is sound")
}
