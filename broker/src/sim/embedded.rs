//! A simulated cluster for programs outside of the simulator. It has no clients and no faults of its own: the
//! program brings both. The judges still check every step.
//!
//! The driver calls [`Embedded::turn`] with the current time, and [`Embedded::next`] tells it when to call
//! again. In between, programs connect, send requests, and inject faults. The answers go to the [`Port`] of
//! each program.
//!
//! The brokers are built as in real tests, not as in the simulator's own runs. Their segments can hold the
//! largest entry, and their timers are those of `testing`. Their clocks are right until the program lets them
//! jump.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use sequor_protocol::frame::Frame;
use sequor_protocol::{ClusterId, Member, Offset, RequestId, Status};

use super::brokers::clock::Clock;
use super::brokers::cluster::slot;
pub(crate) use super::network::connection::Port;
use super::network::connection::{End, ToBroker};
use super::checks::judge::Violation;
use super::brokers::machine::{Build, CLUSTER, Death, Machine};
use super::network::Node;
pub(crate) use super::network::Weather;
use super::world::{Event, World, genesis};
use crate::core::time::Time;
use crate::core::{Keep, Readiness, Timing};

/// Segments large enough for the largest entry. Timers as in `testing`: a heartbeat every 50 ms, and an
/// election after 500 ms to 1 s without a heartbeat.
const BUILD: Build =
    Build { tick_us: 25_000, timing: Timing { heartbeat_ticks: 2, election_ticks: 20 }, ..Build::LARGE };
/// Time between two skipped periods. After a skip, all brokers make up for a few ticks, and then hear from
/// the leader. A second skip before that could add enough ticks to start an election. Microseconds, plus two
/// network delays.
const SETTLE_US: u64 = 3 * BUILD.tick_us;
/// Brokers that trim by age wake up this often in that age. Count.
const LOOKS_PER_AGE: u64 = 100;
/// Time between two trims of a leader. Microseconds.
const TRIMS_US: u64 = 1_000_000;
/// A late message takes this many times as long.
const LATE: u64 = 10;

/// How a broker ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Like after SIGKILL: everything written stays.
    Kill,
    /// The power fails: each sector that was not synced is kept or lost.
    PowerCut,
    /// Like after SIGTERM: the broker hands leadership over, syncs, and ends a little later.
    Terminate,
}

/// The embedded cluster. See the file's header.
#[derive(Debug)]
pub(crate) struct Embedded {
    world: World,
    /// A quiet period is being skipped. It ends at this time at the latest.
    asleep: Option<Time>,
    /// No period may be skipped before this time.
    settled: Time,
    /// Longest skip. Microseconds.
    spell_us_max: u64,
    /// The highest offset before which a broker has trimmed the log.
    trimmed: Offset,
}

impl Embedded {
    /// A cluster with this number of brokers, which start at once.
    pub(crate) fn new(seed: u64, brokers: u64, keep: Keep) -> Self {
        let (genesis, build) = (genesis(brokers), Build { keep, ..BUILD });
        let machines = (1..=brokers).map(|id| Machine::new(id, &genesis, build, Clock::right())).collect();
        let mut world = World::empty(machines, ChaCha8Rng::seed_from_u64(seed));
        world.judge.spares_archive = true;
        for broker in world.brokers() {
            world.at(Time(0), Event::Start { broker });
        }
        let spell_us_max = keep.age_ms.map_or(u64::MAX, |age_ms| age_ms.saturating_mul(1000) / LOOKS_PER_AGE);
        Self {
            world,
            asleep: None,
            settled: Time(SETTLE_US),
            spell_us_max: spell_us_max.max(TRIMS_US),
            trimmed: Offset(0),
        }
    }

    /// Runs all events that are due up to `now`.
    ///
    /// # Errors
    /// The first promise that was broken.
    pub(crate) fn turn(&mut self, now: Time) -> Result<(), Violation> {
        if let Some(until) = self.asleep.take() {
            self.world.skip(now.min(until));
            let late = LATE * self.world.network.weather.delay_us.1;
            self.settled = self.world.now + SETTLE_US + 2 * late;
        }
        self.world.turn(now)
    }

    /// When to call [`Self::turn`] again, if the program does nothing before.
    pub(crate) fn next(&mut self) -> Time {
        let now = self.world.now;
        if now >= self.settled
            && let Some(spell) = self.world.quiet_us()
        {
            // After a trim, another segment may be as old.
            let first = self
                .world
                .machines
                .iter()
                .filter_map(|machine| Some(machine.core.as_ref()?.first_offset()))
                .max();
            let has_trimmed = first > Some(self.trimmed);
            self.trimmed = self.trimmed.max(first.unwrap_or_default());
            let spell = spell.min(if has_trimmed { TRIMS_US } else { self.spell_us_max });
            self.asleep = Some(now + spell);
            return now + spell;
        }
        self.world.events.first_key_value().map_or(Time(u64::MAX), |((at, _), _)| *at)
    }

    /// Number of events so far.
    pub(crate) fn events(&self) -> u64 {
        self.world.summary.events
    }

    /// Checksum of everything that happened: the time of each event, the position in the random stream, and
    /// every byte between programs and brokers.
    pub(crate) fn trace(&self) -> u32 {
        self.world.trace.clone().finalize()
    }

    /// A random number from the seed.
    pub(crate) fn draw(&mut self) -> u64 {
        self.world.random.next_u64()
    }

    /// The wall clock. Milliseconds since 1970.
    pub(crate) fn wall_ms(&self) -> u64 {
        Clock::right().wall_ms(self.world.now)
    }

    /// The id of the cluster.
    pub(crate) fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    /// The members of the cluster.
    pub(crate) fn members(&self) -> Vec<Member> {
        let genesis = genesis(self.world.machines.len() as u64);
        let members = genesis.members().iter();
        members.map(|member| Member { id: member.id, address: member.address.clone() }).collect()
    }

    /// The statuses of the running brokers.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.world.statuses()
    }

    /// The statuses of the running brokers, and whether each of them can take part in writes.
    pub(crate) fn said(&self) -> impl Iterator<Item = (Status, Readiness)> {
        let cores = self.world.machines.iter().filter_map(|machine| machine.core.as_ref());
        cores.map(|core| (core.status(), core.readiness()))
    }

    /// Whether a broker runs. A paused broker counts as running.
    pub(crate) fn runs(&mut self, broker: u64) -> bool {
        self.world.core(broker).is_some()
    }

    /// Whether a broker is paused.
    pub(crate) fn is_paused(&mut self, broker: u64) -> bool {
        self.world.machine(broker).paused
    }

    /// Whether two brokers can reach each other in both directions.
    pub(crate) fn connects(&self, one: u64, other: u64) -> bool {
        let (one, other) = (Node::Broker(one), Node::Broker(other));
        !self.world.network.is_cut(one, other) && !self.world.network.is_cut(other, one)
    }

    /// Ends a broker, which then stays down.
    pub(crate) fn end(&mut self, broker: u64, ending: Ending) -> Result<(), Violation> {
        match ending {
            Ending::Kill => self.world.die(broker, Death::Kill, None),
            Ending::PowerCut if self.runs(broker) => self.world.die(broker, Death::PowerCut, None),
            Ending::PowerCut => {
                let World { machines, random, .. } = &mut self.world;
                machines[slot(broker)].die(Death::PowerCut, random);
                Ok(())
            }
            Ending::Terminate => {
                self.world.begin_to_stop(broker, None);
                Ok(())
            }
        }
    }

    /// Starts a stopped broker.
    pub(crate) fn start(&mut self, broker: u64) -> Result<(), Violation> {
        self.world.start(broker)
    }

    /// Pauses a broker.
    pub(crate) fn pause(&mut self, broker: u64) {
        self.world.machine(broker).paused = true;
    }

    /// Lets a paused broker go on.
    pub(crate) fn resume(&mut self, broker: u64) -> Result<(), Violation> {
        self.world.resume(broker)
    }

    /// Cuts the link from one broker to another. The other direction still works.
    pub(crate) fn cut(&mut self, from: u64, to: u64) {
        self.world.network.cut(Node::Broker(from), Node::Broker(to));
    }

    /// Repairs all links.
    pub(crate) fn heal(&mut self) {
        self.world.network.heal();
    }

    /// Changes the quality of the network.
    pub(crate) fn change(&mut self, weather: Weather) {
        self.world.network.weather = weather;
    }

    /// Lets a broker's disk hang for this many microseconds.
    pub(crate) fn hang(&mut self, broker: u64, for_us: u64) {
        self.world.machine(broker).hangs_until = self.world.now + for_us;
    }

    /// Sets whether a broker's disk is full.
    pub(crate) fn fill(&mut self, broker: u64, is_full: bool) {
        self.world.machine(broker).fill(is_full);
    }

    /// Lets a broker's clocks jump: the monotonic clock forwards by this many microseconds, the wall clock in
    /// any direction.
    pub(crate) fn jump(&mut self, broker: u64, by_us: u64) {
        let World { machines, random, .. } = &mut self.world;
        machines[slot(broker)].clock.jump(random, by_us);
    }

    /// Sets whether everything that a broker sends to programs gets stuck.
    pub(crate) fn mute(&mut self, broker: u64, is_muted: bool) {
        match is_muted {
            true => self.world.mute(broker),
            false => self.world.unmute(broker),
        }
    }

    /// Breaks all connections of all programs. The programs notice it at once.
    pub(crate) fn break_connections(&mut self) {
        self.world.break_connections_of_programs();
    }

    /// Connects a program to a broker.
    pub(crate) fn connect(&mut self, broker: u64, port: Box<dyn Port>) -> u64 {
        self.world.connect(End::Program(port), broker)
    }

    /// Sends a request of a program.
    pub(crate) fn send(&mut self, connection: u64, frame: Frame) {
        self.world.program_sends(connection, frame);
    }

    /// Notes that a program has taken a delivery of a subscription.
    pub(crate) fn took(&mut self, connection: u64, id: RequestId) {
        self.world.program_took(connection, id);
    }

    /// Ends a subscription of a program.
    pub(crate) fn unsubscribe(&mut self, connection: u64, id: RequestId) {
        self.world.send_to_broker(connection, ToBroker::Unsubscribe(id));
    }

    /// Ends a connection of a program.
    pub(crate) fn close(&mut self, connection: u64) {
        self.world.program_closes(connection);
    }
}
