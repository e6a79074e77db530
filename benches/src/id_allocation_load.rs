//! `sequor-lab ids`: allocates unique IDs as fast as possible. `benches/perf/ids.sh` runs several instances while it
//! kills leaders.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, Instant},
};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{buffered_stdout, humanize::format_thousands},
};
use sequor_client::{Client, Config, IdSequenceError};
use tokio::task::JoinSet;

#[derive(Debug, clap::Args)]
pub(crate) struct IdsArgs {
    /// The context file of the cluster.
    #[arg(long)]
    context: PathBuf,
    /// Name of the ID sequence.
    #[arg(long, default_value = "lab")]
    name: String,
    /// Number of IDs to allocate.
    #[arg(long, default_value = "10000000")]
    count: u64,
    /// Number of IDs that the client library fetches per request.
    #[arg(long, default_value = "10000")]
    block: u64,
    /// Allocate each ID from a separate task, all concurrently.
    #[arg(long, conflicts_with = "block")]
    at_once: bool,
    /// Allocate one ID per request from this many separate clients, for --seconds.
    #[arg(long, conflicts_with_all = ["block", "at_once", "count"])]
    clients: Option<usize>,
    /// With --clients: how long to allocate.
    #[arg(long, default_value = "5")]
    seconds: u64,
}

pub(crate) async fn run(args: &IdsArgs) -> Result<(), CliError> {
    let config = Config::load(&args.context)?;
    let mut clients = Vec::new();
    for _ in 0..args.clients.unwrap_or(1) {
        clients.push(Client::connect(&config).await?);
    }

    let started = Instant::now();
    let mut count = args.count;
    if args.clients.is_some() {
        count = allocate_uncached(&clients, args).await?;
    } else if args.at_once {
        allocate_concurrently(&clients[0], args).await?;
    } else {
        allocate_sequentially(&clients[0], args).await?;
    }

    let rate = count as f64 / started.elapsed().as_secs_f64();
    clients.into_iter().map(Client::close_without_flush).collect::<JoinSet<_>>().join_all().await;
    buffered_stdout::print(&format!(
        "{} numbers, {} a second\n",
        format_thousands(count),
        format_thousands(rate as u64)
    ))
}

/// Lets each client allocate IDs with one request in flight. Returns the number of IDs.
async fn allocate_uncached(clients: &[Client], args: &IdsArgs) -> Result<u64, CliError> {
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    let callers = clients.iter().map(|client| client.ids(&args.name)).map(|sequence| async move {
        let mut ids = Vec::new();
        while Instant::now() < deadline {
            ids.extend(sequence.take(1).await?);
        }
        Ok(ids)
    });
    count_unique_ids(callers.collect()).await
}

async fn allocate_sequentially(client: &Client, args: &IdsArgs) -> Result<(), CliError> {
    let allocator = client.ids(&args.name).allocator(args.block);
    let mut last = None;
    for _ in 0..args.count {
        let next = allocator.next().await?;
        if let Some(last) = last.filter(|last| next <= *last) {
            return Err(
                CliExitCode::Error.with_message(format!("IDs must increase, but {next} came after {last}"))
            );
        }
        last = Some(next);
    }
    Ok(())
}

async fn allocate_concurrently(client: &Client, args: &IdsArgs) -> Result<(), CliError> {
    let callers = (0..args.count).map(|_| client.ids(&args.name));
    let callers = callers.map(|sequence| async move { Ok(sequence.take(1).await?.collect()) });
    count_unique_ids(callers.collect()).await.map(drop)
}

/// Waits for all callers, and fails if two of them have the same ID.
async fn count_unique_ids(callers: JoinSet<Result<Vec<u64>, IdSequenceError>>) -> Result<u64, CliError> {
    let mut seen = BTreeSet::new();
    for taken in callers.join_all().await {
        if let Some(id) = taken?.into_iter().find(|id| !seen.insert(*id)) {
            return Err(CliExitCode::Error.with_message(format!("ID {id} was allocated twice")));
        }
    }
    Ok(seen.len() as u64)
}
