//! `Trim` forgets the records before an offset. Clients send it, and so does the leader, if it is told to keep only
//! the newest records (`retention.rs`).
//!
//! Only the first offset changes here. The state still knows which numbers the producers of the records have used, so a
//! repetition is still noticed. `retention.rs` gives back the disk space.

use sequor_protocol::{Refusal, Response, Trim, Trimmed};

use super::{Change, Decision};
use crate::machine::Machine;

impl Change for Trim {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let (asked, first, end) = (self.before, state.first, state.end);
        if asked > end {
            return Err(Refusal::OffsetOutOfRange { asked, first, end });
        }
        // An entry more lets each broker write one checkpoint more. So a client can ask again until all have both.
        Ok(match asked > first || self.at_once {
            true => Decision::Write(()),
            false => Decision::Known(Response::Trimmed(Trimmed { first })),
        })
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        if self.before > state.first {
            (state.first, state.freed_at) = (self.before, state.index);
        }
        state.is_space_wanted = self.at_once;
        Response::Trimmed(Trimmed { first: state.first })
    }
}
