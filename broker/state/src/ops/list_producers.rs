//! `ListProducers` asks for a page of the table of producers.

use sequor_protocol::{ListProducers, Producers, Refusal};

use super::{Ask, View};

impl Ask for ListProducers {
    fn answer(&self, view: View<'_>) -> Result<Producers, Refusal> {
        Ok(view.state.producers.list(&self.from, self.limit))
    }
}
