//! The clients of the simulated world. They use the real decisions of the client library, and they write and
//! read all the time.
//!
//! Each client opens the name of a producer and appends batches. The content of a batch depends only on the
//! name and the sequence number. The client also reads the log from some offset on. When its producer ends,
//! for whatever reason, the client opens the name again. It continues at the number that the brokers report,
//! or at an earlier one. In the second case, it sends already written records again, in other batches.
//!
//! The clients vary, as real programs do:
//!
//! - Each client has its own clocks, which run as wrong as those of brokers.
//! - In some worlds, two clients write equal records under one name, and take the name from each other.
//! - Some clients manage their own sequence numbers, and give them up when a write fails.
//! - Some clients write without a name, in one session after another.
//! - If a name is retired, its client continues with a new name.

pub(super) mod crowd;
pub(super) mod questions;
pub(super) mod recorder;
pub(super) mod content;
mod keeper;
mod limits;
mod much;
mod news;
mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use sequor_client::core::{
    Call, Config, Numbers, ProducerKey, ProducerOptions, Session, SubscriptionKey, Time as ClientTime, Whom,
};
use sequor_protocol::batch::BatchBuilder;
use sequor_protocol::{Acks, BrokerId, Codec, Epoch, GetEnd, Member, Offset, ProducerId, Resolve, Retire, Revision, Revoke, Sequence};

use self::keeper::Keeper;
use self::limits::LimitProbe;
use super::chance::{chance, within};
use super::brokers::clock::Clock;
use content::{TICKS};
use super::checks::judge::Violation;
use super::brokers::machine::CLUSTER;
use questions::Questions;
use recorder::{Recorder, Sent};
use crate::core::time::Time;
use crate::history::{Digest, Event};

/// Number of names at the start of a world. Each name has one client.
const NAMES: usize = 3;
/// How many worlds have two clients that write the same text under one name, independently of each other. Per
/// thousand.
const RIVALS_PER_MILLE: u64 = 400;
/// Pause of a busy client between two batches. Microseconds.
const BUSY_US: (u64, u64) = (0, 25_000);
/// Pause of an idle client between two batches. Microseconds.
const IDLE_US: (u64, u64) = (0, 2_000_000);
/// How often a client turns from busy to idle, and how often back. Per thousand batches.
const TURNS_IDLE_PER_MILLE: u64 = 70;
const TURNS_BUSY_PER_MILLE: u64 = 200;
/// How often a client asks a question after a batch. Per thousand batches.
const ASKS_PER_MILLE: u64 = 60;
/// Pause before a client opens its name again. Microseconds.
const REOPEN_US: (u64, u64) = (1_000, 300_000);
/// How long a client waits for the outcome of a batch: first for patient clients, then for impatient ones.
/// Microseconds.
const DEADLINE_US: (u64, u64) = (500_000, 20_000_000);
const SHORT_DEADLINE_US: (u64, u64) = (1_000, 200_000);
/// How long a session lives unless it is kept alive. This is often shorter than a fault. Microseconds.
const TTL_US: (u64, u64) = (500_000, 3_000_000);
/// Most sequence numbers that are sent again after the name was opened.
const RESENT_MAX: u64 = 40;
/// Most records that the successor of a client reads again.
const REREAD_MAX: u64 = 500;
/// How often a successor may read again from any earlier record. Per thousand.
const FROM_ANYWHERE_PER_MILLE: u64 = 200;
const BATCH_RECORDS: (u64, u64) = (1, 12);
/// Most batches that the library sends without an answer.
const IN_FLIGHT_BATCHES: usize = 6;
/// A client with more records than that without an outcome waits. The library then holds some batches back.
const IN_FLIGHT_RECORDS: u64 = 60;

/// A client. See the file's header.
#[derive(Debug)]
pub(super) struct Client {
    name: String,
    random: ChaCha8Rng,
    pub(super) clock: Clock,
    pub(super) session: Session,
    /// Number of successors so far. Messages to an earlier client do not reach its successor.
    pub(super) generation: u64,
    pub(super) connections: BTreeMap<BrokerId, u64>,
    writer: Writer,
    /// All records of its name before this number are surely written.
    certain: Sequence,
    impatient: bool,
    /// The client writes without a name, in sessions.
    nameless: bool,
    is_idle: bool,
    /// The client also sends requests that take a broker long.
    pub(super) asks_for_much: bool,
    /// Present if the client also sends requests at the limits.
    limits: Option<LimitProbe>,
    /// The names that the client is closing.
    retiring: BTreeMap<Call, String>,
    /// The batches without an outcome.
    sent: Sent,
    questions: Questions,
    keeper: Keeper,
    /// The brokers that a client knows at its start.
    pub(super) brokers: Vec<u64>,
    subscription: SubscriptionKey,
    /// Unique in the world, because the judge follows each subscription on its own.
    pub(super) reader: u64,
    names: BTreeMap<ProducerId, String>,
    pub(super) frozen_until: Time,
    pub(super) wake_at: Option<Time>,
    /// Another client has taken over the name. Once this client is fenced, it stops.
    has_heir: bool,
    /// The faults are over. The client finishes its work, and writes one more batch.
    stopping: bool,
    /// The last batch that the client has begun since the faults were over.
    begun_since_calm: Option<(ProducerKey, Sequence)>,
    /// One of those batches was written.
    written_since_calm: bool,
}

#[derive(Clone, Copy, Debug)]
enum Writer {
    /// The name is closed. The client opens it at this time.
    Closed { until: Time },
    /// The name is being opened. `from` is the number to continue with; `None` means the next one. `question`
    /// is the number of the question in the history, if the owner of the name is known.
    Opening { key: ProducerKey, from: Option<Sequence>, question: Option<u64> },
    /// The name is open. The next batch is due at this time.
    Open {
        key: ProducerKey,
        id: ProducerId,
        epoch: Epoch,
        next: Sequence,
        /// Number of records without an outcome.
        in_flight: u64,
        until: Time,
    },
    /// The heir has fenced this client for good.
    Retired,
}

impl Client {
    /// The clients at the start of a world. They read from the start of the log.
    pub(super) fn crowd(brokers: &[u64], random: &mut ChaCha8Rng) -> Vec<Self> {
        let client = |number| {
            let name = format!("writer-{number}");
            let mut client = Self::new(brokers, name, 1 + number as u64, random.next_u64());
            client.nameless = number == 0 && chance(random, 500);
            client
        };
        let mut crowd: Vec<_> = (0..NAMES).map(client).collect();
        if chance(random, RIVALS_PER_MILLE) {
            TICKS.clone_into(&mut crowd[NAMES - 1].name);
            crowd.push(Self::new(brokers, TICKS.to_owned(), 1 + NAMES as u64, random.next_u64()));
        }
        crowd
    }

    /// A client that takes over the name of `client`.
    pub(super) fn heir_of(client: &Self, reader: u64, seed: u64) -> Self {
        let Self { nameless, asks_for_much, .. } = *client;
        Self { nameless, asks_for_much, ..Self::new(&client.brokers, client.name.clone(), reader, seed) }
    }

    fn new(brokers: &[u64], name: String, reader: u64, seed: u64) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let clock = Clock::draw(&mut random);
        let (session, subscription) = begin(brokers, &mut random, clock.read(Time(0)), Offset(0));
        Self {
            name,
            clock,
            session,
            generation: 0,
            connections: BTreeMap::new(),
            writer: Writer::Closed { until: Time(0) },
            certain: Sequence(0),
            impatient: chance(&mut random, 300),
            nameless: false,
            is_idle: false,
            asks_for_much: false,
            limits: None,
            retiring: BTreeMap::new(),
            sent: Sent::default(),
            questions: Questions::default(),
            keeper: Keeper::default(),
            brokers: brokers.to_vec(),
            subscription,
            reader: reader << 32,
            names: BTreeMap::new(),
            frozen_until: Time(0),
            wake_at: None,
            has_heir: false,
            stopping: false,
            begun_since_calm: None,
            written_since_calm: false,
            random,
        }
    }

    /// Replaces the client by a successor with the same name and no memory. The successor reads again from a
    /// record that the client has already seen.
    pub(super) fn replace(&mut self, now: Time, recorder: &mut Recorder) -> Result<(), Violation> {
        let position = self.session.position(self.subscription).unwrap_or_default();
        let back = if chance(&mut self.random, FROM_ANYWHERE_PER_MILLE) { position.0 } else { REREAD_MAX };
        let from = Offset(within(&mut self.random, (position.0.saturating_sub(back), position.0)));
        (self.session, self.subscription) =
            begin(&self.brokers, &mut self.random, self.clock.read(now), from);
        self.retiring.clear();
        self.sent.forget();
        self.questions.forget();
        self.keeper.forget(now);
        self.limits.iter_mut().for_each(LimitProbe::forget_calls);
        self.generation += 1;
        self.reader += 1;
        self.connections.clear();
        self.names.clear();
        if !matches!(self.writer, Writer::Retired) {
            self.writer = Writer::Closed { until: now };
        }
        recorder.record(&Event::Subscribed { reader: self.reader, from: from.0 })
    }

    /// Freezes the client for a while, as after SIGSTOP, and marks that it has an heir. `false` if it is
    /// already frozen or has an heir.
    pub(super) fn leave_to_heir(&mut self, now: Time, until: Time) -> bool {
        if !self.has_no_heir(now) {
            return false;
        }
        self.has_heir = true;
        self.freeze(now, until);
        true
    }

    /// Freezes the client for a while, unless it is already frozen.
    pub(super) fn freeze(&mut self, now: Time, until: Time) {
        if !self.is_frozen(now) {
            self.frozen_until = until;
        }
    }

    pub(super) fn is_frozen(&self, now: Time) -> bool {
        now < self.frozen_until
    }

    /// Tells the client that the faults are over.
    pub(super) fn calm_down(&mut self, now: Time) {
        self.stopping = true;
        self.frozen_until = Time(0);
        if let Writer::Open { until, .. } | Writer::Closed { until } = &mut self.writer {
            *until = now;
        }
        self.keeper.calm_down(now);
    }

    /// Whether the client has an open name that it could close.
    pub(super) fn has_open_name(&self, now: Time) -> bool {
        !self.is_frozen(now) && matches!(self.writer, Writer::Open { .. })
    }

    /// Whether the client can be frozen and get an heir.
    pub(super) fn has_no_heir(&self, now: Time) -> bool {
        !self.is_frozen(now) && !self.has_heir
    }

    /// The time on the client's clock.
    pub(super) fn time(&self, now: Time) -> ClientTime {
        ClientTime(self.clock.read(now).0)
    }

    /// A random time after `now`, on the client's clock.
    fn deadline(&mut self, now: Time, wait_us: (u64, u64)) -> ClientTime {
        let until = now + within(&mut self.random, wait_us);
        self.time(until)
    }

    /// When the client library wants to be woken.
    pub(super) fn next_timeout(&self, now: Time) -> Time {
        let ClientTime(next) = self.session.next_timeout();
        if next == NEVER.0 { NEVER } else { self.clock.when(Time(next), now) }
    }

    /// Whether the client has nothing more to write, has read up to `end`, and knows all changes of keys.
    pub(super) fn is_done(&self, end: Offset, newest: Revision) -> bool {
        let written = match self.writer {
            Writer::Open { in_flight, .. } => in_flight == 0 && self.written_since_calm,
            Writer::Retired => true,
            Writer::Closed { .. } | Writer::Opening { .. } => false,
        };
        written && self.session.position(self.subscription) == Some(end) && self.keeper.is_done(newest)
    }

    /// Whether a batch was written that the client began after the faults were over.
    pub(super) fn has_written(&self) -> bool {
        self.written_since_calm
    }

    /// What the client is doing, as text for a report.
    pub(super) fn state(&self) -> String {
        let position = self.session.position(self.subscription);
        let Self { name, writer, keeper, .. } = self;
        let known: Vec<u64> = self.session.brokers().map(|broker| broker.id.0).collect();
        format!(
            "{name} knows brokers {known:?}, writes {writer:?}, has read up to {position:?}, and keeps {keeper:?}"
        )
    }

    /// Does everything that is due. Returns the time of the next action.
    pub(super) fn act(&mut self, now: Time, recorder: &mut Recorder) -> Result<Time, Violation> {
        Ok(self.keep(now, recorder)?.min(self.write(now, recorder)?).min(self.send_at_limits(now)))
    }

    fn write(&mut self, now: Time, recorder: &mut Recorder) -> Result<Time, Violation> {
        match self.writer {
            Writer::Closed { until } if until <= now => {
                self.open(now, recorder)?;
                Ok(NEVER)
            }
            Writer::Open { until, .. } if until <= now => {
                self.ask(now, recorder)?;
                self.append(now, recorder)
            }
            Writer::Closed { until } | Writer::Open { until, .. } => Ok(until),
            Writer::Opening { .. } | Writer::Retired => Ok(NEVER),
        }
    }

    fn open(&mut self, now: Time, recorder: &mut Recorder) -> Result<(), Violation> {
        let deadline = self.deadline(now, DEADLINE_US);
        if self.nameless {
            let ttl = Duration::from_micros(within(&mut self.random, TTL_US));
            let acks = if chance(&mut self.random, 300) { Acks::Leader } else { Acks::Quorum };
            let style =
                ProducerOptions { acks, in_flight_batches: IN_FLIGHT_BATCHES, ..ProducerOptions::default() };
            let key = self.session.open_session(self.time(now), ttl, style, deadline);
            self.writer = Writer::Opening { key, from: None, question: None };
            return Ok(());
        }
        let numbers = if chance(&mut self.random, 500) { Numbers::Own } else { Numbers::Kept };
        let certain = self.certain.0;
        let again = (certain.saturating_sub(RESENT_MAX), certain);
        let from = chance(&mut self.random, 400).then(|| Sequence(within(&mut self.random, again)));
        let acks = if chance(&mut self.random, 300) { Acks::Leader } else { Acks::Quorum };
        let style = ProducerOptions { from, numbers, acks, in_flight_batches: IN_FLIGHT_BATCHES };
        let key = self.session.open_producer(self.time(now), &self.name, style, deadline);
        let id = recorder.id();
        self.writer = Writer::Opening { key, from, question: Some(id) };
        recorder.record(&Event::Inquired { id, producer: self.name.clone() })
    }

    fn append(&mut self, now: Time, recorder: &mut Recorder) -> Result<Time, Violation> {
        let Writer::Open { key, id, epoch, next, in_flight, .. } = self.writer else { return Ok(NEVER) };
        // The client gets an event when fewer records are in flight, or when its producer has ended.
        if in_flight > IN_FLIGHT_RECORDS || self.stopping && (self.written_since_calm || in_flight > 0) {
            return Ok(NEVER);
        }
        let codec = if chance(&mut self.random, 250) { Codec::Lz4 } else { Codec::None };
        let (mut builder, mut digest) = (BatchBuilder::new().packed(codec), Digest::default());
        for sequence in (next.0..).map(Sequence).take(count(&mut self.random)) {
            let record = content::record(&self.name, sequence);
            builder.push(&record).expect("a dozen small records fit a batch");
            digest = digest + content::digest(&self.name, sequence, &record);
        }
        let count = u32::try_from(builder.count()).expect("a dozen records");
        let patience = if self.impatient && !self.stopping { SHORT_DEADLINE_US } else { DEADLINE_US };
        let deadline = self.deadline(now, patience);
        let until = now + self.think();
        match self.session.append(self.time(now), key, builder, deadline) {
            Ok(first) => {
                assert_eq!(first, next, "the library numbers batches without gap");
                let (attempt, producer) = (recorder.id(), self.name.clone());
                self.sent.begin(key, first, attempt, count);
                self.begun_since_calm = self.stopping.then_some((key, first));
                recorder.record(&Event::Invoked {
                    id: attempt,
                    producer,
                    epoch: epoch.0,
                    first: first.0,
                    count,
                    digest,
                })?;
                let (next, in_flight) = (next.plus(count.into()), in_flight + u64::from(count));
                self.writer = Writer::Open { key, id, epoch, next, in_flight, until };
                Ok(until)
            }
            Err(_) => {
                self.reopen(now);
                Ok(now)
            }
        }
    }

    /// Draws the pause before the next batch. The client is busy for a while, and then idle for a while.
    fn think(&mut self) -> u64 {
        let turns = if self.is_idle { TURNS_BUSY_PER_MILLE } else { TURNS_IDLE_PER_MILLE };
        self.is_idle ^= chance(&mut self.random, turns);
        within(&mut self.random, if self.is_idle && !self.stopping { IDLE_US } else { BUSY_US })
    }

    /// Sometimes asks for the end of the log, or for the fate of a sequence number.
    fn ask(&mut self, now: Time, recorder: &mut Recorder) -> Result<(), Violation> {
        if !self.questions.has_room() || !chance(&mut self.random, ASKS_PER_MILLE) {
            return Ok(());
        }
        let deadline = self.deadline(now, DEADLINE_US);
        let Writer::Open { id, epoch, next, .. } = self.writer else { return Ok(()) };
        let whom = if chance(&mut self.random, 500) { Whom::Leader } else { Whom::Any { stale: false } };
        if chance(&mut self.random, 500) {
            let call = self.session.ask_of(self.time(now), whom, GetEnd::now(), deadline);
            self.questions.ask_end(call, recorder)
        } else {
            let sequence = Sequence(within(&mut self.random, (0, next.0 + 3)));
            let resolve = Resolve { producer: id, epoch, sequence, seal: false };
            let call = self.session.ask_of(self.time(now), whom, resolve, deadline);
            self.questions.ask_number(call, &self.name, sequence, recorder)
        }
    }

    /// Gives up the producer, and opens the name again after a pause.
    fn reopen(&mut self, now: Time) {
        if let Writer::Open { key, .. } | Writer::Opening { key, .. } = self.writer {
            self.session.close_producer(key);
        }
        self.writer = Writer::Closed { until: now + within(&mut self.random, REOPEN_US) };
    }

    /// The name is closed for ever, so the client continues with a new one.
    fn rename(&mut self, now: Time) {
        if !self.nameless {
            self.name.push('+');
        }
        self.certain = Sequence(0);
        self.reopen(now);
    }

    /// Closes the client's name for ever, or ends its session.
    pub(super) fn retire(&mut self, now: Time) {
        if let Writer::Open { id, epoch, .. } = self.writer {
            let deadline = self.deadline(now, DEADLINE_US);
            let call = match self.nameless {
                true => self.session.call(self.time(now), Revoke { session: id }, deadline),
                false => {
                    let retire = Retire { producer: id, epoch, forget: false };
                    self.session.call(self.time(now), retire, deadline)
                }
            };
            self.retiring.insert(call, self.name.clone());
        }
    }
}

pub(super) const NEVER: Time = Time(u64::MAX);

fn count(random: &mut ChaCha8Rng) -> usize {
    let most = if chance(random, 50) { BATCH_RECORDS.1 * 20 } else { BATCH_RECORDS.1 };
    usize::try_from(within(random, (BATCH_RECORDS.0, most))).expect("a small number")
}

fn begin(brokers: &[u64], random: &mut ChaCha8Rng, now: Time, from: Offset) -> (Session, SubscriptionKey) {
    let member = |&id| Member { id: BrokerId(id), address: format!("broker-{id}:7400") };
    let config = Config {
        connect_timeout: Duration::from_millis(500),
        attempt_timeout: Duration::from_millis(700),
        ..Config::new(CLUSTER, brokers.iter().map(member).collect())
    };
    let now = ClientTime(now.0);
    let mut session = Session::new(config, random.next_u64(), now);
    let subscription = session.subscribe(now, from);
    (session, subscription)
}
