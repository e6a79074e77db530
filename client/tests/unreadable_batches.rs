//! Tests how a subscription handles unreadable batches. The test simulates the brokers. The client treats an invalid
//! delivery as a connection fault until a second connection delivers the same invalid data.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    core::{
        ClientCore, ClientCoreEvent, Config, IoAction, LocalSubscriptionId, MonotonicInstant,
        SubscriptionFailure,
    },
    protocol::{
        BrokerId, Epoch, InvalidRequestPart, Member, Offset, ProducerId, ProtocolFeature, Rejection, Request,
        RequestId, Response, Sequence, StoredBatch, SubscriptionBatches, batch::BatchBuilder,
    },
};

use crate::fake_handshake::{CLUSTER, hello};

/// The index of the last byte of the batch that [`valid_batch`] returns.
const LAST_BYTE: usize = 69;
/// Longer than any backoff of the client core.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The step by which simulated time advances.
const STEP: Duration = Duration::from_millis(5);

/// A client core with one subscription, and three simulated brokers that each claim to be the leader.
struct Harness {
    core: ClientCore,
    now: MonotonicInstant,
    subscription: LocalSubscriptionId,
    events: Vec<ClientCoreEvent>,
    /// The brokers that the client core has disconnected from.
    disconnected_brokers: Vec<BrokerId>,
}

impl Harness {
    fn subscribe(from: u64) -> Self {
        let member = |id| Member { id: BrokerId(id), address: format!("broker-{id}:7400") };
        let mut core =
            ClientCore::new(Config::new(CLUSTER, (1..=3).map(member).collect()), 1, MonotonicInstant(0));
        let subscription = core.subscribe(MonotonicInstant(0), Offset(from));
        Self {
            core,
            now: MonotonicInstant(1),
            subscription,
            events: Vec::new(),
            disconnected_brokers: Vec::new(),
        }
    }

    /// Returns the broker, request ID and start offset of the next stream that the client core opens, if any.
    fn next_opened_stream(&mut self) -> Option<(BrokerId, RequestId, Offset)> {
        let until = self.now.after(TIMEOUT);
        while self.now < until {
            match self.core.poll_transmit() {
                Some(IoAction::Subscribe { broker, id, request: Request::Subscribe(subscribe), .. }) => {
                    return Some((broker, id, subscribe.from));
                }
                Some(IoAction::Connect { broker, .. }) => {
                    self.core.handle_connected(self.now, broker, &hello(broker, Some(broker), Vec::new()));
                }
                Some(IoAction::Disconnect { broker }) => self.disconnected_brokers.push(broker),
                Some(IoAction::Unsubscribe { .. }) => {}
                Some(other) => panic!("expected only subscriptions: {other:?}"),
                None => {
                    self.now = self.now.after(STEP);
                    self.core.handle_timeout(self.now);
                }
            }
        }
        None
    }

    /// Delivers batches on a stream. Returns the offsets of those that reach the application.
    fn deliver(
        &mut self,
        (broker, id, _): (BrokerId, RequestId, Offset),
        batches: &[(u64, &Bytes)],
    ) -> Vec<u64> {
        let placed = |(offset, batch): &(u64, &Bytes)| {
            let offset = Offset(*offset);
            let settled = Sequence(0);
            StoredBatch { position: offset.into(), first_unacked: settled, batch: Bytes::clone(batch) }
                .to_bytes()
        };
        let next = Offset(batches.last().unwrap().0 + 2);
        let chunks = batches.iter().map(placed).collect();
        self.deliver_chunks((broker, id), next, chunks)
    }

    /// Like `deliver`, but with arbitrary bytes instead of batches.
    fn deliver_chunks(
        &mut self,
        (broker, id): (BrokerId, RequestId),
        next: Offset,
        chunks: Vec<Bytes>,
    ) -> Vec<u64> {
        let delivery = SubscriptionBatches { next, end: Offset(100), names: Vec::new(), chunks };
        self.core.handle_response(self.now, broker, id, Response::Delivery(delivery));
        let mut taken = Vec::new();
        while let Some(event) = self.core.poll_event() {
            match event {
                ClientCoreEvent::Records { batches, .. } => {
                    taken.extend(batches.iter().map(|placed| placed.first_offset.0));
                }
                other => self.events.push(other),
            }
        }
        taken
    }

    /// Returns the failure that ended the subscription, if any.
    fn subscription_failure(&self) -> Option<&SubscriptionFailure> {
        self.events.iter().find_map(|event| match event {
            ClientCoreEvent::SubscriptionEnded { subscription, reason: failure }
                if *subscription == self.subscription =>
            {
                Some(failure)
            }
            _ => None,
        })
    }
}

/// Returns a valid batch of two records.
fn valid_batch() -> Bytes {
    let mut builder = BatchBuilder::new();
    ["a", "b"].iter().for_each(|value| builder.push_value(None, value.as_bytes(), 0).unwrap());
    builder.seal(ProducerId(1), Epoch(1), Sequence(0))
}

/// Returns the valid batch with the byte at `at` replaced.
fn batch_with_byte(at: usize, byte: u8) -> Bytes {
    let mut bytes = valid_batch().to_vec();
    bytes[at] = byte;
    bytes.into()
}

#[test]
fn batch_corrupted_on_one_connection_is_refetched_on_another() {
    let mut harness = Harness::subscribe(4);
    let first = harness.next_opened_stream().unwrap();
    let good = valid_batch();
    let bad = batch_with_byte(LAST_BYTE, 0xff);
    assert_eq!(
        harness.deliver(first, &[(4, &good), (6, &bad), (8, &good)]),
        [4],
        "the batches before the corrupt one are delivered"
    );

    let second = harness.next_opened_stream().unwrap();
    assert_eq!(
        (&*harness.disconnected_brokers, second.2),
        (&[first.0][..], Offset(6)),
        "resumes at the corrupt batch on a new connection"
    );
    assert_eq!(harness.deliver(second, &[(6, &good), (8, &good)]), [6, 8]);

    // A second corrupt batch also makes the client fetch it again on another connection.
    assert_eq!(harness.deliver(second, &[(10, &bad)]), [0; 0]);
    let third = harness.next_opened_stream().unwrap();
    assert_eq!((third.2, harness.deliver(third, &[(10, &good)])), (Offset(10), vec![10]));
    assert_eq!(harness.subscription_failure(), None);
}

#[test]
fn batch_unreadable_on_two_connections_ends_the_subscription() {
    let corrupt = batch_with_byte(LAST_BYTE, 0xff);
    let codec = batch_with_byte(2, 9);
    let format = batch_with_byte(0, 2);
    let unsupported = |what| Rejection::Unsupported { what };
    let cases = [
        (corrupt, None, "`sequor wal verify`"),
        (codec, Some(unsupported(ProtocolFeature::Codec(9))), "written by a newer version"),
        (format, Some(unsupported(ProtocolFeature::BatchFormat(2))), "written by a newer version"),
    ];

    for (bad, expected, advice) in cases {
        let mut harness = Harness::subscribe(4);
        let first = harness.next_opened_stream().unwrap();
        assert_eq!(harness.deliver(first, &[(4, &valid_batch()), (6, &bad)]), [4]);
        assert_eq!(harness.subscription_failure(), None, "one connection is not enough to fail");
        let second = harness.next_opened_stream().unwrap();
        assert_eq!(harness.deliver(second, &[(6, &bad)]), [0; 0]);

        let failure = harness.subscription_failure().unwrap().clone();
        let SubscriptionFailure::Unreadable { offset: Offset(6), broker, found } = &failure else {
            panic!("{failure:?}")
        };
        assert_eq!(*broker, second.0);

        match expected {
            Some(expected) => assert_eq!(*found, expected),
            None => assert!(
                matches!(found, Rejection::BadChecksum { what: InvalidRequestPart::Batch, .. }),
                "{found:?}"
            ),
        }

        let message = failure.to_string();
        assert!(message.contains("offset 6") && message.contains(advice), "{message}");
        assert_eq!(harness.next_opened_stream(), None, "the client stops retrying");
        assert_eq!(harness.core.subscription_position(harness.subscription), None);
    }
}

#[test]
fn invalid_batch_framing_on_two_connections_ends_the_subscription() {
    let good = StoredBatch { position: Offset(4).into(), first_unacked: Sequence(0), batch: valid_batch() }
        .to_bytes();
    let unsupported = |what| Rejection::Unsupported { what };
    let cases = [
        (0, unsupported(ProtocolFeature::LogItemKind(9)), "written by a newer version"),
        (2, unsupported(ProtocolFeature::LogItemKind(9 << 16 | 17)), "written by a newer version"),
        (4, Rejection::Malformed { what: InvalidRequestPart::Batch }, "`sequor wal verify`"),
    ];

    for (at, expected, advice) in cases {
        let mut bad = good.to_vec();
        bad[at] = 9;
        let chunk = Bytes::from([good.clone(), bad.into(), good.clone()].concat());
        let mut harness = Harness::subscribe(4);
        let (first, id, _) = harness.next_opened_stream().unwrap();
        assert_eq!(harness.deliver_chunks((first, id), Offset(10), vec![chunk.clone()]), [4]);
        assert_eq!(harness.subscription_failure(), None, "one connection is not enough to fail");

        let (second, id, from) = harness.next_opened_stream().unwrap();
        assert_eq!(
            (&*harness.disconnected_brokers, from),
            (&[first][..], Offset(6)),
            "over a new connection"
        );

        let taken = harness.deliver_chunks((second, id), Offset(10), vec![chunk.slice(good.len()..)]);
        assert_eq!(taken, [0; 0]);
        let failure = harness.subscription_failure().unwrap().clone();
        assert_eq!(
            failure,
            SubscriptionFailure::Unreadable { offset: Offset(6), broker: second, found: expected }
        );
        assert!(failure.to_string().contains(advice), "{failure}");
        assert_eq!(harness.next_opened_stream(), None, "the client stops retrying");
    }
}

#[test]
fn delivery_at_the_wrong_offset_twice_ends_the_subscription() {
    let mut harness = Harness::subscribe(4);
    let good = valid_batch();
    for _ in 0..2 {
        assert_eq!(harness.subscription_failure(), None);
        let stream = harness.next_opened_stream().unwrap();
        assert_eq!(harness.deliver(stream, &[(5, &good)]), [0; 0]);
    }

    let Some(SubscriptionFailure::UnexpectedOffset { expected, found, .. }) = harness.subscription_failure()
    else {
        panic!("{:?}", harness.events);
    };
    assert_eq!((*expected, *found), (Offset(4), Offset(5)));
    assert_eq!(harness.next_opened_stream(), None, "the client stops retrying");
}
