//! A load generator for Durable Streams servers: measures append throughput, and the delivery latency to live readers.
//!
//! ```text
//!   load http://127.0.0.1:4437/v1/log [--in-flight 256] [--seconds 10] [--topics 1] [--bytes 100] [--tokens FILE]
//!   load http://127.0.0.1:4437/v1/log --readers 1000 [--messages 50] [--tokens FILE]
//! ```
//!
//! Each connection is a producer that sends one message per request, with its sequence number, and waits for the
//! response. The HTTP client is hand-written, so that the load generator leaves most of the CPU to the server. Prints
//! one line of JSON.
//!
//! `--tokens` takes the same file as the gateway's `--bearer-tokens`. The connections use its tokens round-robin.

use std::{
    env,
    error::Error,
    fs,
    process::ExitCode,
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    sync::{Barrier, mpsc},
    task::JoinSet,
};

type BoxResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The server under test, and the bearer tokens to send to it.
#[derive(Clone, Debug)]
struct Server {
    host: String,
    /// The path that the names of the topics are appended to.
    base_path: String,
    /// The bearer tokens to send. Empty if the server requires no token.
    bearer_tokens: Arc<[String]>,
}

/// A keep-alive HTTP connection.
struct Connection {
    socket: BufReader<TcpStream>,
    /// The headers that are sent with every request.
    common_headers: String,
}

impl Server {
    async fn connect(&self, number: u64) -> BoxResult<Connection> {
        let socket = TcpStream::connect(&self.host).await.map_err(|error| {
            format!(
                "cannot connect to {}: {error}. Is the server running, and does it allow this many connections?",
                self.host
            )
        })?;
        socket.set_nodelay(true)?;

        let mut common_headers = format!("host: {}\r\n", self.host);
        if !self.bearer_tokens.is_empty() {
            let token = &self.bearer_tokens[number as usize % self.bearer_tokens.len()];
            common_headers += &format!("authorization: Bearer {token}\r\n");
        }
        Ok(Connection { socket: BufReader::new(socket), common_headers })
    }

    async fn create_stream(&self, path: &str) -> BoxResult<()> {
        let mut connection = self.connect(0).await?;
        // Other servers need this request. sequor rejects it, and creates a topic with the first append.
        connection.send("PUT", path, TYPE, "").await?;

        match connection.send("POST", path, TYPE, "0").await? {
200 | 204 => Ok(()),
            status => Err(format!(
                "creating {path} failed with status {status}: a gateway with bearer tokens needs --tokens FILE, \
                 and the ACL rules `append topic:load*, read topic:load*, append producer:load*` for each name in it"
            )
            .into()),
        }
    }
}

impl Connection {
    /// Sends a request and returns the status. The response body is read and discarded.
    async fn send(&mut self, method: &str, path: &str, headers: &str, body: &str) -> BoxResult<u16> {
        let common_headers = &self.common_headers;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\n{common_headers}{headers}content-length: {length}\r\n\r\n{body}"
        );
        self.socket.get_mut().write_all(request.as_bytes()).await?;

        let mut line = String::new();
        let mut status = 0;
        let mut rest = 0;
        let mut is_chunked = false;
        loop {
            line.clear();
            if self.socket.read_line(&mut line).await? == 0 {
                return Err("the server closed a connection without a response: check its log".into());
            }

            if status == 0 {
                status = parse_number(line.split(' ').nth(1).unwrap_or_default(), "an HTTP status")?;
            } else if line == "\r\n" {
                break;
            } else if let Some(length) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                rest = parse_number(length.trim(), "a length")?;
            }
            is_chunked |= line.to_ascii_lowercase().starts_with("transfer-encoding: chunked");
        }

        self.socket.read_exact(&mut vec![0; rest]).await?;
        while is_chunked {
            line.clear();
            self.socket.read_line(&mut line).await?;
            let length = usize::from_str_radix(line.trim(), 16)?;
            self.socket.read_exact(&mut vec![0; length + 2]).await?;
            is_chunked = length > 0;
        }
        Ok(status)
    }
}

fn parse_number<T: FromStr>(text: &str, what: &str) -> BoxResult<T> {
    text.parse().map_err(|_| format!("`{text}` is not {what}").into())
}

fn flag_value(name: &str) -> Option<String> {
    env::args().skip_while(|arg| *arg != format!("--{name}")).nth(1)
}

fn numeric_flag(name: &str, default: u64) -> BoxResult<u64> {
    flag_value(name).map_or(Ok(default), |value| parse_number(&value, &format!("a number for --{name}")))
}

const TYPE: &str = "content-type: application/json\r\n";

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(line) => {
            println!("{line}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("load: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> BoxResult<String> {
    let url = env::args().nth(1).unwrap_or_default();
    let parts = url.strip_prefix("http://").and_then(|rest| rest.split_at_checked(rest.find('/')?));
    let (host, base_path) =
        parts.ok_or("the first argument must be a URL such as http://127.0.0.1:4437/v1/log")?;
    let lines = match flag_value("tokens") {
        Some(path) => fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?,
        None => String::new(),
    };
    let tokens = lines.lines().filter_map(|line| line.split_whitespace().nth(1)).map(str::to_owned);
    let server = Server { host: host.into(), base_path: base_path.into(), bearer_tokens: tokens.collect() };
    let run = std::process::id();
    match numeric_flag("readers", 0)? {
        0 => measure_appends(&server, run).await,
        readers => measure_live_reads(&server, run, readers, numeric_flag("messages", 50)?).await,
    }
}

/// Measures append throughput and latency.
async fn measure_appends(server: &Server, run: u32) -> BoxResult<String> {
    let base_path = &server.base_path;
    let in_flight = numeric_flag("in-flight", 256)?;
    let topics = numeric_flag("topics", 1)?.max(1);
    let time = Duration::from_secs(numeric_flag("seconds", 10)?);
    let bytes = numeric_flag("bytes", 100)? as usize;
    for topic in 0..topics {
        server.create_stream(&format!("{base_path}/load-{run}-{topic}")).await?;
    }

    let barrier = Arc::new(Barrier::new(in_flight as usize));
    let mut producers = JoinSet::new();
    for id in 0..in_flight {
        let mut connection = server.connect(id).await?;
        let barrier = Arc::clone(&barrier);
        let path = format!("{base_path}/load-{run}-{}", id % topics);
        producers.spawn(async move {
            barrier.wait().await;
            let start = Instant::now();
            let mut latencies = Vec::new();
            for number in 0.. {
                let body = format!("\"{number:0digits$}\"", digits = bytes.saturating_sub(2));
                let headers = format!(
                    "{TYPE}producer-id: load-{run}-{id}\r\nproducer-epoch: 0\r\nproducer-seq: {number}\r\n"
                );
                let sent = Instant::now();
                let status = connection.send("POST", &path, &headers, &body).await?;
                if status != 200 {
                    return Err(
                        format!("message {number} of producer {id} failed with status {status}").into()
                    );
                }

                latencies.push(sent.elapsed());
                if start.elapsed() > time {
                    break;
                }
            }
            BoxResult::Ok(latencies)
        });
    }

    let start = Instant::now();
    let mut latencies = Vec::new();
    while let Some(producer) = producers.join_next().await {
        latencies.extend(producer??);
    }

    let rate = latencies.len() as f64 / start.elapsed().as_secs_f64();
    let at = latency_ms_by_quantile(&mut latencies);
    Ok(format!("{{\"appends_s\":{rate:.0},\"p50_ms\":{:.1},\"p99_ms\":{:.1}}}", at(0.5), at(0.99)))
}

/// Measures how long it takes until all live readers have received a message.
async fn measure_live_reads(server: &Server, run: u32, readers: u64, messages: u64) -> BoxResult<String> {
    let base_path = &server.base_path;
    let path = format!("{base_path}/load-read-{run}");
    server.create_stream(&path).await?;

    let (sender, mut receiver) = mpsc::unbounded_channel();
    for id in 0..readers {
        let mut reader = server.connect(id).await?;
        let request = format!("GET {path}?offset=-1&live=sse HTTP/1.1\r\n{}\r\n", reader.common_headers);
        reader.socket.get_mut().write_all(request.as_bytes()).await?;

        let sender = sender.clone();
        tokio::spawn(async move {
            let mut line = String::new();
            while reader.socket.read_line(&mut line).await.unwrap_or(0) > 0 {
                if line.contains("message") || line.contains("upToDate") && !line.contains("message") {
                    let _ignored = sender.send(line.contains("message"));
                }
                line.clear();
            }
        });
    }

    drop(sender);
    let closed = "the server closed the connections of all readers: check its log";
    // Each reader reports once that it is up to date.
    for _ in 0..readers {
        receiver.recv().await.ok_or(closed)?;
    }

    // Connect only now, because servers close connections that are idle for a few seconds.
    let mut writer = server.connect(0).await?;
    let mut latencies = Vec::new();
    for number in 0..messages {
        let start = Instant::now();
        writer.send("POST", &path, TYPE, &format!("\"message {number}\"")).await?;
        let mut left = readers;
        while left > 0 {
            left -= u64::from(receiver.recv().await.ok_or(closed)?);
        }
        latencies.push(start.elapsed());
    }

    let at = latency_ms_by_quantile(&mut latencies);
    Ok(format!("{{\"readers\":{readers},\"delivery_p50_ms\":{:.1},\"p95_ms\":{:.1}}}", at(0.5), at(0.95)))
}

/// Returns a function that maps a quantile (0 to 1) to its latency in milliseconds.
fn latency_ms_by_quantile(latencies: &mut [Duration]) -> impl Fn(f64) -> f64 {
    latencies.sort_unstable();
    let at = |quantile: f64| {
        latencies.get((latencies.len() as f64 * quantile) as usize).copied().unwrap_or_default()
    };
    move |quantile| at(quantile).as_secs_f64() * 1000.0
}
