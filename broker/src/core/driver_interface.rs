//! The interface between the core and its driver: inputs (`handle_*`) and outputs (`poll_*`).

use sequor_protocol::{
    BrokerId, LeaderChanged, Rejection, Request, RequestId, Response, SegmentResourceKind,
    SubscriptionBatches,
};
use sequor_state::catch_panic;
use sequor_wal::{
    CorruptionDetails, DurableEndTask, PreallocateResult, PreallocateTask, ReadBlockingPolicy,
    WriteCompletion, WriteTask,
};

use super::{
    BackupReadResult, BackupReadTask, BrokerCore, BrokerReadiness, DiskReadCompletion, DiskReadTask,
    OutgoingResponse, PanicReport, PeerMessage, Subscription,
    applied_state::indexed_state_machine::AppliedView,
    client_principals::{RequestOrigin, StreamId},
    reads::{DiskReadRetries, DiskReadWaiter, ReadRequest, ReadResult},
    state_comparison::attach_state_hash,
    time::MonotonicTime,
};

/// Inputs and outputs for timers and client responses.
impl BrokerCore {
    /// Advances the core's timers. Call this at [`BrokerCore::next_timeout`], or as soon after as possible.
    pub fn handle_tick(&mut self, now: MonotonicTime) {
        if self.replica.tick(now) {
            self.read_service.tick(now);
            self.update_outgoing_snapshots(now);
        }
    }

    /// Returns when to call [`BrokerCore::handle_tick`] next: at the next tick or, on an idle broker, when a heartbeat
    /// or an election is due.
    #[must_use]
    pub fn next_timeout(&mut self) -> MonotonicTime {
        let is_idle = self.is_idle();
        self.replica.next_timeout(is_idle)
    }

    /// Records that all brokers were suspended for `micros` microseconds. That time does not count towards their ticks.
    pub fn handle_cluster_pause(&mut self, micros: u64) {
        self.replica.handle_cluster_pause(micros);
    }

    /// Returns the next response to a client.
    pub fn poll_response(&mut self) -> Option<OutgoingResponse> {
        self.poll_sendable_response(|_| true)
    }

    /// Returns the next response to a client. Serves reads only on streams for which `has_capacity` reports capacity,
    /// and only within the CPU budget of the event-loop iteration.
    pub fn poll_sendable_response(
        &mut self,
        has_capacity: impl Fn(StreamId) -> bool,
    ) -> Option<OutgoingResponse> {
        while self.responses.is_empty() && self.halt.is_none() && !self.work_budget.is_exhausted() {
            let read = self.read_service.next_request(&has_capacity)?;
            self.report_operation_start(read.1.name());
            self.serve_read(read);
        }
        self.responses.pop()
    }

    fn serve_read(&mut self, read: (RequestOrigin, ReadRequest, DiskReadRetries)) {
        let now = self.replica.next_tick();
        let caller = read.0;
        let name = read.1.name();
        let backup_request = match &read.1 {
            ReadRequest::Plain(Request::BackupChunk(request)) => Some(*request),
            _ => None,
        };
        let applied = AppliedView { state: &self.state, replica: &self.replica, budget: &self.work_budget };
        let measurement = self.work_budget.start_measurement();

        let result = catch_panic::catch(|| {
            if let Some(principal) = self.clients.non_admin_principal(caller.client)
                && let Err(rejection) =
                    applied.machine().check_access(principal, &read.1.required_permissions())
            {
                return Ok(Some(Response::Rejected(rejection)));
            }
            self.read_service.serve((now, self.replica.log_time_ms(now)), applied, read)
        });
        self.work_budget.charge_measured(measurement);

        let internal = |panic| Ok(Some(Response::Rejected(self.panics.record_request_panic(name, panic))));
        match result.unwrap_or_else(internal) {
            Ok(Some(mut response)) => {
                if let Response::ListTopics(page) = &mut response
                    && let [topic] = &page.topics[..]
                {
                    page.erasure = self.estimate_topic_erasure(now, &topic.name);
                }

                if let (Response::BackupChunk(_), Some(request)) = (&response, backup_request) {
                    self.update_backup_hold(now, request);
                }
                if let Response::ListMembers(members) = &mut response {
                    self.add_replication_status(now, members);
                }
                if let Response::ListLeases(listing) = &mut response
                    && let Some(leader) = &self.leader
                {
                    leader.proposer().update_remaining_ttls(listing, self.replica.log_time_ms(now));
                }
                self.responses.push(caller, response);
            }
            Ok(None) => {}
            Err(halt) => self.halt(halt),
        }
    }

    /// Returns the next panic that the core has caught. The driver logs it.
    pub fn poll_panic(&mut self) -> Option<PanicReport> {
        self.panics.next_report()
    }

    /// Returns the current leader if the leader or its term has changed since the last call. The driver notifies all
    /// connected clients.
    pub fn poll_leader_change(&mut self) -> Option<LeaderChanged> {
        let leadership = self.replica.leader_and_term()?;
        (self.announced_leader.replace(leadership) != Some(leadership)).then_some(leadership)
    }

    /// Returns the next follower with which this leader has lost contact. The driver notifies all connected clients.
    pub fn poll_unreachable_follower(&mut self) -> Option<BrokerId> {
        self.replica.take_unreachable_follower(self.state.machine().members())
    }
}

/// Subscriptions and watches.
impl BrokerCore {
    /// Returns the next delivery for a subscription or watch: about `bytes_max` bytes of records or key changes, or the
    /// rejection that ends it. The driver calls [`BrokerCore::handle_delivery_consumed`] once the reader has consumed
    /// it.
    pub fn poll_subscriber_delivery(&mut self, bytes_max: usize) -> Option<OutgoingResponse> {
        if let Some(caller) = self.read_service.evict_next_reader() {
            let rejection = Rejection::NotLeader { leader: self.leader() };
            return Some(OutgoingResponse { caller, response: Response::Rejected(rejection) });
        }

        self.report_operation_start("deliveries to readers and watchers");
        let applied = AppliedView { state: &self.state, replica: &self.replica, budget: &self.work_budget };
        match self.read_service.next_delivery(applied, &self.clients, &mut self.panics, bytes_max) {
            Ok(delivery) => delivery.map(|(caller, response)| OutgoingResponse { caller, response }),
            Err(halt) => {
                self.halt(halt);
                None
            }
        }
    }

    /// Returns the next records for a subscription that the caller owns: about `bytes_max` bytes, but at least one
    /// batch. Returns `None` if there are none yet. Unlike [`BrokerCore::poll_subscriber_delivery`], it may block on
    /// the disk.
    ///
    /// # Errors
    ///
    /// - [`Rejection::NotLeader`] if this broker is not the leader.
    /// - [`Rejection::OffsetOutOfRange`] if the next record was trimmed.
    /// - [`Rejection::LogUnreadable`] if the log cannot be read. The core has then halted.
    pub fn read_subscription(
        &mut self,
        subscription: &mut Subscription,
        bytes_max: usize,
    ) -> Result<Option<SubscriptionBatches>, Rejection> {
        if !self.is_leader() {
            return Err(Rejection::NotLeader { leader: self.leader() });
        }

        let applied = AppliedView { state: &self.state, replica: &self.replica, budget: &self.work_budget };
        match subscription.read(applied, bytes_max, ReadBlockingPolicy::Block) {
            Ok(ReadResult::Ready(Response::Delivery(delivery))) => Ok(Some(delivery)),
            Ok(ReadResult::Ready(Response::Rejected(rejection))) => Err(rejection),
            Ok(_) => Ok(None),
            Err(halt) => {
                self.halt(halt);
                Err(Rejection::LogUnreadable { at: subscription.next_offset() })
            }
        }
    }

    /// Records that a reader has consumed a delivery or its initial response, which frees capacity for another
    /// delivery.
    pub fn handle_delivery_consumed(&mut self, stream: StreamId, id: RequestId) {
        self.read_service.handle_delivery_consumed(stream, id);
    }

    /// Ends a subscription that its client has cancelled.
    pub fn handle_unsubscribed(&mut self, stream: StreamId, id: RequestId) {
        self.read_service.handle_unsubscribed(stream, id);
    }

    /// Ends all subscriptions and reads of a closed stream. The driver must call this again if it later polls a message
    /// for that stream, because another of the stream's requests may have been served since.
    pub fn handle_stream_closed(&mut self, stream: StreamId) {
        self.request_queue.handle_stream_closed(stream);
        self.read_service.handle_stream_closed(stream);
    }
}

/// Disk I/O.
impl BrokerCore {
    /// Returns the next task that writes and fsyncs the log, unless one is already running.
    pub fn poll_write_task(&mut self, now: MonotonicTime) -> Option<WriteTask> {
        if self.halt.is_some() { None } else { self.replica.poll_write_task(now) }
    }

    /// Handles the completion of a write task.
    pub fn handle_write_completion(&mut self, now: MonotonicTime, done: WriteCompletion) {
        self.replica.handle_write_completion(now, done);
    }

    /// Returns the next task that records how far the log is durable. The driver runs it beside the write tasks. At
    /// most one is in flight, and at most 20 start per second.
    pub fn poll_durable_end_task(&mut self, now: MonotonicTime) -> Option<DurableEndTask> {
        self.replica.poll_durable_end_task(now)
    }

    /// Like [`BrokerCore::poll_durable_end_task`] without the rate limit, for a broker that is stopping.
    pub fn poll_final_durable_end_task(&mut self) -> Option<DurableEndTask> {
        self.replica.log_mut().poll_durable_end()
    }

    /// Handles the completion of a task that has recorded the durable end.
    pub fn handle_durable_end_recorded(&mut self) {
        self.replica.log_mut().handle_durable_end_recorded();
    }

    /// Returns the next task that preallocates a segment. If the disk was full, the core retries about once a second.
    pub fn poll_preallocate_task(&mut self, now: MonotonicTime) -> Option<PreallocateTask> {
        if self.halt.is_some() { None } else { self.replica.poll_preallocate_task(now) }
    }

    /// Handles the result of preallocating a segment.
    pub fn handle_segment_preallocated(&mut self, now: MonotonicTime, prepared: PreallocateResult) {
        self.replica.handle_segment_preallocated(now, prepared);
    }

    /// Returns the next disk read. The driver runs it on a thread that may block.
    pub fn poll_disk_read(&mut self) -> Option<DiskReadTask> {
        while let Some((wanted, fetches)) = self.replica.take_entry_fetch_request() {
            self.read_service.wait_for_disk(DiskReadWaiter::Entries(wanted), fetches);
        }
        self.read_service.next_disk_read()
    }

    /// Handles a completed disk read, and resumes the operations that waited for it.
    pub fn handle_disk_read(&mut self, read: &DiskReadCompletion) {
        match self.read_service.handle_disk_read(read) {
            Some(DiskReadWaiter::Producer(producer)) => self.request_queue.resume_producer(producer),
            Some(DiskReadWaiter::Entries(wanted)) => self.replica.handle_fetched_entries(wanted),
            Some(DiskReadWaiter::TopicTrim) => self.topic_trimmer.resume_after_disk_read(),
            Some(DiskReadWaiter::Relocation) => self.retention.resume_relocation(),
            _ => {}
        }
    }

    /// Returns the next read of a backup chunk. The driver runs it on a thread that may block.
    pub fn poll_backup_read(&mut self) -> Option<BackupReadTask> {
        self.read_service.next_backup_read()
    }

    /// Handles a completed read of a backup chunk, and queues the response.
    pub fn handle_backup_read(&mut self, now: MonotonicTime, returned: BackupReadResult) {
        match self.read_service.handle_backup_read(now, returned) {
            Ok((caller, response)) => self.responses.push(caller, response),
            Err(halt) => self.halt(halt),
        }
    }

    /// Rewrites the vote and the recorded durable end, after corruption was found in one of their files.
    pub fn rewrite_vote_file(&mut self) {
        self.replica.log_mut().schedule_vote_rewrite();
    }

    /// Halts the core after corruption was found in the log. The broker must stop and repair the log.
    pub fn handle_corruption(&mut self, corruption: CorruptionDetails) {
        self.halt(super::HaltReason::Log(corruption.into()));
    }

    /// Prepares for a clean stop: requests a sync marker, which records that the log's last block was fsynced.
    pub fn prepare_clean_shutdown(&mut self) {
        self.replica.log_mut().request_sync_marker();
    }

    /// Returns whether the current fsync has taken so long that a leader stops accepting writes.
    #[must_use]
    pub fn is_disk_stalled(&self) -> bool {
        self.replica.is_disk_stalled()
    }

    /// Returns the resource whose exhaustion prevents the log from allocating another segment, if any.
    #[must_use]
    pub fn exhausted_resource(&self) -> Option<SegmentResourceKind> {
        self.replica.exhausted_resource()
    }

    /// Returns the resource that this broker lacks, or a follower without which it cannot commit as the leader.
    #[must_use]
    pub fn local_or_quorum_shortage(&self) -> Option<SegmentResourceKind> {
        self.replica.local_or_quorum_shortage()
    }

    /// Returns the shortest recent fsync latency in microseconds, if the disk is slow enough to extend the election
    /// timeout.
    #[must_use]
    pub fn slow_fsync_latency_us(&self) -> Option<u64> {
        self.replica.slow_fsync_latency_us()
    }
}

/// Inputs and outputs for communication with the other brokers.
impl BrokerCore {
    /// Handles a message from the authenticated peer `from`.
    pub fn handle_peer_message(&mut self, now: MonotonicTime, from: BrokerId, message: PeerMessage) {
        // Process the ticks that elapsed before the message arrived, and only then the message.
        self.handle_tick(now);

        // Ignore removed brokers. One that does not know of its removal could otherwise request and win votes.
        if self.is_removed_peer(from) {
            return;
        }

        self.state_comparison.compare(from, &message, self.state.applied_index());
        // A new member starts from a checkpoint, so that it need not apply the entries of all earlier versions.
        let is_new_member =
            self.log().last_index() == 0 && self.state().members().get(self.settings.broker).is_none();
        if is_new_member && message.is_from_leader_with_checkpoint {
            return self.halt(super::HaltReason::NeedsSnapshot { leader: from });
        }

        // An append response makes the leader read the next entries for that follower.
        let is_append_response = message.raft.get_msg_type() == raft::eraftpb::MessageType::MsgAppendResponse;
        self.report_operation_start(if is_append_response {
            "reading entries for a follower"
        } else {
            "handling a peer message"
        });
        if let Err(halt) = self.replica.handle_message(now, from, message) {
            self.halt(halt);
        }
    }

    /// Halts the core because an authenticated peer reports that this broker was removed from the cluster.
    pub fn handle_removal_notice(&mut self) {
        self.halt(super::HaltReason::Removed);
    }

    /// Returns the proof that the cluster has lost entries which this broker has committed, if there is one. The broker
    /// then serves only its status. The driver stores the text, and passes it to [`BrokerCore::quarantine`] after a
    /// restart.
    #[must_use]
    pub fn quarantine_reason(&self) -> Option<&str> {
        self.replica.quarantine_reason()
    }

    /// Restores the quarantine of an earlier run: see [`BrokerCore::quarantine_reason`].
    pub fn quarantine(&mut self, reason: String) {
        self.replica.quarantine(reason);
    }

    /// Reports that the connection to a peer broke. Messages in flight may be lost.
    pub fn handle_peer_lost(&mut self, peer: BrokerId) {
        self.replica.handle_peer_lost(peer);
    }

    /// Reports that a peer's transport has made progress after `since`: it has delivered data to a follower, or has
    /// acknowledged data of a leader. That postpones an election while the peer's messages wait for a retransmission.
    pub fn handle_peer_activity(&mut self, now: MonotonicTime, peer: BrokerId, since: MonotonicTime) {
        self.replica.record_peer_activity(now, peer, since);
    }

    /// Reports the current round-trip time to a peer, in microseconds. The driver calls this when it has connected to
    /// the peer, and then every few seconds or more often.
    pub fn record_peer_rtt(&mut self, now: MonotonicTime, peer: BrokerId, micros: u64) {
        self.replica.record_round_trip(now, peer, micros, self.state.machine().members().voters());
    }

    /// Returns the next message for a peer.
    pub fn poll_peer_message(&mut self) -> Option<(BrokerId, PeerMessage)> {
        let (peer, mut message) = self.replica.next_message()?;
        attach_state_hash(&mut message.raft, &self.state);
        message.is_from_leader_with_checkpoint = self.is_leader() && self.has_checkpoint();
        Some((peer, message))
    }

    /// Transfers leadership to the follower with the longest log, preferring followers with a healthy disk. Does
    /// nothing unless this broker is the leader.
    pub fn transfer_leadership(&mut self, now: MonotonicTime) {
        self.replica.transfer_leadership_above_index(now, 0);
    }

    /// Returns the minimum election timeout in microseconds. It adapts to the network, the disk and the CPU.
    #[must_use]
    pub fn election_timeout_us(&self) -> u64 {
        self.replica.election_timeout_us()
    }

    /// Returns whether this broker has been waiting for a CPU for much of the last seconds.
    #[must_use]
    pub fn is_cpu_starved(&self) -> bool {
        self.replica.starvation_delay_ms().is_some()
    }

    /// Returns the heartbeat interval in microseconds.
    #[must_use]
    pub fn heartbeat_interval_us(&self) -> u64 {
        self.replica.heartbeat_interval_us()
    }

    /// Returns whether this broker is ready to take part in writes and, if not, why.
    #[must_use]
    pub fn readiness(&self) -> BrokerReadiness {
        self.replica.readiness()
    }
}
