//! Fuzzes the client core with responses that no correct broker would send, at arbitrary times.
//!
//! ```text
//! input    op …          one byte; bits 0 to 2 select the operation, bits 3 to 7 are its argument N
//!   0  deliver a response: a length-prefixed (u16) frame, sealed, for the Nth most recent request
//!   1  advance time     2  append a batch     3  send a request
//!   4  connect          5  disconnect         6  close a stream     7  subscribe
//! ```
//!
//! The fuzz target checks only that the client neither panics nor busy-loops: its next timeout is never in the past,
//! and each input produces a bounded number of I/O actions and events.

use std::time::Duration;

use bytes::Bytes;

use super::frames::{decode, fix_lengths_and_checksums};
use crate::{
    core::{
        ClientCore, ClientCoreEvent, Config, IoAction, LocalProducerId, MonotonicInstant, ProducerOptions,
        TargetBroker,
    },
    protocol::{
        BrokerId, ClusterId, CompressionCodec, Epoch, GetEndRequest, GetStatusRequest, Incarnation, Instance,
        ListProducersRequest, Member, Offset, ProducerId, Request, RequestId, ResolveRequest, Response,
        RetireRequest, Sequence, ServerHello, Timeline, VERSION, batch::BatchBuilder,
    },
};

const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
const OPS_MAX: usize = 256;
/// Maximum number of I/O actions, and of events, after one input. Far above what any input should cause.
const WORK_MAX: usize = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

struct SessionHarness {
    core: ClientCore,
    now: MonotonicInstant,
    producers: Vec<LocalProducerId>,
    /// The requests sent so far: the broker, the request ID and, for an open request, the instance.
    sent_requests: Vec<(BrokerId, RequestId, Option<Instance>)>,
    pending_connects: Vec<BrokerId>,
}

/// Interprets the input as a sequence of operations on a client core, and checks that the core neither panics nor
/// spins.
pub fn session(data: &[u8]) {
    let members = (1..=2).map(member).collect();
    let now = MonotonicInstant(1);
    let mut harness = SessionHarness {
        core: ClientCore::new(Config::new(CLUSTER, members), 1, now),
        now,
        producers: Vec::new(),
        sent_requests: Vec::new(),
        pending_connects: Vec::new(),
    };

    let deadline = now.after(REQUEST_TIMEOUT);
    harness.producers.push(harness.core.open_producer(now, "name", ProducerOptions::default(), deadline));
    harness.producers.push(harness.core.open_anonymous_producer(
        now,
        Duration::from_secs(1),
        ProducerOptions::default(),
        deadline,
    ));
    harness.drain_core_output();

    let mut rest = data;
    for _ in 0..OPS_MAX {
        let Some((&op, after)) = rest.split_first() else { break };
        rest = harness.run_fuzz_op(op, after);
        harness.drain_core_output();
    }
}

fn member(id: u64) -> Member {
    Member { id: BrokerId(id), address: format!("broker-{id}:7400") }
}

impl SessionHarness {
    /// Runs one operation and returns the remaining input.
    fn run_fuzz_op<'a>(&mut self, op: u8, rest: &'a [u8]) -> &'a [u8] {
        let arg = op >> 3;
        let deadline = self.now.after(REQUEST_TIMEOUT);
        let producer = self.producers[usize::from(arg) % self.producers.len()];
        match op & 7 {
            0 => return self.deliver_response(arg, rest),
            1 => {
                self.now = self.now.after(Duration::from_millis(1 << (arg % 14)));
                self.core.handle_timeout(self.now);
                self.drain_core_output();
                assert!(self.core.next_timeout() > self.now, "the next timeout is in the past");
            }
            2 => {
                let mut builder = BatchBuilder::new();
                if arg & 2 != 0 {
                    builder = builder.with_codec(CompressionCodec::Lz4);
                }
                for at in 0..=arg {
                    builder.push_value(None, &[at / 8; 9], at.into()).expect("a few small records fit");
                }
                let _rejected_or_not = self.core.append(self.now, producer, builder, deadline);
            }
            3 => self.send_request(arg, deadline),
            4 => {
                let broker = self.pending_connects.pop().unwrap_or(BrokerId(u64::from(arg % 3)));
                self.core.handle_connected(self.now, broker, &hello(broker, arg));
            }
            5 => self.core.handle_disconnected(self.now, BrokerId(u64::from(arg % 3))),
            6 => {
                if let Some((broker, id, _)) = self.pick_recent_request(arg) {
                    self.core.handle_stream_closed(self.now, broker, id);
                }
            }
            _ => drop(self.core.subscribe(self.now, Offset(arg.into()))),
        }
        rest
    }

    fn send_request(&mut self, arg: u8, deadline: MonotonicInstant) {
        let session = &mut self.core;
        let now = self.now;
        let id = ProducerId(1);
        match arg % 6 {
            0 => session.call(now, ListProducersRequest { from: "name".into(), limit: 1 }, deadline),
            1 => session.call(now, GetEndRequest::current(), deadline),
            2 => session.call(now, ListProducersRequest { from: String::new(), limit: 3 }, deadline),
            3 => {
                let resolve =
                    ResolveRequest { producer: id, epoch: Epoch(1), sequence: Sequence(0), abort: arg > 15 };
                session.call(now, resolve, deadline)
            }
            4 => session.call(
                now,
                RetireRequest { producer: id, epoch: Epoch(1), delete: false, if_next: None },
                deadline,
            ),
            _ => session.call_to(now, TargetBroker::Broker(BrokerId(1)), GetStatusRequest, deadline),
        };
    }

    fn pick_recent_request(&self, arg: u8) -> Option<(BrokerId, RequestId, Option<Instance>)> {
        self.sent_requests.iter().rev().nth(usize::from(arg)).copied()
    }

    /// Delivers the next response in the input to a recent request.
    fn deliver_response<'a>(&mut self, arg: u8, rest: &'a [u8]) -> &'a [u8] {
        let Some((length, rest)) = rest.split_first_chunk::<2>() else { return &[] };
        let (frame, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        let mut frame = frame.to_vec();
        fix_lengths_and_checksums(&mut frame);
        let (frames, _) = decode(&[Bytes::from(frame)]);
        let Some((broker, id, instance)) = self.pick_recent_request(arg) else { return rest };

        for frame in frames {
            let Ok((_, mut response)) = frame.into_response() else { continue };
            if let (Response::OpenProducer(producer) | Response::OpenSession(producer), Some(instance)) =
                (&mut response, instance)
            {
                producer.instance = instance;
            }
            self.core.handle_response(self.now, broker, id, response);
        }
        rest
    }

    /// Drains the client core's I/O actions and events.
    fn drain_core_output(&mut self) {
        for work in 0.. {
            assert!(work < WORK_MAX, "the client produces transmits without end");
            match self.core.poll_transmit() {
                None => break,
                Some(IoAction::Connect { broker, .. }) => self.pending_connects.push(broker),
                Some(IoAction::Disconnect { .. } | IoAction::Unsubscribe { .. }) => {}
                Some(IoAction::Subscribe { broker, id, .. }) => self.sent_requests.push((broker, id, None)),
                Some(IoAction::Request { broker, id, request, .. }) => {
                    let instance = match request {
                        Request::OpenProducer(open) => Some(open.instance),
                        Request::OpenSession(open) => Some(open.instance),
                        _ => None,
                    };
                    self.sent_requests.push((broker, id, instance));
                }
            }
        }
        for work in 0.. {
            assert!(work < WORK_MAX, "the client produces events without end");
            match self.core.poll_event() {
                None => break,
                Some(ClientCoreEvent::Records { batches, .. }) => {
                    for delivered in batches {
                        assert!(
                            delivered.records_to_skip < delivered.batch.record_count()
                                && delivered.batch.check_records().is_ok()
                        );
                    }
                }
                Some(_) => {}
            }
        }
    }
}

fn hello(broker: BrokerId, arg: u8) -> ServerHello {
    ServerHello {
        version: VERSION,
        cluster: CLUSTER,
        timeline: Timeline([arg >> 4; 16]),
        broker,
        incarnation: Incarnation([1; 16]),
        level: 1,
        batch_bytes_max: 983_040,
        in_flight_batches_max: 4096,
        leader: Some(broker),
        log_time_ms: 0,
        members: (1..=u64::from(arg % 4)).map(member).collect(),
    }
}
