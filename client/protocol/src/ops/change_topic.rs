//! Creating, altering, trimming and deleting a topic.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, Offset, Rejection, SUBTOPIC_SEPARATOR, StreamKind, TopicId, TopicRetention,
    UNNAMED_TOPIC, check_parent_topic_name, check_topic_name,
    limits::{SUBTOPICS_MAX, check_limit},
};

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopicChange {
    /// Creates the topic, unless it exists with this retention.
    Create(TopicRetention),
    /// Replaces the retention, also that of the subtopics. The empty name selects the records without a topic.
    SetRetention(TopicId, TopicRetention),
    /// Removes the records before this topic offset.
    Trim(TopicId, Offset),
    /// Removes the topic, its subtopics and their records.
    Delete(TopicId),
    /// Creates the topic and the subtopics with these suffixes, unless it exists with this retention and exactly them.
    CreateWithSubtopics(TopicRetention, BTreeSet<String>),
    /// Creates those of the subtopics with these suffixes that do not exist.
    AddSubtopics(TopicId, BTreeSet<String>),
    /// Like [`TopicChange::SetRetention`], but is rejected if it would shorten the retention that applies.
    ExtendRetention(TopicId, TopicRetention),
}

impl TopicChange {
    /// Returns the names of the subtopics that the topic `parent` must have afterwards.
    pub fn subtopic_names(&self, parent: &str) -> impl Iterator<Item = String> {
        let suffixes = match self {
            Self::CreateWithSubtopics(_, suffixes) | Self::AddSubtopics(_, suffixes) => Some(suffixes),
            _ => None,
        };
        suffixes.into_iter().flatten().map(move |suffix| format!("{parent}{SUBTOPIC_SEPARATOR}{suffix}"))
    }
}

impl Rpc for ChangeTopicRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        match self.change {
            TopicChange::Trim(..) => return check_topic_name(&self.name),
            TopicChange::SetRetention(..) | TopicChange::ExtendRetention(..)
                if self.name == UNNAMED_TOPIC => {}
            _ => check_parent_topic_name(&self.name)?,
        }
        self.change.subtopic_names(&self.name).zip(1..).try_for_each(|(name, count)| {
            check_limit(InvalidRequestPart::Subtopics, count, SUBTOPICS_MAX)?;
            check_topic_name(&name)
        })
    }
}
