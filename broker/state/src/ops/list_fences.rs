//! `ListFencesRequest` returns a page of the fences.

use sequor_protocol::{ListFencesRequest, ListFencesResponse, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListFencesRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListFencesResponse, Rejection> {
        Ok(view.state.fences.list(self.from.as_ref(), self.limit, &view.state.sessions))
    }
}
