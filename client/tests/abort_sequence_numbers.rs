//! Tests how a producer aborts sequence numbers and resolves outcomes. The test simulates the broker.

use std::time::Duration;

use sequor_client::{
    core::{
        BatchOutcome, ClientCore, ClientCoreEvent, Config, EnqueueError, IoAction, LocalProducerId,
        MonotonicInstant, NotAppliedError, ProducerOptions, SendWindow, SequenceMode, WRITES_IN_FLIGHT_MAX,
    },
    protocol::{
        AppendResponse, BrokerId, Epoch, Member, Offset, OffsetSpan, ProducerId, ProducerInfo, ProducerPage,
        ProtocolFeature, Rejection, Request, RequestId, ResolveRequest, Response, Sequence, SequenceOutcome,
        Token,
        batch::{Batch, BatchBuilder},
    },
};

use crate::fake_handshake::{CLUSTER, hello};

const BROKER: BrokerId = BrokerId(1);
const PRODUCER: ProducerId = ProducerId(9);

/// A client core with one producer, and one simulated broker.
struct Harness {
    core: ClientCore,
    now: MonotonicInstant,
    producer: LocalProducerId,
}

impl Harness {
    /// Opens a producer whose next sequence number is 10.
    fn with_open_producer(numbers: SequenceMode, first_sequence: Option<Sequence>) -> Self {
        let member = Member { id: BROKER, address: "broker:7400".into() };
        let mut core = ClientCore::new(Config::new(CLUSTER, vec![member]), 1, MonotonicInstant(0));
        let producer = core.open_producer(
            MonotonicInstant(0),
            "name",
            ProducerOptions { first_sequence, sequence_mode: numbers, ..ProducerOptions::default() },
            MonotonicInstant(30_000_000),
        );
        let mut harness = Self { core, now: MonotonicInstant(1), producer };
        harness.connect();
        let (id, request) = harness.next_request();
        assert!(matches!(request, Request::ListProducers(_)));

        harness.respond(
            id,
            Response::ListProducers(ProducerPage { producers: vec![producer_info([0; 16])], next: None }),
        );
        let (id, Request::OpenProducer(open)) = harness.next_request() else {
            panic!("expected an open request after the lookup")
        };
        harness.respond(id, Response::OpenProducer(producer_info(open.instance.0)));
        while harness.next_event().is_some_and(|event| !matches!(event, ClientCoreEvent::Opened { .. })) {}
        harness
    }

    fn connect(&mut self) {
        while !matches!(self.core.poll_transmit(), Some(IoAction::Connect { .. })) {
            self.advance_time(Duration::from_millis(5));
        }
        self.core.handle_connected(self.now, BROKER, &hello(BROKER, Some(BROKER), Vec::new()));
    }

    fn advance_time(&mut self, time: Duration) {
        self.now = self.now.after(time);
        self.core.handle_timeout(self.now);
    }

    fn append(&mut self, values: &[&str], timeout: Duration) -> Result<Sequence, EnqueueError> {
        let mut batch = BatchBuilder::new();
        values.iter().for_each(|value| batch.push_value(None, value.as_bytes(), 5).unwrap());
        self.core.append(self.now, self.producer, batch, self.now.after(timeout))
    }

    /// Returns the next request that is not a probe, within one second of simulated time.
    fn next_request(&mut self) -> (RequestId, Request) {
        for _ in 0..200 {
            match self.core.poll_transmit() {
                Some(IoAction::Request { request: Request::GetStatus(_), .. }) => {}
                Some(IoAction::Request { id, request, .. }) => return (id, request),
                Some(other) => panic!("not a request: {other:?}"),
                None => self.advance_time(Duration::from_millis(5)),
            }
        }
        panic!("no request within a second");
    }

    fn next_batch(&mut self) -> (RequestId, Batch) {
        let (id, request) = self.next_request();
        let Request::Append(append) = request else { panic!("not an append: {request:?}") };
        (id, Batch::parse(append.batch).unwrap())
    }

    fn expect_abort(&mut self) -> (RequestId, Sequence) {
        let (id, request) = self.next_request();
        let Request::Resolve(ResolveRequest { producer: PRODUCER, epoch: Epoch(4), sequence, abort: true }) =
            request
        else {
            panic!("not an abort: {request:?}");
        };
        (id, sequence)
    }

    fn respond(&mut self, id: RequestId, response: Response) {
        self.core.handle_response(self.now, BROKER, id, response);
    }

    fn reject(&mut self, id: RequestId, rejection: Rejection) {
        self.respond(id, Response::Rejected(rejection));
    }

    fn next_event(&mut self) -> Option<ClientCoreEvent> {
        self.core.poll_event()
    }

    /// Ignores all requests until a batch has reached its deadline, and returns its outcome.
    fn outcome_without_responses(&mut self) -> (u64, u32, BatchOutcome) {
        let deadline = self.now.after(TIMEOUT);
        while self.now < deadline {
            assert_eq!(self.next_event(), None);
            while self.core.poll_transmit().is_some() {}
            self.advance_time(Duration::from_millis(5));
        }
        self.next_outcome().expect("a batch ends at its deadline")
    }

    /// Returns the next event, which must be the outcome of a batch: its first sequence number, its record count and
    /// the outcome.
    fn next_outcome(&mut self) -> Option<(u64, u32, BatchOutcome)> {
        match self.next_event()? {
            ClientCoreEvent::WriteFinished { first, count, outcome: fate, .. } => {
                Some((first.0, count, fate))
            }
            other => panic!("not a batch outcome: {other:?}"),
        }
    }
}

fn producer_info(instance: [u8; 16]) -> ProducerInfo {
    ProducerInfo {
        name: "name".into(),
        id: PRODUCER,
        epoch: Epoch(4),
        instance: sequor_client::protocol::Instance(instance),
        next: Sequence(10),
        batches: Vec::new(),
        aborted: Vec::new(),
        aborted_count: 0,
        in_doubt: None,
        record_counts: sequor_client::TopicRecordCounts::default(),
        retired: false,
        note: String::new(),
    }
}

/// Returns the response for a batch written by the test's own epoch.
fn written_response(first: u64, count: u32, duplicate: bool) -> Response {
    written_response_for_epoch(Epoch(4), first, count, duplicate)
}

fn written_response_for_epoch(epoch: Epoch, first: u64, count: u32, duplicate: bool) -> Response {
    let end = Offset(first + u64::from(count));
    let first = Offset(first);
    let rest = Vec::new();
    Response::Append(AppendResponse { first, count, epoch, duplicate, end, rest, topic_offset: None })
}

fn final_rejection() -> Rejection {
    Rejection::Unsupported { what: ProtocolFeature::Codec(7) }
}

const TIMEOUT: Duration = Duration::from_secs(4);

#[test]
fn rejected_batch_is_aborted_before_it_fails_and_the_next_batch_proceeds() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    assert_eq!(harness.append(&["a", "b"], TIMEOUT), Ok(Sequence(10)));
    assert_eq!(harness.append(&["c"], TIMEOUT), Ok(Sequence(12)));

    let (first, _) = harness.next_batch();
    let (second, _) = harness.next_batch();
    harness.reject(first, final_rejection());
    harness.reject(second, Rejection::SequenceGap { expected: Sequence(10), found: Sequence(12) });
    assert_eq!(harness.next_event(), None, "a rejection applies only to one attempt");
    let (abort, through) = harness.expect_abort();
    assert_eq!(through, Sequence(11));

    harness.respond(abort, Response::Resolve(SequenceOutcome::Aborted));
    let Some((10, 2, BatchOutcome::Failed(error))) = harness.next_outcome() else {
        panic!("an aborted batch has definitely failed");
    };
    assert_eq!(error, NotAppliedError::Rejected(final_rejection()));
    let (again, batch) = harness.next_batch();
    assert_eq!(batch.first_sequence(), Sequence(12));
    harness.respond(again, written_response(70, 1, false));
    assert!(matches!(harness.next_outcome(), Some((12, _, BatchOutcome::Written(_)))));
}

/// A real broker never sends two responses to one request, so the deterministic simulation cannot cover this case.
#[test]
fn duplicate_and_reordered_responses_give_each_batch_one_outcome() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    for value in ["a", "b"] {
        harness.append(&[value], TIMEOUT).unwrap();
    }

    let first = harness.next_batch().0;
    let second = harness.next_batch().0;
    for (id, offset) in [(second, 71), (second, 71), (first, 70), (first, 70)] {
        harness.respond(id, written_response(offset, 1, false));
    }

    let outcomes = std::iter::from_fn(|| harness.next_outcome()).map(|outcome| match outcome {
        (number, _, BatchOutcome::Written(response)) => (number, response.first.0),
        other => panic!("{other:?}"),
    });
    let mut outcomes: Vec<_> = outcomes.collect();
    outcomes.sort_unstable();
    assert_eq!(outcomes, [(10, 70), (11, 71)]);
}

#[test]
fn batch_is_retried_after_each_retriable_rejection() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a"], TIMEOUT).unwrap();
    let busy = Rejection::Busy { limit_bytes: 1 };
    let no_leader = Rejection::NotLeader { leader: None };
    for rejection in [Rejection::Unavailable, busy, Rejection::OutcomeUnknown, no_leader] {
        let (id, _) = harness.next_batch();
        (0..2).for_each(|_| harness.reject(id, rejection.clone()));
        assert_eq!(harness.next_event(), None, "{rejection:?}");
        assert!(
            harness.core.next_timeout() > harness.now,
            "a timeout in the past would make the client spin"
        );
    }

    let (id, _) = harness.next_batch();
    harness.respond(id, written_response(70, 1, false));
    assert!(matches!(harness.next_outcome(), Some((10, 1, BatchOutcome::Written(_)))));
}

#[test]
fn rejected_batch_is_not_aborted_before_earlier_batches_complete() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a"], TIMEOUT).unwrap();
    harness.append(&["b"], TIMEOUT).unwrap();
    let (first, _) = harness.next_batch();
    let (second, _) = harness.next_batch();
    harness.reject(second, final_rejection());
    assert_eq!(
        harness.core.poll_transmit(),
        None,
        "aborting the second batch now would also abort the first"
    );

    harness.respond(first, written_response(70, 1, false));
    assert!(matches!(harness.next_outcome(), Some((10, _, BatchOutcome::Written(_)))));
    assert_eq!(harness.expect_abort().1, Sequence(11));
}

#[test]
fn batch_found_committed_by_an_abort_is_resent_and_deduplicated() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a", "b"], TIMEOUT).unwrap();
    let _lost = harness.next_batch();
    harness.core.handle_disconnected(harness.now, BROKER);
    harness.connect();
    let (id, _) = harness.next_batch();
    harness.reject(id, final_rejection());

    let (abort, _) = harness.expect_abort();
    harness.respond(
        abort,
        Response::Resolve(SequenceOutcome::Committed { offset: Some(Offset(51)), epoch: None }),
    );
    assert_eq!(harness.next_event(), Some(ClientCoreEvent::Connected { broker: BROKER }));
    assert_eq!(harness.next_event(), None, "another writer may have used these sequence numbers");
    let (id, batch) = harness.next_batch();
    assert_eq!((batch.first_sequence(), batch.record_count()), (Sequence(10), 2));

    harness.respond(id, written_response(50, 2, true));
    assert!(matches!(
        harness.next_outcome(),
        Some((_, _, BatchOutcome::Written(AppendResponse { first: Offset(50), duplicate: true, .. })))
    ));
}

#[test]
fn abort_is_sent_early_enough_to_complete_before_the_deadline() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    let started = harness.now;
    harness.append(&["a"], TIMEOUT).unwrap();

    while harness.now < started.after(TIMEOUT.mul_f32(0.74)) {
        harness.advance_time(Duration::from_millis(5));
        while let Some(transmit) = harness.core.poll_transmit() {
            assert!(
                !matches!(transmit, IoAction::Request { request: Request::Resolve(_), .. }),
                "{transmit:?}"
            );
        }
    }

    let (abort, through) = harness.expect_abort();
    assert!(harness.now < started.after(TIMEOUT));
    assert_eq!(through, Sequence(10));

    harness.respond(abort, Response::Resolve(SequenceOutcome::Aborted));
    let failed = harness.next_outcome();
    assert!(
        matches!(failed, Some((_, _, BatchOutcome::Failed(NotAppliedError::TimedOut { .. })))),
        "{failed:?}"
    );
    assert_eq!(
        harness.append(&["b"], TIMEOUT),
        Ok(Sequence(11)),
        "the producer continues after the aborted batch"
    );
}

#[test]
fn abort_without_a_response_is_repeated_before_the_next_batch() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a"], TIMEOUT).unwrap();
    assert!(matches!(harness.outcome_without_responses(), (10, 1, BatchOutcome::Unknown { .. })));
    harness.append(&["b", "c"], TIMEOUT).unwrap();
    assert!(
        matches!(harness.outcome_without_responses(), (11, 2, BatchOutcome::Failed(_))),
        "it was never sent"
    );

    assert_eq!(harness.append(&["d"], TIMEOUT), Ok(Sequence(13)));
    let (abort, through) = harness.expect_abort();
    assert_eq!(through, Sequence(12));
    harness.respond(abort, Response::Resolve(SequenceOutcome::Aborted));
    let (id, _) = harness.next_batch();
    harness.respond(id, written_response(70, 1, false));
    assert!(matches!(harness.next_outcome(), Some((13, 1, BatchOutcome::Written(_)))));
}

#[test]
fn rejected_abort_of_expired_batches_breaks_the_producer() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a"], TIMEOUT).unwrap();
    harness.outcome_without_responses();
    harness.append(&["b"], TIMEOUT).unwrap();

    let (abort, _) = harness.expect_abort();
    harness.reject(abort, Rejection::SessionExpired);
    assert_eq!(
        harness.next_outcome(),
        Some((11, 1, BatchOutcome::Failed(NotAppliedError::Rejected(Rejection::SessionExpired))))
    );
    assert_eq!(harness.append(&["c"], TIMEOUT), Err(EnqueueError::Ended(Rejection::SessionExpired)));
}

#[test]
fn keep_sequence_never_aborts() {
    let mut harness = Harness::with_open_producer(SequenceMode::External, None);
    let started = harness.now;
    harness.append(&["a"], TIMEOUT).unwrap();

    while harness.now < started.after(TIMEOUT) {
        harness.advance_time(Duration::from_millis(5));
        while let Some(transmit) = harness.core.poll_transmit() {
            assert!(
                !matches!(transmit, IoAction::Request { request: Request::Resolve(_), .. }),
                "{transmit:?}"
            );
        }
    }
    assert!(matches!(harness.next_outcome(), Some((_, _, BatchOutcome::Unknown { .. }))));
}

#[test]
fn fenced_abort_fails_the_unwritten_batches() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["a"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    harness.reject(id, final_rejection());
    let (abort, _) = harness.expect_abort();
    let fenced = Rejection::Fenced { by: Epoch(5), at: Offset(60), next: Sequence(10) };
    harness.reject(abort, fenced.clone());

    let Some((_, _, BatchOutcome::Failed(NotAppliedError::Rejected(error)))) = harness.next_outcome() else {
        panic!("it has failed")
    };
    assert_eq!(error, fenced);
    assert_eq!(harness.append(&["b"], TIMEOUT), Err(EnqueueError::Ended(fenced)));
}

#[test]
fn partly_committed_batch_is_split_at_the_boundary() {
    let mut harness = Harness::with_open_producer(SequenceMode::External, Some(Sequence(7)));
    assert_eq!(harness.append(&["h", "i", "j", "k", "l"], TIMEOUT), Ok(Sequence(7)));
    let (id, _) = harness.next_batch();
    harness.reject(id, Rejection::PartlyCommitted { up_to: Sequence(10) });
    let (lower, batch) = harness.next_batch();
    assert_eq!((batch.first_sequence(), batch.record_count()), (Sequence(7), 3));

    let spans = vec![OffsetSpan { offset: Offset(44), count: 1, epoch: Epoch(2), topic_offset: None }];
    let first = Offset(40);
    let end = Offset(50);
    let appended = AppendResponse {
        first,
        count: 3,
        epoch: Epoch(3),
        duplicate: true,
        end,
        rest: spans.clone(),
        topic_offset: None,
    };
    harness.respond(lower, Response::Append(appended));

    let (upper, batch) = harness.next_batch();
    assert_eq!((batch.first_sequence(), batch.record_count()), (Sequence(10), 2));
    let values: Vec<_> = batch.records().map(|record| record.unwrap()).collect();
    assert_eq!(values[0].value.as_deref(), Some(&b"k"[..]));
    assert_eq!(values[0].timestamp, 5, "a record keeps its timestamp");

    harness.respond(upper, written_response(60, 2, false));
    let Some((7, 3, BatchOutcome::Written(AppendResponse { first: Offset(40), rest, .. }))) =
        harness.next_outcome()
    else {
        panic!("the lower part is acknowledged");
    };
    assert_eq!(rest, spans);
    let upper = harness.next_outcome();
    assert!(matches!(upper, Some((10, 2, BatchOutcome::Written(_)))), "{upper:?}");
}

#[test]
fn identical_batch_from_a_newer_epoch_is_not_acknowledged_as_own() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["tick"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    harness.respond(id, written_response_for_epoch(Epoch(5), 50, 1, true));
    assert_eq!(harness.next_event(), None);

    // Sequence numbers that were written before the producer was opened identify external data. A resent batch with
    // equal content counts as written, and its outcome reports the epoch that wrote it.
    let mut harness = Harness::with_open_producer(SequenceMode::External, Some(Sequence(9)));
    harness.append(&["line 9"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    harness.respond(id, written_response_for_epoch(Epoch(3), 50, 1, true));
    assert!(matches!(
        harness.next_outcome(),
        Some((_, _, BatchOutcome::Written(AppendResponse { epoch: Epoch(3), duplicate: true, .. })))
    ));
}

#[test]
fn already_committed_is_definite_only_for_sequence_numbers_before_the_open() {
    let mut harness = Harness::with_open_producer(SequenceMode::External, Some(Sequence(7)));
    harness.append(&["h"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    harness.reject(id, Rejection::AlreadyCommitted { next: Sequence(10) });
    assert!(matches!(harness.next_outcome(), Some((7, 1, BatchOutcome::AlreadyCommitted))));

    // A batch with both already written and new sequence numbers is split, and each part gets its own outcome.
    let mut harness = Harness::with_open_producer(SequenceMode::External, Some(Sequence(8)));
    harness.append(&["i", "j", "k"], TIMEOUT).unwrap();
    for count in [3, 2, 1] {
        let (id, batch) = harness.next_batch();
        assert_eq!(batch.record_count(), count);
        harness.reject(id, Rejection::AlreadyCommitted { next: Sequence(30) });
    }
    assert!(matches!(harness.next_outcome(), Some((8, 2, BatchOutcome::AlreadyCommitted))));
    assert!(matches!(harness.next_outcome(), Some((10, 1, BatchOutcome::Unknown { .. }))));

    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    harness.append(&["k"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    harness.reject(id, Rejection::AlreadyCommitted { next: Sequence(30) });
    let event = harness.next_outcome();
    assert!(
        matches!(event, Some((_, _, BatchOutcome::Unknown { .. }))),
        "either writer may have written it: {event:?}"
    );
}

#[test]
fn batch_with_an_aborted_range_is_split_around_it() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, Some(Sequence(5)));
    harness.append(&["f", "g", "h", "i", "j"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    let sealed = Rejection::Aborted { first: Sequence(6), end: Sequence(8) };
    harness.reject(id, sealed.clone());
    let parts: Vec<_> = (0..3).map(|_| harness.next_batch()).collect();
    let cuts: Vec<_> =
        parts.iter().map(|(_, batch)| (batch.first_sequence().0, batch.record_count())).collect();
    assert_eq!(cuts, [(5, 1), (6, 2), (8, 2)]);

    harness.respond(parts[0].0, written_response(30, 1, true));
    harness.reject(parts[1].0, sealed);
    harness.respond(parts[2].0, written_response(33, 2, true));
    assert!(matches!(harness.next_outcome(), Some((5, _, BatchOutcome::Written(_)))));
    assert!(matches!(harness.next_outcome(), Some((6, 2, BatchOutcome::Failed(_)))));
    assert!(matches!(harness.next_outcome(), Some((8, 2, BatchOutcome::Written(_)))));
}

#[test]
fn fenced_producer_still_resolves_the_records_that_it_resent() {
    let mut harness = Harness::with_open_producer(SequenceMode::External, Some(Sequence(8)));
    harness.append(&["i", "j", "k"], TIMEOUT).unwrap();
    let (id, _) = harness.next_batch();
    let fenced = Rejection::Fenced { by: Epoch(5), at: Offset(60), next: Sequence(10) };
    harness.reject(id, fenced);
    assert!(matches!(harness.next_outcome(), Some((10, 1, BatchOutcome::Failed(_)))));
    assert_eq!(harness.next_event(), None, "the resent records may be written");

    let (id, repeated) = harness.next_batch();
    assert_eq!((repeated.first_sequence(), repeated.record_count()), (Sequence(8), 2));
    harness.respond(id, written_response(40, 2, true));
    assert!(matches!(harness.next_outcome(), Some((8, 2, BatchOutcome::Written(_)))));
}

/// A queued batch must not be sent with the token of a later lock acquisition, because another client may have held the
/// lock in between.
#[test]
fn queued_batch_is_not_sent_with_a_later_fencing_token() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    let in_flight = 16;
    (0..=in_flight).for_each(|_| _ = harness.append(&["a"], TIMEOUT).unwrap());
    let sent: Vec<_> = (0..in_flight).map(|_| harness.next_batch().0).collect();
    assert_eq!(harness.core.poll_transmit(), None, "the in-flight limit is reached");

    harness.core.add_fencing_token(Token(5), Vec::new()).unwrap();
    harness.respond(sent[0], written_response(10, 1, false));
    let Some(IoAction::Request { request: Request::Append(_), context, .. }) = harness.core.poll_transmit()
    else {
        panic!("the last batch should now be sent");
    };
    assert_eq!(context.tokens, []);
}

#[test]
fn newest_write_of_a_burst_lets_the_brokers_forget_all_but_16() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    let sequences: Vec<_> = (0..100).map(|_| harness.append(&["a"], TIMEOUT).unwrap()).collect();
    let sent: Vec<_> = (0..99).map(|_| harness.next_batch().0).collect();
    for (offset, id) in (10..).zip(&sent[..84]) {
        assert_eq!(harness.core.poll_transmit(), None);
        harness.respond(*id, written_response(offset, 1, false));
    }
    let (_, Request::Append(newest)) = harness.next_request() else { panic!("not an append") };
    assert_eq!(newest.first_unacked, sequences[84]);
}

#[test]
fn only_16_writes_are_repeated_at_once_after_a_backoff() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    let sequences: Vec<_> = (0..100).map(|_| harness.append(&["a"], TIMEOUT).unwrap()).collect();
    let sent: Vec<_> = (0..99).map(|_| harness.next_batch().0).collect();
    for (id, found) in sent.into_iter().zip(&sequences) {
        harness.reject(id, Rejection::SequenceGap { expected: Sequence(0), found: *found });
    }

    harness.advance_time(Duration::from_secs(1));
    (0..16).for_each(|_| _ = harness.next_batch());
    assert_eq!(harness.core.poll_transmit(), None);
}

#[test]
fn producers_share_the_in_flight_limit_round_robin() {
    let mut harness = Harness::with_open_producer(SequenceMode::Internal, None);
    let window = WRITES_IN_FLIGHT_MAX / 2;
    let options = ProducerOptions { window: SendWindow::Fixed(window), ..ProducerOptions::default() };
    let keys = [1, 2, 3].map(|producer| {
        let key =
            harness.core.open_anonymous_producer(harness.now, TIMEOUT, options, MonotonicInstant::NEVER);
        let (id, _) = harness.next_request();
        harness.respond(
            id,
            Response::OpenSession(ProducerInfo { id: ProducerId(producer), ..producer_info([0; 16]) }),
        );
        key
    });

    for key in keys {
        harness.producer = key;
        (0..=window).for_each(|_| _ = harness.append(&["a"], TIMEOUT).unwrap());
    }
    let sent: Vec<_> = (0..WRITES_IN_FLIGHT_MAX).map(|_| harness.next_batch().0).collect();
    assert_eq!(harness.core.poll_transmit(), None);

    harness.respond(sent[0], written_response(10, 1, false));
    assert_eq!(harness.next_batch().1.producer(), ProducerId(3), "producer 3 has not had a turn yet");
    assert_eq!(harness.core.poll_transmit(), None);
}
