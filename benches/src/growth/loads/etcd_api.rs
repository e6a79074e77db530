//! What watches and paging cost through etcd's API. The loads are the same for a gateway and for etcd.

use std::time::Duration;

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_etcd_messages::RangeRequest;
use tokio::time::sleep;

use super::{EtcdApiServers, PointSettings, Row};
use crate::growth::etcd_client::{EtcdClient, WatchStream};

/// Number of puts beside the unrelated watches.
const PUTS: u64 = 200;
/// The pause after each of these puts. It spreads them over several progress notifications, which brokers send once per
/// second.
const PUT_PAUSE: Duration = Duration::from_millis(25);
/// Number of watches that are requested at once if their creation is not measured.
const PIPELINED_WATCHES: u64 = 1000;
/// etcd's default limit for the ops of a transaction.
const TRANSACTION_OPS_MAX: u64 = 128;
/// The page size of Kubernetes' lists.
const PAGE_KEYS: i64 = 500;

/// Returns the CPU time in milliseconds that all servers use for the row's load.
pub(super) async fn measure_cpu_ms(
    row: Row,
    mut servers: EtcdApiServers,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    match row {
        Row::WatchCreation => measure_watch_creation_cpu_ms(&mut servers, settings.load_size).await,
        Row::UnrelatedWatches => measure_puts_cpu_ms(&mut servers, settings).await,
        Row::Paging => measure_pagination_cpu_ms(&mut servers, settings.load_size).await,
        _ => Err(CliExitCode::Usage.with_message(format!("{} does not use etcd's API", row.name()))),
    }
}

fn numbered_key(index: u64) -> String {
    format!("key/{index:07}")
}

/// Creates `count` watches of different keys on one stream, in groups of `pipelined` requests.
async fn create_watches(
    client: &mut EtcdClient,
    count: u64,
    pipelined: u64,
) -> Result<Option<WatchStream>, CliError> {
    let Some(last) = count.checked_sub(1) else { return Ok(None) };
    let mut watches = client.watch(numbered_key(0)).await?;
    for first in (1..count).step_by(pipelined as usize) {
        watches.add_watches((first..count.min(first + pipelined)).map(numbered_key)).await?;
    }
    // A server may confirm a watch before it has set it up. An event proves that this work is done.
    client.put(&numbered_key(last)).await?;
    watches.wait_for_event().await?;
    Ok(Some(watches))
}

async fn measure_watch_creation_cpu_ms(servers: &mut EtcdApiServers, count: u64) -> Result<f64, CliError> {
    let meter = servers.start_cpu_meter()?;
    let _watches = create_watches(&mut servers.client, count, 1).await?;
    meter.used_cpu_ms()
}

async fn measure_puts_cpu_ms(
    servers: &mut EtcdApiServers,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let _watches = create_watches(&mut servers.client, settings.load_size, PIPELINED_WATCHES).await?;
    let meter = servers.start_cpu_meter()?;
    for _ in 0..settings.scaled_repetitions(PUTS) {
        servers.client.put("unwatched").await?;
        sleep(settings.scaled_wait_time(PUT_PAUSE)).await;
    }
    meter.used_cpu_ms()
}

async fn measure_pagination_cpu_ms(servers: &mut EtcdApiServers, keys: u64) -> Result<f64, CliError> {
    for first in (0..keys).step_by(TRANSACTION_OPS_MAX as usize) {
        servers.client.put_all((first..keys.min(first + TRANSACTION_OPS_MAX)).map(numbered_key)).await?;
    }
    let revision = servers.client.put("other").await? - 1;

    let meter = servers.start_cpu_meter()?;
    let mut request = RangeRequest {
        key: numbered_key(0).into(),
        range_end: "key0".into(),
        limit: PAGE_KEYS,
        revision,
        ..RangeRequest::default()
    };
    let mut read = 0;
    loop {
        let page = servers.client.range(request.clone()).await?;
        read += page.kvs.len() as u64;
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => break,
        }
    }
    if read != keys {
        return Err(CliExitCode::Error.with_message(format!("the pages had {read} keys instead of {keys}")));
    }
    meter.used_cpu_ms()
}
