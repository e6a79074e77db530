//! Transactions: atomicity, fencing, delayed requests, timeouts and unknown outcomes.

use std::time::Duration;

use kafka_protocol::{
    ResponseError::*,
    messages::{
        ApiVersionsRequest, DescribeProducersRequest, DescribeTransactionsRequest, EndTxnRequest,
        ListOffsetsRequest, ListTransactionsRequest,
        describe_producers_request::TopicRequest,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    },
};
use rustix::process::Signal;
use sequor_broker::testing::Cluster;
use sequor_client::Client;

use super::{test_client::*, topics::create, transactional_producer::*};
use crate::gateway::{
    gateway_harness::Gateway,
    restore_from_backup::{restore, take_backup},
};

pub(super) async fn wait_for_expiry(native: &Client) {
    while native.transactions().list().await.unwrap()[0].failure.is_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
async fn interleaved_transactions_have_one_order_and_delay_no_reader() {
    let (_cluster, gateway, native) = start().await;
    let mut first = Producer::start(&gateway, "first").await;
    let mut second = Producer::start(&gateway, "second").await;
    first.send("a", "first").await.unwrap();
    second.send("b", "second").await.unwrap();
    second.send("a", "second").await.unwrap();
    first.send("b", "first").await.unwrap();

    assert_eq!(first.kafka.produce("a", ANONYMOUS, &["plain"]).await, Ok(0));
    assert_eq!(first.kafka.fetch("a", 0).await.unwrap().len(), 1);
    second.end(COMMIT).await.unwrap();
    first.end(COMMIT).await.unwrap();

    assert_eq!(stored_values(&native, "a").await, ["plain", "second", "first"]);
    assert_eq!(stored_values(&native, "b").await, ["second", "first"]);
}

#[test]
async fn librdkafka_gets_a_new_epoch_after_an_abort_so_no_batch_needs_a_retry() {
    let (_cluster, gateway, native) = start().await;
    let mut coordinator = Producer::start(&gateway, "tx").await;
    let software = ApiVersionsRequest::default().with_client_software_name("librdkafka".into());
    coordinator.kafka.call(3, &software.with_client_software_version("2.16.0".into())).await;
    let mut delayed = coordinator.reconnect(&gateway).await;
    coordinator.send("t", "aborted").await.unwrap();
    assert_eq!(coordinator.end(ABORT).await, Err(UnknownProducerId));
    assert!(native.transactions().list().await.unwrap().is_empty());

    coordinator.init(HOUR_MS).await.unwrap();
    coordinator.add_partition("t").await.unwrap();
    assert_eq!(delayed.produce("t", "delayed").await, Err(InvalidProducerEpoch));
    coordinator.reconnect(&gateway).await.produce("t", "committed").await.unwrap();
    coordinator.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["committed"]);
}

#[test]
async fn uncommitted_end_offset_of_a_compacted_topic_waits_for_its_open_transaction() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    create(&mut kafka, "state", &[("cleanup.policy", "compact")]).await.unwrap();
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.send("state", "x").await.unwrap();
    producer.send("events", "x").await.unwrap();
    let mut end_offset = async |topic, index, isolation_level| {
        let latest = ListOffsetsPartition::default().with_partition_index(index).with_timestamp(-1);
        let topic = ListOffsetsTopic::default().with_name(to_topic_name(topic)).with_partitions(vec![latest]);
        let request =
            ListOffsetsRequest::default().with_isolation_level(isolation_level).with_timeout_ms(100);
        let found =
            kafka.call(10, &request.with_topics(vec![topic])).await.topics.remove(0).partitions.remove(0);
        error_code_to_result(found.error_code, found.offset)
    };

    assert_eq!(end_offset("state", 0, 0).await, Err(OffsetNotAvailable));
    for (topic, index, isolation_level) in [("state", 0, 1), ("state", 1, 0), ("events", 0, 0)] {
        assert_eq!(end_offset(topic, index, isolation_level).await, Ok(0));
    }
    producer.end(COMMIT).await.unwrap();
    assert_eq!(end_offset("state", 0, 0).await, Ok(1));
}

#[test]
async fn aborts_leave_no_gaps_and_one_writer_gets_exact_offsets() {
    let (_cluster, gateway, _) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    for (outcome, first_offset) in [(COMMIT, 0), (ABORT, 2), (COMMIT, 2), (ABORT, 4)] {
        assert_eq!(producer.send("t", "x").await, Ok(first_offset));
        assert_eq!(producer.send("t", "y").await, Ok(first_offset + 1));
        producer.end(outcome).await.unwrap();
    }

    let mut fetched = producer.kafka.call(11, &fetch_request(&[("t", 3)], 1 << 20)).await;
    let partition = fetched.responses[0].partitions.remove(0);
    assert_eq!((partition.high_watermark, partition.last_stable_offset), (4, 4));
    assert_eq!(decode_records(partition.records.unwrap())[0].offset, 3);
}

#[test]
async fn delayed_end_does_not_end_the_next_transaction() {
    let (cluster, paused, native) = start().await;
    let other = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    for (topic, outcome, expected) in [("a", ABORT, &["2", "3"][..]), ("b", COMMIT, &["1"])] {
        let mut old = Producer::start(&paused, topic).await;
        old.send(topic, "1").await.unwrap();
        paused.signal(Signal::STOP);
        let delayed = old.end_request(outcome);
        old.kafka.send(3, &delayed).await;

        let mut new = old.reconnect(&other).await;
        new.end_with_retry(outcome).await.unwrap();
        new.send(topic, "2").await.unwrap();
        paused.signal(Signal::CONT);
        old.kafka.receive::<EndTxnRequest>(3).await.unwrap();
        new.send(topic, "3").await.unwrap();
        new.end(!outcome).await.unwrap();

        assert_eq!(stored_values(&native, topic).await, expected);
    }
}

#[test]
async fn delayed_retry_of_a_finished_commit_does_not_commit_the_next_transaction() {
    let (_cluster, gateway, native) = start().await;
    let mut first = Producer::start(&gateway, "tx").await;
    first.send("t", "1").await.unwrap();
    first.end(COMMIT).await.unwrap();
    let mut second = first.reconnect(&gateway).await;
    assert_eq!(second.end(COMMIT).await, Err(ConcurrentTransactions));
    let mut third = first.reconnect(&gateway).await;
    third.end_with_retry(COMMIT).await.unwrap();
    third.send("t", "2").await.unwrap();

    assert_eq!(second.end(COMMIT).await, Err(ConcurrentTransactions));
    assert_eq!(stored_values(&native, "t").await, ["1"]);
}

#[test]
async fn delayed_batches_do_not_join_the_next_transaction() {
    let (_cluster, gateway, native) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    let mut old = producer.reconnect(&gateway).await;
    producer.send("t", "committed").await.unwrap();
    producer.end(COMMIT).await.unwrap();
    producer.add_partition("other").await.unwrap();
    let abandoned = old.produce_request("t", 1, "abandoned");
    old.kafka.send(8, &abandoned).await;
    assert_eq!(old.kafka.receive_offset().await, Err(InvalidTxnState));

    producer.add_partition("t").await.unwrap();
    assert_eq!(old.produce("t", "committed").await, Err(OutOfOrderSequenceNumber));
    producer.end(ABORT).await.unwrap();
    producer.add_partition("t").await.unwrap();
    for sequence in [1, 2] {
        let request = old.produce_request("t", sequence, "aborted");
        let response = old.kafka.call(8, &request).await.responses.remove(0).partition_responses.remove(0);
        assert_eq!((response.error_code, response.base_offset), (NotEnoughReplicas.code(), -1));
    }

    let mut live = producer.reconnect(&gateway).await;
    assert_eq!(live.produce("t", "retried").await, Err(NotEnoughReplicas));
    assert_eq!(live.produce("t", "retried").await, Ok(1));
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["committed", "retried"]);
}

#[test]
async fn uncommitted_batch_is_not_acknowledged_as_a_duplicate() {
    let (_cluster, gateway, _) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    // The first batch leaves the deduplication window.
    for _ in 0..8 {
        producer.send("t", "x").await.unwrap();
    }

    let first = (producer.producer_id.0, producer.epoch, 0);
    assert_eq!(producer.kafka.produce("t", first, &["x"]).await, Err(OutOfOrderSequenceNumber));
    producer.end(ABORT).await.unwrap();
    assert_eq!(producer.kafka.produce("t", first, &["x"]).await, Err(OutOfOrderSequenceNumber));
}

#[test]
async fn delayed_init_does_not_abort_the_transaction_of_its_retry() {
    let (_cluster, gateway, native) = start().await;
    let mut old = Producer::new(KafkaClient::connect(&gateway).await, "tx");
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.send("t", "x").await.unwrap();

    assert_eq!(old.init(HOUR_MS).await, Err(ConcurrentTransactions));
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["x"]);
}

#[test]
async fn a_transaction_without_a_batch_can_be_aborted_after_a_reconnect() {
    let (_cluster, gateway, _) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.send("t", "x").await.unwrap();
    producer.end(COMMIT).await.unwrap();
    producer.add_partition("t").await.unwrap();
    assert_eq!(producer.reconnect(&gateway).await.end_with_retry(ABORT).await, Ok(()));
}

#[test]
async fn a_producer_that_keeps_asking_for_new_epochs_does_not_starve_its_successor() {
    let (_cluster, gateway, _) = start().await;
    let mut old = Producer::start(&gateway, "tx").await;
    let mut successor = Producer::new(KafkaClient::connect(&gateway).await, "tx");
    old.send("t", "x").await.unwrap();
    assert_eq!(successor.init(HOUR_MS).await, Err(ConcurrentTransactions));

    old.init(HOUR_MS).await.unwrap();
    old.send("t", "x").await.unwrap();
    assert_eq!(successor.init(HOUR_MS).await, Ok(2));
}

#[test]
async fn outcome_can_be_repeated_but_not_contradicted() {
    let (_cluster, gateway, native) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    for outcome in [ABORT, COMMIT] {
        producer.send("t", "x").await.unwrap();
        assert_eq!(producer.end(outcome).await, Ok(()));
        assert_eq!(producer.end(outcome).await, Ok(()));
        assert_eq!(producer.end(!outcome).await, Err(InvalidTxnState));
    }

    let mut reconnected = producer.reconnect(&gateway).await;
    assert_eq!(reconnected.end_with_retry(ABORT).await, Err(ProducerFenced));
    assert_eq!(stored_values(&native, "t").await, ["x"]);
}

#[test]
async fn fenced_producer_changes_nothing_and_cannot_fence_its_successor() {
    let (_cluster, gateway, native) = start().await;
    let mut zombie = Producer::start(&gateway, "tx").await;
    zombie.send("t", "old").await.unwrap();
    let mut successor = Producer::new(KafkaClient::connect(&gateway).await, "tx");
    assert_eq!(successor.init(HOUR_MS).await, Err(ConcurrentTransactions));
    assert_eq!(successor.init(HOUR_MS).await, Ok(1));
    successor.send("t", "new").await.unwrap();

    assert_eq!(zombie.produce("t", "old").await, Err(InvalidProducerEpoch));
    assert_eq!(zombie.end(ABORT).await, Err(ProducerFenced));
    let request = zombie.end_request(COMMIT);
    assert_eq!(zombie.kafka.call(1, &request).await.error_code, InvalidProducerEpoch.code());
    assert_eq!(zombie.init(HOUR_MS).await, Err(ProducerFenced));

    successor.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["new"]);
}

#[test]
async fn retried_init_returns_the_same_epoch_and_aborts_nothing() {
    let (_cluster, gateway, native) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    let mut retry = producer.reconnect(&gateway).await;
    assert_eq!(producer.init(3 * HOUR_MS).await, Err(InvalidTransactionTimeout));
    assert_eq!(producer.init(HOUR_MS).await, Ok(1));
    producer.send("t", "x").await.unwrap();

    assert_eq!(retry.init(HOUR_MS).await, Ok(1));
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["x"]);
    assert_eq!(Producer::new(retry.kafka, "unknown").end(COMMIT).await, Err(InvalidProducerIdMapping));
}

#[test]
async fn expired_transaction_takes_no_batch_and_no_commit() {
    let (_cluster, gateway, native) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.init(1).await.unwrap();
    producer.send("t", "early").await.unwrap();
    wait_for_expiry(&native).await;

    assert_eq!(producer.send("t", "late").await, Err(InvalidProducerEpoch));
    let behind_the_gap = producer.produce_request("t", 2, "pipelined");
    producer.kafka.send(8, &behind_the_gap).await;
    assert_eq!(producer.kafka.receive_offset().await, Err(InvalidProducerEpoch));
    assert_eq!(producer.end(COMMIT).await, Err(ProducerFenced));

    producer.init(HOUR_MS).await.unwrap();
    producer.send("t", "next").await.unwrap();
    producer.end(COMMIT).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["next"]);
}

#[test]
async fn commit_that_races_with_the_expiry_is_whole_and_reported_truthfully() {
    let (_cluster, gateway, native) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    let mut committed = Vec::new();
    for timeout_ms in (1..40).chain([HOUR_MS]) {
        let value = timeout_ms.to_string();
        producer.init(timeout_ms).await.unwrap();
        producer.send("a", &value).await.unwrap();
        let _ignored_like_some_clients = producer.send("b", &value).await;
        let outcome = producer.end(COMMIT).await;
        assert_eq!(producer.end(COMMIT).await, outcome);
        committed.extend(outcome.map(|()| value));
    }
    assert_eq!(stored_values(&native, "a").await, committed);
    assert_eq!(stored_values(&native, "b").await, committed);
}

#[test]
async fn commit_without_a_response_from_the_brokers_gets_a_retriable_error() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.send("t", "x").await.unwrap();
    let leader = cluster.leader().await.unwrap();

    cluster.drop_replies(leader, true).unwrap();
    assert_eq!(producer.end(COMMIT).await, Err(CoordinatorNotAvailable));
    cluster.drop_replies(leader, false).unwrap();

    producer.reconnect(&gateway).await.end_with_retry(COMMIT).await.unwrap();
    let native = Client::connect(&cluster.client_config()).await.unwrap();
    assert_eq!(stored_values(&native, "t").await, ["x"]);
}

#[test]
async fn producer_whose_batches_a_restore_has_lost_cannot_commit() {
    let (cluster, gateway, _) = start().await;
    let mut producer = Producer::start(&gateway, "tx").await;
    producer.send("t", "kept").await.unwrap();
    producer.end(COMMIT).await.unwrap();
    let backup = take_backup(&cluster).await;
    producer.send("t", "lost").await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let restored = restore(&backup, &dir.path().join("made")).await;
    let gateway = Gateway::start_with_args(&restored, &KAFKA_LISTEN);
    assert_eq!(producer.reconnect(&gateway).await.end(COMMIT).await, Err(ProducerFenced));

    let mut restarted = Producer::start(&gateway, "tx").await;
    assert_ne!(restarted.producer_id, producer.producer_id);
    assert_eq!(restarted.send("t", "new").await, Ok(1));
    assert_eq!(restarted.end(COMMIT).await, Ok(()));
}

#[test]
async fn operator_finds_and_aborts_an_open_transaction() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = Producer::start(&gateway, "idle").await.kafka;
    let mut producer = Producer::start(&gateway, "a/b c").await;
    producer.send("t", "x").await.unwrap();

    assert_eq!(kafka.call(2, &ListTransactionsRequest::default()).await.transaction_states.len(), 2);
    let ongoing = ListTransactionsRequest::default().with_state_filters(vec![to_str_bytes("Ongoing")]);
    let ids = kafka.call(2, &ongoing).await.transaction_states.into_iter().map(|it| it.transactional_id);
    let describe = DescribeTransactionsRequest::default().with_transactional_ids(ids.collect());
    let [described] = &kafka.call(0, &describe).await.transaction_states[..] else { panic!("one is open") };
    assert_eq!((&described.transactional_id, described.topics[0].topic.as_str()), (&producer.id, "t"));
    let topic = TopicRequest::default().with_name(to_topic_name("t")).with_partition_indexes(vec![0]);
    let topics = kafka.call(0, &DescribeProducersRequest::default().with_topics(vec![topic])).await.topics;
    assert_eq!(topics[0].partitions[0].active_producers[0].producer_id, producer.producer_id);

    let transactions = native.transactions();
    assert!(transactions.abort(&transactions.list().await.unwrap()[0]).await.unwrap());
    assert_eq!(producer.end(COMMIT).await, Err(ProducerFenced));
    assert_eq!(
        kafka.call(0, &describe).await.transaction_states[0].transaction_state.as_str(),
        "CompleteAbort"
    );
}

/// `transactions/expiry.rs` tests the transactions that time out.
#[test]
async fn aborted_and_fenced_transactions_leave_no_entry_in_the_brokers() {
    let (_cluster, gateway, native) = start().await;
    let entry_count = async || native.transactions().list().await.unwrap().len();
    let mut producer = Producer::start(&gateway, "shop").await;
    producer.send("orders", "aborted").await.unwrap();
    assert_eq!(entry_count().await, 1);
    producer.end(ABORT).await.unwrap();
    assert_eq!(entry_count().await, 0);

    producer.send("orders", "fenced").await.unwrap();
    assert_eq!(entry_count().await, 1);
    producer.init(HOUR_MS).await.unwrap();
    assert_eq!(entry_count().await, 0);
}
