//! A single broker on a disk in memory, and a replica that applies the same entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use sequor_protocol::limits::TRANSACTION_STEPS_MAX;
use sequor_protocol::{BrokerId, Class, ClusterId, Context, Incarnation, Lineage, Request, RequestId, Response, Token, frame};
use sequor_state::cluster::genesis::{Genesis, Member, Settings as Shared};
use sequor_state::effect::{Effects, LEVEL};
use sequor_state::machine::Machine;
use sequor_state::work::Meter;
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{Checkpoint, Haste, Identity, Opened, Ticket, open_after};

use crate::core::applied::snapshot::Snapshot;
use crate::core::time::Time;
use crate::core::{CHECKPOINTS_KEPT, Caller, Core, Settings, Start, StreamId, Timing};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const LINEAGE: Lineage = Lineage([8; 16]);
const TICK_US: u64 = 100_000;
const STREAM: StreamId = StreamId(1);
/// The size of deliveries, as in the real driver. Bytes.
const DELIVERY_BYTES: usize = 256 << 10;
/// Most passes that one event may cause.
const PASSES_MAX: usize = 10_000;
/// Most work in one pass or entry: that of the most expensive request, and of some others. Steps.
const PASS_STEPS_MAX: u64 = 4 * TRANSACTION_STEPS_MAX as u64;
const DISK_WORKS: &str = "a disk in memory does not fail";

/// A broker that is the leader of a cluster of one.
#[derive(Debug)]
pub(super) struct Broker {
    pub(super) core: Core,
    disk: MemoryDisk,
    /// The state of a follower, and the index of the last entry that it has applied.
    replica: (Machine, u64),
    now: Time,
    last_id: u64,
    /// The fencing tokens that each request carries.
    pub(super) tokens: Vec<Token>,
}

impl Broker {
    pub(super) fn new() -> Self {
        let (disk, genesis) = (MemoryDisk::new(), Genesis::new(members(), Shared::default()));
        let genesis = genesis.expect("one member is a cluster");
        genesis.checkpoint(CLUSTER).save(&disk, &Haste::at_once()).expect(DISK_WORKS);
        let (core, replica) = (start(&disk, Time(0)), (Machine::new(&genesis), 0));
        let mut broker = Self { core, disk, replica, now: Time(0), last_id: 0, tokens: Vec::new() };
        broker.elect();
        broker
    }

    pub(super) fn log_time_ms(&self) -> u64 {
        self.core.log_time_ms(self.now)
    }

    /// Sends requests concurrently. Returns the response to each, after checking that there is exactly one, and that it
    /// fits its frame. A request that the client library would not send gets the library's error.
    pub(super) fn call_all(&mut self, requests: &[Request]) -> Vec<Response> {
        let context = Context { deadline_ms: 60_000, tokens: self.tokens.clone(), ..Context::default() };
        let mut responses = BTreeMap::new();
        for request in requests {
            self.last_id += 1;
            let caller = Caller { stream: STREAM, id: RequestId(self.last_id), ..Caller::default() };
            match frame::encode_request(caller.id, &context, request) {
                Ok(_) => self.core.handle_request(self.now, caller, &context, request.clone()),
                Err(refusal) => _ = responses.insert(caller.id, Response::Refused(refusal)),
            }
        }
        for (id, response) in self.run() {
            assert!(responses.insert(id, response).is_none(), "request {id} has two responses");
        }
        assert_eq!(responses.len(), requests.len(), "each request has a response");
        responses.into_values().collect()
    }

    /// Sends one request, and retries it as long as the error is temporary.
    pub(super) fn call(&mut self, request: impl Into<Request>) -> Response {
        let request = [request.into()];
        for _ in 0..PASSES_MAX {
            match self.call_all(&request).swap_remove(0) {
                Response::Refused(refusal) if refusal.class() == Class::Later => self.wait(1),
                response => return response,
            }
        }
        panic!("a temporary error does not end");
    }

    /// Subscribes or watches. Returns the deliveries up to the end of the log, each of which has to fit its frame.
    pub(super) fn read_stream(&mut self, request: impl Into<Request>) -> Vec<Response> {
        let mut deliveries = Vec::new();
        self.call(request);
        let id = RequestId(self.last_id);
        self.core.handle_taken(STREAM, id);
        while let Some(reply) = self.core.poll_delivery(DELIVERY_BYTES) {
            deliveries.push(framed(id, reply.response));
            assert!(deliveries.len() < PASSES_MAX, "the deliveries do not end");
            self.core.handle_taken(STREAM, id);
        }
        assert_eq!(self.core.poll_panic(), None);
        self.core.handle_unsubscribed(STREAM, id);
        deliveries
    }

    /// Lets this many ticks of 100 ms pass.
    pub(super) fn wait(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now = self.now + TICK_US;
            self.core.handle_tick(self.now);
            assert!(self.run().is_empty(), "no request is open");
        }
    }

    /// Writes a checkpoint, and removes the segments that are no longer needed.
    pub(super) fn checkpoint(&mut self) {
        let state = self.core.freeze().expect("the log is readable");
        let (needs, _) = state.save(&self.disk, &Haste::at_once()).expect("the checkpoint is readable");
        Checkpoint::prune(&self.disk, CHECKPOINTS_KEPT).expect(DISK_WORKS);
        if let Some(removal) = self.core.handle_checkpoint(needs) {
            self.core.handle_removed(removal.run().expect(DISK_WORKS));
        }
    }

    /// Starts the broker again, from its newest checkpoint.
    pub(super) fn restart(&mut self) {
        self.core = start(&self.disk, self.now);
        self.elect();
    }

    /// Restores the state that a backup would hold, as the first state of a new cluster.
    pub(super) fn restore_backup(&self) {
        let snapshot = Snapshot::oldest(&self.disk, self.core.log().first_index()).expect(DISK_WORKS);
        let Snapshot { index, content, .. } = snapshot.expect("a checkpoint matches the log");
        let checkpoint = Checkpoint::decode(index, &content).expect("the file is whole");
        let state = Start::read(&checkpoint).expect("the checkpoint is readable");
        let state = state.replay(self.core.log()).expect("the log follows from the checkpoint");
        assert_eq!(state.state().hash(), self.core.state().hash(), "a backup holds the broker's state");
        let renewed = state.renewed(members(), 1 << 31).expect("one member is a cluster");
        Start::read(&renewed.checkpoint()).expect("a new cluster starts from the restored state");
    }

    fn elect(&mut self) {
        while !self.core.leads() {
            self.wait(1);
        }
    }

    /// Runs the core until it is idle. Returns the responses.
    fn run(&mut self) -> Vec<(RequestId, Response)> {
        let (core, now, mut responses) = (&mut self.core, self.now, Vec::new());
        for passes in 0.. {
            assert!(passes < PASSES_MAX, "the work does not end");
            let meter = Meter::start();
            core.pass(now, 0);
            while let Some(reply) = core.poll_reply() {
                responses.push((reply.caller.id, framed(reply.caller.id, reply.response)));
            }
            assert!(meter.steps() <= PASS_STEPS_MAX, "one pass takes {} steps", meter.steps());
            assert_eq!(core.poll_panic(), None);
            assert!(core.halted().is_none(), "the broker has halted: {:?}", core.halted());
            while let Some(order) = core.poll_spare(now) {
                core.handle_spare(now, order.run().expect(DISK_WORKS));
            }
            match core.poll_ticket(now).as_ref().map(Ticket::run) {
                Some(done) => core.handle_synced(now, done.expect(DISK_WORKS)),
                None if core.wants_pass() => {}
                None => break,
            }
        }
        self.replicate();
        responses
    }

    /// Applies the new entries as a follower does.
    fn replicate(&mut self) {
        let (state, applied) = &mut self.replica;
        for index in *applied + 1..=self.core.applied_index() {
            let data = self.core.log().entry(index).expect("an applied entry is readable").data;
            if data.is_empty() {
                continue;
            }
            let (meter, effects) = (Meter::start(), Effects::open(data).expect("the entry has an envelope"));
            assert!(state.begin(index, effects.envelope.log_time_ms), "log time does not fall");
            for effect in effects {
                let applied = state.apply(&effect.expect("the effect is readable"));
                assert!(applied.is_ok(), "a follower decides entry {index} differently");
            }
            assert!(meter.steps() <= PASS_STEPS_MAX, "entry {index} takes {} steps", meter.steps());
        }
        if self.core.applied_index() >= *applied {
            *applied = self.core.applied_index();
            assert_eq!(state.hash(), self.core.state().hash(), "leader and follower have the same state");
        }
    }
}

fn members() -> Vec<Member> {
    vec![Member { id: BrokerId(1), address: "broker-1:7400".into(), certificate: [1; 32] }]
}

/// Starts a core from the newest checkpoint on a disk.
fn start(disk: &MemoryDisk, now: Time) -> Core {
    let checkpoint = Checkpoint::load_latest(disk).expect(DISK_WORKS).expect("the genesis is there");
    let state = Start::read(&checkpoint).expect("the checkpoint is readable");
    let identity = Identity { cluster: CLUSTER.0, lineage: LINEAGE.0, broker: 1, incarnation: Some([1; 16]) };
    let sizes =
        sequor_wal::Settings { segment_bytes: 2 << 20, block_bytes_max: 1 << 20, ..Default::default() };
    let opened = open_after(state.position(), Arc::new(disk.clone()), &identity, sizes, |_, _| {});
    let Opened { log, commit, .. } = opened.expect("the log is readable");
    let settings = Settings {
        keep: Default::default(),
        cluster: CLUSTER,
        lineage: LINEAGE,
        broker: BrokerId(1),
        incarnation: Incarnation([1; 16]),
        tick_us: TICK_US,
        timing: Timing { heartbeat_ticks: 1, election_ticks: 3 },
        level: LEVEL,
        seed: 1,
    };
    Core::new(settings, state, log, commit, now)
}

/// Checks that a response fits its frame. Otherwise the client would get an error for a request that may be committed.
fn framed(id: RequestId, response: Response) -> Response {
    if let Err(refusal) = frame::encode_response(id, &response) {
        let kind: String = format!("{response:?}").chars().take_while(|sign| sign.is_alphabetic()).collect();
        panic!("the response {kind} does not fit its frame: {refusal}");
    }
    response
}
