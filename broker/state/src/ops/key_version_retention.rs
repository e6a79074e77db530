//! `RetainRequest` sets or reads the retention of old key versions.

use sequor_protocol::{Rejection, Response, RetainRequest, RetainResponse, Revision};
use serde::{Deserialize, Serialize};

use super::{ReadContext, ReadOp, WriteEvaluation, WriteOp, WriteRequest};
use crate::state_machine::StateMachine;

/// Compacts old key versions, or sets their retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retain {
    /// The oldest revision that stays readable.
    pub oldest: Option<Revision>,
    /// The retention of old versions, in milliseconds of log time.
    pub history_ms: Option<u64>,
    /// The size limit of old versions, in bytes.
    pub history_bytes: Option<u64>,
}

impl WriteRequest for RetainRequest {
    type Op = Retain;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let newest = state.kv.revision();
        if let Some(requested) = self.oldest.filter(|requested| *requested > newest) {
            return Err(Rejection::FutureRevision { requested, newest });
        }
        // Write an entry even if there is nothing to compact. The oldest revision in the response already includes the
        // time-based compaction that this entry triggers, so it is correct only if the entry is logged.
        Ok(WriteEvaluation::Write(()))
    }

    fn to_op(&self) -> Retain {
        Retain { oldest: self.oldest, history_ms: self.history_ms, history_bytes: self.history_bytes }
    }
}

impl WriteOp for Retain {
    type Assignment = ();

    const OPCODE: u16 = 0x001d;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        self.oldest.is_none_or(|oldest| oldest <= state.kv.revision())
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        if let Some(oldest) = self.oldest {
            state.kv.compact(oldest);
        }
        if let Some(history_ms) = self.history_ms {
            state.kv.set_history_retention_ms(history_ms);
        }
        if let Some(history_bytes) = self.history_bytes {
            state.kv.set_history_bytes_max(history_bytes);
        }
        Response::Retain(retention_response(state))
    }
}

impl ReadOp for RetainRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<RetainResponse, Rejection> {
        Ok(retention_response(view.state))
    }
}

fn retention_response(state: &StateMachine) -> RetainResponse {
    RetainResponse {
        oldest: state.kv.oldest_revision(),
        history_ms: state.kv.history_retention_ms(),
        history_bytes: state.kv.history_bytes_max(),
    }
}
