//! The lines for nginx in `docs/streams.md`, as they stand there, before two gateways that are killed.

use std::{
    env, fs,
    io::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use axum::http::Request;
use sequor_broker::testing::Cluster;
use sequor_cli_common::ports::free_addresses;
use tokio::{net::TcpStream, task::JoinHandle, time::sleep};

use crate::{
    gateway::{Gateway, Http, numbered, until},
    once::check,
};

/// Pause between two looks, and the longest wait.
const PAUSE: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(20);
/// What a page of the documentation has for its reader's machine, in the order of [`free_addresses`] here.
const DOCUMENTED: [&str; 3] = ["127.0.0.1:8080", "127.0.0.1:4437", "127.0.0.1:4438"];

/// A running nginx. It ends when it is dropped.
struct Nginx(Child);

impl Nginx {
    /// Starts one with the lines of the page, at other addresses.
    async fn start(program: &Path, folder: &Path, addresses: &[SocketAddr]) -> Self {
        let page = include_str!("../../../docs/streams.md");
        let lines = page.split("```nginx\n").nth(1).unwrap().split("```").next().unwrap();
        let lines = DOCUMENTED.iter().zip(addresses).fold(lines.to_owned(), |lines, (there, here)| {
            assert!(lines.contains(there), "{there} is not in the page");
            lines.replace(there, &here.to_string())
        });
        let own = folder.display();
        let around = format!(
            "daemon off; master_process off; pid {own}/pid; error_log {own}/errors; events {{}}\nhttp {{ access_log off; \
             client_body_temp_path {own}/bodies; proxy_temp_path {own}/answers; fastcgi_temp_path {own}/1; \
             uwsgi_temp_path {own}/2; scgi_temp_path {own}/3;\n{lines}}}"
        );
        let conf = folder.join("nginx.conf");
        fs::write(&conf, around).unwrap();
        let errors = folder.join("errors");
        let nginx = Self(Command::new(program).arg("-e").arg(&errors).arg("-c").arg(&conf).spawn().unwrap());
        let begun = Instant::now();
        while TcpStream::connect(addresses[0]).await.is_err() {
            let said = || fs::read_to_string(&errors).unwrap_or_default();
            assert!(begun.elapsed() < PATIENCE, "nginx does not listen: {}", said());
            sleep(PAUSE).await;
        }
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _gone = self.0.wait();
    }
}

/// None: it is not installed. In `.ci/run`, that is an error.
fn find_nginx() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|folder| folder.join("nginx"))
        .find(|nginx| nginx.exists());
    if found.is_none() {
        assert!(env::var_os("SEQUOR_TEST_ALL").is_none(), "nginx is not installed");
        // `eprintln` would only be seen if the test fails.
        let _ = writeln!(
            std::io::stderr(),
            "nginx is not installed: its lines in docs/streams.md are not tested"
        );
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_repeats_what_a_dead_gateway_has_not_answered() {
    let Some(program) = find_nginx() else { return };
    let (cluster, folder) = (Cluster::start(1).await.unwrap(), tempfile::tempdir().unwrap());
    let addresses = free_addresses(3).unwrap();
    let mut gateways: Vec<_> = addresses[1..].iter().map(|at| Gateway::start_at(&cluster, *at)).collect();
    let _nginx = Nginx::start(&program, folder.path(), &addresses).await;
    let (http, url) = (Http::new(), format!("http://{}/v1/stream/orders", addresses[0]));
    http.create(&url).await;

    // Nobody repeats anything here, as the official producers do not.
    let is_over = Arc::new(AtomicBool::new(false));
    let stored: Arc<[AtomicU64; 4]> = Arc::default();
    let producers = (0..4).map(|id| {
        let (http, url, is_over, all) =
            (http.clone(), url.clone(), Arc::clone(&is_over), Arc::clone(&stored));
        tokio::spawn(async move {
            let producer = format!("p{id}");
            for number in 0.. {
                if is_over.load(Ordering::Relaxed) {
                    return number;
                }
                let body = format!(r#"{{"producer":"{producer}","number":{number}}}"#);
                let stored = http.send(numbered(&url, &producer, 0, number), &body).await;
                assert!(stored.status.is_success(), "{producer} {number}: {stored:?}");
                all[id].fetch_add(1, Ordering::Relaxed);
            }
            unreachable!("numbers do not end")
        })
    });
    let producers: Vec<_> = producers.collect();
    for round in 0..4 {
        let (gateway, at) = (&mut gateways[round % 2], addresses[1 + round % 2]);
        gateway.kill();
        // A live reader has each message at once, from the one that is left.
        let live = Request::get(format!("{url}?offset=now&live=sse"));
        until(&mut http.open(live, "").await.unwrap().into_body(), "producer").await;
        *gateway = Gateway::start_at(&cluster, at);
        // nginx may have tried this one in vain for a request that the other still has. If that one died now, nobody
        // would be left for the request.
        for stored in &*stored {
            let before = stored.load(Ordering::Relaxed);
            while stored.load(Ordering::Relaxed) < before + 2
                && !producers.iter().any(JoinHandle::is_finished)
            {
                sleep(PAUSE).await;
            }
        }
    }
    is_over.store(true, Ordering::Relaxed);
    let mut sent = Vec::new();
    for producer in producers {
        sent.push(producer.await.unwrap());
    }
    check(&http.read(&url).await, sent.into_iter().enumerate());

    let last = http.send(Request::get(format!("{url}?offset=now")), "").await;
    let next = last.header("stream-next-offset").unwrap();
    let poll = http.send(Request::get(format!("{url}?offset={next}&live=long-poll")), "");
    let write = http.send(Request::post(&url).header("content-type", "application/json"), "7");
    let (polled, written) = tokio::join!(poll, write);
    assert_eq!((polled.body.as_str(), written.status.as_u16()), ("[7]", 204));
    // What a page of another site sends is still refused.
    let foreign = http.send(Request::get(&url).header("host", "evil.example"), "").await;
    assert_eq!(foreign.status, 421);
    cluster.stop().await.unwrap();
}
