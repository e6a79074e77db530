//! What readers of the log cost.

use futures_util::future::try_join_all;
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_client::{Client, Offset, Producer, Record, RecordFilter};
use tokio::task::JoinSet;

use super::{MeasuredCluster, PointSettings, RECORD_VALUE};
use crate::growth::cpu_meter::CpuMeter;

const BATCH_RECORDS: u64 = 100;
/// Number of clients that the filtered readers share.
const FILTERED_READER_CLIENTS: u64 = 20;
/// Number of batches that are appended beside the filtered readers.
const MEASURED_BATCHES: u64 = 1000;
/// Number of batches that each reader of the whole log reads.
const LOG_BATCHES: u64 = 4000;

/// Returns the brokers' CPU time per appended record, beside `size` readers whose key filters match none of them.
pub(super) async fn append_cpu_us_with_idle_readers(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let producer = cluster.client.producer("writer").open().await?;
    let clients = cluster.connect_clients(settings.scaled_repetitions(FILTERED_READER_CLIENTS)).await?;
    let key = |reader| format!("reader-{reader}/");
    // One record for each reader, before and after the measurement, proves that all readers were subscribed during it.
    let append_matching_records = async || {
        for reader in 0..settings.load_size {
            drop(producer.send(Record::new(RECORD_VALUE).with_key(key(reader))).await?);
        }
        producer.flush().await
    };
    append_matching_records().await?;
    let mut readers = JoinSet::new();
    for (reader, client) in (0..settings.load_size).zip(clients.iter().cycle()) {
        let filter = RecordFilter { keys: Some(key(reader).into()), ..RecordFilter::default() };
        let mut tail = client.tail_filtered(Offset(0), filter).await?;
        tail.recv().await?;
        readers.spawn(async move { tail.recv().await });
    }

    let batches = settings.scaled_repetitions(MEASURED_BATCHES);
    let meter = cluster.start_cpu_meter()?;
    append_batches(&producer, batches).await?;
    let cpu_ms = meter.used_cpu_ms()?;

    append_matching_records().await?;
    while let Some(reader) = readers.join_next().await {
        reader.map_err(wrap_action_error("run a reader"))??;
    }
    Ok(cpu_ms * 1e3 / (batches * BATCH_RECORDS) as f64)
}

/// Returns the leader's CPU time while `size` clients each read the whole log.
pub(super) async fn full_log_read_leader_cpu_ms(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let batches = settings.scaled_repetitions(LOG_BATCHES);
    append_batches(&cluster.client.producer("writer").open().await?, batches).await?;
    let clients = cluster.connect_clients(settings.load_size).await?;
    let meter = CpuMeter::start(&[cluster.leader_pid()])?;
    try_join_all(clients.iter().map(|client| read_log_until(client, Offset(batches * BATCH_RECORDS))))
        .await?;
    meter.used_cpu_ms()
}

/// Appends batches one at a time. Their records have different keys, which no reader's filter matches.
async fn append_batches(producer: &Producer, batches: u64) -> Result<(), CliError> {
    let record = |index| Record::new(RECORD_VALUE).with_key(format!("other-{index}"));
    let records: Vec<_> = (0..BATCH_RECORDS).map(record).collect();
    for _ in 0..batches {
        producer.append_batch(records.iter().cloned()).await?;
    }
    Ok(())
}

async fn read_log_until(client: &Client, end: Offset) -> Result<(), CliError> {
    let mut tail = client.tail(Offset(0)).await?;
    while tail.next_raw_batch_before(end).await?.is_some() {}
    Ok(())
}
