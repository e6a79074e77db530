//! `RaiseLevel` raises the feature level of the cluster, once every broker knows a higher one than the cluster uses.
//! No client sends it: the leader proposes it by itself.

use sequor_protocol::{Refusal, Response};
use serde::{Deserialize, Serialize};

use super::{Change, Decision};
use crate::machine::Machine;

/// See the file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseLevel {
    /// The new level.
    pub level: u16,
}

impl RaiseLevel {
    /// Its number in the log.
    pub(super) const NUMBER: u16 = 0x4001;
}

impl Change for RaiseLevel {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        if self.level > state.level { Ok(Decision::Write(())) } else { Err(Refusal::Unavailable) }
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        state.level = self.level;
        Response::Refused(Refusal::Unavailable)
    }
}
