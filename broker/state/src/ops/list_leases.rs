//! `ListLeasesRequest` returns a page of the live sessions, each with a page of its keys.

use sequor_protocol::{LeaseInfo, ListLeasesRequest, ListLeasesResponse, Rejection, encoding::encoded_size};

use super::{ReadContext, ReadOp};
use crate::pagination::take_page;

impl ReadOp for ListLeasesRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListLeasesResponse, Rejection> {
        // A lookup needs fewer permissions than a list, so it must not reveal other sessions.
        let sessions = view.state.sessions.iter_from(self.from);
        let sessions =
            sessions.take_while(|(id, _)| self.wanted_session().is_none_or(|wanted| *id == wanted));
        let leases = sessions.map(|(id, session)| {
            let keys = view.state.kv.lease_keys(id, &self.keys_from);
            // A request for zero keys must not reveal the first key through the page cursor.
            let keys = keys.take_while(|_| self.keys > 0);
            let (keys, next) = take_page(keys, self.keys, encoded_size);
            let ttl_ms = session.ttl_ms;
            let left_ms = session.remaining_ms(view.log_time_ms);
            LeaseInfo { session: id, ttl_ms, remaining_ms: left_ms, purpose: session.purpose, keys, next }
        });
        let (leases, next) = take_page(leases, self.limit, encoded_size);
        Ok(ListLeasesResponse { leases, next: next.map(|next| next.session) })
    }
}
