//! `KeepAlive` keeps sessions alive: their time to live starts again at the entry's log time.

use sequor_protocol::{Alive, KeepAlive, ProducerId, Refusal, Response};

use super::{Change, Decision};
use crate::machine::Machine;

/// How long each session lives from now on. 0 if it is over.
fn ttls_ms(asked: &KeepAlive, state: &Machine) -> Response {
    let ttl_ms = |session: &ProducerId| state.sessions.ttl_ms(*session).unwrap_or_default();
    Response::Alive(Alive { ttls_ms: asked.sessions.iter().map(ttl_ms).collect() })
}

impl Change for KeepAlive {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        Ok(match self.sessions.iter().any(|session| state.sessions.lives(*session)) {
            true => Decision::Write(()),
            false => Decision::Known(ttls_ms(self, state)),
        })
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        self.sessions.iter().for_each(|session| state.sessions.absorb_renewal(*session, state.log_time_ms));
        ttls_ms(self, state)
    }
}
