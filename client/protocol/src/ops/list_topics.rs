//! Listing and looking up topics.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, Rejection, StreamKind, TopicErasure, TopicId, TopicInfo,
    limits::{TOPIC_NAME_BYTES_MAX, check_limit},
};

/// Requests a page of the topics, ordered by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListTopicsRequest {
    /// The first name to list, in byte order, or empty to start at the beginning.
    pub from: String,
    /// Maximum number of topics. With a limit of 1, the response has only the topic named `from`, if it exists.
    pub limit: u32,
}

impl ListTopicsRequest {
    /// Requests the topic with this id. It is written as `#ID`, which is no valid name.
    #[must_use]
    pub fn for_id(id: TopicId) -> Self {
        Self { from: format!("#{}", id.0), limit: 1 }
    }

    /// Returns the id of the requested topic, if this is a lookup by id.
    #[must_use]
    pub fn wanted_id(&self) -> Option<TopicId> {
        self.from.strip_prefix('#').filter(|_| self.limit == 1)?.parse().ok().map(TopicId)
    }
}

impl Rpc for ListTopicsRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        check_limit(InvalidRequestPart::Topic, self.from.len(), TOPIC_NAME_BYTES_MAX)
    }
}

/// A page of the topics, ordered by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListTopicsResponse {
    /// The topics.
    pub topics: Vec<TopicInfo>,
    /// The first name of the next page, or `None` if this is the last page.
    pub next: Option<String>,
    /// If the page has exactly one topic: when its removed records leave the disk of the responding broker.
    pub erasure: Option<TopicErasure>,
}
