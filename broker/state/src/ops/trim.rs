//! `TrimRequest` deletes the records without a topic before a log offset, and moves the window there.
//!
//! The state machine does not know the log offset of each record. So the request only sets a target, and the leader
//! trims the unnamed topic up to it (`trim_topic.rs`). Retries of the deleted records are still deduplicated.

use sequor_protocol::{Offset, Rejection, Response, TrimRequest, TrimResponse};
use serde::{Deserialize, Serialize};

use super::{WindowStart, WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Raises the offset up to which the log is to be trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The first offset to keep.
    pub before: Offset,
    /// Whether the brokers free the disk space immediately.
    pub reclaim_now: bool,
}

impl StateMachine {
    /// Asks the brokers for new checkpoints if this entry may continue a trim, whose client waits for the space.
    pub(super) fn request_reclaim_if_trimming(&mut self) {
        if self.trim_progress() < self.trim_target {
            self.last_reclaim_index = self.entry_index;
        }
    }
}

impl WriteRequest for TrimRequest {
    type Op = Trim;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        if self.before > state.end_offset {
            return Err(state.out_of_range_rejection(None, self.before));
        }
        // With `reclaim_now`, log an entry even if nothing is trimmed, so that the brokers free what they can by now.
        Ok(if self.before > state.trim_target || self.reclaim_now {
            WriteEvaluation::Write(())
        } else {
            WriteEvaluation::AlreadyApplied(Response::Trim(TrimResponse { first: state.trim_progress() }))
        })
    }

    fn to_op(&self) -> Trim {
        Trim { before: self.before, reclaim_now: self.reclaim_now }
    }
}

impl WriteOp for Trim {
    type Assignment = ();

    const OPCODE: u16 = 0x0021;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        self.before <= state.end_offset
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.trim_target = state.trim_target.max(self.before);
        state.advance_window(WindowStart { index: state.entry_index + 1, offset: self.before });
        if self.reclaim_now {
            state.request_urgent_reclaim();
        } else {
            state.urgent_reclaim_deadline_ms = 0;
        }
        Response::Trim(TrimResponse { first: state.trim_progress() })
    }
}
