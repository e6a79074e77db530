//! What the driver of a core hands in (`handle_*`), and what it takes out (`poll_*`).

use sequor_protocol::{BrokerId, Delivery, LeaderChanged, Refusal, RequestId, Resource, Response};
use sequor_state::panics;
use sequor_state::work::Meter;
use sequor_wal::{Damage, Done, Prepared, SpareOrder, Ticket};

use super::applied::state::Applied;
use super::clients::{Caller, StreamId};
use super::reads::{Aside, Found, Question, Tries};
use super::time::Time;
use super::{
    CopyDone, CopyJob, Core, PanicReport, PeerMessage, Read, Readiness, Reading, Reply, Subscription,
};

/// Time and answers.
impl Core {
    /// Lets time pass. Call it at [`Core::next_alarm`], or as soon after as possible.
    pub fn handle_tick(&mut self, now: Time) {
        if self.replica.tick(now) {
            self.reads.tick(now);
        }
    }

    /// When to call [`Core::handle_tick`] next. That is the next tick. A broker that has nothing to do sleeps until a
    /// heartbeat or an election is due.
    #[must_use]
    pub fn next_alarm(&mut self) -> Time {
        let is_idle = self.is_idle();
        self.replica.next_alarm(is_idle)
    }

    /// Notes that this broker and all others were suspended for so long, as if that time had not passed for their
    /// ticks. Microseconds.
    pub fn handle_suspension(&mut self, micros: u64) {
        self.replica.handle_suspension(micros);
    }

    /// The next answer to a client.
    pub fn poll_reply(&mut self) -> Option<Reply> {
        self.poll_reply_with(|_| true)
    }

    /// The next answer to a client. Questions are answered only on streams that have room for an answer, and only until
    /// this pass has worked enough.
    pub fn poll_reply_with(&mut self, room: impl Fn(StreamId) -> bool) -> Option<Reply> {
        while self.replies.is_empty() && self.halt.is_none() && !self.budget_exhausted() {
            let asked = self.reads.next_question(&room)?;
            self.does(asked.1.name());
            self.answer(asked);
        }
        self.replies.pop_front()
    }

    fn answer(&mut self, asked: (Caller, Question, Tries)) {
        let (now, caller, name) = (self.replica.next_tick(), asked.0, asked.1.name());
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        let (effort, meter) = (self.effort.get(), Meter::start());
        let answered = panics::catch(|| {
            if let Some(asker) = self.clients.asker(caller.client)
                && let Err(refusal) = applied.machine().check_access(asker, &asked.1.needs())
            {
                return Ok(Some(Response::Refused(refusal)));
            }
            self.reads.answer((now, self.replica.log_time_ms(now)), applied, asked)
        });
        self.charge_measured(effort, meter);
        let internal = |panic| Ok(Some(Response::Refused(self.panics.fail_request(name, panic))));
        match answered.unwrap_or_else(internal) {
            Ok(Some(mut response)) => {
                if let Response::Members(members) = &mut response {
                    self.say_who_lacks_what(now, members);
                }
                self.reply(caller, response);
            }
            Ok(None) => {}
            Err(halt) => self.halt(halt),
        }
    }

    /// The next panic that this broker has contained. The driver logs it.
    pub fn poll_panic(&mut self) -> Option<PanicReport> {
        self.panics.next_report()
    }

    /// The current leader, if it or its term has changed since the last call. The driver tells all connected clients.
    pub fn poll_leads(&mut self) -> Option<LeaderChanged> {
        let leads = self.replica.leadership()?;
        (self.told.replace(leads) != Some(leads)).then_some(leads)
    }
}

/// Readers.
impl Core {
    /// The next delivery for a reader: a piece of the log, or changes of keys, of about `bytes_max`. It can also be
    /// the refusal that ends the subscription. The driver calls [`Core::handle_taken`] when the reader has taken it.
    pub fn poll_delivery(&mut self, bytes_max: usize) -> Option<Reply> {
        if !self.leads() {
            let caller = self.reads.dismiss_one()?;
            let refusal = Refusal::NotLeader { leader: self.leader() };
            return Some(Reply { caller, response: Response::Refused(refusal) });
        }
        self.does("deliveries to readers and watchers");
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        match self.reads.next_delivery(applied, &self.clients, &mut self.panics, bytes_max) {
            Ok(delivery) => delivery.map(|(caller, response)| Reply { caller, response }),
            Err(halt) => {
                self.halt(halt);
                None
            }
        }
    }

    /// The next records for a subscription that the caller keeps: about `bytes_max`, but at least one batch. `None` if
    /// there are none yet.
    ///
    /// # Errors
    /// [`Refusal::NotLeader`] on a broker that does not lead. [`Refusal::OffsetOutOfRange`] if the next record was
    /// trimmed. [`Refusal::LogUnreadable`] if the log cannot be read. The broker has then halted.
    pub fn deliver(
        &mut self,
        subscription: &mut Subscription,
        bytes_max: usize,
    ) -> Result<Option<Delivery>, Refusal> {
        if !self.leads() {
            return Err(Refusal::NotLeader { leader: self.leader() });
        }
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        match subscription.read(applied, bytes_max) {
            Ok(Found::Answer(Response::Delivery(delivery))) => Ok(Some(delivery)),
            Ok(Found::Answer(Response::Refused(refusal))) => Err(refusal),
            Ok(_) => Ok(None),
            Err(halt) => {
                self.halt(halt);
                Err(Refusal::LogUnreadable { at: subscription.next() })
            }
        }
    }

    /// Notes that a reader has taken a delivery, or the answer to its request. It now has room for another one.
    pub fn handle_taken(&mut self, stream: StreamId, id: RequestId) {
        self.reads.handle_taken(stream, id);
    }

    /// Ends a subscription that its reader no longer wants.
    pub fn handle_unsubscribed(&mut self, stream: StreamId, id: RequestId) {
        self.reads.handle_unsubscribed(stream, id);
    }

    /// Ends all subscriptions and questions of a stream on which nobody listens any more. The driver must call this
    /// again if it later gets a message for that stream: one more request of the stream may have been answered since.
    pub fn handle_left(&mut self, stream: StreamId) {
        self.reads.handle_left(stream);
    }
}

/// Disks.
impl Core {
    /// The next write and sync to run, if none is running.
    pub fn poll_ticket(&mut self, now: Time) -> Option<Ticket> {
        if self.halt.is_some() { None } else { self.replica.poll_ticket(now) }
    }

    /// Takes back a ticket that the driver has run.
    pub fn handle_synced(&mut self, now: Time, done: Done) {
        self.replica.handle_synced(now, done);
    }

    /// The next segment to make. If there was no room for it, the core tries again about once a second.
    pub fn poll_spare(&mut self, now: Time) -> Option<SpareOrder> {
        if self.halt.is_some() { None } else { self.replica.poll_spare(now) }
    }

    /// Takes the result of making a segment.
    pub fn handle_spare(&mut self, now: Time, prepared: Prepared) {
        self.replica.handle_spare(now, prepared);
    }

    /// Makes the log finish at full speed the segment that it is preparing, because somebody waits for it.
    pub fn hasten(&self) {
        self.log().hasten();
    }

    /// The next data to read from the disk. The driver gives it to a thread that may block.
    pub fn poll_reading(&mut self) -> Option<Reading> {
        while let Some((wanted, fetches)) = self.replica.take_wanted() {
            self.reads.set_aside(Aside::Entries(wanted), fetches);
        }
        self.reads.next_reading()
    }

    /// Takes a finished reading, and serves whoever waited for it.
    pub fn handle_read(&mut self, read: &Read) {
        match self.reads.handle_read(read) {
            Some(Aside::Producer(producer)) => self.queue.resume(producer),
            Some(Aside::Entries(wanted)) => self.replica.handle_fetched(wanted),
            Some(Aside::Carrying) => self.retention.resume_carrying(),
            _ => {}
        }
    }

    /// The next piece of a backup to read. The driver gives it to a thread that may block.
    pub fn poll_copy_job(&mut self) -> Option<CopyJob> {
        self.reads.next_copy_job()
    }

    /// Takes the piece that was read, and answers.
    pub fn handle_copy_job(&mut self, now: Time, returned: CopyDone) {
        match self.reads.handle_copy_job(now, returned) {
            Ok((caller, response)) => self.reply(caller, response),
            Err(halt) => self.halt(halt),
        }
    }

    /// Takes damage that was found in the vote file: the vote is written again.
    pub fn renew_vote(&mut self) {
        self.replica.log_mut().renew_vote();
    }

    /// Takes damage that was found in the log. The broker must stop, and repair it.
    pub fn handle_damage(&mut self, damage: Damage) {
        self.halt(super::Halt::Log(damage.into()));
    }

    /// Requests a sync marker for the last block, before a clean stop.
    pub fn prepare_to_stop(&mut self) {
        self.replica.log_mut().request_sync_marker();
    }

    /// True while the current sync takes so long that a leader stops writing.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.replica.is_stalled()
    }

    /// The resource that the log lacks for another segment, if it lacks one.
    #[must_use]
    pub fn lacking(&self) -> Option<Resource> {
        self.replica.lacking()
    }

    /// The shortest of this disk's last syncs, if elections have to wait for such syncs. Microseconds.
    #[must_use]
    pub fn slow_sync_us(&self) -> Option<u64> {
        self.replica.slow_sync_us()
    }
}

/// Peers.
impl Core {
    /// Takes a message of the authenticated peer `from`.
    pub fn handle_peer(&mut self, now: Time, from: BrokerId, message: PeerMessage) {
        // The time before the message counts before it, and not after it.
        self.handle_tick(now);
        // Who was removed and does not know it would ask for votes, and others would give them.
        if self.has_dismissed(from) {
            return;
        }
        // An acknowledgement makes the leader read the next entries for that follower.
        let is_answer = message.raft.get_msg_type() == raft::eraftpb::MessageType::MsgAppendResponse;
        self.does(if is_answer { "reading entries for a follower" } else { "hearing a peer" });
        if let Err(halt) = self.replica.hear(now, from, message) {
            self.halt(halt);
        }
    }

    /// Takes the word of an authenticated peer that this broker was removed from the cluster.
    pub fn handle_dismissal(&mut self) {
        self.halt(super::Halt::Removed);
    }

    /// Tells the core that the connection to a peer broke. Messages that were on their way may be lost.
    pub fn handle_peer_lost(&mut self, peer: BrokerId) {
        self.replica.handle_peer_lost(peer);
    }

    /// The next message to a peer.
    pub fn poll_peer(&mut self) -> Option<(BrokerId, PeerMessage)> {
        self.replica.next_message()
    }

    /// Hands leadership to the follower with the longest log, if this broker leads. Followers whose disk works come
    /// first.
    pub fn hand_over(&mut self, now: Time) {
        self.replica.hand_over_beyond(now, 0);
    }

    /// Minimum time without a leader before an election. It follows the disk. Microseconds.
    #[must_use]
    pub fn election_us(&self) -> u64 {
        self.replica.election_us()
    }

    /// The time between two heartbeats. Microseconds.
    #[must_use]
    pub fn heartbeat_us(&self) -> u64 {
        self.replica.heartbeat_us()
    }

    /// Whether this broker does its part in taking writes.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        self.replica.readiness()
    }
}
