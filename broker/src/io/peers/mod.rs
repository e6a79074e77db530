//! The connections to and from all peers, which follow the cluster membership:
//!
//! | peer | outgoing link | incoming connections |
//! |---|---|---|
//! | a member | to its address in the membership | accepted from the process that responds there |
//! | a removed member | closed with the code "removed" | closed with the same code |
//! | not known yet | to the registered address in its hello | as for a member |
//!
//! A new broker starts with the initial membership of the cluster, and may know none of the current members. So the
//! leader connects to it, and it connects back to the address that the leader announces (`address_book.rs`).

pub(super) mod activity;
pub(super) mod address_book;
pub(super) mod connectivity;
pub(super) mod handshake;
pub(super) mod inbound_connection;
pub(super) mod outbound_connection;
pub(super) mod peer_incarnations;
pub(super) mod readdress;
pub(super) mod stream_framing;
pub(super) mod verification;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Instant,
};

use handshake::LocalPeer as _;
use outbound_connection::PeerLink;
use quinn::Connection;
use sequor_protocol::{BrokerId, BrokerReadiness, DuplicateProcess, Member};
use sequor_state::cluster::members::ClusterMembership;
use sequor_transport::close_codes::CloseCode;

use super::{error_chain::format_error_chain, shared_broker_state::Broker};
use crate::core::{BrokerCore, PeerHello, PeerMessage};

/// The outgoing links and the incoming connections of all peers.
#[derive(Debug)]
pub(super) struct PeerConnections {
    broker: Rc<Broker>,
    links: RefCell<BTreeMap<BrokerId, Rc<PeerLink>>>,
    inbound: RefCell<BTreeMap<BrokerId, Connection>>,
    /// The membership that the links were last updated to.
    members: RefCell<Option<Arc<ClusterMembership>>>,
    /// Whether this broker had a leader and was not catching up at the last update.
    is_up_to_date: Cell<bool>,
}

impl PeerConnections {
    /// Opens a link to each known member.
    pub(super) fn start(broker: &Rc<Broker>) -> Rc<Self> {
        let peers = Self {
            broker: Rc::clone(broker),
            links: RefCell::default(),
            inbound: RefCell::default(),
            members: RefCell::default(),
            is_up_to_date: Cell::new(false),
        };

        let pending = broker.address_book().borrow().pending().clone();
        let mut core = broker.core();
        core.set_pending_addresses(pending.into_iter().map(|(id, address)| Member { id, address }).collect());
        peers.update_members(&mut core);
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

    /// Returns the processes that keep connecting with the identity of a peer, and are rejected.
    pub(super) fn duplicate_processes(&self) -> Vec<DuplicateProcess> {
        self.links.borrow().values().flat_map(|link| link.verifier.duplicates()).collect()
    }

    /// Queues a message for a peer. Returns `false` if it was dropped.
    pub(super) fn send(&self, peer: BrokerId, message: &PeerMessage) -> bool {
        self.links.borrow().get(&peer).is_some_and(|link| link.send(message))
    }

    /// Updates the addresses and the links if the membership has changed.
    pub(super) fn update_members(&self, core: &mut BrokerCore) {
        let readiness = core.readiness();
        let is_up_to_date = core.leader().is_some() && readiness != BrokerReadiness::CatchingUp;
        let was_up_to_date = self.is_up_to_date.replace(is_up_to_date);
        let members = Arc::clone(core.state().members());
        let has_changed = self.members.borrow().as_ref().is_none_or(|known| !Arc::ptr_eq(known, &members));

        let mut book = self.broker.address_book().borrow_mut();
        let has_moved = has_changed && book.record_members(&members, core.applied_index());
        let has_finished = book.finish_pending(readiness == BrokerReadiness::Ready, Instant::now());
        if has_finished {
            core.set_pending_addresses(Vec::new());
        }
        if (has_moved || has_finished)
            && let Err(error) = book.save(&*self.broker.disk())
        {
            tracing::warn!(
                error = format_error_chain(&error),
                "cannot store the members' addresses; after a restart, this broker first uses the previous ones"
            );
        }
        drop(book);

        if has_changed || has_finished {
            self.update_links(members, was_up_to_date);
        }
    }

    /// Opens, redirects and closes links. A peer that has only just been moved keeps its connection, so that an
    /// operator can restart it afterwards, or correct a wrong address. If this broker learns of the move late, the
    /// process at the old address may have been replaced long ago.
    fn update_links(&self, members: Arc<ClusterMembership>, is_recent_change: bool) {
        for entry in members.iter() {
            if let Some(link) = self.update_link(entry.member.id)
                && !is_recent_change
            {
                link.revoke_if_moved();
            }
        }

        self.links.borrow_mut().retain(|peer, link| {
            let keep = !members.has_left(*peer);
            if !keep {
                link.mark_removed();
            }
            keep
        });

        self.inbound.borrow_mut().retain(|peer, _| !members.has_left(*peer));
        self.members.replace(Some(members));
    }

    /// Opens the link to a peer, or updates its address. Returns `None` for this broker, and for an unknown address.
    fn update_link(&self, peer: BrokerId) -> Option<Rc<PeerLink>> {
        let address =
            self.broker.address_book().borrow().address_of(peer).filter(|_| peer != self.broker.id())?;
        let mut links = self.links.borrow_mut();
        let link = links.entry(peer).or_insert_with(|| {
            let link = Rc::new(PeerLink::new(peer, &address));
            self.broker.spawn(Rc::clone(&link).keep_connected(Rc::clone(&self.broker)));
            link
        });
        link.set_address(&address);
        Some(Rc::clone(link))
    }

    /// Returns the link that verifies the sender of a hello, or `None` if the sender has no known address.
    fn link_for_hello(&self, hello: &PeerHello) -> Option<Rc<PeerLink>> {
        let peer = hello.broker;
        if self.broker.is_removed_peer(peer) {
            return None;
        }

        if let Some(announced) = &hello.registered_address {
            let mut book = self.broker.address_book().borrow_mut();
            // A broker that is up to date learns of a move from its leader. A learner never drops a leader that has
            // become unreachable, so the link to the leader must be connected too.
            let is_reachable =
                |leader| leader == self.broker.id() || self.connected_address(leader).is_some();
            let follows_log =
                self.is_up_to_date.get() && self.broker.core().leader().is_some_and(is_reachable);
            if !follows_log || book.address_of(peer).is_none() {
                book.record_announcement(peer, announced);
            }
        }
        self.update_link(peer)
    }

    /// Records the connection on which a peer sends its messages, and closes the previous one.
    fn record_inbound_connection(&self, peer: BrokerId, connection: &Connection) {
        if let Some(older) = self.inbound.borrow_mut().insert(peer, connection.clone()) {
            CloseCode::Replaced.close(&older, "replaced by a newer connection");
        }
    }
}
