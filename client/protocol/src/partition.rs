//! The names of the topics that store the partitions of a Kafka topic. Only clients use this convention.
//!
//! Partition 0 is the topic itself, so a topic can grow from one partition. Partition N is its subtopic `NAME#N`.
//! Readers call partition 0 `NAME#0`, to tell it from the whole.

use crate::{SUBTOPIC_SEPARATOR, limits::SUBTOPICS_MAX};

/// Maximum number of partitions of a topic.
pub const PARTITIONS_MAX: u32 = SUBTOPICS_MAX as u32 + 1;

/// Returns the name of the topic that stores a partition.
#[must_use]
pub fn topic_name(topic: &str, partition: u32) -> String {
    if partition == 0 { topic.to_owned() } else { format!("{topic}{SUBTOPIC_SEPARATOR}{partition}") }
}

/// Splits a name into the whole topic and the number of the partition. This is the inverse of [`topic_name`].
#[must_use]
pub fn split_name(name: &str) -> (&str, u32) {
    let split =
        name.split_once(SUBTOPIC_SEPARATOR).and_then(|(topic, number)| Some((topic, number.parse().ok()?)));
    split.unwrap_or((name, 0))
}

/// Returns the name under which the brokers know a topic: `NAME` for `NAME#0`, and any other name unchanged.
#[must_use]
pub fn stored_name(name: &str) -> &str {
    name.strip_suffix("#0").unwrap_or(name)
}
