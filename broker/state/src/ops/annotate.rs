//! `Annotate` keeps a note with a producer's name.

use sequor_protocol::{Annotate, Refusal, Response};

use super::{Change, Decision};
use crate::machine::Machine;

impl Change for Annotate {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let producer = state.producer(self.producer)?;
        Ok(match *producer.note == *self.note {
            true => Decision::Known(Response::Annotated(())),
            false => Decision::Write(()),
        })
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        state.producers.change(self.producer, |producer| producer.absorb_note(&self.note));
        Response::Annotated(())
    }
}
