//! Kafka's configuration of a topic, as a view of the topic's retention.
//!
//! A retention does not tell which settings have selected it. So a key holds them as they were given, together with the
//! topic's id. They apply as long as they match the topic, which other clients may alter, or delete and create again.
//!
//! Kafka inherits each of the two limits separately, but a topic's own retention has both. So a topic that sets one
//! limit copies the other from its rule. If the rule changes later, the copy counts as a setting of the topic.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, KvError, Op, RangeQuery, Revision, TopicInfo, TopicRetention,
    Transaction, stored::StoredValue as _,
};
use serde::{Deserialize, Serialize};

use super::settings::{ConfigType, check_setting, config_type, defaults};
use crate::kafka::{
    error::{KafkaError, Result},
    stored::{StoredTopicConfig, TOPIC_CONFIG},
    wire::record_batch::{BatchRules, TimestampType},
};

/// The sources of a setting: the topic, a retention rule (`DYNAMIC_DEFAULT_BROKER_CONFIG`), and a built-in default.
const TOPIC_SOURCE: i8 = 1;
const RULE_SOURCE: i8 = 3;
const DEFAULT_SOURCE: i8 = 5;
/// Maximum total size in bytes of a topic's other settings. The gateway stores them under its own identity, so no
/// quota of the user applies.
const OTHERS_BYTES_MAX: usize = 4 << 10;

/// The value and the source of each setting, by name.
pub(super) type DescribedSettings = BTreeMap<String, (String, i8)>;

/// The values of `cleanup.policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum CleanupPolicy {
    #[default]
    Delete,
    Compact,
    CompactAndDelete,
    /// The same in the other order, which programs expect to read back.
    DeleteAndCompact,
}

/// The settings of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) struct TopicConfig {
    policy: CleanupPolicy,
    /// `retention.ms` if it is set, where -1 means no limit.
    retention_ms: Option<i64>,
    /// `retention.bytes` if it is set, where -1 means no limit.
    retention_bytes: Option<i64>,
    /// The settings of `settings.rs`. Programs expect to read back even those without an effect.
    others: BTreeMap<String, String>,
}

impl TopicConfig {
    pub(super) async fn load(kv: &Kv, topic: &TopicInfo) -> Result<Self> {
        let item = kv.get(TOPIC_CONFIG.key(&topic.name)).await?;
        let stored = item.as_ref().map(StoredTopicConfig::decode).transpose()?;
        let Some(stored) = stored.filter(|stored| stored.topic == topic.id) else {
            return Ok(Self::from_topic(topic));
        };
        let config = stored.config.with_copied_limits(topic);
        if config.retention(topic.retention_rule.retention) == topic.retention {
            return Ok(config);
        }
        // A native client has changed the retention. A compacted topic stays compacted.
        let policy = match config.policy {
            CleanupPolicy::Compact => CleanupPolicy::CompactAndDelete,
            other => other,
        };
        Ok(Self { policy, others: config.others, ..Self::from_topic(topic) })
    }

    /// Returns whether the stored settings for this name have the policy `compact`. They may outlive their topic.
    pub(in crate::kafka) async fn may_be_compacted(kv: &Kv, topic: &str) -> Result<bool> {
        let item = kv.get(TOPIC_CONFIG.key(topic)).await?;
        let stored = item.as_ref().map(StoredTopicConfig::decode).transpose()?;
        Ok(stored.is_some_and(|stored| stored.config.policy != CleanupPolicy::Delete))
    }

    /// Returns whether `cleanup.policy` includes `delete`.
    pub(super) fn allows_deletion(&self) -> bool {
        self.policy != CleanupPolicy::Compact
    }

    /// Stores the settings, unless they follow from the topic's retention.
    pub(super) async fn store(&self, kv: &Kv, topic: &TopicInfo) -> Result<()> {
        if *self == Self::from_retention(topic.retention) {
            return Self::delete(kv, &topic.name).await;
        }
        let value = StoredTopicConfig { topic: topic.id, config: self.clone() }.encode();
        kv.put(TOPIC_CONFIG.key(&topic.name), value).await?;
        Ok(())
    }

    /// Deletes the stored settings of a topic.
    pub(super) async fn delete(kv: &Kv, topic: &str) -> Result<()> {
        kv.delete(KeyRange::one(TOPIC_CONFIG.key(topic))).await?;
        Ok(())
    }

    fn from_topic(topic: &TopicInfo) -> Self {
        Self::from_retention(topic.retention).with_copied_limits(topic)
    }

    /// Sets each unset limit that differs from the topic's rule, so that a change of another setting keeps it.
    fn with_copied_limits(mut self, topic: &TopicInfo) -> Self {
        let differing = |limit: fn(TopicRetention) -> Option<u64>| {
            let actual = limit(topic.effective_retention);
            (actual != limit(topic.retention_rule.retention)).then(|| actual.map_or(-1, to_setting))
        };
        if self.policy != CleanupPolicy::Compact {
            self.retention_ms = self.retention_ms.or(differing(TopicRetention::age_limit_ms));
            self.retention_bytes = self.retention_bytes.or(differing(TopicRetention::size_limit_bytes));
        }
        self
    }

    fn from_retention(retention: TopicRetention) -> Self {
        let retention_ms = if retention == TopicRetention::FOREVER {
            Some(-1)
        } else {
            retention.age_limit_ms().map(to_setting)
        };
        Self {
            retention_ms,
            retention_bytes: retention.size_limit_bytes().map(to_setting),
            ..Self::default()
        }
    }

    /// Sets a value, or resets it if it is `None`. Any name can be reset, as a mirror of a newer Kafka does.
    ///
    /// # Errors
    /// Returns `InvalidConfig` for an unknown name, and for a value that is invalid or that sequor does not support.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let invalid = |expected: &str| {
            let text = format!("{name} is `{:.100}`: expected {expected}", value.unwrap_or_default());
            KafkaError::new(ResponseError::InvalidConfig, text)
        };
        let limit = || {
            let parse = |text: &str| text.trim().parse().ok().filter(|limit| *limit >= -1);
            value.map(|text| parse(text).ok_or_else(|| invalid("a number of at least -1"))).transpose()
        };

        match name {
            "retention.ms" => self.retention_ms = limit()?,
            "retention.bytes" => self.retention_bytes = limit()?,
            "cleanup.policy" => {
                let mut items: Vec<_> = value.unwrap_or("delete").split(',').map(str::trim).collect();
                items.dedup();
                self.policy = match items[..] {
                    ["delete"] => CleanupPolicy::Delete,
                    ["compact"] => CleanupPolicy::Compact,
                    ["compact", "delete"] => CleanupPolicy::CompactAndDelete,
                    ["delete", "compact"] => CleanupPolicy::DeleteAndCompact,
                    _ => return Err(invalid("`delete`, `compact` or both")),
                };
            }
            _ => match value.map(str::trim) {
                Some(value) => {
                    check_setting(name, value)?;
                    self.others.insert(name.to_owned(), value.to_owned());
                    check_size(name, self.others.iter().map(|(name, value)| name.len() + value.len()).sum())?;
                }
                None => drop(self.others.remove(name)),
            },
        }
        Ok(())
    }

    /// Adds comma-separated items to a list, or removes them.
    ///
    /// # Errors
    /// Returns `InvalidConfig` if the setting is not a list, and fails like [`TopicConfig::set`].
    pub(super) fn change_list(&mut self, name: &str, items: &str, is_append: bool) -> Result<()> {
        if config_type(name) != ConfigType::List {
            let text = format!("`{name:.100}` is not a list, so it can only be set or deleted");
            return Err(KafkaError::new(ResponseError::InvalidConfig, text));
        }

        check_size(name, items.len())?;
        let (current, _) = &self.describe_settings(TopicRetention::FOREVER)[name];
        let mut list: Vec<_> = current.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
        for item in items.split(',').map(str::trim) {
            if !is_append {
                list.retain(|it| *it != item);
            } else if !list.contains(&item) {
                list.push(item);
            }
        }
        self.set(name, Some(&list.join(",")))
    }

    /// Returns the settings that apply to each batch.
    pub(super) fn batch_rules(&self) -> BatchRules {
        let timestamp_type = match self.others.get("message.timestamp.type") {
            Some(name) if name == "LogAppendTime" => TimestampType::LogAppendTime,
            _ => TimestampType::CreateTime,
        };
        let bytes_max = self.others.get("max.message.bytes").and_then(|it| it.parse().ok());
        BatchRules { bytes_max, timestamp_type, requires_keys: self.policy != CleanupPolicy::Delete }
    }

    /// Returns the topic's own retention for these settings, given the retention of its rule.
    pub(super) fn retention(&self, inherited: TopicRetention) -> TopicRetention {
        let limit = |setting: Option<i64>, inherited| setting.map_or(inherited, |it| u64::try_from(it).ok());
        match (self.retention_ms, self.retention_bytes) {
            _ if self.policy == CleanupPolicy::Compact => TopicRetention::FOREVER,
            (None, None) => TopicRetention::Inherited,
            (age_ms, bytes) => TopicRetention::Own {
                age_ms: limit(age_ms, inherited.age_limit_ms()),
                bytes: limit(bytes, inherited.size_limit_bytes()),
            },
        }
    }

    /// Returns the settings of a topic whose rule has the retention `inherited`.
    pub(super) fn describe_settings(&self, inherited: TopicRetention) -> DescribedSettings {
        let limit = |name, setting: Option<i64>, inherited: Option<u64>| match (
            setting,
            inherited.filter(|_| self.policy != CleanupPolicy::Compact),
        ) {
            (Some(own), _) => (name, own.to_string(), TOPIC_SOURCE),
            (None, Some(inherited)) => (name, to_setting(inherited).to_string(), RULE_SOURCE),
            (None, None) => (name, "-1".to_owned(), DEFAULT_SOURCE),
        };
        let (policy, policy_source) = match self.policy {
            CleanupPolicy::Delete => ("delete", DEFAULT_SOURCE),
            CleanupPolicy::Compact => ("compact", TOPIC_SOURCE),
            CleanupPolicy::CompactAndDelete => ("compact,delete", TOPIC_SOURCE),
            CleanupPolicy::DeleteAndCompact => ("delete,compact", TOPIC_SOURCE),
        };
        let own = [
            ("cleanup.policy", policy.to_owned(), policy_source),
            limit("retention.ms", self.retention_ms, inherited.age_limit_ms()),
            limit("retention.bytes", self.retention_bytes, inherited.size_limit_bytes()),
        ];
        let others = self.others.iter().map(|(name, value)| (name.as_str(), value.clone(), TOPIC_SOURCE));
        own.into_iter()
            .chain(defaults().map(|(name, value)| (name, value.to_owned(), DEFAULT_SOURCE)))
            .chain(others)
            .map(|(name, value, source)| (name.to_owned(), (value, source)))
            .collect()
    }
}

/// Deletes the settings of topics that a native client has deleted.
pub(in crate::kafka) async fn delete_unused_configs(kv: &Kv) -> Result<(), KvError> {
    // A topic exists before its settings are stored, so they are read first.
    let stored = kv.all(RangeQuery::new(TOPIC_CONFIG.all_keys()).keys_only()).await?.page.items;
    let topics = kv.client().topics().list("").await?;
    let used: BTreeSet<_> = topics.iter().map(|topic| TOPIC_CONFIG.key(&topic.name)).collect();
    for item in stored {
        if !used.contains(&item.key) {
            delete_config_if_unchanged(kv, item.key, item.modified).await?;
        }
    }
    Ok(())
}

/// Deletes the key of a topic's settings if it still has this revision.
pub(super) async fn delete_config_if_unchanged(
    kv: &Kv,
    key: Bytes,
    revision: Revision,
) -> Result<(), KvError> {
    let key = KeyRange::One(key);
    let unchanged = Compare::Modified(key.clone(), CompareOp::Equal, revision);
    kv.transact(Transaction::new().when(unchanged).then(Op::delete(key))).await.map(drop)
}

fn check_size(name: &str, bytes: usize) -> Result<()> {
    if bytes <= OTHERS_BYTES_MAX {
        return Ok(());
    }
    let text = format!("{name} is too long: the settings of a topic have at most {OTHERS_BYTES_MAX} bytes");
    Err(KafkaError::new(ResponseError::InvalidConfig, text))
}

fn to_setting(limit: u64) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::Client;

    use super::*;

    #[tokio::test]
    async fn stored_settings_are_bounded_and_do_not_outlive_their_topic() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let kv = &client.kv();
        let mut config = TopicConfig::default();
        let name = "leader.replication.throttled.replicas";
        assert!(config.clone().set(name, Some(&"x".repeat(OTHERS_BYTES_MAX))).is_err());
        config.set(name, Some("*")).unwrap();
        for topic in ["deleted", "kept"] {
            let created = client.topics().create(topic, TopicRetention::Inherited).await.unwrap();
            config.store(kv, &created).await.unwrap();
        }

        client.topics().delete("deleted").await.unwrap();
        delete_unused_configs(kv).await.unwrap();
        let stored = kv.all(RangeQuery::new(TOPIC_CONFIG.all_keys())).await.unwrap().page.items;
        assert_eq!(Vec::from_iter(stored.into_iter().map(|item| item.key)), [TOPIC_CONFIG.key("kept")]);
    }
}
