//! `TrimRequest` deletes the records before an offset. Clients send it, and so does the leader if a retention limit is
//! configured (`retention.rs`).
//!
//! A trim only advances the first offset. The state machine keeps the sequence numbers of the producers, so retries are
//! still deduplicated. `retention.rs` reclaims the disk space.

use sequor_protocol::{Rejection, Response, TrimRequest, TrimResponse};

use super::{WriteEvaluation, WriteOp};
use crate::state_machine::StateMachine;

impl WriteOp for TrimRequest {
    type Assignment = ();

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let (requested, first, end) = (self.before, state.first, state.end);
        if requested > end {
            return Err(Rejection::OffsetOutOfRange { requested, first, end });
        }
        // With `reclaim_now`, log an entry even if nothing is trimmed. A broker deletes segments only once two
        // checkpoints cover them, and it needs a new entry for each checkpoint. A client can repeat the request until
        // all brokers have both.
        Ok(match requested > first || self.reclaim_now {
            true => WriteEvaluation::Write(()),
            false => WriteEvaluation::AlreadyApplied(Response::Trim(TrimResponse { first })),
        })
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        if self.before > state.first {
            (state.first, state.last_reclaim_index) = (self.before, state.index);
        }
        state.is_reclaim_urgent = self.reclaim_now;
        Response::Trim(TrimResponse { first: state.first })
    }
}
