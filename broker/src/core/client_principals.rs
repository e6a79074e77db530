//! Maps each connected client to its principal. The state machine stores the principals' ACLs.

use std::collections::BTreeMap;

use sequor_protocol::RequestId;
use sequor_state::cluster::authorization::Principal;

/// Identifies one stream of one client. Assigned by the driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Identifies a connected client: see [`BrokerCore::register_client`](crate::core::BrokerCore::register_client).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    number: u64,
    /// False for a connection of the administrator.
    is_subject_to_acl: bool,
}

impl ClientId {
    /// The entry that all connections of the administrator have in the registry.
    const ADMINISTRATOR: Self = Self { number: 0, is_subject_to_acl: false };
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
        self.last_id += 1;
        let client =
            ClientId { number: self.last_id, is_subject_to_acl: principal != Principal::administrator() };
        if client.is_subject_to_acl {
            self.principals.insert(client, principal);
        }
        client
    }

    /// Unregisters a client that has disconnected.
    pub(super) fn unregister(&mut self, client: ClientId) {
        if client.is_subject_to_acl {
            self.principals.remove(&client);
        }
    }

    /// Returns the principals of all connected clients, and the administrator.
    pub(super) fn all_principals(&self) -> impl Iterator<Item = &Principal> {
        self.principals.values()
    }

    /// Returns a client's principal.
    pub(super) fn principal(&self, client: ClientId) -> &Principal {
        let entry = if client.is_subject_to_acl { client } else { ClientId::ADMINISTRATOR };
        self.principals.get(&entry).unwrap_or(&self.fallback_principal)
    }

    /// Returns a client's principal if ACLs apply to it, or `None` for the administrator.
    pub(super) fn non_admin_principal(&self, client: ClientId) -> Option<&Principal> {
        client.is_subject_to_acl.then(|| self.principal(client))
    }
}
