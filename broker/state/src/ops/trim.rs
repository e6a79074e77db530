//! `TrimRequest` deletes the records before an offset. Clients send it, and so does the leader if a retention limit is
//! configured (`retention.rs`).
//!
//! A trim only advances the first offset. The state machine keeps the sequence numbers of the producers, so retries are
//! still deduplicated. `retention.rs` reclaims the disk space.
//!
//! A topic with the log's retention loses its records at the same time. So the request only sets a target, and the
//! first offset follows it as the leader trims those topics (`trim_topic.rs`).

use sequor_protocol::{Rejection, Response, TrimRequest, TrimResponse};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

impl WriteOp for TrimRequest {
    type Assignment = ();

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
