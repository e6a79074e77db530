//! `ListRetentionRulesRequest` returns the retentions that topics inherit.

use sequor_protocol::{ListRetentionRulesRequest, Rejection, RetentionRule};

use super::{ReadContext, ReadOp};

impl ReadOp for ListRetentionRulesRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<Vec<RetentionRule>, Rejection> {
        Ok(view.state.topics.rules().iter().collect())
    }
}
