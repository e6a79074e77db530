//! `Open` takes a producer's name.

use sequor_protocol::{Epoch, Limited, Open, ProducerId, Refusal, Response, Token};

use super::{Change, Decision};
use crate::append::producers::{Granted, OpenVerdict};
use crate::machine::Machine;

impl Change for Open {
    type Stamp = Granted;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.expected_epoch)
    }

    fn decide(&self, state: &Machine) -> Result<Decision<Granted>, Refusal> {
        let limit = state.genesis.settings().producers_max;
        let granted = match state.producers.judge_open(&self.name, self.instance, self.expected_epoch)? {
            OpenVerdict::Held(producer) => return Ok(Decision::Known(Response::Opened(producer))),
            OpenVerdict::Create if state.producers.len() as u64 >= limit => {
                return Err(Refusal::TooMany { of: Limited::Names, limit });
            }
            OpenVerdict::Create => Granted { id: ProducerId(state.tokens.plus(1).0), epoch: Epoch(1) },
            OpenVerdict::Raise(id, epoch) => Granted { id, epoch },
        };
        Ok(Decision::Write(granted))
    }

    fn apply(&self, granted: Granted, state: &mut Machine) -> Response {
        state.tokens = state.tokens.max(Token(granted.id.0));
        state.producers.absorb_open(&self.name, self.instance, granted, state.end);
        let shown = state.producers.show(&self.name);
        Response::Opened(shown.expect("the name was absorbed a line above"))
    }
}
