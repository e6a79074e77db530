//! Requests that can be decoded but are invalid. Each gets a rejection that names the problem.

use sequor_client::{
    AppendError, CallError, Record,
    protocol::{
        AppendRequest, Epoch, GetEndRequest, Instance, InvalidRequestPart, Offset, OpenProducerRequest,
        ProducerId, ProtocolFeature, Rejection, Request, Response, Sequence, StreamKind, SubscribeRequest,
        batch::BatchBuilder, limits::BATCH_BYTES_MAX,
    },
};

use super::{health_probe::Canary, start};
use crate::{
    harness::run_with_timeout,
    raw_client::{Stream, connect_with_hello, request, with_changed_header},
};

/// Returns a valid batch with one record.
pub(crate) fn batch(id: ProducerId) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.push_value(None, b"never to be seen", 0).unwrap();
    builder.seal(id, Epoch(1), Sequence(0)).to_vec()
}

/// Changes a batch, and recomputes its checksum.
fn with_changed_batch(mut batch: Vec<u8>, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    change(&mut batch);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&batch[..4]);
    hasher.update(&batch[8..]);
    batch[4..8].copy_from_slice(&hasher.finalize().to_le_bytes());
    batch
}

fn append_request(batch: Vec<u8>) -> AppendRequest {
    AppendRequest::new(batch.into(), Sequence(0))
}

pub(crate) fn encoded_append(batch: Vec<u8>) -> Vec<u8> {
    request(7, &Request::Append(append_request(batch)))
}

/// Returns an append whose batch exceeds the limit, which the client library would not encode.
fn oversized_append(id: ProducerId) -> Vec<u8> {
    let mut frame = encoded_append(batch(id));
    let more = BATCH_BYTES_MAX + 1 - batch(id).len();
    frame.resize(frame.len() + more, 0);
    let length = u32::try_from(frame.len() - 4).unwrap();
    with_changed_header(frame, |header| header[..4].copy_from_slice(&length.to_le_bytes()))
}

/// Removes the last byte of the last record.
fn truncate_last_record(batch: &mut Vec<u8>) {
    batch.pop();
    let length = u32::try_from(batch.len()).unwrap();
    batch[8..12].copy_from_slice(&length.to_le_bytes());
}

/// Returns an open request for a name that starts with a zero byte, which the client library would not encode.
fn open_with_reserved_name() -> Vec<u8> {
    let open =
        OpenProducerRequest { name: "!locks".into(), instance: Instance([2; 16]), expected_epoch: Epoch(0) };
    let mut frame = request(7, &Request::OpenProducer(open));
    let at = frame.iter().position(|byte| *byte == b'!').unwrap();
    frame[at] = 0;
    with_changed_header(frame, |_| ())
}

/// Returns the invalid requests: a name, the bytes, and the expected rejection.
fn rejected_requests(id: ProducerId) -> Vec<(&'static str, Vec<u8>, Rejection)> {
    let unsupported = |what| Rejection::Unsupported { what };
    let malformed = |what| Rejection::Malformed { what };
    let valid = || batch(id);
    let corrupt = {
        let mut bytes = valid();
        *bytes.last_mut().unwrap() ^= 1;
        bytes
    };

    let claimed = u32::from_le_bytes(corrupt[4..8].try_into().unwrap());
    let actual = u32::from_le_bytes(with_changed_batch(corrupt.clone(), |_| ())[4..8].try_into().unwrap());
    let limit = BATCH_BYTES_MAX as u64;
    vec![
        (
            "a batch over its limit",
            oversized_append(id),
            Rejection::TooLarge { what: InvalidRequestPart::Batch, found: limit + 1, limit },
        ),
        (
            "more records than a batch may have",
            encoded_append(with_changed_batch(valid(), |b| {
                b[12..16].copy_from_slice(&65_537_u32.to_le_bytes());
            })),
            Rejection::TooLarge { what: InvalidRequestPart::Records, found: 65_537, limit: 65_536 },
        ),
        (
            "no records",
            encoded_append(with_changed_batch(valid(), |b| b[12..16].fill(0))),
            malformed(InvalidRequestPart::Records),
        ),
        (
            "an unknown flag of a record",
            encoded_append(with_changed_batch(valid(), |b| b[64] = 0xff)),
            unsupported(ProtocolFeature::Flags(0xff)),
        ),
        (
            "a record that ends early",
            encoded_append(with_changed_batch(valid(), truncate_last_record)),
            malformed(InvalidRequestPart::Records),
        ),
        (
            "a digest of other records",
            encoded_append(with_changed_batch(valid(), |b| b[48] ^= 1)),
            malformed(InvalidRequestPart::Digest),
        ),
        ("an empty batch", encoded_append(Vec::new()), malformed(InvalidRequestPart::Batch)),
        (
            "a batch that is cut off",
            encoded_append(valid()[..70].to_vec()),
            malformed(InvalidRequestPart::Batch),
        ),
        (
            "a bad checksum of a batch",
            encoded_append(corrupt),
            Rejection::BadChecksum { what: InvalidRequestPart::Batch, expected: claimed, found: actual },
        ),
        (
            "an unknown batch format",
            encoded_append(with_changed_batch(valid(), |b| b[0] = 9)),
            unsupported(ProtocolFeature::BatchFormat(9)),
        ),
        (
            "an unknown flag of a batch",
            encoded_append(with_changed_batch(valid(), |b| b[1] |= 0x80)),
            unsupported(ProtocolFeature::Flags(0x80)),
        ),
        (
            "an unknown codec",
            encoded_append(with_changed_batch(valid(), |b| b[2] = 77)),
            unsupported(ProtocolFeature::Codec(77)),
        ),
        (
            "an unknown digest",
            encoded_append(with_changed_batch(valid(), |b| b[3] = 5)),
            unsupported(ProtocolFeature::DigestHash(5)),
        ),
        (
            "an unknown kind of request",
            with_changed_header(encoded_append(valid()), |header| {
                header[4..6].copy_from_slice(&0x7abc_u16.to_le_bytes());
            }),
            unsupported(ProtocolFeature::Kind(0x7abc)),
        ),
        (
            "a response instead of a request",
            with_changed_header(request(7, &Request::GetEnd(GetEndRequest::current())), |header| {
                header[4..6].copy_from_slice(&0x8014_u16.to_le_bytes());
            }),
            unsupported(ProtocolFeature::Kind(0x8014)),
        ),
        (
            "a subscription among requests",
            request(7, &Request::Subscribe(SubscribeRequest::all(Offset(0)))),
            unsupported(ProtocolFeature::Stream(StreamKind::Requests as u8)),
        ),
        (
            "an append of a producer that was never opened",
            encoded_append(batch(ProducerId(999))),
            Rejection::UnknownProducer,
        ),
        (
            "a sequence far ahead",
            encoded_append(with_changed_batch(valid(), |b| b[32] = 5)),
            Rejection::SequenceGap { expected: Sequence(0), found: Sequence(5) },
        ),
        ("a reserved name", open_with_reserved_name(), malformed(InvalidRequestPart::Name)),
    ]
}

#[test]
fn invalid_requests_are_rejected_with_a_specific_error() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let leader = cluster.leader().await.unwrap();
        let mut canary = Canary::new(&cluster).await;
        let (connection, _control, _) = connect_with_hello(&cluster, leader).await;
        let mut stream = Stream::open(&connection, StreamKind::Requests as u8).await;
        let open =
            OpenProducerRequest { name: "bad".into(), instance: Instance([1; 16]), expected_epoch: Epoch(0) };
        stream.write(&request(1, &Request::OpenProducer(open))).await;

        let Response::OpenProducer(opened) = stream.next_response().await else { panic!("not opened") };
        for (case, bytes, rejection) in rejected_requests(opened.id) {
            stream.write(&bytes).await;
            assert_eq!(stream.next_response().await, Response::Rejected(rejection), "{case}");
            canary.assert_served_after(case).await;
        }

        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

#[test]
fn subscription_beyond_the_end_offset_is_rejected() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let leader = cluster.leader().await.unwrap();
        let mut canary = Canary::new(&cluster).await;
        let (connection, _control, _) = connect_with_hello(&cluster, leader).await;
        for requested in [1, 1 << 40, u64::MAX].map(Offset) {
            let mut stream = Stream::open(&connection, StreamKind::Subscription as u8).await;
            stream.write(&request(1, &Request::Subscribe(SubscribeRequest::all(requested)))).await;
            let Response::Rejected(rejection) = stream.next_response().await else {
                panic!("{requested} is not there")
            };
            let first = Offset(0);
            let end = Offset(canary.end_offset);
            assert_eq!(rejection, Rejection::OffsetOutOfRange { requested, first, end, topic: None });
            assert_eq!(
                rejection.to_string(),
                format!(
                    "offset {requested} is out of range: the log starts at offset 0, and its end offset is {end}"
                )
            );
            canary.assert_served_after("an offset beyond the end").await;
        }

        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

#[test]
fn library_rejects_oversized_records_and_accepts_any_timestamp() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let mut canary = Canary::new(&cluster).await;
        let long = vec![0; BATCH_BYTES_MAX + 1];
        let limits = [
            (Record::new("x").with_key(long.clone()), "key is 1114113 bytes, but the limit is 1114112"),
            (Record::new(vec![0; BATCH_BYTES_MAX]), "batch is "),
        ];
        for (record, expected) in limits {
            let rejected = canary.producer.append(record).await.unwrap_err();
            let AppendError::Record(rejection) = &rejected else { panic!("{rejected:?}") };
            assert!(matches!(rejection, Rejection::TooLarge { .. }), "{rejection:?}");
            assert!(rejection.to_string().starts_with(expected), "{rejection}");
            canary.assert_served_after(expected).await;
        }
        let rejected = canary.producer.send_batch(BatchBuilder::new()).await.unwrap_err();
        assert!(matches!(rejected, AppendError::Empty), "{rejected:?}");
        canary.assert_served_after("an empty batch").await;

        // The client's clock jumps forwards and backwards, even before 1970.
        for timestamp in [i64::MAX, -1, i64::MIN, 1_700_000_000_000] {
            let record = Record::new("timed").with_timestamp(timestamp);
            let receipt = canary.producer.append(record).await.unwrap();
            let mut tail = canary.client.tail(receipt.first_offset).await.unwrap();
            assert_eq!(tail.recv().await.unwrap().timestamp, timestamp);
            canary.end_offset += 1;
        }
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

#[test]
fn followers_redirect_and_a_leader_without_quorum_times_out() {
    run_with_timeout(async {
        let cluster = start(3).await;
        let leader = cluster.leader().await.unwrap();
        let others: Vec<_> = cluster.brokers().into_iter().filter(|id| *id != leader).collect();
        let mut canary = Canary::new(&cluster).await;
        let (connection, _control, _) = connect_with_hello(&cluster, others[0]).await;
        let rejection = Rejection::NotLeader { leader: Some(leader) };
        assert_eq!(
            rejection.to_string(),
            format!("this broker is not the leader; the leader is broker {leader}")
        );
        for (kind, query) in [
            (StreamKind::Requests, Request::GetEnd(GetEndRequest::current())),
            (StreamKind::Requests, Request::Append(append_request(batch(ProducerId(1))))),
            (StreamKind::Subscription, Request::Subscribe(SubscribeRequest::all(Offset(0)))),
        ] {
            let mut stream = Stream::open(&connection, kind as u8).await;
            stream.write(&request(1, &query)).await;
            assert_eq!(stream.next_response().await, Response::Rejected(rejection.clone()), "{query:?}");
            canary.assert_served_after("a request to a follower").await;
        }

        let mut config = cluster.client_config();
        config.request_timeout = std::time::Duration::from_secs(2);
        let impatient = sequor_client::Client::connect(&config).await.unwrap();
        let producer = impatient.producer("hasty").open().await.unwrap();
        for id in &others {
            cluster.kill(*id).await.unwrap();
        }
        let unknown = producer.append(Record::new("perhaps")).await.unwrap_err();
        assert!(unknown.outcome().is_unknown(), "{unknown:?}");
        assert!(
            unknown.to_string().starts_with("the outcome is unknown: the batch may have been written"),
            "{unknown}"
        );
        let unanswered = impatient.end().await.unwrap_err();
        assert!(matches!(unanswered, CallError::TimedOut { .. }), "{unanswered:?}");
        for id in &others {
            cluster.restart(*id).await.unwrap();
        }
        // The next sequence number resolves the outcome. The record is written at most once.
        let producer = canary.client.producer("hasty").open().await.unwrap();
        canary.end_offset += producer.initial_state().next.0;
        if producer.initial_state().next == Sequence(1) {
            canary.skip_foreign_record().await;
        }
        canary.assert_served_after("no quorum").await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
