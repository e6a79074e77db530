//! Creating, altering, trimming and deleting a topic.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Offset, Rejection, StreamKind, TopicId, TopicRetention, check_topic_name};

/// Changes a topic. The request is idempotent. The response is the topic afterwards, or `None` after a deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTopicRequest {
    /// The name of the topic.
    pub name: String,
    /// The change to make.
    pub change: TopicChange,
}

/// A change to a topic. A change to an existing topic names its id, so that a late retry cannot affect a new topic
/// with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicChange {
    /// Creates the topic, unless it exists with this retention.
    Create(TopicRetention),
    /// Replaces the retention.
    SetRetention(TopicId, TopicRetention),
    /// Removes the records before this topic offset.
    Trim(TopicId, Offset),
    /// Removes the topic and its records.
    Delete(TopicId),
}

impl Rpc for ChangeTopicRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        check_topic_name(&self.name)
    }
}
