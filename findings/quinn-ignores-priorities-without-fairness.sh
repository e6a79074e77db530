#!/usr/bin/env bash
# quinn: with send_fairness(false), a stream that has started to send holds up streams with a higher priority
#
# Seen with  quinn-proto 0.11.19, the protocol implementation of quinn 0.11.12. Needs Cargo and a C compiler.
# Expected   The documentation of send_fairness says that it matters only among streams of equal priority, and that a
#            higher priority always wins. An urgent message therefore waits only for the packets that have already been
#            sent.
# Seen       The stream that has started keeps its turn until its buffer is empty. The script writes 1 MB to a stream
#            with priority 0, and then six bytes to a stream with priority 1, in simulated time:
#              fairness true , head start 1 ms: urgent message after 11693 bulk bytes
#              fairness false, head start 0 ms: urgent message after 1163 bulk bytes
#              fairness false, head start 1 ms: urgent message after 1000000 bulk bytes
#            A comment in PendingStreamsQueue::push_pending shows that this is intended, to reduce fragmentation.
# Matters    Heartbeats and other control messages wait behind bulk data, and can time out on a slow link.
# Do         Keep the default, send_fairness(true).
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src

cat > Cargo.toml << 'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
quinn-proto = { version = "=0.11.19", default-features = false, features = ["rustls-ring"] }
rcgen = { version = "=0.14.12", default-features = false, features = ["crypto", "ring"] }
rustls = { version = "=0.23.49", default-features = false, features = ["ring", "std"] }
END

cat > src/main.rs << 'END'
mod path;
use quinn_proto::{Dir, TransportConfig};
use std::time::Duration;

/// Returns how many bulk bytes have arrived when the urgent message arrives.
fn bulk_bytes_ahead(fairness: bool, head_start_ms: u64) -> usize {
    let mut transport = TransportConfig::default();
    transport.send_fairness(fairness);
    let mut path = path::Path::connect(transport, || Duration::from_millis(25));
    let [bulk, urgent] = [0, 1].map(|priority| {
        let id = path.sender().streams().open(Dir::Uni).unwrap();
        path.sender().send_stream(id).set_priority(priority).unwrap();
        id
    });
    assert_eq!(path.sender().send_stream(bulk).write(&vec![0; 1_000_000]), Ok(1_000_000));
    path.run(Duration::from_millis(head_start_ms));
    assert_eq!(path.sender().send_stream(urgent).write(b"urgent"), Ok(6));
    let start = path.now;
    while path.received.get(&urgent) != Some(&6) {
        assert!(path.now - start < Duration::from_secs(10), "the urgent message did not arrive");
        path.run(path::STEP);
    }
    let ahead = path.received[&bulk];
    println!("fairness {fairness:5}, head start {head_start_ms} ms: urgent message after {ahead} bulk bytes");
    ahead
}

fn main() {
    assert!(bulk_bytes_ahead(true, 1) < 50_000, "changed: priorities have no effect with fairness");
    assert!(bulk_bytes_ahead(false, 0) < 50_000, "changed: priorities have no effect before a stream starts");
    assert_eq!(bulk_bytes_ahead(false, 1), 1_000_000, "changed: the urgent message overtakes the bulk stream");
    println!("reproduced");
}
END

cat > src/path.rs << 'END'
//! A sender and a receiver in simulated time. The path between them loses nothing and has an unlimited queue.
use quinn_proto::*;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::{Duration, Instant}};

pub const STEP: Duration = Duration::from_micros(100);
const ADDRESSES: [&str; 2] = ["192.0.2.1:1", "192.0.2.2:1"];

pub struct Path {
    pub now: Instant,
    /// The number of bytes that the receiver has read from each stream.
    pub received: BTreeMap<StreamId, usize>,
    endpoints: [Endpoint; 2],
    connections: Vec<Connection>,
    /// For each direction: the packets in transit by arrival time and number, and when the link is free again.
    links: [(BTreeMap<(Instant, u64), Vec<u8>>, Instant); 2],
    packets: u64,
    delay: Box<dyn FnMut() -> Duration>,
}

impl Path {
    /// Connects over a link of 100 Mbit/s. `delay` returns the one-way delay of each packet.
    pub fn connect(transport: TransportConfig, delay: impl FnMut() -> Duration + 'static) -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let cert = rcgen::CertificateParams::new(["peer".into()]).unwrap().self_signed(&key).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let mut server = ServerConfig::with_single_cert(vec![cert.der().clone()], key).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let mut client = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        let transport = Arc::new(transport);
        server.transport_config(transport.clone());
        client.transport_config(transport);

        let endpoint = |server, seed| Endpoint::new(Arc::default(), server, false, Some([seed; 32]));
        let mut endpoints = [endpoint(None, 0), endpoint(Some(Arc::new(server)), 1)];
        let now = Instant::now();
        let connections = vec![endpoints[0].connect(now, client, ADDRESSES[1].parse().unwrap(), "peer").unwrap().1];
        let (links, delay) = ([(BTreeMap::new(), now), (BTreeMap::new(), now)], Box::new(delay));
        let mut path = Self { now, received: BTreeMap::new(), endpoints, connections, links, packets: 0, delay };
        path.run(Duration::from_secs(1));
        path
    }

    pub fn sender(&mut self) -> &mut Connection {
        &mut self.connections[0]
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += STEP;
            self.step(0);
            self.step(1);
        }
    }

    fn step(&mut self, side: usize) {
        let (now, endpoint, mut buffer) = (self.now, &mut self.endpoints[side], Vec::new());
        while let Some(packet) = self.links[side].0.first_entry().filter(|packet| packet.key().0 <= now) {
            let from: SocketAddr = ADDRESSES[1 - side].parse().unwrap();
            match endpoint.handle(now, from, None, None, packet.remove()[..].into(), &mut buffer) {
                Some(DatagramEvent::NewConnection(incoming)) => {
                    self.connections.push(endpoint.accept(incoming, now, &mut buffer, None).unwrap().1)
                }
                Some(DatagramEvent::ConnectionEvent(_, event)) => self.connections[side].handle_event(event),
                _ => {}
            }
        }
        let Some(connection) = self.connections.get_mut(side) else { return };
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(event) = endpoint.handle_event(ConnectionHandle(0), event) {
                connection.handle_event(event);
            }
        }
        while connection.poll().is_some() {}
        if side == 1 {
            self.received.extend(std::iter::from_fn(|| Some((connection.streams().accept(Dir::Uni)?, 0))));
            for (id, bytes) in &mut self.received {
                let mut stream = connection.recv_stream(*id);
                let mut chunks = stream.read(true).unwrap();
                while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
                    *bytes += chunk.bytes.len();
                }
                let _ = chunks.finalize();
            }
        }
        let (in_transit, free) = &mut self.links[1 - side];
        buffer.clear();
        while connection.poll_transmit(now, 1, &mut buffer).is_some() {
            *free = now.max(*free) + Duration::from_nanos(80 * buffer.len() as u64);
            self.packets += 1;
            in_transit.insert((*free + (self.delay)(), self.packets), std::mem::take(&mut buffer));
        }
    }
}
END

cargo run --quiet
