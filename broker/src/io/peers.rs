//! The connections from and to all peers. They follow the members of the cluster:
//!
//! | who | link to it | connections from it |
//! |---|---|---|
//! | a member | to its address in the state | let in |
//! | was removed | ended, with the word that it was removed | the same |
//! | not known yet | to where it called from | let in |
//!
//! A new broker begins with the first members of the cluster, and may know none of the present ones. So the leader
//! calls it, and it answers there.

use std::{cell::RefCell, collections::BTreeMap, net::SocketAddr, rc::Rc, sync::Arc};

use quinn::Connection;
use sequor_client::protocol::BrokerId;
use sequor_state::cluster::members::Members;

use super::{broker::Broker, close::Close, peer_link::PeerLink};
use crate::core::PeerMessage;

/// What a broker is told that was removed.
const DISMISSAL: &str = "this broker was removed from the cluster";

/// See the file's header.
#[derive(Debug, Default)]
pub(super) struct Peers {
    links: RefCell<BTreeMap<BrokerId, Rc<PeerLink>>>,
    inbound: RefCell<BTreeMap<BrokerId, Connection>>,
    /// The members that the links follow.
    members: RefCell<Option<Arc<Members>>>,
}

impl Peers {
    /// Whether there is no peer.
    pub(super) fn is_empty(&self) -> bool {
        self.links.borrow().is_empty()
    }

    /// The peers, each with whether there is a connection to it.
    pub(super) fn connected_to(&self) -> Vec<(BrokerId, bool)> {
        self.links.borrow().iter().map(|(peer, link)| (*peer, link.is_up())).collect()
    }

    /// Whether one of them calls from there.
    pub(super) fn are_at(&self, place: SocketAddr) -> bool {
        self.links.borrow().values().any(|link| link.is_at(place))
    }

    /// Queues a message for a peer. `false` if it was dropped.
    pub(super) fn send(&self, peer: BrokerId, message: &PeerMessage) -> bool {
        self.links.borrow().get(&peer).is_some_and(|link| link.send(message))
    }

    /// Changes the links if the members have changed.
    pub(super) fn follow(&self, broker: &Rc<Broker>, members: Arc<Members>) {
        if self.members.borrow().as_ref().is_some_and(|known| Arc::ptr_eq(known, &members)) {
            return;
        }
        let own = broker.id();
        for peer in members.iter().map(|seated| &seated.member).filter(|member| member.id != own) {
            let known = self.links.borrow().get(&peer.id).cloned();
            match known {
                Some(link) => link.move_to(&peer.address),
                None => self.open(broker, peer.id, &peer.address),
            }
        }
        self.links.borrow_mut().retain(|peer, link| {
            let stays = !members.has_left(*peer);
            if !stays {
                link.dismiss();
            }
            stays
        });
        self.inbound.borrow_mut().retain(|peer, connection| {
            let stays = !members.has_left(*peer);
            if !stays {
                dismiss(connection);
            }
            stays
        });
        self.members.replace(Some(members));
    }

    fn open(&self, broker: &Rc<Broker>, peer: BrokerId, address: &str) {
        let link = Rc::new(PeerLink::new(peer, address));
        self.links.borrow_mut().insert(peer, Rc::clone(&link));
        let broker_too = Rc::clone(broker);
        broker.spawn(async move { link.keep_up(broker_too).await });
    }

    /// Notes that a peer has connected to this broker, in this life of its process. Ends its earlier connection.
    pub(super) fn connected(&self, broker: &Rc<Broker>, peer: BrokerId, life: u64, connection: &Connection) {
        if let Some(older) = self.inbound.borrow_mut().insert(peer, connection.clone()) {
            Close::Replaced.close(&older, "a newer connection took its place");
        }
        let from = connection.remote_address();
        if !self.links.borrow().contains_key(&peer) {
            self.open(broker, peer, &from.to_string());
        }
        if let Some(link) = self.links.borrow().get(&peer) {
            link.peer_lives(life, from);
        }
    }
}

/// Ends the connection with a broker that was removed from the cluster, and tells it so.
pub(super) fn dismiss(connection: &Connection) {
    Close::Removed.close(connection, DISMISSAL);
}

/// Whether the other end has closed the connection because this broker was removed from the cluster.
pub(super) fn is_dismissed(connection: &Connection) -> bool {
    is_closed_with(connection, Close::Removed)
}

/// Whether the other end has closed the connection because this broker has made another one.
pub(super) fn is_replaced(connection: &Connection) -> bool {
    is_closed_with(connection, Close::Replaced)
}

fn is_closed_with(connection: &Connection, code: Close) -> bool {
    matches!(connection.close_reason(), Some(quinn::ConnectionError::ApplicationClosed(close))
        if close.error_code == code.code())
}
