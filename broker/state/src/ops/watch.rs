//! `Watch` asks to follow keys. It is always allowed.

use sequor_protocol::{Refusal, Watch, Watching};

use super::{Ask, View};

impl Ask for Watch {
    fn answer(&self, view: View<'_>) -> Result<Watching, Refusal> {
        let kv = &view.state.kv;
        Ok(Watching { revision: kv.revision(), oldest: kv.oldest() })
    }
}
