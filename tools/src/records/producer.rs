//! `sequor producer`: inspects, annotates and retires producers, and resolves or aborts sequence numbers.

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_range, format_ungrouped_count},
        sanitize::sanitize,
        stderr,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CallError, Client,
    protocol::{self, AnnotateRequest, Rejection, Sequence, SequenceOutcome},
};
use serde::Serialize;

/// Number of producers per list request.
const PAGE_LIMIT: u32 = 512;

/// Explains why the producer of a consumer group has a higher next sequence number than it has records.
const SEQUENCE_NOTE: &str = "`next sequence` counts sequence numbers, not records: each transaction, such as a \
                             consumer group's commit, uses one in addition to its records";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor producer list
  sequor producer show import/1
  sequor producer resolve import/1 41
  sequor producer retire import/1 --yes")]
pub(crate) struct ProducerArgs {
    #[command(subcommand)]
    command: ProducerCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ProducerCommand {
    /// List all producers, sorted by name.
    #[command(after_help = format!("\
{SEQUENCE_NOTE}.

Examples:
  sequor producer list
  sequor producer list -o json | jq -r 'select(.retired) | .name'"))]
    List {
        /// List only the names after this one.
        #[arg(long, value_name = "NAME")]
        after: Option<String>,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Show the state of a producer.
    #[command(after_help = "\
Exit code 3: there is no such producer.

Examples:
  sequor producer show import/1
  sequor producer show import/1 -o json | jq .next_sequence")]
    Show {
        /// Name of the producer.
        name: String,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Attach a note to a producer, such as its owner. `show` prints the note.
    #[command(after_help = "\
An empty note removes the previous one.

Exit code 3: there is no such producer.

Examples:
  sequor producer annotate import/1 'nightly import of invoices; ask the billing team'")]
    Annotate {
        /// Name of the producer.
        name: String,
        /// The note, at most 1,024 bytes.
        note: String,
    },
    /// Retire a producer permanently: its name can never be opened or written to again.
    ///
    /// Its records stay in the log. The brokers keep the name, so that it cannot be reused.
    #[command(after_help = "\
Exit code 3: there is no such producer, or another client opened it concurrently. With --delete also: a consumer \
group still has to process its records.

Examples:
  sequor producer retire import/1 --yes")]
    Retire {
        /// Name of the producer.
        name: String,
        /// Also delete the producer's state, which frees the name. A new producer with this name starts at sequence
        /// number 0, and is not deduplicated against the old records.
        #[arg(long)]
        delete: bool,
        /// Confirm the retirement, which cannot be undone.
        #[arg(long)]
        yes: bool,
    },
    /// Show the outcome of a sequence number: committed, aborted, staged, unwritten, or unknown.
    #[command(after_help = "\
--abort permanently aborts an unwritten sequence number, and every unwritten one before it. No record can ever be \
written with \
these sequence numbers, and the producer continues with the next one. With `sequor append`, sequence numbers are \
line positions: the aborted lines can never be appended with this producer.

A staged record belongs to an open transaction, and becomes committed or aborted with it. An outcome is unknown if \
the producer has exceeded the history that the brokers keep of its transactions.

Exit code 3: there is no such producer, or it is retired. With --abort also: the record is staged.

Examples:
  sequor producer resolve import/1 41
  sequor producer resolve import/1 41 -o json | jq -r .outcome")]
    Resolve {
        /// Name of the producer.
        name: String,
        /// The sequence number, starting at 0.
        #[arg(value_parser = parse_number)]
        sequence: u64,
        /// If the sequence number is unwritten, abort it permanently, along with every unwritten one before it.
        #[arg(long, requires = "yes")]
        abort: bool,
        /// Confirm --abort, which cannot be undone.
        #[arg(long, requires = "abort")]
        yes: bool,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
}

/// The JSON output for a producer in `producer list`.
#[derive(Debug, Serialize)]
struct ProducerSummaryJson<'a> {
    name: &'a str,
    id: u64,
    epoch: u64,
    next_sequence: u64,
    aborted: u64,
    retired: bool,
}

impl<'a> ProducerSummaryJson<'a> {
    fn new(known: &'a protocol::ProducerInfo) -> Self {
        let protocol::ProducerInfo { name, id, epoch, next, aborted_count: given_up, retired, .. } = known;
        Self { name, id: id.0, epoch: epoch.0, next_sequence: next.0, aborted: *given_up, retired: *retired }
    }
}

/// The JSON output of `producer show`.
#[derive(Debug, Serialize)]
struct ProducerJson<'a> {
    name: &'a str,
    id: u64,
    epoch: u64,
    instance: String,
    next_sequence: u64,
    retired: bool,
    note: &'a str,
    /// The newest aborted ranges of sequence numbers, each as start (inclusive) and end (exclusive).
    aborted: Vec<(u64, u64)>,
    /// A range that includes all staged and unknown sequence numbers.
    in_doubt: Option<(u64, u64)>,
    /// The newest batches.
    batches: Vec<BatchJson>,
}

/// The JSON output for one of a producer's newest batches.
#[derive(Debug, Serialize)]
struct BatchJson {
    first_sequence: u64,
    records: u32,
    outcome: &'static str,
    /// `None` for a batch that was staged.
    offset: Option<u64>,
    epoch: u64,
}

impl<'a> ProducerJson<'a> {
    fn new(known: &'a protocol::ProducerInfo) -> Self {
        let batch = |batch: &protocol::BatchMetadata| BatchJson {
            first_sequence: batch.first.0,
            records: batch.count,
            outcome: outcome_name(batch.outcome),
            offset: committed_offset_and_epoch(batch.outcome).0,
            epoch: batch.epoch.0,
        };
        Self {
            name: &known.name,
            id: known.id.0,
            epoch: known.epoch.0,
            instance: known.instance.to_string(),
            next_sequence: known.next.0,
            retired: known.retired,
            note: &known.note,
            aborted: known.aborted.iter().map(|(first, end)| (first.0, end.0)).collect(),
            in_doubt: known.in_doubt.map(|(first, end)| (first.0, end.0)),
            batches: known.batches.iter().map(batch).collect(),
        }
    }
}

/// The JSON output for the outcome of a sequence number.
#[derive(Debug, Serialize)]
struct ResolveJson {
    sequence: u64,
    outcome: &'static str,
    offset: Option<u64>,
    /// The epoch that wrote the record. `None` if the brokers no longer have it.
    epoch: Option<u64>,
}

pub(crate) async fn run(args: ProducerArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let ProducerCommand::Retire { name, delete, yes: false } = args.command {
        return Err(CliExitCode::Usage.with_message(if delete {
format!(
                "producer {name:?} was not deleted: deleting it discards its deduplication state, so the same \
                 `sequor append` would write every record again. Pass --yes to confirm"
            )
} else {
format!(
                "producer {name:?} was not retired: retiring it permanently prevents opening it or writing to it. \
                 Pass --yes to confirm"
            )
}));
    }

    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            ProducerCommand::List { after, output } => list_producers(&client, after, output).await,
            ProducerCommand::Show { name, output } => show_producer(&client, &name, output).await,
            ProducerCommand::Annotate { name, note } => {
                let producer = find_producer(&client, &name).await?.id;
                Ok(client.call(AnnotateRequest { producer, note }).await?)
            }
            ProducerCommand::Retire { name, delete, yes: _ } => retire(&client, &name, delete).await,
            ProducerCommand::Resolve { name, sequence, abort, output, .. } => {
                resolve_sequence(&client, &name, Sequence(sequence), abort, output).await
            }
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

async fn list_producers(
    client: &Client,
    after: Option<String>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["name", "id", "epoch", "next sequence", "aborted", "state"]);
    let mut next = Some(after.clone().unwrap_or_default());
    while let Some(from) = next {
        let page = client.producers().list(from, PAGE_LIMIT).await?;
        for known in page.producers.iter().filter(|known| after.as_ref() != Some(&known.name)) {
            match format {
                OutputFormat::Json => output.push_json(&ProducerSummaryJson::new(known)),
                OutputFormat::Table => table.add_row(row_style(known.retired), producer_row(known)),
            }
        }
        output.flush_if_full().await?;
        next = page.next;
    }

    if format == OutputFormat::Json {
        return output.flush().await;
    }

    output.buffer().extend_from_slice(table.render_text(1..5).as_bytes());
    output.flush().await?;
    stderr::write_line(SEQUENCE_NOTE);
    Ok(())
}

fn producer_row(known: &protocol::ProducerInfo) -> [String; 6] {
    let protocol::ProducerInfo { name, id, epoch, next, aborted_count: sealed, retired, .. } = known;
    let state = if *retired { "retired" } else { "open" };
    [
        sanitize(name),
        id.to_string(),
        epoch.to_string(),
        next.to_string(),
        sealed.to_string(),
        state.to_owned(),
    ]
}

fn row_style(retired: bool) -> RowStyle {
    if retired { RowStyle::Faint } else { RowStyle::Plain }
}

/// Returns the state of the producer with this name.
///
/// # Errors
/// Fails if there is no such producer.
pub(crate) async fn find_producer(client: &Client, name: &str) -> Result<protocol::ProducerInfo, CliError> {
    client.producers().get(name).await?.ok_or_else(|| no_such_producer(name))
}

fn no_such_producer(name: &str) -> CliError {
    CliExitCode::Precondition
        .with_message(format!("there is no producer {name:?}: see `sequor producer list`"))
}

async fn show_producer(client: &Client, name: &str, format: OutputFormat) -> Result<(), CliError> {
    let known = find_producer(client, name).await?;
    buffered_stdout::print(&match format {
        OutputFormat::Json => to_json(&ProducerJson::new(&known)),
        OutputFormat::Table => render_producer(&known),
    })
}

/// Renders the state of a producer as a table.
fn render_producer(known: &protocol::ProducerInfo) -> String {
    let protocol::ProducerInfo {
        name,
        id,
        epoch,
        instance,
        next,
        batches,
        aborted: sealed,
        retired,
        note,
        ..
    } = known;

    let mut facts = Table::new(["producer", &sanitize(name)]);
    let mut fact = |tone, name: &str, value: String| facts.add_row(tone, [name.to_owned(), value]);
    fact(RowStyle::Plain, "id", id.to_string());
    fact(RowStyle::Plain, "epoch", epoch.to_string());
    fact(RowStyle::Plain, "instance", instance.to_string());
    fact(RowStyle::Plain, "next sequence", next.to_string());

    let state = if *retired { "retired" } else { "open" };
    fact(row_style(*retired), "state", state.to_owned());
    if !note.is_empty() {
        fact(RowStyle::Plain, "note", sanitize(note));
    }
    for (first, end) in sealed {
        fact(RowStyle::Plain, "aborted", format_range(first.0..end.0, "sequence number"));
    }
    if let Some((first, end)) = known.in_doubt {
        fact(RowStyle::Plain, "may be uncommitted", format_range(first.0..end.0, "sequence number"));
    }

    for batch in batches {
        let sequences =
            format_range(batch.first.0..batch.first.0 + u64::from(batch.count), "sequence number");
        let (label, place) = match batch.outcome {
            SequenceOutcome::Committed { offset: Some(offset), .. } => {
                ("written", format!("starting at offset {offset}"))
            }
            SequenceOutcome::Committed { offset: None, .. } => ("written", "in a transaction".to_owned()),
            SequenceOutcome::Staged { transaction } => {
                ("staged", format!("in the open transaction {transaction}"))
            }
            // The rows above include these sequence numbers.
            SequenceOutcome::Aborted | SequenceOutcome::Unknown | SequenceOutcome::Unwritten => continue,
        };
        fact(RowStyle::Plain, label, format!("{sequences}, {place}, by epoch {}", batch.epoch));
    }
    facts.render_text(0..0)
}

/// Converts an error from deleting a producer or a group into a failure.
pub(crate) fn map_delete_error(error: CallError) -> CliError {
    match error {
        CallError::Rejected(rejection @ Rejection::ProducerInUse { .. }) => {
            CliExitCode::Precondition.with_message(format!("nothing was deleted: {rejection}"))
        }
        error => error.into(),
    }
}

async fn retire(client: &Client, name: &str, delete: bool) -> Result<(), CliError> {
    if delete {
        if client.producers().delete(name).await.map_err(map_delete_error)? {
            super::find_and_warn_of_unprotected_groups(client).await;
            return buffered_stdout::print_best_effort(&format!(
                "{} is deleted: the name is free\n",
                sanitize(name)
            ));
        }
        return Err(no_such_producer(name));
    }

    let known = find_producer(client, name).await?;
    let retired = client.producers().retire(known.id, known.epoch).await?;
    let records = format_ungrouped_count(retired.0, "sequence number");
    buffered_stdout::print_best_effort(&format!(
        "{} is retired: {records} used, and none will follow\n",
        sanitize(name)
    ))
}

async fn resolve_sequence(
    client: &Client,
    name: &str,
    sequence: Sequence,
    abort: bool,
    format: OutputFormat,
) -> Result<(), CliError> {
    let known = find_producer(client, name).await?;
    let resolved = client.producers().resolve(known.id, known.epoch, sequence, abort).await?;
    if abort && let SequenceOutcome::Staged { transaction } = resolved {
        return Err(CliExitCode::Precondition.with_message(format!(
            "sequence number {sequence} was not aborted: it is staged in an open transaction, which can still commit. \
             To discard all records of that transaction, run `sequor transaction abort {transaction}`"
        )));
    }

    let outcome = outcome_name(resolved);
    let (offset, epoch) = committed_offset_and_epoch(resolved);
    buffered_stdout::print(&match format {
        OutputFormat::Json => to_json(&ResolveJson { sequence: sequence.0, outcome, offset, epoch }),
        OutputFormat::Table => {
            let meaning = match (resolved, offset, epoch) {
                (SequenceOutcome::Unwritten, ..) => ": not written yet, but it still can be".to_owned(),
                (SequenceOutcome::Aborted, ..) => ": it can never be written".to_owned(),
                (SequenceOutcome::Staged { transaction }, ..) => {
                    format!(": not written unless the open transaction {transaction} commits")
                }
                (SequenceOutcome::Unknown, ..) => {
                    ": it is used, possibly by a transaction that has not committed".to_owned()
                }
                (_, Some(offset), Some(epoch)) => format!(" at offset {offset} by epoch {epoch}"),
                (_, Some(offset), None) => format!(" at offset {offset}"),
                (_, None, _) => ", but its offset is no longer known".to_owned(),
            };
            format!("{outcome}{meaning}\n")
        }
    })
}

fn outcome_name(outcome: SequenceOutcome) -> &'static str {
    match outcome {
        SequenceOutcome::Committed { .. } => "committed",
        SequenceOutcome::Aborted => "aborted",
        SequenceOutcome::Unwritten => "unwritten",
        SequenceOutcome::Staged { .. } => "staged",
        SequenceOutcome::Unknown => "unknown",
    }
}

fn committed_offset_and_epoch(outcome: SequenceOutcome) -> (Option<u64>, Option<u64>) {
    let SequenceOutcome::Committed { offset, epoch } = outcome else { return (None, None) };
    (offset.map(|offset| offset.0), epoch.map(|epoch| epoch.0))
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all map keys are strings") + "\n"
}
