//! `ListGuards` asks for a page of the guards.

use sequor_protocol::{Guards, ListGuards, Refusal};

use super::{Ask, View};

impl Ask for ListGuards {
    fn answer(&self, view: View<'_>) -> Result<Guards, Refusal> {
        Ok(view.state.guards.list(self.from.as_ref(), self.limit, &view.state.sessions))
    }
}
