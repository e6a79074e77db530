//! `sequor fence`: lists and removes fences. A fenced scope accepts only writes with the current fencing token.

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    Client,
    protocol::{FenceScope, FenceStatus},
};
use serde::Serialize;

use crate::command_line::fence_scope_arg::parse_scope;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor lock --fence SCOPE` fences a set of keys or records: only the holder of the lock can write to them. After \
the holder exits, the scope rejects all writes until the lock is acquired again, or until you remove the fence.

Examples:
  sequor fence list
  sequor fence remove deploy/ --yes")]
pub(crate) struct FenceArgs {
    #[command(subcommand)]
    command: FenceCommand,
}

#[derive(Debug, clap::Subcommand)]
enum FenceCommand {
    /// List all fences, and whether their locks are held.
    #[command(after_help = "\
Examples:
  sequor fence list -o json")]
    List {
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Remove a fence, so that writes to its scope no longer need a fencing token.
    #[command(after_help = "\
The holder keeps the lock, but other clients can then write concurrently.

Examples:
  sequor fence remove deploy/ --yes
  sequor fence remove producer:import --yes")]
    Remove {
        /// The fenced scope, as given to `sequor lock --fence`.
        #[arg(value_parser = parse_scope)]
        scope: FenceScope,
        /// Confirm the removal.
        #[arg(long)]
        yes: bool,
    },
}

/// The JSON output for a fence.
#[derive(Debug, Serialize)]
struct FenceJson {
    scope: String,
    fencing_token: u64,
    lease: u64,
    held: bool,
}

pub(crate) async fn run(args: FenceArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let FenceCommand::Remove { yes: false, .. } = args.command {
        return Err(CliExitCode::Usage.with_message(
            "the fence was not removed: without the fence, the lock holder is no longer the only writer. Pass \
             --yes to confirm",
        ));
    }

    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            FenceCommand::List { output } => list_fences(&client, output).await,
            FenceCommand::Remove { scope, .. } => remove_fence(&client, scope).await,
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

async fn list_fences(client: &Client, format: OutputFormat) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["scope", "fencing token", "lease", "state"]);
    for FenceStatus { scope, token, lease, is_held } in client.fences().list().await? {
        let scope = scope.qualified_name();
        if format == OutputFormat::Json {
            output.push_json(&FenceJson { scope, fencing_token: token.0, lease: lease.0, held: is_held });
            continue;
        }
        let (style, state) = if is_held {
            (RowStyle::Plain, "held")
        } else {
            (RowStyle::Bad, "not held: all writes are rejected")
        };
        table.add_row(style, [sanitize(&scope), token.to_string(), lease.to_string(), state.to_owned()]);
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(1..3).as_bytes());
    }
    output.flush().await
}

async fn remove_fence(client: &Client, scope: FenceScope) -> Result<(), CliError> {
    if client.fences().remove(scope.clone()).await? {
        Ok(())
    } else {
        Err(CliExitCode::Precondition.with_message(format!("there is no fence on {scope}")))
    }
}
