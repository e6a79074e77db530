//! A single broker on an in-memory disk, and a follower state machine that applies the same entries.

use std::{collections::BTreeMap, sync::Arc};

use sequor_broker::core::{
    BrokerCore, CHECKPOINTS_KEPT, CoreSettings, CoreStartupState, RaftTiming, RequestOrigin, StreamId,
    applied_state::restore::CheckpointSet, time::MonotonicTime,
};
use sequor_protocol::{
    BrokerId, ClusterId, Incarnation, Request, RequestId, RequestMetadata, Response, RetryClass, Timeline,
    Token, frame, limits::TRANSACTION_WORK_UNITS_MAX,
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member},
    cpu_cost::CostMeter,
    entry_effects::{EntryEffectIter, FEATURE_LEVEL},
    state_machine::StateMachine,
};
use sequor_wal::{
    BrokerIdentity, Checkpoint, IoPriority, RecoveredLog, WriteTask, disk::memory::MemoryDisk, open_trimmed,
};

use crate::checks::restore::restore_and_reopen;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TIMELINE: Timeline = Timeline([8; 16]);
const TICK_US: u64 = 100_000;
const STREAM: StreamId = StreamId(1);
/// The size of deliveries in bytes, as in the real driver.
const DELIVERY_BYTES: usize = 256 << 10;
/// Maximum number of event-loop iterations that one event may cause.
const ITERATIONS_MAX: usize = 10_000;
/// Maximum CPU cost of one iteration or entry, in work units: that of the most expensive request, plus a margin for
/// others.
const ITERATION_WORK_UNITS_MAX: u64 = 4 * TRANSACTION_WORK_UNITS_MAX as u64;
const DISK_NEVER_FAILS: &str = "a disk in memory does not fail";

/// The leader of a single-broker cluster.
#[derive(Debug)]
pub(super) struct SingleNodeBroker {
    pub(super) core: BrokerCore,
    disk: MemoryDisk,
    /// The state of a follower, and the index of the last entry that it has applied.
    follower_state_and_index: (StateMachine, u64),
    now: MonotonicTime,
    last_request_id: u64,
    /// The fencing tokens that each request carries.
    pub(super) fencing_tokens: Vec<Token>,
}

impl SingleNodeBroker {
    pub(super) fn new() -> Self {
        let disk = MemoryDisk::new();
        let initial_config = InitialClusterConfig::new(members(), ClusterWideSettings::default());
        let initial_config = initial_config.expect("one member is a cluster");
        initial_config.to_checkpoint(CLUSTER).save(&disk, &IoPriority::high()).expect(DISK_NEVER_FAILS);

        let core = start_core(&disk, MonotonicTime(0));
        let follower_state_and_index = (StateMachine::new(&initial_config), 0);
        let mut broker = Self {
            core,
            disk,
            follower_state_and_index,
            now: MonotonicTime(0),
            last_request_id: 0,
            fencing_tokens: Vec::new(),
        };
        broker.become_leader();
        broker
    }

    pub(super) fn log_time_ms(&self) -> u64 {
        self.core.log_time_ms(self.now)
    }

    /// Sends requests concurrently. Returns the response to each, after checking that there is exactly one, and that it
    /// fits its frame. A request that the client library would not send gets the library's error.
    pub(super) fn call_concurrently(&mut self, requests: &[Request]) -> Vec<Response> {
        let context = RequestMetadata {
            timeout_ms: 60_000,
            tokens: self.fencing_tokens.clone(),
            ..RequestMetadata::default()
        };

        let mut responses = BTreeMap::new();
        for request in requests {
            self.last_request_id += 1;
            let caller = RequestOrigin {
                stream: STREAM,
                id: RequestId(self.last_request_id),
                ..RequestOrigin::default()
            };
            match frame::encode_request(caller.id, &context, request) {
                Ok(_) => self.core.handle_request(self.now, caller, &context, request.clone()),
                Err(rejection) => _ = responses.insert(caller.id, Response::Rejected(rejection)),
            }
        }

        for (id, response) in self.run_until_idle() {
            assert!(responses.insert(id, response).is_none(), "request {id} has two responses");
        }
        assert_eq!(responses.len(), requests.len(), "each request has a response");
        responses.into_values().collect()
    }

    /// Sends one request, and retries it as long as the error is temporary.
    pub(super) fn call_with_retries(&mut self, request: impl Into<Request>) -> Response {
        let request = [request.into()];
        for _ in 0..ITERATIONS_MAX {
            match self.call_concurrently(&request).swap_remove(0) {
                Response::Rejected(rejection) if rejection.retry_class() == RetryClass::Backoff => {
                    self.advance_ticks(1);
                }
                response => return response,
            }
        }
        panic!("a temporary error does not end");
    }

    /// Starts a subscription or a watch. Returns the deliveries up to the end of the log, and checks that each fits
    /// into a protocol frame.
    pub(super) fn read_stream(&mut self, request: impl Into<Request>) -> Vec<Response> {
        let mut deliveries = Vec::new();
        self.call_with_retries(request);
        let id = RequestId(self.last_request_id);
        self.core.handle_delivery_consumed(STREAM, id);

        while let Some(reply) = self.core.poll_subscriber_delivery(DELIVERY_BYTES) {
            deliveries.push(assert_fits_frame(id, reply.response));
            assert!(deliveries.len() < ITERATIONS_MAX, "the deliveries do not end");
            self.core.handle_delivery_consumed(STREAM, id);
        }

        assert_eq!(self.core.poll_panic(), None);
        self.core.handle_unsubscribed(STREAM, id);
        deliveries
    }

    /// Advances the time by this many ticks of 100 ms.
    pub(super) fn advance_ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now = self.now + TICK_US;
            self.core.handle_tick(self.now);
            assert!(self.run_until_idle().is_empty(), "no request is open");
        }
    }

    /// Writes a checkpoint, and removes the segments that are no longer needed.
    pub(super) fn write_checkpoint(&mut self) {
        let state = self.core.capture_state().expect("the log is readable");
        let (retention_bounds, _) = state
            .write_verified_checkpoint(&self.disk, &IoPriority::high())
            .expect("the checkpoint is readable");
        Checkpoint::prune(&self.disk, CHECKPOINTS_KEPT).expect(DISK_NEVER_FAILS);
        self.core.handle_checkpoint_durable(retention_bounds);
        if let Some(removal) = self.core.poll_segment_deletion() {
            removal.run().expect(DISK_NEVER_FAILS);
            self.core.handle_segments_removed();
        }
    }

    /// Restarts the broker from its newest checkpoint.
    pub(super) fn restart(&mut self) {
        // A restart rebuilds the indexes, and would hide a wrong one.
        self.core.check_invariants();
        self.core = start_core(&self.disk, self.now);
        self.become_leader();
    }

    /// Restores a backup of this broker's state as the initial state of a new cluster.
    pub(super) fn check_backup_restores(&self) {
        let set = CheckpointSet::load(&self.disk, self.core.log().first_index()).expect(DISK_NEVER_FAILS);
        let set = set.expect("a checkpoint matches the log");
        let report =
            restore_and_reopen(&self.core, &set, None).expect("a new cluster starts from the backup");
        assert_eq!(report.point.hash(), self.core.state().hash(), "a backup holds the broker's state");
    }

    fn become_leader(&mut self) {
        while !self.core.is_leader() {
            self.advance_ticks(1);
        }
    }

    /// Runs the core until it is idle. Returns the responses.
    fn run_until_idle(&mut self) -> Vec<(RequestId, Response)> {
        let core = &mut self.core;
        let now = self.now;
        let mut responses = Vec::new();
        for iterations in 0.. {
            assert!(iterations < ITERATIONS_MAX, "the work does not end");
            let meter = CostMeter::start();
            core.run_iteration(now, 0);
            while let Some(reply) = core.poll_response() {
                responses.push((reply.caller.id, assert_fits_frame(reply.caller.id, reply.response)));
            }

            assert!(
                meter.units_used() <= ITERATION_WORK_UNITS_MAX,
                "one iteration takes {} work units",
                meter.units_used()
            );
            assert_eq!(core.poll_panic(), None);
            assert!(core.halt_reason().is_none(), "the broker has halted: {:?}", core.halt_reason());

            while let Some(task) = core.poll_preallocate_task(now) {
                core.handle_segment_preallocated(now, task.run().expect(DISK_NEVER_FAILS));
            }

            match core.poll_write_task(now).as_ref().map(WriteTask::run) {
                Some(done) => core.handle_write_completion(now, done.expect(DISK_NEVER_FAILS)),
                None if core.needs_iteration() => {}
                None => break,
            }
        }

        self.apply_as_follower();
        responses
    }

    /// Applies the new entries as a follower does.
    fn apply_as_follower(&mut self) {
        let (state, applied) = &mut self.follower_state_and_index;
        for index in *applied + 1..=self.core.applied_index() {
            let data = self.core.log().entry(index).expect("an applied entry is readable").data;
            if data.is_empty() {
                continue;
            }

            let meter = CostMeter::start();
            let effects = EntryEffectIter::from_entry_data(data).expect("the entry has an envelope");
            assert!(
                state.begin_entry(index, effects.header.log_time_ms, effects.header.wall_ms),
                "log time never decreases"
            );

            for effect in effects {
                let applied = state.apply(&effect.expect("the effect is readable"));
                assert!(applied.is_ok(), "a follower evaluates entry {index} differently");
            }

            assert!(
                meter.units_used() <= ITERATION_WORK_UNITS_MAX,
                "entry {index} takes {} work units",
                meter.units_used()
            );
        }

        if self.core.applied_index() >= *applied {
            *applied = self.core.applied_index();
            assert_eq!(state.hash(), self.core.state().hash(), "leader and follower have the same state");
        }
    }
}

fn members() -> Vec<Member> {
    vec![Member { id: BrokerId(1), address: "broker-1:7400".into(), certificate_fingerprint: [1; 32] }]
}

/// Starts a core from the newest checkpoint on a disk.
fn start_core(disk: &MemoryDisk, now: MonotonicTime) -> BrokerCore {
    let checkpoint = Checkpoint::load_latest(disk).expect(DISK_NEVER_FAILS).expect("the genesis is there");
    let state = CoreStartupState::from_checkpoint(&checkpoint).expect("the checkpoint is readable");
    let identity = BrokerIdentity {
        cluster_id: CLUSTER.0,
        timeline_id: TIMELINE.0,
        broker_id: 1,
        incarnation: Some([1; 16]),
    };
    let sizes =
        sequor_wal::LogSettings { segment_bytes: 3 << 20, block_bytes_max: 5 << 18, ..Default::default() };
    let opened = open_trimmed(state.last_entry(), Arc::new(disk.clone()), &identity, sizes, |_, _| {});
    let RecoveredLog { log, commit_index, .. } = opened.expect("the log is readable");

    let settings = CoreSettings {
        window: Default::default(),
        cluster: CLUSTER,
        timeline: TIMELINE,
        broker: BrokerId(1),
        incarnation: Incarnation([1; 16]),
        tick_us: TICK_US,
        timing: RaftTiming { heartbeat_ticks: 1, election_ticks: 3 },
        feature_level: FEATURE_LEVEL,
        seed: 1,
    };
    BrokerCore::new(settings, state, log, commit_index, now)
}

/// Checks that a response fits into a protocol frame. Otherwise the client would get an error for a request that may be
/// committed.
fn assert_fits_frame(id: RequestId, response: Response) -> Response {
    if let Err(rejection) = frame::encode_response(id, &response) {
        let kind: String =
            format!("{response:?}").chars().take_while(|character| character.is_alphabetic()).collect();
        panic!("the response {kind} does not fit its frame: {rejection}");
    }
    response
}
