//! Maps each connected client to its principal. The state machine stores the principals' ACLs.

use std::collections::BTreeMap;

use sequor_protocol::RequestId;
use sequor_state::cluster::authorization::Principal;

/// Identifies one stream of one client. Assigned by the driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Identifies a connected client: see [`BrokerCore::register_client`](crate::core::BrokerCore::register_client).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(u64);

impl ClientId {
    /// The administrator, to whom no ACL applies.
    const ADMINISTRATOR: Self = Self(0);
}

/// Identifies the sender of a request, and the destination of its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestOrigin {
    /// The stream of the request.
    pub stream: StreamId,
    /// The ID of the request within its stream.
    pub id: RequestId,
    /// The client that sent the request.
    pub client: ClientId,
}

/// The principals of the connected clients, and the administrator.
#[derive(Debug)]
pub(super) struct ClientRegistry {
    principals: BTreeMap<ClientId, Principal>,
    last_id: u64,
    /// The principal used for clients that have disconnected. It has no ACL, so all their requests are rejected.
    fallback_principal: Principal,
}

impl Default for ClientRegistry {
    fn default() -> Self {
        let askers = [(ClientId::ADMINISTRATOR, Principal::administrator())].into();
        Self { principals: askers, last_id: 0, fallback_principal: Principal::default() }
    }
}

impl ClientRegistry {
    /// Registers a newly connected client.
    pub(super) fn register(&mut self, principal: Principal) -> ClientId {
        if principal == Principal::administrator() {
            return ClientId::ADMINISTRATOR;
        }
        self.last_id += 1;
        self.principals.insert(ClientId(self.last_id), principal);
        ClientId(self.last_id)
    }

    /// Unregisters a client that has disconnected.
    pub(super) fn unregister(&mut self, client: ClientId) {
        if client != ClientId::ADMINISTRATOR {
            self.principals.remove(&client);
        }
    }

    /// Returns the principals of all connected clients, and the administrator.
    pub(super) fn all_principals(&self) -> impl Iterator<Item = &Principal> {
        self.principals.values()
    }

    /// Returns a client's principal.
    pub(super) fn principal(&self, client: ClientId) -> &Principal {
        self.principals.get(&client).unwrap_or(&self.fallback_principal)
    }

    /// Returns a client's principal if ACLs apply to it, or `None` for the administrator.
    pub(super) fn non_admin_principal(&self, client: ClientId) -> Option<&Principal> {
        (client != ClientId::ADMINISTRATOR).then(|| self.principal(client))
    }
}
