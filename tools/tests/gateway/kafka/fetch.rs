//! Fetching records, and looking up offsets.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
};

use bytes::Bytes;
use kafka_protocol::{
    ResponseError::*,
    messages::{
        FetchRequest, ListOffsetsRequest,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    },
};
use sequor_broker::testing::Cluster;
use sequor_client::{Offset, Record, TopicRetention, UnprocessedPolicy};

use super::test_client::*;
use crate::gateway::gateway_harness::Gateway;

#[test]
async fn kafka_clients_and_native_clients_read_each_others_records() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let mut sent = records(ANONYMOUS, &["value", ""]);
    sent[0].key = Some("key".into());
    sent[1].value = None;
    sent[1].timestamp = 7;
    sent[0].headers.insert(to_str_bytes("trace"), Some("17".into()));
    sent[1].headers.insert(to_str_bytes("null"), None);
    kafka.auto_create("t").await;
    kafka.send(8, &produce_request("t", &sent)).await;
    assert_eq!(kafka.receive_offset().await, Ok(0));
    assert_eq!(kafka.fetch("t", 0).await.unwrap(), sent);

    let read = native.tail_topic("t", Offset(0)).await.unwrap().recv().await.unwrap();
    assert_eq!(
        Record::from(read),
        Record::new("value").with_key("key").with_header("trace", "17").with_timestamp(1000)
    );

    // This request waits for the next record.
    kafka.send(4, &fetch_request(&[("t", 2)], 1000)).await;
    native.producer("p").open().await.unwrap().append(Record::new("native").with_topic("t")).await.unwrap();
    let partition = kafka.receive::<FetchRequest>(4).await.unwrap().responses.remove(0).partitions.remove(0);
    assert_eq!(partition.high_watermark, 3);
    assert_eq!(decode_records(partition.records.unwrap())[0].value, Some("native".into()));
    assert_eq!(kafka.fetch("t", 1).await.unwrap()[0].offset, 1, "a seek into a batch");
}

#[test]
async fn a_reader_of_many_topics_gets_each_record_once_in_small_responses() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let topics = Vec::from_iter((0..40).map(|it| format!("t{it}")));
    for topic in topics.iter().cycle().take(3 * topics.len()) {
        kafka.produce(topic, ANONYMOUS, &[&"x".repeat(100)]).await.unwrap();
    }

    let mut positions: BTreeMap<_, _> = topics.iter().map(|topic| (topic.as_str(), 0)).collect();
    while positions.values().any(|position| *position < 3) {
        let request = fetch_request(&Vec::from_iter(positions.clone()), 200).with_max_bytes(1000);
        let mut bytes = 0;
        for mut topic in kafka.call(11, &request).await.responses {
            let batches = topic.partitions.remove(0).records.unwrap();
            let position = positions.get_mut(topic.topic.as_str()).unwrap();
            assert!(batches.len() <= 200);
            bytes += batches.len();
            for record in decode_records(batches) {
                assert_eq!(record.offset, *position);
                *position += 1;
            }
        }
        assert!(bytes <= 1000);
    }
}

#[test]
async fn a_request_does_not_wait_for_the_bytes_of_backlogs_that_it_does_not_read() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let topics = Vec::from_iter((0..40).map(|it| format!("t{it}")));
    for topic in &topics {
        kafka.produce(topic, ANONYMOUS, &[&"x".repeat(1000)]).await.unwrap();
    }
    let positions = Vec::from_iter(topics.iter().map(|topic| (topic.as_str(), 0)));
    let request = fetch_request(&positions, 1 << 20).with_min_bytes(40_000).with_max_wait_ms(i32::MAX);
    assert_eq!(kafka.call(11, &request).await.responses.len(), topics.len());
}

#[test]
async fn topics_beyond_the_limit_of_watches_are_polled() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &[&KAFKA_LISTEN[..], &["--max-watches", "1"]].concat());
    let mut first = KafkaClient::connect(&gateway).await;
    let mut second = KafkaClient::connect(&gateway).await;
    first.produce("t", ANONYMOUS, &["a"]).await.unwrap();
    let at_end = fetch_request(&[("t", 1)], 1 << 20);
    first.call(11, &at_end.clone().with_max_wait_ms(0)).await;
    let polled = second.call(11, &at_end.with_max_wait_ms(i32::MAX)).await;
    assert_eq!(polled.responses[0].partitions[0].error_code, 0);

    first.produce("t", ANONYMOUS, &["b"]).await.unwrap();
    for kafka in [&mut second, &mut first] {
        assert_eq!(kafka.fetch("t", 1).await.unwrap()[0].offset, 1);
    }
}

#[test]
async fn a_reader_is_told_to_reset_if_its_offset_is_gone() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    assert_eq!(kafka.fetch("t", 0).await, Err(UnknownTopicOrPartition));
    kafka.produce("t", ANONYMOUS, &["a", "b"]).await.unwrap();
    native.topics().trim("t", Offset(1), UnprocessedPolicy::Reject).await.unwrap();
    assert_eq!(kafka.fetch("t", 0).await, Err(OffsetOutOfRange));
    assert_eq!(kafka.fetch("t", 3).await, Err(OffsetOutOfRange));
    assert_eq!(kafka.fetch("t", 1).await.unwrap().len(), 1);

    native.topics().delete("t").await.unwrap();
    native.topics().create("t", TopicRetention::Inherited).await.unwrap();
    kafka.produce("t", ANONYMOUS, &["new", "topic", "here"]).await.unwrap();
    assert_eq!(kafka.fetch("t", 2).await, Err(OffsetOutOfRange), "Kafka would skip two records");
}

#[test]
async fn a_timestamp_finds_the_first_record_in_log_order_that_is_not_older() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let mut batch = records(ANONYMOUS, &["a", "b", "c", "d"]);
    batch.iter_mut().zip([10, 40, 20, 50]).for_each(|(record, timestamp)| record.timestamp = timestamp);
    kafka.auto_create("t").await;
    // Each of these batches is an extent of its own in the brokers' index.
    let noise: Bytes = (0..40_000).flat_map(|it| RandomState::new().hash_one(it).to_le_bytes()).collect();
    batch.iter_mut().for_each(|record| record.value = Some(noise.clone()));
    for part in [&batch[..2], &batch[2..3], &batch[3..]] {
        kafka.send(8, &produce_request("t", part)).await;
        kafka.receive_offset().await.unwrap();
    }

    for (timestamp, expected) in [
        (-3, (3, 50)),
        (-2, (0, -1)),
        (-1, (4, -1)),
        (0, (0, 10)),
        (20, (1, 40)),
        (50, (3, 50)),
        (51, (-1, -1)),
    ] {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic =
            ListOffsetsTopic::default().with_name(to_topic_name("t")).with_partitions(vec![partition]);
        let found = &kafka.call(10, &ListOffsetsRequest::default().with_topics(vec![topic])).await.topics[0]
            .partitions[0];
        assert_eq!(
            error_code_to_result(found.error_code, (found.offset, found.timestamp)),
            Ok(expected),
            "{timestamp}"
        );
    }
}

#[test]
async fn a_fetch_session_reports_only_the_partitions_that_have_changed() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.auto_create("quiet").await;
    kafka.auto_create("busy").await;
    let first = fetch_request(&[("quiet", 0), ("busy", 0)], 1000).with_max_wait_ms(0).with_session_epoch(0);
    let session_id = kafka.call(11, &first).await.session_id;
    let next =
        |epoch, changed| fetch_request(changed, 1000).with_session_id(session_id).with_session_epoch(epoch);

    kafka.produce("busy", ANONYMOUS, &["a"]).await.unwrap();
    // A client that does not advance its offset gets the same records again.
    for epoch in [1, 2] {
        let [topic] = &kafka.call(11, &next(epoch, &[])).await.responses[..] else {
            panic!("expected one topic")
        };
        assert_eq!(decode_records(topic.partitions[0].records.clone().unwrap()).len(), 1);
    }
    let caught_up = next(3, &[("busy", 1)]).with_max_wait_ms(0);
    assert_eq!(kafka.call(11, &caught_up).await.responses, []);
    assert_eq!(kafka.call(11, &caught_up).await.error_code, InvalidFetchSessionEpoch.code());
    let mut reconnected = KafkaClient::connect(&gateway).await;
    assert_eq!(reconnected.call(11, &next(4, &[])).await.error_code, FetchSessionIdNotFound.code());
}

#[test]
async fn a_reader_without_a_tail_is_told_to_reset_if_its_topic_is_created_again() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.produce("t", ANONYMOUS, &["old"]).await.unwrap();
    kafka.fetch("t", 0).await.unwrap();
    assert_eq!(kafka.fetch("t", 9).await, Err(OffsetOutOfRange), "this closes the tail");

    native.topics().delete("t").await.unwrap();
    kafka.produce("t", ANONYMOUS, &["new", "topic"]).await.unwrap();
    assert_eq!(kafka.fetch("t", 1).await, Err(OffsetOutOfRange));
    assert_eq!(kafka.fetch("t", 0).await.unwrap().len(), 2);
}

#[test]
async fn the_first_record_has_the_largest_timestamp_if_no_record_has_one() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.auto_create("t").await;
    let mut batch = records(ANONYMOUS, &["a", "b"]);
    batch.iter_mut().for_each(|record| record.timestamp = -1);
    kafka.send(8, &produce_request("t", &batch)).await;
    kafka.receive_offset().await.unwrap();

    let largest = ListOffsetsPartition::default().with_timestamp(-3);
    let topic = ListOffsetsTopic::default().with_name(to_topic_name("t")).with_partitions(vec![largest]);
    let response = kafka.call(10, &ListOffsetsRequest::default().with_topics(vec![topic])).await;
    let found = &response.topics[0].partitions[0];
    assert_eq!((found.offset, found.timestamp), (0, -1));
}
