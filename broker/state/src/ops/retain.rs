//! `Retain` sets or asks how far back clients can read old versions of keys.

use sequor_protocol::{Refusal, Response, Retain, Retained};

use super::{Ask, Change, Decision, View};
use crate::machine::Machine;

impl Change for Retain {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let newest = state.kv.revision();
        if let Some(asked) = self.oldest.filter(|asked| *asked > newest) {
            return Err(Refusal::FutureRevision { asked, newest });
        }
        // Writes an entry even if nothing older is left. Each entry also compacts by age. So the oldest revision of the
        // draft is true only if the entry is written, and the answer must not name another one.
        Ok(Decision::Write(()))
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        if let Some(oldest) = self.oldest {
            state.kv.compact(oldest);
        }
        if let Some(history_ms) = self.history_ms {
            state.kv.retain(history_ms);
        }
        Response::Retained(retained(state))
    }
}

impl Ask for Retain {
    fn answer(&self, view: View<'_>) -> Result<Retained, Refusal> {
        Ok(retained(view.state))
    }
}

fn retained(state: &Machine) -> Retained {
    Retained { oldest: state.kv.oldest(), history_ms: state.kv.history_ms() }
}
