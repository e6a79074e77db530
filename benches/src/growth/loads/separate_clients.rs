//! What single appends cost if each comes from a separate client.

use futures_util::future::try_join_all;
use sequor_cli_common::exit_codes::CliError;
use sequor_client::Record;

use super::{MeasuredCluster, PointSettings, RECORD_VALUE, repeat_concurrently};

/// The minimum number of appends of each client, and of all clients together.
const APPENDS_PER_CLIENT_MIN: u64 = 150;
const APPENDS_MIN: u64 = 2000;

/// Returns the brokers' CPU time per append while `size` clients each keep one append in flight.
pub(super) async fn cpu_us_per_append(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let count = settings.load_size.max(1);
    let clients = cluster.connect_clients(count).await?;
    let opens =
        clients.iter().enumerate().map(|(index, client)| client.producer(format!("writer-{index}")).open());
    let producers = try_join_all(opens).await?;
    let append_from_all = |appends| {
        try_join_all(producers.iter().map(move |producer| {
            repeat_concurrently(appends, 1, |_| producer.append(Record::new(RECORD_VALUE)))
        }))
    };
    let appends = settings.scaled_repetitions(APPENDS_PER_CLIENT_MIN.max(APPENDS_MIN / count));

    // The warm-up covers path MTU discovery and the connections to the followers.
    append_from_all(appends / 10).await?;
    let meter = cluster.start_cpu_meter()?;
    append_from_all(appends).await?;
    Ok(meter.used_cpu_ms()? * 1e3 / (appends * count) as f64)
}
