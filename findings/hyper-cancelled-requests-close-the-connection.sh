#!/usr/bin/env bash
# hyper: a client that cancels 21 requests while the server is busy loses its HTTP/2 connection
#
# Seen with  hyper 1.13.1 with h2 0.4.21. Needs Rust 1.85 or later.
# Expected   Cancelling a request affects only that request, as long as the client stays within the announced limit of
#            concurrent streams (200 by default).
# Seen       After 20 cancellations that the server reads at once, the next request succeeds. After 21, the server sends
#            GOAWAY with ENHANCE_YOUR_CALM ("too_many_resets"), and the next request fails. This is h2's defence against
#            the rapid reset attack. Clients cannot learn its threshold.
# Matters    gRPC clients cancel a request when its deadline expires, and under load many deadlines expire together. All
#            other calls on the connection then fail, long-lived streams included.
# Do         Set max_pending_accept_reset_streams to the value of max_concurrent_streams.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cd "$work"
cat > Cargo.toml << 'END'
[package]
name = "cancel"
edition = "2024"

[dependencies]
h2 = "=0.4.21"
hyper = { version = "=1.13.1", features = ["http2", "server"] }
hyper-util = { version = "=0.1.22", features = ["tokio"] }
tokio = { version = "=1.54.2", features = ["io-util", "macros", "rt"] }
END
cat > src/main.rs << 'END'
//! Cancels some requests before the server reads them. Prints the outcome of the next request.
use hyper::{Request, Response, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let cancelled: usize = std::env::args().nth(1).unwrap().parse().unwrap();
    let (near, far) = tokio::io::duplex(1 << 16);
    let (mut client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    for _ in 0..cancelled {
        client = client.ready().await.unwrap();
        let request = Request::get("http://localhost/").body(()).unwrap();
        let (_response, mut stream) = client.send_request(request, true).unwrap();
        tokio::task::yield_now().await;
        stream.send_reset(h2::Reason::CANCEL);
        tokio::task::yield_now().await;
    }
    // The server was busy until now.
    let service = service_fn(async |_| Ok::<_, String>(Response::new(String::new())));
    tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service));
    let request = Request::get("http://localhost/").body(()).unwrap();
    let next = async { client.ready().await?.send_request(request, true)?.0.await };
    match next.await {
        Ok(response) => println!("{}", response.status()),
        Err(error) => println!("{error}"),
    }
}
END
cargo build --quiet
twenty=$(target/debug/cancel 20) more=$(target/debug/cancel 21)
echo "after 20 cancellations: $twenty"
echo "after 21 cancellations: $more"
[[ $twenty == "200 OK" && $more == *too_many_resets* ]] ||
    { echo "This is not what the top of the script says."; exit 1; }
