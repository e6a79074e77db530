//! `ListProducersRequest` returns a page of the producer table.

use sequor_protocol::{ListProducersRequest, ProducerPage, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListProducersRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ProducerPage, Rejection> {
        Ok(view.state.producers.list(&self.from, self.limit))
    }
}
