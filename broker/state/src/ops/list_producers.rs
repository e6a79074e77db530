//! `ListProducersRequest` returns a page of the producer table.

use sequor_protocol::{ListProducersRequest, ListProducersResponse, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListProducersRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListProducersResponse, Rejection> {
        Ok(view.state.producers.list(&self.from, self.limit))
    }
}
