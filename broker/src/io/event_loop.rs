//! The driver: the event loop that runs the core. It waits for an event, passes it to the core, runs one iteration of
//! the core, and executes the resulting I/O.
//!
//! ```text
//!   clients, peers: wakeup ───┐
//!   syncer: fsync done ───────┤
//!   preallocator: result ─────┼─► feed ─► iterate ─► write task ─► syncer
//!   reader: data in memory ───┤
//!   copier: chunk read ───────┤
//!   tick due ─────────────────┤                      messages ───► peer links
//!   stop request ─────────────┘                      responses ──► one write per stream
//!                                                    deliveries ─► subscriptions
//! ```
//!
//! No timer delays an event, and one iteration handles all events that have accumulated since the previous one. So
//! under load each iteration batches many requests, and on an idle broker each request gets its own iteration. While
//! many clients write, the iterations are paced: see `iteration_pacer.rs`.
//!
//! A subscriber to old records always has more to read, and never blocks on a socket if its filter drops the records.
//! So the driver serves subscribers in time slices. After each slice the runtime polls the sockets, and new input takes
//! priority.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    pin::pin,
    rc::Rc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use sequor_protocol::{
    BrokerId, BrokerStatus, ClockStatus, DivergedFollower, Response, SegmentResourceKind, SpacePressure,
    limits::STATUS_CERTIFICATES_MAX,
};
use sequor_transport::close_codes::CloseCode;
use sequor_wal::{
    DurableEndTask, PreallocateResult, PreallocateTask, ReadError, SyncError, WriteCompletion, WriteTask,
};
use tokio::{
    task::yield_now,
    time::{sleep_until, timeout},
};

use super::{
    ServeError,
    error_chain::format_error_chain,
    host_environment::HostEnvironment,
    limits::{
        DELIVERY_BYTES, DELIVERY_BYTES_PER_ITERATION_MAX, DELIVERY_SLICE, LAST_SYNC_TIMEOUT,
        SERVING_TIME_PER_ITERATION_MAX, STALL_LOG_THRESHOLD, TRANSFER_ELECTION_TIMEOUTS,
    },
    monitor::{
        MonitorHandle, commit_latency::CommitLatency, histogram::Histogram, published_status::StatusSnapshot,
    },
    peers::{PeerConnections, activity::PeerActivitySampler},
    shared_broker_state::Broker,
    storage::{
        background_scrub::ScrubScheduler,
        checkpoints::{CheckpointSchedule, Checkpointer},
        data_loss_marker::Marker,
    },
    worker_thread::WorkerThread,
};
use crate::{
    config::Config,
    core::{
        BackupReadTask, BrokerCore, DiskReadTask, HaltReason, IoDriverStats, OutgoingResponse, PanicReport,
    },
};

/// The `tracing` target of this module's log lines.
pub(super) const LOG_TARGET: &str = module_path!();

/// The shutdown phase of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownPhase {
    /// The broker is serving normally.
    Serving,
    /// The broker is shutting down, and waits for another broker to become the leader.
    TransferringLeadership {
        /// The deadline for the leadership transfer.
        deadline: Instant,
    },
    /// The broker waits for its last fsync, and for its last responses to be written.
    Draining {
        /// The deadline for draining.
        deadline: Instant,
    },
}

/// The event loop of one broker.
#[derive(Debug)]
pub(super) struct BrokerEventLoop<'a> {
    broker: Rc<Broker>,
    peers: Rc<PeerConnections>,
    peer_activity: PeerActivitySampler,
    host: Rc<dyn HostEnvironment>,
    log_writer: WorkerThread<WriteTask>,
    durable_end_writer: WorkerThread<DurableEndTask>,
    preallocator: WorkerThread<PreallocateTask>,
    disk_reader: WorkerThread<DiskReadTask>,
    backup_reader: WorkerThread<BackupReadTask>,
    checkpoints: Checkpointer,
    scrubs: ScrubScheduler,
    monitor: &'a mut MonitorHandle,
    data_dir: PathBuf,
    has_stored_quarantine: bool,
    /// When the fsync in flight started.
    fsync_started_at: Option<Instant>,
    /// Histogram of fsync latencies.
    fsync_latency: Histogram,
    commit_latency: CommitLatency,
    /// Whether the last event-loop iteration ended before everything was processed.
    has_pending_work: bool,
    /// The time spent on readers and watchers since the runtime last polled the sockets.
    time_spent_delivering: Duration,
    /// When the last time slice for readers and watchers ended.
    last_delivery: Instant,
    /// The term and the leader that this process has last logged.
    logged_term_and_leader: (u64, Option<BrokerId>),
    /// When the disk stall started, and whether it has been logged.
    disk_stall_start_and_logged: Option<(Instant, bool)>,
    /// Whether the slow-disk warning has been logged.
    has_logged_slow_disk: bool,
    /// Whether the clock skew warning has been logged.
    has_logged_clock_skew: bool,
    /// Whether the retained data fills the volume, as last logged.
    is_volume_full: bool,
    logged_diverged_followers: Vec<DivergedFollower>,
    logged_exhausted_resource: Option<SegmentResourceKind>,
    phase: ShutdownPhase,
}

impl<'a> BrokerEventLoop<'a> {
    /// Creates a driver and starts its worker threads.
    pub(super) fn new(
        broker: Rc<Broker>,
        peers: Rc<PeerConnections>,
        host: Rc<dyn HostEnvironment>,
        checkpoints: CheckpointSchedule,
        monitor: &'a mut MonitorHandle,
        config: &Config,
    ) -> std::io::Result<Self> {
        let on_failure = host.disk_failure_policy();
        let scrubs = ScrubScheduler::start(config.scrub_interval(), on_failure)?;
        Ok(Self {
            broker,
            peers,
            peer_activity: PeerActivitySampler::default(),
            host,
            log_writer: WorkerThread::start(on_failure)?,
            durable_end_writer: WorkerThread::start(on_failure)?,
            preallocator: WorkerThread::start(on_failure)?,
            disk_reader: WorkerThread::start(on_failure)?,
            backup_reader: WorkerThread::start(on_failure)?,
            checkpoints: Checkpointer::start(checkpoints, on_failure)?,
            scrubs,
            monitor,
            data_dir: config.data.clone(),
            has_stored_quarantine: false,
            fsync_started_at: None,
            fsync_latency: Histogram::default(),
            commit_latency: CommitLatency::default(),
            has_pending_work: false,
            time_spent_delivering: Duration::ZERO,
            last_delivery: Instant::now(),
            logged_term_and_leader: (0, None),
            disk_stall_start_and_logged: None,
            has_logged_slow_disk: false,
            has_logged_clock_skew: false,
            is_volume_full: false,
            logged_diverged_followers: Vec::new(),
            logged_exhausted_resource: None,
            phase: ShutdownPhase::Serving,
        })
    }

    /// Runs until `stop` completes, leadership is transferred, and everything is written and fsynced.
    ///
    /// # Errors
    ///
    /// Returns [`ServeError::Halted`] if the core halts, [`ServeError::NeedsSnapshot`] if it needs a snapshot,
    /// [`ServeError::Corrupt`] if the log is corrupt, [`ServeError::Panicked`] if a task panics, and
    /// [`ServeError::Disk`] on a disk error that does not terminate the process.
    pub(super) async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        let result = self.run_until_stopped(stop).await;
        // The next recovery must not take damage in the last blocks for a torn write.
        if matches!(result, Err(ServeError::Corrupt(_))) || result.is_ok() && self.fsync_started_at.is_none()
        {
            timeout(LAST_SYNC_TIMEOUT, self.record_final_durable_end()).await.unwrap_or(Ok(()))?;
        }
        result.inspect(|()| tracing::info!("stopped"))
    }

    async fn record_final_durable_end(&mut self) -> Result<(), SyncError> {
        while !self.broker.core().log().is_durable_end_recorded() {
            if let Some(task) = self.broker.core().poll_final_durable_end_task() {
                self.durable_end_writer.submit(task);
            }
            self.durable_end_writer.next_result().await?;
            self.broker.core().handle_durable_end_recorded();
        }
        Ok(())
    }

    async fn run_until_stopped(&mut self, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
        let mut stop = pin!(stop);
        let mut due = self.run_iteration(true)?;
        let mut tick = pin!(sleep_until(due.into()));
        while !self.is_shutdown_complete() {
            if self.time_spent_delivering >= DELIVERY_SLICE {
                self.yield_to_other_work().await?;
            }

            tokio::select! {
                biased;
                () = self.broker.wait_for_wakeup() => {}
                done = self.log_writer.next_result() => self.handle_write_completion(done?),
                spare = self.preallocator.next_result() => self.handle_segment_preallocated(spare?),
                read = self.disk_reader.next_result() => self.broker.core().handle_disk_read(&read?),
                returned = self.backup_reader.next_result() => {
                    self.broker.core().handle_backup_read(self.broker.now(), returned?);
                }
                () = &mut tick => {}
                () = &mut stop, if self.phase == ShutdownPhase::Serving => self.start_shutdown(),
                () = yield_now(), if self.has_pending_work => {}
            }

            if !self.has_pending_work {
                self.broker.pacer.wait_for_next_iteration().await;
            }
            let next = self.run_iteration(true)?;
            if next != due {
                due = next;
                tick.as_mut().reset(due.into());
            }
        }

        self.close_connections().await;
        let may_write = self.fsync_started_at.is_none() && !self.has_stored_quarantine;
        let checkpoint = self.checkpoints.write_final_checkpoint(&self.broker);
        if may_write && timeout(LAST_SYNC_TIMEOUT, checkpoint).await.is_err() {
            tracing::warn!("the last checkpoint has timed out; the next start will replay more of the log");
        }
        Ok(())
    }

    /// Lets all other tasks run before subscribers get their next time slice. A task that yields resumes after the
    /// runtime has run the other tasks and polled its sockets and timers.
    async fn yield_to_other_work(&mut self) -> Result<(), ServeError> {
        self.time_spent_delivering = Duration::ZERO;
        // The first yield polls the sockets; the second runs the tasks that read them.
        yield_now().await;
        yield_now().await;
        self.run_iteration(false)?;
        // Yield so that the writer tasks can send the iteration's output.
        yield_now().await;
        Ok(())
    }

    /// Runs one event-loop iteration: passes the accumulated events to the core and executes its output. Returns when
    /// the next tick is due.
    fn run_iteration(&mut self, should_deliver: bool) -> Result<Instant, ServeError> {
        while let Some(done) = self.log_writer.try_next_result() {
            self.handle_write_completion(done?);
        }

        // This result wakes no task, because the core ticks until the durable end is recorded.
        if self.durable_end_writer.try_next_result().transpose()?.is_some() {
            self.broker.core().handle_durable_end_recorded();
        }

        while let Some(spare) = self.preallocator.try_next_result() {
            self.handle_segment_preallocated(spare?);
        }

        while let Some(read) = self.disk_reader.try_next_result() {
            self.broker.core().handle_disk_read(&read?);
        }

        let broker = Rc::clone(&self.broker);
        let mut core = broker.core();
        let now = broker.now();
        broker.pacer.start_iteration(broker.to_instant(now));
        core.handle_tick(now);
        self.peer_activity.report_active_peers(now, &self.peers, &mut core);
        core.set_socket_stats(broker.network().socket.traffic());
        core.run_iteration_with_backpressure(now, wall_ms(), &|stream| broker.can_accept_response(stream));

        check_halted(&broker, &core).map_err(|error| match error {
            ServeError::Corrupt(mut corruptions) => {
                let found = self.scrubs.take_corruptions().into_iter();
                corruptions.extend(
                    found.filter(|corruption| corruption.file != corruptions[0].file).collect::<Vec<_>>(),
                );
                ServeError::Corrupt(corruptions)
            }
            error => error,
        })?;

        self.execute_core_output(&mut core);
        self.peers.update_members(&mut core);
        let has_served_all =
            self.send_responses(&mut core) & (should_deliver && self.send_deliveries(&mut core));
        self.submit_disk_reads(&mut core);
        self.advance_shutdown(&mut core);
        broker.loop_timer().end_iteration(Duration::from_micros(core.heartbeat_interval_us()));

        // If the log cannot be read, the core first notifies its readers; only then does this broker stop.
        self.has_pending_work = core.needs_iteration() || !has_served_all || core.halt_reason().is_some();
        Ok(broker.to_instant(core.next_timeout()))
    }

    /// Executes the core's output. Disk writes go first, because they take longest. Messages to peers go next, because
    /// the peers must fsync too. Clients are served afterwards.
    fn execute_core_output(&mut self, core: &mut BrokerCore) {
        self.submit_write_task(core);
        let mut lost = BTreeSet::new();
        while let Some((peer, message)) = core.poll_peer_message() {
            if !self.peers.send(peer, &message) {
                lost.insert(peer);
            }
        }

        for peer in lost {
            core.handle_peer_lost(peer);
        }

        if let Some(leader) = core.poll_leader_change() {
            self.broker.broadcast_to_clients(&Response::LeaderChanged(leader));
        }
        if let Some(members) = core.poll_membership_change() {
            self.broker.broadcast_to_clients(&Response::MembersChanged(members));
        }
        while let Some(follower) = core.poll_unreachable_follower() {
            self.broker.broadcast_to_clients(&Response::FollowerUnreachable(follower));
        }

        let status = core.status();
        self.commit_latency.observe(&status);
        self.log_leader_change(&status, core);
        self.log_disk_stall(core);
        self.log_slow_disk(core);
        self.check_clock_skew(core);
        self.update_disk_space(core);
        self.log_diverged_followers(core);
        self.host.observe(&status, core.readiness());
        if self.monitor.is_publish_due() {
            self.update_monitor(core, status);
        }
        if let Some(task) = core.poll_durable_end_task(self.broker.now()) {
            self.durable_end_writer.submit(task);
        }
        while let Some(task) = core.poll_preallocate_task(self.broker.now()) {
            self.preallocator.submit(task);
        }

        while let Some(copy_job) = core.poll_backup_read() {
            self.backup_reader.submit(copy_job);
        }
        if let Some(reason) = core.quarantine_reason() {
            self.store_quarantine(reason);
        } else {
            self.checkpoints.poll(self.broker.now(), core);
            self.scrubs.poll(core, &mut self.checkpoints);
        }
        self.log_resource_exhaustion(core);

        while let Some(PanicReport { operation, expiring_lease: lease, panic }) = core.poll_panic() {
            let lease = lease.map(|lease| lease.0);
            tracing::error!(operation, lease, error = %panic, "an operation panicked; it changed nothing");
        }
    }

    fn store_quarantine(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.has_stored_quarantine, true) {
            self.broker.write_marker(Marker::Quarantine, reason);
            tracing::error!(
                "{reason}. This broker is quarantined, and {} may have the only copy: do not replace or delete it, \
                 and see docs/operations.md#lost-commits",
                self.data_dir.display()
            );
        }
    }

    fn submit_write_task(&mut self, core: &mut BrokerCore) {
        if let Some(task) = core.poll_write_task(self.broker.now()) {
            self.fsync_started_at = Some(Instant::now());
            self.log_writer.submit(task);
        }
    }

    fn update_monitor(&mut self, core: &mut BrokerCore, status: BrokerStatus) {
        let broker = &self.broker;
        let certificate_expiries = broker.certificate_expiries();
        let callers = broker.connection_stats(self.peers.duplicate_processes());
        let (disk_space, memory_usage) = self.monitor.disk_and_memory_usage();
        core.set_host_stats(IoDriverStats {
            disk_space,
            certificate_expiries: certificate_expiries
                .iter()
                .take(STATUS_CERTIFICATES_MAX)
                .cloned()
                .collect(),
            connections: callers.clone(),
            memory_usage: memory_usage.clone(),
            fsync_latency: self.fsync_latency.summary(),
            commit_latency: self.commit_latency.histogram.summary(),
            checkpoint_error: self.checkpoints.last_error.clone(),
            checkpoint_size_usage: Some(self.checkpoints.checkpoint_size_usage()),
        });

        self.monitor.publish(StatusSnapshot {
            taken_at: Instant::now(),
            cluster: core.server_hello().cluster,
            status,
            readiness: core.readiness(),
            first_offset: core.first_offset(),
            clock: core.clock_status(),
            feature_levels: core.feature_levels(),
            diverged_follower_count: core.diverged_followers().len() as u64,
            panic_counts: core.panics(),
            checkpoint_size_usage: self.checkpoints.checkpoint_size_usage(),
            memory_usage,
            retention: core.retention_status(),
            is_checkpoint_failing: self.checkpoints.last_error.is_some(),
            state_and_log_time: core.state_and_log_time(),
            is_apply_lagging: false,
            connections: callers,
            subscriber_count: core.subscriber_count() as u64,
            rejected_connection_counts: broker.rejected_connections().counts_by_reason(),
            is_connected_by_peer: self.peers.is_connected_by_peer(),
            certificate_expiries,
            fsync_latency: self.fsync_latency,
            iteration_durations: broker.loop_timer().histogram(),
            request_latencies: broker.request_latencies(),
        });
    }

    /// Sends responses to the clients that can accept them. Returns `false` if more may be pending.
    fn send_responses(&self, core: &mut BrokerCore) -> bool {
        let start = Instant::now();
        while let Some(reply) = core.poll_sendable_response(|stream| self.broker.can_accept_response(stream))
        {
            self.dispatch_response(core, reply);
            if start.elapsed() >= SERVING_TIME_PER_ITERATION_MAX {
                return false;
            }
        }
        true
    }

    /// Sends the next deliveries to subscribers and watchers. Returns `false` if more may be pending. The time slice is
    /// as long as the time since the previous one, within fixed bounds, so that they keep up with the writers.
    fn send_deliveries(&mut self, core: &mut BrokerCore) -> bool {
        let start = Instant::now();
        let mut bytes = 0;
        let slice = (start - self.last_delivery).clamp(DELIVERY_SLICE, SERVING_TIME_PER_ITERATION_MAX);
        let delivering = self.time_spent_delivering;
        while let Some(delivery) = core.poll_subscriber_delivery(DELIVERY_BYTES) {
            bytes += delivery.response.delivered_bytes();
            self.dispatch_response(core, delivery);
            self.last_delivery = Instant::now();
            let took = self.last_delivery - start;
            self.time_spent_delivering = delivering + took;
            if bytes >= DELIVERY_BYTES_PER_ITERATION_MAX || took >= slice {
                return false;
            }
        }
        true
    }

    /// Submits the disk reads that pending responses and deliveries need.
    fn submit_disk_reads(&self, core: &mut BrokerCore) {
        while let Some(reading) = core.poll_disk_read() {
            self.disk_reader.submit(reading);
        }
    }

    fn dispatch_response(&self, core: &mut BrokerCore, reply: OutgoingResponse) {
        let stream = reply.caller.stream;
        if !self.broker.dispatch_response(reply) {
            core.handle_stream_closed(stream);
        }
    }

    /// Logs one line for each change of leader: operators look for this first.
    fn log_leader_change(&mut self, status: &BrokerStatus, core: &BrokerCore) {
        let now = (status.term, status.leader);
        if now == self.logged_term_and_leader {
            return;
        }

        if core.is_disk_stalled() && self.logged_term_and_leader.1 == Some(status.id) {
            tracing::warn!("this broker is stepping down as leader because its disk is stalled or full");
        } else if core.is_cpu_starved() && self.logged_term_and_leader.1 == Some(status.id) {
            tracing::warn!("this broker is starved of CPU, and is no longer the leader");
        }

        self.logged_term_and_leader = now;
        match status.leader {
            Some(leader) if leader == status.id => {
                tracing::info!(term = status.term, "this broker is the leader");
            }
            Some(leader) => tracing::info!(term = status.term, %leader, "another broker is the leader"),
            None => tracing::info!(term = status.term, "there is no leader"),
        }
    }

    fn log_diverged_followers(&mut self, core: &BrokerCore) {
        let diverged = core.diverged_followers();
        for DivergedFollower { id, index } in
            diverged.iter().filter(|it| !self.logged_diverged_followers.contains(it))
        {
            tracing::error!(
                follower = id.0,
                index,
                "a follower's state differs from the leader's; run `sequor check`"
            );
        }
        self.logged_diverged_followers = diverged;
    }

    /// Logs the start and the end of a disk stall. Short stalls are not logged.
    fn log_disk_stall(&mut self, core: &BrokerCore) {
        // If the disk is full, the broker has already logged that.
        let is_stalled = core.is_disk_stalled() && core.exhausted_resource().is_none();
        match self.disk_stall_start_and_logged {
            None if is_stalled => self.disk_stall_start_and_logged = Some((Instant::now(), false)),
            Some((since, false)) if is_stalled && since.elapsed() >= STALL_LOG_THRESHOLD => {
                if core.is_leader() {
                    tracing::warn!(
                        "the disk is stalled: this broker is the leader, and rejects writes until the disk responds"
                    );
                } else {
                    tracing::warn!(
                        "the disk is stalled: this broker stores no entries until the disk responds"
                    );
                }
                self.disk_stall_start_and_logged = Some((since, true));
            }
            Some((since, was_logged)) if !is_stalled => {
                if was_logged {
                    tracing::warn!(seconds = since.elapsed().as_secs(), "the disk is responding again");
                }
                self.disk_stall_start_and_logged = None;
            }
            _ => {}
        }
    }

    /// Logs once if fsyncs are slow enough to extend the election timeout.
    fn log_slow_disk(&mut self, core: &BrokerCore) {
        if let Some(sync_us) = core.slow_fsync_latency_us().filter(|_| !self.has_logged_slow_disk) {
            self.has_logged_slow_disk = true;
            tracing::warn!(
                sync_ms = sync_us / 1000,
                election_ms = core.election_timeout_us() / 1000,
                "the disk is slow: the election timeout exceeds the configured `election_ms` while fsyncs take \
                 this long"
            );
        }
    }

    /// Updates the time used for certificate validation, and logs when the local clock becomes skewed or recovers.
    fn check_clock_skew(&mut self, core: &BrokerCore) {
        let ClockStatus { ahead_ms, .. } = core.clock_status();
        self.broker.network().credentials().tls.time_provider().set_clock_skew(ahead_ms);
        let is_wrong = ahead_ms.unsigned_abs() >= ClockStatus::SKEW_THRESHOLD_MS;
        if is_wrong && !self.has_logged_clock_skew {
            let ahead_s = ahead_ms / 1000;
            tracing::warn!(
                ahead_s,
                "the local clock is skewed: this broker uses the time of the other brokers"
            );
        } else if !is_wrong && self.has_logged_clock_skew {
            tracing::info!("the local clock is no longer skewed");
        }
        self.has_logged_clock_skew = is_wrong;
    }

    /// Passes the free disk space to the core, and logs when appends stop or resume because of it.
    fn update_disk_space(&mut self, core: &mut BrokerCore) {
        let Some(space) = self.monitor.take_disk_space_sample() else { return };
        let is_full = core.set_free_disk_bytes(self.broker.now(), space.free) == SpacePressure::Full;
        match (std::mem::replace(&mut self.is_volume_full, is_full), is_full) {
            (false, true) => tracing::warn!("the retained data fills the volume: see `sequor check`"),
            (true, false) => tracing::info!("the volume has space for appends again"),
            _ => {}
        }
    }

    fn handle_write_completion(&mut self, done: WriteCompletion) {
        self.fsync_latency
            .record(self.fsync_started_at.take().map_or(Duration::ZERO, |since| since.elapsed()));
        self.broker.core().handle_write_completion(self.broker.now(), done);
    }

    fn handle_segment_preallocated(&mut self, prepared: PreallocateResult) {
        self.broker.core().handle_segment_preallocated(self.broker.now(), prepared);
    }

    fn log_resource_exhaustion(&mut self, core: &BrokerCore) {
        let before = std::mem::replace(&mut self.logged_exhausted_resource, core.exhausted_resource());
        match core.exhausted_resource() {
            now if now == before => {}
            Some(lacking) => {
                let reason = lacking.exhaustion_message();
                let bytes = core.log().settings().segment_bytes;
                tracing::warn!(
                    bytes,
                    "the log cannot grow: as the leader, this broker rejects writes; {reason}"
                );
            }
            None => tracing::warn!("the log can grow again"),
        }
    }

    fn start_shutdown(&mut self) {
        tracing::info!("stopping: transferring leadership, then waiting for the disk");
        self.host.report_stopping();
        self.broker.stop_accepting();
        self.broker.core().transfer_leadership(self.broker.now());
        let elections =
            Duration::from_micros(self.broker.core().election_timeout_us()) * TRANSFER_ELECTION_TIMEOUTS;
        // A broker without peers cannot transfer leadership.
        let timeout = if self.peers.is_empty() { Duration::ZERO } else { elections };
        self.phase = ShutdownPhase::TransferringLeadership { deadline: Instant::now() + timeout };
    }

    /// Starts draining once another broker is the leader, or once the transfer times out.
    fn advance_shutdown(&mut self, core: &mut BrokerCore) {
        if let ShutdownPhase::TransferringLeadership { deadline: until } = self.phase
            && (!core.is_leader() || Instant::now() >= until)
        {
            core.prepare_clean_shutdown();
            self.submit_write_task(core);
            self.phase = ShutdownPhase::Draining { deadline: Instant::now() + LAST_SYNC_TIMEOUT };
        }
    }

    fn is_shutdown_complete(&self) -> bool {
        match self.phase {
            ShutdownPhase::Serving | ShutdownPhase::TransferringLeadership { .. } => false,
            ShutdownPhase::Draining { deadline: until } => {
                let drained = self.fsync_started_at.is_none() && self.broker.all_responses_written();
                drained || Instant::now() >= until
            }
        }
    }

    /// Closes all client and peer connections, so that they need not wait for a timeout.
    async fn close_connections(&self) {
        if !self.broker.network().close(CloseCode::Stopping, b"this broker is shutting down").await {
            tracing::debug!("timed out notifying some connections of the shutdown");
        }
    }
}

fn check_halted(broker: &Broker, core: &BrokerCore) -> Result<(), ServeError> {
    if let Some(HaltReason::NeedsSnapshot { leader }) = core.halt_reason() {
        return Err(ServeError::NeedsSnapshot { leader: *leader });
    }

    if let Some(halt) = core.halt_reason() {
        tracing::error!(
            error = format_error_chain(halt),
            "this broker has halted; it acknowledges nothing more"
        );
        let reason = format_error_chain(halt);
        return Err(match halt {
            HaltReason::Log(ReadError::Corrupt(corruption)) => ServeError::Corrupt(vec![corruption.clone()]),
            HaltReason::LostEntries { .. } | HaltReason::AcknowledgedEntryDiffers { .. } => {
                ServeError::LostEntries { reason }
            }
            HaltReason::Removed => {
                broker.write_marker(Marker::DoNotStart, &reason);
                ServeError::Halted { reason }
            }
            _ => ServeError::Halted { reason },
        });
    }

    if broker.has_panicked() {
        return Err(ServeError::Panicked);
    }
    Ok(())
}

/// Returns the local wall-clock time, in milliseconds since the Unix epoch.
fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
