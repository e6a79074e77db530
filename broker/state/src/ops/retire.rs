//! `Retire` closes a name for ever, or removes it from the table.
//!
//! A name that was removed is free. What somebody still sends under its old id is refused for ever, as for a session
//! that has ended: the id is not above the token counter, and not in the table.
//!
//! Readers find records by the name that their producer has now. So a name stays while a consumer group needs it.

use sequor_protocol::{Epoch, Refusal, Response, Retire, Retired, Sequence};

use super::{Change, Decision};
use crate::machine::Machine;

impl Change for Retire {
    type Stamp = ();

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        if state.sessions.lives(self.producer) {
            // It has no name, and its end may have to delete keys. `Revoke` does that.
            return Err(Refusal::UnknownProducer);
        }
        match state.producer(self.producer).and_then(|producer| producer.judge_retire(self.epoch)) {
            Ok(Some(retired)) if !self.forget => Ok(Decision::Known(Response::Retired(retired))),
            Err(Refusal::SessionExpired) if self.forget => {
                Ok(Decision::Known(Response::Retired(Retired { next: Sequence(0) })))
            }
            Ok(_) if self.forget => {
                if let Some(name) = state.producers.name(self.producer) {
                    let reach = state.producer(self.producer)?.reach().unwrap_or(state.end);
                    state.groups.check_processed(name, reach, &state.kv, state.first..state.end)?;
                }
                Ok(Decision::Write(()))
            }
            judged => judged.map(|_| Decision::Write(())),
        }
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        let retired = state.producers.absorb_retire(self.producer);
        if self.forget {
            state.producers.absorb_forgetting(self.producer);
        }
        Response::Retired(retired)
    }
}
