//! One client: it combines routing, producers, consumers and calls, and gives every attempt its id.
//!
//! The driver runs a short loop. It reports what happened, carries out every transmit, delivers every event, and sleeps
//! until `next_timeout`. All methods take the present time, which never falls from one call to the next.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    AppendRefused, Call, Event, Failure, Numbers, ProducerKey, ProducerOptions, SubscriptionKey, Time,
    Transaction, Transmit,
    asked::{Asked, Asker, Whom},
    attempts::Attempts,
    consumer::Consumer,
    keeping::Keeping,
    opening::Opening,
    owners::{Owner, Owners},
    producer::{News, Producer},
    routing::{Backoff, Routing},
    schedule::{Lane, Schedule},
    tokens::Tokens,
};
use crate::protocol::{
    BrokerId, ClusterId, Feature, Field, Filter, IdempotencyKey, Instance, Lineage, Member, Offset, Refusal,
    Request, RequestId, Response, Scope, SeenUpTo, Sequence, ServerHello, Token, VERSION, Watch,
    batch::BatchBuilder, limits::DEADLINE_MS_MAX,
};

/// How much longer the brokers remember a transaction without a producer than its client repeats it.
const ONCE_MARGIN: Duration = Duration::from_secs(1);
/// The longest deadline that counts for that.
const DEADLINE_MAX: Duration = Duration::from_millis(DEADLINE_MS_MAX as u64);

/// What a session is told at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster it means to talk to.
    pub cluster: ClusterId,
    /// Brokers to begin with, at least one. The others are learnt from them.
    pub brokers: Vec<Member>,
    /// How long a connection may take to be made, hellos included. Twice as long before the first success.
    pub connect_timeout: Duration,
    /// How long an answer may take at least before the request is sent again, elsewhere first. Longer where answers
    /// usually take long, and as long as nothing succeeds. A little more than an election is a good value.
    pub attempt_timeout: Duration,
    /// First pause before a repetition. Doubles with each one.
    pub backoff_min: Duration,
    /// Longest pause before a repetition.
    pub backoff_max: Duration,
}

impl Config {
    /// The usual values.
    #[must_use]
    pub fn new(cluster: ClusterId, brokers: Vec<Member>) -> Self {
        Self {
            cluster,
            brokers,
            connect_timeout: Duration::from_secs(2),
            attempt_timeout: Duration::from_millis(350),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(500),
        }
    }
}

/// One client of one cluster.
///
/// Invariants: an id in `owners` is an attempt whose answer matters to its owner; every command that returns a key is
/// followed by exactly one final event for it, unless the caller gives the key up first. A batch that had to be cut has
/// one for each part. `schedule` has an item for each entry of `calls`, `producers` and `consumers`.
#[derive(Debug)]
pub struct Session {
    pub(super) config: Config,
    pub(super) rng: ChaCha8Rng,
    pub(super) routing: Routing,
    pub(super) lineage: Option<Lineage>,
    pub(super) seen: Option<SeenUpTo>,
    /// Log time when a broker last told it, and when that was. Milliseconds.
    pub(super) log_time_ms: (u64, Time),
    pub(super) tokens: Tokens,
    pub(super) openings: BTreeMap<ProducerKey, Opening>,
    pub(super) producers: BTreeMap<ProducerKey, Producer>,
    pub(super) kept: Keeping,
    /// Boxed, because each removal moves its neighbours.
    pub(super) calls: BTreeMap<Call, Box<Asked>>,
    /// The calls that open a producer or seal its numbers.
    pub(super) calls_of_producers: BTreeSet<(ProducerKey, Call)>,
    pub(super) consumers: BTreeMap<SubscriptionKey, Consumer>,
    pub(super) owners: Owners,
    pub(super) schedule: Schedule,
    /// The turn of the last flush, and whether it was confirmed.
    pub(super) flushed_on: (u64, bool),
    /// The producers from this key on are the first to send when there is capacity again.
    pub(super) next_producer: u64,
    pub(super) last_id: u64,
    pub(super) last_key: u64,
    pub(super) wake: Time,
    /// When something last happened whose consequences were not looked for yet.
    touched: Option<Time>,
    pub(super) transmits: VecDeque<Transmit>,
    pub(super) events: VecDeque<Event>,
}

impl Session {
    /// A client that knows its brokers by configuration only. It asks for its first connection at once. Everything
    /// that looks like chance comes from `seed`.
    ///
    /// # Panics
    ///
    /// If the configuration names no broker.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: Time) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let backoff = Backoff { min: config.backoff_min, max: config.backoff_max };
        let lot = ChaCha8Rng::from_rng(&mut rng);
        let routing = Routing::new(&config.brokers, backoff, config.connect_timeout, lot);
        let mut session = Self {
            config,
            rng,
            routing,
            lineage: None,
            seen: None,
            log_time_ms: (0, now),
            tokens: Tokens::default(),
            openings: BTreeMap::new(),
            producers: BTreeMap::new(),
            kept: Keeping::default(),
            calls: BTreeMap::new(),
            calls_of_producers: BTreeSet::new(),
            consumers: BTreeMap::new(),
            owners: Owners::default(),
            schedule: Schedule::default(),
            flushed_on: (0, false),
            next_producer: 0,
            last_id: 0,
            last_key: 0,
            wake: now,
            touched: None,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        };
        session.touch(now);
        session
    }

    /// Takes the name of a producer, to write from its next number on, or from an earlier one: what is written already
    /// is compared and recognised. Ends with [`Event::Opened`] or [`Event::OpenFailed`].
    pub fn open_producer(
        &mut self,
        now: Time,
        name: &str,
        style: ProducerOptions,
        deadline: Time,
    ) -> ProducerKey {
        let key = ProducerKey(self.next_key());
        let instance = Instance(self.rng.random());
        self.begin_opening(now, key, Opening::new(name.to_owned(), instance, style), deadline);
        key
    }

    /// Begins a session that lives for `ttl` without a keep-alive. The client keeps it alive until its producer is
    /// closed. The producer has no name, and its numbers begin with 0 and mean nothing. Ends with [`Event::Opened`] or
    /// [`Event::OpenFailed`].
    pub fn open_session(
        &mut self,
        now: Time,
        ttl: Duration,
        style: ProducerOptions,
        deadline: Time,
    ) -> ProducerKey {
        let key = ProducerKey(self.next_key());
        let instance = Instance(self.rng.random());
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let style = ProducerOptions { from: None, numbers: Numbers::Own, ..style };
        self.begin_opening(now, key, Opening::session(instance, ttl_ms, style), deadline);
        key
    }

    fn begin_opening(&mut self, now: Time, key: ProducerKey, opening: Opening, deadline: Time) {
        self.ask(Asker::Opening(key), Whom::Leader, opening.request(), Attempts::new(deadline));
        self.openings.insert(key, opening);
        self.touch(now);
    }

    /// Gives a batch the producer's next numbers and sends it as soon as possible. Returns its first number, by which
    /// the events about it name it. The caller bounds how much waits.
    ///
    /// # Errors
    ///
    /// [`AppendRefused`]; the batch is gone then.
    pub fn append(
        &mut self,
        now: Time,
        producer: ProducerKey,
        batch: BatchBuilder,
        deadline: Time,
    ) -> Result<Sequence, AppendRefused> {
        if batch.is_empty() {
            return Err(AppendRefused::Empty);
        }
        let open = self.producers.get_mut(&producer).ok_or(AppendRefused::NotOpen)?;
        let first = open.append(now, self.last_key, batch, deadline)?;
        self.reschedule(now, producer.0);
        self.touch(now);
        Ok(first)
    }

    /// Gives a transaction the producer's next numbers and sends it as soon as possible, behind all that was handed
    /// over before. Returns its first number, by which the events about it name it.
    ///
    /// # Errors
    ///
    /// [`AppendRefused`]; the transaction is gone then.
    pub fn transact(
        &mut self,
        now: Time,
        producer: ProducerKey,
        transaction: Transaction,
        deadline: Time,
    ) -> Result<Sequence, AppendRefused> {
        let as_of = self.tokens_as_of(&transaction);
        let open = self.producers.get_mut(&producer).ok_or(AppendRefused::NotOpen)?;
        let first = open.transact(now, as_of, transaction, deadline)?;
        self.reschedule(now, producer.0);
        self.touch(now);
        Ok(first)
    }

    /// Carries out a transaction without a producer: once, through all retries. It must not append records. Needs one
    /// connection before. Ends as [`Session::call`].
    pub fn transact_once(&mut self, now: Time, transaction: Transaction, deadline: Time) -> Call {
        let (once, as_of) = (self.idempotency_key(now, deadline), self.tokens_as_of(&transaction));
        let call = self.call(now, transaction.once(once), deadline);
        self.calls.entry(call).and_modify(|asked| asked.tokens_as_of = as_of);
        call
    }

    /// The last key whose fencing tokens a transaction may get. It may have waited before it reached the session.
    fn tokens_as_of(&self, transaction: &Transaction) -> u64 {
        let before = transaction.newest_token.and_then(|newest| self.tokens.key_before_any_above(newest));
        before.unwrap_or(self.last_key)
    }

    /// A new key, with which a transaction can be repeated until its deadline.
    pub(super) fn idempotency_key(&mut self, now: Time, deadline: Time) -> IdempotencyKey {
        let (told_ms, told_at) = self.log_time_ms;
        // The clocks of a broker and of this machine need not be equally fast.
        let ahead = told_at.until(now) + now.until(deadline).min(DEADLINE_MAX) + ONCE_MARGIN;
        let until_ms = told_ms + u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
        IdempotencyKey { id: self.rng.random(), until_ms }
    }

    /// Gives a producer up, with whatever is in flight: no further event speaks of it.
    pub fn close_producer(&mut self, producer: ProducerKey) {
        self.openings.remove(&producer);
        self.schedule.remove(producer.0);
        self.forget_calls_of(producer);
        let open = self.producers.remove(&producer);
        self.forget(open.into_iter().flat_map(|open| open.ids()));
    }

    /// Asks something of the cluster, or has it do something. Ends with [`Event::Answered`], [`Event::CallFailed`]
    /// or, if it may change something, [`Event::CallUnknown`].
    pub fn call(&mut self, now: Time, request: impl Into<Request>, deadline: Time) -> Call {
        self.ask_of(now, Whom::Leader, request, deadline)
    }

    /// Asks somebody else than the leader, if it is a question: what changes something is for the leader alone. Ends as
    /// [`Session::call`].
    pub fn ask_of(&mut self, now: Time, whom: Whom, request: impl Into<Request>, deadline: Time) -> Call {
        self.touch(now);
        let request = request.into();
        let to = if request.changes() { Whom::Leader } else { whom };
        let call = self.ask(Asker::Caller, to, request, Attempts::new(deadline));
        if let Some(broker) = whom.broker().filter(|broker| !self.routing.knows(*broker)) {
            self.remove_call(call);
            self.events.push_back(Event::CallFailed { call, why: Failure::NoSuchBroker { broker } });
        }
        call
    }

    /// Sends these tokens with a call, too.
    pub fn lend(&mut self, call: Call, tokens: Vec<Token>) {
        if let Some(asked) = self.calls.get_mut(&call) {
            asked.tokens = tokens;
        }
    }

    /// Sends a fencing token with each write to one of these scopes that is handed over from now on. With no scopes,
    /// sends it with each write that a guard can cover. Does nothing if the session has the token already.
    ///
    /// # Errors
    ///
    /// [`Refusal::TooLarge`] if `scopes` is empty and the session has
    /// [`UNSCOPED_TOKENS_MAX`](crate::protocol::limits::UNSCOPED_TOKENS_MAX) such tokens already.
    pub fn carry(&mut self, token: Token, scopes: Vec<Scope>) -> Result<(), Refusal> {
        let key = self.next_key();
        self.tokens.insert(token, scopes, key)
    }

    /// The fencing tokens that may belong to a scope: those for this scope, and those without scopes.
    pub fn tokens(&self, scope: &Scope) -> impl Iterator<Item = Token> {
        self.tokens.candidates(scope)
    }

    /// Stops sending a token.
    pub fn put_down(&mut self, token: Token) {
        self.tokens.remove(token);
    }

    /// Follows the log from an offset on, for as long as it is not given up: [`Event::Records`], and at last perhaps
    /// [`Event::SubscriptionEnded`].
    pub fn subscribe(&mut self, now: Time, from: Offset) -> SubscriptionKey {
        self.select(now, from, Filter::default())
    }

    /// As [`Session::subscribe`], but batches are left out that have no record which the filter takes.
    pub fn select(&mut self, now: Time, from: Offset, filter: Filter) -> SubscriptionKey {
        self.follow(now, Consumer::filtered(from, filter))
    }

    /// Follows keys for as long as it is not given up: [`Event::Changes`], and at last perhaps
    /// [`Event::SubscriptionEnded`].
    pub fn watch(&mut self, now: Time, watch: Watch) -> SubscriptionKey {
        self.follow(now, Consumer::of_keys(watch))
    }

    fn follow(&mut self, now: Time, consumer: Consumer) -> SubscriptionKey {
        let key = SubscriptionKey(self.next_key());
        self.consumers.insert(key, consumer);
        self.schedule.insert(key.0, Lane::Subscriptions, Time::NEVER);
        self.touch(now);
        key
    }

    /// Gives a subscription up: no further event speaks of it.
    pub fn unsubscribe(&mut self, subscription: SubscriptionKey) {
        self.schedule.remove(subscription.0);
        let stream = self.consumers.remove(&subscription).and_then(|consumer| consumer.stream());
        if let Some((id, broker)) = stream {
            self.owners.remove(id);
            self.transmits.push_back(Transmit::Unsubscribe { broker, id });
        }
    }

    /// A connection that was asked for stands, and the broker answered the hello.
    pub fn handle_connected(&mut self, now: Time, broker: BrokerId, hello: &ServerHello) {
        if let Err(why) = self.check_hello(broker, hello) {
            self.transmits.push_back(Transmit::Disconnect { broker });
            self.events.push_back(Event::Rejected { broker, why });
            return self.handle_disconnected(now, broker);
        }
        if self.routing.connected(now, broker, &hello.members, hello.leader) {
            self.lineage = Some(hello.lineage);
            self.log_time_ms = (hello.log_time_ms, now);
            self.events.push_back(Event::Connected { broker });
        }
        self.touch(now);
    }

    fn check_hello(&self, broker: BrokerId, hello: &ServerHello) -> Result<(), Refusal> {
        if hello.version != VERSION {
            return Err(Refusal::Unsupported { what: Feature::Version(hello.version) });
        }
        if hello.cluster != self.config.cluster || hello.broker != broker {
            return Err(Refusal::Malformed { what: Field::Hello });
        }
        match self.lineage {
            Some(expected) if expected != hello.lineage => {
                Err(Refusal::OtherLineage { expected, found: hello.lineage })
            }
            _ => Ok(()),
        }
    }

    /// A connection is gone, or was not made.
    pub fn handle_disconnected(&mut self, now: Time, broker: BrokerId) {
        self.routing.disconnected(now, broker);
        self.lose(now, broker);
        self.touch(now);
    }

    /// Gives a connection up that the routing does not count on any more.
    pub(super) fn give_up(&mut self, now: Time, broker: BrokerId) {
        self.transmits.push_back(Transmit::Disconnect { broker });
        self.lose(now, broker);
    }

    /// Nothing that was sent to this broker will be answered any more.
    fn lose(&mut self, now: Time, broker: BrokerId) {
        // A broker that is down fails each attempt to connect. That must not cost a visit to every item.
        if !self.owners.remove_broker(broker) {
            return;
        }
        let mut news = News::default();
        self.producers.values_mut().for_each(|producer| producer.disconnected(broker, &mut news));
        self.calls.values_mut().for_each(|asked| asked.attempts.disconnected(broker));
        for consumer in self.consumers.values_mut() {
            if consumer.disconnected(broker) {
                let pause = self.routing.pause_of_many(consumer.attempts.pauses());
                consumer.attempts.pause(now, pause);
            }
        }
        self.publish(news);
        self.reschedule_all(now);
    }

    /// An answer, or a frame of a subscription: both carry the id of what was asked. Or what a broker says unasked.
    pub fn handle_response(&mut self, now: Time, broker: BrokerId, id: RequestId, response: Response) {
        // What is delivered may have lain here for long.
        if !matches!(response, Response::Delivery(_) | Response::Changes(_)) {
            self.routing.heard(broker);
        }
        if let Response::LeaderChanged(leads) = response {
            if self.routing.told(now, broker, leads) {
                self.give_up(now, leads.leader);
            }
            return self.touch(now);
        }
        if let Response::MembersChanged(members) = &response {
            self.routing.learn(members);
            return self.touch(now);
        }
        self.take_answer(now, broker, id, response);
    }

    /// A request cannot be sent, because every broker would refuse to read it.
    pub fn handle_unsendable(&mut self, now: Time, broker: BrokerId, id: RequestId, refusal: Refusal) {
        self.take_answer(now, broker, id, Response::Refused(refusal));
    }

    fn take_answer(&mut self, now: Time, broker: BrokerId, id: RequestId, response: Response) {
        let Some(owned) = self.owners.get(id).filter(|owned| owned.broker == broker) else {
            return;
        };
        self.answered(now, id, owned, response);
        self.touch(now);
    }

    /// The stream of a subscription ended without a word.
    pub fn handle_stream_closed(&mut self, now: Time, broker: BrokerId, id: RequestId) {
        let Some(owned) = self.owners.get(id).filter(|owned| owned.broker == broker) else {
            return;
        };
        if let Owner::Subscription(key) = owned.owner {
            self.subscription_closed(now, key, id);
            self.touch(now);
        }
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Time) {
        for broker in self.routing.overdue(now) {
            self.give_up(now, broker);
        }
        let mut news = News::default();
        let mut slow = Vec::new();
        let expired = self.schedule.expired(now);
        for &key in &expired {
            if let Some(producer) = self.producers.get_mut(&ProducerKey(key)) {
                slow.extend(producer.overdue(now, &mut news));
            }
            slow.extend(self.calls.get_mut(&Call(key)).and_then(|asked| asked.attempts.give_up(now)));
        }
        self.publish(news);
        slow.into_iter().for_each(|turn| self.routing.too_slow(now, turn));
        for key in expired {
            self.expire_call(now, Call(key));
            self.reschedule(now, key);
        }
        self.touch(now);
    }

    /// The next thing to do, if any. Requests to one broker are sent in this order.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        if let Some(now) = self.touched.take() {
            self.flush(now);
        }
        self.transmits.pop_front()
    }

    /// The next news, if any.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// When to call [`Session::handle_timeout`], at the latest. [`Time::NEVER`] if nothing is waited for. To be asked
    /// when [`Session::poll_transmit`] has nothing more; it is later then than the moment of the last call of any
    /// method.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        self.wake
    }

    /// The brokers of the cluster as far as they are known, in the order of their ids.
    pub fn brokers(&self) -> impl Iterator<Item = Member> {
        self.routing.members()
    }

    /// The broker that leads; none while that is not known, or there is no connection to it.
    #[must_use]
    pub fn leader(&self) -> Option<BrokerId> {
        self.routing.leader()
    }

    /// Which subscription a stream belongs to.
    #[must_use]
    pub fn subscription(&self, id: RequestId) -> Option<SubscriptionKey> {
        match self.owners.get(id)?.owner {
            Owner::Subscription(key) => Some(key),
            Owner::Call(_) | Owner::Batch(..) => None,
        }
    }

    /// Whether a producer has batches without an outcome.
    #[must_use]
    pub fn is_idle(&self, producer: ProducerKey) -> bool {
        self.producers.get(&producer).is_none_or(Producer::is_idle)
    }

    /// The first offset that a subscription has not been given yet.
    #[must_use]
    pub fn position(&self, subscription: SubscriptionKey) -> Option<Offset> {
        self.consumers.get(&subscription).map(Consumer::position)
    }

    pub(super) fn publish(&mut self, news: News) {
        self.events.extend(news.events);
        self.forget(news.forget);
    }

    pub(super) fn forget(&mut self, ids: impl IntoIterator<Item = RequestId>) {
        ids.into_iter().for_each(|id| self.owners.remove(id));
    }

    /// Something has happened. What follows is looked for once, when everything that happened was handed in.
    fn touch(&mut self, now: Time) {
        self.touched = Some(now);
    }

    pub(super) fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }
}
