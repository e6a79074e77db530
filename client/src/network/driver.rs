//! The task behind a client: owns the session and the connections, and moves bytes, time and news between them.
//!
//! ```text
//!   handles ── commands ──►          ── transmits ──► connections
//!                           Session
//!   callers ◄── events ────          ◄──── news ───── connections
//! ```
//!
//! It decides nothing; the [`Session`] does. Each round takes all that has come, then carries out all that the session
//! wants, then sleeps until the next thing comes or the session's alarm.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::AbortHandle,
    time::{Instant, Sleep, sleep_until, timeout},
};

use crate::{config::Config, core::{self, Call, Event, Failure, OpenFailure, ProducerKey, Session, SubscriptionKey, Time, Transmit}, error::{CallError, OpenError}, health::Health, locks::stopwatch::Stopwatch, network::{command::{Command, Delivered, Follower, Identity, Opened, Released, Reply, Told}, connection::{ConnectionEvent, Dial, FRAMES_MAX, Follow, Lines, Network}, trouble::LinkError}, protocol::{self, BrokerId, ClientHello, Context, Request, RequestId, Response, StreamKind, VERSION, frame::encode_request}, records::{pipeline::{Limits, Pipeline}, receipt::Receipt}, stats::Stats};
use sequor_transport::transport::IDLE_TIMEOUT;

/// ConnectionEvent that wait for the driver. At the limit connections are not read. Count.
const NEWS_MAX: usize = 4096;
/// Things taken in one round, of each kind. Count.
const ROUND_MAX: usize = 256;
/// How long a closing client waits for its last datagrams to leave. They tell the brokers that it closes. They leave
/// when the tasks of the connections run next. Each command waits for that, so it has to be short.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(1);
/// After so long without a leader, the client warns.
const WARN_AFTER: Duration = Duration::from_secs(1);

/// Since when the client knows no leader, and whether it has logged a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    None,
    Since(Time),
    Told,
}

/// A connection, or the attempt at one. To drop it ends it.
#[derive(Debug)]
struct Link {
    number: u64,
    address: String,
    lines: Option<Lines>,
    task: AbortHandle,
    streams: BTreeMap<RequestId, AbortHandle>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.streams.values().for_each(AbortHandle::abort);
        if let Some(lines) = &self.lines {
            lines.close();
        }
        self.task.abort();
    }
}

#[derive(Debug)]
struct Tailing {
    places: Arc<Semaphore>,
    follower: Follower,
}

/// Begins the task of a client.
pub(crate) fn start(
    config: &Config,
    network: Network,
    commands: mpsc::Receiver<Command>,
    released: mpsc::UnboundedReceiver<Released>,
    health: watch::Sender<Health>,
) {
    let start = Instant::now();
    let settings = core::Config::new(config.cluster, config.brokers.clone());
    let (news_out, news) = mpsc::channel(NEWS_MAX);
    let driver = Driver {
        session: Session::new(settings, config.seed(), Time(0)),
        config: config.clone(),
        start,
        awake: Stopwatch::start(config),
        network: Arc::new(network),
        hello: ClientHello {
            version_min: VERSION,
            version_max: VERSION,
            cluster: config.cluster,
            lineage: None,
            software: concat!("sequor-client ", env!("CARGO_PKG_VERSION")).into(),
            impersonates: config.impersonates.clone(),
        },
        links: BTreeMap::new(),
        last_link: 0,
        news_out,
        health,
        opening: BTreeMap::new(),
        pipelines: BTreeMap::new(),
        active: BTreeSet::new(),
        calls: BTreeMap::new(),
        tails: BTreeMap::new(),
        closing: None,
        outage: Outage::Since(Time(0)),
        stats: Stats::default(),
    };
    config.spawn(driver.run(commands, released, news));
}

/// Invariants: `links` has an entry for each broker that the session believes connecting or connected; each entry of
/// `opening`, `calls` and `tails` stands for a key whose last event has not come yet.
struct Driver {
    session: Session,
    config: Config,
    start: Instant,
    /// Started when the driver has last noticed that the machine had slept.
    awake: Stopwatch,
    network: Arc<Network>,
    hello: ClientHello,
    links: BTreeMap<BrokerId, Link>,
    last_link: u64,
    news_out: mpsc::Sender<ConnectionEvent>,
    health: watch::Sender<Health>,
    opening: BTreeMap<ProducerKey, (Limits, Reply<Opened>)>,
    pipelines: BTreeMap<ProducerKey, Pipeline>,
    /// The pipelines that have changed since the last round, or gather records. A round skips all others.
    active: BTreeSet<ProducerKey>,
    calls: BTreeMap<Call, Reply<Result<Response, CallError>>>,
    tails: BTreeMap<SubscriptionKey, Tailing>,
    closing: Option<Reply<()>>,
    outage: Outage,
    stats: Stats,
}

impl Driver {
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        mut released: mpsc::UnboundedReceiver<Released>,
        mut news: mpsc::Receiver<ConnectionEvent>,
    ) {
        let mut alarm = pin!(sleep_until(self.start));
        let mut orphaned = false;
        while self.closing.is_none() && !(orphaned && self.pipelines.is_empty()) {
            self.settle();
            self.set(alarm.as_mut());
            // In this order, and not by chance: a simulated client does the same from the same seed. Nothing starves,
            // because each kind is taken again below.
            tokio::select! {
                biased;
                Some(news) = news.recv() => self.hear(news),
                command = commands.recv(), if !orphaned => match command {
                    Some(command) => self.obey(command),
                    None => orphaned = true,
                },
                Some(released) = released.recv() => self.release(&released),
                () = &mut alarm => {}
            }
            (1..ROUND_MAX).map_while(|_| news.try_recv().ok()).for_each(|news| self.hear(news));
            (1..ROUND_MAX).map_while(|_| commands.try_recv().ok()).for_each(|command| self.obey(command));
            (1..ROUND_MAX).map_while(|_| released.try_recv().ok()).for_each(|gone| self.release(&gone));
            let now = self.now();
            if self.session.next_timeout() <= now {
                self.session.handle_timeout(now);
            }
        }
        self.close().await;
    }

    fn now(&self) -> Time {
        Time(0).after(self.start.elapsed())
    }

    fn time(&self, at: Instant) -> Time {
        Time(0).after(at.saturating_duration_since(self.start))
    }

    fn set(&self, alarm: Pin<&mut Sleep>) {
        // An hour is as good as never: the alarm is set anew in each round.
        let at = self.session.next_timeout().min(self.now().after(Duration::from_secs(3600)));
        let at = if let Outage::Since(since) = self.outage { at.min(since.after(WARN_AFTER)) } else { at };
        let at = self.start + Duration::from_micros(at.0);
        if alarm.deadline() != at || alarm.is_elapsed() {
            alarm.reset(at);
        }
    }

    async fn close(mut self) {
        self.links.clear();
        for endpoint in self.network.endpoints() {
            // By itself it would wait until no late datagram can come any more.
            let _silence = timeout(FAREWELL_TIMEOUT, endpoint.wait_idle()).await;
        }
        if let Some(reply) = self.closing.take() {
            let _gone = reply.send(());
        }
    }

    fn obey(&mut self, command: Command) {
        let now = self.now();
        match command {
            Command::Open { identity, style, deadline, limits, reply } => {
                let deadline = self.time(deadline);
                let key = match identity {
                    Identity::Name(name) => self.session.open_producer(now, &name, style, deadline),
                    Identity::Session(ttl) => self.session.open_session(now, ttl, style, deadline),
                };
                self.opening.insert(key, (limits, reply));
            }
            Command::Write { producer, content, deadline, caller } => {
                let deadline = self.time(deadline);
                if let Some(pipeline) = self.pipelines.get_mut(&producer) {
                    pipeline.take(&mut self.session, now, content, deadline, caller);
                    self.active.insert(producer);
                }
            }
            Command::Flush { producer, reply } => {
                if let Some(pipeline) = self.pipelines.get_mut(&producer) {
                    pipeline.flush(&mut self.session, now, reply);
                    self.active.insert(producer);
                }
            }
            Command::Lost { producer, reply } => {
                if let Some(pipeline) = self.pipelines.get_mut(&producer) {
                    let _gone = reply.send(pipeline.callers.take_lost());
                }
            }
            Command::Call { request, whom, tokens, deadline, reply } => {
                let call = self.session.ask_of(now, whom, request, self.time(deadline));
                self.session.lend(call, tokens);
                self.calls.insert(call, reply);
            }
            Command::Once { transaction, deadline, reply } => {
                self.forget_links_after_sleep();
                let call = self.session.transact_once(now, transaction, self.time(deadline));
                self.calls.insert(call, reply);
            }
            Command::Tail { from, filter, places, follower, reply } => {
                let key = self.session.select(now, from, filter);
                self.tail(key, Tailing { places, follower }, reply);
            }
            Command::Watch { watch, places, follower, reply } => {
                let key = self.session.watch(now, watch);
                self.tail(key, Tailing { places, follower }, reply);
            }
            Command::Carry { token, scopes, reply } => {
                // It is for what comes after it.
                self.for_each_active(|pipeline, session| pipeline.send_gathered(session, now));
                let _gone = reply.send(self.session.carry(token, scopes));
            }
            Command::Carried { scope, reply } => _ = reply.send(self.session.tokens(&scope).collect()),
            Command::Brokers(reply) => _ = reply.send(self.session.brokers().collect()),
            Command::Close(reply) => self.closing = Some(reply),
        }
    }

    fn tail(&mut self, key: SubscriptionKey, tailing: Tailing, reply: Reply<SubscriptionKey>) {
        self.tails.insert(key, tailing);
        if reply.send(key).is_err() {
            self.release(&Released::Tail(key));
        }
    }

    fn release(&mut self, released: &Released) {
        match released {
            Released::Producer(key) => {
                let now = self.now();
                if let Some(pipeline) = self.pipelines.get_mut(key) {
                    pipeline.release(&mut self.session, now);
                    self.active.insert(*key);
                }
            }
            Released::Tail(key) => {
                self.session.unsubscribe(*key);
                self.tails.remove(key);
            }
            Released::Token(token) => self.session.put_down(*token),
        }
    }

    /// Takes news of a connection, unless it was given up meanwhile.
    fn hear(&mut self, news: ConnectionEvent) {
        let now = self.now();
        match news {
            ConnectionEvent::Connected { broker, link, hello, lines } => {
                let Some(link) = self.link(broker, link) else { return };
                link.lines = Some(lines);
                self.session.handle_connected(now, broker, &hello);
            }
            ConnectionEvent::Response { broker, link, id, response, mut place } => {
                if self.link(broker, link).is_some() {
                    self.stats.refusals += u64::from(matches!(response, Response::Refused(_)));
                    self.health.send_if_modified(|health| health.heard(&response));
                    self.session.handle_response(now, broker, id, response);
                    self.announce(&mut place);
                }
            }
            ConnectionEvent::StreamClosed { broker, link, id } => {
                let Some(link) = self.link(broker, link) else { return };
                link.streams.remove(&id);
                self.session.handle_stream_closed(now, broker, id);
            }
            ConnectionEvent::Lost { broker, link, why } => {
                if self.link(broker, link).is_some() {
                    tracing::debug!(%broker, error = &why as &dyn std::error::Error, "connection lost");
                    self.lose(broker, why);
                }
            }
        }
    }

    fn link(&mut self, broker: BrokerId, number: u64) -> Option<&mut Link> {
        self.links.get_mut(&broker).filter(|link| link.number == number)
    }

    fn lose(&mut self, broker: BrokerId, why: LinkError) {
        self.links.remove(&broker);
        self.note(broker, why);
        self.session.handle_disconnected(self.now(), broker);
    }

    /// The brokers have given up the connections of a machine that has slept. QUIC does not know it, because its clock
    /// has slept, too. A write that is sent there would have an unknown outcome.
    fn forget_links_after_sleep(&mut self) {
        if self.awake.slept() > IDLE_TIMEOUT {
            self.awake = Stopwatch::start(&self.config);
            let brokers: Vec<_> = self.links.keys().copied().collect();
            brokers.into_iter().for_each(|broker| self.lose(broker, LinkError::Ended));
        }
    }

    fn note(&mut self, broker: BrokerId, why: LinkError) {
        self.health.send_modify(|health| _ = health.troubles.insert(broker, Arc::new(why)));
    }

    /// Carries out what the session wants, until it wants nothing more.
    fn settle(&mut self) {
        loop {
            self.announce(&mut None);
            let now = self.now();
            self.for_each_active(|pipeline, session| pipeline.pump(session, now));
            let mut done = true;
            while let Some(transmit) = self.session.poll_transmit() {
                self.carry_out(transmit);
                done = false;
            }
            if done {
                break;
            }
        }
        let leader = self.session.leader();
        self.follow_outage(leader);
        self.health.send_if_modified(|health| {
            health.stats = self.stats;
            health.led_by(leader)
        });
        self.active.retain(|key| {
            if self.pipelines.get(key).is_some_and(Pipeline::is_over) {
                self.pipelines.remove(key);
                self.session.close_producer(*key);
            }
            self.pipelines.get(key).is_some_and(Pipeline::is_gathering)
        });
    }

    fn for_each_active(&mut self, mut visit: impl FnMut(&mut Pipeline, &mut Session)) {
        for key in &self.active {
            if let Some(pipeline) = self.pipelines.get_mut(key) {
                visit(pipeline, &mut self.session);
            }
        }
    }

    /// Warns once of each time without a leader that lasts.
    fn follow_outage(&mut self, leader: Option<BrokerId>) {
        let now = self.now();
        self.outage = match (self.outage, leader) {
            (outage, Some(leader)) => {
                if outage == Outage::Told {
                    tracing::info!(target: "sequor_client::outage", %leader, "the cluster is back");
                }
                Outage::None
            }
            (Outage::None, None) => Outage::Since(now),
            (Outage::Since(since), None) if now >= since.after(WARN_AFTER) => {
                let cause = self.health.borrow().trouble().map(|trouble| trouble.to_string());
                tracing::warn!(target: "sequor_client::outage", cause, "no broker that leads can be reached");
                self.stats.outages += 1;
                Outage::Told
            }
            (outage, None) => outage,
        };
    }

    fn carry_out(&mut self, transmit: Transmit) {
        match transmit {
            Transmit::Connect { broker, address } => self.connect(broker, address),
            Transmit::Disconnect { broker } => {
                // A try that took too long, or a connection that is of no use.
                let silent = self.links.remove(&broker).filter(|link| link.lines.is_none());
                if let Some(link) = silent {
                    self.note(broker, LinkError::Silent { address: link.address.clone() });
                }
            }
            Transmit::Request { broker, id, context, request } => self.send(broker, id, &context, &request),
            Transmit::Subscribe { broker, id, context, request } => {
                self.follow(broker, id, &context, &request);
            }
            Transmit::Unsubscribe { broker, id } => {
                let stream = self.links.get_mut(&broker).and_then(|link| link.streams.remove(&id));
                stream.into_iter().for_each(|stream| stream.abort());
            }
        }
    }

    fn connect(&mut self, broker: BrokerId, address: String) {
        self.last_link += 1;
        let number = self.last_link;
        let (network, hello, news) = (Arc::clone(&self.network), self.hello.clone(), self.news_out.clone());
        let dial = Dial { broker, link: number, address: address.clone(), network, hello, news };
        let task = self.config.spawn(dial.run()).abort_handle();
        self.links.insert(broker, Link { number, address, lines: None, task, streams: BTreeMap::new() });
    }

    fn send(&mut self, broker: BrokerId, id: RequestId, context: &Context, request: &Request) {
        let now = self.now();
        let frame = match encode_request(id, context, request) {
            Ok(frame) => frame,
            // What a broker would refuse to read is refused here.
            Err(refusal) => {
                return self.session.handle_unsendable(now, broker, id, refusal);
            }
        };
        let Some(lines) = self.links.get(&broker).and_then(|link| link.lines.as_ref()) else { return };
        self.stats.requests += 1;
        self.stats.request_bytes += frame.len() as u64;
        let is_urgent = request.stream() == StreamKind::Control;
        if !lines.send(frame, is_urgent) {
            tracing::debug!(%broker, "{FRAMES_MAX} frames wait for a connection, or it is just over");
            self.lose(broker, LinkError::Ended);
        }
    }

    fn follow(&mut self, broker: BrokerId, id: RequestId, context: &Context, subscribe: &Request) {
        let frame = match encode_request(id, context, subscribe) {
            Ok(frame) => frame,
            Err(refusal) => {
                return self.session.handle_unsendable(self.now(), broker, id, refusal);
            }
        };
        let tailing = self.session.subscription(id).and_then(|key| self.tails.get(&key));
        let Some(places) = tailing.map(|tailing| Arc::clone(&tailing.places)) else { return };
        let Some(link) = self.links.get_mut(&broker) else { return };
        let Some(lines) = &link.lines else { return };
        let (source, news) = (lines.source(), self.news_out.clone());
        let follow = Follow { broker, link: link.number, id, subscribe: frame, source, places, news };
        link.streams.insert(id, self.config.spawn(follow.run()).abort_handle());
    }

    /// Hands events to whom they concern. A delivery takes its place along.
    fn announce(&mut self, place: &mut Option<OwnedSemaphorePermit>) {
        while let Some(event) = self.session.poll_event() {
            self.tell(event, place);
        }
    }

    fn tell(&mut self, event: Event, place: &mut Option<OwnedSemaphorePermit>) {
        let trouble = || self.health.borrow().trouble();
        match event {
            Event::Connected { broker } => {
                tracing::debug!(%broker, "connected");
                self.stats.connections += 1;
                self.health.send_modify(|health| {
                    health.connected = true;
                    health.troubles.remove(&broker);
                });
            }
            Event::Rejected { broker, why } => {
                tracing::warn!(%broker, error = &why as &dyn std::error::Error, "this broker is of no use");
                self.note(broker, LinkError::Hello(why));
            }
            Event::Opened { producer, state } => self.opened(producer, state),
            Event::OpenFailed { producer, why } => self.not_opened(producer, why),
            Event::Accepted { producer, first, place } => {
                if let Some(pipeline) = self.pipelines.get_mut(&producer) {
                    pipeline.callers.accepted(&Receipt { provisional: true, ..Receipt::of(first, place) });
                }
            }
            Event::Concluded { producer, first, count, fate } => {
                if let core::Fate::Written(written) = &fate {
                    self.stats.records_written += u64::from(written.count);
                }
                if let Some(pipeline) = self.pipelines.get_mut(&producer) {
                    pipeline.callers.concluded(first, count, fate, trouble);
                    self.active.insert(producer);
                }
            }
            Event::Records { subscription, batches, names, next, end } => {
                if let Some(Tailing { follower: Follower::Log(tail), .. }) = self.tails.get(&subscription) {
                    let delivered = Delivered { batches, names, next, end, place: place.take() };
                    // A tail that was just dropped is released in a later round.
                    let _gone = tail.send(Ok(delivered));
                }
            }
            Event::Changes { subscription, changes } => {
                if let Some(Tailing { follower: Follower::Keys(watcher), .. }) = self.tails.get(&subscription)
                {
                    let _gone = watcher.send(Ok(Told { changes, place: place.take() }));
                }
            }
            Event::SubscriptionEnded { subscription, why } => {
                match self.tails.remove(&subscription).map(|tailing| tailing.follower) {
                    Some(Follower::Log(tail)) => _ = tail.send(Err(why.into())),
                    Some(Follower::Keys(watcher)) => _ = watcher.send(Err(why.into())),
                    None => {}
                }
            }
            Event::Answered { call, response } => self.answer(call, Ok(response)),
            Event::CallUnknown { call, last } => {
                self.answer(call, Err(CallError::Unknown { last, source: trouble() }));
            }
            Event::CallFailed { call, why } => self.answer(call, Err(self.why(why))),
        }
    }

    fn opened(&mut self, producer: ProducerKey, state: protocol::Producer) {
        let Some((limits, reply)) = self.opening.remove(&producer) else { return };
        let (mut pipeline, now) = (Pipeline::new(producer, limits), self.now());
        if reply.send(Ok((producer, state))).is_err() {
            pipeline.release(&mut self.session, now);
        }
        self.pipelines.insert(producer, pipeline);
        self.active.insert(producer);
    }

    fn not_opened(&mut self, producer: ProducerKey, why: OpenFailure) {
        let Some((_, reply)) = self.opening.remove(&producer) else { return };
        let _gone = reply.send(Err(match why {
            OpenFailure::DeadlinePassed { last } => {
                OpenError::Unanswered { last, source: self.health.borrow().trouble() }
            }
            why => OpenError::Failed(why),
        }));
    }

    fn answer(&mut self, call: Call, answer: Result<Response, CallError>) {
        if let Some(reply) = self.calls.remove(&call) {
            // A caller that is gone does not want to know.
            let _gone = reply.send(answer);
        }
    }

    fn why(&self, failure: Failure) -> CallError {
        match failure {
            Failure::Refused(refusal) => CallError::Refused(refusal),
            Failure::NoSuchBroker { broker } => CallError::NoSuchBroker { broker },
            Failure::DeadlinePassed { last } => {
                CallError::Unanswered { last, source: self.health.borrow().trouble() }
            }
            Failure::Abandoned => CallError::Unanswered { last: None, source: None },
        }
    }
}
