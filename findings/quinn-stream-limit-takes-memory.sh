#!/usr/bin/env bash
# quinn: a generous limit for streams takes memory in every connection, whether a stream is opened or not
#
# Seen with  quinn 0.11.12 with quinn-proto 0.11.19. Needs Rust 1.85 or later, and a C compiler.
# Expected   max_concurrent_bidi_streams is a limit: 16,384 streams that nobody opens cost nothing.
# Seen       The receiver of a connection allocates room for each stream that may be opened, as soon as the connection begins.
#            With the default limit of 100, an idle connection takes 76 kB at both ends together; with 16,384, it takes 1.4 MB.
#            The documentation speaks of a worst case alone: the limit times the window of a stream.
# Matters    A server that lets each client watch thousands of things has room for hundreds of clients, not for thousands.
# Do         Begin with a small limit. Raise it by Connection::set_max_concurrent_bi_streams when half of the streams are open.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cd "$work"
cat > Cargo.toml << 'END'
[package]
name = "idle"
edition = "2024"

[dependencies]
quinn = { version = "=0.11.12", default-features = false, features = ["runtime-tokio", "rustls-ring"] }
quinn-proto = "=0.11.19"
rcgen = { version = "=0.14.12", default-features = false, features = ["crypto", "ring"] }
rustls = { version = "=0.23.49", default-features = false, features = ["ring", "std"] }
tokio = { version = "=1.54.2", features = ["rt", "macros"] }
END
cat > src/main.rs << 'END'
//! Opens 100 connections to itself, and says how much memory each of them takes. kB.
use std::sync::Arc;

fn memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let streams: u32 = std::env::args().nth(1).unwrap().parse().unwrap();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let mut server = quinn::ServerConfig::with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    let mut transport = quinn::TransportConfig::default();
    transport.max_concurrent_bidi_streams(streams.into());
    server.transport_config(Arc::new(transport));
    let server = quinn::Endpoint::server(server, "127.0.0.1:0".parse().unwrap()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let mut client = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    client.set_default_client_config(quinn::ClientConfig::with_root_certificates(Arc::new(roots)).unwrap());

    let (before, mut open) = (memory(), Vec::new());
    for _ in 0..100 {
        let accepted = async { server.accept().await.unwrap().await.unwrap() };
        let connected = async {
            client.connect(server.local_addr().unwrap(), "localhost").unwrap().await.unwrap()
        };
        open.push(tokio::join!(accepted, connected));
    }
    println!("{}", (memory() - before) / 100);
}
END
cargo build --quiet --release
usual=$(target/release/idle 100) generous=$(target/release/idle 16384)
echo "an idle connection takes $usual kB with a limit of 100 streams, and $generous kB with a limit of 16,384"
[ "$generous" -gt $((usual * 8)) ] || { echo "This is not what the top of the script says."; exit 1; }
