//! `sequor-lab leases`: keeps many leases alive from many clients, and prints how many are left at the end.
//!
//! `benches/perf/leases.sh` compares this command with `peers/etcd.d/leases`, which runs the same load with etcd's own
//! client.

use std::{panic::resume_unwind, path::PathBuf, time::Duration};

use bytes::Bytes;
use sequor_cli_common::exit_codes::CliError;
use sequor_client::{
    Client, Config, Lease,
    protocol::{ListLeasesRequest, ProducerId},
};
use tokio::{
    task::{JoinError, JoinSet},
    time::sleep,
};

#[derive(Debug, clap::Args)]
pub(crate) struct LeasesArgs {
    /// Context file of the cluster.
    #[arg(long)]
    context: PathBuf,
    /// Number of leases.
    #[arg(long, default_value = "100000")]
    leases: usize,
    /// Number of clients. They share the leases, and each has its own connections.
    #[arg(long, default_value = "1000")]
    clients: usize,
    /// TTL of the leases in seconds.
    #[arg(long, default_value = "60")]
    ttl: u64,
    /// How long to keep the leases alive, in seconds.
    #[arg(long, default_value = "60")]
    seconds: u64,
}

pub(crate) async fn run(cli: &LeasesArgs) -> Result<(), CliError> {
    let config = Config::load(&cli.context)?;
    let each = cli.leases / cli.clients;
    let ttl = Duration::from_secs(cli.ttl);
    let mut holders = JoinSet::new();
    let mut held = Vec::new();
    for _ in 0..cli.clients {
        // Limits the number of simultaneous handshakes, so that none takes too long.
        if holders.len() >= 16 {
            held.extend(holders.join_next().await.map(unwrap_join_result));
        }
        let config = config.clone();
        holders.spawn(async move { grant_leases(&config, each, ttl).await });
    }

    while let Some(holder) = holders.join_next().await {
        held.push(unwrap_join_result(holder));
    }

    let held = held.into_iter().collect::<Result<Vec<_>, _>>()?;
    println!("granted {}", held.iter().map(|(_, leases)| leases.len()).sum::<usize>());
    sleep(Duration::from_secs(cli.seconds)).await;
    println!("alive {}", count_leases(&held[0].0).await?);

    // Exit without revoking the leases, which are deleted with the cluster. Revoking them one by one would take longer
    // than the whole run.
    std::process::exit(0);
}

async fn grant_leases(
    config: &Config,
    leases: usize,
    ttl: Duration,
) -> Result<(Client, Vec<Lease>), CliError> {
    let client = Client::connect(config).await?;
    let mut held = Vec::with_capacity(leases);
    for _ in 0..leases {
        held.push(client.lease(ttl).await?);
    }
    Ok((client, held))
}

/// Returns the result of a task, or resumes its panic.
fn unwrap_join_result<T>(ended: Result<T, JoinError>) -> T {
    ended.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Returns the number of unexpired leases.
async fn count_leases(client: &Client) -> Result<usize, CliError> {
    let mut count = 0;
    let mut next = Some(ProducerId(0));
    while let Some(from) = next {
        let page = ListLeasesRequest { from, limit: u32::MAX, keys_from: Bytes::new(), keys: 0 };
        let page = client.call(page).await?;
        count += page.leases.len();
        next = page.next;
    }
    Ok(count)
}
