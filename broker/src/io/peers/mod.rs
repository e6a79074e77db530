//! The connections to and from all peers, which follow the cluster membership:
//!
//! | peer | outgoing link | incoming connections |
//! |---|---|---|
//! | a member | to its address in the membership | accepted |
//! | a removed member | closed with the code "removed" | closed with the same code |
//! | not known yet | to the address it connected from | accepted |
//!
//! A new broker starts with the initial membership of the cluster, and may know none of the current members. So the
//! leader connects to it, and it connects back to that address.

pub(super) mod activity;
pub(super) mod connectivity;
pub(super) mod handshake;
pub(super) mod inbound_connection;
pub(super) mod outbound_connection;
pub(super) mod peer_incarnations;
pub(super) mod stream_framing;

use std::{cell::RefCell, collections::BTreeMap, net::SocketAddr, rc::Rc, sync::Arc};

use outbound_connection::{PeerLink, close_as_removed};
use quinn::Connection;
use sequor_protocol::BrokerId;
use sequor_state::cluster::members::ClusterMembership;
use sequor_transport::close_codes::CloseCode;

use super::shared_broker_state::Broker;
use crate::core::PeerMessage;

/// The outgoing links and the incoming connections of all peers.
#[derive(Debug)]
pub(super) struct PeerConnections {
    broker: Rc<Broker>,
    links: RefCell<BTreeMap<BrokerId, Rc<PeerLink>>>,
    inbound: RefCell<BTreeMap<BrokerId, Connection>>,
    /// The membership that the links were last updated to.
    members: RefCell<Option<Arc<ClusterMembership>>>,
}

impl PeerConnections {
    /// Opens a link to each known member.
    pub(super) fn start(broker: &Rc<Broker>) -> Rc<Self> {
        let peers = Self {
            broker: Rc::clone(broker),
            links: RefCell::default(),
            inbound: RefCell::default(),
            members: RefCell::default(),
        };
        let members = Arc::clone(broker.core().state().members());
        peers.update_members(members);
        Rc::new(peers)
    }

    /// Returns whether there are no peers.
    pub(super) fn is_empty(&self) -> bool {
        self.links.borrow().is_empty()
    }

    /// Returns each peer, and whether its link is connected.
    pub(super) fn is_connected_by_peer(&self) -> Vec<(BrokerId, bool)> {
        self.links.borrow().iter().map(|(peer, link)| (*peer, link.is_connected())).collect()
    }

    /// Returns whether this is a known address of any peer.
    pub(super) fn is_peer_address(&self, address: SocketAddr) -> bool {
        self.links.borrow().values().any(|link| link.has_address(address))
    }

    /// Returns the address at which the link to a peer is connected.
    pub(super) fn connected_address(&self, peer: BrokerId) -> Option<SocketAddr> {
        Some(self.links.borrow().get(&peer)?.connection()?.remote_address())
    }

    /// Queues a message for a peer. Returns `false` if it was dropped.
    pub(super) fn send(&self, peer: BrokerId, message: &PeerMessage) -> bool {
        self.links.borrow().get(&peer).is_some_and(|link| link.send(message))
    }

    /// Updates the links if the membership has changed.
    pub(super) fn update_members(&self, members: Arc<ClusterMembership>) {
        if self.members.borrow().as_ref().is_some_and(|known| Arc::ptr_eq(known, &members)) {
            return;
        }

        let own = self.broker.id();
        for peer in members.iter().map(|entry| &entry.member).filter(|member| member.id != own) {
            let known = self.links.borrow().get(&peer.id).cloned();
            match known {
                Some(link) => link.set_address(&peer.address),
                None => self.open_link(peer.id, &peer.address),
            }
        }

        self.links.borrow_mut().retain(|peer, link| {
            let keep = !members.has_left(*peer);
            if !keep {
                link.mark_removed();
            }
            keep
        });

        self.inbound.borrow_mut().retain(|peer, connection| {
            let keep = !members.has_left(*peer);
            if !keep {
                close_as_removed(connection);
            }
            keep
        });
        self.members.replace(Some(members));
    }

    fn open_link(&self, peer: BrokerId, address: &str) {
        let link = Rc::new(PeerLink::new(peer, address));
        self.links.borrow_mut().insert(peer, Rc::clone(&link));
        self.broker.spawn(link.keep_connected(Rc::clone(&self.broker)));
    }

    /// Records an incoming connection from a peer with the boot ID `boot_id`, and closes the peer's previous
    /// connection.
    pub(super) fn record_inbound_connection(&self, peer: BrokerId, boot_id: u64, connection: &Connection) {
        if let Some(older) = self.inbound.borrow_mut().insert(peer, connection.clone()) {
            CloseCode::Replaced.close(&older, "replaced by a newer connection");
        }

        let from = connection.remote_address();
        if !self.links.borrow().contains_key(&peer) {
            self.open_link(peer, &from.to_string());
        }
        if let Some(link) = self.links.borrow().get(&peer) {
            link.record_inbound_connection(boot_id, from, connection.rtt());
        }
    }
}
