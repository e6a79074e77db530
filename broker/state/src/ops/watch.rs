//! `WatchQuery` starts a watch on keys. The state machine never rejects it.

use sequor_protocol::{Rejection, WatchQuery, WatchResponse};

use super::{ReadContext, ReadOp};

impl ReadOp for WatchQuery {
    fn execute(&self, view: ReadContext<'_>) -> Result<WatchResponse, Rejection> {
        let kv = &view.state.kv;
        Ok(WatchResponse { revision: kv.revision(), oldest: kv.oldest_revision_of_range(&self.keys) })
    }
}
