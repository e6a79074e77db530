//! `sequor upgrade finalize`: raises the feature level after all brokers are upgraded.

use sequor_cli_common::{
    cluster_status::{KnownBrokers, STATUS_TIMEOUT},
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::GlobalArgs,
    terminal::buffered_stdout,
};
use sequor_client::Client;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Upgraded brokers keep the formats and the behaviour of the cluster's feature level, so you can go back to the previous \
version until you finalize the upgrade. `sequor status` shows the levels.

Examples:
  sequor upgrade finalize")]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    command: UpgradeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum UpgradeCommand {
    /// Raise the feature level of the cluster. This cannot be undone.
    #[command(after_help = "\
Upgrade all brokers and clients first, and take a backup: older versions can neither run the cluster afterwards, nor \
restore its later backups.

Exit code 3: a broker is unreachable, does not support the level, or has another state than the leader.

Examples:
  sequor upgrade finalize
  sequor upgrade finalize --level 6")]
    Finalize {
        /// The new level. Default: the highest one that any broker supports.
        #[arg(long)]
        level: Option<u16>,
    },
}

pub(crate) async fn run(args: UpgradeArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let UpgradeCommand::Finalize { level } = args.command;
    let client = connection::connect(global).await?;
    let before = client.cluster().feature_level().await?;
    let level = match level {
        Some(level) => level,
        None => highest_supported_level(&client).await?,
    };

    let after = client.cluster().raise_feature_level(level).await?;
    client.close_without_flush().await;
    if after > level {
        return Err(CliExitCode::Precondition.with_message(format!(
            "the feature level is {after}, and cannot be lowered. To go back, restore a backup \
             from before it was raised"
        )));
    }
    buffered_stdout::print(&if after > before {
        format!("raised the feature level from {before} to {after}\n")
    } else {
        format!("the feature level is already {after}\n")
    })
}

async fn highest_supported_level(client: &Client) -> Result<u16, CliError> {
    let brokers = KnownBrokers::discover(client, STATUS_TIMEOUT).await?;
    let mut highest = 0;
    for row in brokers.fetch_status_rows(client, STATUS_TIMEOUT).await {
        let levels = row.feature_levels.ok_or_else(|| {
            CliExitCode::Precondition.with_message(format!(
                "the feature level was not raised: broker {} does not respond. Start it, or remove it",
                row.id
            ))
        })?;
        highest = highest.max(levels.supported);
    }
    Ok(highest)
}
