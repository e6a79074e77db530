//! Shows how to test your own code in a deterministic simulation. A job writes one report per hour with a named
//! producer, despite leader crashes, power cuts and 10% message loss.
//!
//! The code under test is [`report_hourly`]. The rest is its test, which you can copy into your own `tests/`. A
//! simulated day runs in a moment. Each seed gives a different run, and the same seed always gives the same run.
//!
//! ```text
//! cargo test -p sequor-sim --example virtual_test
//! cargo run -p sequor-sim --example virtual_test
//! ```

use std::{error::Error, time::Duration};

use sequor_client::{Client, Record, protocol::Offset};
use sequor_sim::{NetworkProfile, SimulatedCluster, simulate};
use tokio::time::sleep;

type TestResult<T> = Result<T, Box<dyn Error>>;

const HOUR: Duration = Duration::from_secs(3600);
/// Number of reports per day.
const REPORTS: u64 = 24;
/// How long a broker is down.
const OUTAGE: Duration = Duration::from_secs(10);
/// Time that the job waits after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The code under test: writes one report per hour, each exactly once, even across restarts.
///
/// A report's number is its sequence number, so the producer's state on the brokers identifies the next report.
async fn report_hourly(client: &Client) {
    while let Err(error) = try_report_hourly(client).await {
        eprintln!("the job retries after an error: {error}");
        sleep(RETRY_DELAY).await;
    }
}

async fn try_report_hourly(client: &Client) -> TestResult<()> {
    let producer = client.producer("reports").keep_sequence().open().await?;
    for number in producer.initial_state().next.0..REPORTS {
        producer.append(Record::new(format!("report {number}"))).await?;
        sleep(HOUR).await;
    }
    Ok(())
}

/// Runs the job for a day with faults. The job is killed at noon and restarted.
async fn run_day_with_faults(cluster: SimulatedCluster) -> TestResult<()> {
    let client = cluster.client().await?;
    let nemesis = tokio::spawn(inject_faults(cluster.clone()));
    tokio::select! {
        biased;
        () = report_hourly(&client) => panic!("the job should take a whole day"),
        () = sleep(12 * HOUR) => {}
    }
    report_hourly(&cluster.client().await?).await;
    nemesis.abort();

    let mut tail = client.tail(Offset(0)).await?;
    for number in 0..REPORTS {
        let value = tail.recv().await?.value;
        assert_eq!(value.as_deref(), Some(format!("report {number}").as_bytes()));
    }
    assert_eq!(client.end().await?.end, Offset(REPORTS), "each report is written once");
    Ok(())
}

/// Injects faults until the task is aborted.
async fn inject_faults(cluster: SimulatedCluster) {
    let all = cluster.brokers();
    for &victim in all.iter().cycle() {
        // Inject the faults around each full hour, when the job writes.
        cluster.set_network_profile(&NetworkProfile::default().message_loss(100));
        let dead = cluster.kill_leader().await.expect("two of three brokers are always running");
        sleep(OUTAGE).await;
        cluster.restart(dead).expect("the broker was killed");
        cluster.cut_power(victim).expect("the broker exists");
        sleep(OUTAGE).await;
        cluster.restart(victim).expect("the broker's power was cut");
        cluster.set_network_profile(&NetworkProfile::default());
        sleep(HOUR - 2 * OUTAGE).await;
    }
}

fn main() -> TestResult<()> {
    for seed in 0..10 {
        simulate(seed, 3, run_day_with_faults)?;
        println!("seed {seed}: each report was written exactly once");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_report_is_written_once_despite_faults() -> TestResult<()> {
        (0..5).try_for_each(|seed| simulate(seed, 3, run_day_with_faults))
    }
}
