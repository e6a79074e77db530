//! `sequor-lab ids`: takes unique numbers as fast as it can. `benches/ids` runs several of it while leaders are killed.

use std::{collections::BTreeSet, path::PathBuf, time::Instant};

use sequor_client::{Client, Config};
use tokio::task::JoinSet;

use sequor_cli_common::{exit::{Exit, Failure}, terminal::{output, words::grouped}};

#[derive(Debug, clap::Args)]
pub(crate) struct IdsArgs {
    /// The context file of the cluster.
    #[arg(long)]
    context: PathBuf,
    /// What the numbers are for.
    #[arg(long, default_value = "lab")]
    name: String,
    /// How many to take.
    #[arg(long, default_value = "10000000")]
    count: u64,
    /// How many the library fetches at once.
    #[arg(long, default_value = "10000")]
    block: u64,
    /// Let each number have a caller of its own, and all of them ask at once.
    #[arg(long, conflicts_with = "block")]
    at_once: bool,
}

pub(crate) async fn run(args: &IdsArgs) -> Result<(), Failure> {
    let client = Client::connect(&Config::load(&args.context)?).await?;
    let begun = Instant::now();
    if args.at_once {
        at_once(&client, args).await?;
    } else {
        in_a_row(&client, args).await?;
    }
    let rate = args.count as f64 / begun.elapsed().as_secs_f64();
    client.close().await;
    output::print(&format!("{} numbers, {} a second\n", grouped(args.count), grouped(rate as u64)))
}

async fn in_a_row(client: &Client, args: &IdsArgs) -> Result<(), Failure> {
    let (mut supply, mut last) = (client.ids(&args.name).supply(args.block), None);
    for _ in 0..args.count {
        let next = supply.next().await?;
        if let Some(last) = last.filter(|last| next <= *last) {
            return Err(Exit::Error.because(format!("{next} came after {last}")));
        }
        last = Some(next);
    }
    Ok(())
}

async fn at_once(client: &Client, args: &IdsArgs) -> Result<(), Failure> {
    let callers = (0..args.count).map(|_| client.ids(&args.name));
    let callers: JoinSet<_> = callers.map(|ids| async move { ids.take(1).await }).collect();
    let mut numbers = BTreeSet::new();
    for taken in callers.join_all().await {
        let number = taken?.start;
        if !numbers.insert(number) {
            return Err(Exit::Error.because(format!("{number} was given twice")));
        }
    }
    Ok(())
}
