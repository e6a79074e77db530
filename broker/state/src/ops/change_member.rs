//! `ChangeMember` changes the part of one broker in the cluster. `members.rs` says which changes there are, and
//! `membership.rs` when the leader allows one.

use sequor_protocol::{ChangeMember, Refusal, Response};

use super::{Change, Decision};
use crate::machine::Machine;

impl Change for ChangeMember {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let after = state.members.after(self)?;
        Ok(after.map_or(Decision::Known(Response::MemberChanged(())), |_| Decision::Write(())))
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        if let Ok(Some(after)) = state.members.after(self) {
            state.set_members(after);
        }
        Response::MemberChanged(())
    }
}
