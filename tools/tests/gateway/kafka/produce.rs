//! Producing, with and without idempotence.

use bytes::BytesMut;
use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError::*,
    messages::{ApiVersionsRequest, InitProducerIdRequest, ProduceRequest},
    records::{Compression, RecordBatchEncoder, RecordEncodeOptions},
};
use sequor_broker::testing::Cluster;
use sequor_client::{Client, TopicRetention};
use tokio::io::AsyncWriteExt as _;

use super::test_client::*;
use crate::gateway::gateway_harness::Gateway;

#[test]
async fn a_retry_through_another_gateway_gets_the_original_offset() {
    let (cluster, first, native) = start().await;
    let second = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let mut a = KafkaClient::connect(&first).await;
    let mut b = KafkaClient::connect(&second).await;
    assert_eq!(a.produce("t", ANONYMOUS, &["other"]).await, Ok(0));

    for sequence in 0..7 {
        let gateway = if sequence % 2 == 0 { &mut a } else { &mut b };
        assert_eq!(
            gateway.produce("t", (9, 0, sequence), &[&sequence.to_string()]).await,
            Ok(1 + i64::from(sequence))
        );
    }

    for sequence in 2..7 {
        assert_eq!(
            b.produce("t", (9, 0, sequence), &[&sequence.to_string()]).await,
            Ok(1 + i64::from(sequence))
        );
    }

    assert_eq!(a.produce("u", (9, 0, 0), &["each topic counts from 0"]).await, Ok(0));
    assert_eq!(stored_values(&native, "t").await, ["other", "0", "1", "2", "3", "4", "5", "6"]);
}

#[test]
async fn batches_out_of_order_are_rejected_and_use_no_sequence_number() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    assert_eq!(kafka.produce("t", (9, 0, 2), &["c"]).await, Err(UnknownProducerId));
    assert_eq!(kafka.produce("t", (9, 0, 0), &["a", "b"]).await, Ok(0));
    assert_eq!(kafka.produce("t", (9, 0, 3), &["gap"]).await, Err(OutOfOrderSequenceNumber));
    assert_eq!(kafka.produce("t", (9, 0, 1), &["b", "overlap"]).await, Err(OutOfOrderSequenceNumber));
    assert_eq!(kafka.produce("t", (9, 0, 0), &["other", "records"]).await, Err(OutOfOrderSequenceNumber));
    assert_eq!(kafka.produce("t", (9, 0, 2), &["c"]).await, Ok(2));
    assert_eq!(stored_values(&native, "t").await, ["a", "b", "c"]);
}

/// The Java client starts a new epoch if the response has a log start offset.
#[test]
async fn an_unknown_producer_is_prompted_to_start_a_new_epoch_only_when_it_retries() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    for (topic, sequence, log_start_offset) in [("t", 5, -1), ("t", 6, -1), ("other", 5, -1), ("t", 5, 0)] {
        let response = kafka.call(8, &produce_request(topic, &records((9, 0, sequence), &["x"]))).await;
        let partition = &response.responses[0].partition_responses[0];
        assert_eq!(error_code_to_result(partition.error_code, ()), Err(UnknownProducerId));
        assert_eq!(partition.log_start_offset, log_start_offset, "{topic} {sequence}");
    }
}

#[test]
async fn an_expired_producer_resumes_with_the_earliest_batch_that_it_retries() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let new =
        kafka.call(4, &InitProducerIdRequest::default().with_transactional_id(None)).await.producer_id.0;
    // The highest 22 bits of an id count the minutes.
    let old = new - (15 << 41);
    assert_eq!(kafka.produce("t", (new, 0, 5), &["new"]).await, Err(UnknownProducerId));
    assert_eq!(kafka.produce("t", (old, 0, 0), &["a"]).await, Ok(0));
    assert!(native.producers().delete(&format!("kafka/local/{old}/t")).await.unwrap());

    // The batch "b" was lost with a broken connection, so "c" arrives first.
    for (sequence, value) in [(2, "c"), (1, "b"), (2, "c")] {
        assert_eq!(kafka.produce("t", (old, 0, sequence), &[value]).await, Err(NotEnoughReplicas));
    }
    for _attempt in 0..2 {
        assert_eq!(kafka.produce("t", (old, 0, 1), &["b"]).await, Ok(1));
        assert_eq!(kafka.produce("t", (old, 0, 2), &["c"]).await, Ok(2));
        kafka = KafkaClient::connect(&gateway).await;
    }
    assert_eq!(kafka.produce("t", (old, 0, 0), &["forgotten"]).await, Err(OutOfOrderSequenceNumber));
    assert_eq!(stored_values(&native, "t").await, ["a", "b", "c"]);
}

#[test]
async fn a_newer_epoch_starts_at_zero_and_fences_the_older_one() {
    let (_cluster, gateway, native) = start().await;
    let mut old = KafkaClient::connect(&gateway).await;
    let mut new = KafkaClient::connect(&gateway).await;
    assert_eq!(old.produce("t", (9, 0, 0), &["a", "b"]).await, Ok(0));
    assert_eq!(new.produce("t", (9, 1, 2), &["early"]).await, Err(OutOfOrderSequenceNumber));
    assert_eq!(new.produce("t", (9, 1, 0), &["c"]).await, Ok(2));
    assert_eq!(old.produce("t", (9, 0, 2), &["late"]).await, Err(InvalidProducerEpoch));
    assert_eq!(new.produce("t", (9, 1, 0), &["c"]).await, Ok(2));
    assert_eq!(stored_values(&native, "t").await, ["a", "b", "c"]);
}

#[test]
async fn pipelined_batches_of_many_producers_are_stored_once_and_in_order_across_an_election() {
    let cluster = Cluster::start(3).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let values: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    let cluster = &cluster;
    let gateway = &gateway;
    let values = &values;
    let produce = async |id: i64| {
        let mut kafka = KafkaClient::connect(gateway).await;
        let topic = format!("t{id}");
        kafka.auto_create(&topic).await;
        let mut next = 0;
        // Like a real client: five requests in flight, and after an error all are sent again from the failed one.
        while next < values.len() {
            let window = next..values.len().min(next + 5);
            for at in window.clone() {
                kafka.send(8, &produce_request(&topic, &records((id, 0, at as i32), &[&values[at]]))).await;
            }

            if (id, next) == (0, 50) {
                cluster.kill(cluster.leader().await.unwrap()).await.unwrap();
            }

            for at in window {
                match kafka.receive_offset().await {
                    Ok(offset) => {
                        assert_eq!(offset, at as i64);
                        next += usize::from(at == next);
                    }
                    Err(error) => assert!(at > next || error.is_retriable(), "{error}"),
                }
            }
        }
    };
    join_all((0..20).map(produce)).await;

    let native = Client::connect(&cluster.client_config()).await.unwrap();
    for id in 0..20 {
        assert_eq!(stored_values(&native, &format!("t{id}")).await, *values);
    }
}

#[test]
async fn batches_without_acknowledgement_are_stored_in_order_after_the_client_has_left() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.auto_create("t").await;
    for number in 0..40 {
        kafka.send(3, &produce_request("t", &records(ANONYMOUS, &[&number.to_string()])).with_acks(0)).await;
    }
    drop(kafka);
    let mut tail = native.tail_topic("t", 0).await.unwrap();
    for number in 0..40 {
        assert_eq!(tail.recv().await.unwrap().text(), Some(&*number.to_string()));
    }
}

#[test]
async fn a_batch_of_kafkas_default_maximum_is_stored_and_a_larger_one_is_rejected_whole() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let topic = "t".repeat(249);
    let kilobyte = "x".repeat(1000);
    let megabyte = "x".repeat(1 << 20);
    assert_eq!(kafka.produce(&topic, (9, 0, 0), &[&*kilobyte; 1200]).await, Err(MessageTooLarge));
    assert_eq!(kafka.produce(&topic, (9, 0, 0), &[&*kilobyte; 1040]).await, Ok(0));
    assert_eq!(kafka.produce(&topic, (9, 0, 1040), &[&megabyte]).await, Ok(1040));
    assert_eq!(kafka.fetch(&topic, 1040).await.unwrap()[0].value.as_deref(), Some(megabyte.as_bytes()));
    assert_eq!(native.topics().get(&topic).await.unwrap().unwrap().record_count(), 1041);
}

#[test]
async fn transactional_batch_needs_a_transactional_id() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    let mut batch = records((9, 0, 0), &["a"]);
    batch[0].transactional = true;
    kafka.send(8, &produce_request("t", &batch)).await;
    assert_eq!(kafka.receive_offset().await, Err(TransactionalIdAuthorizationFailed));
    assert_eq!(native.topics().get("t").await.unwrap(), None);
}

#[test]
async fn a_bad_request_ends_only_its_own_connection() {
    let (_cluster, gateway, _) = start().await;
    let mut healthy = KafkaClient::connect(&gateway).await;
    let truncated = &[0, 0, 0, 3, 0, 3, 0][..];
    let unknown_api = &[0, 0, 0, 10, 0x7f, 0, 0, 0, 0, 0, 0, 0, 0, 0][..];
    for bytes in [truncated, unknown_api, b"GET / HTTP/1.1\r\n\r\n"] {
        let mut kafka = KafkaClient::connect(&gateway).await;
        kafka.0.write_all(bytes).await.unwrap();
        assert!(kafka.receive::<ProduceRequest>(8).await.is_none());
    }

    assert_eq!(healthy.produce("no spaces", ANONYMOUS, &["a"]).await, Err(InvalidTopicException));
    assert_eq!(healthy.call(0, &ApiVersionsRequest::default()).await.error_code, 0);
}

#[test]
async fn a_running_producer_does_not_bring_a_deleted_topic_back() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.produce("t", (9, 0, 0), &["a"]).await.unwrap();
    native.topics().delete("t").await.unwrap();
    for producer in [(9, 0, 1), ANONYMOUS] {
        kafka.send(8, &produce_request("t", &records(producer, &["b"]))).await;
        assert_eq!(kafka.receive_offset().await, Err(UnknownTopicOrPartition));
    }
    assert_eq!(native.topics().get("t").await.unwrap(), None);
}

#[test]
async fn pipelined_batches_without_idempotence_keep_their_order_around_rejections_and_an_election() {
    let cluster = Cluster::start(3).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.auto_create("t").await;
    let topic_of = |number| if number % 70 == 69 { "missing" } else { "t" };
    let leader = cluster.leader().await.unwrap();
    for number in 0..200 {
        kafka.send(8, &produce_request(topic_of(number), &records(ANONYMOUS, &[&number.to_string()]))).await;
        if number == 30 {
            cluster.kill(leader).await.unwrap();
        }
    }

    let mut acknowledged = Vec::new();
    let mut unknown = Vec::new();
    for number in 0..200 {
        match kafka.receive_offset().await {
            Ok(_) => acknowledged.push(number.to_string()),
            Err(UnknownTopicOrPartition) => assert_eq!(topic_of(number), "missing"),
            Err(RequestTimedOut | NotLeaderOrFollower) => unknown.push(number.to_string()),
            Err(other) => panic!("{other}"),
        }
    }
    let mut stored = stored_values(&Client::connect(&cluster.client_config()).await.unwrap(), "t").await;
    stored.retain(|value| !unknown.contains(value));
    assert_eq!(stored, acknowledged);
    assert!(acknowledged.ends_with(&["199".into()]), "{unknown:?}");
}

#[test]
async fn a_compressed_batch_of_several_megabytes_is_stored_compressed_and_fetched_in_parts() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.auto_create("t").await;
    let value = "an order ".repeat(1000);
    for (count, expected) in [(1000, Err(MessageTooLarge)), (500, Ok(0)), (500, Ok(0))] {
        let compress = |plain: &mut BytesMut, out: &mut BytesMut, _| {
            out.extend_from_slice(&zstd::bulk::compress(plain, 1).unwrap());
            Ok(())
        };
        let options = RecordEncodeOptions { version: 2, compression: Compression::Zstd };
        let mut batch = BytesMut::new();
        let sent = records((9, 0, 0), &vec![&*value; count]);
        RecordBatchEncoder::encode_with_custom_compression(&mut batch, &sent, &options, Some(compress))
            .unwrap();
        let mut request = produce_request("t", &[]);
        request.topic_data[0].partition_data[0].records = Some(batch.freeze());
        kafka.send(8, &request).await;
        assert_eq!(kafka.receive_offset().await, expected);
    }
    assert!(native.topics().get("t").await.unwrap().unwrap().bytes < 50_000);

    let mut next = 0;
    while next < 500 {
        let part = kafka.fetch("t", next).await.unwrap();
        assert!(part.len() < 200);
        for record in part {
            assert_eq!((record.offset, record.value.as_deref()), (next, Some(value.as_bytes())));
            next += 1;
        }
    }
}

#[test]
async fn more_pipelined_batches_than_the_client_library_queues_are_all_stored() {
    let (_cluster, gateway, native) = start().await;
    native.topics().create_partitioned("t", TopicRetention::Inherited, 64.try_into().unwrap()).await.unwrap();
    let mut request = produce_request("t", &records(ANONYMOUS, &["x"]));
    let partitions = &mut request.topic_data[0].partition_data;
    *partitions = (0..64).map(|index| partitions[0].clone().with_index(index)).collect();
    let produce = async |_| {
        let mut kafka = KafkaClient::connect(&gateway).await;
        for _ in 0..20 {
            kafka.send(8, &request).await;
        }
        for _ in 0..20 {
            let response = kafka.receive::<ProduceRequest>(8).await.unwrap();
            for partition in &response.responses[0].partition_responses {
                assert_eq!(partition.error_code, 0, "{:?}", partition.error_message);
            }
        }
    };
    join_all((0..3).map(produce)).await;
    assert_eq!(native.end().await.unwrap().end.0, 3 * 20 * 64);
}
