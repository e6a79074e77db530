//! The subscriptions and assignments that consumers embed in `JoinGroup` and `SyncGroup`. Each starts with its version,
//! and later versions only add fields.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicName,
        consumer_protocol_assignment::TopicPartition,
    },
    protocol::{Decodable, Encodable},
};
use sequor_client::protocol::{check_parent_topic_name, partition};

use super::layout::{
    Field::{self, Blob, Fixed, List, Since, Struct, Text},
    LayoutChecker,
};

/// The protocol type of a group of consumers, as opposed to one of Kafka Connect's workers, for example.
pub(in crate::kafka) const PROTOCOL_TYPE: &str = "consumer";

const PARTITIONS: Field = List(&Struct(&[Text, List(&Fixed(4))]));

/// The topics that a consumer wants, and the partitions that it still owns.
#[derive(Debug)]
pub(in crate::kafka) struct ClassicSubscription {
    pub(in crate::kafka) topics: BTreeSet<String>,
    pub(in crate::kafka) owned_partitions: BTreeSet<String>,
}

/// Omits the partitions that cannot exist.
fn to_partition_names(topic: &str, indexes: &[i32]) -> impl Iterator<Item = String> {
    let is_valid = check_parent_topic_name(topic).is_ok();
    let numbers = indexes
        .iter()
        .map(|index| index.cast_unsigned())
        .filter(move |number| is_valid && *number < partition::PARTITIONS_MAX);
    numbers.map(|number| partition::topic_name(topic, number))
}

/// Returns the sorted indexes of these partitions, by topic.
pub(in crate::kafka) fn group_by_topic<'a>(
    partitions: impl IntoIterator<Item = &'a String>,
) -> BTreeMap<TopicName, Vec<i32>> {
    let mut by_topic = BTreeMap::<_, BTreeSet<_>>::new();
    for (topic, number) in partitions.into_iter().map(|name| partition::split_name(name)) {
        by_topic.entry(topic).or_default().insert(number.cast_signed());
    }
    by_topic
        .into_iter()
        .map(|(topic, indexes)| (TopicName(topic.to_owned().into()), Vec::from_iter(indexes)))
        .collect()
}

fn decode<M: Decodable>(message: &Bytes, layout: &Field) -> Option<M> {
    let mut message = message.clone();
    let version = message.try_get_i16().ok()?.min(1);
    LayoutChecker::new(&message, version, false).skip_field(layout)?;
    M::decode(&mut message, version).ok()
}

fn encode(message: &impl Encodable) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    message.encode(&mut bytes, 0).expect("the names of topics are short");
    bytes.freeze()
}

pub(in crate::kafka) fn decode_subscription(message: &Bytes) -> Option<ClassicSubscription> {
    let decoded: ConsumerProtocolSubscription =
        decode(message, &Struct(&[List(&Text), Blob, Since(1, &PARTITIONS)]))?;
    let owned = decoded.owned_partitions.iter().flat_map(|it| to_partition_names(&it.topic, &it.partitions));
    Some(ClassicSubscription {
        topics: decoded.topics.iter().map(ToString::to_string).collect(),
        owned_partitions: owned.collect(),
    })
}

/// Returns the partitions in an assignment.
pub(in crate::kafka) fn decode_assignment(message: &Bytes) -> Option<BTreeSet<String>> {
    let decoded: ConsumerProtocolAssignment = decode(message, &Struct(&[PARTITIONS, Blob]))?;
    let assigned =
        decoded.assigned_partitions.iter().flat_map(|it| to_partition_names(&it.topic, &it.partitions));
    Some(assigned.collect())
}

pub(in crate::kafka) fn encode_subscription<'a>(topics: impl Iterator<Item = &'a String>) -> Bytes {
    encode(
        &ConsumerProtocolSubscription::default()
            .with_topics(topics.map(|name| name.clone().into()).collect()),
    )
}

pub(in crate::kafka) fn encode_assignment<'a>(partitions: impl Iterator<Item = &'a String>) -> Bytes {
    let topics = group_by_topic(partitions)
        .into_iter()
        .map(|(topic, indexes)| TopicPartition::default().with_topic(topic).with_partitions(indexes));
    encode(&ConsumerProtocolAssignment::default().with_assigned_partitions(topics.collect()))
}
