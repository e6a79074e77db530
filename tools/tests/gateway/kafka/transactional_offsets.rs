//! Consumer offsets in transactions, and the handover of a partition that has pending offsets.

use kafka_protocol::ResponseError::*;
use sequor_broker::testing::Cluster;
use sequor_client::{Client, TopicRetention};

use super::{
    groups::Member, test_client::*, topics::delete, transactional_producer::*, transactions::wait_for_expiry,
};
use crate::gateway::gateway_harness::Gateway;

/// Starts a producer whose open transaction has one record for the topic `invoices`.
async fn start_transaction(gateway: &Gateway) -> Producer {
    let mut producer = Producer::start(gateway, "tx").await;
    producer.kafka.produce("orders", ANONYMOUS, &["a", "b", "c"]).await.unwrap();
    producer.send("invoices", "1").await.unwrap();
    producer
}

async fn stable_offset(producer: &mut Producer) -> Result<i64> {
    Ok(producer.kafka.committed_offset("billing").await?.0)
}

#[test]
async fn offsets_take_effect_only_with_the_commit() {
    let (_cluster, gateway, native) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    producer.send_offset(NO_MEMBER, 1).await.unwrap();
    assert_eq!(stable_offset(producer).await, Err(UnstableOffsetCommit));
    producer.end(ABORT).await.unwrap();
    assert_eq!(stable_offset(producer).await, Ok(-1));

    producer.send_offset(NO_MEMBER, 1).await.unwrap();
    producer.send_offset(NO_MEMBER, 3).await.unwrap();
    producer.end(COMMIT).await.unwrap();
    assert_eq!(producer.kafka.committed_offset("billing").await, Ok((3, "3".into())));
    assert_eq!(native.groups().lags().await.unwrap().items[0].records, 0);
}

#[test]
async fn transaction_rewinds_an_offset_unless_it_was_committed_later() {
    let (_cluster, gateway, _) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    producer.send_offset(NO_MEMBER, 1).await.unwrap();
    producer.kafka.commit("billing", NO_MEMBER, 3).await.unwrap();
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stable_offset(producer).await, Ok(3));

    producer.send_offset(NO_MEMBER, 2).await.unwrap();
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stable_offset(producer).await, Ok(2));
}

#[test]
async fn delayed_offsets_do_not_join_the_next_transaction() {
    for (outcome, expected) in [(COMMIT, 2), (ABORT, -1)] {
        let (_cluster, gateway, _) = start().await;
        let producer = &mut start_transaction(&gateway).await;
        let mut old = producer.reconnect(&gateway).await;
        old.send_offset(NO_MEMBER, 0).await.unwrap();
        if outcome == COMMIT {
            assert_eq!(producer.send_offset(NO_MEMBER, 2).await, Err(CoordinatorLoadInProgress));
            producer.send_offset(NO_MEMBER, 2).await.unwrap();
        }
        producer.end(outcome).await.unwrap();

        producer.send("invoices", "2").await.unwrap();
        assert_eq!(old.send_offset(NO_MEMBER, 1).await, Err(CoordinatorLoadInProgress));
        producer.end(COMMIT).await.unwrap();
        assert_eq!(stable_offset(producer).await, Ok(expected));
    }
}

#[test]
async fn records_survive_the_leader_and_the_gateway_until_their_offsets_follow() {
    let cluster = Cluster::start(3).await.unwrap();
    let mut gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let old = start_transaction(&gateway).await;
    gateway.kill();
    cluster.kill(cluster.leader().await.unwrap()).await.unwrap();

    let gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let producer = &mut old.reconnect(&gateway).await;
    // The dead gateway may be the coordinator until its registration expires.
    while producer.send_offset(NO_MEMBER, 1).await == Err(NotCoordinator) {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    producer.end_with_retry(COMMIT).await.unwrap();

    let native = Client::connect(&cluster.client_config()).await.unwrap();
    assert_eq!(stable_offset(producer).await, Ok(1));
    assert_eq!(stored_values(&native, "invoices").await, ["1"]);
}

#[test]
async fn handover_fences_a_transaction_with_pending_offsets() {
    let (_cluster, gateway, native) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    let mut consumer = KafkaClient::connect(&gateway).await;
    let old = Member::join(&mut consumer, "billing").await.unwrap();
    producer.send_offset(old.id_and_generation(), 1).await.unwrap();
    old.leave(&mut consumer, "billing").await;

    let successor = &mut Producer::start(&gateway, "another id").await;
    Member::join(&mut successor.kafka, "billing").await.unwrap();

    assert_eq!(stable_offset(successor).await, Ok(-1));
    assert_eq!(producer.end(COMMIT).await, Err(ProducerFenced));
    assert!(stored_values(&native, "invoices").await.is_empty());
    producer.init(HOUR_MS).await.unwrap();
    assert_eq!(producer.send_offset(old.id_and_generation(), 1).await, Err(UnknownMemberId));
}

#[test]
async fn new_owner_sees_the_records_and_the_offset_of_a_concurrent_commit_or_neither() {
    let (_cluster, gateway, native) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    producer.send_offset(NO_MEMBER, 1).await.unwrap();

    let take_over = async {
        let mut consumer = KafkaClient::connect(&gateway).await;
        Member::join(&mut consumer, "billing").await.unwrap();
        (
            stored_values(&native, "invoices").await.len(),
            consumer.committed_offset("billing").await.unwrap().0,
        )
    };
    let (seen, commit) = tokio::join!(take_over, producer.end(COMMIT));
    assert_eq!(seen, if commit.is_ok() { (1, 1) } else { (0, -1) });
}

#[test]
async fn offsets_of_an_expired_transaction_block_no_consumer() {
    let (_cluster, gateway, native) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    producer.init(1).await.unwrap();
    producer.send_offset(NO_MEMBER, 1).await.unwrap();
    wait_for_expiry(&native).await;

    assert_eq!(stable_offset(producer).await, Ok(-1));
    assert_eq!(producer.send_offset(NO_MEMBER, 2).await, Err(InvalidProducerEpoch));
}

#[test]
async fn pending_offset_does_not_apply_to_a_new_topic_with_the_same_name() {
    let (_cluster, gateway, native) = start().await;
    let producer = &mut start_transaction(&gateway).await;
    producer.send_offset(NO_MEMBER, 3).await.unwrap();
    delete(&mut producer.kafka, "orders").await.unwrap();
    native.topics().create("orders", TopicRetention::Inherited).await.unwrap();

    producer.end(COMMIT).await.unwrap();
    assert_eq!(stable_offset(producer).await, Ok(-1));
}
