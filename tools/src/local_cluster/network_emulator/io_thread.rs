//! The UDP proxy's I/O thread, which receives and forwards datagrams.
//!
//! The I/O thread sleeps until a socket is readable or a datagram is due. It lowers the kernel's timer slack, so it
//! wakes with a precision of a few microseconds. A datagram on a link without delay is forwarded immediately, without
//! being queued.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sequor_client::protocol::BrokerId;
use serde::Serialize;

use super::{
    LinkConditions,
    batched_udp_socket::{BatchedUdpSocket, DatagramBatch, datagram_count},
    client_nat_table::ClientRoutes,
    delay_queue::DelayLine,
    link::{DropReason, LinkDirectionState, LinkEnd, LinkEndpoints},
};
use crate::platform;

/// Size of the receive buffer in bytes: the largest GRO batch.
const RECV_BUFFER_BYTES: usize = 65_535;
/// Maximum number of datagrams that are read from one socket before the other sockets are served.
const BURST_MAX: u64 = 64;
/// Maximum sleep time, after which the thread checks whether it should stop.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// Interval at which idle client routes are evicted.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// Counters of the datagrams that passed through the UDP proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TrafficStats {
    /// Number of datagrams received.
    pub received: u64,
    /// Number of datagrams forwarded. A duplicated datagram counts twice.
    pub forwarded: u64,
    /// Number of datagrams dropped on purpose, by a partition or by random loss.
    pub lost: u64,
    /// Number of datagrams that were duplicated.
    pub duplicated: u64,
    /// Number of datagrams that were deliberately reordered.
    pub reordered: u64,
    /// Number of datagrams dropped because a queue or a socket buffer was full.
    pub overflowed: u64,
}

/// State that the UDP proxy's handle shares with its I/O thread.
#[derive(Debug, Default)]
pub(super) struct ProxySharedState {
    conditions_by_link: Mutex<BTreeMap<LinkEndpoints, LinkConditions>>,
    pub(super) traffic: Mutex<TrafficStats>,
    pub(super) should_stop: AtomicBool,
}

impl ProxySharedState {
    pub(super) fn conditions_by_link(&self) -> MutexGuard<'_, BTreeMap<LinkEndpoints, LinkConditions>> {
        self.conditions_by_link.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The proxy's frontend for one broker: a socket at the broker's advertised address, and the address where the broker
/// really listens.
#[derive(Debug)]
pub(super) struct BrokerProxySocket {
    id: BrokerId,
    broker_address: SocketAddr,
    socket: BatchedUdpSocket,
}

impl BrokerProxySocket {
    /// Binds a broker's frontend socket to `listen`. Port 0 selects a free port.
    pub(super) fn bind(id: BrokerId, listen: SocketAddr, broker_address: SocketAddr) -> io::Result<Self> {
        Ok(Self { id, broker_address, socket: BatchedUdpSocket::bind(listen)? })
    }

    /// Returns the local address of the frontend socket.
    pub(super) fn local_address(&self) -> io::Result<SocketAddr> {
        self.socket.local_address()
    }
}

/// Identifies one of the UDP proxy's sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketId {
    /// The frontend socket of the broker with this index.
    Frontend(usize),
    /// The socket of the client route with this key.
    ClientRoute(u64),
}

/// One or more datagrams in flight: a GSO batch, or a part of one.
#[derive(Debug)]
struct Packet<B = Box<[u8]>> {
    route: LinkEndpoints,
    /// The socket to send from.
    socket_id: SocketId,
    to: SocketAddr,
    bytes: B,
    /// Size in bytes of each datagram except the last.
    datagram_bytes: usize,
}

impl Packet<&[u8]> {
    /// Returns a copy that owns its bytes.
    fn to_owned_packet(&self) -> Packet {
        let Self { route, socket_id, to, bytes, datagram_bytes } = *self;
        Packet { route, socket_id, to, bytes: bytes.into(), datagram_bytes }
    }
}

/// The state of the UDP proxy's I/O thread: its sockets, links and queue of delayed datagrams.
#[derive(Debug)]
pub(super) struct IoThread {
    frontend_sockets: Vec<BrokerProxySocket>,
    /// Maps a broker's listen address to the index of its frontend socket.
    frontend_by_broker_address: HashMap<SocketAddr, usize>,
    client_routes: ClientRoutes,
    links: BTreeMap<LinkEndpoints, LinkDirectionState>,
    delay_line: DelayLine<Packet>,
    shared: Arc<ProxySharedState>,
    traffic: TrafficStats,
    seed: u64,
    next_route_eviction_at: Instant,
}

impl IoThread {
    pub(super) fn new(fronts: Vec<BrokerProxySocket>, shared: Arc<ProxySharedState>, seed: u64) -> Self {
        Self {
            frontend_by_broker_address: (0..)
                .zip(&fronts)
                .map(|(at, front)| (front.broker_address, at))
                .collect(),
            frontend_sockets: fronts,
            client_routes: ClientRoutes::default(),
            links: BTreeMap::new(),
            delay_line: DelayLine::new(),
            shared,
            traffic: TrafficStats::default(),
            seed,
            next_route_eviction_at: Instant::now(),
        }
    }

    /// Forwards datagrams until the proxy's handle is dropped.
    pub(super) fn run(mut self) {
        platform::request_precise_timers();
        let mut buffer = vec![0; RECV_BUFFER_BYTES];
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            for socket_id in self.wait_for_readable_sockets() {
                self.drain_socket(socket_id, &mut buffer);
            }

            let now = Instant::now();
            while let Some(packet) = self.delay_line.pop_due(now) {
                self.deliver(&packet);
            }

            if now >= self.next_route_eviction_at {
                self.next_route_eviction_at = now + EVICTION_INTERVAL;
                self.client_routes.evict_idle(now);
            }
            *self.shared.traffic.lock().unwrap_or_else(PoisonError::into_inner) = self.traffic;
        }
    }

    /// Sleeps until a socket is readable or a datagram is due. Returns the readable sockets.
    fn wait_for_readable_sockets(&self) -> Vec<SocketId> {
        let fronts = (0..self.frontend_sockets.len()).map(SocketId::Frontend);
        let socket_ids: Vec<_> =
            fronts.chain(self.client_routes.route_keys_by_client().map(SocketId::ClientRoute)).collect();
        let sockets = socket_ids.iter().filter_map(|socket_id| self.socket(*socket_id));
        let mut fds: Vec<_> = sockets.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        let sleep =
            self.delay_line.time_until_next(Instant::now()).map_or(SLEEP_MAX, |wait| wait.min(SLEEP_MAX));
        let sleep = Timespec { tv_sec: 0, tv_nsec: i64::from(platform::poll_timeout(sleep).subsec_nanos()) };

        // If a signal interrupts the poll, the caller's loop polls again.
        let _count = poll(&mut fds, Some(&sleep));
        let ready = socket_ids.iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty());
        ready.map(|(socket_id, _)| *socket_id).collect()
    }

    fn socket(&self, socket_id: SocketId) -> Option<&BatchedUdpSocket> {
        match socket_id {
            SocketId::Frontend(at) => Some(&self.frontend_sockets[at].socket),
            SocketId::ClientRoute(key) => {
                self.client_routes.get(key).map(|client_route| &client_route.socket)
            }
        }
    }

    /// Reads and forwards up to `BURST_MAX` datagrams from a socket.
    fn drain_socket(&mut self, socket_id: SocketId, buffer: &mut [u8]) {
        let mut taken = 0;
        while taken < BURST_MAX {
            // A receive error means that no datagram is left, or reports the failure of an earlier send.
            let Some(Ok(batch)) = self.socket(socket_id).map(|socket| socket.receive(buffer)) else { return };
            let DatagramBatch { total_bytes, datagram_bytes, from } = batch;
            let count = datagram_count(total_bytes, datagram_bytes);
            taken += count;
            self.traffic.received += count;
            let now = Instant::now();
            if let Some((route, socket_id, to)) = self.resolve_route(now, socket_id, from) {
                self.forward(now, route, socket_id, to, &buffer[..total_bytes], datagram_bytes);
            }
        }
    }

    /// Returns the route, outgoing socket and destination for a datagram that arrived on the given socket.
    fn resolve_route(
        &mut self,
        now: Instant,
        socket_id: SocketId,
        from: SocketAddr,
    ) -> Option<(LinkEndpoints, SocketId, SocketAddr)> {
        match socket_id {
            SocketId::Frontend(at) => {
                let to = LinkEnd::Broker(self.frontend_sockets[at].id);
                let broker = self.frontend_sockets[at].broker_address;
                if let Some(peer) = self.frontend_by_broker_address.get(&from) {
                    let from = LinkEnd::Broker(self.frontend_sockets[*peer].id);
                    return Some((LinkEndpoints { from, to }, SocketId::Frontend(*peer), broker));
                }
                // If no socket can be bound for the client, its datagram is dropped and it retransmits.
                let key = self.client_routes.get_or_create(now, at, from).ok()?;
                Some((LinkEndpoints { from: LinkEnd::Clients, to }, SocketId::ClientRoute(key), broker))
            }
            SocketId::ClientRoute(key) => {
                self.client_routes.touch(key, now);
                let client_route = self.client_routes.get(key)?;
                let front = &self.frontend_sockets[client_route.frontend_index];
                let route = LinkEndpoints { from: LinkEnd::Broker(front.id), to: LinkEnd::Clients };
                (from == front.broker_address).then_some((
                    route,
                    SocketId::Frontend(client_route.frontend_index),
                    client_route.client,
                ))
            }
        }
    }

    /// Passes a GSO batch to its link: as a whole if all its datagrams are treated alike, otherwise one by one.
    fn forward(
        &mut self,
        now: Instant,
        route: LinkEndpoints,
        socket_id: SocketId,
        to: SocketAddr,
        bytes: &[u8],
        datagram_bytes: usize,
    ) {
        let conditions: LinkConditions =
            self.shared.conditions_by_link().get(&route).copied().unwrap_or_default();
        let chunk_bytes = if conditions.is_deterministic() { bytes.len() } else { datagram_bytes };
        if bytes.is_empty() {
            return self.apply_link_conditions(
                now,
                &conditions,
                &Packet { route, socket_id, to, bytes, datagram_bytes },
            );
        }

        for bytes in bytes.chunks(chunk_bytes) {
            self.apply_link_conditions(
                now,
                &conditions,
                &Packet { route, socket_id, to, bytes, datagram_bytes },
            );
        }
    }

    /// Applies the link's conditions to a packet, then drops it, queues it, or sends it immediately.
    fn apply_link_conditions(&mut self, now: Instant, conditions: &LinkConditions, packet: &Packet<&[u8]>) {
        let Packet { route, bytes, datagram_bytes, .. } = *packet;
        let link = self.links.entry(route).or_insert_with(|| LinkDirectionState::new(self.seed, route));
        let count = datagram_count(bytes.len(), datagram_bytes);
        let delivery = match link.schedule_delivery(now, bytes.len(), conditions) {
            Ok(delivery) => delivery,
            Err(DropReason::Lost) => return self.traffic.lost += count,
            Err(DropReason::Overflowed) => return self.traffic.overflowed += count,
        };
        self.traffic.reordered += u64::from(delivery.is_reordered);
        self.traffic.duplicated += u64::from(delivery.duplicate_due_at.is_some());

        for due in [Some(delivery.due_at), delivery.duplicate_due_at].into_iter().flatten() {
            if due <= now {
                self.send(packet);
            } else {
                self.links.entry(route).and_modify(|link| link.on_queued(bytes.len()));
                self.delay_line.push(due, packet.to_owned_packet());
            }
        }
    }

    fn deliver(&mut self, packet: &Packet) {
        self.links.entry(packet.route).and_modify(|link| link.on_delivered(packet.bytes.len()));
        self.send(packet);
    }

    fn send(&mut self, packet: &Packet<impl AsRef<[u8]>>) {
        let Packet { socket_id, to, datagram_bytes, .. } = *packet;
        let bytes = packet.bytes.as_ref();
        // If the client's route was evicted, the packet is dropped.
        let sent = self.socket(socket_id).map_or(0, |socket| socket.send(to, bytes, datagram_bytes));
        self.traffic.forwarded += sent;
        // The socket buffer is full or the destination is unreachable, so the datagram is lost, as in any network.
        self.traffic.overflowed += datagram_count(bytes.len(), datagram_bytes) - sent;
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::{super::UdpProxy, *};

    /// Two broker sockets and a client socket, with the UDP proxy between them.
    struct TestNetwork {
        brokers: [UdpSocket; 2],
        client: UdpSocket,
        proxy: UdpProxy,
    }

    impl TestNetwork {
        fn new() -> Self {
            let bind = || {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
                socket
            };
            let brokers = [bind(), bind()];
            let client = bind();
            let addresses = [brokers[0].local_addr().unwrap(), brokers[1].local_addr().unwrap()];
            Self { brokers, client, proxy: UdpProxy::start(&addresses, 1).unwrap() }
        }

        fn frontend_address(&self, at: usize) -> SocketAddr {
            self.proxy.frontend_addresses()[at]
        }
    }

    const ONE: LinkEnd = LinkEnd::Broker(BrokerId(1));
    const TWO: LinkEnd = LinkEnd::Broker(BrokerId(2));

    /// Receives the next datagram and its source address.
    fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; RECV_BUFFER_BYTES];
        let (length, from) = receive_into(socket, &mut buffer);
        (buffer[..length].to_vec(), from)
    }

    fn receive_into(socket: &UdpSocket, buffer: &mut [u8]) -> (usize, SocketAddr) {
        loop {
            match socket.recv_from(buffer) {
                // A signal interrupts a read that has a timeout, even with SA_RESTART.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                received => return received.unwrap(),
            }
        }
    }

    #[test]
    fn brokers_see_each_other_at_their_fronts() {
        let network = TestNetwork::new();
        network.brokers[0].send_to(b"one to two", network.frontend_address(1)).unwrap();
        assert_eq!(receive(&network.brokers[1]), (b"one to two".to_vec(), network.frontend_address(0)));
        network.brokers[1].send_to(b"and back", network.frontend_address(0)).unwrap();
        assert_eq!(receive(&network.brokers[0]), (b"and back".to_vec(), network.frontend_address(1)));
    }

    #[test]
    fn client_receives_responses_from_the_front_it_sent_to() {
        let network = TestNetwork::new();
        network.client.send_to(b"ask", network.frontend_address(1)).unwrap();
        let (request, route_address) = receive(&network.brokers[1]);
        assert_eq!(request, b"ask");
        assert_ne!(route_address, network.client.local_addr().unwrap());
        network.brokers[1].send_to(b"answer", route_address).unwrap();
        assert_eq!(receive(&network.client), (b"answer".to_vec(), network.frontend_address(1)));
        network.client.send_to(b"more", network.frontend_address(1)).unwrap();
        assert_eq!(receive(&network.brokers[1]).1, route_address, "the same client keeps its route");
    }

    #[test]
    fn cut_affects_only_one_direction() {
        let network = TestNetwork::new();
        network.proxy.set_link_conditions(ONE, TWO, LinkConditions::CUT);
        network.brokers[0].send_to(b"lost", network.frontend_address(1)).unwrap();
        while network.proxy.traffic_stats().lost == 0 {
            std::thread::yield_now();
        }
        network.brokers[1].send_to(b"heard", network.frontend_address(0)).unwrap();
        assert_eq!(receive(&network.brokers[0]).0, b"heard");

        network.proxy.clear_link_faults();
        network.brokers[0].send_to(b"healed", network.frontend_address(1)).unwrap();
        assert_eq!(receive(&network.brokers[1]).0, b"healed");
    }

    #[test]
    fn delayed_datagrams_arrive_in_order_and_never_early() {
        let network = TestNetwork::new();
        let delay = Duration::from_micros(2_500);
        network.proxy.set_all_link_conditions(LinkConditions {
            delay,
            jitter: delay,
            ..LinkConditions::default()
        });

        let mut took = Vec::new();
        for round in 0..50_u8 {
            let start = Instant::now();
            for part in 0..3 {
                network.brokers[0].send_to(&[round, part], network.frontend_address(1)).unwrap();
            }
            for part in 0..3 {
                assert_eq!(receive(&network.brokers[1]).0, [round, part]);
            }
            took.push(start.elapsed());
        }

        took.sort_unstable();
        assert!(took[0] >= delay, "{took:?}");

        // Check only the fastest round, because a busy machine may delay the others.
        assert!(took[0] < delay * 10, "{took:?}");
    }

    /// Prints how much latency the proxy adds on top of the configured delay: `cargo test --release -p sequor
    /// print_added_latency -- --nocapture`.
    #[test]
    fn print_added_latency() {
        for delay in [Duration::ZERO, Duration::from_micros(500), Duration::from_millis(5)] {
            let network = TestNetwork::new();
            network.proxy.set_all_link_conditions(LinkConditions { delay, ..LinkConditions::default() });
            let measure = |_| {
                let start = Instant::now();
                network.brokers[0].send_to(b"ping", network.frontend_address(1)).unwrap();
                receive(&network.brokers[1]);
                start.elapsed()
            };
            let mut added: Vec<_> =
                (0..200).map(measure).map(|took| took.checked_sub(delay).unwrap()).collect();
            added.sort_unstable();
            println!("{delay:?}: {:?} added at p50, {:?} at p99", added[100], added[198]);
        }
    }

    /// Prints the proxy's throughput: `cargo test --release -p sequor print_throughput -- --nocapture`.
    #[test]
    fn print_throughput() {
        const DATAGRAM_BYTES: usize = 6500;
        const BURST: usize = 16;
        const BURSTS: usize = 600;

        // The test's sockets have the kernel's default buffers of 200 KiB.
        const AHEAD: usize = 1;

        for delay in [Duration::ZERO, Duration::from_micros(100)] {
            let network = TestNetwork::new();
            network.proxy.set_all_link_conditions(LinkConditions { delay, ..LinkConditions::default() });
            let datagram = [7; DATAGRAM_BYTES];
            let mut buffer = [0; DATAGRAM_BYTES + 1];
            let send = || {
                (0..BURST).for_each(|_| {
                    _ = network.brokers[0].send_to(&datagram, network.frontend_address(1)).unwrap();
                });
            };
            let start = Instant::now();

            // Keep some bursts in flight, as a connection would, but never more than the socket buffers hold.
            (0..AHEAD).for_each(|_| send());
            for _ in AHEAD..BURSTS {
                send();
                for _ in 0..BURST {
                    assert_eq!(receive_into(&network.brokers[1], &mut buffer).0, DATAGRAM_BYTES);
                }
            }

            let bytes = DATAGRAM_BYTES * BURST * (BURSTS - AHEAD);
            println!("{delay:?}: {:.0} MB/s", bytes as f64 / start.elapsed().as_secs_f64() / 1e6);
        }
    }

    /// Waits until `datagrams` datagrams have been handled since `before`, and returns the change in the counters.
    fn wait_for_traffic(network: &TestNetwork, before: TrafficStats, datagrams: u64) -> TrafficStats {
        loop {
            let now = network.proxy.traffic_stats();
            let passed = TrafficStats {
                received: now.received - before.received,
                forwarded: now.forwarded - before.forwarded,
                lost: now.lost - before.lost,
                duplicated: now.duplicated - before.duplicated,
                reordered: now.reordered - before.reordered,
                overflowed: now.overflowed - before.overflowed,
            };
            if passed.forwarded + passed.lost + passed.overflowed >= datagrams {
                return passed;
            }
            std::thread::yield_now();
        }
    }

    fn gso_socket() -> BatchedUdpSocket {
        BatchedUdpSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap()
    }

    #[test]
    fn gso_batch_arrives_in_order_however_it_is_split() {
        let network = TestNetwork::new();
        let slow = LinkConditions { delay: Duration::from_millis(2), ..LinkConditions::default() };
        // More segments than one GSO send allows, and the largest possible datagram.
        let many = vec![7; 100 * 100 - 1];
        let largest = vec![7; 65_507];
        let batches =
            [(&b"one  two  three"[..], 5), (b"one  two  four", 5), (&many, 100), (&largest, 65_507)];
        for conditions in [LinkConditions::default(), slow] {
            network.proxy.set_all_link_conditions(conditions);
            for (bytes, stride) in batches {
                let count = datagram_count(bytes.len(), stride);
                let before = network.proxy.traffic_stats();
                assert_eq!(gso_socket().send(network.frontend_address(1), bytes, stride), count);
                for datagram in bytes.chunks(stride) {
                    assert!(
                        receive(&network.brokers[1]).0 == datagram,
                        "{conditions:?}: {count} of {stride} bytes"
                    );
                }
                let expected = TrafficStats { received: count, forwarded: count, ..TrafficStats::default() };
                assert_eq!(wait_for_traffic(&network, before, count), expected);
            }
        }
    }

    #[test]
    fn gso_batch_is_forwarded_whole() {
        let sender = gso_socket();
        if sender.supports_batching() {
            let broker = gso_socket();
            let relay = UdpProxy::start(&[broker.local_address().unwrap()], 1).unwrap();
            sender.send(relay.frontend_addresses()[0], b"one  two  three", 5);
            let mut buffer = [0; 64];
            let start = Instant::now();
            let batch = loop {
                match broker.receive(&mut buffer) {
                    Ok(batch) => break batch,
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
                }
                assert!(start.elapsed() < Duration::from_secs(10), "nothing arrives");
                std::thread::yield_now();
            };
            assert_eq!((batch.total_bytes, batch.datagram_bytes), (15, 5));
        }
    }

    #[test]
    fn faults_apply_to_each_datagram_of_a_gso_batch() {
        let network = TestNetwork::new();
        let batch = vec![7; 64];
        let send_with = |conditions| {
            let before = network.proxy.traffic_stats();
            network.proxy.set_all_link_conditions(conditions);
            gso_socket().send(network.frontend_address(1), &batch, 1);
            wait_for_traffic(&network, before, if conditions.duplicated > 0 { 128 } else { 64 })
        };
        let doubled = send_with(LinkConditions { duplicated: 1000, ..LinkConditions::default() });
        assert_eq!((doubled.received, doubled.duplicated, doubled.forwarded), (64, 64, 128));

        let cut = send_with(LinkConditions::CUT);
        assert_eq!((cut.received, cut.lost, cut.forwarded), (64, 64, 0));
        let bad = send_with(LinkConditions { lost: 500, ..LinkConditions::default() });
        assert!((1..64).contains(&bad.lost) && bad.lost + bad.forwarded == 64, "{bad:?}");
    }

    #[test]
    fn empty_datagram_is_forwarded() {
        let network = TestNetwork::new();
        network.brokers[0].send_to(b"", network.frontend_address(1)).unwrap();
        assert_eq!(receive(&network.brokers[1]), (Vec::new(), network.frontend_address(0)));
    }

    #[test]
    fn lossy_link_drops_and_duplicates_datagrams() {
        let network = TestNetwork::new();
        let bad = LinkConditions {
            lost: 300,
            duplicated: 300,
            reorder_delay: Duration::from_millis(1),
            ..LinkConditions::default()
        };
        network.proxy.set_link_conditions(ONE, TWO, bad);
        for number in 0..200_u8 {
            network.brokers[0].send_to(&[number], network.frontend_address(1)).unwrap();
        }

        while network.proxy.traffic_stats().received < 200 {
            std::thread::yield_now();
        }
        network.proxy.clear_link_faults();
        network.brokers[0].send_to(b"end", network.frontend_address(1)).unwrap();

        let mut seen = [0; 200];
        let mut arrived = 0;
        let traffic = loop {
            let (bytes, _) = receive(&network.brokers[1]);
            if bytes != b"end" {
                seen[usize::from(bytes[0])] += 1;
            }
            arrived += 1;
            let traffic = network.proxy.traffic_stats();
            if arrived == 201 - traffic.lost + traffic.duplicated {
                break traffic;
            }
        };

        let count = |times| seen.iter().filter(|seen| **seen == times).count() as u64;
        assert!(traffic.lost > 20 && traffic.duplicated > 20, "{traffic:?}");
        assert_eq!((count(0), count(2)), (traffic.lost, traffic.duplicated), "{traffic:?}");
    }
}
