//! SASL PLAIN with the gateway's bearer tokens, and the ACL rules of Kafka clients.

use std::fs;

use axum::http::Request;
use http_body_util::BodyExt as _;
use kafka_protocol::{
    ResponseError::*,
    messages::{
        DescribeClusterRequest, DescribeGroupsRequest, GroupId, MetadataRequest, SaslAuthenticateRequest,
        SaslHandshakeRequest,
    },
};
use rustix::process::Signal;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{Client, TopicRetention};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    groups::Member,
    test_client::*,
    topics::{create, delete, partition_count},
    transactional_producer::{COMMIT, HOUR_MS, NO_MEMBER, Producer},
};
use crate::gateway::{
    access_control::{rules, start_with_tokens},
    gateway_harness::{Gateway, Http},
};

const TOKENS: &str = "shop 0123456789abcdef0123\nops fedcba9876543210fedc\n";

pub(super) async fn log_in(gateway: &Gateway, user: &str, password: &str) -> Result<KafkaClient> {
    let mut kafka = KafkaClient::connect(gateway).await;
    error_code_to_result(
        kafka
            .call(1, &SaslHandshakeRequest::default().with_mechanism(to_str_bytes("PLAIN")))
            .await
            .error_code,
        (),
    )?;

    let credentials =
        SaslAuthenticateRequest::default().with_auth_bytes(format!("\0{user}\0{password}").into());
    error_code_to_result(kafka.call(1, &credentials).await.error_code, kafka)
}

#[test]
async fn a_client_needs_its_own_token() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, ..) = start_with_tokens(&cluster, TOKENS, &KAFKA_LISTEN).await;
    let mut anonymous = KafkaClient::connect(&gateway).await;
    anonymous.send(4, &MetadataRequest::default()).await;
    assert!(anonymous.receive::<MetadataRequest>(4).await.is_none());
    assert_eq!(log_in(&gateway, "shop", "not the token at all").await.err(), Some(SaslAuthenticationFailed));
    assert_eq!(log_in(&gateway, "ops", "0123456789abcdef0123").await.err(), Some(SaslAuthenticationFailed));
    assert!(log_in(&gateway, "shop", "0123456789abcdef0123").await.is_ok());
}

#[test]
async fn credentials_follow_a_handshake_of_version_0_without_a_header() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, ..) = start_with_tokens(&cluster, TOKENS, &KAFKA_LISTEN).await;
    for (user, response_length) in [("shop", Some(0)), ("ops", None)] {
        let mut kafka = KafkaClient::connect(&gateway).await;
        kafka.call(0, &SaslHandshakeRequest::default().with_mechanism(to_str_bytes("PLAIN"))).await;
        let credentials = ["", user, "0123456789abcdef0123"].join("\0");
        kafka.0.write_u32(credentials.len() as u32).await.unwrap();
        kafka.0.write_all(credentials.as_bytes()).await.unwrap();
        assert_eq!(kafka.0.read_u32().await.ok(), response_length, "{user}");
    }
}

#[test]
async fn removing_a_token_closes_only_its_connections_and_sighup_none() {
    let cluster = Cluster::start(1).await.unwrap();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    admin.acls().grant("shop", &rules("read log")).await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, TOKENS).unwrap();
    let args = [&KAFKA_LISTEN[..], &["--bearer-tokens", file.path().to_str().unwrap()]].concat();
    let gateway = Gateway::start_with_args(&cluster, &args);
    let mut removed = log_in(&gateway, "shop", "0123456789abcdef0123").await.unwrap();
    let mut kept = log_in(&gateway, "ops", "fedcba9876543210fedc").await.unwrap();
    let tail = Request::get(format!("{}/v1/log?offset=-1&live=sse", gateway.url))
        .header("authorization", "Bearer 0123456789abcdef0123");
    let http = Http::new();
    let tail = http.send_streaming(tail, "").await.unwrap();

    gateway.signal(Signal::HUP);
    fs::write(&file, TOKENS.replace("0123456789abcdef0123", "the-rotated-token")).unwrap();
    assert!(removed.receive::<MetadataRequest>(4).await.is_none());
    assert!(tail.into_body().collect().await.is_err(), "the tail ends with its connection");
    assert_eq!(log_in(&gateway, "shop", "0123456789abcdef0123").await.err(), Some(SaslAuthenticationFailed));
    assert!(log_in(&gateway, "shop", "the-rotated-token").await.is_ok());
    assert_eq!(kept.call(4, &MetadataRequest::default()).await.brokers.len(), 1);
}

#[test]
async fn authorized_operations_follow_the_rules_of_the_user() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, _, admin) = start_with_tokens(&cluster, TOKENS, &KAFKA_LISTEN).await;
    let granted = rules("append topic:orders, append producer:kafka/shop/*, group kafka/billing");
    admin.acls().grant("shop", &granted).await.unwrap();
    admin.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let kafka = &mut log_in(&gateway, "shop", "0123456789abcdef0123").await.unwrap();
    let [read, write, delete, describe, describe_configs, idempotent_write] =
        [3, 4, 6, 8, 10, 12].map(|bit| 1 << bit);

    let request = DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let operations = kafka.call(0, &request).await.cluster_authorized_operations;
    assert_eq!(operations, describe | describe_configs | idempotent_write);
    let request = MetadataRequest::default().with_topics(None).with_include_topic_authorized_operations(true);
    let operations = kafka.call(12, &request).await.topics[0].topic_authorized_operations;
    assert_eq!(operations, describe | describe_configs | write);
    let request = DescribeGroupsRequest::default().with_groups(vec![GroupId("billing".into())]);
    let described = kafka.call(5, &request.with_include_authorized_operations(true)).await;
    assert_eq!(described.groups[0].authorized_operations, describe | read | delete);
}

#[test]
async fn a_producer_cannot_create_several_partitions_but_can_use_them() {
    let cluster = Cluster::start(1).await.unwrap();
    let args = [KAFKA_LISTEN, ["--kafka-num-partitions", "3"]].concat();
    let (mut gateway, _, admin) = start_with_tokens(&cluster, TOKENS, &args).await;
    admin.acls().grant("shop", &rules("append topic:orders")).await.unwrap();
    let kafka = &mut log_in(&gateway, "shop", "0123456789abcdef0123").await.unwrap();
    assert_eq!(partition_count(kafka, "orders", true).await, Err(TopicAuthorizationFailed));

    gateway.wait_for_log("run `sequor topic create orders --partitions 3`");
    admin
        .topics()
        .create_partitioned("orders", TopicRetention::Inherited, 3.try_into().unwrap())
        .await
        .unwrap();
    assert_eq!(kafka.produce("orders#2", ANONYMOUS, &["x"]).await, Ok(0));
}

#[test]
async fn each_request_needs_the_documented_rules() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = [&KAFKA_LISTEN[..], &["--context", context.to_str().unwrap()]].concat();
    let (gateway, _, admin) = start_with_tokens(&cluster, TOKENS, &args).await;
    admin.acls().grant("gateway", &rules("impersonate shop, gateway *")).await.unwrap();
    admin
        .acls()
        .grant("gateway", &rules("read state, manage group kafka/*, append producer:kafka/*"))
        .await
        .unwrap();
    admin.topics().create("secret", TopicRetention::Inherited).await.unwrap();
    let grant = async |text| admin.acls().grant("shop", &rules(text)).await.unwrap();
    let kafka = &mut log_in(&gateway, "shop", "0123456789abcdef0123").await.unwrap();
    assert_eq!(partition_count(kafka, "orders", true).await, Err(TopicAuthorizationFailed));
    assert_eq!(kafka.produce("orders", ANONYMOUS, &["a"]).await, Err(TopicAuthorizationFailed));

    grant("append topic:orders").await;
    assert_eq!(partition_count(kafka, "orders", true).await, Ok(1));
    assert_eq!(kafka.produce("orders", ANONYMOUS, &["a"]).await, Ok(0));
    let denied = kafka.call(8, &produce_request("orders", &records((9, 0, 0), &["b"]))).await;
    let advice = denied.responses[0].partition_responses[0].error_message.clone().unwrap();
    assert!(advice.contains("sequor access grant shop 'append producer:kafka/shop/*'"), "{advice}");
    grant("append producer:kafka/shop/*").await;
    assert_eq!(kafka.produce("orders", (9, 0, 0), &["b"]).await, Ok(1));
    assert_eq!(kafka.produce("secret", (9, 0, 0), &["b"]).await, Err(TopicAuthorizationFailed));
    assert_eq!(kafka.call(4, &MetadataRequest::default().with_topics(None)).await.topics.len(), 1);

    assert_eq!(kafka.fetch("orders", 0).await, Err(TopicAuthorizationFailed));
    assert_eq!(Member::join(kafka, "billing").await.err(), Some(GroupAuthorizationFailed));
    assert_eq!(kafka.committed_offset("billing").await, Err(GroupAuthorizationFailed));
    grant("group kafka/billing").await;
    assert_eq!(kafka.commit("billing", ("", -1), 1).await, Err(TopicAuthorizationFailed));
    grant("read topic:orders").await;
    assert!(kafka.fetch("orders", 0).await.is_ok());
    assert_eq!(kafka.commit("billing", ("", -1), 1).await, Ok(()));
    assert!(Member::join(kafka, "billing").await.is_ok());
    assert_eq!(Member::join(kafka, "billing/other").await.err(), Some(GroupAuthorizationFailed));

    admin.acls().grant("gateway", &rules("impersonate ops")).await.unwrap();
    admin.acls().grant("ops", &rules("read state")).await.unwrap();
    let monitor = &mut log_in(&gateway, "ops", "fedcba9876543210fedc").await.unwrap();
    assert_eq!(monitor.committed_offset("billing").await, Ok((1, String::new())));
    assert_eq!(monitor.commit("billing", ("", -1), 0).await, Err(GroupAuthorizationFailed));

    assert_eq!(delete(kafka, "orders").await, Err(TopicAuthorizationFailed));
    assert_eq!(create(kafka, "new", &[]).await, Err(TopicAuthorizationFailed));
    grant("manage topic:orders").await;
    assert_eq!(delete(kafka, "orders").await, Ok(()));
}

#[test]
async fn transactions_need_the_documented_rules() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = [&KAFKA_LISTEN[..], &["--context", context.to_str().unwrap()]].concat();
    let (gateway, _, admin) = start_with_tokens(&cluster, TOKENS, &args).await;
    let grant = async |user, text| admin.acls().grant(user, &rules(text)).await.unwrap();
    grant("gateway", "impersonate shop, gateway *").await;
    grant("gateway", "read state, manage group kafka/*, transaction kafka/*, append producer:kafka/*").await;
    grant("shop", "append topic:orders, read topic:orders, append producer:kafka/shop/*").await;
    let mut producer =
        Producer::new(log_in(&gateway, "shop", "0123456789abcdef0123").await.unwrap(), "shop-1");

    assert_eq!(producer.init(HOUR_MS).await, Err(TransactionalIdAuthorizationFailed));
    grant("shop", "transaction kafka/shop-*").await;
    assert_eq!(producer.init(HOUR_MS).await, Ok(0));
    assert_eq!(producer.send("secret", "x").await, Err(TopicAuthorizationFailed));
    assert_eq!(producer.send("orders", "x").await, Ok(0));
    assert_eq!(producer.send_offset(NO_MEMBER, 1).await, Err(GroupAuthorizationFailed));
    grant("shop", "group kafka/billing").await;
    assert_eq!(producer.send_offset(NO_MEMBER, 1).await, Ok(()));
    assert_eq!(producer.kafka.committed_offset("billing").await, Err(UnstableOffsetCommit));
    assert_eq!(producer.end(COMMIT).await, Ok(()));

    admin.acls().revoke("shop", &rules("transaction kafka/shop-*")).await.unwrap();
    assert_eq!(producer.produce("orders", "y").await, Err(TransactionalIdAuthorizationFailed));
    assert_eq!(producer.end(COMMIT).await, Err(TransactionalIdAuthorizationFailed));
}
