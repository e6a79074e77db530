#!/usr/bin/env bash
# quinn: with a reduced ACK frequency, raising only one loss threshold does not help on a path that reorders packets
#
# Seen with  quinn-proto 0.11.19, the protocol implementation of quinn 0.11.12. Needs Cargo and a C compiler.
#            The simulated path has 100 Mbit/s and a round trip of 50 ms. It delays each packet by another 0 to 2 ms,
#            and loses none. The congestion controller is the default, Cubic. The ACK frequency has an
#            ack_eliciting_threshold of 10.
# Expected   Raising packet_threshold is enough, because the default time_threshold of 9/8 allows for about 6 ms.
# Seen       quinn still declares packets lost, and uses less than 1 % of the link until time_threshold is raised too.
#            The second column is the reordering_threshold of AckFrequencyConfig. A dash means no AckFrequencyConfig.
#               jitter  reordering  packet   time   MB/s  declared lost
#                 0 us           2       3  1.125  11.40              0    control: no reordering
#              2000 us           2       3  1.125   0.06            223    the default thresholds
#              2000 us           2    1000  1.125   0.07            236
#              2000 us           2       3    1.5   0.12            116
#              2000 us           2    1000    1.5  11.36              0    both raised
#              2000 us         999    1000  1.125   0.22             97    packet_threshold - 1, as documented
#              2000 us           1    1000  1.125  11.44              8
#              2000 us           -       3  1.125   0.20             58
#              2000 us           -    1000  1.125  11.45              3
#            The likely cause: with a reordering_threshold above 1, the arrival of a late packet does not trigger an
#            immediate ACK. The ACK may wait for 25 ms, and the sender's loss timer expires first.
# Matters    A transfer is over 100 times slower than the path allows, and the obvious setting has no effect.
# Do         Raise both thresholds. Or raise packet_threshold, and set reordering_threshold to 1 or leave the ACK
#            frequency unconfigured. Higher thresholds delay the detection of real losses.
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
use quinn_proto::{AckFrequencyConfig, Dir, TransportConfig};
use std::time::Duration;

/// Sends for 5 s with each of three seeds, and returns the mean rate in MB/s.
/// `reordering` is the `reordering_threshold` of the ACK frequency configuration, if there is one.
fn rate(jitter_us: u64, reordering: Option<u32>, packets: u32, round_trips: f32) -> f64 {
    let (mut bytes, mut lost) = (0, 0);
    for mut random in 1..=3_u64 {
        let mut transport = TransportConfig::default();
        transport.packet_threshold(packets).time_threshold(round_trips);
        transport.ack_frequency_config(reordering.map(|reordering| {
            let mut acks = AckFrequencyConfig::default();
            acks.ack_eliciting_threshold(10_u32.into()).reordering_threshold(reordering.into());
            acks
        }));
        let mut path = path::Path::connect(transport, move || {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1);
            Duration::from_micros(25_000 + (random >> 33) % (jitter_us + 1))
        });
        let (id, data) = (path.sender().streams().open(Dir::Uni).unwrap(), vec![0; 200_000]);
        for _ in 0..500 {
            let _may_be_blocked = path.sender().send_stream(id).write(&data);
            path.run(Duration::from_millis(10));
        }
        bytes += path.received[&id];
        lost += path.sender().stats().path.lost_packets;
    }
    let (rate, reordering) = (bytes as f64 / 15e6, reordering.map_or("-".into(), |value| value.to_string()));
    println!("{jitter_us:6} us {reordering:>11} {packets:7} {round_trips:6} {rate:6.2} {lost:14}");
    rate
}

fn main() {
    println!("   jitter  reordering  packet   time   MB/s  declared lost");
    let as_stated = [
        rate(0, Some(2), 3, 1.125) > 8.0,
        rate(2000, Some(2), 3, 1.125) < 1.0,
        rate(2000, Some(2), 1000, 1.125) < 1.0,
        rate(2000, Some(2), 3, 1.5) < 1.0,
        rate(2000, Some(2), 1000, 1.5) > 8.0,
        rate(2000, Some(999), 1000, 1.125) < 1.0,
        rate(2000, Some(1), 1000, 1.125) > 8.0,
        rate(2000, None, 3, 1.125) < 1.0,
        rate(2000, None, 1000, 1.125) > 8.0,
    ];
    assert_eq!(as_stated, [true; 9], "changed: a row differs from the header");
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
