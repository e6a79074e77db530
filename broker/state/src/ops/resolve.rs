//! `Resolve` asks what became of one sequence number. It can also seal: then the producer gives up all open numbers
//! up to that one.

use sequor_protocol::{Epoch, Refusal, Resolve, Resolved, Response, Sequence};
use serde::{Deserialize, Serialize};

use super::{Ask, Change, Decision, View};
use crate::machine::Machine;

/// Where a seal begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct From {
    /// The first number that is given up. It was the next one to be written.
    pub first: Sequence,
}

impl Change for Resolve {
    type Stamp = From;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch)
    }

    fn decide(&self, state: &Machine) -> Result<Decision<From>, Refusal> {
        Ok(match state.producer(self.producer)?.judge_seal(self.epoch, self.sequence)? {
            Ok(first) => Decision::Write(From { first }),
            Err(known) => Decision::Known(Response::Resolved(known)),
        })
    }

    fn apply(&self, From { first }: From, state: &mut Machine) -> Response {
        state.producers.absorb_seal(self.producer, first, self.sequence.plus(1));
        Response::Resolved(Resolved::Sealed)
    }
}

impl Ask for Resolve {
    fn answer(&self, view: View<'_>) -> Result<Resolved, Refusal> {
        view.state.resolve(self.producer, self.sequence)
    }
}
