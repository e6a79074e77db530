//! Kafka's configuration of a topic, as a view of the topic's retention.
//!
//! A topic with `cleanup.policy=compact` keeps all its records. Its retention cannot express that policy, so a key
//! records it, together with the topic's id: the key of a deleted topic does not apply to a new one.

use kafka_protocol::ResponseError;
use sequor_client::{KeyRange, Kv, TopicInfo, TopicRetention, protocol::limits::BATCH_BYTES_MAX};

use crate::kafka::error::{KafkaError, Result};

/// The prefix of the keys that hold the cleanup policies.
const POLICY_PREFIX: &str = "streams/kafka/cleanup-policy/";
const DELETE: &str = "delete";
const COMPACT: &str = "compact";
const COMPACT_AND_DELETE: &str = "compact,delete";

/// The settings of a topic that sequor implements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TopicConfig {
    policy: &'static str,
    /// `retention.ms` if it is set, where -1 means no limit.
    retention_ms: Option<i64>,
    /// `retention.bytes` if it is set, where -1 means no limit.
    retention_bytes: Option<i64>,
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self { policy: DELETE, retention_ms: None, retention_bytes: None }
    }
}

impl TopicConfig {
    pub(super) async fn load(kv: &Kv, topic: &TopicInfo) -> Result<Self> {
        let stored = kv.get(format!("{POLICY_PREFIX}{}", topic.name)).await?.and_then(|item| item.value);
        let is_stored = |policy: &&str| stored.as_deref() == Some(policy_value(topic, policy).as_bytes());
        // `sequor topic alter` may have given a compacted topic a limit.
        let applies = |policy: &&str| *policy != COMPACT || topic.retention == TopicRetention::FOREVER;
        let policy =
            [COMPACT, COMPACT_AND_DELETE].into_iter().find(is_stored).filter(applies).unwrap_or(DELETE);
        let clamp = |limit: u64| i64::try_from(limit).unwrap_or(i64::MAX);
        Ok(match topic.retention {
            TopicRetention::Log => Self { policy, ..Self::default() },
            TopicRetention::Own { age_ms, bytes } => Self {
                policy,
                retention_ms: Some(age_ms.map_or(-1, clamp)),
                retention_bytes: bytes.map(clamp),
            },
        })
    }

    /// Stores the cleanup policy, unless it is that of `before`.
    pub(super) async fn store_policy(&self, kv: &Kv, topic: &TopicInfo, before: &Self) -> Result<()> {
        if self.policy != before.policy {
            kv.put(format!("{POLICY_PREFIX}{}", topic.name), policy_value(topic, self.policy)).await?;
        }
        Ok(())
    }

    /// Deletes the stored cleanup policy of a deleted topic.
    pub(super) async fn delete(kv: &Kv, topic: &str) -> Result<()> {
        kv.delete(KeyRange::one(format!("{POLICY_PREFIX}{topic}"))).await?;
        Ok(())
    }

    /// Sets a value, or resets it if it is `None`. Returns `false` for a setting that has no effect in sequor.
    ///
    /// # Errors
    /// Returns `InvalidConfig` for an invalid value.
    pub(super) fn set(&mut self, name: &str, value: Option<&str>) -> Result<bool> {
        let invalid = |expected: &str| {
            let text = format!("{name} is `{}`: expected {expected}", value.unwrap_or_default());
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
                self.policy = match &*value.unwrap_or(DELETE).replace(' ', "") {
                    DELETE => DELETE,
                    COMPACT => COMPACT,
                    COMPACT_AND_DELETE | "delete,compact" => COMPACT_AND_DELETE,
                    _ => return Err(invalid("`delete`, `compact` or both")),
                };
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn retention(&self) -> TopicRetention {
        let limit = |setting: Option<i64>| u64::try_from(setting?).ok();
        match (limit(self.retention_ms), limit(self.retention_bytes)) {
            _ if self.policy == COMPACT => TopicRetention::FOREVER,
            (None, None) if self.retention_ms.is_none() => TopicRetention::Log,
            (age_ms, bytes) => TopicRetention::Own { age_ms, bytes },
        }
    }

    /// Returns the name and value of each setting, and whether it was set for this topic.
    pub(super) fn entries(&self) -> [(&'static str, String, bool); 5] {
        let limit = |name, setting: Option<i64>| (name, setting.unwrap_or(-1).to_string(), setting.is_some());
        [
            ("cleanup.policy", self.policy.to_owned(), self.policy != DELETE),
            limit("retention.ms", self.retention_ms),
            limit("retention.bytes", self.retention_bytes),
            ("max.message.bytes", BATCH_BYTES_MAX.to_string(), false),
            ("message.timestamp.type", "CreateTime".to_owned(), false),
        ]
    }
}

fn policy_value(topic: &TopicInfo, policy: &str) -> String {
    format!("{} {policy}", topic.id.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retention(settings: &[(&str, &str)]) -> TopicRetention {
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| assert!(config.set(name, Some(value)).unwrap()));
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
