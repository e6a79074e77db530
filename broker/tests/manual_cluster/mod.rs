//! A cluster of three sans-io broker cores; more brokers can join. The test drives all disk writes and messages
//! manually.

#![allow(dead_code, reason = "each test file uses only a part of this module")]

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use sequor_broker::core::{
    BrokerCore, ClientId, CoreSettings, CoreStartupState, HaltReason, PeerMessage, RaftTiming, RequestOrigin,
    StreamId, WindowLimits, time::MonotonicTime,
};
use sequor_client::{
    core::Transaction,
    protocol::{
        AppendRequest, AppendResponse, BrokerId, ClusterId, Epoch, IdempotencyKey, Incarnation, Instance,
        Offset, Op, OpenProducerRequest, OpenSessionRequest, ProducerId, Request, RequestId, RequestMetadata,
        Response, Sequence, SessionPurpose, Timeline, Token, batch::BatchBuilder,
    },
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member},
    entry_effects::FEATURE_LEVEL,
};
use sequor_wal::{BrokerIdentity, RecoveredLog, WriteTask, disk::memory::MemoryDisk, open_trimmed};

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(crate) const TIMELINE: Timeline = Timeline([8; 16]);
pub(crate) const TICK_US: u64 = 10_000;
pub(crate) const HEARTBEAT_TICKS: u64 = 3;

/// The cores of a cluster, and the messages and write tasks in flight.
pub(crate) struct ManualCluster {
    pub now: MonotonicTime,
    /// The wall clock of each broker at time zero, in milliseconds since the Unix epoch, modulo 2^64.
    wall_origins_ms: [u64; 3],
    pub cores: Vec<BrokerCore>,
    pub disks: Vec<MemoryDisk>,
    pub messages: VecDeque<(u64, u64, PeerMessage)>,
    pub write_tasks: Vec<Option<WriteTask>>,
    pub next_request_id: u64,
    /// All messages to and from this broker are dropped.
    pub partitioned_broker: Option<u64>,
    /// The fencing tokens that each request carries.
    pub fencing_tokens: Vec<Token>,
}

impl ManualCluster {
    pub(crate) fn start() -> Self {
        Self::start_with_levels(&genesis(), [FEATURE_LEVEL; 3])
    }

    /// Starts brokers that support these feature levels.
    pub(crate) fn start_with_levels(genesis: &InitialClusterConfig, levels: [u16; 3]) -> Self {
        let start = |(id, level)| {
            let (_, disk) = core(id, genesis);
            (restart_with_level(&disk, id, genesis, level), disk)
        };
        let (cores, disks) = (1..).zip(levels).map(start).unzip();
        let write_tasks = (0..3).map(|_| None).collect();
        let messages = VecDeque::new();
        Self {
            now: MonotonicTime(0),
            wall_origins_ms: [0; 3],
            cores,
            disks,
            messages,
            write_tasks,
            next_request_id: 0,
            partitioned_broker: None,
            fencing_tokens: Vec::new(),
        }
    }

    /// Starts a cluster in which broker 1 is the leader and has applied its no-op entry.
    pub(crate) fn with_leader() -> Self {
        let mut cluster = Self::start();
        cluster.elect_first_broker();
        cluster
    }

    /// Like `with_leader`, with these limits of the window.
    pub(crate) fn with_window(window: WindowLimits) -> Self {
        let mut cluster = Self::start();
        for ((id, core), disk) in (1..).zip(&mut cluster.cores).zip(&cluster.disks) {
            let start = CoreStartupState::initial(CLUSTER, &genesis());
            *core = restart_with_window(window, start, disk, id, FEATURE_LEVEL);
        }
        cluster.elect_first_broker();
        cluster
    }

    /// Ticks only broker 1, until it is the leader.
    pub(crate) fn elect_first_broker(&mut self) {
        while !self.cores[0].is_leader() {
            self.now = self.now + TICK_US;
            self.cores[0].handle_tick(self.now);
            self.run_until_idle();
        }
        self.run_until_idle();
    }

    pub(crate) fn core(&mut self, id: u64) -> &mut BrokerCore {
        &mut self.cores[usize::try_from(id - 1).unwrap()]
    }

    /// Runs the event loop of a broker until it is idle. Its messages and its write task stay in flight.
    pub(crate) fn run_iteration(&mut self, id: u64) {
        let clock_ms =
            self.wall_origins_ms.get(usize::try_from(id - 1).unwrap()).copied().unwrap_or_default();
        let now = self.now;
        let wall_ms = clock_ms.wrapping_add(self.now.0 / 1000);
        let core = self.core(id);
        core.run_iteration(now, wall_ms);
        while core.needs_iteration() {
            core.run_iteration(now, wall_ms);
        }

        if let Some(HaltReason::Removed) = core.halt_reason() {
            return;
        }

        assert!(
            matches!(core.halt_reason(), None | Some(HaltReason::NeedsSnapshot { .. })),
            "{:?}",
            core.halt_reason()
        );

        while let Some(copy_job) = core.poll_backup_read() {
            core.handle_backup_read(now, copy_job.run());
        }

        let messages: Vec<_> = std::iter::from_fn(|| core.poll_peer_message()).collect();
        while let Some(task) = core.poll_preallocate_task(now) {
            core.handle_segment_preallocated(now, task.run().unwrap());
        }
        if let Some(task) = core.poll_durable_end_task(now) {
            task.run().unwrap();
            core.handle_durable_end_recorded();
        }

        let write_task = core.poll_write_task(now);
        let partitioned = self.partitioned_broker;
        let delivered =
            messages.into_iter().filter(|(to, _)| partitioned != Some(id) && partitioned != Some(to.0));
        self.messages.extend(delivered.map(|(to, message)| (id, to.0, message)));
        if write_task.is_some() {
            self.write_tasks[usize::try_from(id - 1).unwrap()] = write_task;
        }
    }

    /// Runs the pending write task of a broker. Returns `false` if it has none.
    pub(crate) fn run_write_task(&mut self, id: u64) -> bool {
        let Some(write_task) = self.write_tasks[usize::try_from(id - 1).unwrap()].take() else {
            return false;
        };
        let now = self.now;
        let done = write_task.run().unwrap();
        self.core(id).handle_write_completion(now, done);
        self.run_iteration(id);
        true
    }

    /// Delivers all messages in flight to a broker.
    pub(crate) fn deliver_to(&mut self, id: u64) {
        let now = self.now;
        for (from, to, message) in std::mem::take(&mut self.messages) {
            if to == id {
                self.core(id).handle_peer_message(now, BrokerId(from), message);
            } else {
                self.messages.push_back((from, to, message));
            }
        }
        self.run_iteration(id);
    }

    /// Runs all write tasks and delivers all messages, until the cluster is idle.
    pub(crate) fn run_until_idle(&mut self) {
        self.broker_ids().for_each(|id| self.run_iteration(id));
        loop {
            // Drop messages to brokers that have not been started yet.
            let all = self.broker_ids();
            self.messages.retain(|(_, to, _)| all.contains(to));
            let synced = self.broker_ids().filter(|id| self.run_write_task(*id)).count();
            if synced == 0 && self.messages.is_empty() {
                return;
            }
            self.broker_ids().for_each(|id| self.deliver_to(id));
        }
    }

    /// Returns the ids of all brokers.
    pub(crate) fn broker_ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.cores.len() as u64
    }

    /// Starts the next broker with the initial cluster state and an empty log, and returns its id.
    pub(crate) fn start_next_broker(&mut self) -> u64 {
        let id = self.broker_ids().end() + 1;
        let (core, disk) = core(id, &genesis());
        self.cores.push(core);
        self.disks.push(disk);
        self.write_tasks.push(None);
        id
    }

    /// Advances time for all brokers by `ticks`.
    pub(crate) fn advance_ticks(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now = self.now + TICK_US;
            let now = self.now;
            self.cores.iter_mut().for_each(|core| core.handle_tick(now));
            self.run_until_idle();
        }
    }

    /// Advances time until all brokers have applied the same entries.
    pub(crate) fn run_until_converged(&mut self) {
        for _ in 0..100 {
            if self.cores.iter().all(|core| core.applied_index() == self.cores[0].applied_index()) {
                return;
            }
            self.advance_ticks(1);
        }
        panic!("the brokers do not converge");
    }

    /// Sets the wall clocks, and advances time until the leader has learned of them. The clocks show these times when
    /// this returns.
    pub(crate) fn set_clocks(&mut self, wall_times_ms: [u64; 3]) {
        let propagated_at = self.now + (HEARTBEAT_TICKS + 1) * TICK_US;
        self.wall_origins_ms = wall_times_ms.map(|wall_ms| wall_ms.wrapping_sub(propagated_at.0 / 1000));
        self.advance_ticks(HEARTBEAT_TICKS + 1);
    }

    /// Sends a request to broker 1, without waiting for the response.
    pub(crate) fn send(&mut self, request: Request) -> RequestId {
        self.send_as(ClientId::default(), request)
    }

    pub(crate) fn send_as(&mut self, client: ClientId, request: Request) -> RequestId {
        self.next_request_id += 1;
        let now = self.now;
        let id = RequestId(self.next_request_id);
        let context = RequestMetadata {
            timeout_ms: 1000,
            tokens: self.fencing_tokens.clone(),
            ..RequestMetadata::default()
        };
        self.core(1).handle_request(
            now,
            RequestOrigin { stream: StreamId(1), id, client },
            &context,
            request,
        );
        id
    }

    /// Returns the next response of broker 1, if any.
    pub(crate) fn poll_response(&mut self) -> Option<(RequestId, Response)> {
        self.core(1).poll_response().map(|reply| (reply.caller.id, reply.response))
    }

    /// Sends a request, runs the cluster until it is idle, and returns the response.
    pub(crate) fn call(&mut self, request: Request) -> Response {
        self.call_as(ClientId::default(), request)
    }

    /// Like `call`, as `client` instead of the administrator.
    pub(crate) fn call_as(&mut self, client: ClientId, request: Request) -> Response {
        let id = self.send_as(client, request);
        self.run_until_idle();
        let (response_id, response) = self.poll_response().expect("an idle cluster has responded");
        assert_eq!(response_id, id);
        response
    }

    /// Sends a request, and returns a response that needs only one event-loop iteration of broker 1.
    pub(crate) fn call_immediate(&mut self, request: Request) -> Response {
        let id = self.send(request);
        self.run_iteration(1);
        let (response_id, response) = self.poll_response().expect("the response is immediate");
        assert_eq!(response_id, id);
        response
    }

    /// Returns a request for a transaction with a new idempotency key.
    pub(crate) fn idempotent_txn_request(&mut self, transaction: Transaction) -> Request {
        self.next_request_id += 1;
        let now = self.now;
        let id = u128::from(self.next_request_id).to_le_bytes();
        transaction
            .into_idempotent_request(IdempotencyKey { id, until_ms: self.core(1).log_time_ms(now) + 60_000 })
            .into()
    }

    pub(crate) fn transact(&mut self, transaction: Transaction) -> Response {
        let request = self.idempotent_txn_request(transaction);
        self.call(request)
    }

    /// Applies these ops in one transaction, which must succeed.
    pub(crate) fn commit_ops(&mut self, ops: impl IntoIterator<Item = Op>) {
        let response = self.transact(ops.into_iter().fold(Transaction::new(), Transaction::then));
        assert!(matches!(response, Response::Txn(_)), "{response:?}");
    }

    /// Grants a lease.
    pub(crate) fn grant_lease(&mut self, ttl_ms: u64) -> ProducerId {
        let instance = Instance(u128::from(self.next_request_id).to_be_bytes());
        match self.call(
            OpenSessionRequest { instance, ttl_ms, purpose: SessionPurpose::Lease, requested_id: None }
                .into(),
        ) {
            Response::OpenSession(session) => session.id,
            other => panic!("not granted: {other:?}"),
        }
    }

    pub(crate) fn open_producer(&mut self, name: &str) -> ProducerId {
        match self.call(open_request(name)) {
            Response::OpenProducer(producer) => producer.id,
            other => panic!("not opened: {other:?}"),
        }
    }
}

pub(crate) fn open_request(name: &str) -> Request {
    Request::OpenProducer(OpenProducerRequest {
        name: name.into(),
        instance: Instance([1; 16]),
        expected_epoch: Epoch(0),
    })
}

pub(crate) fn genesis() -> InitialClusterConfig {
    let member = |id: u8| Member {
        id: BrokerId(id.into()),
        address: format!("broker-{id}:7400"),
        certificate_fingerprint: [id; 32],
    };
    InitialClusterConfig::new((1..=3).map(member).collect(), ClusterWideSettings::default()).unwrap()
}

/// Creates a broker on a new disk.
pub(crate) fn core(id: u64, genesis: &InitialClusterConfig) -> (BrokerCore, MemoryDisk) {
    let disk = MemoryDisk::new();
    let identity =
        BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: id, incarnation: None };
    BrokerIdentity::create(&disk, &identity).unwrap();
    BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    (restart(&disk, id, genesis), disk)
}

/// Starts a broker on a disk that already has a log.
pub(crate) fn restart(disk: &MemoryDisk, id: u64, genesis: &InitialClusterConfig) -> BrokerCore {
    restart_with_level(disk, id, genesis, FEATURE_LEVEL)
}

/// Like `restart`, as a version that supports this feature level.
pub(crate) fn restart_with_level(
    disk: &MemoryDisk,
    id: u64,
    genesis: &InitialClusterConfig,
    level: u16,
) -> BrokerCore {
    restart_from(CoreStartupState::initial(CLUSTER, genesis), disk, id, level)
}

/// Like `restart_with_level`, from the state `start`.
pub(crate) fn restart_from(start: CoreStartupState, disk: &MemoryDisk, id: u64, level: u16) -> BrokerCore {
    restart_with_window(WindowLimits::default(), start, disk, id, level)
}

/// Like `restart_from`, with these limits of the window.
fn restart_with_window(
    window: WindowLimits,
    start: CoreStartupState,
    disk: &MemoryDisk,
    id: u64,
    level: u16,
) -> BrokerCore {
    let identity = BrokerIdentity::load(disk).unwrap();
    let sizes = sequor_wal::LogSettings { segment_bytes: 4 << 20, ..sequor_wal::LogSettings::default() };
    let opened = open_trimmed(start.last_entry(), Arc::new(disk.clone()), &identity, sizes, |_, _| {});
    let RecoveredLog { log, commit_index, .. } = opened.unwrap();

    let settings = CoreSettings {
        cluster: CLUSTER,
        timeline: TIMELINE,
        broker: BrokerId(id),
        incarnation: Incarnation([1; 16]),
        tick_us: TICK_US,
        timing: RaftTiming { heartbeat_ticks: HEARTBEAT_TICKS as u32, election_ticks: 15 },
        feature_level: level,
        window,
        seed: id,
    };
    BrokerCore::new(settings, start, log, commit_index, MonotonicTime(0))
}

pub(crate) fn batch(producer: ProducerId, first: u64, value: &str) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push_value(None, value.as_bytes(), 0).unwrap();
    builder.seal(producer, Epoch(1), Sequence(first))
}

pub(crate) fn append_request(producer: ProducerId, first: u64, value: &str) -> Request {
    let batch = batch(producer, first, value);
    Request::Append(AppendRequest::new(batch, Sequence(0)))
}

pub(crate) fn offset_of(response: &Response) -> (Offset, bool) {
    match response {
        Response::Append(AppendResponse { first, duplicate, .. }) => (*first, *duplicate),
        other => panic!("not written: {other:?}"),
    }
}

/// Builds a peer message that a correct broker would not send at this moment.
pub(crate) fn forged_message(kind: MessageType, from: u64, to: u64, term: u64) -> PeerMessage {
    let mut raft = Message { from, to, term, ..Message::default() };
    raft.set_msg_type(kind);
    PeerMessage {
        raft,
        prev_log_checksum: 0,
        log_time_ms: 0,
        wall_ms: 0,
        feature_level: 1,
        scheduling_delay_ms: 0,
        has_subscribers: false,
        is_from_leader_with_checkpoint: false,
        reports_lost_commits: false,
    }
}
