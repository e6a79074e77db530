//! A UDP proxy that emulates a network: it delays, drops, duplicates and reorders datagrams, and creates partitions. A
//! seed determines its random choices.
//!
//! ```text
//!   broker 1 ──┐              ┌───────── proxy ─────────┐               ┌── broker 1
//!   broker 2 ──┼─► front of 3 │ link 1→3, 2→3, clients→3│ ─────────────►┼── broker 3
//!   clients  ──┘              └─────────────────────────┘               └── …
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `link_conditions.rs` | the delay, loss and other conditions of a link |
//! | `link.rs` | one direction between two endpoints: when, whether and how often a datagram is delivered |
//! | `delay_queue.rs` | the queue of in-flight datagrams, ordered by delivery time |
//! | `batched_udp_socket.rs` | a UDP socket that sends and receives in batches (GSO and GRO) |
//! | `client_nat_table.rs` | the routes of clients through the proxy |
//! | `io_thread.rs` | the I/O thread that receives and sends datagrams |
//!
//! The proxy has one frontend socket per broker. The initial cluster configuration and the clients' contexts advertise
//! that socket's address, so all traffic goes through the proxy, and the broker itself listens elsewhere
//! (`--set listen=`). A broker has one socket, so its address identifies it as a sender, and any other sender is a
//! client. There is thus one link per direction between two brokers, and one per direction between the clients and a
//! broker. All brokers have the same configuration.
//!
//! A broker receives a peer's datagrams from that peer's advertised address, and each client's from a separate address,
//! so the proxy is indistinguishable from a real network. The proxy does not need root.

mod batched_udp_socket;
mod client_nat_table;
mod delay_queue;
mod io_thread;
mod link;
mod link_conditions;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError, atomic::Ordering},
    thread,
};

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_client::protocol::BrokerId;

use self::{
    batched_udp_socket::ANY_PORT,
    io_thread::{BrokerProxySocket, IoThread, ProxySharedState},
    link::LinkEndpoints,
};
pub use self::{io_thread::TrafficStats, link::LinkEnd, link_conditions::LinkConditions};

fn listen_error_mapper(address: SocketAddr) -> impl FnOnce(io::Error) -> CliError {
    move |error| wrap_action_error(format_args!("listen on {address} as a UDP proxy"))(error)
}

/// A running UDP proxy that injects network delays and faults. It stops when dropped.
#[derive(Debug)]
pub struct UdpProxy {
    frontend_addresses: Vec<SocketAddr>,
    shared: Arc<ProxySharedState>,
    thread: Option<thread::JoinHandle<()>>,
}

impl UdpProxy {
    /// Starts a UDP proxy for brokers that listen, or will listen, on these addresses. Broker IDs count from 1. All
    /// links start without faults. The same seed gives the same random choices on each link.
    ///
    /// # Errors
    /// Fails if a socket or the thread cannot be created.
    pub fn start(brokers: &[SocketAddr], seed: u64) -> Result<Self, CliError> {
        let links: Vec<_> = brokers.iter().map(|broker| (ANY_PORT, *broker)).collect();
        Self::start_with_frontends(&links, seed)
    }

    /// Like `start`, but binds the proxy to given addresses. Each pair is a broker's advertised address and its listen
    /// address.
    ///
    /// # Errors
    /// Fails if an address is in use.
    pub fn start_with_frontends(links: &[(SocketAddr, SocketAddr)], seed: u64) -> Result<Self, CliError> {
        let shared = Arc::new(ProxySharedState::default());
        let ids = (1..).map(BrokerId);
        let fronts = ids.zip(links).map(|(id, (front, broker))| {
            BrokerProxySocket::bind(id, *front, *broker).map_err(listen_error_mapper(*front))
        });
        let fronts = fronts.collect::<Result<Vec<_>, _>>()?;
        let addresses =
            fronts.iter().map(BrokerProxySocket::local_address).collect::<io::Result<Vec<_>>>()?;
        let io_thread = IoThread::new(fronts, Arc::clone(&shared), seed);
        let thread = thread::Builder::new().name("relay".into()).spawn(move || io_thread.run())?;
        Ok(Self { frontend_addresses: addresses, shared, thread: Some(thread) })
    }

    /// Returns the brokers' advertised addresses, ordered by broker ID.
    pub fn frontend_addresses(&self) -> &[SocketAddr] {
        &self.frontend_addresses
    }

    /// Sets the delay and faults of the link from `from` to `to`, for datagrams that are received from now on.
    pub fn set_link_conditions(&self, from: LinkEnd, to: LinkEnd, conditions: LinkConditions) {
        self.shared.conditions_by_link().insert(LinkEndpoints { from, to }, conditions);
    }

    /// Sets the conditions of all links.
    pub fn set_all_link_conditions(&self, conditions: LinkConditions) {
        let brokers = (1..).map(BrokerId).map(LinkEnd::Broker).take(self.frontend_addresses.len());
        let ends: Vec<_> = brokers.chain([LinkEnd::Clients]).collect();
        let mut all = self.shared.conditions_by_link();
        for from in &ends {
            for to in ends.iter().filter(|to| *to != from) {
                all.insert(LinkEndpoints { from: *from, to: *to }, conditions);
            }
        }
    }

    /// Removes the faults of all links. Datagrams in flight keep their delivery time.
    pub fn clear_link_faults(&self) {
        self.shared.conditions_by_link().clear();
    }

    /// Returns the traffic counters so far.
    pub fn traffic_stats(&self) -> TrafficStats {
        *self.shared.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for UdpProxy {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already been printed to stderr.
            let _panicked = thread.join();
        }
    }
}
