//! Fuzzes the core with messages that no correct peer would send, at arbitrary moments.
//!
//! ```text
//! input    op …          one byte; bits 0 to 2 select the op, bits 3 to 7 are its argument
//!   0  a message from broker 2    1  from broker 3    each length-prefixed (u16); checksum and addresses are fixed up
//!   2  time passes                3  a client appends          4  a client reads, or opens a producer
//!   5  a connection breaks        6  broker 2 grants its vote  7  broker 3 acknowledges all entries
//! ```
//!
//! Peers are authenticated, but this fuzz target goes beyond the guarantees and assumes that any peer may be faulty.
//! The broker may halt with a reason, but must not panic, and must not lose or change committed entries.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use sequor_protocol::{
    AppendRequest, BrokerId, ClusterId, Epoch, GetEndRequest, GetStatusRequest, Incarnation, Instance,
    ListProducersRequest, OpenProducerRequest, ProducerId, Request, RequestId, RequestMetadata, Sequence,
    Timeline, batch::BatchBuilder,
};
use sequor_state::cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member};
use sequor_wal::{BrokerIdentity, Entry, RecoveredLog, WriteTask, disk::memory::MemoryDisk};

use super::peer_messages::fix_lengths_and_checksum;
use crate::core::{
    BrokerCore, CoreSettings, CoreStartupState, PeerMessage, RaftTiming, RequestOrigin, StreamId,
    time::MonotonicTime,
};

const CLUSTER: [u8; 16] = [7; 16];
const OPS_MAX: usize = 200;
const TICK_US: u64 = 10_000;
/// Maximum number of event-loop iterations that one event may cause.
const ITERATIONS_MAX: usize = 10_000;

/// Returns the initial configuration of a three-broker cluster.
pub(super) fn initial_config() -> InitialClusterConfig {
    let member = |id: u8| Member {
        id: BrokerId(id.into()),
        address: format!("broker-{id}:7400"),
        certificate_fingerprint: [id; 32],
    };
    InitialClusterConfig::new((1..=3).map(member).collect(), ClusterWideSettings::default())
        .expect("three members are a cluster")
}

struct CoreHarness {
    core: BrokerCore,
    now: MonotonicTime,
    request_count: u64,
    next_sequence: u64,
    /// The committed entries, as they were first read.
    committed_entries: Vec<Entry>,
}

/// Runs the input as a sequence of peer messages, client requests and ticks against one broker's core. Panics if a
/// committed entry is lost or changed.
pub fn core(data: &[u8]) {
    let mut harness = CoreHarness {
        core: start_core(),
        now: MonotonicTime(0),
        request_count: 0,
        next_sequence: 0,
        committed_entries: Vec::new(),
    };

    let mut rest = data;
    for _ in 0..OPS_MAX {
        let Some((&op, after)) = rest.split_first() else { break };
        rest = harness.execute_op(op, after);
        if !harness.run_until_idle() {
            break;
        }
        harness.check_invariants();
    }
}

fn start_core() -> BrokerCore {
    let disk = MemoryDisk::new();
    let identity = BrokerIdentity {
        cluster_id: CLUSTER,
        timeline_id: [8; 16],
        broker_id: 1,
        incarnation: Some([1; 16]),
    };
    let sizes = sequor_wal::LogSettings {
        segment_bytes: 64 << 10,
        spare_segment_count: 1,
        ..sequor_wal::LogSettings::default()
    };
    let opened = sequor_wal::open(Arc::new(disk), &identity, sizes);
    let RecoveredLog { log, commit_index, .. } = opened.expect("the disk is empty");

    let settings = CoreSettings {
        window: Default::default(),
        cluster: ClusterId(CLUSTER),
        timeline: Timeline([8; 16]),
        broker: BrokerId(1),
        incarnation: Incarnation([1; 16]),
        tick_us: TICK_US,
        timing: RaftTiming { heartbeat_ticks: 3, election_ticks: 15 },
        feature_level: sequor_state::entry_effects::FEATURE_LEVEL,
        seed: 1,
    };
    let start = CoreStartupState::initial(settings.cluster, &initial_config());
    BrokerCore::new(settings, start, log, commit_index, MonotonicTime(0))
}

impl CoreHarness {
    /// Executes one op. Returns the rest of the input.
    fn execute_op<'a>(&mut self, op: u8, rest: &'a [u8]) -> &'a [u8] {
        let argument = u64::from(op >> 3);
        match op & 7 {
            from @ (0 | 1) => return self.inject_peer_message(u64::from(from) + 2, rest),
            2 => {
                for _ in 0..=argument {
                    self.now = self.now + TICK_US;
                    self.core.handle_tick(self.now);
                }
            }
            3 => self.send_request(append_request(self.next_sequence + argument / 8)),
            4 => self.send_request(read_request(argument)),
            5 => self.core.handle_peer_lost(BrokerId(2 + argument % 2)),
            6 => {
                let kinds = [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse];
                let term = self.core.status().term + (argument + 1) % 2;
                self.send_raft_message(2, forged_message(kinds[(argument % 2) as usize], term));
            }
            _ => {
                let status = self.core.status();
                let mut message = forged_message(MessageType::MsgAppendResponse, status.term);
                message.index = status.last_index.saturating_sub(argument % 4);
                self.send_raft_message(3, message);
            }
        }
        rest
    }

    fn inject_peer_message<'a>(&mut self, from: u64, rest: &'a [u8]) -> &'a [u8] {
        let Some((length, rest)) = rest.split_first_chunk::<2>() else { return &[] };
        let (message, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        let mut message = message.to_vec();
        fix_lengths_and_checksum(&mut message);
        if let Ok(mut message) = PeerMessage::decode(Bytes::from(message)) {
            message.raft.to = 1;
            message.raft.from = from;
            self.core.handle_peer_message(self.now, BrokerId(from), message);
        }
        rest
    }

    fn send_raft_message(&mut self, from: u64, mut raft: Message) {
        raft.to = 1;
        raft.from = from;
        let message = PeerMessage {
            raft,
            prev_log_checksum: 0,
            log_time_ms: 0,
            wall_ms: 0,
            feature_level: 1,
            scheduling_delay_ms: 0,
            has_subscribers: false,
            is_from_leader_with_checkpoint: false,
            reports_lost_commits: false,
        };
        self.core.handle_peer_message(self.now, BrokerId(from), message);
    }

    fn send_request(&mut self, request: Request) {
        self.request_count += 1;
        let caller = RequestOrigin {
            stream: StreamId(1),
            id: RequestId(self.request_count),
            ..RequestOrigin::default()
        };
        let context = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
        self.core.handle_request(self.now, caller, &context, request);
    }

    /// Runs the core until it is idle. Returns `false` if it has halted.
    fn run_until_idle(&mut self) -> bool {
        for iterations in 0.. {
            assert!(iterations < ITERATIONS_MAX, "the core never becomes idle");
            self.core.run_iteration(self.now, 0);
            while self.core.poll_peer_message().is_some() || self.core.poll_response().is_some() {}
            while let Some(task) = self.core.poll_preallocate_task(self.now) {
                self.core.handle_segment_preallocated(self.now, task.run().expect("this disk does not fail"));
            }

            let write_task = self.core.poll_write_task(self.now);
            if let Some(done) = write_task.as_ref().map(WriteTask::run) {
                self.core.handle_write_completion(self.now, done.expect("this disk does not fail"));
            } else if !self.core.needs_iteration() {
                break;
            }
        }

        if let Some(halt) = self.core.halt_reason() {
            assert!(!halt.to_string().is_empty());
        }
        self.core.halt_reason().is_none()
    }

    /// Checks that committed entries are neither lost nor changed.
    fn check_invariants(&mut self) {
        self.core.check_invariants();
        let log = self.core.log();
        let known = self.committed_entries.len() as u64;
        assert!(self.core.applied_index() >= known, "the applied index never decreases");
        assert!(log.last_index() >= self.core.applied_index());

        if let Some(last) = self.committed_entries.last() {
            assert_eq!(log.entry(known).as_ref().ok(), Some(last), "a committed entry never changes");
        }
        let new = log.entries(known + 1, self.core.applied_index() + 1, u64::MAX);
        self.committed_entries.extend(new.expect("applied entries are readable"));
        let written = self.core.state().producers().describe("name").map_or(0, |producer| producer.next.0);
        assert!(written >= self.next_sequence, "the next sequence number never decreases");
        self.next_sequence = written;
    }
}

fn forged_message(kind: MessageType, term: u64) -> Message {
    let mut message = Message { term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

fn append_request(first: u64) -> Request {
    let mut builder = BatchBuilder::new();
    for at in 0..2 {
        builder.push_value(None, &[at; 20], 0).expect("two small records fit");
    }
    let batch = builder.seal(ProducerId(1), Epoch(1), Sequence(first));
    Request::Append(AppendRequest::new(batch, Sequence(0)))
}

fn read_request(argument: u64) -> Request {
    match argument % 4 {
        0 => Request::GetEnd(GetEndRequest::current()),
        1 => Request::ListProducers(ListProducersRequest { from: "name".into(), limit: 1 }),
        2 => Request::GetStatus(GetStatusRequest),
        _ => Request::OpenProducer(OpenProducerRequest {
            name: "name".into(),
            instance: Instance([9; 16]),
            expected_epoch: Epoch(0),
        }),
    }
}
