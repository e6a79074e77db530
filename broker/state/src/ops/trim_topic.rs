//! `TrimTopic` applies a topic's retention. No client sends it. The leader proposes it when records have exceeded the
//! topic's age limit, or when the log is to be trimmed and the topic has the log's retention.
//!
//! The state machine does not know the log offset of each record. The leader reads from the log where the topic must
//! start, and logs the result.

use sequor_protocol::{Offset, Rejection, Response};
use sequor_wal::Index;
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
    /// The log offset of that record and the first entry that the rest of its extent needs, if the leader has read it.
    pub first_record_location: Option<(Offset, Index)>,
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
        state.topics.update(&self.name, |topic| {
            topic.trim(self.new_first_offset);
            if let Some((log_offset, index)) = self.first_record_location {
                topic.set_first_record_location(log_offset, index);
            }
        });
        state.advance_first_offset();
        state.last_record_expiry_index = state.entry_index;

        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
