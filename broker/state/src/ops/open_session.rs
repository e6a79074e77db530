//! `OpenSession` begins a session.

use sequor_protocol::{OpenSession, ProducerId, Refusal, Response, Token};
use serde::{Deserialize, Serialize};

use super::{Change, Decision};
use crate::machine::Machine;

/// A new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begun {
    /// The id of the session.
    pub id: ProducerId,
}

impl Change for OpenSession {
    type Stamp = Begun;

    fn decide(&self, state: &Machine) -> Result<Decision<Begun>, Refusal> {
        let Some(id) = state.sessions.judge_open(self.instance, self.purpose)? else {
            return match self.chosen {
                Some(lease) if state.sessions.lives(lease) => Err(Refusal::LeaseExists { lease }),
                chosen => {
                    Ok(Decision::Write(Begun { id: chosen.unwrap_or(ProducerId(state.tokens.plus(1).0)) }))
                }
            };
        };
        let shown = state.producers.show_id(id);
        Ok(Decision::Known(Response::SessionOpened(shown.expect("a session has its producer"))))
    }

    fn apply(&self, Begun { id }: Begun, state: &mut Machine) -> Response {
        if self.chosen.is_none() {
            state.tokens = state.tokens.max(Token(id.0));
        }
        state.producers.absorb_session(id, self.instance, state.end);
        state.sessions.absorb_open(id, self, state.log_time_ms);
        let shown = state.producers.show_id(id);
        Response::SessionOpened(shown.expect("it was absorbed two lines above"))
    }
}
