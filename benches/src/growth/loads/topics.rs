//! What topics cost, and what it costs to read a quiet topic or producer.

use std::{sync::Arc, time::Instant};

use sequor_cli::local_cluster::process_stats::ProcessStats;
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::{Client, Offset, Producer, Record, RecordFilter, protocol::batch::BatchBuilder};
use tokio::time::sleep;

use super::{
    MeasuredCluster, PointSettings, RECORD_VALUE,
    idle_state::{MEGABYTE, MEMORY_RELEASE_TIME},
};

/// The name of the quiet topic, and of its producer.
const QUIET: &str = "quiet";
const QUIET_READS: u64 = 200;
const BATCH_RECORDS: u64 = 100;
const MEASURED_BATCHES: u64 = 30_000;
const RECORDS_PER_TOPIC: u64 = 10;

pub(super) fn sparse_topic_filter() -> RecordFilter {
    RecordFilter::topic(QUIET)
}

pub(super) fn sparse_producer_filter() -> RecordFilter {
    RecordFilter { producer: Some(QUIET.to_owned()), ..RecordFilter::default() }
}

/// Returns the brokers' CPU time for reading two records from the start, with `size` other records between them.
pub(super) async fn measure_sparse_read_cpu_us(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
    filter: RecordFilter,
) -> Result<f64, CliError> {
    let client = &cluster.client;
    let quiet = client.producer(QUIET).open().await?;
    let noise = client.producer("noise").open().await?;
    quiet.append(Record::new(RECORD_VALUE).with_topic(QUIET)).await?;
    append_batches(&noise, settings.load_size.div_ceil(1000), 1000, |_| None).await?;
    quiet.append(Record::new(RECORD_VALUE).with_topic(QUIET)).await?;
    if !settings.is_short_run {
        cluster.wait_until_idle().await;
    }

    read_two_records(client, &filter).await?;
    let reads = settings.scaled_repetitions(QUIET_READS);
    let meter = cluster.start_cpu_meter()?;
    for _ in 0..reads {
        read_two_records(client, &filter).await?;
    }
    Ok(meter.used_cpu_ms()? * 1e3 / reads as f64)
}

async fn read_two_records(client: &Client, filter: &RecordFilter) -> Result<(), CliError> {
    let mut tail = client.tail_filtered(Offset(0), filter.clone()).await?;
    for _ in 0..2 {
        if *tail.recv().await?.producer != *QUIET {
            return Err(CliExitCode::Error.with_message("the reader received a record of another producer"));
        }
    }
    Ok(())
}

/// Returns the time per batch of pipelined appends that go to `size` topics in turn. With 0, they have no topic.
pub(super) async fn measure_append_us_per_batch(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let producer = cluster.client.producer("writer").open().await?;
    let batches = settings.scaled_repetitions(MEASURED_BATCHES);
    let start = Instant::now();
    append_batches(&producer, batches, BATCH_RECORDS, |batch| batch.checked_rem(settings.load_size)).await?;
    Ok(start.elapsed().as_secs_f64() * 1e6 / batches as f64)
}

/// Returns by how much the leader's memory grows for `size` topics with ten records each. A short run returns all of
/// it.
pub(super) async fn memory_growth_megabytes(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let producer = cluster.client.producer("writer").open().await?;
    let memory_after = async |has_topics: bool| {
        append_batches(&producer, settings.load_size, RECORDS_PER_TOPIC, |batch| has_topics.then_some(batch))
            .await?;
        sleep(settings.scaled_wait_time(MEMORY_RELEASE_TIME)).await;
        Ok::<_, CliError>(
            ProcessStats::read(&[cluster.leader_pid()])?.largest_process_memory_bytes as f64 / MEGABYTE,
        )
    };
    let before = if settings.is_short_run { 0.0 } else { memory_after(false).await? };
    Ok(memory_after(true).await? - before)
}

/// Appends batches with many in flight. `topic_of` returns the number of each batch's topic.
async fn append_batches(
    producer: &Producer,
    batches: u64,
    records: u64,
    topic_of: impl Fn(u64) -> Option<u64>,
) -> Result<(), CliError> {
    for number in 0..batches {
        let mut batch = BatchBuilder::new()
            .with_topic(topic_of(number).map(|topic| Arc::from(format!("topic-{topic:06}"))));
        for _ in 0..records {
            batch.push_value(None, &RECORD_VALUE, 0).expect("the batch is far below the size limit");
        }
        drop(producer.send_batch(batch).await?);
    }
    Ok(producer.flush().await?)
}
