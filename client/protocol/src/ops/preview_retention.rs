//! Estimating what a change of a retention would delete.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, Offset, Rejection, StreamKind, TopicRetention, check_parent_topic_name,
    limits::{TOPIC_NAME_BYTES_MAX, check_limit},
};

/// The topics whose retention a change sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionScope {
    /// The topics that inherit the rule for this prefix. The empty prefix is the cluster's default.
    Prefix(String),
    /// One topic with its subtopics. The empty name selects the records without a topic.
    Topic(String),
}

/// Requests a page of what a change of a retention would delete now. The request changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewRetentionRequest {
    /// The rule or the topic to change.
    pub scope: RetentionScope,
    /// The new setting.
    pub retention: TopicRetention,
    /// The cursor from the previous page, or `None` for the first page.
    pub from: Option<PreviewCursor>,
}

impl Rpc for PreviewRetentionRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        let cursor_bytes = self.from.as_ref().map_or(0, |from| from.topic.len());
        check_limit(InvalidRequestPart::Topic, cursor_bytes, TOPIC_NAME_BYTES_MAX)?;
        let (RetentionScope::Prefix(name) | RetentionScope::Topic(name)) = &self.scope;
        if name.is_empty() { Ok(()) } else { check_parent_topic_name(name) }
    }
}

/// Where the next page of a preview starts. A large topic spans several pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewCursor {
    /// The name of the topic.
    pub topic: String,
    /// The first topic offset that is not counted yet.
    pub offset: Offset,
    /// The stored size in bytes of the topic's batches from that offset on.
    pub remaining_bytes: u64,
}

/// A page of a preview.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewRetentionResponse {
    /// The deletions of this page. Each partition has its own item, with the name of its whole topic.
    pub preview: RetentionPreview,
    /// The start of the next page, or `None` if this is the last page.
    pub next: Option<PreviewCursor>,
}

/// What a change of a retention would do now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPreview {
    /// The retention that applies before the change. This is never [`TopicRetention::Inherited`].
    pub old: TopicRetention,
    /// The retention that applies after the change. This is never [`TopicRetention::Inherited`].
    pub new: TopicRetention,
    /// The topics that would lose records.
    pub deletions: Vec<DeletionEstimate>,
}

/// An upper estimate of what a topic would lose. It can be too high by 256 KiB or one batch for each partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionEstimate {
    /// The name of the topic. It is empty for the records without a topic.
    pub topic: String,
    /// Number of records.
    pub records: u64,
    /// The stored size of their batches in bytes.
    pub bytes: u64,
}
