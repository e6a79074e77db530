//! `TrimRequest` deletes the records before an offset. Clients send it, and so does the leader if a retention limit is
//! configured (`retention.rs`).
//!
//! A trim only advances the first offset. The state machine keeps the sequence numbers of the producers, so retries are
//! still deduplicated. `retention.rs` reclaims the disk space.
//!
//! A topic with the log's retention loses its records at the same time. So the request only sets a target, and the
//! first offset follows it as the leader trims those topics (`trim_topic.rs`).

use sequor_protocol::{Offset, Rejection, Response, TrimRequest, TrimResponse};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Raises the offset up to which the log is to be trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The first offset to keep.
    pub before: Offset,
    /// Whether the brokers free the disk space immediately.
    pub reclaim_now: bool,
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
            WriteEvaluation::AlreadyApplied(Response::Trim(TrimResponse { first: state.first_offset }))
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
        state.advance_first_offset();
        if self.reclaim_now {
            state.request_urgent_reclaim();
        } else {
            state.urgent_reclaim_deadline_ms = 0;
        }
        Response::Trim(TrimResponse { first: state.first_offset })
    }
}
