#!/usr/bin/env bash
# quinn: a connection puts at most 10 packets into one send, although its socket takes 64
#
# Seen with  quinn 0.11.12, quinn-udp 0.5.16. Needs Linux with UDP segmentation offload (GSO), Cargo and a C compiler.
# Expected   A bulk transfer fills a send as far as the socket allows. With packets of 1,452 bytes, the largest that
#            quinn uses by default, 45 fit into the 64 kB of a send.
# Seen       Even with a congestion window that is larger than the transfer, the average does not exceed 10:
#              the socket takes 64 packets; a send has 10.0 packets and 14.5 kB
#            The limit is deliberate: the private constant MAX_TRANSMIT_SEGMENTS saves memory. No setting changes it.
# Matters    At an MTU of 1,500, a bulk transfer needs a system call for every 14.5 kB.
# Do         Use larger packets if the path allows them, or drive quinn-proto directly: its `poll_transmit` takes the
#            number of packets as an argument.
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
quinn = { version = "=0.11.12", default-features = false, features = ["runtime-tokio", "rustls-ring"] }
quinn-udp = { version = "=0.5.16", default-features = false }
rcgen = { version = "=0.14.12", default-features = false, features = ["crypto", "ring"] }
tokio = { version = "=1.54.2", features = ["rt"] }

[profile.dev]
debug = false
END

cat > src/main.rs << 'END'
use quinn::{congestion::CubicConfig, *};
use std::{net::UdpSocket, sync::Arc};

const BYTES: usize = 50_000_000;

async fn transfer() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let cert = rcgen::CertificateParams::new(["peer".into()]).unwrap().self_signed(&key).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let server = ServerConfig::with_single_cert(vec![cert.der().clone()], key).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(cert.der().clone()).unwrap();
    let mut client = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
    let mut cubic = CubicConfig::default();
    let mut transport = TransportConfig::default();
    cubic.initial_window(2 * BYTES as u64);
    transport.congestion_controller_factory(Arc::new(cubic)).initial_mtu(1452);
    client.transport_config(Arc::new(transport));

    let socket = TokioRuntime.wrap_udp_socket(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    let segments = socket.max_transmit_segments();
    let sender = Endpoint::new_with_abstract_socket(Default::default(), None, socket, Arc::new(TokioRuntime)).unwrap();
    let receiver = Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let connecting = sender.connect_with(client, receiver.local_addr().unwrap(), "peer").unwrap();
    let received = tokio::spawn(async move {
        let connection = receiver.accept().await.unwrap().await.unwrap();
        connection.accept_uni().await.unwrap().read_to_end(BYTES).await.unwrap().len()
    });
    let connection = connecting.await.unwrap();
    let mut stream = connection.open_uni().await.unwrap();
    stream.write_all(&vec![0; BYTES]).await.unwrap();
    stream.finish().unwrap();
    assert_eq!(received.await.unwrap(), BYTES);

    let UdpStats { datagrams, bytes, ios, .. } = connection.stats().udp_tx;
    let packets = datagrams as f64 / ios as f64;
    let size = bytes as f64 / ios as f64 / 1000.0;
    println!("the socket takes {segments} packets; a send has {packets:.1} packets and {size:.1} kB");
    assert_eq!(segments, 64, "changed: the socket has another limit");
    assert!((8.5..=10.0).contains(&packets), "changed: a send has another number of packets");
    println!("reproduced");
}

fn main() {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(transfer());
}
END

cargo run --quiet
