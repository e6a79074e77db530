//! The subscriptions and assignments that consumers embed in `JoinGroup` and `SyncGroup`. Each starts with its version,
//! and later versions only add fields.

use std::collections::BTreeSet;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicName,
        consumer_protocol_assignment::TopicPartition,
    },
    protocol::{Decodable, Encodable},
};

use super::layout::{
    Field::{self, Blob, Fixed, List, Since, Struct, Text},
    LayoutChecker,
};

/// The protocol type of a group of consumers, as opposed to one of Kafka Connect's workers, for example.
pub(in crate::kafka) const PROTOCOL_TYPE: &str = "consumer";

const PARTITIONS: Field = List(&Struct(&[Text, List(&Fixed(4))]));

/// The topics that a consumer wants, and those that it still owns.
#[derive(Debug)]
pub(in crate::kafka) struct ClassicSubscription {
    pub(in crate::kafka) topics: BTreeSet<String>,
    pub(in crate::kafka) owned_topics: BTreeSet<String>,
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
    let owned = decoded.owned_partitions.iter().filter(|owned| !owned.partitions.is_empty());
    Some(ClassicSubscription {
        topics: decoded.topics.iter().map(ToString::to_string).collect(),
        owned_topics: owned.map(|owned| owned.topic.to_string()).collect(),
    })
}

/// Returns the topics whose partition is in an assignment.
pub(in crate::kafka) fn decode_assignment(message: &Bytes) -> Option<BTreeSet<String>> {
    let decoded: ConsumerProtocolAssignment = decode(message, &Struct(&[PARTITIONS, Blob]))?;
    let assigned = decoded.assigned_partitions.iter().filter(|assigned| !assigned.partitions.is_empty());
    Some(assigned.map(|assigned| assigned.topic.to_string()).collect())
}

pub(in crate::kafka) fn encode_subscription<'a>(topics: impl Iterator<Item = &'a String>) -> Bytes {
    encode(
        &ConsumerProtocolSubscription::default()
            .with_topics(topics.map(|name| name.clone().into()).collect()),
    )
}

pub(in crate::kafka) fn encode_assignment<'a>(topics: impl Iterator<Item = &'a String>) -> Bytes {
    let partition = |name: &String| {
        TopicPartition::default().with_topic(TopicName(name.clone().into())).with_partitions(vec![0])
    };
    encode(&ConsumerProtocolAssignment::default().with_assigned_partitions(topics.map(partition).collect()))
}
