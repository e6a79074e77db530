//! A relay: a network in user space that delays, loses, duplicates, reorders and cuts, as a seed decides.
//!
//! ```text
//!   broker 1 ──┐              ┌───────── relay ─────────┐               ┌── broker 1
//!   broker 2 ──┼─► front of 3 │ link 1→3, 2→3, clients→3│ ─────────────►┼── broker 3
//!   clients  ──┘              └─────────────────────────┘               └── …
//! ```
//!
//! | file | noun |
//! |---|---|
//! | `conditions.rs` | what a link does to what passes it |
//! | `link.rs` | one direction between two ends: when, whether, and how often something arrives |
//! | `delay_line.rs` | what is on its way, by the moment at which it arrives |
//! | `socket.rs` | a socket that takes and sends datagrams by the train |
//! | `visitors.rs` | the clients' ways through the relay |
//! | `post.rs` | the thread that receives and sends datagrams |
//!
//! Each broker has a *front*: the address that the genesis and the clients' contexts name. Everybody sends to the
//! front, and the broker itself listens elsewhere (`--set listen=`). A broker has one socket, so its address identifies
//! it as a sender. Any other sender is a client. So there is one link for each direction between two brokers, and one
//! for each direction between the clients and a broker. All brokers have the same configuration.
//!
//! A broker receives a peer's datagrams from that peer's front, and each client's from a separate address. So nobody
//! can tell the relay from a network. It needs no root rights.

mod conditions;
mod delay_line;
mod link;
mod post;
mod socket;
mod visitors;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError, atomic::Ordering},
    thread,
};

use sequor_client::protocol::BrokerId;

pub(crate) use self::{conditions::Conditions, link::End, post::Traffic};
use self::{
    link::Route,
    post::{Front, Post, Shared},
    socket::ANYWHERE,
};
use sequor_cli_common::exit::{Failure, cannot};

fn cannot_listen(address: SocketAddr) -> impl FnOnce(io::Error) -> Failure {
    move |error| cannot(format_args!("listen on {address} as a relay"))(error)
}

/// A running relay; it ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Relay {
    fronts: Vec<SocketAddr>,
    shared: Arc<Shared>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Relay {
    /// Starts a relay in front of brokers that listen, or will, at these addresses; their ids count from 1. All links
    /// are good at first. The same seed draws the same lots on each link.
    ///
    /// # Errors
    /// If there are no sockets or no thread.
    pub(crate) fn start(brokers: &[SocketAddr], seed: u64) -> Result<Self, Failure> {
        let links: Vec<_> = brokers.iter().map(|broker| (ANYWHERE, *broker)).collect();
        Self::between(&links, seed)
    }

    /// The same with fronts at these addresses: pairs of where a broker is known, and where it listens.
    ///
    /// # Errors
    /// If an address is in use.
    pub(crate) fn between(links: &[(SocketAddr, SocketAddr)], seed: u64) -> Result<Self, Failure> {
        let shared = Arc::new(Shared::default());
        let ids = (1..).map(BrokerId);
        let fronts = ids
            .zip(links)
            .map(|(id, (front, broker))| Front::bind(id, *front, *broker).map_err(cannot_listen(*front)));
        let fronts = fronts.collect::<Result<Vec<_>, _>>()?;
        let addresses = fronts.iter().map(Front::address).collect::<io::Result<Vec<_>>>()?;
        let post = Post::new(fronts, Arc::clone(&shared), seed);
        let thread = thread::Builder::new().name("relay".into()).spawn(move || post.run())?;
        Ok(Self { fronts: addresses, shared, thread: Some(thread) })
    }

    /// Where everybody reaches the brokers, in the order of their ids.
    pub(crate) fn fronts(&self) -> &[SocketAddr] {
        &self.fronts
    }

    /// Sets the conditions of one direction, for what comes from now on.
    pub(crate) fn set(&self, from: End, to: End, conditions: Conditions) {
        self.shared.conditions().insert(Route { from, to }, conditions);
    }

    /// Sets the conditions of all links.
    pub(crate) fn set_all(&self, conditions: Conditions) {
        let brokers = (1..).map(BrokerId).map(End::Broker).take(self.fronts.len());
        let ends: Vec<_> = brokers.chain([End::Clients]).collect();
        let mut all = self.shared.conditions();
        for from in &ends {
            for to in ends.iter().filter(|to| *to != from) {
                all.insert(Route { from: *from, to: *to }, conditions);
            }
        }
    }

    /// Makes all links good again. What is on its way arrives when it was to arrive.
    pub(crate) fn heal(&self) {
        self.shared.conditions().clear();
    }

    /// What passed until now.
    pub(crate) fn traffic(&self) -> Traffic {
        *self.shared.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // One that panicked has said so on stderr.
            let _panicked = thread.join();
        }
    }
}
