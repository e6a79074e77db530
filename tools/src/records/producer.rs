//! `sequor producer`: shows what the brokers know of producers, and closes a name or a sequence number.

use serde::Serialize;

use sequor_client::{
    CallError, Client, Step, Transaction,
    protocol::{self, Annotate, Refusal, Resolved, Sequence, StepResult},
};

use sequor_cli_common::{global::{Global, Shape, number}, exit::{Exit, Failure}, remote, terminal::{output::{self, Output}, table::{Table, Tone}, visible::visible, waiting::{self, Told}, words::plain_count}};

/// Producers in one request.
const PAGE: u32 = 512;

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
    #[command(after_help = "\
Examples:
  sequor producer list
  sequor producer list -o json | jq -r 'select(.retired) | .name'")]
    List {
        /// List only the names after this one.
        #[arg(long, value_name = "NAME")]
        after: Option<String>,
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Show what the brokers know of a producer.
    #[command(after_help = "\
Exit code 3: there is no such producer.

Examples:
  sequor producer show import/1
  sequor producer show import/1 -o json | jq .next")]
    Show {
        /// Name of the producer.
        name: String,
        /// How to print it.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Attach a note to a producer, for example whom to ask about it. `show` prints the note.
    #[command(after_help = "\
An empty note removes the previous one.

Exit code 3: there is no such producer.

Examples:
  sequor producer note import/1 'nightly import of invoices; ask the billing team'")]
    Note {
        /// Name of the producer.
        name: String,
        /// The note, at most 1,024 bytes.
        note: String,
    },
    /// Close a producer for ever: nobody can open it or write with its name again.
    ///
    /// Its records stay in the log. The brokers remember the name, so nobody can create a new producer with it.
    #[command(after_help = "\
Exit code 3: there is no such producer, or somebody else opened it at the same moment. With --forget also: a \
consumer group still has to process its records.

Examples:
  sequor producer retire import/1 --yes")]
    Retire {
        /// Name of the producer.
        name: String,
        /// Remove the name from the table of producers, too. It can be opened again, and then begins anew: the brokers
        /// do not notice records that were written before.
        #[arg(long)]
        forget: bool,
        /// Confirm: this cannot be undone.
        #[arg(long)]
        yes: bool,
    },
    /// Show what became of a sequence number: committed, sealed, or open.
    #[command(after_help = "\
--seal closes an open sequence number for ever, together with every open number before it. Nobody can write a record \
with these numbers. The producer continues with the next number. With `sequor append` the numbers are the lines of a \
file: the sealed lines can never be appended with this producer.

Exit code 3: there is no such producer, or it is retired.

Examples:
  sequor producer resolve import/1 41
  sequor producer resolve import/1 41 -o json | jq -r .outcome")]
    Resolve {
        /// Name of the producer.
        name: String,
        /// The sequence number, counted from 0.
        #[arg(value_parser = number)]
        sequence: u64,
        /// If the number is open, close it for ever, with every open number before it.
        #[arg(long, requires = "yes")]
        seal: bool,
        /// Confirm: this cannot be undone.
        #[arg(long, requires = "seal")]
        yes: bool,
        /// How to print the outcome.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
}

/// A producer in a list, as JSON.
#[derive(Debug, Serialize)]
struct Listed<'a> {
    name: &'a str,
    id: u64,
    epoch: u64,
    next: u64,
    sealed: u64,
    retired: bool,
}

impl<'a> Listed<'a> {
    fn new(known: &'a protocol::Producer) -> Self {
        let protocol::Producer { name, id, epoch, next, given_up, retired, .. } = known;
        Self { name, id: id.0, epoch: epoch.0, next: next.0, sealed: *given_up, retired: *retired }
    }
}

/// A single producer, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    name: &'a str,
    id: u64,
    epoch: u64,
    instance: String,
    next: u64,
    retired: bool,
    note: &'a str,
    /// The newest sealed intervals: first number, and one past the last.
    sealed: Vec<(u64, u64)>,
    /// The newest batches.
    batches: Vec<ShownBatch>,
}

/// A remembered batch, as JSON.
#[derive(Debug, Serialize)]
struct ShownBatch {
    first: u64,
    records: u32,
    offset: u64,
    epoch: u64,
}

impl<'a> Shown<'a> {
    fn new(known: &'a protocol::Producer) -> Self {
        let batch = |batch: &protocol::Remembered| ShownBatch {
            first: batch.first.0,
            records: batch.count,
            offset: batch.offset.0,
            epoch: batch.epoch.0,
        };
        Self {
            name: &known.name,
            id: known.id.0,
            epoch: known.epoch.0,
            instance: known.instance.to_string(),
            next: known.next.0,
            retired: known.retired,
            note: &known.note,
            sealed: known.sealed.iter().map(|(first, end)| (first.0, end.0)).collect(),
            batches: known.batches.iter().map(batch).collect(),
        }
    }
}

/// The outcome of a sequence number, as JSON.
#[derive(Debug, Serialize)]
struct Outcome {
    sequence: u64,
    outcome: &'static str,
    offset: Option<u64>,
    /// The epoch that wrote it. None if the brokers have forgotten it.
    epoch: Option<u64>,
}

pub(crate) async fn run(args: ProducerArgs, global: &Global) -> Result<(), Failure> {
    if let ProducerCommand::Retire { name, forget, yes: false } = args.command {
        return Err(Exit::Usage.because(match forget {
            true => format!(
                "producer {name:?} is not forgotten: the name would be free, and the brokers would not know any more what \
                 was written under it. The same `sequor append` would write every record again. To do it, add --yes"
            ),
            false => format!(
                "producer {name:?} is not retired: nobody could ever write under the name or open it again, and there is no \
                 way back. To do it, add --yes"
            ),
        }));
    }
    let client = remote::connect(global).await?;
    let work = async {
        match args.command {
            ProducerCommand::List { after, output } => list(&client, after, output).await,
            ProducerCommand::Show { name, output } => show(&client, &name, output).await,
            ProducerCommand::Note { name, note } => {
                let producer = known(&client, &name).await?.id;
                Ok(client.call(Annotate { producer, note }).await?)
            }
            ProducerCommand::Retire { name, forget, yes: _ } => retire(&client, &name, forget).await,
            ProducerCommand::Resolve { name, sequence, seal, output, .. } => {
                resolve(&client, &name, Sequence(sequence), seal, output).await
            }
        }
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

async fn list(client: &Client, after: Option<String>, shape: Shape) -> Result<(), Failure> {
    let mut output = Output::new();
    let mut table = Table::new(["name", "id", "epoch", "next", "sealed", "state"]);
    let mut next = Some(after.clone().unwrap_or_default());
    while let Some(from) = next {
        let page = client.producers(from, PAGE).await?;
        for known in page.producers.iter().filter(|known| after.as_ref() != Some(&known.name)) {
            match shape {
                Shape::Json => output.push_json(&Listed::new(known)),
                Shape::Table => table.row(tone(known.retired), row(known)),
            }
        }
        output.settle().await?;
        next = page.next;
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(1..5).as_bytes());
    }
    output.flush().await
}

fn row(known: &protocol::Producer) -> [String; 6] {
    let protocol::Producer { name, id, epoch, next, given_up: sealed, retired, .. } = known;
    let state = if *retired { "retired" } else { "open" };
    [visible(name), id.to_string(), epoch.to_string(), next.to_string(), sealed.to_string(), state.to_owned()]
}

fn tone(retired: bool) -> Tone {
    if retired { Tone::Faint } else { Tone::Plain }
}

/// # Errors
/// If there is no such producer.
pub(crate) async fn known(client: &Client, name: &str) -> Result<protocol::Producer, Failure> {
    client.lookup(name).await?.ok_or_else(|| absent(name))
}

fn absent(name: &str) -> Failure {
    Exit::Precondition
        .because(format!("there is no producer {name:?}: `sequor producer list` shows those that there are"))
}

async fn show(client: &Client, name: &str, shape: Shape) -> Result<(), Failure> {
    let known = known(client, name).await?;
    output::print(&match shape {
        Shape::Json => json(&Shown::new(&known)),
        Shape::Table => portrait(&known),
    })
}

/// What the brokers know of a producer, for people.
fn portrait(known: &protocol::Producer) -> String {
    let protocol::Producer { name, id, epoch, instance, next, batches, sealed, retired, note, .. } = known;
    let mut facts = Table::new(["producer", &visible(name)]);
    let mut fact = |tone, name: &str, value: String| facts.row(tone, [name.to_owned(), value]);
    fact(Tone::Plain, "id", id.to_string());
    fact(Tone::Plain, "epoch", epoch.to_string());
    fact(Tone::Plain, "instance", instance.to_string());
    fact(Tone::Plain, "next sequence", next.to_string());
    let state = if *retired { "retired: closed for ever" } else { "open" };
    fact(tone(*retired), "state", state.to_owned());
    if !note.is_empty() {
        fact(Tone::Plain, "note", visible(note));
    }
    for (first, end) in sealed {
        fact(Tone::Plain, "sealed", format!("{first} to {}", end.0 - 1));
    }
    for batch in batches {
        let last = batch.first.0 + u64::from(batch.count.max(1)) - 1;
        let written =
            format!("{} to {last}, from offset {} on, by epoch {}", batch.first, batch.offset, batch.epoch);
        fact(Tone::Plain, "written", written);
    }
    facts.text(0..0)
}

/// Why a name is not forgotten.
pub(crate) fn not_forgotten(error: CallError) -> Failure {
    match error {
        CallError::Refused(why @ Refusal::Unprocessed { .. }) => {
            Exit::Precondition.because(format!("nothing was done: {why}"))
        }
        error => error.into(),
    }
}

async fn retire(client: &Client, name: &str, forget: bool) -> Result<(), Failure> {
    if forget {
        let known = client.lookup(name).await?;
        if let Some(known) = &known {
            client.forget(known.id, known.epoch).await.map_err(not_forgotten)?;
        }
        // A gateway would take the records of the next holder for repetitions. An earlier run may have ended
        // before this.
        let numbers = protocol::http_numbers(name).map(Step::delete);
        let has_deleted = |result: &StepResult| matches!(result, StepResult::Deleted { count: 1.., .. });
        let deleted = client.kv().transact(numbers.fold(Transaction::new(), Transaction::then)).await?;
        if known.is_some() || deleted.results.iter().any(has_deleted) {
            return output::tell(&format!("{} is forgotten: the name is free\n", visible(name)));
        }
        return Err(absent(name));
    }
    let known = known(client, name).await?;
    let retired = client.retire(known.id, known.epoch).await?;
    let records = plain_count(retired.next.0, "number");
    output::tell(&format!("{} is retired: {records} used, and none will follow\n", visible(name)))
}

async fn resolve(
    client: &Client,
    name: &str,
    sequence: Sequence,
    seal: bool,
    shape: Shape,
) -> Result<(), Failure> {
    let known = known(client, name).await?;
    let resolved = client.resolve(known.id, known.epoch, sequence, seal).await?;
    let (outcome, offset, epoch) = match resolved {
        Resolved::Committed { offset, epoch } => {
            ("committed", offset.map(|offset| offset.0), epoch.map(|epoch| epoch.0))
        }
        Resolved::Sealed => ("sealed", None, None),
        Resolved::Open => ("open", None, None),
    };
    output::print(&match shape {
        Shape::Json => json(&Outcome { sequence: sequence.0, outcome, offset, epoch }),
        Shape::Table => {
            let meaning = match (resolved, offset, epoch) {
                (Resolved::Open, ..) => ": not written, and it may still be".to_owned(),
                (Resolved::Sealed, ..) => ": it can never be written".to_owned(),
                (_, Some(offset), Some(epoch)) => format!(" at offset {offset} by epoch {epoch}"),
                (_, Some(offset), None) => format!(" at offset {offset}"),
                (_, None, _) => ", too long ago for its offset to be remembered".to_owned(),
            };
            format!("{outcome}{meaning}\n")
        }
    })
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("what is printed has string keys") + "\n"
}
