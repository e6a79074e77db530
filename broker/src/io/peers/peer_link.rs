//! The link to one peer: a connection that is opened again whenever it breaks, and a queue with a limit for
//! each lane.
//!
//! ```text
//!  core ─► send ─► urgent queue ─► stream, high priority ─┐
//!               └► bulk queue   ─► stream, low priority  ─┴─► one connection
//! ```
//!
//! Raft repeats a message until it is answered. So a full queue may drop messages, and a broken connection
//! may lose those on their way. In both cases the link tells the core. The core then continues from the last
//! position that it knows the peer has.
//!
//! A peer that was killed and started again does not answer on the old connection. Two followers rarely send
//! each other messages. They would notice the dead connection only when one of them wants to be elected. But
//! a restarted peer connects to this broker at once, and its hello names the new life of its process. This
//! broker then gives up the old connection. It also ends a pause between two attempts, and restarts an
//! attempt that began before the peer was up.
//!
//! When this broker takes new certificates, the link is made again with them. The old connection carries messages until
//! the new one stands. If the peer does not take the new certificate, the old connection stays.
//!
//! The link also tries the address from which the peer last connected, because a broker has only one socket. So a
//! peer whose address has changed is found before anybody tells the cluster.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quinn::{ConnectError, Connection, ConnectionError, WriteError};
use rustls::pki_types::UnixTime;
use sequor_transport::{address::{self, NotAnAddress, Resolver}, close::Close, flaw::Flaw, transport::{self, Profile}};
use sequor_protocol::{ALPN_PEER, BrokerId};
use thiserror::Error;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::io::{broker::{Broker, Network}, causes::with_causes, tls::{credentials::{self, Credentials}, WrongRole, chain_of, server_name}, limits::{PEER_ANSWERS_WITHIN, PEER_CONNECT_TIMEOUT, PEER_QUEUE_BYTES_MAX, RECONNECT_PAUSE_MAX, RECONNECT_PAUSE_MIN}};
use super::{peer_hello::{self, GreetingError}, peer_stream::{framed, lane_byte}, reach};
use crate::core::{Lane, PeerMessage};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// What a broker is told that was removed.
const DISMISSAL: &str = "this broker was removed from the cluster";

/// Whose certificate it is, if this broker refuses one.
const THE_PEER: &str = "the peer";

/// Why there is no connection to a peer.
#[derive(Debug, Error)]
pub(in crate::io) enum LinkError {
    /// The peer's address is invalid.
    #[error(transparent)]
    Address(#[from] NotAnAddress),
    /// The name of the peer has no known address.
    #[error("no address is known for {address}")]
    Resolve {
        /// The address.
        address: String,
        /// The error of the resolver.
        source: std::io::Error,
    },
    /// This broker's socket cannot reach the kind of address that the peer has.
    #[error(
        "{address} cannot be reached from a socket on {listens_on}: set `listen` to [::] with its port, which reaches all"
    )]
    Unreachable {
        /// The address.
        address: String,
        /// The address of this broker's socket.
        listens_on: SocketAddr,
    },
    /// The connection could not be started.
    #[error("cannot connect")]
    Connect(#[from] ConnectError),
    /// The connection broke.
    #[error("the connection broke")]
    Connection(#[from] ConnectionError),
    /// One side does not take the certificate of the other.
    #[error("the certificate of {whose} is refused: {flaw}")]
    Certificate {
        /// Whose certificate it is.
        whose: &'static str,
        /// What is wrong with it.
        flaw: Flaw,
        /// What TLS says.
        source: ConnectionError,
    },
    /// The peer did not answer in time.
    #[error("no answer within {} ms", PEER_CONNECT_TIMEOUT.as_millis())]
    NoAnswer,
    /// Another broker answered.
    #[error("the wrong broker answered")]
    WrongRole(#[from] WrongRole),
    /// The hellos do not match.
    #[error("the peer is not one to speak to")]
    Greeting(#[from] GreetingError),
    /// The peer's process has restarted.
    #[error("the peer has started again")]
    StartedAgain,
    /// The peer says that this broker was removed from the cluster.
    #[error("this broker was removed from the cluster")]
    Dismissed,
    /// The peer was removed from the cluster.
    #[error("the peer was removed from the cluster")]
    PeerRemoved,
    /// The peer accepts no more messages.
    #[error("the peer takes no more messages")]
    Write(#[from] WriteError),
}

/// A connection to a peer that has said its hello.
#[derive(Debug)]
struct Standing {
    connection: Connection,
    /// The life of the peer's process.
    life: u64,
    since: UnixTime,
    /// With what it was made.
    credentials: Rc<Credentials>,
}

/// The way to one peer.
#[derive(Debug)]
pub(in crate::io) struct PeerLink {
    peer: BrokerId,
    address: RefCell<String>,
    /// Where the peer last connected from.
    seen_at: Cell<Option<SocketAddr>>,
    /// Where this broker has last looked for it.
    places: RefCell<Vec<SocketAddr>>,
    resolver: Resolver,
    urgent: Queue,
    bulk: Queue,
    /// The life of the peer's process to which there is a connection; `None` if there is no connection.
    up: Cell<Option<u64>>,
    /// Signals that the peer has connected to this broker, from a process to which this broker has no
    /// connection.
    seen: Notify,
    /// The peer was removed from the cluster.
    is_dismissed: Cell<bool>,
    dismissed: Notify,
}

/// The messages of one lane as frames, oldest first, with a limit in bytes.
#[derive(Debug, Default)]
struct Queue {
    chunks: RefCell<Vec<Bytes>>,
    /// Size of `chunks`, plus what the writer has taken but not written yet. Bytes.
    bytes: Cell<usize>,
    filled: Notify,
}

impl PeerLink {
    /// The link to this broker. It stays unconnected until [`PeerLink::keep_up`] runs.
    pub(in crate::io) fn new(peer: BrokerId, address: &str) -> Self {
        Self {
            peer,
            address: RefCell::new(address.to_owned()),
            seen_at: Cell::new(None),
            places: RefCell::default(),
            resolver: Resolver::default(),
            urgent: Queue::default(),
            bulk: Queue::default(),
            up: Cell::new(None),
            seen: Notify::new(),
            is_dismissed: Cell::new(false),
            dismissed: Notify::new(),
        }
    }

    /// Whether there is a connection.
    pub(in crate::io) fn is_up(&self) -> bool {
        self.up.get().is_some()
    }

    /// Notes where the cluster says that the peer is. A connection that works stays.
    pub(in crate::io) fn move_to(&self, address: &str) {
        address.clone_into(&mut self.address.borrow_mut());
    }

    /// Whether the peer calls from there, as far as this broker knows.
    pub(in crate::io) fn is_at(&self, place: SocketAddr) -> bool {
        self.places.borrow().iter().any(|known| {
            (known.ip().to_canonical(), known.port()) == (place.ip().to_canonical(), place.port())
        })
    }

    /// Ends the link for ever, and tells the peer that it was removed from the cluster.
    pub(in crate::io) fn dismiss(&self) {
        self.is_dismissed.set(true);
        self.dismissed.notify_waiters();
    }

    /// Notes that the peer has connected to this broker from there, in this life of its process.
    pub(in crate::io) fn peer_lives(&self, life: u64, from: SocketAddr) {
        self.seen_at.set(Some(from));
        if self.up.get() != Some(life) {
            self.seen.notify_waiters();
        }
    }

    /// Returns if an attempt to connect began before the peer was up. The peer could have answered a new
    /// attempt by then, but QUIC doubles its pauses between two packets.
    async fn hangs(&self) {
        self.seen.notified().await;
        sleep(PEER_ANSWERS_WITHIN).await;
    }

    /// Queues a message. `false` if there is a connection, but the message was dropped because the queue is
    /// full.
    #[must_use]
    pub(in crate::io) fn send(&self, message: &PeerMessage) -> bool {
        self.up.get().is_none() || self.queue(message.lane()).push(framed(message.encode()))
    }

    /// Keeps a connection to the peer, until the peer is removed from the cluster.
    pub(in crate::io) async fn keep_up(self: Rc<Self>, broker: Rc<Broker>) {
        let mut pause = RECONNECT_PAUSE_MIN;
        let mut said = String::new();
        let mut successor = None;
        while !self.is_dismissed.get() {
            let connected = match successor.take() {
                Some(successor) => Ok(successor),
                None => tokio::select! {
                    connected = self.connect(&broker) => connected,
                    () = self.hangs() => continue,
                },
            };
            let address = self.address.borrow().clone();
            let (error, was_up) = match connected {
                Ok(standing) => {
                    tracing::info!(peer = %self.peer, address = %standing.connection.remote_address(),
                        "connected to peer");
                    match self.run(&broker, &standing).await {
                        Ok(next) => {
                            successor = Some(next);
                            self.go_down(&broker, true);
                            continue;
                        }
                        Err(error) => (error, true),
                    }
                }
                Err(error) => (error, false),
            };
            self.go_down(&broker, was_up);
            if matches!(error, LinkError::Dismissed) {
                broker.handle_dismissal();
            }
            if let Some(why) = own_refusal(&error) {
                broker.door().turn_peer_away(self.peer, why, Instant::now());
            }
            // Log the same error only once, because a peer that is away would fill the log. At a stop, all
            // links end anyway.
            let complaint = with_causes(&error);
            if !broker.is_stopping() && (was_up || said != complaint) {
                if is_farewell(&error) {
                    tracing::info!(peer = %self.peer, address, "the peer stops");
                } else if matches!(error, LinkError::PeerRemoved) {
                    tracing::info!(peer = %self.peer, address, "the peer was removed from the cluster");
                } else {
                    tracing::warn!(peer = %self.peer, address, error = complaint, "no connection to peer");
                }
                said = complaint;
            }
            pause = next_pause(pause, was_up, &error);
            if !matches!(error, LinkError::StartedAgain) {
                // The pause ends after its time, or as soon as the peer is up.
                let _either = timeout(pause, self.seen.notified()).await;
            }
        }
    }

    /// Connects to the peer, and greets it.
    async fn connect(&self, broker: &Broker) -> Result<Standing, LinkError> {
        let credentials = broker.network().credentials();
        let connection = self.dial(broker.network(), &credentials).await?;
        match peer_hello::as_caller(broker, self.peer, &connection).await {
            Ok(life) => {
                let since = credentials.tls.time().now();
                Ok(Standing { connection, life, since, credentials })
            }
            Err(_) if is_dismissed(&connection) => Err(LinkError::Dismissed),
            // The peer looks at this broker's certificate only after this side has done its part of the handshake.
            Err(_) if let Some(refused) = connection.close_reason().and_then(refusal) => Err(refused),
            Err(error) => {
                error.close().close(&connection, &error.to_string());
                Err(error.into())
            }
        }
    }

    /// Opens a connection to the peer. No hello has been said yet.
    pub(in crate::io) async fn dial(
        &self,
        network: &Network,
        credentials: &Credentials,
    ) -> Result<Connection, LinkError> {
        let name = server_name(self.peer);
        let dial = async {
            let tries = self.places(network.listens_on).await?.into_iter().map(async |place| {
                let mut config = credentials.links.clone();
                config.transport_config(transport::config(Profile::Peer, network.mtu, place));
                let connecting = network.endpoint.connect_with(config, place, &name)?;
                connecting
                    .await
                    .map_err(|error| refusal(error.clone()).unwrap_or(LinkError::Connection(error)))
            });
            let dialled = address::first(tries).await;
            dialled.map_err(|mut errors: Vec<LinkError>| errors.pop().expect("there is a place"))
        };
        let connection = timeout(PEER_CONNECT_TIMEOUT, dial).await.unwrap_or(Err(LinkError::NoAnswer))?;
        if let Err(wrong) = credentials.tls.check_peer(self.peer, &chain_of(&connection)) {
            Close::WrongRole.close(&connection, &with_causes(&wrong));
            return Err(wrong.into());
        }
        Ok(connection)
    }

    /// The addresses where the peer may answer: at least one.
    async fn places(&self, listens_on: SocketAddr) -> Result<Vec<SocketAddr>, LinkError> {
        let address = self.address.borrow().clone();
        let found = self.resolver.resolve(&address.parse()?).await;
        let seen_at = self.seen_at.get();
        let found = match found {
            Err(source) if seen_at.is_none() => return Err(LinkError::Resolve { address, source }),
            found => found.unwrap_or_default(),
        };
        let here = |place| reach::from_here(listens_on, place);
        let mut places: Vec<_> = found.into_iter().filter_map(here).collect();
        places.extend(seen_at.and_then(here).filter(|place| !places.contains(place)));
        self.places.borrow_mut().clone_from(&places);
        if places.is_empty() { Err(LinkError::Unreachable { address, listens_on }) } else { Ok(places) }
    }

    /// Writes the queued messages until the connection breaks, or until the peer's process has restarted. Returns
    /// another connection if one with new certificates has taken the place of this one.
    async fn run(&self, broker: &Broker, standing: &Standing) -> Result<Standing, LinkError> {
        let connection = &standing.connection;
        self.up.set(Some(standing.life));
        let broken = async {
            tokio::select! {
                error = connection.closed() => error.into(),
                () = self.seen.notified() => LinkError::StartedAgain,
                () = self.dismissed.notified() => LinkError::PeerRemoved,
                Err(error) = self.write(Lane::Urgent, connection) => error,
                Err(error) = self.write(Lane::Bulk, connection) => error,
            }
        };
        let mut successor = pin!(self.renew(broker, standing));
        let ended = tokio::select! {
            biased;
            ended = &mut successor => ended,
            // The peer ends this connection when it has the next one, and that may be heard first.
            error = broken => match is_replaced(connection) {
                true => timeout(PEER_ANSWERS_WITHIN, successor).await.unwrap_or(Err(error)),
                false => Err(error),
            },
        };
        if is_dismissed(connection) {
            return Err(LinkError::Dismissed);
        }
        match ended {
            Err(LinkError::PeerRemoved) => dismiss(connection),
            _ => Close::Done.close(connection, "this link ends"),
        }
        ended
    }

    /// Makes another connection once this broker has new certificates. Fails if it does not trust the peer any more.
    async fn renew(&self, broker: &Broker, standing: &Standing) -> Result<Standing, LinkError> {
        let mut changes = broker.network().changes();
        credentials::replaced(&mut changes, &standing.credentials).await;
        let mut said = String::new();
        loop {
            let chain = chain_of(&standing.connection);
            broker.network().credentials().tls.role(Some(ALPN_PEER), &chain, standing.since)?;
            let error = match self.connect(broker).await {
                Err(error) if !matches!(error, LinkError::Dismissed) => with_causes(&error),
                ended => return ended,
            };
            if said != error {
                tracing::warn!(peer = %self.peer, error,
                    "no connection to peer with the new certificates; the old connection stays");
                said = error;
            }
            sleep(RECONNECT_PAUSE_MAX).await;
        }
    }

    async fn write(&self, lane: Lane, connection: &Connection) -> Result<Infallible, LinkError> {
        let mut send = connection.open_uni().await?;
        // This fails only if the stream is already over, and then the first write fails too.
        let _over = send.set_priority(if lane == Lane::Urgent { 1 } else { 0 });
        send.write_chunk(Bytes::copy_from_slice(&[lane_byte(lane)])).await?;
        loop {
            let (mut chunks, bytes) = self.queue(lane).take().await;
            send.write_all_chunks(&mut chunks).await?;
            self.queue(lane).written(bytes);
        }
    }

    fn go_down(&self, broker: &Broker, was_up: bool) {
        self.up.set(None);
        self.urgent.clear();
        self.bulk.clear();
        if was_up {
            broker.handle_peer_lost(self.peer);
        }
    }

    fn queue(&self, lane: Lane) -> &Queue {
        match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        }
    }
}

impl Queue {
    fn push(&self, message: Vec<Bytes>) -> bool {
        let bytes = self.bytes.get() + message.iter().map(Bytes::len).sum::<usize>();
        if bytes > PEER_QUEUE_BYTES_MAX {
            return false;
        }
        self.bytes.set(bytes);
        self.chunks.borrow_mut().extend(message);
        self.filled.notify_one();
        true
    }

    /// Waits for messages, and takes all that are queued. Returns them with their size in bytes.
    async fn take(&self) -> (Vec<Bytes>, usize) {
        while self.chunks.borrow().is_empty() {
            self.filled.notified().await;
        }
        let chunks = self.chunks.take();
        let bytes = chunks.iter().map(Bytes::len).sum();
        (chunks, bytes)
    }

    fn written(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() - bytes);
    }

    fn clear(&self) {
        self.chunks.borrow_mut().clear();
        self.bytes.set(0);
    }
}

/// Ends the connection with a broker that was removed from the cluster, and tells it so.
pub(in crate::io) fn dismiss(connection: &Connection) {
    Close::Removed.close(connection, DISMISSAL);
}

/// Whether the other end has closed the connection because this broker was removed from the cluster.
pub(in crate::io) fn is_dismissed(connection: &Connection) -> bool {
    is_closed_with(connection, Close::Removed)
}

/// Whether the other end has closed the connection because this broker has made another one.
fn is_replaced(connection: &Connection) -> bool {
    is_closed_with(connection, Close::Replaced)
}

fn is_closed_with(connection: &Connection, code: Close) -> bool {
    matches!(connection.close_reason(), Some(ConnectionError::ApplicationClosed(close))
        if close.error_code == code.code())
}

/// What it means if the handshake ended because of a certificate.
fn refusal(source: ConnectionError) -> Option<LinkError> {
    let whose = match &source {
        ConnectionError::TransportError(_) => THE_PEER,
        ConnectionError::ConnectionClosed(_) => "this broker",
        _ => return None,
    };
    let flaw = Flaw::in_text(&source.to_string())?;
    Some(LinkError::Certificate { whose, flaw, source })
}

/// Why this broker does not speak with the peer, if it is this broker that refuses.
fn own_refusal(error: &LinkError) -> Option<String> {
    match error {
        LinkError::Greeting(refusal) if refusal.is_refusal() => Some(with_causes(refusal)),
        LinkError::WrongRole(_) | LinkError::Certificate { whose: THE_PEER, .. } => Some(with_causes(error)),
        _ => None,
    }
}

/// Whether the peer says that it stops because it was told to. That is not an error.
fn is_farewell(error: &LinkError) -> bool {
    matches!(error, LinkError::Connection(ConnectionError::ApplicationClosed(close))
        if close.error_code == Close::Stopping.code())
}

/// The next pause between attempts. It grows with each attempt, and is longest for a peer that must not be
/// spoken to.
fn next_pause(pause: Duration, was_up: bool, error: &LinkError) -> Duration {
    match error {
        LinkError::Greeting(_) | LinkError::WrongRole(_) | LinkError::Certificate { .. } => {
            RECONNECT_PAUSE_MAX
        }
        _ if was_up => RECONNECT_PAUSE_MIN,
        _ => (pause * 2).min(RECONNECT_PAUSE_MAX),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn a_full_queue_drops_and_takes_again_what_was_written() {
        let queue = Queue::default();
        let half = Bytes::from(vec![0; PEER_QUEUE_BYTES_MAX / 2]);
        assert!(queue.push(vec![half.clone()]) && queue.push(vec![half.clone()]));
        assert!(!queue.push(vec![Bytes::from_static(b"x")]), "nothing over the limit");
        queue.written(half.len());
        assert!(queue.push(vec![Bytes::from_static(b"x")]));
        queue.clear();
        assert!(queue.push(vec![half.clone(), half]));
    }

    #[tokio::test]
    async fn a_peer_is_seen_where_no_connection_leads() {
        let link = PeerLink::new(BrokerId(2), "localhost:1");
        for (leads_to, is_news) in [(None, true), (Some(7), true), (Some(8), false)] {
            link.up.set(leads_to);
            let mut seen = pin!(link.seen.notified());
            assert!(!seen.as_mut().enable());
            link.peer_lives(8, "127.0.0.1:1".parse().unwrap());
            let at_once = timeout(Duration::ZERO, seen).await;
            assert_eq!(at_once.is_ok(), is_news, "a connection to {leads_to:?}");
        }
    }

    #[test]
    fn pauses_grow_to_a_limit_and_begin_anew_after_a_connection() {
        let mut pause = RECONNECT_PAUSE_MIN;
        for _ in 0..10 {
            pause = next_pause(pause, false, &LinkError::NoAnswer);
        }
        assert_eq!(pause, RECONNECT_PAUSE_MAX);
        assert_eq!(next_pause(pause, true, &LinkError::NoAnswer), RECONNECT_PAUSE_MIN);
        assert_eq!(
            next_pause(RECONNECT_PAUSE_MIN, true, &GreetingError::TooSlow.into()),
            RECONNECT_PAUSE_MAX
        );
    }
}
