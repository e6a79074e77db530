//! `ListFencesRequest` returns a page of the fences.

use sequor_protocol::{ListFencesRequest, ListFencesResponse, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListFencesRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListFencesResponse, Rejection> {
        let mut page = view.state.fences.list(self.from.as_ref(), self.limit, &view.state.sessions);
        // A lookup needs fewer permissions than a list, so it must not reveal other fences.
        if let Some(scope) = self.wanted_scope() {
            page.fences.retain(|fence| fence.scope == *scope);
            page.next = None;
        }
        Ok(page)
    }
}
