//! Tests the client core with a leader that responds late or never. The test simulates the brokers.

use std::time::Duration;

use sequor_client::{
    core::{
        BatchOutcome, ClientCore, ClientCoreEvent, Config, IoAction, LocalProducerId, MonotonicInstant,
        ProducerOptions, TargetBroker, Transaction,
    },
    protocol::{
        AppendResponse, BrokerId, Epoch, GetEndRequest, LeaderChanged, Member, Offset, Op, RaftRole, Request,
        RequestId, Response, batch::BatchBuilder,
    },
};

use crate::{
    fake_handshake::{CLUSTER, hello},
    sample_messages,
};

const A: BrokerId = BrokerId(1);
const B: BrokerId = BrokerId(2);
const TIMEOUT: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(5);

/// A client core with a producer, and three brokers that respond only to probes by themselves.
struct Harness {
    core: ClientCore,
    now: MonotonicInstant,
    producer: LocalProducerId,
    leader: BrokerId,
    /// How long A takes to respond to a probe. The other brokers respond immediately.
    probe_latency: Duration,
    /// The probes without a response, and when each response is due.
    pending_probes: Vec<(MonotonicInstant, BrokerId, RequestId)>,
    /// All requests other than probes.
    sent_requests: Vec<(BrokerId, RequestId)>,
}

/// Returns the first sample response that `is_wanted` selects.
fn find_sample_response(is_wanted: impl Fn(&Response) -> bool) -> Response {
    sample_messages::responses().into_iter().map(|(_, response)| response).find(is_wanted).unwrap()
}

impl Harness {
    /// Returns a client core that is connected to all brokers, with A as the leader.
    fn new(probe_latency: Duration) -> Self {
        let member = |id| Member { id: BrokerId(id), address: format!("broker-{id}:7400") };
        let now = MonotonicInstant(0);
        let mut core = ClientCore::new(Config::new(CLUSTER, (1..=3).map(member).collect()), 1, now);
        let producer =
            core.open_anonymous_producer(now, 100 * TIMEOUT, ProducerOptions::default(), now.after(TIMEOUT));
        let mut harness = Self {
            core,
            now,
            producer,
            leader: A,
            probe_latency,
            pending_probes: Vec::new(),
            sent_requests: Vec::new(),
        };
        harness.run_for(STEP);

        let (broker, id) = harness.sent_requests.pop().unwrap();
        let Response::OpenProducer(mut info) =
            find_sample_response(|response| matches!(response, Response::OpenProducer(_)))
        else {
            unreachable!()
        };

        info.epoch = Epoch(1);
        harness.core.handle_response(harness.now, broker, id, Response::OpenSession(info));
        harness.run_for(Duration::from_secs(1));
        assert!(harness.core.check_writable(producer).is_ok() && harness.sent_requests.is_empty());
        harness
    }

    fn append(&mut self) {
        self.append_value(b"record");
    }

    fn append_value(&mut self, value: &[u8]) {
        let mut batch = BatchBuilder::new();
        batch.push_value(None, value, 0).unwrap();
        self.core.append(self.now, self.producer, batch, self.now.after(TIMEOUT)).unwrap();
    }

    /// Starts two batches and a call.
    fn start_batches_and_call(&mut self) {
        (0..2).for_each(|_| self.append());
        self.core.transact_idempotent(
            self.now,
            Transaction::new().then(Op::put("k", "v")),
            self.now.after(TIMEOUT),
        );
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        while self.now < end {
            while let Some(action) = self.core.poll_transmit() {
                match action {
                    IoAction::Connect { broker, .. } => {
                        self.core.handle_connected(
                            self.now,
                            broker,
                            &hello(broker, Some(self.leader), Vec::new()),
                        );
                    }
                    IoAction::Request { broker, id, request: Request::GetStatus(_), .. } => {
                        assert!(
                            self.pending_probes.iter().all(|(_, at, _)| *at != broker),
                            "one probe at a time"
                        );
                        let latency = if broker == A { self.probe_latency } else { Duration::ZERO };
                        self.pending_probes.push((self.now.after(latency), broker, id));
                    }
                    IoAction::Request { broker, id, .. } => self.sent_requests.push((broker, id)),
                    other => panic!("unexpected action: {other:?}"),
                }
            }

            self.now = self.now.after(STEP);
            for (_, broker, id) in self.pending_probes.extract_if(.., |(due, ..)| *due <= self.now) {
                let mut response =
                    find_sample_response(|response| matches!(response, Response::GetStatus(_)));
                if let Response::GetStatus(report) = &mut response {
                    report.status.role =
                        if broker == self.leader { RaftRole::Leader } else { RaftRole::Follower };
                    report.status.leader = Some(self.leader);
                }
                self.core.handle_response(self.now, broker, id, response);
            }
            self.core.handle_timeout(self.now);
        }
    }

    /// Acknowledges the batch that was sent as number `at`, and checks that it is reported as written.
    fn acknowledge(&mut self, at: u64) {
        let first = Offset(at);
        let end = Offset(at + 1);
        let written = AppendResponse {
            first,
            count: 1,
            epoch: Epoch(1),
            duplicate: false,
            end,
            rest: Vec::new(),
            topic_offset: None,
        };

        self.core.handle_response(
            self.now,
            A,
            self.sent_requests[at as usize].1,
            Response::Append(written.clone()),
        );
        assert_eq!(self.take_outcomes(), [BatchOutcome::Written(written)]);
    }

    /// Returns the broker of each request that was sent.
    fn destinations(&self) -> Vec<BrokerId> {
        self.sent_requests.iter().map(|(broker, _)| *broker).collect()
    }

    /// Returns the outcomes of the batches that have finished since the last call.
    fn take_outcomes(&mut self) -> Vec<BatchOutcome> {
        let outcome = |event| match event {
            ClientCoreEvent::WriteFinished { outcome, .. } => Some(outcome),
            _ => None,
        };
        std::iter::from_fn(|| self.core.poll_event()).filter_map(outcome).collect()
    }
}

#[test]
fn client_stays_with_a_slow_leader_and_resends_nothing() {
    let mut harness = Harness::new(Duration::from_millis(100));
    harness.start_batches_and_call();
    for _ in 0..1000 {
        harness.run_for(STEP);
        assert_eq!(harness.core.leader(), Some(A));
    }
    assert_eq!(harness.destinations(), [A; 3]);
}

#[test]
fn client_returns_to_a_leader_whose_probe_is_late_and_resends_nothing() {
    let mut harness = Harness::new(Duration::from_secs(1));
    harness.start_batches_and_call();
    harness.run_for(Duration::from_millis(400));
    assert_eq!(harness.core.leader(), None);
    harness.run_for(Duration::from_millis(800));
    assert_eq!(harness.core.leader(), Some(A));
    harness.run_for(Duration::from_secs(10));
    assert_eq!(harness.destinations(), [A; 3]);
}

#[test]
fn client_finds_the_successor_of_a_dead_leader_without_a_notification() {
    let mut harness = Harness::new(100 * TIMEOUT);
    harness.start_batches_and_call();
    harness.leader = B;
    harness.run_for(Duration::from_millis(370));
    assert_eq!(harness.destinations(), [A, A, A, B, B, B]);
}

#[test]
fn announced_leader_gets_the_pending_requests_immediately() {
    let mut harness = Harness::new(100 * TIMEOUT);
    harness.start_batches_and_call();
    harness.run_for(STEP);
    let elected = Response::LeaderChanged(LeaderChanged { term: 2, leader: B });
    harness.core.handle_response(harness.now, B, RequestId::NONE, elected);
    harness.run_for(STEP);
    assert_eq!(harness.destinations(), [A, A, A, B, B, B]);
}

#[test]
fn read_for_any_broker_is_hedged_once_per_broker() {
    let mut harness = Harness::new(Duration::ZERO);
    let target = TargetBroker::Any { stale: false };
    let deadline = harness.now.after(TIMEOUT);
    harness.core.call_to(harness.now, target, GetEndRequest::current(), deadline);
    harness.run_for(Duration::from_secs(10));
    let mut destinations = harness.destinations();
    destinations.sort_unstable();
    assert_eq!(destinations, [1, 2, 3].map(BrokerId));
}

#[test]
fn read_is_not_hedged_while_its_response_arrives() {
    let mut harness = Harness::new(Duration::ZERO);
    let target = TargetBroker::Any { stale: false };
    let deadline = harness.now.after(TIMEOUT);
    harness.core.call_to(harness.now, target, GetEndRequest::current(), deadline);

    for _ in 0..100 {
        harness.run_for(Duration::from_millis(100));
        harness.core.handle_partial_response(harness.now, harness.sent_requests[0].0);
    }

    assert_eq!(harness.sent_requests.len(), 1);
    harness.run_for(Duration::from_secs(1));
    assert!(harness.sent_requests.len() > 1, "the response has stopped");
}

#[test]
fn timeout_of_a_queued_batch_restarts_when_an_earlier_batch_is_written() {
    let mut harness = Harness::new(Duration::ZERO);
    (0..4).for_each(|_| harness.append());
    for at in 0..3 {
        harness.run_for(TIMEOUT / 2);
        harness.acknowledge(at);
    }

    harness.run_for(TIMEOUT.saturating_sub(STEP));
    assert_eq!(harness.take_outcomes(), []);
    harness.run_for(STEP);
    assert_eq!(harness.take_outcomes(), [BatchOutcome::Unknown { last: None }]);
}

#[test]
fn first_large_batch_moves_its_producer_to_the_bulk_stream_without_overtaking() {
    let mut harness = Harness::new(Duration::ZERO);
    harness.append();
    harness.append_value(&[0; 16 << 10]);
    harness.append();
    harness.run_for(STEP);
    let [(_, first)] = harness.sent_requests[..] else { panic!("{:?}", harness.sent_requests) };
    assert!(!harness.core.is_bulk_request(first));

    harness.acknowledge(0);
    harness.run_for(STEP);
    let are_bulk: Vec<_> =
        harness.sent_requests[1..].iter().map(|(_, id)| harness.core.is_bulk_request(*id)).collect();
    assert_eq!(are_bulk, [true, true]);

    (1..3).for_each(|at| harness.acknowledge(at));
    harness.append();
    harness.run_for(STEP);
    assert!(
        !harness.core.is_bulk_request(harness.sent_requests[3].1),
        "an idle producer leaves the bulk stream"
    );
}
