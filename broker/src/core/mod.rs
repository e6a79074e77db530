//! The broker's sans-io core: it makes all decisions and does no I/O.
//!
//! Replication follows Raft (Ongaro and Ousterhout 2014), with ReadIndex for linearizable reads (Ongaro 2014, section
//! 6.4).
//!
//! # The life of an append
//!
//! 1. The driver passes a client's request to [`BrokerCore::handle_request`]. The core validates and queues it.
//! 2. [`BrokerCore::run_iteration`] evaluates all queued requests in order, against a draft copy of the leader's
//!    speculative state (`leader/admission.rs`). Their writes become **one** Raft entry (group commit), which already
//!    contains their offsets (`sequor_state::entry_effects`). Each request then waits for that entry's index and term
//!    (`leader/pending_responses.rs`). A duplicate batch is detected here (`evaluate_append` in
//!    `sequor_state::append`): it gets a response and is not written again.
//! 3. Raft asks for the entry to be stored and replicated (`replica/raft_node/`). The core stages it in the log. The
//!    messages to the followers are available immediately from [`BrokerCore::poll_peer_message`].
//!    [`BrokerCore::poll_write_task`] gives the driver a task that writes and fsyncs the entry.
//! 4. The driver runs the task and passes its result to [`BrokerCore::handle_write_completion`]. The followers do the
//!    same, and their acknowledgements arrive through [`BrokerCore::handle_peer_message`]. Raft commits the entry once
//!    it is durable on a quorum.
//! 5. The leader computed the result when it proposed the entry, so the response is now available from
//!    [`BrokerCore::poll_response`].
//! 6. Every broker applies the entry: it verifies the leader's assignments, such as the offsets, and
//!    updates its state machine (`applied_state/indexed_state_machine.rs`). Readers can now receive the records.
//!
//! # Components
//!
//! | type | responsibility |
//! |---|---|
//! | `Replica` | Raft, the log, the disk and the peers: determines which entries are committed |
//! | `AppliedState` | the applied state machine, and indexes into the log |
//! | `Leader` | exists only on the leader: evaluates requests against its speculative state, and proposes entries |
//! | `ReadService` | read requests, subscriptions and pending disk reads |
//!
//! [`BrokerCore`] coordinates the components, and lends each one what it needs of the others: an `AppliedView` to
//! `ReadService`, and a `LeaderContext` to `Leader`.
//!
//! # Driving the core
//!
//! The driver submits events with the `handle_*` methods and runs one event-loop iteration. It then drains the core's
//! outputs with the `poll_*` methods. Time is an argument, and all randomness comes from a seed. There are two drivers:
//! `io` on a real machine, and `sequor-sim` for deterministic simulation.
//!
//! # Halting
//!
//! A broker must not continue after certain faults: its state cannot reproduce an entry's results, the disk returns
//! corrupt data, or the log has lost entries that the broker acknowledged. The core then *halts*: it stops responding,
//! and [`BrokerCore::halt_reason`] returns the reason. A panic in an operation before its commit does not stop the
//! broker (`panic_counts.rs`).

pub mod applied_state;
mod client_principals;
mod driver_interface;
mod follower_reads;
mod halt_reason;
mod idle_detection;
mod invariants;
mod leader;
mod membership;
mod panic_counts;
mod rate_limit;
mod reads;
mod replica;
mod request_handling;
mod response_queue;
mod send_responses;
mod settings;
mod state_comparison;
mod stats;
mod status;
pub mod time;
mod work_budget;

use std::{fmt::Debug, sync::Arc};

use sequor_injected_bugs::inject_bug;
pub use sequor_protocol::BrokerReadiness;
use sequor_protocol::{BrokerCounters, BrokerId, LeaderChanged, Offset, Rejection};
pub use sequor_state::checkpoint::StateDecodeError;
use sequor_state::{
    cluster::{authorization::Principal, members::ClusterMembership},
    state_machine::StateMachine,
};
use sequor_wal::{Index, Log};

#[doc(hidden)]
pub use self::panic_counts::INJECTED_PANIC_MESSAGE;
use self::{
    applied_state::{
        indexed_state_machine::{AppliedState, AppliedView},
        log_pins::LogPins,
        outgoing_snapshots::OutgoingSnapshots,
        retention::RetentionScheduler,
        topic_trimmer::TopicTrimmer,
    },
    client_principals::ClientRegistry,
    leader::{Leader, pending_responses::PendingResponses, request_queue::RequestQueue},
    panic_counts::CaughtPanics,
    rate_limit::{RateLimiter, check_connection_quota, connection_quota},
    reads::ReadService,
    replica::{RaftOutput, Replica, from_raft_entry},
    response_queue::ResponseQueue,
    state_comparison::StateComparison,
    stats::RequestCounters,
    time::MonotonicTime,
    work_budget::{WORK_PER_ENTRY, WORK_PER_WRITE, WorkBudget},
};
pub use self::{
    applied_state::{
        initial_state::{CoreStartupState, SaveCheckpointError},
        log_pins::CHECKPOINTS_KEPT,
        outgoing_snapshots::SnapshotReport,
        state_pins::StatePins,
        transfer_holds::{HOLD_LEASE_US, TransferId},
    },
    client_principals::{ClientId, RequestOrigin, StreamId},
    halt_reason::HaltReason,
    panic_counts::PanicReport,
    reads::{
        BackupReadResult, BackupReadTask, DELIVERIES_AHEAD_MAX, DiskReadCompletion, DiskReadTask,
        Subscription,
    },
    replica::{
        data_loss_estimate::DataLossEstimate,
        election_guard::PEER_WAIT_US,
        lost_vote_recovery::{RaftStateReport, VoteRecovery},
        peer_protocol::{
            PEER_HELLO_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, PEER_VERSIONS, PeerDecodeError, PeerHello,
            PeerMessage, PeerStreamKind, RegisteredAddress,
        },
        to_protocol_resource,
    },
    response_queue::OutgoingResponse,
    settings::{CoreSettings, RaftTiming, WindowLimits},
    stats::{IoDriverStats, SocketStats},
};

/// A callback that the core calls whenever it starts a request or an internal operation, so that the driver can time
/// it. The core has no clock.
pub trait OperationStartCallback: Debug + Send + Sync {
    /// Called when a request or an internal operation starts. `what` is its name, and never contains client data.
    fn on_operation_start(&self, what: &'static str);
}

/// The sans-io core of a broker: Raft replication, request evaluation, the state machine and reads.
///
/// The driver submits events with the `handle_*` methods, calls [`BrokerCore::run_iteration`], and drains the core's
/// outputs with the `poll_*` methods.
///
/// Invariants:
/// 1. The speculative state, if there is one, is `state` plus the later entries up to its index. This broker proposed
///    all of them in the current term, in which it is the leader.
/// 2. A response is sent only once its content is committed, or once an entry or ReadIndex round that started after the
///    request arrived has confirmed leadership. Early acknowledgements and stale reads are exempt, because their
///    clients asked for weaker guarantees.
#[derive(Debug)]
pub struct BrokerCore {
    settings: CoreSettings,
    replica: Replica,
    state: AppliedState,
    /// `None` unless this broker is the leader.
    leader: Option<Leader>,
    /// Empty unless this broker is the leader.
    state_comparison: StateComparison,
    read_service: ReadService,
    clients: ClientRegistry,
    rate_limiter: RateLimiter,
    request_queue: RequestQueue,
    pending_responses: PendingResponses,
    /// The leader to which this follower has sent a ReadIndex request, and when to retry.
    pending_read_index: Option<(LeaderChanged, MonotonicTime)>,
    /// The leader under which the current subscriptions and watches started.
    leader_at_subscribe: Option<LeaderChanged>,
    responses: ResponseQueue,
    retention: RetentionScheduler,
    log_pins: LogPins,
    /// `None` until the driver reports it.
    checkpoint_size: Option<leader::CheckpointSize>,
    is_deleting_segments: bool,
    topic_trimmer: TopicTrimmer,
    outgoing_snapshots: OutgoingSnapshots,
    work_budget: WorkBudget,
    counters: BrokerCounters,
    request_counters: RequestCounters,
    panics: CaughtPanics,
    injected_panics: panic_counts::InjectedPanics,
    /// When this core was created.
    started_at: MonotonicTime,
    socket_stats: SocketStats,
    host_stats: IoDriverStats,
    /// The leader that was last announced to clients.
    announced_leader: Option<LeaderChanged>,
    /// The members that were last announced to clients.
    announced_members: Arc<ClusterMembership>,
    /// The addresses that this broker registers if it is the leader.
    pending_addresses: Vec<sequor_protocol::Member>,
    halt: Option<HaltReason>,
    operation_start_callback: Option<Arc<dyn OperationStartCallback>>,
}

impl BrokerCore {
    /// Creates a core from a recovered log and the state `start`. The entries up to `commit` are known to be committed.
    ///
    /// # Panics
    /// Panics if `start` does not [match](CoreStartupState::is_last_entry_in_log) the log.
    #[must_use]
    pub fn new(
        settings: CoreSettings,
        start: CoreStartupState,
        log: Log,
        commit: Index,
        now: MonotonicTime,
    ) -> Self {
        assert!(
            start.is_last_entry_in_log(&log),
            "the log does not contain the last entry of the start state"
        );
        let log_pins = LogPins::new(settings.window, start.compute_log_pins(), start.state().log_time_ms());
        let state = AppliedState::new(start, log.first_index(), settings.feature_level);
        let members = Arc::clone(state.machine().members());
        Self {
            replica: Replica::new(&settings, log, state.machine(), (state.applied_index(), commit), now),
            state,
            leader: None,
            state_comparison: StateComparison::default(),
            read_service: ReadService::new(settings.timeline),
            clients: ClientRegistry::default(),
            rate_limiter: RateLimiter::default(),
            request_queue: RequestQueue::default(),
            pending_responses: PendingResponses::default(),
            pending_read_index: None,
            leader_at_subscribe: None,
            responses: ResponseQueue::default(),
            retention: RetentionScheduler::default(),
            log_pins,
            checkpoint_size: None,
            is_deleting_segments: false,
            topic_trimmer: TopicTrimmer::default(),
            outgoing_snapshots: OutgoingSnapshots::new(),
            work_budget: WorkBudget::default(),
            counters: BrokerCounters::default(),
            request_counters: RequestCounters::default(),
            panics: CaughtPanics::default(),
            injected_panics: panic_counts::InjectedPanics::default(),
            started_at: now,
            socket_stats: SocketStats::default(),
            host_stats: IoDriverStats::default(),
            announced_leader: None,
            announced_members: members,
            pending_addresses: Vec::new(),
            halt: None,
            operation_start_callback: None,
            settings,
        }
    }

    /// Registers a connection whose certificate has the name `certificate`, optionally impersonating another principal.
    /// The default [`ClientId`] is the administrator.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::QuotaExceeded`] if the principal has reached its connection limit.
    pub fn register_client(
        &mut self,
        certificate: &str,
        impersonates: Option<&str>,
    ) -> Result<ClientId, Rejection> {
        let principal = Principal::new(certificate, impersonates);
        check_connection_quota(&self.clients, self.state.machine().kv().acl(), &principal)?;
        Ok(self.clients.register(principal))
    }

    /// Checks that a principal may have one more of this broker's `limit` connections, of which `count` are open.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::QuotaExceeded`] if the principal has its share of them.
    pub fn check_connection_share(
        &self,
        principal: &Principal,
        count: u64,
        limit: u64,
    ) -> Result<(), Rejection> {
        rate_limit::check_connection_share(
            &self.clients,
            self.state.machine().kv().acl(),
            principal,
            count,
            limit,
        )
    }

    /// Returns how many connections the principal in a certificate may have, or `None` if it has no limit of its own.
    #[must_use]
    pub fn connection_quota(&self, certificate: &str) -> Option<u64> {
        connection_quota(self.state.machine().kv().acl(), &Principal::new(certificate, None))
    }

    /// Charges a request of `bytes` bytes to the client's rate limits. The driver calls this before it decodes the
    /// request.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::QuotaExceeded`] if the client has exceeded a rate limit. The request is then not charged.
    pub fn charge_rate_limits(
        &mut self,
        now: MonotonicTime,
        client: ClientId,
        bytes: usize,
    ) -> Result<(), Rejection> {
        let Some(principal) = self.clients.non_admin_principal(client) else { return Ok(()) };
        self.rate_limiter.charge(now, self.state.machine().kv().acl(), principal, bytes)
    }

    /// Returns whether the principal with this certificate name is an administrator, according to this broker's applied
    /// state.
    #[must_use]
    pub fn is_administrator(&self, certificate: &str) -> bool {
        self.state.machine().kv().acl().is_administrator(certificate)
    }

    /// Unregisters a client that has disconnected. Its pending requests are rejected.
    pub fn unregister_client(&mut self, client: ClientId) {
        self.clients.unregister(client);
    }

    /// Returns whether the last event-loop iteration ended before everything was processed. If so, the driver should
    /// check for new events and then call [`BrokerCore::run_iteration`] again.
    #[must_use]
    pub fn needs_iteration(&self) -> bool {
        self.halt.is_none() && (self.replica.has_raft_output() || self.work_budget.is_exhausted())
    }

    /// Runs one event-loop iteration, which processes the events that the driver has submitted. The CPU budget limits
    /// an iteration to a few milliseconds, unless a single request takes longer. `wall_ms` is this machine's wall clock
    /// in milliseconds since the Unix epoch: see [`ClockStatus`](sequor_protocol::ClockStatus).
    pub fn run_iteration(&mut self, now: MonotonicTime, wall_ms: u64) {
        self.run_iteration_with_backpressure(now, wall_ms, &|_| true);
    }

    /// Like [`BrokerCore::run_iteration`], with backpressure: a transaction waits while `has_capacity` reports that its
    /// stream cannot take a response. A response can be a thousand times as large as its request.
    pub fn run_iteration_with_backpressure(
        &mut self,
        now: MonotonicTime,
        wall_ms: u64,
        has_capacity: &dyn Fn(StreamId) -> bool,
    ) {
        inject_bug!(ExpiryByWallClock, self.replica.clock_mut().sync_to_leader(wall_ms, now));
        self.work_budget.reset();
        self.expire_or_suspend_log_holds(now);
        self.replica.log_mut().expire_page_cache_residency(now.0);
        let members = self.state.machine().members();
        self.replica.update_wall_clock(now, i64::try_from(wall_ms).unwrap_or(i64::MAX), members.voters());
        self.replica.handle_slow_fsync(now, members);
        self.replica.hand_off_if_cpu_starved(now, members);
        self.replica.check_quorum_disk_space(now, members);
        self.drain_raft_output(now);

        if self.halt.is_none() {
            self.process_queued_requests(now, has_capacity);
            // A leader always sends the entries that it has just proposed, even if it is over budget. A follower can
            // wait for the next iteration.
            if self.is_leader() || !self.work_budget.is_exhausted() {
                self.drain_raft_output(now);
            }
        }

        if self.halt.is_none() {
            let ready = self.pending_responses.take_read_index_responses(self.state.applied_index());
            self.dispatch_responses(ready);
            self.replica.broadcast_commit_index(now);
            self.plan_disk_reclaim();
        }
        self.end_stale_subscriptions();
    }

    /// Returns whether this broker is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    /// Returns the current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<BrokerId> {
        self.replica.leader()
    }

    /// Returns the end offset of the records that are committed and applied on this broker.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.state.machine().end_offset()
    }

    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &Log {
        self.replica.log()
    }

    /// Returns the state machine as of [`BrokerCore::applied_index`].
    #[must_use]
    pub fn state(&self) -> &StateMachine {
        self.state.machine()
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.state.applied_index()
    }

    /// Returns the current log time in milliseconds.
    #[must_use]
    pub fn log_time_ms(&self, now: MonotonicTime) -> u64 {
        self.replica.log_time_ms(now)
    }

    /// Returns the index of the last entry that is known to be committed.
    #[must_use]
    pub fn commit_index(&self) -> Index {
        self.replica.commit_index()
    }

    /// Returns the reason why this core has halted, if it has. The driver must then stop the broker.
    #[must_use]
    pub fn halt_reason(&self) -> Option<&HaltReason> {
        self.halt.as_ref()
    }

    fn halt(&mut self, halt: HaltReason) {
        self.halt.get_or_insert(halt);
    }

    /// Sets the callback that is called whenever a request or an internal operation starts.
    pub fn set_operation_start_callback(&mut self, observer: Arc<dyn OperationStartCallback>) {
        self.operation_start_callback = Some(observer);
    }

    fn report_operation_start(&self, what: &'static str) {
        if let Some(observer) = &self.operation_start_callback {
            observer.on_operation_start(what);
        }
    }

    /// Processes Raft's pending output (`Ready` batches) until none is left or the CPU budget is used up. Always
    /// processes at least one batch.
    fn drain_raft_output(&mut self, now: MonotonicTime) {
        self.on_log_persisted(now);
        while self.halt.is_none() {
            self.update_leadership(now);
            self.report_operation_start("replicating entries");
            let work = match self.replica.next_raft_output() {
                Ok(Some(work)) => work,
                Ok(None) => break,
                Err(error) => return self.halt(HaltReason::Log(error)),
            };
            if let Err(halt) = self.process_raft_output(now, work) {
                return self.halt(halt);
            }

            self.on_log_persisted(now);
            if self.work_budget.is_exhausted() {
                break;
            }
        }
    }

    /// Notifies Raft of what has become durable, and sends the messages and early acknowledgements that waited for it.
    fn on_log_persisted(&mut self, now: MonotonicTime) {
        if self.halt.is_some() {
            return;
        }
        self.send_leader_only_acks();
        if let Err(halt) = self.replica.on_log_persisted(now) {
            self.halt(halt);
        }
    }

    fn process_raft_output(&mut self, now: MonotonicTime, work: RaftOutput) -> Result<(), HaltReason> {
        self.replica.send(now, work.messages)?;
        self.send_committed_responses();
        for (round, commit) in work.read_states {
            self.pending_responses.confirm_read_index_round(round, commit);
        }

        if !work.committed_entries.is_empty() {
            self.report_operation_start("applying entries");
        }
        for entry in work.committed_entries {
            self.apply_entry(now, &from_raft_entry(&entry))?;
        }
        self.replica.set_applied_index(self.state.applied_index());
        Ok(())
    }

    /// Applies one committed entry, and releases the reads that waited for it.
    fn apply_entry(&mut self, now: MonotonicTime, entry: &sequor_wal::Entry) -> Result<(), HaltReason> {
        let index = entry.index;
        let members = Arc::clone(self.state.machine().members());
        let keys = self.leader.as_mut().and_then(|leader| leader.take_speculative_kv(index));
        let is_new = keys.is_none();
        let mut writes = 0;
        let measurement = self.work_budget.start_measurement();
        self.state.apply(entry, keys, |effect, state| {
            writes += if is_new { effect.key_write_count() } else { 0 };
            self.read_service.notify_readers(effect, state, index);
        })?;

        // Advance the log time clock with each applied entry, so that it continues from the latest log time if this
        // broker becomes the leader.
        self.replica.clock_mut().observe_entry(self.state.machine().log_time_ms(), now);
        self.work_budget.charge(WORK_PER_ENTRY + (entry.data.len() / 1024 + writes) * WORK_PER_WRITE);
        self.work_budget.charge_measured(measurement);
        inject_bug!(ProducersLostAtRestart if index == self.replica.commit_at_startup(), self.state.clear_producers());
        if let Some(leader) = &mut self.leader {
            leader.reconcile_speculative_state(&self.state);
            self.state_comparison.record_applied_entry(&self.state);
        }
        let reads = self.pending_responses.take_applied_reads(index);
        self.dispatch_responses(reads);

        // A broker applies the entry that removes it from the cluster, and only then halts.
        self.apply_membership(index, &members)
    }

    fn applied_view(&self) -> AppliedView<'_> {
        AppliedView { state: &self.state, replica: &self.replica, budget: &self.work_budget }
    }

    /// Makes the next `count` operations with this name panic after they have modified the leader's draft. The name is
    /// that of a write request, `LeaseExpiry` or `Retention`.
    #[doc(hidden)]
    pub fn inject_panics(&mut self, operation: &'static str, count: u32) {
        self.injected_panics.schedule(operation, count);
    }
}
