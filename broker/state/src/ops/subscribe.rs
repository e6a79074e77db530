//! `SubscribeRequest` checks that the start offset of a subscription is in the log, or in its topic.

use sequor_protocol::{LogBounds, Rejection, SubscribeRequest, TopicError};

use super::{ReadContext, ReadOp};

impl ReadOp for SubscribeRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<LogBounds, Rejection> {
        let topic = self.filter.topic.as_deref();
        let bounds = view.state.topic_or_log_bounds(topic, view.timeline);
        if let Some(name) = topic
            && self.topic_id.is_some_and(|id| bounds.topic_id != Some(id))
        {
            return Err(TopicError::Deleted.into_rejection(name));
        }
        if !(bounds.first..=bounds.end).contains(&self.from) {
            return Err(view.state.out_of_range_rejection(topic, self.from));
        }
        Ok(bounds)
    }
}
