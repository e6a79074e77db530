//! `SubscribeRequest` checks that the start offset of a subscription is in the log.

use sequor_protocol::{LogBounds, Rejection, SubscribeRequest};

use super::{ReadContext, ReadOp};

impl ReadOp for SubscribeRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<LogBounds, Rejection> {
        let response @ LogBounds { first, end, .. } = view.state.log_end(view.timeline);
        if !(first..=end).contains(&self.from) {
            return Err(Rejection::OffsetOutOfRange { requested: self.from, first, end });
        }
        Ok(response)
    }
}
