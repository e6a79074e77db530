//! The driver: the loop that runs the core. It waits for an event, hands it to the core, lets the core make
//! one pass, and carries out the results.
//!
//! ```text
//!   sessions, inboxes ──bell──┐
//!   syncer: a ticket is done ─┤
//!   filler: a spare, or none ─┼─► feed ─► pass ─► ticket ──► syncer
//!   reader: it is in memory ──┤
//!   courier: a piece is read ─┤
//!   the next tick is due ─────┤                   messages ► peer links
//!   told to stop ─────────────┘                   answers ─► exchanges ─► one write per stream
//!                                                 deliveries ► subscriptions
//! ```
//!
//! There is no timer between an event and its pass, and there is not one pass per event. One pass handles
//! everything that has gathered since the last one. So under load each pass handles many requests, and at
//! rest each request has its own pass.
//!
//! A reader of old records always has more to read, and does not wait for any socket if its filter leaves them out. So
//! readers get the thread in slices. After a slice the runtime looks at the sockets, and what has come there goes first.

use std::{
    collections::BTreeSet,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use sequor_transport::close::Close;
use sequor_protocol::{BrokerId, Clock, Offset, Response, Status};
use sequor_wal::{Done, Prepared, ReadError, SpareOrder, Ticket};
use tokio::{task::yield_now, time::sleep_until};

use super::{ServeError, broker::Broker, causes::with_causes, storage::{checkpoints::{Checkpoints, Schedule}, scrubs::Scrubs}, monitor::{commits::Commits, Monitor, board::Seen, spread::Spread}, host::Host, limits::{DELIVERED_PER_PASS_BYTES_MAX, DELIVERY_BYTES, DELIVERY_SLICE, ELECTIONS_PER_HAND_OVER, LAST_SYNC_TIMEOUT, SERVING_PER_PASS_MAX, STALL_TOLD_AFTER}, peers::Peers, worker::Worker};
use crate::core::{CopyJob, Core, Halt, PanicReport, Reading, Reply, Surroundings};

/// The `tracing` target of this module's log lines.
pub(super) const LOG_TARGET: &str = module_path!();

/// The phase of a broker between serving and stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The broker serves.
    Serving,
    /// The broker was told to stop, and waits for another broker to lead.
    HandingOver {
        /// When the broker stops waiting.
        until: Instant,
    },
    /// The broker waits for its disk, and until its last answers are written.
    Draining {
        /// When the broker stops waiting.
        until: Instant,
    },
}

/// Runs one broker.
#[derive(Debug)]
pub(super) struct Driver<'a> {
    broker: Rc<Broker>,
    peers: Rc<Peers>,
    host: Rc<dyn Host>,
    syncer: Worker<Ticket>,
    filler: Worker<SpareOrder>,
    reader: Worker<Reading>,
    courier: Worker<CopyJob>,
    checkpoints: Checkpoints,
    scrubs: Scrubs,
    monitor: &'a mut Monitor,
    /// When the sync in progress began.
    syncing: Option<Instant>,
    /// How long syncs took.
    syncs: Spread,
    commits: Commits,
    /// The last pass left some work undone.
    has_more: bool,
    /// The time that readers and watchers have taken since the runtime has last looked at the sockets.
    delivering: Duration,
    /// When the last slice of readers and watchers ended.
    delivered: Instant,
    /// The term and the leader that this process has last logged.
    told: (u64, Option<BrokerId>),
    /// When the disk began to hang, and whether this process has logged it.
    stall: Option<(Instant, bool)>,
    /// Whether this process has logged that elections wait for the disk.
    told_of_pace: bool,
    /// Whether this process has logged that its clock is wrong.
    told_of_clock: bool,
    /// The first offset that clients can read, as this process has logged it.
    first: Offset,
    phase: Phase,
}

impl<'a> Driver<'a> {
    /// A driver that starts its own worker threads.
    pub(super) fn new(
        broker: Rc<Broker>,
        peers: Rc<Peers>,
        host: Rc<dyn Host>,
        checkpoints: Schedule,
        monitor: &'a mut Monitor,
        scrub_every: Duration,
    ) -> std::io::Result<Self> {
        let ends = host.disk_failure();
        let scrubs = Scrubs::start(scrub_every, ends)?;
        let first = broker.core().first_offset();
        Ok(Self {
            broker,
            peers,
            host,
            syncer: Worker::start(ends)?,
            filler: Worker::start(ends)?,
            reader: Worker::start(ends)?,
            courier: Worker::start(ends)?,
            checkpoints: Checkpoints::start(checkpoints, ends)?,
            scrubs,
            monitor,
            syncing: None,
            syncs: Spread::default(),
            commits: Commits::default(),
            has_more: false,
            delivering: Duration::ZERO,
            delivered: Instant::now(),
            told: (0, None),
            stall: None,
            told_of_pace: false,
            told_of_clock: false,
            first,
            phase: Phase::Serving,
        })
    }

    /// Runs until `stop` completes, leadership is handed over, and everything is written and synced.
    ///
    /// # Errors
    ///
    /// [`ServeError::Halted`], [`ServeError::Panicked`], or [`ServeError::Disk`] if an error of the disk does
    /// not end the whole process.
    pub(super) async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        let mut stop = pin!(stop);
        let mut due = self.pass(true)?;
        let mut tick = pin!(sleep_until(due.into()));
        while !self.is_done() {
            if self.delivering >= DELIVERY_SLICE {
                self.let_others_go_first().await?;
            }
            tokio::select! {
                biased;
                () = self.broker.rung() => {}
                done = self.syncer.report() => self.handle_synced(done?),
                spare = self.filler.report() => self.handle_spare(spare?),
                read = self.reader.report() => self.broker.core().handle_read(&read?),
                returned = self.courier.report() => self.broker.core().handle_copy_job(self.broker.now(), returned?),
                () = &mut tick => {}
                () = &mut stop, if self.phase == Phase::Serving => self.begin_to_stop(),
                () = yield_now(), if self.has_more => {}
            }
            let next = self.pass(true)?;
            if next != due {
                due = next;
                tick.as_mut().reset(due.into());
            }
        }
        self.say_farewell().await;
        Ok(())
    }

    /// Serves everybody else before readers get their next slice. A task that yields goes on when the runtime has run
    /// the other tasks, and has looked at its sockets and timers.
    async fn let_others_go_first(&mut self) -> Result<(), ServeError> {
        self.delivering = Duration::ZERO;
        // The sockets are looked at, and then the tasks run that read them.
        yield_now().await;
        yield_now().await;
        self.pass(false)?;
        // What the pass has to say is sent.
        yield_now().await;
        Ok(())
    }

    /// Hands the gathered events to the core, runs one pass, and carries out the results. Returns when the
    /// next tick is due.
    fn pass(&mut self, delivers: bool) -> Result<Instant, ServeError> {
        while let Some(done) = self.syncer.try_report() {
            self.handle_synced(done?);
        }
        while let Some(spare) = self.filler.try_report() {
            self.handle_spare(spare?);
        }
        while let Some(read) = self.reader.try_report() {
            self.broker.core().handle_read(&read?);
        }
        let broker = Rc::clone(&self.broker);
        let mut core = broker.core();
        let now = broker.now();
        core.handle_tick(now);
        core.handle_traffic(broker.network().socket.traffic());
        core.pass_with(now, wall_ms(), &|stream| broker.has_room(stream));
        check(&broker, &core).map_err(|error| match error {
            ServeError::Damaged(mut damages) => {
                let found = self.scrubs.take_found().into_iter();
                damages.extend(found.filter(|damage| damage.file != damages[0].file).collect::<Vec<_>>());
                ServeError::Damaged(damages)
            }
            error => error,
        })?;
        self.carry_out(&mut core);
        self.peers.follow(Arc::clone(core.state().members()));
        let has_served_all = self.answer(&mut core) & (delivers && self.deliver(&mut core));
        self.order_reads(&mut core);
        self.go_on_stopping(&mut core);
        broker.passes().end(Duration::from_micros(core.heartbeat_us()));
        // If the log cannot be read, the core first tells its readers; only then does this broker stop.
        self.has_more = core.wants_pass() || !has_served_all || core.halted().is_some();
        Ok(broker.instant(core.next_alarm()))
    }

    /// Serves the disk first, because it takes longest. Then come the peers, which also have disks. The waiting
    /// clients come after that.
    fn carry_out(&mut self, core: &mut Core) {
        self.order_sync(core);
        let mut lost = BTreeSet::new();
        while let Some((peer, message)) = core.poll_peer() {
            if !self.peers.send(peer, &message) {
                lost.insert(peer);
            }
        }
        for peer in lost {
            core.handle_peer_lost(peer);
        }
        if let Some(leads) = core.poll_leads() {
            self.broker.announce(&Response::LeaderChanged(leads));
        }
        if let Some(members) = core.poll_members() {
            self.broker.announce(&Response::MembersChanged(members));
        }
        let status = core.status();
        self.commits.look(&status);
        self.tell_of_leadership(&status, core.is_stalled());
        self.tell_of_stall(core);
        self.tell_of_pace(core);
        self.tell_of_clock(core);
        self.tell_of_trims(core);
        self.host.observe(&status, core.readiness());
        if self.monitor.is_due() {
            self.tell_monitor(core, status);
        }
        while let Some(order) = core.poll_spare(self.broker.now()) {
            self.filler.give(order);
        }
        while let Some(copy_job) = core.poll_copy_job() {
            self.courier.give(copy_job);
        }
        self.checkpoints.look(core);
        while let Some(PanicReport { operation, lease, panic }) = core.poll_panic() {
            let lease = lease.map(|lease| lease.0);
            tracing::error!(operation, lease, error = %panic, "an operation has failed, and has changed nothing");
        }
        self.scrubs.look(core, &mut self.checkpoints);
    }

    fn order_sync(&mut self, core: &mut Core) {
        if let Some(ticket) = core.poll_ticket(self.broker.now()) {
            self.syncing = Some(Instant::now());
            self.syncer.give(ticket);
        }
    }

    fn tell_monitor(&mut self, core: &mut Core, status: Status) {
        let broker = &self.broker;
        let credentials = broker.network().credentials();
        let callers = broker.callers();
        let (room, memory) = self.monitor.machine();
        core.handle_surroundings(Surroundings {
            room,
            certificates: credentials.certificates(),
            callers: callers.clone(),
            memory,
            syncs: self.syncs.timed(),
            commits: self.commits.times.timed(),
            checkpoint_error: self.checkpoints.error.clone(),
        });
        self.monitor.tell(Seen {
            at: Instant::now(),
            cluster: core.hello().cluster,
            status,
            readiness: core.readiness(),
            first: core.first_offset(),
            clock: core.clock(),
            panics: core.panics(),
            is_checkpoint_failing: self.checkpoints.error.is_some(),
            state: core.state_now(),
            is_behind: false,
            callers,
            turned_away: broker.door().totals(),
            peers: self.peers.connected_to(),
            certificates: credentials.certificates(),
            client_certificates: broker.client_certificates(),
            syncs: self.syncs,
            passes: broker.passes().spread(),
            answers: broker.answer_times(),
        });
    }

    /// Answers the clients that have room for an answer. `false` if there may be more.
    fn answer(&self, core: &mut Core) -> bool {
        let begin = Instant::now();
        while let Some(reply) = core.poll_reply_with(|stream| self.broker.has_room(stream)) {
            self.hand_out(core, reply);
            if begin.elapsed() >= SERVING_PER_PASS_MAX {
                return false;
            }
        }
        true
    }

    /// Sends the next pieces to the readers of the log and to watchers. `false` if there may be more. They get as much
    /// time as everything else has had since their last slice, so they keep up with any number of writers.
    fn deliver(&mut self, core: &mut Core) -> bool {
        let (begin, mut bytes) = (Instant::now(), 0);
        let slice = (begin - self.delivered).clamp(DELIVERY_SLICE, SERVING_PER_PASS_MAX);
        let delivering = self.delivering;
        while let Some(delivery) = core.poll_delivery(DELIVERY_BYTES) {
            bytes += content_bytes(&delivery.response);
            self.hand_out(core, delivery);
            self.delivered = Instant::now();
            let took = self.delivered - begin;
            self.delivering = delivering + took;
            if bytes >= DELIVERED_PER_PASS_BYTES_MAX || took >= slice {
                return false;
            }
        }
        true
    }

    /// Has read from the disk what answers and deliveries lacked.
    fn order_reads(&self, core: &mut Core) {
        while let Some(reading) = core.poll_reading() {
            self.reader.give(reading);
        }
    }

    fn hand_out(&self, core: &mut Core, reply: Reply) {
        let stream = reply.caller.stream;
        if !self.broker.hand_out(reply) {
            core.handle_left(stream);
        }
    }

    /// Logs one line for each change of leader: operators look for this first.
    fn tell_of_leadership(&mut self, status: &Status, is_stalled: bool) {
        let now = (status.term, status.leader);
        if now == self.told {
            return;
        }
        if is_stalled && self.told.1 == Some(status.id) {
            tracing::warn!("this broker gives up leading, because its disk hangs or is full");
        }
        self.told = now;
        match status.leader {
            Some(leader) if leader == status.id => tracing::info!(term = status.term, "this broker leads"),
            Some(leader) => tracing::info!(term = status.term, %leader, "another broker leads"),
            None => tracing::info!(term = status.term, "no broker leads"),
        }
    }

    /// Logs what a hanging disk means for this broker, and when the disk works again. Short stalls are not
    /// logged.
    fn tell_of_stall(&mut self, core: &Core) {
        // If the disk is full, the broker has already logged that.
        let hangs = core.is_stalled() && core.lacking().is_none();
        match self.stall {
            None if hangs => self.stall = Some((Instant::now(), false)),
            Some((since, false)) if hangs && since.elapsed() >= STALL_TOLD_AFTER => {
                if core.leads() {
                    tracing::warn!(
                        "the disk hangs: this broker leads, and refuses writes until its disk answers"
                    );
                } else {
                    tracing::warn!("the disk hangs: this broker stores nothing more until its disk answers");
                }
                self.stall = Some((since, true));
            }
            Some((since, told)) if !hangs => {
                if told {
                    tracing::warn!(seconds = since.elapsed().as_secs(), "the disk answers again");
                }
                self.stall = None;
            }
            _ => {}
        }
    }

    /// Logs one line if syncs are so slow that elections have to wait for them.
    fn tell_of_pace(&mut self, core: &Core) {
        if let Some(sync_us) = core.slow_sync_us().filter(|_| !self.told_of_pace) {
            self.told_of_pace = true;
            tracing::warn!(
                sync_ms = sync_us / 1000,
                election_ms = core.election_us() / 1000,
                "the disk is slow: while its syncs take so long, an election waits longer than `election_ms` says"
            );
        }
    }

    /// Logs one line when the clock of this machine is far from those of the others, and when it is right again.
    fn tell_of_clock(&mut self, core: &Core) {
        let Clock { ahead_ms, .. } = core.clock();
        self.broker.network().credentials().tls.time().set_ahead(ahead_ms);
        let is_wrong = ahead_ms.unsigned_abs() >= Clock::WRONG_MS;
        if is_wrong && !self.told_of_clock {
            let ahead_s = ahead_ms / 1000;
            tracing::warn!(
                ahead_s,
                "the clock of this machine is wrong: this broker goes by those of the others"
            );
        } else if !is_wrong && self.told_of_clock {
            tracing::info!("the clock of this machine is right again");
        }
        self.told_of_clock = is_wrong;
    }

    /// Logs one line for each trim, because nothing brings those records back.
    fn tell_of_trims(&mut self, core: &Core) {
        let first = core.first_offset();
        if first > self.first {
            tracing::info!(before = first.0, records = first.0 - self.first.0, "records were trimmed");
            self.first = first;
        }
    }

    fn handle_synced(&mut self, done: Done) {
        self.syncs.add(self.syncing.take().map_or(Duration::ZERO, |since| since.elapsed()));
        self.broker.core().handle_synced(self.broker.now(), done);
    }

    fn handle_spare(&mut self, prepared: Prepared) {
        let mut core = self.broker.core();
        let before = core.lacking();
        core.handle_spare(self.broker.now(), prepared);
        match core.lacking() {
            now if now == before => {}
            Some(lacking) => {
                let (why, bytes) = (lacking.shortage(), core.log().settings().segment_bytes);
                tracing::warn!(bytes, "the log cannot grow: as leader this broker takes no writes; {why}");
            }
            None => tracing::warn!("the log can grow again"),
        }
    }

    fn begin_to_stop(&mut self) {
        tracing::info!("stopping: leadership is handed over, then the disk is waited for");
        self.host.stopping();
        self.broker.close_door();
        self.broker.core().hand_over(self.broker.now());
        let elections = Duration::from_micros(self.broker.core().election_us()) * ELECTIONS_PER_HAND_OVER;
        // A broker without peers has nobody to hand over to.
        let patience = if self.peers.is_empty() { Duration::ZERO } else { elections };
        self.phase = Phase::HandingOver { until: Instant::now() + patience };
    }

    /// Starts to drain once another broker leads, or once the time for that is over.
    fn go_on_stopping(&mut self, core: &mut Core) {
        if let Phase::HandingOver { until } = self.phase
            && (!core.leads() || Instant::now() >= until)
        {
            core.prepare_to_stop();
            self.order_sync(core);
            self.phase = Phase::Draining { until: Instant::now() + LAST_SYNC_TIMEOUT };
        }
    }

    fn is_done(&self) -> bool {
        match self.phase {
            Phase::Serving | Phase::HandingOver { .. } => false,
            Phase::Draining { until } => {
                let drained = self.syncing.is_none() && self.broker.has_answered_all();
                drained || Instant::now() >= until
            }
        }
    }

    /// Tells all connected clients and peers that this broker stops, so that they need not wait for a
    /// timeout.
    async fn say_farewell(&self) {
        if !self.broker.network().close(Close::Stopping, b"this broker stops").await {
            tracing::debug!("some connections did not hear of the stop in time");
        }
        tracing::info!("stopped");
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        // Whether or not this succeeded, the next step waits for the threads.
        self.broker.hasten();
    }
}

fn check(broker: &Broker, core: &Core) -> Result<(), ServeError> {
    if let Some(Halt::Behind { leader }) = core.halted() {
        return Err(ServeError::Behind { leader: *leader });
    }
    if let Some(halt) = core.halted() {
        tracing::error!(
            error = with_causes(halt),
            "this broker must not go on; nothing more is acknowledged"
        );
        if halt.bars() {
            broker.bar(&halt.to_string());
        }
        if let Halt::Log(ReadError::Damaged(damage)) = halt {
            return Err(ServeError::Damaged(vec![damage.clone()]));
        }
        return Err(ServeError::Halted { why: with_causes(halt) });
    }
    if broker.has_panicked() {
        return Err(ServeError::Panicked);
    }
    Ok(())
}

/// The size of the records or values in a delivery. Bytes.
fn content_bytes(delivery: &Response) -> usize {
    match delivery {
        Response::Delivery(delivery) => delivery.chunks.iter().map(Bytes::len).sum(),
        Response::Changes(changes) => {
            let values = changes.items.iter().filter_map(|changed| changed.now.value.as_ref());
            values.map(Bytes::len).sum()
        }
        _ => 0,
    }
}

/// The clock of this machine, in milliseconds since 1970.
fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
