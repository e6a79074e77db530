//! Summarizes a topic with all its partitions.

use std::{collections::BTreeMap, time::Duration};

use bytesize::ByteSize;
use sequor_client::{
    CallError, Client, TopicInfo, TopicRetention,
    protocol::{SUBTOPIC_SEPARATOR, parent_or_own_name},
};
use serde::Serialize;

use crate::terminal::humanize;

/// A whole topic, or one partition.
#[derive(Debug)]
pub struct TopicSummary {
    /// The name for users.
    pub name: String,
    /// The partitions. Never empty.
    pub partitions: Vec<TopicInfo>,
}

/// The JSON output for a topic. The offsets are null if it has several partitions.
#[derive(Debug, Serialize)]
pub struct TopicJson<'a> {
    /// The name for users.
    pub name: &'a str,
    id: u64,
    /// Number of partitions.
    pub partitions: usize,
    /// The offset of the first readable record.
    pub first_offset: Option<u64>,
    /// The offset that the next record will get.
    pub end_offset: Option<u64>,
    /// Number of readable records.
    pub records: u64,
    /// The stored size in bytes.
    pub bytes: u64,
    /// The result of [`format_retention`].
    pub retention: String,
    /// Where the retention is set: `own`, `PREFIX*` or `default`.
    pub retention_source: String,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    /// When the newest record was written, in milliseconds since the Unix epoch.
    pub last_write_ms: Option<u64>,
}

impl From<TopicInfo> for TopicSummary {
    fn from(partition: TopicInfo) -> Self {
        Self { name: partition.display_name(), partitions: vec![partition] }
    }
}

impl TopicSummary {
    /// Returns the topic or the partition with this name, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the name is invalid, or if the cluster does not respond.
    pub async fn fetch(client: &Client, name: &str) -> Result<Option<Self>, CallError> {
        if name.contains(SUBTOPIC_SEPARATOR) {
            return Ok(client.topics().get(name).await?.map(Self::from));
        }
        let partitions = client.topics().partitions(name).await?;
        Ok((!partitions.is_empty()).then(|| Self { name: name.to_owned(), partitions }))
    }

    /// Combines a listing of partitions into whole topics, sorted by name.
    pub fn from_listing(listing: Vec<TopicInfo>) -> Vec<Self> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for partition in listing {
            by_name.entry(parent_or_own_name(&partition.name).to_owned()).or_default().push(partition);
        }
        by_name.into_iter().map(|(name, partitions)| Self { name, partitions }).collect()
    }

    /// Returns the retention that applies, which all partitions share.
    pub fn effective_retention(&self) -> TopicRetention {
        self.partitions[0].effective_retention
    }

    fn retention_source(&self) -> String {
        match self.partitions[0].retention {
            TopicRetention::Inherited => format_rule_prefix(&self.partitions[0].retention_rule.prefix),
            TopicRetention::Own { .. } => "own".to_owned(),
        }
    }

    /// Returns the number of readable records.
    pub fn record_count(&self) -> u64 {
        self.partitions.iter().map(TopicInfo::record_count).sum()
    }

    /// Returns the stored size of the readable batches in bytes.
    pub fn bytes(&self) -> u64 {
        self.partitions.iter().map(|it| it.bytes).sum()
    }

    /// Returns the totals of the partitions.
    pub fn to_json(&self) -> TopicJson<'_> {
        let only = self.partitions.first().filter(|_| self.partitions.len() == 1);
        TopicJson {
            name: &self.name,
            id: self.partitions[0].id.0,
            partitions: self.partitions.len(),
            first_offset: only.map(|it| it.first.0),
            end_offset: only.map(|it| it.end.0),
            records: self.record_count(),
            bytes: self.bytes(),
            retention: format_retention(self.effective_retention()),
            retention_source: self.retention_source(),
            retention_ms: self.effective_retention().age_limit_ms(),
            retention_bytes: self.effective_retention().size_limit_bytes(),
            last_write_ms: self.partitions.iter().filter_map(|it| it.last_write_ms).max(),
        }
    }
}

/// Names a retention rule: `PREFIX*`, or `default` for the empty prefix.
pub fn format_rule_prefix(prefix: &str) -> String {
    if prefix.is_empty() { "default".to_owned() } else { format!("{prefix}*") }
}

/// Formats a retention as the flag `--retention` accepts it.
pub fn format_retention(retention: TopicRetention) -> String {
    const DAY_MS: u64 = 86_400_000;
    // A month of `humantime` is no whole number of days.
    let age = retention.age_limit_ms().map(|ms| match ms / DAY_MS {
        days @ 2.. if ms.is_multiple_of(DAY_MS) => format!("{days}days"),
        _ => humantime::format_duration(Duration::from_millis(ms)).to_string(),
    });

    // Print a size in the kind of unit in which it was given.
    let size = |bytes: u64| {
        if bytes.is_multiple_of(1000) {
            ByteSize(bytes).display().si().to_string()
        } else {
            humanize::format_bytes(bytes)
        }
    };
    let limits: Vec<_> = age.into_iter().chain(retention.size_limit_bytes().map(size)).collect();
    match retention {
        TopicRetention::Inherited => "inherit".to_owned(),
        _ if limits.is_empty() => "forever".to_owned(),
        _ => limits.join(", "),
    }
}
