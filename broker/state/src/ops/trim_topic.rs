//! `TrimTopic` applies a topic's retention. No client sends it. The leader proposes it when records have exceeded the
//! topic's age limit, or when the log is to be trimmed and the topic has the log's retention.
//!
//! The state machine does not know the log offset of each record. The leader reads from the log where the topic must
//! start, and logs the result.

use sequor_protocol::{Offset, Rejection, Response};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

/// Removes the oldest records of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimTopic {
    /// The name of the topic.
    pub name: String,
    /// The topic offset of the first record to keep.
    pub new_first_offset: Offset,
    /// The log offset of that record and the entry that holds it, if the leader has read it.
    pub first_record_location: Option<(Offset, Index)>,
}

impl TrimTopic {
    /// The opcode in the log.
    pub(super) const OPCODE: u16 = 0x4005;
}

impl WriteOp for TrimTopic {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        match state.topics.get(&self.name) {
            Some(topic) if (topic.first_offset()..=topic.end_offset()).contains(&self.new_first_offset) => {
                Ok(WriteEvaluation::Write(()))
            }
            _ => Err(Rejection::Unavailable),
        }
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.topics.update(&self.name, |topic| {
            topic.trim(self.new_first_offset);
            if let Some((log_offset, index)) = self.first_record_location {
                topic.set_first_record_location(log_offset, index);
            }
        });
        state.advance_first_offset();
        state.last_topic_expiry_index = state.entry_index;

        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
