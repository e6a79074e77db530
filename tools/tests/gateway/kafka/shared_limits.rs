//! One user's Kafka clients exhaust its share of a resource, and those of another user are still served.

use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::{
    ResponseError::*,
    messages::{
        FetchRequest, GroupId, JoinGroupRequest, LeaveGroupRequest,
        join_group_request::JoinGroupRequestProtocol,
    },
    protocol::StrBytes,
};
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use tokio::{io::AsyncWriteExt as _, time::timeout};

use super::{access_control::log_in, groups::Member, test_client::*};
use crate::gateway::{
    access_control::{rules, start_with_tokens},
    gateway_harness::Gateway,
    shared_limits::{OPS, SHOP, TOKENS},
};

/// Starts a gateway, and returns it with the administrator and with a client of `shop` and of `ops`.
async fn start_with_users(cluster: &Cluster) -> (Gateway, Client, KafkaClient, KafkaClient) {
    let (gateway, _, admin) = start_with_tokens(cluster, TOKENS, &KAFKA_LISTEN).await;
    for user in ["shop", "ops"] {
        let text = format!("append topic:orders, append producer:kafka/{user}/*, group kafka/{user}-*");
        admin.acls().grant(user, &rules(&text)).await.unwrap();
    }
    let shop = log_in(&gateway, "shop", SHOP).await.unwrap();
    let ops = log_in(&gateway, "ops", OPS).await.unwrap();
    (gateway, admin, shop, ops)
}

/// Joins a group with this many bytes of metadata, and returns the member's id.
async fn join(kafka: &mut KafkaClient, group: &str, metadata_bytes: usize) -> Result<StrBytes> {
    let metadata = Bytes::from(vec![0; metadata_bytes]);
    let protocol =
        JoinGroupRequestProtocol::default().with_name(to_str_bytes("range")).with_metadata(metadata);
    let request = JoinGroupRequest::default()
        .with_group_id(GroupId(to_str_bytes(group)))
        .with_protocol_type(to_str_bytes("consumer"))
        .with_protocols(vec![protocol])
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000);
    let joined = kafka.call(3, &request).await;
    error_code_to_result(joined.error_code, joined.member_id)
}

#[test]
async fn one_users_producers_cannot_take_all_names() {
    let cluster = Cluster::builder().broker_count(1).producers_max(16).start().await.unwrap();
    let (_gateway, _, mut shop, mut ops) = start_with_users(&cluster).await;
    for id in 0..14 {
        assert_eq!(shop.produce("orders", (id, 0, 0), &["a"]).await, Ok(id));
    }

    let response = shop.call(8, &produce_request("orders", &records((14, 0, 0), &["a"]))).await;
    let rejected = &response.responses[0].partition_responses[0];
    assert_eq!(error_code_to_result(rejected.error_code, ()), Err(PolicyViolation));
    assert!(rejected.error_message.as_ref().unwrap().contains("about 20 minutes"), "{rejected:?}");
    assert_eq!(shop.produce("orders", (0, 0, 1), &["b"]).await, Ok(14));
    assert_eq!(ops.produce("orders", (0, 0, 0), &["c"]).await, Ok(15));
}

#[test]
async fn one_user_cannot_take_all_memory_for_groups() {
    // Seven such groups are just below the share of 112 MiB.
    const METADATA_BYTES: usize = (16 << 20) - (8 << 10);

    let cluster = Cluster::start(1).await.unwrap();
    let (_gateway, _, mut shop, mut ops) = start_with_users(&cluster).await;
    let mut members = Vec::new();
    for number in 0..7 {
        members.push(join(&mut shop, &format!("shop-{number}"), METADATA_BYTES).await.unwrap());
    }
    assert_eq!(join(&mut shop, "shop-7", 64 << 10).await, Err(PolicyViolation));
    assert!(Member::join(&mut ops, "ops-0").await.is_ok());

    let leave = LeaveGroupRequest::default().with_group_id(GroupId(to_str_bytes("shop-0")));
    assert_eq!(shop.call(1, &leave.with_member_id(members.remove(0))).await.error_code, 0);
    assert!(join(&mut shop, "shop-7", 64 << 10).await.is_ok());
}

#[test]
async fn incomplete_requests_exhaust_only_their_users_memory() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, mut shop, mut ops) = start_with_users(&cluster).await;
    let mut stalled = Vec::new();
    for _ in 0..70 {
        let mut kafka = log_in(&gateway, "shop", SHOP).await.unwrap();
        kafka.0.set_nodelay(true).unwrap();
        kafka.0.write_u32(2 << 20).await.unwrap();
        stalled.push(kafka);
    }

    let value = "x".repeat(65 << 10);
    assert_eq!(shop.produce("orders", ANONYMOUS, &["small"]).await, Ok(0));
    let request = produce_request("orders", &records(ANONYMOUS, &[&value]));
    shop.send(8, &request).await;
    for offset in 1..=10 {
        assert_eq!(ops.produce("orders", ANONYMOUS, &[&value]).await, Ok(offset));
    }
    drop(stalled);
    assert_eq!(shop.receive_offset().await, Ok(11));
}

#[test]
async fn unread_fetches_delay_only_their_user_and_idle_fetches_nobody() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, admin, mut shop, mut ops) = start_with_users(&cluster).await;
    for user in ["shop", "ops"] {
        admin.acls().grant(user, &rules("read topic:orders")).await.unwrap();
    }
    let value = "x".repeat(700_000);
    for offset in 0..12 {
        assert_eq!(ops.produce("orders", ANONYMOUS, &[&value]).await, Ok(offset));
    }
    let fetch_from = |offset| fetch_request(&[("orders", offset)], i32::MAX).with_min_bytes(i32::MAX);

    // A response has 11 records, so 17 fit into the share of 128 MiB.
    let mut held = Vec::new();
    for _ in 0..17 {
        let mut idle = log_in(&gateway, "shop", SHOP).await.unwrap();
        idle.send(11, &fetch_from(12)).await;
        let mut unread = log_in(&gateway, "shop", SHOP).await.unwrap();
        unread.send(11, &fetch_from(0)).await;
        timeout(Duration::from_secs(20), unread.0.peek(&mut [0])).await.unwrap().unwrap();
        held.extend([idle, unread]);
    }

    shop.send(11, &fetch_from(0)).await;
    for _ in 0..3 {
        ops.call(11, &fetch_from(0)).await;
    }
    assert!(shop.0.try_read(&mut [0]).is_err(), "the fetch waits");
    drop(held);
    let mut response = shop.receive::<FetchRequest>(11).await.unwrap();
    assert!(!decode_records(response.responses[0].partitions[0].records.take().unwrap()).is_empty());
}

#[test]
async fn the_state_of_a_group_counts_against_the_key_quota_of_its_user() {
    let cluster = Cluster::start(1).await.unwrap();
    let (_gateway, admin, mut shop, _) = start_with_users(&cluster).await;
    admin.acls().grant("shop", &rules("limit keys:2kB")).await.unwrap();
    assert_eq!(join(&mut shop, "shop-large", 1 << 20).await, Err(PolicyViolation));
    assert!(join(&mut shop, "shop-small", 0).await.is_ok());
}
