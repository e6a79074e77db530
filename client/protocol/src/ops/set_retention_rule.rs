//! Setting the retention that topics inherit.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Rejection, StreamKind, TopicRetention, check_parent_topic_name};

/// Sets the retention of the topics with a name prefix, unless they have their own or that of a longer prefix. The
/// request is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRetentionRuleRequest {
    /// The prefix, without a `*`. The empty prefix is the cluster's default, and includes the records without a topic.
    pub prefix: String,
    /// The retention. [`TopicRetention::Inherited`] removes the rule, or resets the default to no limit.
    pub retention: TopicRetention,
    /// Whether the prefix may get a shorter retention than it has now. Otherwise such a request is rejected.
    pub may_shorten: bool,
}

impl Rpc for SetRetentionRuleRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        if self.prefix.is_empty() { Ok(()) } else { check_parent_topic_name(&self.prefix) }
    }
}
