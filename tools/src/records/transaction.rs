//! `sequor transaction`: lists and aborts the staged transactions of all clients.

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    reports::transactions::{describe_owner, state_name},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_bytes, format_coarse_ms, format_thousands},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, TransactionId, TransactionInfo};
use serde::Serialize;

/// Maximum number of topics in a row of the table.
const TABLE_TOPICS_MAX: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor append --atomic`, the client libraries and Kafka's transactional producers stage records in a transaction. No \
reader gets them before the commit. An open transaction delays nobody, but its records take disk space.

Examples:
  sequor transaction list
  sequor transaction abort 17")]
pub(crate) struct TransactionArgs {
    #[command(subcommand)]
    command: TransactionCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TransactionCommand {
    /// List the transactions that have not ended, oldest first.
    #[command(after_help = "\
The owner is `producer NAME`, `producer #ID` for an anonymous one, `key KEY`, or `transaction NAME` for a Kafka \
producer with that transactional.id.

A transaction in another state than `open` has no records, and can never be committed. It is listed until its owner \
has ended it.

Examples:
  sequor transaction list
  sequor transaction list -o json | jq 'select(.age_ms > 60000).id'")]
    List {
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Discard the records of a transaction. Its owner gets an error, and cannot commit it.
    #[command(after_help = "\
The records are lost unless the owner writes them again. Flink does not do so for a transaction that belongs to a \
completed checkpoint.

Exit code 3: the transaction does not exist. It may have been committed.

Examples:
  sequor transaction abort 17")]
    Abort {
        /// The id that `sequor transaction list` shows.
        #[arg(value_parser = parse_number)]
        id: u64,
    },
}

/// The JSON output for a transaction.
#[derive(Debug, Serialize)]
struct TransactionJson {
    id: u64,
    owner: String,
    state: &'static str,
    age_ms: u64,
    timeout_ms: u64,
    records: u64,
    bytes: u64,
    topics: Vec<String>,
}

pub(crate) async fn run(args: TransactionArgs, global: &GlobalArgs) -> Result<(), CliError> {
    connection::with_client(global, async |client| {
        let work = async {
            match args.command {
                TransactionCommand::List { output } => list(client, output).await,
                TransactionCommand::Abort { id } => abort(client, TransactionId(id)).await,
            }
        };
        cluster_wait_notice::with_outage_notices(client, WaitNoticeDelay::Interactive, work).await
    })
    .await
}

async fn list(client: &Client, format: OutputFormat) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["id", "owner", "state", "age", "timeout", "records", "size", "topics"]);
    for transaction in client.transactions().list().await? {
        let owner = describe_owner(&transaction);
        let TransactionInfo { id, failure, age_ms, timeout_ms, records, bytes, mut topics, .. } = transaction;
        let state = state_name(failure);
        if format == OutputFormat::Json {
            output.push_json(&TransactionJson {
                id: id.0,
                owner,
                state,
                age_ms,
                timeout_ms,
                records,
                bytes,
                topics,
            });
            continue;
        }

        if topics.len() > TABLE_TOPICS_MAX {
            topics.truncate(TABLE_TOPICS_MAX);
            topics.push("…".to_owned());
        }
        table.add_row(
            if failure.is_none() { RowStyle::Plain } else { RowStyle::Bad },
            [
                id.to_string(),
                sanitize(&owner),
                state.to_owned(),
                format_coarse_ms(age_ms),
                format_coarse_ms(timeout_ms),
                format_thousands(records),
                format_bytes(bytes),
                sanitize(&topics.join(", ")),
            ],
        );
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(3..7).as_bytes());
    }
    output.flush().await
}

async fn abort(client: &Client, id: TransactionId) -> Result<(), CliError> {
    let all = client.transactions().list().await?;
    if let Some(transaction) = all.iter().find(|transaction| transaction.id == id)
        && client.transactions().abort(transaction).await?
    {
        let owner = sanitize(&describe_owner(transaction));
        return buffered_stdout::print(&format!("aborted transaction {id} (owner: {owner})\n"));
    }
    Err(CliExitCode::Precondition.with_message(format!(
        "there is no transaction {id}: it may have been committed or aborted. `sequor transaction list` shows the \
         open ones"
    )))
}
