//! `GetEndRequest` returns the end offset of the log or of a topic.

use std::ops::Range;

use sequor_protocol::{GetEndRequest, LogBounds, OffsetSpec, Rejection, Timeline};

use super::{ReadContext, ReadOp};
use crate::{state_machine::StateMachine, topics::topic::Topic};

impl ReadOp for GetEndRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<LogBounds, Rejection> {
        if self.at != OffsetSpec::Now {
            // Past end offsets can only be read from the log. See `reads/`.
            return Err(Rejection::Unavailable);
        }
        Ok(view.state.topic_or_log_bounds(self.topic.as_deref(), view.timeline))
    }
}

impl StateMachine {
    /// Returns the current offset range and revision of the log, on the given timeline.
    pub fn log_bounds(&self, timeline: Timeline) -> LogBounds {
        self.topic_or_log_bounds(None, timeline)
    }

    /// Returns the current offset range of a topic, or of the log, and the revision, on the given timeline.
    pub fn topic_or_log_bounds(&self, topic: Option<&str>, timeline: Timeline) -> LogBounds {
        let Range { start: first, end } = self.readable_offsets(topic);
        let topic_id = topic.and_then(|name| self.topics.get(name)).map(Topic::id);
        LogBounds {
            first,
            end,
            revision: self.kv.revision(),
            timeline,
            topic_id,
            last_removal: self.topics.removals().upper_bound().id,
        }
    }
}
