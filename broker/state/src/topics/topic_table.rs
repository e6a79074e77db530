//! The table of all topics.

use std::{
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use imbl::{OrdMap, OrdSet};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    Offset, SUBTOPIC_SEPARATOR, TopicId, TopicInfo, TopicRetention, UNNAMED_TOPIC, encoding::encode_into,
};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{
    removals::{EncodedRemovals, RemovalTable},
    retention_rules::RetentionRules,
    topic::{AppendedRun, EncodedTopic, Topic},
    writer_bytes::WriterBytes,
};
use crate::{
    cluster::ownership::{PrincipalId, UsageByOwner},
    cpu_cost,
    state_hash::StateHash,
};

/// Number of topics whose retention one operation resolves after a change of the rules.
const RESOLVED_TOPICS_MAX: usize = 1024;

/// All topics, by name. A clone is O(1).
///
/// Invariants:
/// 1. No id is above `newest_id`, which never decreases. The unnamed topic exists.
/// 2. `by_trim_deadline` has exactly the topics that have a trim deadline, and `first_log_offsets` those with records.
/// 3. `topics_hash`, `stored_bytes`, `topic_usage` and `byte_usage` are the sums over all topics.
/// 4. The parent of each subtopic exists, counts it, and has the same retention.
/// 5. Each topic before `unresolved_from` has the retention that the rules give it. An outdated one removes nothing.
#[derive(Clone, Debug, Default)]
pub struct TopicTable {
    by_name: OrdMap<Arc<str>, Arc<Topic>>,
    names_by_id: OrdMap<TopicId, Arc<str>>,
    by_trim_deadline: OrdSet<(u64, Arc<str>)>,
    first_log_offsets: OrdSet<Offset>,
    newest_id: TopicId,
    topics_hash: StateHash,
    stored_bytes: u64,
    topic_usage: UsageByOwner,
    byte_usage: UsageByOwner,
    rules: Arc<RetentionRules>,
    rules_hash: StateHash,
    unresolved_from: Option<Arc<str>>,
    removals: RemovalTable,
    last_removed_record_index: Index,
}

/// What precedes the topics in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopicTableHeader {
    newest_id: TopicId,
    rules: RetentionRules,
    unresolved_from: Option<String>,
    removals: EncodedRemovals,
    last_removed_record_index: Index,
}

/// What a topic contributes to the indexes and sums of the table. The default contributes nothing.
#[derive(Default)]
struct IndexedFields {
    /// `None` for the unnamed topic.
    owner: Option<PrincipalId>,
    writer_bytes: WriterBytes,
    hash: StateHash,
    stored_bytes: u64,
    trim_deadline_ms: Option<u64>,
    first_log_offset: Option<Offset>,
}

impl IndexedFields {
    fn new(name: &str, topic: &Topic) -> Self {
        Self {
            owner: (name != UNNAMED_TOPIC).then_some(topic.owner),
            writer_bytes: topic.writer_bytes.clone(),
            hash: StateHash::of_numbers([StateHash::of_bytes(name.as_bytes()).0, topic.state_hash().0]),
            stored_bytes: topic.stored_bytes(),
            trim_deadline_ms: topic.trim_deadline_ms(),
            first_log_offset: topic.oldest_extent().map(|oldest| oldest.first_log_offset),
        }
    }
}

impl TopicTable {
    /// Creates a table with the unnamed topic, and with this default retention.
    pub(crate) fn new(default_retention: TopicRetention) -> Self {
        let mut table = Self::default();
        let unnamed = Topic::new(
            TopicId::UNNAMED,
            PrincipalId::ADMINISTRATOR,
            TopicRetention::Inherited,
            TopicRetention::FOREVER,
        );
        table.insert(UNNAMED_TOPIC.into(), unnamed);
        table.set_rule("", default_retention);
        table
    }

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

    /// Iterates over the topics in name order, starting at the name `from`. The unnamed topic comes first.
    pub fn iter_from<'a>(&'a self, from: &str) -> impl Iterator<Item = (&'a Arc<str>, &'a Topic)> + use<'a> {
        let from = (Bound::Included(Arc::<str>::from(from)), Bound::Unbounded);
        self.by_name.range::<_, Arc<str>>(from).map(|(name, topic)| (name, &**topic))
    }

    /// Iterates over the topics that have a name, in name order.
    pub fn iter_named(&self) -> impl Iterator<Item = (&Arc<str>, &Topic)> {
        self.iter_from(UNNAMED_TOPIC).skip(1)
    }

    /// Returns the number of named topics.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_name.len() - 1
    }

    /// Returns the number of readable records in the named topics. Visits each topic.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.iter_named().map(|(_, topic)| topic.end_offset().0 - topic.first_offset().0).sum()
    }

    /// Returns whether there is no named topic.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the stored size of all retained batches in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Returns the number of named topics, by the principal that has created them.
    pub(crate) fn topic_usage(&self) -> &UsageByOwner {
        &self.topic_usage
    }

    /// Returns the stored bytes of the retained batches, by the principal that has written them.
    pub(crate) fn byte_usage(&self) -> &UsageByOwner {
        &self.byte_usage
    }

    /// Returns the newest removal of each topic.
    #[must_use]
    pub fn removals(&self) -> &RemovalTable {
        &self.removals
    }

    /// Returns an upper bound for the entries that hold a copy of a removed record, also of a deleted topic.
    #[must_use]
    pub fn last_removed_record_index(&self) -> Index {
        self.last_removed_record_index
    }

    /// Returns the retentions that topics inherit.
    #[must_use]
    pub fn rules(&self) -> &RetentionRules {
        &self.rules
    }

    pub(crate) fn describe(&self, name: &str, topic: &Topic) -> TopicInfo {
        topic.describe(name, &self.rules)
    }

    /// Returns the id that the next new topic gets.
    pub(crate) fn next_id(&self) -> TopicId {
        self.newest_id.plus(1)
    }

    /// Returns the log offset at which the oldest extent of any topic starts.
    pub(crate) fn first_log_offset(&self) -> Option<Offset> {
        self.first_log_offsets.get_min().copied()
    }

    /// Returns the log time in milliseconds at which the next records exceed a limit of their topic.
    #[must_use]
    pub fn next_retention_expiry_ms(&self) -> Option<u64> {
        self.by_trim_deadline.get_min().map(|(time_ms, _)| *time_ms)
    }

    /// Iterates over the topics whose oldest extent the leader must trim or split at this log time.
    pub fn due_for_trim(&self, log_time_ms: u64) -> impl Iterator<Item = (&str, &Topic)> {
        let due = self.by_trim_deadline.iter().take_while(move |(time_ms, _)| *time_ms <= log_time_ms);
        due.map(|(_, name)| (&**name, &*self.by_name[name]))
    }

    /// Sets or removes the rule for a prefix, and starts to resolve the retention of the topics.
    pub(crate) fn set_rule(&mut self, prefix: &str, retention: TopicRetention) {
        Arc::make_mut(&mut self.rules).set(prefix, retention);
        self.rules_hash = StateHash::of_value(&*self.rules);
        self.unresolved_from = self.unresolved_from.take().into_iter().chain([prefix.into()]).min();
        self.resolve_next_retentions();
    }

    /// Returns whether some topics may still have the retention of earlier rules. The leader trims none meanwhile.
    #[must_use]
    pub fn is_resolving_retention(&self) -> bool {
        self.unresolved_from.is_some()
    }

    /// Gives the next topics the retention of the current rules. One step for all topics would stall the brokers.
    pub(crate) fn resolve_next_retentions(&mut self) {
        let Some(from) = self.unresolved_from.take() else { return };
        let mut names = self.iter_from(&from).map(|(name, _)| Arc::clone(name));
        let resolved: Vec<_> = names.by_ref().take(RESOLVED_TOPICS_MAX).collect();
        let next = names.next();
        drop(names);
        self.unresolved_from = next;
        resolved.iter().for_each(|name| self.resolve_retention(name));
    }

    /// Gives one topic the retention of the current rules.
    fn resolve_retention(&mut self, name: &str) {
        if let Some(topic) = self.get(name) {
            self.set_retention(name, topic.own_retention());
        }
    }

    /// Replaces the setting of one topic. It removes no record yet.
    pub(crate) fn set_retention(&mut self, name: &str, own: TopicRetention) {
        let effective = self.rules.resolve(name, own);
        inject_bug!(RuleOverridesOwnRetention, let effective = self.rules.resolve(name, TopicRetention::Inherited));
        self.update(name, |topic| topic.set_retention(own, effective));
    }

    /// Adds batches at the end of a topic, and applies its size limit.
    pub(crate) fn append(&mut self, name: &str, appended: AppendedRun, chain_bytes_max: u32) {
        if self.is_resolving_retention() {
            self.resolve_retention(name);
        }
        self.update(name, |topic| topic.append(appended, chain_bytes_max));
    }

    /// Adds an empty topic with a name that no topic has.
    pub(crate) fn create(&mut self, name: &str, retention: TopicRetention, owner: PrincipalId) {
        self.newest_id = self.next_id();
        self.insert(
            name.into(),
            Topic::new(self.newest_id, owner, retention, self.rules.resolve(name, retention)),
        );
    }

    fn insert(&mut self, name: Arc<str>, topic: Topic) {
        cpu_cost::charge_units(8);
        self.reindex(&name, &IndexedFields::default(), &IndexedFields::new(&name, &topic));
        self.names_by_id.insert(topic.id(), Arc::clone(&name));
        if let Some((parent, _)) = name.split_once(SUBTOPIC_SEPARATOR) {
            self.update(parent, Topic::count_new_subtopic);
        }
        self.by_name.insert(name, Arc::new(topic));
    }

    /// Deletes a topic in the entry `index`.
    pub(crate) fn remove(&mut self, name: &str, index: Index) {
        let Some((name, topic)) = self.by_name.remove_with_key(name) else { return };
        cpu_cost::charge_units(8);
        self.names_by_id.remove(&topic.id());
        self.reindex(&name, &IndexedFields::new(&name, &topic), &IndexedFields::default());
        inject_bug!(DeletionIsNoRemoval, return);
        if let Some(newest) = topic.newest_extent() {
            self.removals.record(&name, newest.end_log_offset);
            self.last_removed_record_index = index;
        }
    }

    /// Applies `change` to a topic, if it exists.
    pub(crate) fn update(&mut self, name: &str, change: impl FnOnce(&mut Topic)) {
        let Some((name, topic)) = self.by_name.get_key_value_mut(name) else { return };
        cpu_cost::charge_units(4);
        let name = Arc::clone(name);
        let topic = Arc::make_mut(topic);
        let before = IndexedFields::new(&name, topic);
        let first_offset = topic.first_offset();
        let removed_end = topic.removed_end_log_offset();
        change(topic);
        topic.writer_bytes.shrink_to(topic.stored_bytes());

        if topic.first_offset() != first_offset {
            self.removals.record(&name, topic.removed_end_log_offset());
        } else if topic.removed_end_log_offset() != removed_end {
            self.removals.set_exact_end(&name, topic.removed_end_log_offset());
        }
        self.last_removed_record_index =
            self.last_removed_record_index.max(topic.last_removed_record_index());
        let after = IndexedFields::new(&name, topic);
        self.reindex(&name, &before, &after);
    }

    fn reindex(&mut self, name: &Arc<str>, before: &IndexedFields, after: &IndexedFields) {
        if before.owner != after.owner {
            before.owner.into_iter().for_each(|owner| self.topic_usage.subtract(owner, 1));
            after.owner.into_iter().for_each(|owner| self.topic_usage.add(owner, 1));
        }
        after.writer_bytes.update_usage(&before.writer_bytes, &mut self.byte_usage);
        self.topics_hash -= before.hash;
        self.topics_hash += after.hash;
        self.stored_bytes = self.stored_bytes - before.stored_bytes + after.stored_bytes;
        if before.trim_deadline_ms != after.trim_deadline_ms {
            if let Some(time_ms) = before.trim_deadline_ms {
                self.by_trim_deadline.remove(&(time_ms, Arc::clone(name)));
            }
            self.by_trim_deadline.extend(after.trim_deadline_ms.map(|time_ms| (time_ms, Arc::clone(name))));
        }
        if before.first_log_offset != after.first_log_offset {
            if let Some(offset) = before.first_log_offset {
                self.first_log_offsets.remove(&offset);
            }
            self.first_log_offsets.extend(after.first_log_offset);
        }
    }

    pub(crate) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([
            self.newest_id.0,
            self.topics_hash.0,
            self.rules_hash.0,
            self.unresolved_from.as_ref().map_or(0, |name| StateHash::of_bytes(name.as_bytes()).0),
            self.removals.state_hash().0,
            self.last_removed_record_index,
        ])
    }

    /// Encodes the table: the header, and then each name with its topic. One topic is copied at a time.
    pub(crate) fn to_checkpoint(&self) -> (TopicTableHeader, Bytes) {
        let mut topics = BytesMut::new();
        self.by_name
            .iter()
            .for_each(|(name, topic)| encode_into(&(&**name, EncodedTopic::from(&**topic)), &mut topics));
        let header = TopicTableHeader {
            newest_id: self.newest_id,
            rules: (*self.rules).clone(),
            unresolved_from: self.unresolved_from.as_deref().map(str::to_owned),
            removals: self.removals.to_checkpoint(),
            last_removed_record_index: self.last_removed_record_index,
        };
        (header, topics.freeze())
    }

    /// Restores the table from a checkpoint. Returns `None` if it is malformed.
    pub(crate) fn from_checkpoint(header: TopicTableHeader, mut topics: &[u8]) -> Option<Self> {
        let mut table = Self {
            newest_id: header.newest_id,
            rules_hash: StateHash::of_value(&header.rules),
            rules: header.rules.into(),
            unresolved_from: header.unresolved_from.map(Arc::from),
            removals: RemovalTable::from_checkpoint(header.removals),
            last_removed_record_index: header.last_removed_record_index,
            ..Self::default()
        };
        while !topics.is_empty() {
            let ((name, topic), rest) = postcard::take_from_bytes::<(&str, EncodedTopic)>(topics).ok()?;
            table.insert(name.into(), topic.into());
            topics = rest;
        }
        table.by_name.contains_key(UNNAMED_TOPIC).then_some(table)
    }

    /// Checks each topic, and recomputes the indexes, the numbers of subtopics and the hash.
    pub(crate) fn check_invariants(&self) {
        let mut expected = Self::default();
        for (name, topic) in &self.by_name {
            expected.reindex(name, &IndexedFields::default(), &IndexedFields::new(name, topic));
            assert!(
                topic.retention() == self.rules.resolve(name, topic.own_retention())
                    || self.unresolved_from.as_ref().is_some_and(|from| name >= from),
                "the retention of {name}"
            );
            topic.check_invariants();
            assert!(topic.id() <= self.newest_id, "topic {name} is above the id counter");
            assert_eq!(self.name_of(topic.id()), Some(&**name), "the index of topic ids");
            if let Some((parent, _)) = name.split_once(SUBTOPIC_SEPARATOR) {
                assert_eq!(
                    self.get(parent).map(Topic::own_retention),
                    Some(topic.own_retention()),
                    "the parent of {name}"
                );
            } else {
                let subtopic_count = self.names_with_subtopics(name).len() - 1;
                assert_eq!(topic.subtopic_count() as usize, subtopic_count, "the subtopics of {name}");
            }
        }
        assert_eq!(self.names_by_id.len(), self.by_name.len(), "the index of topic ids");
        assert_eq!(self.by_trim_deadline, expected.by_trim_deadline, "the index of trim deadlines");
        assert_eq!(self.first_log_offsets, expected.first_log_offsets, "the index of first offsets");
        assert_eq!(self.topics_hash, expected.topics_hash, "the hash of the topics");
        assert_eq!(self.stored_bytes, expected.stored_bytes, "the size of the topics");
        assert_eq!(self.topic_usage, expected.topic_usage, "the owners of the topics");
        assert_eq!(self.byte_usage, expected.byte_usage, "the writers of the topics");
        self.removals.check_invariants();
    }
}
