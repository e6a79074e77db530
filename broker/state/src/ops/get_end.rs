//! `GetEnd` asks where the log ends.

use sequor_protocol::{End, GetEnd, Lineage, Moment, Refusal};

use super::{Ask, View};
use crate::machine::Machine;

impl Ask for GetEnd {
    fn answer(&self, view: View<'_>) -> Result<End, Refusal> {
        if self.at != Moment::Now {
            // Only the log knows that: see `reads/`.
            return Err(Refusal::Unavailable);
        }
        Ok(view.state.end_in(view.lineage))
    }
}

impl Machine {
    /// Where the log ends now, in this history.
    pub fn end_in(&self, lineage: Lineage) -> End {
        End { first: self.first, end: self.end, revision: self.kv.revision(), lineage }
    }
}
