//! Test helpers: a gateway in its own process, and an HTTP client that never retries.

use std::{
    io::{BufRead as _, BufReader},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    process::{Child, Command, Stdio},
    sync::{Mutex, mpsc},
    thread,
    time::Duration,
};

use axum::http::{Request, StatusCode, request::Builder};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{HeaderMap, body::Incoming};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::testing::Cluster;
use sequor_client::protocol::TopicRetention;
use tokio::time::timeout;

/// An address with port 0, so that the OS chooses a free port.
const ANY_PORT: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));
/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running gateway. It is killed when it is dropped.
pub(crate) struct Gateway {
    process: Child,
    /// What the gateway has logged. It is printed if the test fails.
    log_lines: Mutex<mpsc::Receiver<String>>,
    /// The gateway's base URL: `http://127.0.0.1:PORT`.
    pub(crate) url: String,
    /// The advertised address for Kafka clients, if the gateway serves them.
    pub(crate) kafka_address: Option<String>,
}

impl Gateway {
    /// Starts a gateway that also serves etcd's API, and waits until it is ready.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::start_with_args(cluster, &[])
    }

    pub(crate) fn start_with_args(cluster: &Cluster, args: &[&str]) -> Self {
        Self::start_with_exact_args(cluster, &[args, &["--etcd"]].concat())
    }

    pub(crate) fn start_with_exact_args(cluster: &Cluster, args: &[&str]) -> Self {
        Self::run(crate::cluster::subcommand("gateway"), cluster, ANY_PORT, args)
    }

    /// Starts a gateway that listens on `address`.
    pub(crate) fn start_at(cluster: &Cluster, address: SocketAddr) -> Self {
        Self::run(crate::cluster::subcommand("gateway"), cluster, address, &["--etcd"])
    }

    /// Starts a gateway with the given limit of open files.
    pub(crate) fn start_with_file_limit(cluster: &Cluster, files: usize, args: &[&str]) -> Self {
        let mut shell = Command::new("sh");
        let line = format!("ulimit -n {files} && exec \"$0\" \"$@\"");
        shell.args(["-c", &line, env!("CARGO_BIN_EXE_sequor"), "gateway", "--etcd"]);
        Self::run(shell, cluster, ANY_PORT, args)
    }

    fn run(mut program: Command, cluster: &Cluster, address: SocketAddr, args: &[&str]) -> Self {
        let mut process = program
            .env("SEQUOR_CONTEXT", cluster.dir().context_path())
            .args(["--listen", &address.to_string()])
            .args(args)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();

        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
        let mut kafka_address = None;
        let (sender, log_lines) = mpsc::channel();
        let ready = lines.find_map(|line| {
            let line = line.unwrap();
            sender.send(line.clone()).unwrap();
            if let Some((_, address)) = line.split_once("Kafka clients connect to ") {
                kafka_address = Some(address.to_owned());
            }
            let url = line.rsplit(' ').next()?;
            url.strip_suffix("/v1/log/TOPIC").or(url.strip_suffix("/readyz")).map(str::to_owned)
        });
        let url = ready.expect("the gateway prints its URL");
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { process, log_lines: Mutex::new(log_lines), url, kafka_address }
    }

    /// Waits until the gateway has logged a line that contains `text`.
    pub(crate) fn wait_for_log(&mut self, text: &str) {
        let lines = self.log_lines.get_mut().unwrap();
        while !lines.recv_timeout(TIMEOUT).expect(text).contains(text) {}
    }

    /// Sends a signal to the process, to pause or resume it.
    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Returns the most memory that the process has had, in MiB.
    #[cfg(target_os = "linux")]
    pub(crate) fn peak_memory_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
        kib.parse::<u64>().unwrap() >> 10
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ignored = self.process.kill();
        let _ignored = self.process.wait();
        if thread::panicking() {
            self.log_lines.get_mut().unwrap().iter().for_each(|line| eprintln!("gateway: {line}"));
        }
    }
}

/// A fully received HTTP response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: String,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

/// An HTTP client.
#[derive(Clone)]
pub(crate) struct Http(Client<HttpConnector, Full<Bytes>>);

impl Http {
    pub(crate) fn new() -> Self {
        Self(Client::builder(TokioExecutor::new()).retry_canceled_requests(false).build_http())
    }

    /// Sends a request. Returns `None` if the connection fails.
    pub(crate) async fn try_send(&self, request: Builder, body: &str) -> Option<HttpResponse> {
        let response = self.send_streaming(request, body).await?;
        let (parts, body) = response.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await.expect("the body arrives in time").ok()?;
        let body = String::from_utf8(body.to_bytes().to_vec()).unwrap();
        Some(HttpResponse { status: parts.status, headers: parts.headers, body })
    }

    pub(crate) async fn send(&self, request: Builder, body: &str) -> HttpResponse {
        self.try_send(request, body).await.expect("the gateway responds")
    }

    /// Sends a request and returns the response with its body still streaming.
    pub(crate) async fn send_streaming(
        &self,
        request: Builder,
        body: &str,
    ) -> Option<hyper::Response<Incoming>> {
        let request = request.body(Full::new(Bytes::copy_from_slice(body.as_bytes()))).unwrap();
        timeout(TIMEOUT, self.0.request(request)).await.expect("the gateway responds in time").ok()
    }

    /// Reads all messages of the log or a topic.
    pub(crate) async fn read_messages(&self, url: &str) -> Vec<serde_json::Value> {
        let mut all = Vec::new();
        let mut offset = "-1".to_owned();
        loop {
            let page = self.send(Request::get(format!("{url}?offset={offset}")), "").await;
            assert_eq!(page.status, 200, "{page:?}");
            all.extend(serde_json::from_str::<Vec<_>>(&page.body).unwrap());
            offset = page.header("stream-next-offset").unwrap().to_owned();
            if page.header("stream-up-to-date").is_some() {
                return all;
            }
        }
    }
}

pub(crate) async fn create_topic(cluster: &Cluster, name: &str) {
    let client = sequor_client::Client::connect(&cluster.client_config()).await.unwrap();
    client.topics().create(name, TopicRetention::default()).await.unwrap();
}

/// Builds an append request without a producer.
pub(crate) fn post(url: &str) -> Builder {
    Request::post(url).header("content-type", "application/json")
}

/// Builds an append request with the headers of an idempotent producer.
pub(crate) fn producer_append(url: &str, producer: &str, epoch: u64, sequence: u64) -> Builder {
    post(url).header("producer-id", producer).header("producer-epoch", epoch).header("producer-seq", sequence)
}

/// Reads events until `text` appears. Returns everything that was read.
pub(crate) async fn read_until(events: &mut Incoming, text: &str) -> String {
    let mut all = String::new();
    while !all.contains(text) {
        let frame = timeout(TIMEOUT, events.frame())
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {text}: {all}"));
        let Some(frame) = frame else { panic!("the events ended without {text}: {all}") };
        all += str::from_utf8(&frame.unwrap().into_data().unwrap()).unwrap();
    }
    all
}

/// Reads events until the stream ends, cleanly or with an error.
pub(crate) async fn read_to_end(events: &mut Incoming) -> String {
    let mut all = String::new();
    while let Some(Ok(frame)) = timeout(TIMEOUT, events.frame()).await.expect("the events end") {
        all += str::from_utf8(&frame.into_data().unwrap()).unwrap();
    }
    all
}
