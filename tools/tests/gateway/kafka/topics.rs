//! Metadata and the administration of topics.

use kafka_protocol::{
    ResponseError::*,
    messages::{
        AlterConfigsRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest,
        DeleteTopicsRequest, DescribeConfigsRequest, DescribeLogDirsRequest, IncrementalAlterConfigsRequest,
        MetadataRequest, alter_configs_request,
        create_partitions_request::CreatePartitionsTopic,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
        delete_topics_request::DeleteTopicState,
        describe_configs_request::DescribeConfigsResource,
        incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
        metadata_request::MetadataRequestTopic,
    },
    records::TimestampType,
};
use sequor_client::{Client, ShorteningPolicy, TopicRetention};

use super::test_client::*;
use crate::gateway::gateway_harness::Gateway;

/// The operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(super) async fn create(kafka: &mut KafkaClient, topic: &str, settings: &[(&str, &str)]) -> Result<()> {
    let setting = |&(name, value): &(&str, &str)| {
        CreatableTopicConfig::default().with_name(to_str_bytes(name)).with_value(Some(to_str_bytes(value)))
    };
    let topic = CreatableTopic::default()
        .with_name(to_topic_name(topic))
        .with_num_partitions(25)
        .with_replication_factor(3);
    let request = CreateTopicsRequest::default()
        .with_topics(vec![topic.with_configs(settings.iter().map(setting).collect())]);
    error_code_to_result(kafka.call(4, &request).await.topics[0].error_code, ())
}

pub(super) async fn delete(kafka: &mut KafkaClient, topic: &str) -> Result<()> {
    let request = DeleteTopicsRequest::default().with_topic_names(vec![to_topic_name(topic)]);
    error_code_to_result(kafka.call(3, &request).await.responses[0].error_code, ())
}

/// Returns the number of partitions.
pub(super) async fn partition_count(kafka: &mut KafkaClient, topic: &str, may_create: bool) -> Result<usize> {
    let topics = vec![MetadataRequestTopic::default().with_name(Some(to_topic_name(topic)))];
    let request =
        MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(may_create);
    let found = kafka.call(12, &request).await.topics.remove(0);
    error_code_to_result(found.error_code, found.partitions.len())
}

async fn read_topic_setting(kafka: &mut KafkaClient, topic: &str, key: &str) -> String {
    let resource =
        DescribeConfigsResource::default().with_resource_type(2).with_resource_name(to_str_bytes(topic));
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource.with_configuration_keys(Some(vec![to_str_bytes(key)]))]);
    kafka.call(2, &request).await.results[0].configs[0].value.as_ref().unwrap().to_string()
}

async fn alter_topic_setting(kafka: &mut KafkaClient, topic: &str, key: &str, value: &str) -> Result<()> {
    change_topic_setting(kafka, topic, SET, key, value).await
}

async fn change_topic_setting(
    kafka: &mut KafkaClient,
    topic: &str,
    operation: i8,
    key: &str,
    value: &str,
) -> Result<()> {
    let change = AlterableConfig::default()
        .with_config_operation(operation)
        .with_name(to_str_bytes(key))
        .with_value(Some(to_str_bytes(value)));
    let resource =
        AlterConfigsResource::default().with_resource_type(2).with_resource_name(to_str_bytes(topic));
    let request =
        IncrementalAlterConfigsRequest::default().with_resources(vec![resource.with_configs(vec![change])]);
    error_code_to_result(kafka.call(1, &request).await.responses[0].error_code, ())
}

#[test]
async fn metadata_creates_a_topic_on_request_and_finds_it_in_every_version() {
    let (_cluster, gateway, _) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    assert_eq!(partition_count(&mut kafka, "t", false).await, Err(UnknownTopicOrPartition));
    assert_eq!(partition_count(&mut kafka, "a*", true).await, Err(InvalidTopicException));
    assert_eq!(partition_count(&mut kafka, "t", true).await, Ok(1));

    for version in 0..=12 {
        let all =
            kafka.call(version, &MetadataRequest::default().with_topics((version == 0).then(Vec::new))).await;
        assert_eq!(Some(format!("{}:{}", all.brokers[0].host, all.brokers[0].port)), gateway.kafka_address);
        assert_eq!(all.topics[0].partitions[0].leader_id, all.brokers[0].node_id);
        if version == 12 {
            let by_id = MetadataRequestTopic::default().with_name(None).with_topic_id(all.topics[0].topic_id);
            assert_eq!(kafka.call(12, &MetadataRequest::default().with_topics(Some(vec![by_id]))).await, all);
        }
    }
}

#[test]
async fn the_configuration_of_a_topic_is_its_retention() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let retention = async |it| native.topics().get(it).await.unwrap().unwrap().retention;
    assert_eq!(create(kafka, "state", &[("retention.ms", "soon")]).await, Err(InvalidConfig));
    assert_eq!(
        create(kafka, "state", &[("cleanup.policy", "compact"), ("segment.bytes", "1")]).await,
        Ok(())
    );
    assert_eq!(create(kafka, "state", &[]).await, Err(TopicAlreadyExists));
    assert_eq!(alter_topic_setting(kafka, "state", "retention.ms", "1").await, Ok(()));
    assert_eq!(
        (retention("state").await, partition_count(kafka, "state", false).await),
        (TopicRetention::FOREVER, Ok(25))
    );
    assert_eq!(read_topic_setting(kafka, "state", "cleanup.policy").await, "compact");

    native.topics().delete("state").await.unwrap();
    assert_eq!(create(kafka, "state", &[("retention.ms", "-1")]).await, Ok(()));
    assert_eq!(read_topic_setting(kafka, "state", "cleanup.policy").await, "delete");
    assert_eq!(alter_topic_setting(kafka, "state", "retention.ms", "60000").await, Ok(()));
    assert_eq!(alter_topic_setting(kafka, "state", "flush.ms", "1").await, Ok(()));
    assert_eq!(retention("state").await, TopicRetention::Own { age_ms: Some(60_000), bytes: None });
    assert_eq!(read_topic_setting(kafka, "state", "retention.ms").await, "60000");

    assert_eq!(create(kafka, "back", &[("cleanup.policy", "compact")]).await, Ok(()));
    assert_eq!(alter_topic_setting(kafka, "back", "cleanup.policy", "delete").await, Ok(()));
    assert_eq!(retention("back").await, TopicRetention::Inherited);
}

/// Returns the value and the source of `retention.ms` and `retention.bytes`. Asserts that the topic has these limits.
async fn reported_limits(kafka: &mut KafkaClient, native: &Client, topic: &str) -> [(i64, i8); 2] {
    let resource =
        DescribeConfigsResource::default().with_resource_type(2).with_resource_name(to_str_bytes(topic));
    let response = kafka.call(2, &DescribeConfigsRequest::default().with_resources(vec![resource])).await;
    let actual = native.topics().get(topic).await.unwrap().unwrap().effective_retention;
    [("retention.ms", actual.age_limit_ms()), ("retention.bytes", actual.size_limit_bytes())].map(
        |(name, limit)| {
            let setting = response.results[0].configs.iter().find(|it| it.name.as_str() == name).unwrap();
            let value: i64 = setting.value.as_ref().unwrap().parse().unwrap();
            assert_eq!(u64::try_from(value).ok(), limit, "{name} of {topic}");
            (value, setting.config_source)
        },
    )
}

#[test]
async fn the_reported_retention_is_the_one_that_applies_while_a_rule_changes() {
    const OWN: i8 = 1;
    const RULE: i8 = 3;
    const DEFAULT: i8 = 5;
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let set_rule = async |age_ms, bytes| {
        let retention = TopicRetention::Own { age_ms: Some(age_ms), bytes: Some(bytes) };
        native.topics().set_retention_rule("t", retention, ShorteningPolicy::Allow).await.unwrap();
    };
    let cases = [
        ("t1", ("segment.ms", "5"), [(70, RULE), (90, RULE)], [(7, RULE), (9, RULE)]),
        ("t2", ("retention.ms", "50"), [(50, OWN), (90, RULE)], [(50, OWN), (90, OWN)]),
        ("t3", ("retention.bytes", "-1"), [(70, RULE), (-1, OWN)], [(70, OWN), (-1, OWN)]),
        ("t4", ("cleanup.policy", "compact"), [(-1, DEFAULT); 2], [(-1, DEFAULT); 2]),
        ("t5", ("cleanup.policy", "compact,delete"), [(70, RULE), (90, RULE)], [(7, RULE), (9, RULE)]),
        ("u", ("retention.bytes", "5"), [(-1, DEFAULT), (5, OWN)], [(-1, DEFAULT), (5, OWN)]),
    ];

    set_rule(70, 90).await;
    for (topic, setting, expected, _) in cases {
        create(kafka, topic, &[setting]).await.unwrap();
        assert_eq!(reported_limits(kafka, &native, topic).await, expected, "{topic}");
    }
    set_rule(7, 9).await;
    for (topic, _, _, expected) in cases {
        alter_topic_setting(kafka, topic, "flush.ms", "1").await.unwrap();
        assert_eq!(reported_limits(kafka, &native, topic).await, expected, "{topic}");
    }

    native.topics().create("t6", TopicRetention::FOREVER).await.unwrap();
    alter_topic_setting(kafka, "t6", "retention.ms", "5").await.unwrap();
    assert_eq!(reported_limits(kafka, &native, "t6").await, [(5, OWN), (-1, OWN)]);
}

#[test]
async fn creating_and_altering_refuse_the_same_settings() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "old", &[("segment.ms", "5"), ("message.timestamp.type", "CreateTime")]).await.unwrap();
    for (name, value) in [
        ("message.timestamp.type", "AppendTime"),
        ("remote.storage.enable", "true"),
        ("retention.msec", "1"),
        ("segment.ms", "soon"),
    ] {
        assert_eq!(create(kafka, "new", &[(name, value)]).await, Err(InvalidConfig), "{name}");
        assert_eq!(alter_topic_setting(kafka, "old", name, value).await, Err(InvalidConfig), "{name}");
    }
    assert_eq!(read_topic_setting(kafka, "old", "segment.ms").await, "5");
}

#[test]
async fn concurrent_requests_create_a_topic_once_and_each_change_takes_effect() {
    let (_cluster, gateway, native) = start().await;
    let first = &mut KafkaClient::connect(&gateway).await;
    let second = &mut KafkaClient::connect(&gateway).await;
    let created = <[_; 2]>::from(tokio::join!(create(first, "t", &[]), create(second, "t", &[])));
    assert!(created.contains(&Ok(())) && created.contains(&Err(TopicAlreadyExists)), "{created:?}");
    let compact = alter_topic_setting(first, "t", "cleanup.policy", "compact");
    tokio::try_join!(compact, alter_topic_setting(second, "t", "retention.ms", "120000")).unwrap();

    assert_eq!(read_topic_setting(first, "t", "cleanup.policy").await, "compact");
    assert_eq!(read_topic_setting(first, "t", "retention.ms").await, "120000");
    assert_eq!(native.topics().get("t").await.unwrap().unwrap().retention, TopicRetention::FOREVER);
}

#[test]
async fn a_topic_stays_compacted_when_a_native_client_changes_its_retention() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[("cleanup.policy", "compact")]).await.unwrap();
    let retention = TopicRetention::Own { age_ms: Some(5000), bytes: None };
    native.topics().set_retention("t", retention, ShorteningPolicy::Allow).await.unwrap();
    assert_eq!(read_topic_setting(kafka, "t", "cleanup.policy").await, "compact,delete");
    assert_eq!(read_topic_setting(kafka, "t", "retention.ms").await, "5000");
}

#[test]
async fn a_list_setting_gains_and_loses_items() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[]).await.unwrap();
    for (operation, items, expected) in [
        (APPEND, "compact", "delete,compact"),
        (APPEND, "compact", "delete,compact"),
        (SUBTRACT, "delete", "compact"),
    ] {
        change_topic_setting(kafka, "t", operation, "cleanup.policy", items).await.unwrap();
        assert_eq!(read_topic_setting(kafka, "t", "cleanup.policy").await, expected);
    }
    assert_eq!(change_topic_setting(kafka, "t", APPEND, "segment.ms", "1").await, Err(InvalidConfig));
    assert_eq!(read_topic_setting(kafka, "t", "segment.ms").await, "604800000");
}

#[test]
async fn a_topic_limits_its_batches_on_each_gateway_until_it_is_deleted() {
    let (cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let large = &*"x".repeat(1000);
    create(kafka, "t", &[("max.message.bytes", "5000000")]).await.unwrap();
    assert_eq!(kafka.produce("t#1", ANONYMOUS, &[large]).await, Ok(0));
    alter_topic_setting(kafka, "t", "max.message.bytes", "500").await.unwrap();
    assert_eq!(kafka.produce("t#1", ANONYMOUS, &[large]).await, Err(MessageTooLarge));

    let later_gateway = Gateway::start_with_args(&cluster, &KAFKA_LISTEN);
    let other = &mut KafkaClient::connect(&later_gateway).await;
    assert_eq!(other.produce("t#1", ANONYMOUS, &[large]).await, Err(MessageTooLarge));
    assert_eq!(other.produce("t#1", ANONYMOUS, &["small"]).await, Ok(1));

    native.topics().delete("t").await.unwrap();
    assert_eq!(other.produce("t", ANONYMOUS, &[large]).await, Ok(0));
}

#[test]
async fn a_compacted_topic_rejects_a_batch_and_names_its_records_without_a_key() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[("cleanup.policy", "compact")]).await.unwrap();
    let mut batch = records(ANONYMOUS, &["a", "b", "c"]);
    batch[0].key = Some("key".into());
    let response =
        kafka.call(8, &produce_request("t", &batch)).await.responses.remove(0).partition_responses.remove(0);
    assert_eq!(response.error_code, InvalidRecord.code());
    assert_eq!(Vec::from_iter(response.record_errors.iter().map(|it| it.batch_index)), [1, 2]);
    assert!(stored_values(&native, "t").await.is_empty());
}

#[test]
async fn log_append_time_replaces_timestamps_and_still_deduplicates() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[("message.timestamp.type", "LogAppendTime")]).await.unwrap();
    let started_ms = native.wall_clock_ms();
    let mut responses = Vec::new();
    for sequence in [0, 1, 0] {
        let request = produce_request("t", &records((7, 0, sequence), &["x"]));
        let response = kafka.call(8, &request).await.responses.remove(0).partition_responses.remove(0);
        responses.push((response.base_offset, response.log_append_time_ms));
    }

    assert_eq!(responses.pop(), Some((0, -1)), "the retry has stored nothing");
    assert!(responses[0].1 >= started_ms);
    for (offset, timestamp) in responses {
        let record = kafka.fetch("t", offset).await.unwrap().remove(0);
        assert_eq!((record.timestamp, record.timestamp_type), (timestamp, TimestampType::LogAppend));
    }
}

#[test]
async fn a_topic_without_a_requested_number_of_partitions_gets_the_default_of_the_gateway() {
    let (cluster, _, _) = start().await;
    let gateway =
        Gateway::start_with_args(&cluster, &[KAFKA_LISTEN, ["--kafka-num-partitions", "4"]].concat());
    let kafka = &mut KafkaClient::connect(&gateway).await;
    assert_eq!(partition_count(kafka, "automatic", true).await, Ok(4));
    let topic = CreatableTopic::default()
        .with_name(to_topic_name("t"))
        .with_num_partitions(-1)
        .with_replication_factor(-1);
    let response = kafka.call(7, &CreateTopicsRequest::default().with_topics(vec![topic])).await;
    assert_eq!(response.topics[0].num_partitions, 4);
}

#[test]
async fn alter_configs_resets_the_settings_that_it_omits() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[("retention.bytes", "5000")]).await.unwrap();
    let setting = alter_configs_request::AlterableConfig::default()
        .with_name("retention.ms".into())
        .with_value(Some("-1".into()));
    let resource = alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name("t".into())
        .with_configs(vec![setting]);
    kafka.call(2, &AlterConfigsRequest::default().with_resources(vec![resource])).await;
    assert_eq!(native.topics().get("t").await.unwrap().unwrap().retention, TopicRetention::FOREVER);
}

#[test]
async fn the_id_of_a_deleted_topic_does_not_match_a_later_topic_with_the_same_name() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    let topic = CreatableTopic::default()
        .with_name(to_topic_name("t"))
        .with_num_partitions(1)
        .with_replication_factor(1);
    let id = kafka.call(7, &CreateTopicsRequest::default().with_topics(vec![topic])).await.topics[0].topic_id;
    let delete =
        DeleteTopicsRequest::default().with_topics(vec![DeleteTopicState::default().with_topic_id(id)]);
    let mut fetch = fetch_request(&[("", 0)], 1 << 20).with_max_wait_ms(0);
    fetch.topics[0].topic_id = id;
    let fetch_error = async || {
        KafkaClient::connect(&gateway).await.call(16, &fetch).await.responses[0].partitions[0].error_code
    };
    assert_eq!(fetch_error().await, 0);
    assert_eq!(kafka.call(6, &delete).await.responses[0].error_code, 0);

    kafka.produce("t", ANONYMOUS, &[&"x".repeat(1000)]).await.unwrap();
    assert_eq!(kafka.call(6, &delete).await.responses[0].error_code, UnknownTopicId.code());
    assert_eq!(fetch_error().await, UnknownTopicId.code());
    let dirs = kafka.call(4, &DescribeLogDirsRequest::default().with_topics(None)).await;
    assert!((1000..1200).contains(&dirs.results[0].topics[0].partitions[0].partition_size), "{dirs:?}");
}

#[test]
async fn the_offset_in_a_deleted_topic_is_out_of_range_for_the_id_of_its_successor() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    for (offset, values, expected) in [(0, &["old"][..], 0), (1, &["a", "b"], OffsetOutOfRange.code())] {
        kafka.produce("t", ANONYMOUS, values).await.unwrap();
        let mut fetch = fetch_request(&[("", offset)], 1 << 20);
        fetch.topics[0].topic_id =
            kafka.call(12, &MetadataRequest::default().with_topics(None)).await.topics[0].topic_id;
        assert_eq!(kafka.call(16, &fetch).await.responses[0].partitions[0].error_code, expected);
        delete(kafka, "t").await.unwrap();
    }
}

/// Returns the first offset of partition 0.
async fn delete_records(kafka: &mut KafkaClient, topic: &str, before: i64) -> Result<i64> {
    let partitions = vec![DeleteRecordsPartition::default().with_offset(before)];
    let topics =
        vec![DeleteRecordsTopic::default().with_name(to_topic_name(topic)).with_partitions(partitions)];
    let deleted =
        &kafka.call(1, &DeleteRecordsRequest::default().with_topics(topics)).await.topics[0].partitions[0];
    error_code_to_result(deleted.error_code, deleted.low_watermark)
}

#[test]
async fn records_of_a_compacted_topic_are_deleted_only_if_its_policy_allows_it() {
    let (_cluster, gateway, _) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "schemas", &[("cleanup.policy", "compact")]).await.unwrap();
    let mut batch = records(ANONYMOUS, &["a"]);
    batch[0].key = Some("key".into());
    kafka.call(8, &produce_request("schemas", &batch)).await;
    assert_eq!(delete_records(kafka, "schemas", 1).await, Err(PolicyViolation));

    alter_topic_setting(kafka, "schemas", "cleanup.policy", "compact,delete").await.unwrap();
    assert_eq!(delete_records(kafka, "schemas", 1).await, Ok(1));
}

#[test]
async fn deleting_records_moves_the_first_offset() {
    let (_cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.produce("t", ANONYMOUS, &["a", "b", "c"]).await.unwrap();

    for (offset, expected) in [(4, Err(OffsetOutOfRange)), (2, Ok(2)), (1, Ok(2))] {
        assert_eq!(delete_records(&mut kafka, "t", offset).await, expected);
    }
    assert_eq!(stored_values(&native, "t").await, ["c"]);
}

#[test]
async fn deleting_a_topic_deletes_the_offsets_of_kafka_groups_unless_a_native_group_reads_it() {
    let (cluster, gateway, native) = start().await;
    let mut kafka = KafkaClient::connect(&gateway).await;
    kafka.produce("orders", ANONYMOUS, &["a"]).await.unwrap();
    kafka.commit("billing", ("", -1), 1).await.unwrap();
    drop(native.consumer("native").topic("orders").join().await.unwrap());
    assert_eq!(delete(&mut kafka, "orders").await, Err(PolicyViolation));
    assert_eq!(kafka.committed_offset("billing").await, Ok((1, "1".into())));
    native.close().await.unwrap();

    Client::connect(&cluster.client_config()).await.unwrap().groups().delete("native").await.unwrap();
    assert_eq!(delete(&mut kafka, "orders").await, Ok(()));
    assert_eq!(kafka.committed_offset("billing").await, Ok((-1, String::new())));
    assert_eq!(kafka.commit("billing", ("", -1), 1).await, Err(UnknownTopicOrPartition));
}

#[test]
async fn a_topic_has_the_requested_partitions_each_with_its_own_offsets_and_sequence_numbers() {
    let (_cluster, gateway, native) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    create(kafka, "t", &[]).await.unwrap();
    assert_eq!(kafka.produce("t#25", ANONYMOUS, &["lost"]).await, Err(UnknownTopicOrPartition));
    for (count, expected) in [(25, Err(InvalidPartitions)), (1025, Err(InvalidPartitions)), (26, Ok(()))] {
        let topic = CreatePartitionsTopic::default().with_name(to_topic_name("t")).with_count(count);
        let response = kafka.call(3, &CreatePartitionsRequest::default().with_topics(vec![topic])).await;
        assert_eq!(error_code_to_result(response.results[0].error_code, ()), expected, "{count}");
    }

    let partitions = ["t#25", "t#0", "t#3"];
    for partition in partitions {
        assert_eq!(kafka.produce(partition, (9, 0, 0), &[partition]).await, Ok(0));
        assert_eq!(kafka.fetch(partition, 0).await.unwrap()[0].value, Some(partition.into()));
    }
    assert_eq!(stored_values(&native, "t#*").await, partitions);
    let all = kafka.call(12, &MetadataRequest::default().with_topics(None)).await.topics;
    assert!(all.iter().map(|topic| topic.partitions.len()).eq([26]));
    assert_eq!(create(kafka, "t#30", &[]).await, Err(InvalidTopicException));
    assert_eq!(partition_count(kafka, "t#3", true).await, Err(InvalidTopicException));

    delete(kafka, "t").await.unwrap();
    assert_eq!(native.topics().list("").await.unwrap(), []);
}
