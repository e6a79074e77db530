//! Which broker to talk to, and when to try another.
//!
//! All requests go to the leader. The client asks other brokers only who the leader is. The routing has one *target* at
//! a time. It turns to another broker in three cases: the target says that it is not the leader, the connection breaks,
//! or an answer takes too long. If the target names the leader, the routing turns to that broker. Each turn has a
//! number. The client sends the requests of an older turn again on the new one.
//!
//! The first two turns have no pause, so a client finds a new leader at once. From the third turn without success on,
//! each costs a pause that doubles up to a limit. The pause has jitter from the seed.
//!
//! Where a leader had a thousand clients, its successor must not meet all of them in the same millisecond: their
//! handshakes and subscriptions would hold up its first heartbeats. So what a client had there comes back at a random
//! moment within [`RETURN_WITHIN`]. Requests on a connection that stands do not wait.
//!
//! Hundreds of new clients at once can take all processors of a broker's machine. If each gave up its handshake and began
//! another one, none would ever end. So a *newcomer*, a client that has had no success yet, is patient. It waits longer
//! for a connection, and pauses for longer the longer it has tried in vain. It expects answers to be as slow as its first
//! handshake was. A client that is at work has leases to keep, and stays quick.
//!
//! A turn is *confirmed* when the target has done something that only a leader does, or has said in its hello that it
//! leads. Until then a producer sends one batch as a scout, and not its whole window.
//!
//! A broker that kept an answer waiting too long is *suspect* for a while. The client then ignores it if other brokers
//! still name it as leader, because their knowledge is older. The broker's first sign of life ends the suspicion.
//!
//! Brokers tell their clients when a leader is elected. So an active client keeps connections to all brokers, and turns
//! to the new leader as soon as the first of them knows it. Each message carries its term, and only a higher term is
//! news.
//!
//! When a leader is killed, the client may keep a silent connection to the dead process. If the broker is elected again
//! after a restart, that connection is useless. QUIC probes a silent connection more and more rarely, in the end once
//! in seconds. So the client gives the connection up and makes a new one.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{Time, Transmit};
use crate::protocol::{BrokerId, LeaderChanged, Member};

/// Turns without success that cost nothing.
const FREE_TURNS: u32 = 2;
/// How many times as long as usual an answer may take before the broker counts as silent.
const PATIENCE: u32 = 4;
/// Within this time, a lost connection and the subscriptions on it come back.
const RETURN_WITHIN: Duration = Duration::from_millis(100);
/// How long a connection may take before another broker is tried besides.
const HEDGE: Duration = Duration::from_millis(250);
/// A newcomer waits so many times as long for a connection.
const NEWCOMER_PATIENCE: u32 = 2;
/// Longest pause of a newcomer between two tries at one broker.
const NEWCOMER_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a silent broker is not asked again while there are others: a few elections.
const SUSPICION: Duration = Duration::from_secs(1);
/// How long after its first success a client connects to the other brokers too: one that asks one thing and leaves has
/// no use for them. It is longer where answers take longer.
const STAND_BY_AFTER: Duration = Duration::from_millis(100);

/// How often in a row a broker that is not needed now may fail to come up before it is tried only once in
/// [`STAND_BY_PAUSE`]. That takes over ten seconds: one that is restarted must be found again before the next one
/// fails.
const STAND_BY_TRIES: u32 = 40;
/// How often a broker is tried that has been down for long, and is not needed now.
const STAND_BY_PAUSE: Duration = Duration::from_secs(5);

/// A connected broker, and the number of the turn to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) broker: BrokerId,
    pub(super) turn: u64,
}

/// Pauses that double up to a limit, with jitter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    pub(super) min: Duration,
    pub(super) max: Duration,
}

impl Backoff {
    /// The pause before repetition number `repetition`, counted from 0: between half of the nominal one and all of it.
    pub(super) fn pause(&self, repetition: u32, rng: &mut ChaCha8Rng) -> Duration {
        let nominal = self.min.saturating_mul(1 << repetition.min(16)).min(self.max);
        let nominal = u64::try_from(nominal.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(rng.random_range(nominal / 2..=nominal))
    }

    /// The same for what many clients have lost in the same moment.
    fn pause_of_many(&self, repetition: u32, rng: &mut ChaCha8Rng) -> Duration {
        self.pause(repetition, rng).max(RETURN_WITHIN.mul_f64(rng.random()))
    }
}

#[derive(Debug)]
struct Broker {
    address: String,
    /// Where the cluster says that it is, if the user says something else.
    known_at: Option<String>,
    /// Somebody has answered at `address`.
    answers: bool,
    /// The user named it, with this address.
    configured: bool,
    /// It belongs to the cluster, as far as the others have said.
    is_member: bool,
    /// Connections that were not made or broke since it last did what it was asked.
    failures: u32,
    /// Connections that were not made since the last one that was.
    unreached: u32,
    link: Link,
    /// It was left without a word, and has not said one since.
    silent: bool,
}

impl Broker {
    /// One that was never dialled.
    fn new(address: &str, configured: bool) -> Self {
        let link = Link::Down { not_before: Time(0) };
        let (address, known_at) = (address.to_owned(), None);
        let (answers, is_member, silent) = (false, true, false);
        Self { address, known_at, answers, configured, is_member, failures: 0, unreached: 0, link, silent }
    }

    /// Where to try: if the user's address has never led anywhere, at the cluster's own every other time.
    fn next_address(&self) -> &str {
        let other = self.known_at.as_ref().filter(|_| !self.answers && self.unreached % 2 == 1);
        other.unwrap_or(&self.address)
    }

    /// When it is to be tried again, if it is down and nobody needs it.
    fn stands_by_from(&self) -> Option<Time> {
        match self.link {
            Link::Down { .. } if !self.is_member => Some(Time::NEVER),
            Link::Down { not_before } if self.unreached >= STAND_BY_TRIES => {
                Some(not_before.after(STAND_BY_PAUSE))
            }
            Link::Down { not_before } => Some(not_before),
            Link::Connecting { .. } | Link::Up => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down {
        not_before: Time,
    },
    /// Counts as failed at `until`; another broker is tried from [`HEDGE`] after `since` on.
    Connecting {
        since: Time,
        until: Time,
    },
    Up,
}

/// Invariants: the target is one of the brokers; there is at least one broker.
#[derive(Debug)]
pub(super) struct Routing {
    brokers: BTreeMap<BrokerId, Broker>,
    target: BrokerId,
    turn: u64,
    confirmed: bool,
    suspect: Option<(BrokerId, Time)>,
    /// Turns since a target last did what it was asked, or somebody said whom to ask.
    unlucky: u32,
    /// How many of them were made because an answer took too long.
    slow: u32,
    /// The highest term of which somebody said who leads it.
    term: u64,
    /// From when on connections to all brokers are kept. None before the first success.
    stand_by_from: Option<Time>,
    /// How long answers take of late: a moving average.
    usual: Duration,
    not_before: Time,
    backoff: Backoff,
    connect_timeout: Duration,
    /// Spreads clients over the brokers that answer questions.
    lot: usize,
    rng: ChaCha8Rng,
}

impl Routing {
    /// Routing among `members`, of which there is at least one; begins with one of them by lot.
    pub(super) fn new(
        members: &[Member],
        backoff: Backoff,
        connect_timeout: Duration,
        mut rng: ChaCha8Rng,
    ) -> Self {
        assert!(!members.is_empty(), "a client needs at least one broker to begin with");
        let target = members[rng.random_range(0..members.len())].id;
        let brokers = members.iter().map(|member| (member.id, Broker::new(&member.address, true))).collect();
        Self {
            brokers,
            target,
            turn: 1,
            confirmed: false,
            suspect: None,
            unlucky: 0,
            slow: 0,
            term: 0,
            stand_by_from: None,
            usual: Duration::ZERO,
            not_before: Time(0),
            backoff,
            connect_timeout,
            lot: rng.random::<u16>().into(),
            rng,
        }
    }

    /// Where to send now, if anywhere. Asks for the connection if it is missing.
    pub(super) fn route(&mut self, now: Time, out: &mut impl Extend<Transmit>) -> Option<Route> {
        if now < self.not_before {
            return None;
        }
        self.link(now, self.target, out).then_some(Route { broker: self.target, turn: self.turn })
    }

    /// Whether there is a connection to this broker. Asks for one if it is missing.
    pub(super) fn link(&mut self, now: Time, id: BrokerId, out: &mut impl Extend<Transmit>) -> bool {
        let Some(broker) = self.brokers.get_mut(&id) else { return false };
        if let Link::Down { not_before } = broker.link
            && not_before <= now
        {
            let times = if self.stand_by_from.is_none() { NEWCOMER_PATIENCE } else { 1 };
            broker.link = Link::Connecting { since: now, until: now.after(self.connect_timeout * times) };
            out.extend([Transmit::Connect { broker: id, address: broker.next_address().to_owned() }]);
        }
        broker.link == Link::Up
    }

    /// Asks for connections to the other brokers too, if this client is at work.
    pub(super) fn stand_by(&mut self, now: Time, out: &mut impl Extend<Transmit>) {
        if self.confirmed && self.stand_by_from.is_none() {
            self.stand_by_from = Some(now.after(STAND_BY_AFTER.max(self.usual * PATIENCE)));
        }
        if self.stands_by(now) {
            let due = |broker: &Broker| broker.stands_by_from().is_none_or(|from| from <= now);
            let due: Vec<_> =
                self.brokers.iter().filter(|(_, broker)| due(broker)).map(|(id, _)| *id).collect();
            for id in due {
                self.link(now, id, out);
            }
        }
    }

    fn stands_by(&self, now: Time) -> bool {
        self.stand_by_from.is_some_and(|from| from <= now)
    }

    /// Whether this broker is known.
    pub(super) fn knows(&self, id: BrokerId) -> bool {
        self.brokers.contains_key(&id)
    }

    /// Everybody, in the order of their ids.
    pub(super) fn members(&self) -> impl Iterator<Item = Member> {
        self.brokers.iter().map(|(id, broker)| Member { id: *id, address: broker.address.clone() })
    }

    /// A connected broker for a question that any of them can answer: rather one that does not lead, which has less to
    /// do, and always the same one as long as `others`, the number of those that were asked in vain, is.
    pub(super) fn anybody(&self, others: usize) -> Option<BrokerId> {
        let connected = self.brokers.iter().filter(|(_, broker)| broker.link == Link::Up);
        let (mut free, leading): (Vec<_>, Vec<_>) =
            connected.map(|(id, _)| *id).partition(|id| !self.confirmed || *id != self.target);
        if let Some(first) = self.lot.checked_rem(free.len()) {
            free.rotate_left(first);
        }
        free.extend(leading);
        free.get(others.checked_rem(free.len())?).copied()
    }

    /// The number of the present turn.
    #[cfg(test)]
    pub(super) fn turn(&self) -> u64 {
        self.turn
    }

    /// A broker answered a hello. True if that was waited for.
    pub(super) fn connected(
        &mut self,
        now: Time,
        id: BrokerId,
        members: &[Member],
        leader: Option<BrokerId>,
    ) -> bool {
        let Some(broker) = self.brokers.get_mut(&id) else { return false };
        let Link::Connecting { since, .. } = broker.link else { return false };
        broker.answers |= broker.next_address() == broker.address;
        (broker.link, broker.unreached) = (Link::Up, 0);
        if self.stand_by_from.is_none() && since.until(now) > HEDGE {
            self.usual = since.until(now) / PATIENCE;
        }
        self.learn(members);
        self.heard(id);
        if id == self.target {
            match leader.filter(|leader| self.is_good_hint(now, *leader)) {
                Some(leader) => self.turn_to(now, leader),
                None => {
                    self.turn += 1;
                    self.confirmed = leader == Some(id);
                }
            }
        } else if leader == Some(id) && !self.is_up(self.target) {
            self.be_lucky();
            self.turn_to(now, id);
            self.confirmed = true;
        }
        true
    }

    fn is_up(&self, id: BrokerId) -> bool {
        self.brokers.get(&id).is_some_and(|broker| broker.link == Link::Up)
    }

    fn is_good_hint(&self, now: Time, leader: BrokerId) -> bool {
        leader != self.target && self.knows(leader) && !self.is_suspect(now, leader)
    }

    fn is_suspect(&self, now: Time, id: BrokerId) -> bool {
        self.suspect.is_some_and(|(suspect, until)| suspect == id && now < until)
    }

    /// A sign of life.
    pub(super) fn heard(&mut self, id: BrokerId) {
        self.suspect.take_if(|(suspect, _)| *suspect == id);
        if let Some(broker) = self.brokers.get_mut(&id) {
            broker.silent = false;
        }
    }

    /// The broker that is known to lead, and is connected.
    pub(super) fn leader(&self) -> Option<BrokerId> {
        (self.confirmed && self.is_up(self.target)).then_some(self.target)
    }

    /// Whether the target is known to lead.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// What was sent on turn `turn` was answered as only a leader does.
    pub(super) fn confirm(&mut self, turn: u64) {
        self.confirmed |= turn == self.turn;
    }

    /// Takes the members as a broker knows them. The address that the user gave for one comes first: the cluster's
    /// own may lead nowhere from here, as behind a port mapping or a tunnel.
    pub(super) fn learn(&mut self, members: &[Member]) {
        if members.is_empty() {
            return;
        }
        for Member { id, address } in members {
            let broker = self.brokers.entry(*id).or_insert_with(|| Broker::new(address, false));
            match broker.configured {
                true => broker.known_at = (*address != broker.address).then(|| address.clone()),
                false => broker.address.clone_from(address),
            }
        }
        let target = self.target;
        self.brokers.retain(|id, broker| {
            broker.is_member = members.iter().any(|member| member.id == *id);
            let gone = matches!(broker.link, Link::Down { .. }) && *id != target;
            broker.configured || !gone || broker.is_member
        });
    }

    /// A connection broke, or was not made.
    pub(super) fn disconnected(&mut self, now: Time, id: BrokerId) {
        let Some(broker) = self.brokers.get_mut(&id) else { return };
        let pause = match broker.link {
            Link::Down { .. } => return,
            // Where nobody listens, a try fails at once, and costs nothing.
            Link::Connecting { since, .. } if self.stand_by_from.is_none() && since.until(now) > HEDGE => {
                Backoff { min: self.backoff.max, max: NEWCOMER_PAUSE_MAX }
                    .pause(broker.unreached, &mut self.rng)
            }
            Link::Up => self.backoff.pause_of_many(broker.failures, &mut self.rng),
            Link::Connecting { .. } => self.backoff.pause(broker.failures, &mut self.rng),
        };
        broker.failures = broker.failures.saturating_add(1);
        broker.unreached = broker.unreached.saturating_add(u32::from(broker.link != Link::Up));
        broker.link = Link::Down { not_before: now.after(pause) };
        if id == self.target {
            let next = self.next_candidate(now);
            self.turn_to(now, next);
        }
    }

    /// Who did not come up in time; they count as disconnected from now on. A target that is merely slow to come up is
    /// left for another one.
    pub(super) fn overdue(&mut self, now: Time) -> Vec<BrokerId> {
        let slow = |broker: &Broker| matches!(broker.link, Link::Connecting { since, .. } if since.after(HEDGE) <= now);
        if self.brokers.get(&self.target).is_some_and(slow) {
            let next = self.next_candidate(now);
            self.turn_to(now, next);
        }
        let overdue = |broker: &Broker| matches!(broker.link, Link::Connecting { until, .. } if until <= now);
        let late: Vec<_> =
            self.brokers.iter().filter(|(_, broker)| overdue(broker)).map(|(id, _)| *id).collect();
        late.iter().for_each(|id| self.disconnected(now, *id));
        late
    }

    /// A broker did what it was asked.
    pub(super) fn succeeded(&mut self, id: BrokerId) {
        if id == self.target {
            self.be_lucky();
            self.confirmed = true;
        }
        if let Some(broker) = self.brokers.get_mut(&id) {
            broker.failures = 0;
        }
    }

    /// What was sent on turn `turn` was not done there; perhaps the broker said who would. Only the first such news
    /// of a turn counts: the others say the same.
    pub(super) fn turn_away(&mut self, now: Time, turn: u64, leader: Option<BrokerId>) {
        if turn != self.turn {
            return;
        }
        let named = leader.filter(|leader| self.is_good_hint(now, *leader));
        let next = named.unwrap_or_else(|| self.next_candidate(now));
        self.turn_to(now, next);
    }

    fn be_lucky(&mut self) {
        (self.unlucky, self.slow) = (0, 0);
    }

    /// A broker says unasked who leads. Who was elected is alive, so it is dialled at once, also in place of a try that
    /// was begun while it was not: QUIC's pauses between two packets double. True if there is a connection to it that
    /// may belong to a process that is gone: the caller gives it up.
    #[must_use]
    pub(super) fn told(
        &mut self,
        now: Time,
        by: BrokerId,
        LeaderChanged { term, leader }: LeaderChanged,
    ) -> bool {
        let Some(broker) = self.brokers.get_mut(&leader).filter(|_| term > self.term) else { return false };
        let is_stale = broker.link == Link::Up && broker.silent;
        if broker.link != Link::Up || is_stale {
            broker.link = Link::Down { not_before: now };
        }
        self.term = term;
        self.heard(leader);
        self.be_lucky();
        if leader != self.target && by != self.target {
            self.leave_silent();
        }
        if leader != self.target || !self.confirmed || is_stale {
            self.turn_to(now, leader);
            self.confirmed = true;
        }
        is_stale
    }

    /// What was sent on turn `turn` has no answer yet, and it should.
    pub(super) fn too_slow(&mut self, now: Time, turn: u64) {
        if turn == self.turn {
            self.slow = self.slow.saturating_add(1);
            self.suspect = Some((self.target, now.after(SUSPICION)));
            self.leave_silent();
            self.turn_away(now, turn, None);
        }
    }

    /// The target is left, and not because of a word of its own.
    fn leave_silent(&mut self) {
        if let Some(left) = self.brokers.get_mut(&self.target) {
            left.silent = true;
        }
    }

    /// An answer took this long.
    pub(super) fn took(&mut self, sample: Duration) {
        self.usual = (self.usual * 7 + sample) / 8;
    }

    /// How long an answer may take: at least `least`, more where answers usually take long, and more with each one that
    /// took too long.
    pub(super) fn patience(&self, least: Duration) -> Duration {
        least.max(self.usual * PATIENCE).saturating_mul(1 << self.slow.min(3))
    }

    /// The next broker in a circle, rather one that is connected or may be tried now.
    fn next_candidate(&self, now: Time) -> BrokerId {
        let after = self.brokers.range((std::ops::Bound::Excluded(self.target), std::ops::Bound::Unbounded));
        let circle: Vec<_> = after.chain(self.brokers.range(..=self.target)).collect();
        let usable = |(id, broker): &&(&BrokerId, &Broker)| match broker.link {
            _ if self.is_suspect(now, **id) => false,
            Link::Up => true,
            Link::Connecting { .. } => false,
            Link::Down { not_before } => not_before <= now,
        };
        let best = circle.iter().find(usable).or(circle.first());
        best.map_or(self.target, |(id, _)| **id)
    }

    fn turn_to(&mut self, now: Time, target: BrokerId) {
        self.target = target;
        self.turn += 1;
        self.confirmed = false;
        self.not_before = match self.unlucky.checked_sub(FREE_TURNS) {
            Some(repetition) => now.after(self.backoff.pause(repetition, &mut self.rng)),
            None => now,
        };
        self.unlucky = self.unlucky.saturating_add(1);
    }

    /// A pause for a request that is refused for now.
    pub(super) fn pause(&mut self, repetition: u32) -> Duration {
        self.backoff.pause(repetition, &mut self.rng)
    }

    /// A pause for a subscription whose stream is over.
    pub(super) fn pause_of_many(&mut self, repetition: u32) -> Duration {
        self.backoff.pause_of_many(repetition, &mut self.rng)
    }

    /// When to look at it again. `wanted` are the brokers besides the target that are waited for.
    pub(super) fn wake(&self, now: Time, wanted: &[BrokerId]) -> Time {
        let stands_by = self.stands_by(now);
        let later = |at: Time| if at > now { at } else { Time::NEVER };
        let link = |(id, broker): (&BrokerId, &Broker)| match broker.link {
            Link::Connecting { since, until } if *id == self.target && since.after(HEDGE) > now => {
                since.after(HEDGE).min(until)
            }
            Link::Connecting { until, .. } => until,
            Link::Down { not_before } if *id == self.target || wanted.contains(id) => later(not_before),
            Link::Down { .. } if stands_by => broker.stands_by_from().map_or(Time::NEVER, later),
            Link::Down { .. } | Link::Up => Time::NEVER,
        };
        let links = self.brokers.iter().map(link);
        let own = [self.not_before, self.stand_by_from.unwrap_or(Time::NEVER)].map(later);
        links.chain(own).min().unwrap_or(Time::NEVER)
    }
}
