//! `ListLeases` asks for a page of the sessions that are alive, each with a page of its keys.

use sequor_protocol::encoding::size_of;
use sequor_protocol::{Lease, Leases, ListLeases, Refusal};

use super::{Ask, View};
use crate::page::page;

impl Ask for ListLeases {
    fn answer(&self, view: View<'_>) -> Result<Leases, Refusal> {
        let leases = view.state.sessions.from(self.from).map(|(id, session)| {
            let keys = view.state.kv.attached_to(id, &self.keys_from);
            // Who wants no keys does not learn the first one either.
            let keys = keys.take_while(|_| self.keys > 0);
            let (keys, next) = page(keys, self.keys, size_of);
            let (ttl_ms, left_ms) = (session.ttl_ms, session.left_ms(view.log_time_ms));
            Lease { session: id, ttl_ms, left_ms, purpose: session.purpose, keys, next }
        });
        let (leases, next) = page(leases, self.limit, size_of);
        Ok(Leases { leases, next: next.map(|next| next.session) })
    }
}
