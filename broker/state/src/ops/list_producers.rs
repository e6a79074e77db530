//! `ListProducersRequest` returns a page of the producer table.

use sequor_protocol::{ListProducersRequest, ProducerPage, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListProducersRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ProducerPage, Rejection> {
        let mut page = view.state.producers.list(&self.from, self.limit);
        // A lookup needs fewer permissions than a list, so it must not reveal other producers.
        if let Some(name) = self.wanted_name() {
            page.producers.retain(|producer| producer.name == name);
            page.next = None;
        }
        Ok(page)
    }
}
