//! The metrics and the log lines of Kafka's protocol.

use axum::http::Request;
use kafka_protocol::{
    ResponseError::*,
    messages::{GroupId, JoinGroupRequest, join_group_request::JoinGroupRequestProtocol},
};

use super::{groups::Member, test_client::*, topics::create, transactional_producer::*};
use crate::gateway::gateway_harness::{Gateway, Http};

/// Asserts that the gateway exports these samples, and that the guide explains each of its Kafka metrics.
async fn assert_samples(gateway: &Gateway, samples: &[&str]) {
    let metrics = Http::new().send(Request::get(format!("{}/metrics", gateway.url)), "").await.body;
    for sample in samples {
        assert!(
            metrics.lines().any(|line| line == format!("sequor_kafka_{sample}")),
            "{sample} in {metrics}"
        );
    }
    for name in
        metrics.lines().filter_map(|line| line.strip_prefix("# HELP sequor_kafka_")?.split(' ').next())
    {
        assert!(
            include_str!("../../../../docs/kafka.md").contains(&format!("`sequor_kafka_{name}`")),
            "{name}"
        );
    }
}

#[test]
async fn requests_and_rejected_batches_are_reported() {
    let (_cluster, mut gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[("max.message.bytes", "100")]).await.unwrap();
    kafka.produce("t", ANONYMOUS, &["x"]).await.unwrap();
    assert_eq!(kafka.produce("t", ANONYMOUS, &[&"x".repeat(100)]).await, Err(MessageTooLarge));

    gateway.wait_for_log("the topic's max.message.bytes is 100");
    let samples = [
        "connections 1",
        r#"request_duration_seconds_count{api="Produce"} 2"#,
        r#"errors_total{api="Produce",error="MESSAGE_TOO_LARGE"} 1"#,
    ];
    assert_samples(&gateway, &samples).await;
}

#[test]
async fn rebalances_and_expired_members_are_reported() {
    let (_cluster, mut gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    Member::join(kafka, "billing").await.unwrap().leave(kafka, "billing").await;
    gateway.wait_for_log("a member has left");

    let silent = JoinGroupRequest::default()
        .with_group_id(GroupId("billing".into()))
        .with_protocol_type("consumer".into())
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("range".into())])
        .with_session_timeout_ms(1000);
    assert_eq!(kafka.call(3, &silent.with_rebalance_timeout_ms(1000)).await.error_code, 0);
    gateway.wait_for_log("removed a member whose heartbeat");
    assert_samples(&gateway, &["rebalances_total 2", "expired_members_total 1"]).await;
}

#[test]
async fn the_outcomes_of_transactions_are_reported() {
    let (_cluster, mut gateway, _) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    for commits in [COMMIT, COMMIT, ABORT] {
        producer.send("t", "x").await.unwrap();
        producer.end(commits).await.unwrap();
    }
    producer.send("t", "x").await.unwrap();
    producer.init(HOUR_MS).await.unwrap();

    gateway.wait_for_log("a producer has asked for the next epoch of this id");
    let samples = [
        r#"transactions_total{outcome="committed"} 2"#,
        r#"transactions_total{outcome="aborted"} 1"#,
        r#"transactions_total{outcome="fenced"} 1"#,
    ];
    assert_samples(&gateway, &samples).await;
}
