//! Benchmark driver for peer systems. All of them get the same single-threaded closed loop as the client of
//! `sequor-lab bench append`.
//!
//! A point is *batch x in flight*: the number of records per request, and the number of requests that are always in
//! flight. `--how` selects how a multi-record request is sent to each system:
//!
//! | `--how` | etcd | NATS | ZooKeeper | Kafka |
//! |---|---|---|---|---|
//! | `each` | a put per record | a publish per record | a setData per record | a message per record, client-batched |
//! | `txn` | one transaction of puts | one atomic batch (2.12 and later) | one multi of setData | - |
//! | `value` | one put of all the bytes | one publish of all the bytes | one setData of all the bytes | - |
//!
//! A request is complete when all of its records are acknowledged. `value` is by far the cheapest, but readers cannot
//! see individual records: it shows the upper bound of the system's log.
//!
//! Each system runs in its fastest setup: no TLS, requests sent to the leader, and keys that are overwritten so that
//! its state stays small.
//!
//! `--rate` and `--topics` select other workloads, which send single records.
//!
//! | file | contents |
//! |---|---|
//! | `load.rs` | the closed loop |
//! | `end_to_end.rs` | `--rate`: the latency from a writer to a reader, in an open loop |
//! | `topics.rs` | `--topics`: the throughput of one writer with interleaved topics |
//! | `records.rs` | the writer and the reader of these two workloads |
//! | `keys.rs` | the etcd key-value workload, for `benches/perf/keys.sh` |
//! | `etcd.rs`, `nats.rs`, `zookeeper.rs`, `kafka.rs` | how to write to each system, and read from it |

mod end_to_end;
mod etcd;
#[cfg(feature = "kafka")]
mod kafka;
mod keys;
mod load;
#[path = "../../../src/measurement.rs"]
mod measurement;
mod nats;
#[path = "../../../src/process_cpu_time.rs"]
mod process_cpu_time;
mod records;
#[path = "../../../src/sweep_point.rs"]
mod sweep_point;
mod topics;
mod zookeeper;

use std::{process::ExitCode, time::Duration};

use bytes::Bytes;
use clap::{Parser, ValueEnum};
use serde_json::{Value, json};

use self::{
    end_to_end::{RateLoad, RateResult},
    load::{Load, PeerError},
    measurement::{BenchmarkOutput, Measurement},
    sweep_point::LoadPoint,
    topics::{Throughput, TopicsLoad},
};

/// Benchmark a running peer system, and print the results in the format of `sequor-lab bench append -o json`.
#[derive(Debug, Parser)]
#[command(
    name = "peer-driver",
    after_help = "\
Examples:
  peer-driver etcd --endpoint 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 --point 1x1,1x256
  peer-driver etcd --endpoint 127.0.0.1:2379 --point 100x16 --how txn --seconds 30
  peer-driver kafka --endpoint 127.0.0.1:9092 --point 1000x16 --flush-messages 1
  peer-driver nats --endpoint 127.0.0.1:4222 --rate 5000 --size 1024 --seconds 30"
)]
struct Cli {
    /// The system to measure.
    system: System,

    /// Client addresses of the nodes, as comma-separated host:port.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoint: Vec<String>,

    /// Loads to measure, as comma-separated BATCHxIN_FLIGHT: records per request, and requests in flight.
    #[arg(long, value_delimiter = ',', default_value = "1x1")]
    point: Vec<LoadPoint>,

    /// How to send a request with more than one record.
    #[arg(long, default_value = "each")]
    how: BatchMode,

    /// Send this many records per second on a fixed schedule, and measure the latency to a reader.
    #[arg(long, conflicts_with_all = ["point", "keys"], value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: Option<u32>,

    /// Kafka and NATS only: send single records to this many topics in turn, as fast as possible.
    #[arg(long, conflicts_with_all = ["point", "keys", "rate"], value_parser = clap::value_parser!(u16).range(1..))]
    topics: Option<u16>,

    /// Size of a record in bytes.
    #[arg(long, default_value = "128")]
    size: usize,

    /// How long to measure each point, in seconds.
    #[arg(long, default_value = "5", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,

    /// Warm-up time before each point, in seconds.
    #[arg(long, default_value = "2", value_parser = clap::value_parser!(u64).range(0..=600))]
    warm_up: u64,

    /// Process IDs of the nodes, whose CPU time is measured.
    #[arg(long, value_delimiter = ',')]
    process: Vec<u32>,

    /// etcd only: write this many keys, then run each --op at each --point on them, as `sequor-lab bench kv` does.
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..))]
    keys: Option<u64>,

    /// Operations to run on the keys.
    #[arg(long, value_delimiter = ',', default_value = "put,get,txn", requires = "keys")]
    op: Vec<Op>,

    /// With --keys: start this many watchers, and measure how long a change takes to reach the last one.
    #[arg(long, default_value = "0", requires = "keys")]
    watchers: u64,

    /// Kafka only: fsync after this many messages (the topic's `flush.messages`). Default: never.
    #[arg(long)]
    flush_messages: Option<u64>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum System {
    Etcd,
    Nats,
    Zookeeper,
    Kafka,
}

/// How a request with more than one record is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BatchMode {
    /// One request to the system per record.
    Each,
    /// One atomic request with all records.
    Txn,
    /// One record that holds the bytes of all records.
    Value,
}

/// An operation of the key-value workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Op {
    /// Write one key.
    Put,
    /// Read one key, linearizably.
    Get,
    /// Compare two keys and write two, in one transaction.
    Txn,
}

/// The payload of a request, and how it is sent.
#[derive(Clone, Debug)]
pub(crate) struct RequestShape {
    pub(crate) how: BatchMode,
    pub(crate) point: LoadPoint,
    /// The value of one record.
    pub(crate) record: Bytes,
    /// A value as large as all records of a request together.
    pub(crate) whole: Bytes,
}

impl RequestShape {
    fn new(how: BatchMode, point: LoadPoint, size: usize) -> Self {
        let all = usize::try_from(point.batch).unwrap_or(usize::MAX).saturating_mul(size);
        // All modes are equivalent for a single record.
        let how = if point.batch == 1 { BatchMode::Each } else { how };
        Self { how, point, record: vec![0x5a; size].into(), whole: vec![0x5a; all].into() }
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let output = runtime.map_err(PeerError::Runtime).and_then(|runtime| runtime.block_on(run(&cli)));
    match output {
        Ok(output) => {
            println!("{output}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("peer-driver: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected workload, and returns its output.
async fn run(cli: &Cli) -> Result<Value, PeerError> {
    if let Some(rate) = cli.rate {
        let result = measure_rate(cli, rate).await?;
        return Ok(json!({ "results": [result] }));
    }
    if let Some(count) = cli.topics {
        let result = measure_topics(cli, count.into()).await?;
        return Ok(json!({ "results": [result] }));
    }
    let output = BenchmarkOutput { results: measure(cli).await? };
    Ok(json!(output))
}

async fn measure_rate(cli: &Cli, rate: u32) -> Result<RateResult, PeerError> {
    let warm_up = Duration::from_secs(cli.warm_up);
    let load = RateLoad { rate, size: cli.size, warm_up, time: Duration::from_secs(cli.seconds) };
    match cli.system {
        System::Etcd => {
            let (writer, mut reader) = etcd::writer_and_reader(&cli.endpoint).await?;
            load.run(&writer, &mut reader).await
        }
        System::Nats => {
            let writer = nats::NatsWriter::connect(&cli.endpoint, 1).await?;
            let mut reader = writer.reader().await?;
            load.run(&writer, &mut reader).await
        }
        #[cfg(feature = "kafka")]
        System::Kafka => {
            let writer =
                kafka::KafkaWriter::connect(&cli.endpoint, 1, kafka::LOW_LATENCY, cli.flush_messages).await?;
            let mut reader = writer.reader(&cli.endpoint)?;
            load.run(&writer, &mut reader).await
        }
        _ => Err(PeerError::cannot("use --rate", "this build of the driver has no reader for the system")),
    }
}

async fn measure_topics(cli: &Cli, topic_count: usize) -> Result<Throughput, PeerError> {
    let load = TopicsLoad { topic_count, size: cli.size, time: Duration::from_secs(cli.seconds) };
    match cli.system {
        System::Nats => {
            let writer = nats::NatsWriter::connect(&cli.endpoint, topic_count).await?;
            load.run(&writer, nats::DEFAULT_IN_FLIGHT_MAX).await
        }
        #[cfg(feature = "kafka")]
        System::Kafka => {
            let writer =
                kafka::KafkaWriter::connect(&cli.endpoint, topic_count, &[], cli.flush_messages).await?;
            load.run(&writer, kafka::DEFAULT_IN_FLIGHT_MAX).await
        }
        _ => Err(PeerError::cannot("use --topics", "this build of the driver has no topics for the system")),
    }
}

/// Measures each operation on keys in turn. The watch latency is printed immediately, not returned.
async fn measure_keys(cli: &Cli, count: u64) -> Result<Vec<Measurement>, PeerError> {
    let mut measurements = Vec::new();
    let mut is_filled = false;
    for op in &cli.op {
        for point in &cli.point {
            let etcd =
                etcd::Etcd::connect(&cli.endpoint, RequestShape::new(cli.how, *point, cli.size)).await?;
            let keys = keys::Keys::new(etcd, *op, count, cli.size);
            if !std::mem::replace(&mut is_filled, true) {
                keys.fill().await?;
            }
            measurements.push(cli.load(*point).run(&keys).await?);
        }
    }

    if cli.watchers > 0 {
        let shape = RequestShape::new(cli.how, LoadPoint { batch: 1, in_flight: 1 }, cli.size);
        let latency =
            keys::watch(&etcd::Etcd::connect(&cli.endpoint, shape).await?, cli.watchers, cli.size).await?;
        println!("{}", serde_json::to_string(&latency).expect("the results serialize to JSON"));
    }
    Ok(measurements)
}

impl Cli {
    fn load(&self, point: LoadPoint) -> Load {
        Load {
            point,
            size: self.size as u64,
            warm_up: Duration::from_secs(self.warm_up),
            time: Duration::from_secs(self.seconds),
            processes: self.process.clone(),
        }
    }
}

async fn measure(cli: &Cli) -> Result<Vec<Measurement>, PeerError> {
    if let Some(count) = cli.keys {
        return measure_keys(cli, count).await;
    }

    let mut measurements = Vec::new();
    for point in &cli.point {
        let shape = RequestShape::new(cli.how, *point, cli.size);
        let load = cli.load(*point);
        measurements.push(match cli.system {
            System::Etcd => load.run(&etcd::Etcd::connect(&cli.endpoint, shape).await?).await?,
            System::Nats => load.run(&nats::Nats::connect(&cli.endpoint, shape).await?).await?,
            System::Zookeeper => {
                load.run(&zookeeper::ZooKeeper::connect(&cli.endpoint, shape).await?).await?
            }
            #[cfg(feature = "kafka")]
            System::Kafka => {
                load.run(&kafka::Kafka::connect(&cli.endpoint, shape, cli.flush_messages).await?).await?
            }
            #[cfg(not(feature = "kafka"))]
            System::Kafka => {
                return Err(PeerError::cannot(
                    "use Kafka",
                    "this driver was built without the `kafka` feature",
                ));
            }
        });
    }
    Ok(measurements)
}
