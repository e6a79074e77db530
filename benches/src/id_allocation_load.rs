//! `sequor-lab ids`: allocates unique IDs as fast as possible. `benches/perf/ids.sh` runs several instances while it
//! kills leaders.

use std::{collections::BTreeSet, path::PathBuf, time::Instant};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{buffered_stdout, humanize::format_thousands},
};
use sequor_client::{Client, Config};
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
}

pub(crate) async fn run(args: &IdsArgs) -> Result<(), CliError> {
    let client = Client::connect(&Config::load(&args.context)?).await?;
    let started = Instant::now();
    if args.at_once {
        allocate_concurrently(&client, args).await?;
    } else {
        allocate_sequentially(&client, args).await?;
    }

    let rate = args.count as f64 / started.elapsed().as_secs_f64();
    client.close_without_flush().await;
    buffered_stdout::print(&format!(
        "{} numbers, {} a second\n",
        format_thousands(args.count),
        format_thousands(rate as u64)
    ))
}

async fn allocate_sequentially(client: &Client, args: &IdsArgs) -> Result<(), CliError> {
    let mut allocator = client.ids(&args.name).allocator(args.block);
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
    let callers: JoinSet<_> = callers.map(|ids| async move { ids.take(1).await }).collect();
    let mut numbers = BTreeSet::new();
    for taken in callers.join_all().await {
        let number = taken?.start;
        if !numbers.insert(number) {
            return Err(CliExitCode::Error.with_message(format!("ID {number} was allocated twice")));
        }
    }
    Ok(())
}
