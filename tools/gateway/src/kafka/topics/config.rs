//! Kafka's configuration of a topic, as a view of the topic's retention.
//!
//! A retention does not tell which settings have selected it. So a key holds them as they were given, together with the
//! topic's id. They apply as long as they match the topic, which other clients may alter, or delete and create again.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use sequor_client::{
    KeyRange, Kv, TopicInfo, TopicRetention, protocol::limits::BATCH_BYTES_MAX, stored::StoredValue as _,
};
use serde::{Deserialize, Serialize};

use super::settings::check_setting;
use crate::kafka::{
    error::{KafkaError, Result},
    stored::{StoredTopicConfig, TOPIC_CONFIG},
};

/// The source of a setting that was set for the topic, and that of a default.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;

/// The values of `cleanup.policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum CleanupPolicy {
    #[default]
    Delete,
    Compact,
    CompactAndDelete,
}

/// The settings of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) struct TopicConfig {
    policy: CleanupPolicy,
    /// `retention.ms` if it is set, where -1 means no limit.
    retention_ms: Option<i64>,
    /// `retention.bytes` if it is set, where -1 means no limit.
    retention_bytes: Option<i64>,
    /// The settings without an effect, which programs expect to read back.
    ignored: BTreeMap<String, String>,
}

impl TopicConfig {
    pub(super) async fn load(kv: &Kv, topic: &TopicInfo) -> Result<Self> {
        let item = kv.get(TOPIC_CONFIG.key(&topic.name)).await?;
        let stored = item.as_ref().map(StoredTopicConfig::decode).transpose()?;
        let config =
            stored.filter(|stored| stored.topic == topic.id).map(|stored| stored.config).unwrap_or_default();
        Ok(if config.retention() == topic.retention {
            config
        } else {
            Self { ignored: config.ignored, ..Self::from_retention(topic.retention) }
        })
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

    fn from_retention(retention: TopicRetention) -> Self {
        let clamp = |limit: u64| i64::try_from(limit).unwrap_or(i64::MAX);
        let retention_ms =
            if retention == TopicRetention::FOREVER { Some(-1) } else { retention.age_limit_ms().map(clamp) };
        Self { retention_ms, retention_bytes: retention.size_limit_bytes().map(clamp), ..Self::default() }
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
                self.policy = match &*value.unwrap_or("delete").replace(' ', "") {
                    "delete" => CleanupPolicy::Delete,
                    "compact" => CleanupPolicy::Compact,
                    "compact,delete" | "delete,compact" => CleanupPolicy::CompactAndDelete,
                    _ => return Err(invalid("`delete`, `compact` or both")),
                };
            }
            _ => match value.map(str::trim) {
                Some(value) => {
                    check_setting(name, value)?;
                    self.ignored.insert(name.to_owned(), value.to_owned());
                }
                None => drop(self.ignored.remove(name)),
            },
        }
        Ok(())
    }

    pub(super) fn retention(&self) -> TopicRetention {
        let limit = |setting: Option<i64>| u64::try_from(setting?).ok();
        match (limit(self.retention_ms), limit(self.retention_bytes)) {
            _ if self.policy == CleanupPolicy::Compact => TopicRetention::FOREVER,
            (None, None) if self.retention_ms.is_none() => TopicRetention::Log,
            (age_ms, bytes) => TopicRetention::Own { age_ms, bytes },
        }
    }

    /// Returns the value and the source of each setting, by name.
    pub(super) fn describe_settings(&self) -> BTreeMap<String, (String, i8)> {
        let limit = |name, setting: Option<i64>| (name, setting.unwrap_or(-1).to_string(), setting.is_some());
        let policy = match self.policy {
            CleanupPolicy::Delete => "delete",
            CleanupPolicy::Compact => "compact",
            CleanupPolicy::CompactAndDelete => "compact,delete",
        };
        let own = [
            ("cleanup.policy", policy.to_owned(), self.policy != CleanupPolicy::Delete),
            limit("retention.ms", self.retention_ms),
            limit("retention.bytes", self.retention_bytes),
            ("max.message.bytes", BATCH_BYTES_MAX.to_string(), false),
            ("message.timestamp.type", "CreateTime".to_owned(), false),
        ];
        let ignored = self.ignored.iter().map(|(name, value)| (name.as_str(), value.clone(), true));
        let all = own.into_iter().chain(ignored);
        all.map(|(name, value, is_set)| {
            (name.to_owned(), (value, if is_set { TOPIC_SOURCE } else { DEFAULT_SOURCE }))
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retention(settings: &[(&str, &str)]) -> TopicRetention {
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| config.set(name, Some(value)).unwrap());
        config.retention()
    }

    #[test]
    fn the_settings_select_a_retention() {
        let hour = TopicRetention::Own { age_ms: Some(3_600_000), bytes: None };
        assert_eq!(retention(&[("retention.bytes", "-1")]), TopicRetention::Log);
        assert_eq!(retention(&[("retention.ms", "-1")]), TopicRetention::FOREVER);
        assert_eq!(retention(&[("retention.ms", "3600000"), ("cleanup.policy", "compact,delete")]), hour);
        assert_eq!(
            retention(&[("retention.ms", "5"), ("cleanup.policy", "compact")]),
            TopicRetention::FOREVER
        );
    }
}
