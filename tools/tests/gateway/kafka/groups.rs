//! Consumer groups and their offsets. The state machines have their own tests.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::try_join_all;
use kafka_protocol::{
    ResponseError::*,
    messages::{
        ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, DeleteGroupsRequest,
        DescribeGroupsRequest, FindCoordinatorRequest, GroupId, HeartbeatRequest, JoinGroupRequest,
        LeaveGroupRequest, ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest,
        SyncGroupRequest,
        consumer_protocol_assignment::TopicPartition,
        join_group_request::JoinGroupRequestProtocol,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
        offset_fetch_request::OffsetFetchRequestTopic,
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::Encodable as _,
};
use sequor_broker::testing::Cluster;
use sequor_cli_common::free_ports::reserve_free_addresses;
use sequor_client::{TopicRetention, stored::Namespace};

use super::test_client::*;
use crate::gateway::{
    gateway_harness::Gateway,
    restore_from_backup::{restore, take_backup},
};

/// A classic member that is alone in its group, and owns the topic `orders`.
pub(super) struct Member {
    id: String,
    generation: i32,
}

fn group_id(group: &str) -> GroupId {
    GroupId(to_str_bytes(group))
}

impl Member {
    /// Waits until the group's other members are gone. The session timeout exceeds that of the test.
    pub(super) async fn join(kafka: &mut KafkaClient, group: &str) -> Result<Self> {
        let protocol =
            JoinGroupRequestProtocol::default().with_name(to_str_bytes("range")).with_metadata(Bytes::new());
        let request = JoinGroupRequest::default()
            .with_group_id(group_id(group))
            .with_protocol_type(to_str_bytes("consumer"));
        let request = request.with_protocols(vec![protocol]).with_session_timeout_ms(600_000);
        let joined = kafka.call(3, &request.with_rebalance_timeout_ms(600_000)).await;
        error_code_to_result(joined.error_code, ())?;
        assert_eq!((joined.members.len(), &joined.leader), (1, &joined.member_id));

        let mut bytes = BytesMut::new();
        let orders = TopicPartition::default().with_topic(to_topic_name("orders"));
        bytes.put_i16(0);
        let assignment = ConsumerProtocolAssignment::default()
            .with_assigned_partitions(vec![orders.with_partitions(vec![0])]);
        assignment.encode(&mut bytes, 0).unwrap();
        let own = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
        let request = SyncGroupRequest::default()
            .with_group_id(group_id(group))
            .with_generation_id(joined.generation_id);
        let request = request.with_member_id(joined.member_id.clone());
        let synced =
            kafka.call(3, &request.with_assignments(vec![own.with_assignment(bytes.clone().freeze())])).await;
        assert_eq!(synced.assignment, bytes);
        Ok(Self { id: joined.member_id.to_string(), generation: joined.generation_id })
    }

    pub(super) fn id_and_generation(&self) -> (&str, i32) {
        (&self.id, self.generation)
    }

    pub(super) async fn leave(&self, kafka: &mut KafkaClient, group: &str) {
        let request = LeaveGroupRequest::default().with_group_id(group_id(group));
        assert_eq!(kafka.call(1, &request.with_member_id(to_str_bytes(&self.id))).await.error_code, 0);
    }

    async fn heartbeat(&self, kafka: &mut KafkaClient, group: &str) -> Result<()> {
        let request =
            HeartbeatRequest::default().with_group_id(group_id(group)).with_member_id(to_str_bytes(&self.id));
        error_code_to_result(kafka.call(3, &request.with_generation_id(self.generation)).await.error_code, ())
    }
}

async fn find_coordinator(kafka: &mut KafkaClient, group: &str) -> Option<String> {
    let found = kafka.call(3, &FindCoordinatorRequest::default().with_key(to_str_bytes(group))).await;
    Some(format!("{}:{}", found.host, found.port))
}

#[test]
async fn a_new_member_gets_its_id_before_it_joins_and_can_use_it_for_one_membership() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let request = JoinGroupRequest::default()
        .with_group_id(group_id("billing"))
        .with_protocol_type("consumer".into())
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("range".into())])
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000);
    let _discarded = kafka.call(5, &request).await;
    let issued = kafka.call(5, &request).await;
    assert_eq!(issued.error_code, MemberIdRequired.code());

    let request = request.with_member_id(issued.member_id);
    let joined = kafka.call(5, &request).await;
    assert_eq!((joined.error_code, joined.members.len()), (0, 1));
    Member { id: joined.member_id.to_string(), generation: joined.generation_id }
        .leave(kafka, "billing")
        .await;
    assert_eq!(kafka.call(5, &request).await.error_code, UnknownMemberId.code());
}

#[test]
async fn a_member_that_was_replaced_can_no_longer_commit() {
    let (_cluster, gateway, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut first = KafkaClient::connect(&gateway).await;
    let mut second = KafkaClient::connect(&gateway).await;
    let old = Member::join(&mut first, "billing").await.unwrap();
    first.commit("billing", old.id_and_generation(), 5).await.unwrap();

    let leave = async move {
        while old.heartbeat(&mut first, "billing").await != Err(RebalanceInProgress) {}
        old.leave(&mut first, "billing").await;
        old
    };
    let (new, old) = tokio::join!(Member::join(&mut second, "billing"), leave);
    assert_eq!(second.commit("billing", old.id_and_generation(), 9).await, Err(UnknownMemberId));
    assert_eq!(second.commit("billing", ("", -1), 9).await, Err(UnknownMemberId));
    assert_eq!(second.committed_offset("billing").await, Ok((5, "5".into())));
    assert_eq!(second.commit("billing", new.unwrap().id_and_generation(), 6).await, Ok(()));
}

#[test]
async fn offset_delete_removes_only_the_offsets_of_an_unused_topic() {
    let (_cluster, gateway, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut kafka = KafkaClient::connect(&gateway).await;
    let member = Member::join(&mut kafka, "active").await.unwrap();
    kafka.commit("active", member.id_and_generation(), 5).await.unwrap();
    kafka.commit("empty", ("", -1), 5).await.unwrap();

    let topic = OffsetDeleteRequestTopic::default()
        .with_name(to_topic_name("orders"))
        .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
    for (group, offset) in [("active", 5), ("empty", -1)] {
        kafka
            .call(
                0,
                &OffsetDeleteRequest::default()
                    .with_group_id(group_id(group))
                    .with_topics(vec![topic.clone()]),
            )
            .await;
        assert_eq!(kafka.committed_offset(group).await.unwrap().0, offset, "{group}");
    }
}

#[test]
async fn a_member_of_the_old_cluster_is_unknown_after_a_restore() {
    let (cluster, gateway, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut kafka = KafkaClient::connect(&gateway).await;
    let member = Member::join(&mut kafka, "billing").await.unwrap();
    kafka.commit("billing", member.id_and_generation(), 5).await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let restored = restore(&take_backup(&cluster).await, &dir.path().join("made")).await;
    let gateway = Gateway::start_with_args(&restored, &KAFKA_LISTEN);
    let mut kafka = KafkaClient::connect(&gateway).await;
    assert_eq!(kafka.commit("billing", member.id_and_generation(), 15).await, Err(UnknownMemberId));
    assert_eq!(member.heartbeat(&mut kafka, "billing").await, Err(UnknownMemberId));
    assert_eq!(kafka.committed_offset("billing").await, Ok((5, "5".into())));
}

#[test]
async fn another_gateway_takes_over_a_group_without_a_rebalance() {
    let (cluster, survivor, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut victim = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let mut at_victim = KafkaClient::connect(&victim).await;
    let mut at_survivor = KafkaClient::connect(&survivor).await;
    let mut group = String::from("g");
    while find_coordinator(&mut at_survivor, &group).await != victim.kafka_address {
        group = format!("g{}", rand::random::<u32>());
    }
    assert_eq!(Member::join(&mut at_survivor, &group).await.err(), Some(NotCoordinator));

    let member = Member::join(&mut at_victim, &group).await.unwrap();
    victim.kill();
    while find_coordinator(&mut at_survivor, &group).await != survivor.kafka_address {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(member.heartbeat(&mut at_survivor, &group).await, Ok(()));
    assert_eq!(at_survivor.commit(&group, member.id_and_generation(), 1).await, Ok(()));
}

#[test]
async fn a_coordinator_with_an_outdated_copy_of_a_group_cannot_commit() {
    let cluster = Cluster::start(1).await.unwrap();
    // With the same advertised address, both gateways coordinate every group.
    let gateways = [0, 1].map(|_| {
        let address = reserve_free_addresses(1).unwrap()[0].to_string();
        let mut gateway = Gateway::start_with_args(
            &cluster,
            &["--kafka-listen", &address, "--kafka-advertise", "shared:1"],
        );
        gateway.kafka_address = Some(address);
        gateway
    });
    let mut stale = KafkaClient::connect(&gateways[0]).await;
    let mut current = KafkaClient::connect(&gateways[1]).await;
    stale.produce("orders", ANONYMOUS, &["a"]).await.unwrap();

    let old = Member::join(&mut stale, "g").await.unwrap();
    old.leave(&mut current, "g").await;
    assert_eq!(stale.commit("g", old.id_and_generation(), 1).await, Err(UnknownMemberId));
    assert_eq!(current.committed_offset("g").await, Ok((-1, String::new())));
}

#[test]
async fn the_brokers_compute_the_lag_of_a_kafka_group() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let group = "billing/eu *";
    let lag = async || {
        let lag = native.groups().lags().await.unwrap().items.remove(0);
        assert_eq!(lag.group.name, "kafka/billing%2Feu%20%2A/orders#0");
        (lag.records, lag.members)
    };
    kafka.produce("orders", ANONYMOUS, &["a"; 10]).await.unwrap();
    kafka.commit(group, ("", -1), 2).await.unwrap();
    assert_eq!(lag().await, (8, 0));

    let member = Member::join(&mut kafka, group).await.unwrap();
    kafka.produce("orders", ANONYMOUS, &["b"; 10]).await.unwrap();
    for offset in [7, 13, 13, 4, 19, 20] {
        kafka.commit(group, member.id_and_generation(), offset).await.unwrap();
        assert_eq!(lag().await, (20 - offset as u64, 1));
    }
}

#[test]
async fn the_command_line_changes_a_kafka_group_only_after_its_members_have_left() {
    let (cluster, gateway, _) = start().await;
    let sequor = |args: &str| {
        let mut command = crate::cluster::sequor();
        let done = command
            .env("SEQUOR_CONTEXT", cluster.dir().context_path())
            .args(args.split(' '))
            .output()
            .unwrap();
        (done.status.code().unwrap(), String::from_utf8([done.stdout, done.stderr].concat()).unwrap())
    };
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.produce("orders", ANONYMOUS, &["a", "b"]).await.unwrap();
    let member = Member::join(&mut kafka, "g").await.unwrap();
    kafka.commit("g", member.id_and_generation(), 2).await.unwrap();
    assert!(sequor("consumer list").1.contains("a Kafka consumer"));
    let seek = "consumer seek kafka/g/orders#0 1 --yes";
    let delete = "consumer delete kafka/g/orders#0 --yes";
    assert_eq!((sequor(seek).0, sequor(delete).0), (3, 3));

    member.leave(&mut kafka, "g").await;
    assert_eq!((sequor(seek).0, kafka.committed_offset("g").await.unwrap().0), (0, 1));
    assert_eq!((sequor(delete).0, kafka.committed_offset("g").await.unwrap().0), (0, -1));
}

/// The tests of `groups/expiry.rs` show how that time delays the expiry.
#[test]
async fn a_group_with_offsets_stores_when_it_became_empty_until_it_is_deleted() {
    let (_cluster, gateway, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut kafka = KafkaClient::connect(&gateway).await;
    let key = Namespace::GROUP.kind("last-active").key("kafka/g");
    for has_offset in [false, true] {
        let member = Member::join(&mut kafka, "g").await.unwrap();
        if has_offset {
            kafka.commit("g", member.id_and_generation(), 0).await.unwrap();
        }
        member.leave(&mut kafka, "g").await;
        assert_eq!(native.kv().get(key.clone()).await.unwrap().is_some(), has_offset);
    }

    kafka.call(1, &DeleteGroupsRequest::default().with_groups_names(vec![group_id("g")])).await;
    assert_eq!(native.kv().get(key).await.unwrap(), None);
}

#[test]
async fn groups_are_listed_and_described_and_only_an_empty_one_is_deleted() {
    let (_cluster, gateway, native) = start().await;
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();
    let mut kafka = KafkaClient::connect(&gateway).await;
    Member::join(&mut kafka, "active").await.unwrap();
    kafka.commit("idle/1", ("", -1), 0).await.unwrap();
    let listed = kafka.call(4, &ListGroupsRequest::default()).await.groups;
    let listed: Vec<_> = listed.iter().map(|it| (it.group_id.as_str(), it.group_state.as_str())).collect();
    assert_eq!(listed, [("active", "Stable"), ("idle/1", "Empty")]);

    let groups = ["active", "idle/1", "unknown"].map(group_id).to_vec();
    let deleted =
        kafka.call(1, &DeleteGroupsRequest::default().with_groups_names(groups.clone())).await.results;
    let deleted: Vec<_> = deleted.iter().map(|it| error_code_to_result(it.error_code, ())).collect();
    assert_eq!(deleted, [Err(NonEmptyGroup), Ok(()), Err(GroupIdNotFound)]);
    let described = kafka.call(0, &DescribeGroupsRequest::default().with_groups(groups)).await.groups;
    let described: Vec<_> = described.iter().map(|it| (it.group_state.as_str(), it.members.len())).collect();
    assert_eq!(described, [("Stable", 1), ("Dead", 0), ("Dead", 0)]);
}

#[test]
async fn a_group_holds_many_members_with_long_subscriptions() {
    let (_cluster, gateway, native) = start().await;
    let topics: Vec<_> = (0..100).map(|number| format!("{}-{number}", "t".repeat(200))).collect();
    try_join_all(topics.iter().map(|topic| native.topics().create(topic, TopicRetention::Inherited)))
        .await
        .unwrap();

    let mut kafka = KafkaClient::connect(&gateway).await;
    let names = topics.iter().map(|topic| to_topic_name(topic)).collect();
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("g"))
        .with_subscribed_topic_names(Some(names));
    for _ in 0..30 {
        assert_eq!(kafka.call(0, &request).await.error_code, 0);
    }
}

#[test]
async fn a_pattern_subscribes_to_the_topics_whose_whole_name_it_matches() {
    let (_cluster, gateway, native) = start().await;
    for topic in ["orders", "orders-eu", "old-orders"] {
        native.topics().create(topic, TopicRetention::Inherited).await.unwrap();
    }

    let mut kafka = KafkaClient::connect(&gateway).await;
    let mut assigned = async |pattern: &str| {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id("g"))
            .with_member_id(to_str_bytes("m"));
        let request =
            request.with_rebalance_timeout_ms(1000).with_subscribed_topic_regex(Some(to_str_bytes(pattern)));
        let response = kafka.call(1, &request).await;
        error_code_to_result(response.error_code, response.assignment.map(|it| it.topic_partitions.len()))
    };
    assert_eq!(assigned("orders").await, Ok(Some(1)));
    assert_eq!(assigned(r"(?i)ORDERS(-\w+)?").await, Ok(Some(2)));
    assert_eq!(assigned("orders(").await, Err(InvalidRegularExpression));
}

#[test]
async fn distant_offsets_of_a_large_group_are_read_and_each_group_is_listed() {
    let (_cluster, gateway, native) = start().await;
    native
        .topics()
        .create_partitioned("orders", TopicRetention::Inherited, 300.try_into().unwrap())
        .await
        .unwrap();
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let partitions = (0..300).map(|index| {
        let partition = OffsetCommitRequestPartition::default().with_partition_index(index);
        partition
            .with_committed_offset(index.into())
            .with_committed_metadata(Some(format!("m{index}").into()))
    });
    let topic = OffsetCommitRequestTopic::default().with_name(to_topic_name("orders"));
    let commit = OffsetCommitRequest::default().with_group_id(group_id("large"));
    kafka.call(8, &commit.with_topics(vec![topic.with_partitions(partitions.collect())])).await;
    for group in ["a", "large-2", "larger"] {
        kafka.commit(group, ("", -1), 0).await.unwrap();
    }

    let topic = OffsetFetchRequestTopic::default().with_name(to_topic_name("orders"));
    let fetch = OffsetFetchRequest::default().with_group_id(group_id("large"));
    let fetched =
        kafka.call(7, &fetch.with_topics(Some(vec![topic.with_partition_indexes(vec![1, 99])]))).await;
    let found = fetched.topics[0].partitions.iter().map(|it| (it.committed_offset, it.metadata.as_deref()));
    assert_eq!(Vec::from_iter(found), [(1, Some("m1")), (99, Some("m99"))]);
    let listed = kafka.call(4, &ListGroupsRequest::default()).await.groups;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|it| it.group_id.as_str())),
        ["a", "large", "large-2", "larger"]
    );
}
