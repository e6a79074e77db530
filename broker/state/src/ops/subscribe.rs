//! `SubscribeRequest` checks that the start offset of a subscription is in the log, or in its topic.

use sequor_protocol::{LogBounds, Offset, RecordFilter, Rejection, SubscribeRequest, TopicError};

use super::{ReadContext, ReadOp};
use crate::state_machine::StateMachine;

impl ReadOp for SubscribeRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<LogBounds, Rejection> {
        let topic = self.filter.topic.as_deref();
        let bounds = view.state.topic_or_log_bounds(topic, view.timeline);
        if let Some(name) = topic
            && self.topic_id.is_some_and(|id| bounds.topic_id != Some(id))
        {
            return Err(TopicError::Deleted.into_rejection(name));
        }
        view.state.check_no_subtopic_is_missed(&self.filter)?;

        // Other readers fail only if a removed record concerns them.
        let first = if topic.is_some() || self.filter.is_gapless() { bounds.first } else { Offset(0) };
        if !(first..=bounds.end).contains(&self.from) {
            return Err(view.state.out_of_range_rejection(topic, self.from));
        }
        Ok(bounds)
    }
}

impl StateMachine {
    /// Checks that a reader does not take a topic with subtopics for the whole.
    ///
    /// # Errors
    /// Fails with [`TopicError::HasSubtopics`] unless the filter omits them explicitly.
    pub fn check_no_subtopic_is_missed(&self, filter: &RecordFilter) -> Result<(), Rejection> {
        match filter.topic.as_deref().filter(|_| !filter.omits_subtopics) {
            Some(name) if self.topics.get(name).is_some_and(|topic| topic.subtopic_count() > 0) => {
                Err(TopicError::HasSubtopics.into_rejection(name))
            }
            _ => Ok(()),
        }
    }
}
