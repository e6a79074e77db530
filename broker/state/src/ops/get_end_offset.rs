//! `GetEndRequest` returns the end offset of the log.

use sequor_protocol::{GetEndRequest, LogBounds, OffsetSpec, Rejection, Timeline};

use super::{ReadContext, ReadOp};
use crate::state_machine::StateMachine;

impl ReadOp for GetEndRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<LogBounds, Rejection> {
        if self.at != OffsetSpec::Now {
            // Past end offsets can only be read from the log. See `reads/`.
            return Err(Rejection::Unavailable);
        }
        Ok(view.state.log_end(view.timeline))
    }
}

impl StateMachine {
    /// Returns the current offset range and revision of the log, on the given timeline.
    pub fn log_end(&self, timeline: Timeline) -> LogBounds {
        LogBounds { first: self.first, end: self.end, revision: self.kv.revision(), timeline }
    }
}
