//! Measures the CPU time that it takes to simulate a month.
//!
//! ```text
//! cargo run --release -p sequor-sim --example month -- 30
//! ```
//!
//! The simulation has three brokers and appends one record per hour. The first run has no leases. In the second run,
//! three clients hold one lease each: a lock holder, a waiter for that lock, and a consumer group member. Each lease
//! renewal is a request and a round of heartbeats.

use std::{error::Error, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use sequor_client::Record;
use sequor_sim::{SimulatedCluster, SimulationBuilder};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3600);

fn main() -> Result<(), Box<dyn Error>> {
    let days: u32 = std::env::args().nth(1).unwrap_or_else(|| "30".into()).parse()?;
    let processor_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    for (name, has_leases) in [("no lease", false), ("a lock, a waiter and a group", true)] {
        let before = processor_time()?;
        let simulation = SimulationBuilder::new(1).time_limit(HOUR * 24 * (days + 1));
        let entries = simulation.run(|cluster| run_workload(cluster, days * 24, has_leases))?;
        let took = (processor_time()? - before).as_secs_f64();
        println!("{days} days, {name}: {took:.1} s of CPU time, {entries} entries");
    }
    Ok(())
}

/// Runs the workload for `hours` hours. Returns the final number of log entries.
async fn run_workload(
    cluster: SimulatedCluster,
    hours: u32,
    has_leases: bool,
) -> Result<u64, Box<dyn Error>> {
    let writer = cluster.client().await?;
    let producer = writer.producer("hours").open().await?;
    let mut holders = None;
    if has_leases {
        let lock = cluster.client().await?.lock("nightly").acquire().await?;
        let waiter = tokio::spawn(cluster.client().await?.lock("nightly").acquire());
        holders = Some((lock, waiter, cluster.client().await?.consumer("billing").join().await?));
    }

    for hour in 0..hours {
        producer.append(Record::new(hour.to_string())).await?;
        if let Some((lock, waiter, member)) = &mut holders {
            let record = member.recv().await?;
            assert_eq!(record.offset.0, u64::from(hour));
            member.commit(&record).await?;
            assert!(lock.lease().remaining() > Duration::ZERO && !waiter.is_finished());
        }
        sleep(HOUR).await;
    }
    Ok(cluster.status(cluster.leader().await?).map_or(0, |status| status.commit))
}
