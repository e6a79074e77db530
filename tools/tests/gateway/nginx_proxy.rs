//! Tests the nginx configuration from `docs/http.md`, verbatim, in front of two gateways that get killed.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use axum::http::Request;
use sequor_broker::testing::Cluster;
use sequor_cli_common::free_ports::reserve_free_addresses;
use sequor_test_support::require_program;
use tokio::{net::TcpStream, task::JoinHandle, time::sleep};

use crate::gateway::{
    exactly_once::assert_exactly_once,
    gateway_harness::{Gateway, Http, create_topic, producer_append, read_until},
};

/// The polling interval and the timeout for waiting on a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(20);
/// The addresses that the documentation uses. The test replaces them, in order, with those from
/// [`reserve_free_addresses`].
const DOCUMENTED: [&str; 3] = ["127.0.0.1:8080", "127.0.0.1:4437", "127.0.0.1:4438"];

/// A running nginx. It is killed on drop.
struct Nginx(Child);

impl Nginx {
    /// Starts nginx with the documented configuration, with its addresses replaced by `addresses`.
    async fn start(program: &Path, dir: &Path, addresses: &[SocketAddr]) -> Self {
        let page = include_str!("../../../docs/http.md");
        let lines = page.split("```nginx\n").nth(1).unwrap().split("```").next().unwrap();
        let lines = DOCUMENTED.iter().zip(addresses).fold(lines.to_owned(), |lines, (documented, actual)| {
            assert!(lines.contains(documented), "{documented} is not in the documented configuration");
            lines.replace(documented, &actual.to_string())
        });
        let own = dir.display();
        let around = format!(
            "daemon off; master_process off; pid {own}/pid; error_log {own}/errors; events {{}}\nhttp \
             {{ access_log off; \
             client_body_temp_path {own}/bodies; proxy_temp_path {own}/answers; fastcgi_temp_path {own}/1; \
             uwsgi_temp_path {own}/2; scgi_temp_path {own}/3;\n{lines}}}"
        );

        let conf = dir.join("nginx.conf");
        fs::write(&conf, around).unwrap();
        let errors = dir.join("errors");
        let nginx = Self(Command::new(program).arg("-e").arg(&errors).arg("-c").arg(&conf).spawn().unwrap());
        let started = Instant::now();
        while TcpStream::connect(addresses[0]).await.is_err() {
            let error_log = || fs::read_to_string(&errors).unwrap_or_default();
            assert!(started.elapsed() < TIMEOUT, "nginx is not listening: {}", error_log());
            sleep(POLL_INTERVAL).await;
        }
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ignored = self.0.kill();
        let _ignored = self.0.wait();
    }
}

#[test]
async fn nginx_retries_requests_that_a_killed_gateway_did_not_respond_to() {
    let program = require_program("nginx");
    let cluster = Cluster::start(1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let addresses = reserve_free_addresses(3).unwrap();
    let mut gateways: Vec<_> = addresses[1..].iter().map(|at| Gateway::start_at(&cluster, *at)).collect();
    let _nginx = Nginx::start(&program, dir.path(), &addresses).await;
    let http = Http::new();
    let url = format!("http://{}/v1/log/orders", addresses[0]);
    create_topic(&cluster, "orders").await;

    // Like the official producers, these producers never retry.
    let stop = Arc::new(AtomicBool::new(false));
    let stored: Arc<[AtomicU64; 4]> = Arc::default();
    let producers = (0..4).map(|id| {
        let http = http.clone();
        let url = url.clone();
        let stop = Arc::clone(&stop);
        let all = Arc::clone(&stored);
        tokio::spawn(async move {
            let producer = format!("p{id}");
            for number in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return number;
                }
                let body = format!(r#"{{"producer":"{producer}","number":{number}}}"#);
                let stored = http.send(producer_append(&url, &producer, 0, number), &body).await;
                assert!(stored.status.is_success(), "{producer} {number}: {stored:?}");
                all[id].fetch_add(1, Ordering::Relaxed);
            }
            unreachable!("the loop is endless")
        })
    });
    let producers: Vec<_> = producers.collect();
    for round in 0..4 {
        let gateway = &mut gateways[round % 2];
        let at = addresses[1 + round % 2];
        gateway.kill();

        // A live reader receives each message immediately, from the surviving gateway.
        let live = Request::get(format!("{url}?offset=now&live=sse"));
        read_until(&mut http.send_streaming(live, "").await.unwrap().into_body(), "producer").await;
        *gateway = Gateway::start_at(&cluster, at);

        // nginx may already have failed over a request from the first gateway to the second, which is still serving it.
        // Killing the second gateway now would leave no upstream for that request, so wait until the producers make
        // progress.
        for stored in &*stored {
            let before = stored.load(Ordering::Relaxed);
            while stored.load(Ordering::Relaxed) < before + 2
                && !producers.iter().any(JoinHandle::is_finished)
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
    stop.store(true, Ordering::Relaxed);
    let mut sent = Vec::new();
    for producer in producers {
        sent.push(producer.await.unwrap());
    }
    assert_exactly_once(&http.read_messages(&url).await, sent.into_iter().enumerate());

    let last = http.send(Request::get(format!("{url}?offset=now")), "").await;
    let next = last.header("stream-next-offset").unwrap();
    let poll = http.send(Request::get(format!("{url}?offset={next}&live=long-poll")), "");
    let write = http.send(Request::post(&url).header("content-type", "application/json"), "7");
    let (polled, written) = tokio::join!(poll, write);
    assert_eq!((polled.body.as_str(), written.status.as_u16()), ("[7]", 204));
    // A request with a foreign `Host` is still rejected.
    let foreign = http.send(Request::get(&url).header("host", "evil.example"), "").await;
    assert_eq!(foreign.status, 421);
    cluster.stop().await.unwrap();
}
