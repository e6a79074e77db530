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

pub(super) mod peer_link;
pub(super) mod peer_inbox;
pub(super) mod peer_hello;
pub(super) mod peer_stream;
pub(super) mod pins;
pub(super) mod reach;

use std::{cell::RefCell, collections::BTreeMap, net::SocketAddr, rc::Rc, sync::Arc};

use quinn::Connection;
use sequor_transport::close::Close;
use sequor_protocol::BrokerId;
use sequor_state::cluster::members::Members;

use super::broker::Broker;
use peer_link::{PeerLink, dismiss};
use crate::core::PeerMessage;

/// See the file's header.
#[derive(Debug)]
pub(super) struct Peers {
    broker: Rc<Broker>,
    links: RefCell<BTreeMap<BrokerId, Rc<PeerLink>>>,
    inbound: RefCell<BTreeMap<BrokerId, Connection>>,
    /// The members that the links follow.
    members: RefCell<Option<Arc<Members>>>,
}

impl Peers {
    /// Opens a link to each member that the broker knows.
    pub(super) fn of(broker: &Rc<Broker>) -> Rc<Self> {
        let (links, inbound, members) = Default::default();
        let peers = Self { broker: Rc::clone(broker), links, inbound, members };
        let members = Arc::clone(broker.core().state().members());
        peers.follow(members);
        Rc::new(peers)
    }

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
    pub(super) fn follow(&self, members: Arc<Members>) {
        if self.members.borrow().as_ref().is_some_and(|known| Arc::ptr_eq(known, &members)) {
            return;
        }
        let own = self.broker.id();
        for peer in members.iter().map(|seated| &seated.member).filter(|member| member.id != own) {
            let known = self.links.borrow().get(&peer.id).cloned();
            match known {
                Some(link) => link.move_to(&peer.address),
                None => self.open(peer.id, &peer.address),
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

    fn open(&self, peer: BrokerId, address: &str) {
        let link = Rc::new(PeerLink::new(peer, address));
        self.links.borrow_mut().insert(peer, Rc::clone(&link));
        self.broker.spawn(link.keep_up(Rc::clone(&self.broker)));
    }

    /// Notes that a peer has connected to this broker, in this life of its process. Ends its earlier connection.
    pub(super) fn connected(&self, peer: BrokerId, life: u64, connection: &Connection) {
        if let Some(older) = self.inbound.borrow_mut().insert(peer, connection.clone()) {
            Close::Replaced.close(&older, "a newer connection took its place");
        }
        let from = connection.remote_address();
        if !self.links.borrow().contains_key(&peer) {
            self.open(peer, &from.to_string());
        }
        if let Some(link) = self.links.borrow().get(&peer) {
            link.peer_lives(life, from);
        }
    }
}
