//! `TrimTopic` applies a topic's retention, or a trim of the records without a topic. No client sends it.

use sequor_protocol::{Offset, Rejection, Response};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::state_machine::StateMachine;

/// Removes the oldest records of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimTopic {
    /// The name of the topic.
    pub name: String,
    /// The topic offset of the first record to keep.
    pub new_first_offset: Offset,
}

impl WriteOp for TrimTopic {
    type Assignment = ();

    const OPCODE: u16 = 0x4005;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        let topic = state.topics.get(&self.name);
        topic
            .is_some_and(|topic| (topic.first_offset()..=topic.end_offset()).contains(&self.new_first_offset))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.request_reclaim_if_trimming();
        state.topics.update(&self.name, |topic| topic.trim(self.new_first_offset));
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
