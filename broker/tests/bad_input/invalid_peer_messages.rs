//! Tests a malicious peer that has a broker's TLS key, and sends invalid messages.
//!
//! The broker that really owns the TLS key is partitioned during these tests. Otherwise it would reconnect and race
//! with the test for the connection.

use bytes::Bytes;
use quinn::{Connection, RecvStream};
use raft::eraftpb::{Message, MessageType};
use sequor_broker::{
    core::{PEER_HELLO_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, PEER_VERSIONS, PeerHello, PeerMessage},
    testing::Cluster,
};
use sequor_client::protocol::{ALPN_PEER, BrokerId, ClusterId, Incarnation, Timeline};

use super::{
    DONE, HELLO, OTHER_INCARNATION, PROTOCOL, RESERVED_BYTES_MAX, UNVERIFIED, health_probe::Canary,
    peak_virtual_bytes, start,
};
use crate::{
    harness::run_with_timeout,
    raw_client::{CloseReason, connect, connect_with_hello, wait_for_close},
};

/// Prefixes a message with its length.
fn with_length_prefix(message: &[u8]) -> Vec<u8> {
    [&u32::try_from(message.len()).unwrap().to_le_bytes()[..], message].concat()
}

/// Connects with the certificate of broker `from`, without sending anything.
async fn connect_as(cluster: &Cluster, from: BrokerId, to: BrokerId) -> Connection {
    let name = format!("broker-{from}");
    connect(cluster, to, ALPN_PEER, Some((cluster.dir().path(), &name))).await.expect("a peer's certificate")
}

/// Returns the peer hello of a copy of a broker, which has another boot ID.
async fn hello_of_copy(cluster: &Cluster, of: BrokerId) -> PeerHello {
    let (_, _, server_hello) = connect_with_hello(cluster, of).await;
    PeerHello {
        protocol_versions: PEER_VERSIONS,
        cluster: server_hello.cluster,
        timeline: server_hello.timeline,
        broker: of,
        incarnation: server_hello.incarnation,
        boot_id: 0,
        feature_level: server_hello.level,
        first_index: 1,
        last_entry: (0, 0, 0),
        registered_address: None,
    }
}

/// Returns the hello with which the broker `of` responds to the broker `to`.
async fn valid_hello(cluster: &Cluster, of: BrokerId, to: BrokerId) -> PeerHello {
    let hello = hello_of_copy(cluster, to).await;
    let connection = connect_as(cluster, to, of).await;
    let mut response = send_hello(&connection, &with_length_prefix(&hello.encode())).await;
    PeerHello::decode(&response.read_to_end(PEER_HELLO_BYTES_MAX).await.unwrap()[4..]).unwrap()
}

/// Sends `bytes` as the hello. Returns the stream for the response.
async fn send_hello(connection: &Connection, bytes: &[u8]) -> RecvStream {
    let (mut send, response) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    send.finish().unwrap();
    response
}

/// Returns the invalid hellos: a name, the bytes, and the expected close code and reason.
fn invalid_hellos(valid: &PeerHello, other: BrokerId) -> Vec<(&'static str, Vec<u8>, u64, String)> {
    let changed = |change: &dyn Fn(&mut PeerHello)| {
        let mut hello = valid.clone();
        change(&mut hello);
        with_length_prefix(&hello.encode())
    };
    let cluster = ClusterId([9; 16]);
    let timeline = Timeline([9; 16]);
    let incarnation = Incarnation([0xff; 16]);
    let own = valid.broker;
    let prefix = "cannot read the peer's hello";
    vec![
        (
            "a newer version",
            changed(&|hello| hello.protocol_versions = (PEER_VERSIONS.1 + 1, PEER_VERSIONS.1 + 2)),
            HELLO,
            "the peer supports peer protocol versions 2 to 3, but this broker supports 1 to 1: upgrade the older broker"
                .into(),
        ),
        (
            "another cluster",
            changed(&|hello| hello.cluster = cluster),
            HELLO,
            format!(
                "the peer's data belongs to another cluster: it has {cluster}, but this broker has {}",
                valid.cluster
            ),
        ),
        (
            "another timeline",
            changed(&|hello| hello.timeline = timeline),
            HELLO,
            format!(
                "the peer's data belongs to another timeline: it has {timeline}, but this broker has {}",
                valid.timeline
            ),
        ),
        (
            "the data of another broker",
            changed(&|hello| hello.broker = other),
            HELLO,
            format!("the peer has the certificate of broker {own} and the data of broker {other}: both must \
                 belong to the same broker"),
        ),
        (
            "a recreated data directory",
            changed(&|hello| hello.incarnation = incarnation),
            OTHER_INCARNATION,
            format!(
                "broker {own} reconnected with a different data directory: its incarnation is {incarnation}, but \
                 this broker has pinned {}. If it was started on the wrong directory, start it on the right one. If \
                 its disk was lost, it must not vote under its old id again: replace it with \
                 `sequor member replace DIR {own}`",
                valid.incarnation
            ),
        ),
        (
            "bytes that are not a hello",
            with_length_prefix(&[0xff; 40]),
            PROTOCOL,
            "cannot decode the peer's hello: malformed peer message".into(),
        ),
        (
            "a hello that claims 4 GiB",
            vec![0xff; 4],
            PROTOCOL,
            format!(
                "{prefix}: a peer message has a length of 4294967295 bytes; it must be between 1 and \
                 {PEER_HELLO_BYTES_MAX}"
            ),
        ),
        (
            "half a hello",
            with_length_prefix(&valid.encode())[..20].to_vec(),
            PROTOCOL,
            format!("{prefix}: the peer's stream ended inside a message"),
        ),
        ("silence", Vec::new(), DONE, "the peer closed the stream without a hello".into()),
    ]
}

/// Returns a heartbeat response that has no effect.
fn heartbeat_response(from: BrokerId, to: BrokerId) -> Vec<u8> {
    let mut raft = Message::default();
    raft.set_msg_type(MessageType::MsgHeartbeatResponse);
    raft.from = from.0;
    raft.to = to.0;
    raft.term = 1;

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
    message.encode().into_iter().flat_map(Bytes::into_iter).collect()
}

/// Changes the header of a message without entries, and recomputes its checksum.
fn with_changed_header(mut message: Vec<u8>, change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    change(&mut message);
    let crc = crc32fast::hash(&message[4..]);
    message[..4].copy_from_slice(&crc.to_le_bytes());
    message
}

/// Returns the invalid messages that follow a valid hello: a name, the bytes, and the expected close reason.
fn invalid_messages(from: BrokerId, to: BrokerId) -> Vec<(&'static str, Vec<u8>, String)> {
    let valid = heartbeat_response(from, to);
    let prefix = "cannot decode a message from the peer";
    let possible = format!("it must be between 1 and {PEER_MESSAGE_BYTES_MAX}");
    let mut corrupt = valid.clone();
    corrupt[0] ^= 1;

    let claimed = &corrupt[..4];
    let actual = &valid[..4];
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap());
    let checksum = format!(
        "{prefix}: checksum mismatch in a peer message: expected {:#010x}, computed {:#010x}",
        number(claimed),
        number(actual)
    );

    vec![
        (
            "an unknown kind of message",
            with_length_prefix(&with_changed_header(valid.clone(), |m| {
                m[4..6].copy_from_slice(&999_u16.to_le_bytes());
            })),
            format!(
                "{prefix}: peer message kind 999 is not accepted: it is unknown, or not allowed between \
                 brokers"
            ),
        ),
        ("a bad checksum", with_length_prefix(&corrupt), checksum),
        (
            "more entries than bytes",
            with_length_prefix(&with_changed_header(valid.clone(), |m| {
                m[12..16].copy_from_slice(&5_u32.to_le_bytes());
            })),
            format!("{prefix}: malformed peer message"),
        ),
        (
            "more entries than the limit",
            with_length_prefix(&with_changed_header(valid.clone(), |m| m[12..16].fill(0xff))),
            format!("{prefix}: a peer message exceeds a size limit"),
        ),
        (
            "a message that claims 4 GiB",
            vec![0xff; 4],
            format!("a peer message has a length of 4294967295 bytes; {possible}"),
        ),
        ("an empty message", vec![0; 4], format!("a peer message has a length of 0 bytes; {possible}")),
        (
            "half a message",
            with_length_prefix(&valid)[..50].to_vec(),
            "the peer's stream ended inside a message".into(),
        ),
    ]
}

#[test]
fn invalid_peer_messages_close_the_connection() {
    run_with_timeout(async {
        let cluster = start(3).await;
        let leader = cluster.leader().await.unwrap();
        let others: Vec<_> = cluster.brokers().into_iter().filter(|id| *id != leader).collect();
        let from = others[0];
        let third = others[1];
        let mut canary = Canary::new(&cluster).await;
        canary.assert_served_after("nothing").await;

        // The leader reads no stream of an unverified process, so it does not notice that this one is invalid.
        let copy = connect_as(&cluster, from, leader).await;
        let _response =
            send_hello(&copy, &with_length_prefix(&hello_of_copy(&cluster, from).await.encode())).await;
        if let Ok(mut stream) = copy.open_uni().await {
            let _may_be_closed = stream.write_all(&[9]).await;
        }
        assert!(matches!(wait_for_close(&copy).await, CloseReason::Closed(UNVERIFIED, _)));

        let valid = valid_hello(&cluster, from, third).await;
        cluster.partition(&[from]).unwrap();
        let before = peak_virtual_bytes();
        for (case, bytes, code, reason) in invalid_hellos(&valid, third) {
            let connection = connect_as(&cluster, from, leader).await;
            let _response = send_hello(&connection, &bytes).await;
            assert_eq!(wait_for_close(&connection).await, CloseReason::Closed(code, reason), "{case}");
            canary.assert_served_after(case).await;
        }

        let unknown = "the peer opened a stream of unknown kind 9; this broker supports only kinds 1 and 2: upgrade \
             the older broker";
        let known =
            invalid_messages(from, leader).into_iter().map(|(case, bytes, reason)| (case, 2, bytes, reason));
        let unknown =
            ("an unknown lane", 9, with_length_prefix(&heartbeat_response(from, leader)), unknown.to_owned());
        for (case, lane_byte, bytes, reason) in known.chain([unknown]) {
            let connection = connect_as(&cluster, from, leader).await;
            let _response = send_hello(&connection, &with_length_prefix(&valid.encode())).await;
            let mut lane = connection.open_uni().await.unwrap();
            lane.write_all(&[lane_byte]).await.unwrap();
            lane.write_all(&bytes).await.unwrap();
            lane.finish().unwrap();
            assert_eq!(wait_for_close(&connection).await, CloseReason::Closed(PROTOCOL, reason), "{case}");
            canary.assert_served_after(case).await;
        }
        assert!(peak_virtual_bytes() - before < RESERVED_BYTES_MAX, "a false length reserves no memory");

        // The real broker can reconnect, and catches up.
        cluster.heal();
        let end = canary.end_offset;
        let caught_up = cluster.wait_until("all to have the whole log", |statuses| {
            statuses.values().filter(|status| status.end.0 >= end).count() == 3
        });
        caught_up.await.unwrap();
        canary.assert_served_after("all of that").await;
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
