//! `ChangeTopicRequest` creates, alters, trims or deletes a topic.
//!
//! None of these changes the log. The bytes of removed records stay there until the brokers reclaim their segments.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    ChangeTopicRequest, InvalidRequestPart, Rejection, Response, TopicChange, TopicError,
    limits::{SUBTOPICS_MAX, check_limit},
};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::{
    state_machine::StateMachine,
    topics::{retention_change::RetentionChange, topic::Topic},
};

/// Creates, alters, trims or deletes a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeTopic {
    /// The name of the topic.
    pub name: String,
    /// The change.
    pub change: TopicChange,
}

impl WriteRequest for ChangeTopicRequest {
    type Op = ChangeTopic;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let name = &self.name;
        let topic = state.topics.get(&self.name);
        let with_id = |id| {
            topic.filter(|topic| topic.id() == id).ok_or_else(|| TopicError::Deleted.into_rejection(name))
        };
        let missing =
            self.change.subtopic_names(name).filter(|name| state.topics.get(name).is_none()).count();
        let is_needed = match self.change {
            TopicChange::CreateWithSubtopics(retention, ref suffixes) => match topic {
                None => true,
                Some(topic)
                    if topic.own_retention() == retention
                        && missing == 0
                        && topic.subtopic_count() as usize == suffixes.len() =>
                {
                    false
                }
                Some(_) => return Err(TopicError::Exists.into_rejection(name)),
            },
            TopicChange::AddSubtopics(id, _) => {
                check_limit(
                    InvalidRequestPart::Subtopics,
                    with_id(id)?.subtopic_count() as usize + missing,
                    SUBTOPICS_MAX,
                )?;
                missing > 0
            }
            TopicChange::Create(retention) => match topic {
                None => true,
                Some(topic) if topic.own_retention() == retention => false,
                Some(_) => return Err(TopicError::Exists.into_rejection(name)),
            },
            TopicChange::SetRetention(id, retention) => with_id(id)?.own_retention() != retention,
            TopicChange::ExtendRetention(id, retention) => {
                let current = with_id(id)?.own_retention();
                RetentionChange::of_topic(&state.topics, name, retention).check_not_shortening(name)?;
                current != retention
            }
            TopicChange::Trim(id, before) => {
                let topic = with_id(id)?;
                if before > topic.end_offset() {
                    return Err(state.out_of_range_rejection(Some(name), before));
                }
                before > topic.first_offset()
            }
            TopicChange::Delete(id) if with_id(id).is_err() => {
                return Ok(WriteEvaluation::AlreadyApplied(Response::ChangeTopic(None)));
            }
            TopicChange::Delete(_) => state.groups.check_topic_unused(name, state).map(|()| true)?,
        };

        Ok(if is_needed {
            WriteEvaluation::Write(())
        } else {
            WriteEvaluation::AlreadyApplied(topic_response(state, name))
        })
    }

    fn to_op(&self) -> ChangeTopic {
        ChangeTopic { name: self.name.clone(), change: self.change.clone() }
    }
}

impl WriteOp for ChangeTopic {
    type Assignment = ();

    const OPCODE: u16 = 0x0027;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        match (&self.change, state.topics.get(&self.name)) {
            (TopicChange::Create(_) | TopicChange::CreateWithSubtopics(..), topic) => topic.is_none(),
            (_, None) => false,
            (
                TopicChange::SetRetention(id, _)
                | TopicChange::ExtendRetention(id, _)
                | TopicChange::AddSubtopics(id, _)
                | TopicChange::Delete(id),
                Some(topic),
            ) => topic.id() == *id,
            (&TopicChange::Trim(id, before), Some(topic)) => {
                topic.id() == id && (topic.first_offset()..=topic.end_offset()).contains(&before)
            }
        }
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let names = state.topics.names_with_subtopics(&self.name);
        let mut oldest_extents = names.iter().filter_map(|name| state.topics.get(name)?.oldest_extent());
        if oldest_extents.any(|oldest| oldest.first_log_offset < state.window_start.offset) {
            // Only this topic may have kept the oldest segments.
            state.request_urgent_reclaim();
        }

        match self.change {
            TopicChange::Create(retention) | TopicChange::CreateWithSubtopics(retention, _) => {
                state.topics.create(&self.name, retention, state.entry_principal);
            }
            TopicChange::AddSubtopics(..) => {}
            TopicChange::SetRetention(_, retention) | TopicChange::ExtendRetention(_, retention) => {
                inject_bug!(RetentionChangeIgnored, return topic_response(state, &self.name));
                for name in &names {
                    state.topics.set_retention(name, retention);
                    state.topics.update(name, Topic::enforce_size_limit);
                }
            }
            TopicChange::Trim(_, before) => state.topics.update(&self.name, |topic| topic.trim(before)),
            TopicChange::Delete(_) => {
                names.iter().for_each(|name| state.topics.remove(name, state.entry_index));
            }
        }
        for name in self.change.subtopic_names(&self.name) {
            if let (Some(parent), None) = (state.topics.get(&self.name), state.topics.get(&name)) {
                state.topics.create(&name, parent.own_retention(), state.entry_principal);
            }
        }

        topic_response(state, &self.name)
    }
}

fn topic_response(state: &StateMachine, name: &str) -> Response {
    Response::ChangeTopic(state.topics.get(name).map(|topic| state.topics.describe(name, topic)))
}
