//! Bytes that form no valid frame, and invalid client hellos. The broker resets the stream or closes the connection.

use sequor_broker::testing::Cluster;
use sequor_client::protocol::{
    ClientHello, ClusterId, GetStatusRequest, InvalidRequestPart, ProducerId, ProtocolFeature, Rejection,
    Request, Response, StreamKind, Timeline,
    frame::{FRAME_BYTES_MAX, encode_client_hello},
};

use super::{
    HELLO, PROTOCOL, RESERVED_BYTES_MAX,
    health_probe::Canary,
    peak_virtual_bytes,
    requests::{batch, encoded_append},
    start,
};
use crate::{
    harness::run_with_timeout,
    raw_client::{
        CloseReason, Stream, bytes_of, connect_as_client, connect_with_hello, hello, request, wait_for_close,
        with_changed_header,
    },
};

/// Returns the undecodable streams: a name, the bytes, and whether the client then finishes the stream.
fn broken_streams() -> Vec<(&'static str, Vec<u8>, bool)> {
    let valid = encoded_append(batch(ProducerId(1)));
    let with_length = |length: u32| {
        with_changed_header(valid.clone(), |header| header[..4].copy_from_slice(&length.to_le_bytes()))
    };
    let mut corrupt = valid.clone();
    corrupt[20] ^= 1;

    vec![
        ("a frame that claims 4 GiB", with_length(u32::MAX), false),
        ("a body that claims 4 GiB", with_body_length(&valid, u32::MAX), false),
        ("a frame that is shorter than its body", with_length(21), false),
        ("a frame with a bad checksum", corrupt, false),
        ("bytes that are not a frame", vec![0xff; 100], false),
        ("half a header", valid[..9].to_vec(), true),
        ("half a batch", valid[..valid.len() - 5].to_vec(), true),
    ]
}

fn with_body_length(frame: &[u8], body: u32) -> Vec<u8> {
    let mut frame = frame.to_vec();
    frame[14..18].copy_from_slice(&body.to_le_bytes());
    frame
}

#[test]
fn undecodable_stream_is_reset_and_other_streams_continue() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let leader = cluster.leader().await.unwrap();
        let mut canary = Canary::new(&cluster).await;
        let before = peak_virtual_bytes();

        for kind in [StreamKind::Requests, StreamKind::Subscription] {
            let (connection, mut control, _) = connect_with_hello(&cluster, leader).await;
            for (case, bytes, ends) in broken_streams() {
                let mut stream = Stream::open(&connection, kind as u8).await;
                stream.write(&bytes).await;
                if ends {
                    stream.send.finish().unwrap();
                }
                assert_eq!(
                    stream.next_frame().await.unwrap_err(),
                    CloseReason::Reset(PROTOCOL),
                    "{kind:?}: {case}"
                );

                control.write(&request(1, &Request::GetStatus(GetStatusRequest))).await;
                let status = control.next_response().await;
                assert!(matches!(status, Response::GetStatus(_)), "the other streams stay open: {status:?}");
                canary.assert_served_after(case).await;
            }
        }

        let (connection, mut control, _) = connect_with_hello(&cluster, leader).await;
        control.write(&encoded_append(batch(ProducerId(1)))).await;
        let rejection = Rejection::Unsupported { what: ProtocolFeature::Stream(StreamKind::Control as u8) };
        assert_eq!(
            control.next_response().await,
            Response::Rejected(rejection),
            "an append on the control stream"
        );

        let mut unknown = Stream::open(&connection, 9).await;
        let rejection = Rejection::Unsupported { what: ProtocolFeature::Stream(9) };
        assert_eq!(unknown.next_response().await, Response::Rejected(rejection));
        canary.assert_served_after("a stream of an unknown kind").await;
        assert!(peak_virtual_bytes() - before < RESERVED_BYTES_MAX, "a false length reserves no memory");
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

/// Returns the invalid starts of a control stream: a name, the bytes, the expected rejection if any, and the close
/// reason.
fn rejected_hellos(cluster: &Cluster) -> Vec<(&'static str, Vec<u8>, Option<Rejection>, CloseReason)> {
    let valid = hello(cluster);
    let encoded = |hello: ClientHello| bytes_of(encode_client_hello(&hello).unwrap());
    let own = cluster.dir().cluster_id();
    let other = ClusterId([9; 16]);
    let frame = encoded(valid.clone());
    let huge = with_changed_header(frame.clone(), |header| header[..4].fill(0xff));
    let closed = |code, reason: String| CloseReason::Closed(code, reason);
    let kind =
        Rejection::Unsupported { what: ProtocolFeature::Kind(Request::from(GetStatusRequest).opcode()) };
    let long = Rejection::TooLarge { what: InvalidRequestPart::Hello, found: 256, limit: 255 };
    vec![
        (
            "an older protocol",
            encoded(ClientHello { version_min: 2, version_max: 2, ..valid.clone() }),
            Some(Rejection::Unsupported { what: ProtocolFeature::Version(2) }),
            closed(
                HELLO,
                "the client supports protocol versions 2 to 2, but this broker supports 3 to 3: upgrade the older side"
                    .into(),
            ),
        ),
        (
            "a newer protocol",
            encoded(ClientHello { version_min: 4, version_max: 5, ..valid.clone() }),
            Some(Rejection::Unsupported { what: ProtocolFeature::Version(5) }),
            closed(
                HELLO,
                "the client supports protocol versions 4 to 5, but this broker supports 3 to 3: upgrade the older side"
                    .into(),
            ),
        ),
        (
            "the id of another cluster",
            encoded(ClientHello { cluster: other, ..valid.clone() }),
            None,
            closed(
                HELLO,
                format!(
                    "the client expects cluster {other}, but this broker belongs to cluster {own}: use the context \
                     file of this cluster"
                ),
            ),
        ),
        (
            "the longest name of a software, and one byte more",
            encoded(ClientHello { software: "x".repeat(256), ..valid }),
            Some(long.clone()),
            closed(HELLO, format!("the client's hello was rejected: {long}")),
        ),
        (
            "a request instead of a hello",
            request(1, &Request::GetStatus(GetStatusRequest)),
            Some(kind.clone()),
            closed(HELLO, format!("the client's hello was rejected: {kind}")),
        ),
        (
            "a hello that claims 4 GiB",
            huge,
            None,
            closed(
                PROTOCOL,
                format!(
                    "the client's hello cannot be read: the client's stream contains an invalid frame: frame header \
                     is 4294967295 bytes, but the limit is {}",
                    FRAME_BYTES_MAX - 4
                ),
            ),
        ),
    ]
}

#[test]
fn invalid_client_hellos_close_the_connection() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let leader = cluster.leader().await.unwrap();
        let mut canary = Canary::new(&cluster).await;
        let before = peak_virtual_bytes();

        // Run more cases than there are connection slots, to prove that a rejected client leaks none.
        for _ in 0..2 {
            for (case, bytes, rejection, close_reason) in rejected_hellos(&cluster) {
                let connection = connect_as_client(&cluster, leader).await;
                let mut control = Stream::open(&connection, StreamKind::Control as u8).await;
                control.write(&bytes).await;
                let response = control.next_frame().await;
                match rejection {
                    Some(rejection) => {
                        assert_eq!(response.unwrap().into_server_hello().unwrap_err(), rejection, "{case}");
                    }
                    None => assert_eq!(response.unwrap_err(), close_reason, "{case}"),
                }

                assert_eq!(wait_for_close(&connection).await, close_reason, "{case}");
                canary.assert_served_after(case).await;
            }
        }

        assert!(peak_virtual_bytes() - before < RESERVED_BYTES_MAX, "a false length reserves no memory");
        let timeline = Timeline([3; 16]);
        let connection = connect_as_client(&cluster, leader).await;
        let mut control = Stream::open(&connection, StreamKind::Control as u8).await;
        let other = ClientHello { timeline: Some(timeline), ..hello(&cluster) };
        control.write(&bytes_of(encode_client_hello(&other).unwrap())).await;

        let rejected = control.next_frame().await.unwrap().into_server_hello().unwrap_err();
        assert!(
            matches!(rejected, Rejection::TimelineMismatch { expected, .. } if expected == timeline),
            "{rejected:?}"
        );
        canary.assert_served_after("another timeline").await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
