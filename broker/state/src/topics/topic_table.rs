//! The table of all topics.

use std::{
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use imbl::{OrdMap, OrdSet};
use sequor_protocol::{Offset, SUBTOPIC_SEPARATOR, TopicId, TopicRetention, encoding::encode_into};

use super::topic::{EncodedTopic, Topic, TrimDeadline};
use crate::{cpu_cost, state_hash::StateHash};

/// All topics, by name. A clone is O(1).
///
/// Invariants:
/// 1. No id is above `newest_id`, which never decreases.
/// 2. `by_trim_deadline` has exactly the topics that have a trim deadline.
/// 3. `topics_hash` is the sum of the hashes of all topics.
/// 4. The parent of each subtopic exists, counts it, and has the same retention.
#[derive(Clone, Debug, Default)]
pub struct TopicTable {
    by_name: OrdMap<Arc<str>, Arc<Topic>>,
    names_by_id: OrdMap<TopicId, Arc<str>>,
    by_trim_deadline: OrdSet<(TrimDeadline, Arc<str>)>,
    newest_id: TopicId,
    topics_hash: StateHash,
}

fn hash_topic(name_hash: StateHash, topic: &Topic) -> StateHash {
    StateHash::of_numbers([name_hash.0, topic.state_hash().0])
}

impl TopicTable {
    /// Returns the topic with this name, if it exists.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name).map(|topic| &**topic)
    }

    /// Returns the name of the topic with this id, if it exists.
    #[must_use]
    pub fn name_of(&self, id: TopicId) -> Option<&str> {
        self.names_by_id.get(&id).map(|name| &**name)
    }

    /// Returns the name of a topic and those of its subtopics.
    pub(crate) fn names_with_subtopics(&self, name: &str) -> Vec<Arc<str>> {
        let prefix = format!("{name}{SUBTOPIC_SEPARATOR}");
        let subtopics =
            self.iter_from(&prefix).map(|(name, _)| name).take_while(|name| name.starts_with(&prefix));
        subtopics.cloned().chain([name.into()]).collect()
    }

    /// Returns the readable offsets of a topic. A topic that does not exist counts as empty.
    pub(crate) fn readable_offsets(&self, name: &str) -> Range<Offset> {
        self.get(name).map(|topic| topic.first_offset()..topic.end_offset()).unwrap_or_default()
    }

    /// Iterates over the topics in name order, starting at the name `from`.
    pub fn iter_from<'a>(&'a self, from: &str) -> impl Iterator<Item = (&'a Arc<str>, &'a Topic)> + use<'a> {
        let from = (Bound::Included(Arc::<str>::from(from)), Bound::Unbounded);
        self.by_name.range::<_, Arc<str>>(from).map(|(name, topic)| (name, &**topic))
    }

    /// Returns the number of topics.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Returns the number of readable records in all topics. Visits each topic.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.by_name.values().map(|topic| topic.end_offset().0 - topic.first_offset().0).sum()
    }

    /// Returns whether there is no topic.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the id that the next new topic gets.
    pub(crate) fn next_id(&self) -> TopicId {
        self.newest_id.plus(1)
    }

    /// Returns a lower bound for the log offsets of the records in all topics that have the log's retention.
    pub(crate) fn oldest_log_offset(&self) -> Option<Offset> {
        match self.by_trim_deadline.get_min()? {
            (TrimDeadline::LogOffset(offset), _) => Some(*offset),
            (TrimDeadline::LogTime(_), _) => None,
        }
    }

    /// Returns the log time in milliseconds at which the next records exceed the age limit of their topic.
    #[must_use]
    pub fn next_retention_expiry_ms(&self) -> Option<u64> {
        match self.by_trim_deadline.get_next(&(TrimDeadline::LogTime(0), Arc::default()))? {
            (TrimDeadline::LogTime(time_ms), _) => Some(*time_ms),
            (TrimDeadline::LogOffset(_), _) => None,
        }
    }

    /// Iterates over the topics that may have records to trim, if the log is to start at `log_first` and the log time
    /// is `log_time_ms`.
    pub fn due_for_trim(
        &self,
        log_first: Offset,
        log_time_ms: u64,
    ) -> impl Iterator<Item = (&Arc<str>, &Topic)> {
        let at = |deadline| (deadline, Arc::<str>::default());
        let by_offset = self.by_trim_deadline.range(..at(TrimDeadline::LogOffset(log_first)));
        let by_time = self
            .by_trim_deadline
            .range(at(TrimDeadline::LogTime(0))..at(TrimDeadline::LogTime(log_time_ms + 1)));
        by_offset.chain(by_time).map(|(_, name)| (name, &*self.by_name[name]))
    }

    /// Adds an empty topic with a name that no topic has.
    pub(crate) fn create(&mut self, name: &str, retention: TopicRetention) {
        self.newest_id = self.next_id();
        self.insert(name.into(), Topic::new(self.newest_id, retention));
    }

    fn insert(&mut self, name: Arc<str>, topic: Topic) {
        cpu_cost::charge_units(8);
        self.topics_hash += hash_topic(StateHash::of_bytes(name.as_bytes()), &topic);
        self.by_trim_deadline.extend(topic.trim_deadline().map(|deadline| (deadline, Arc::clone(&name))));
        self.names_by_id.insert(topic.id(), Arc::clone(&name));
        if let Some((parent, _)) = name.split_once(SUBTOPIC_SEPARATOR) {
            self.update(parent, Topic::count_new_subtopic);
        }
        self.by_name.insert(name, Arc::new(topic));
    }

    pub(crate) fn remove(&mut self, name: &str) {
        let Some((name, topic)) = self.by_name.remove_with_key(name) else { return };
        cpu_cost::charge_units(8);
        self.names_by_id.remove(&topic.id());
        self.topics_hash -= hash_topic(StateHash::of_bytes(name.as_bytes()), &topic);
        if let Some(deadline) = topic.trim_deadline() {
            self.by_trim_deadline.remove(&(deadline, name));
        }
    }

    /// Applies `change` to a topic, if it exists.
    pub(crate) fn update(&mut self, name: &str, change: impl FnOnce(&mut Topic)) {
        let Some((name, topic)) = self.by_name.get_key_value_mut(name) else { return };
        cpu_cost::charge_units(4);
        let topic = Arc::make_mut(topic);
        let name_hash = StateHash::of_bytes(name.as_bytes());
        let deadline = topic.trim_deadline();
        self.topics_hash -= hash_topic(name_hash, topic);
        change(topic);
        self.topics_hash += hash_topic(name_hash, topic);
        if topic.trim_deadline() != deadline {
            if let Some(deadline) = deadline {
                self.by_trim_deadline.remove(&(deadline, Arc::clone(name)));
            }
            self.by_trim_deadline.extend(topic.trim_deadline().map(|deadline| (deadline, Arc::clone(name))));
        }
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.newest_id.0, self.topics_hash.0])
    }

    /// Encodes the table: the newest id, and then each name with its topic. One topic is copied at a time.
    pub(crate) fn to_checkpoint(&self) -> (TopicId, Bytes) {
        let mut topics = BytesMut::new();
        self.by_name
            .iter()
            .for_each(|(name, topic)| encode_into(&(&**name, EncodedTopic::from(&**topic)), &mut topics));
        (self.newest_id, topics.freeze())
    }

    /// Restores the table from a checkpoint. Returns `None` if it is malformed.
    pub(crate) fn from_checkpoint(newest_id: TopicId, mut topics: &[u8]) -> Option<Self> {
        let mut table = Self { newest_id, ..Self::default() };
        while !topics.is_empty() {
            let ((name, topic), rest) = postcard::take_from_bytes::<(&str, EncodedTopic)>(topics).ok()?;
            table.insert(name.into(), topic.into());
            topics = rest;
        }
        Some(table)
    }

    /// Checks each topic, and recomputes the indexes, the numbers of subtopics and the hash.
    pub(crate) fn check_invariants(&self) {
        for (name, topic) in &self.by_name {
            topic.check_invariants();
            assert!(topic.id() <= self.newest_id, "topic {name} is above the id counter");
            assert_eq!(self.name_of(topic.id()), Some(&**name), "the index of topic ids");
            if let Some((parent, _)) = name.split_once(SUBTOPIC_SEPARATOR) {
                assert_eq!(
                    self.get(parent).map(Topic::retention),
                    Some(topic.retention()),
                    "the parent of {name}"
                );
            } else {
                let subtopic_count = self.names_with_subtopics(name).len() - 1;
                assert_eq!(topic.subtopic_count() as usize, subtopic_count, "the subtopics of {name}");
            }
        }
        assert_eq!(self.names_by_id.len(), self.len(), "the index of topic ids");

        let deadlines =
            self.by_name.iter().filter_map(|(name, it)| Some((it.trim_deadline()?, Arc::clone(name))));
        assert_eq!(self.by_trim_deadline, deadlines.collect(), "the index of trim deadlines");
        let hashes =
            self.by_name.iter().map(|(name, it)| hash_topic(StateHash::of_bytes(name.as_bytes()), it));
        assert_eq!(self.topics_hash, hashes.sum(), "the hash of the topics");
    }
}
