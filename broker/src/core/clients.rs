//! The broker keeps a name for each connected client. The state has the rules for that name.

use std::collections::BTreeMap;

use sequor_protocol::RequestId;
use sequor_state::cluster::access::Asker;

/// One stream of one client. The driver numbers the streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A client that is connected: see [`Core::meet`](crate::core::Core::meet).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(u64);

impl ClientId {
    /// Who may do everything.
    const ADMINISTRATOR: Self = Self(0);
}

/// Who asks, and where the answer goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The stream of the request.
    pub stream: StreamId,
    /// The number of the request on that stream.
    pub id: RequestId,
    /// The client.
    pub client: ClientId,
}

/// The clients that are connected to this broker, and the administrator.
#[derive(Debug)]
pub(super) struct Clients {
    askers: BTreeMap<ClientId, Asker>,
    last: u64,
    /// Who has left. It has no rule, so nothing is decided for it any more.
    nobody: Asker,
}

impl Default for Clients {
    fn default() -> Self {
        let askers = [(ClientId::ADMINISTRATOR, Asker::administrator())].into();
        Self { askers, last: 0, nobody: Asker::default() }
    }
}

impl Clients {
    /// Somebody has connected.
    pub(super) fn meet(&mut self, asker: Asker) -> ClientId {
        if asker == Asker::administrator() {
            return ClientId::ADMINISTRATOR;
        }
        self.last += 1;
        self.askers.insert(ClientId(self.last), asker);
        ClientId(self.last)
    }

    /// A client has left.
    pub(super) fn leave(&mut self, client: ClientId) {
        if client != ClientId::ADMINISTRATOR {
            self.askers.remove(&client);
        }
    }

    /// Everybody who is connected, and the administrator.
    pub(super) fn all(&self) -> impl Iterator<Item = &Asker> {
        self.askers.values()
    }

    /// Who a client is.
    pub(super) fn who(&self, client: ClientId) -> &Asker {
        self.askers.get(&client).unwrap_or(&self.nobody)
    }

    /// Who a client is, if it needs rules. `None` for the administrator.
    pub(super) fn asker(&self, client: ClientId) -> Option<&Asker> {
        (client != ClientId::ADMINISTRATOR).then(|| self.who(client))
    }
}
