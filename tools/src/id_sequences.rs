//! `sequor ids`: allocates unique IDs, and manages their sequences.
//!
//! The library validates all arguments. Its ranges exclude their end, but this command always prints the last ID of a
//! range, because `seq` and the shell's `{A..B}` include it.

use std::{ops::Range, time::Duration};

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_duration, parse_number},
    reports::decode_errors,
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_count_with_noun, format_range},
        sanitize::sanitize,
        shell_quoting::quote_word,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, IdReservation, IdSequenceError, IdSequenceInfo, IdSequenceOptions};
use serde::Serialize;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A sequence is a named counter that allocates each ID to one caller. An ID that is not used leaves a gap. A cluster \
that is restored from a backup pauses its sequences: see `sequor recovery --help`.

Examples:
  sequor ids allocate order --range 1000
  sequor ids create invoice --max 2147483647
  sequor ids list")]
pub(crate) struct IdsArgs {
    #[command(subcommand)]
    command: IdsCommand,
}

#[derive(Debug, clap::Subcommand)]
enum IdsCommand {
    /// Allocate an ID or a range of IDs.
    #[command(after_help = "\
The command prints one ID. With --range, it prints the first and the last ID: both belong to the range. The first \
allocation creates the sequence, unless you pass --must-exist.

--start is safe to pass on every run and from many machines. The cluster keeps the highest start value, and applies it \
to all callers.

With --gapless, sequor reserves the IDs for a limited time, and prints the reservation after them. Pass it to `sequor \
ids confirm`. If you do not confirm the IDs in time, they are allocated to another caller.

To number the results of a consumer group, use `sequor consumer run --state 1` instead: `sequor ids` does not share a \
transaction with the group's results.

With -o json: {\"first\":10,\"last\":19,\"count\":10,\"reservation\":null}

Exit code 3: too few IDs are left, the sequence does not exist, or the idempotency key was used with another --range.

Examples:
  sequor ids allocate order                               one ID
  sequor ids allocate order --start 5000 --range 1000     prints 5000 5999 the first time
  sequor ids allocate order --idempotency-key cart-7      the same ID for every retry
  seq $(sequor ids allocate order --range 10)             ten IDs, one per line
  read id reservation < <(sequor ids allocate invoice --gapless)")]
    Allocate(AllocateArgs),
    /// Confirm that reserved IDs have been used.
    #[command(after_help = "\
Exit code 3: the reservation has expired, and another caller may have the IDs.

Examples:
  sequor ids confirm invoice 42-42/4711")]
    Confirm(ReservationArgs),
    /// Release reserved IDs without using them.
    #[command(after_help = "\
Exit code 3: the reservation has expired, or was confirmed.

Examples:
  sequor ids release invoice 42-42/4711")]
    Release(ReservationArgs),
    /// Create a sequence, unless it exists with these settings.
    #[command(after_help = "\
A sequence that was deleted continues at its high-water mark.

Exit code 3: the sequence exists with other settings, or --start is below the high-water mark.

Examples:
  sequor ids create order --max 2147483647                for a column of type integer")]
    Create(SettingsArgs),
    /// List the sequences.
    #[command(after_help = "\
Examples:
  sequor ids list tenant/ -o json")]
    List {
        /// List only the sequences whose names start with this prefix.
        prefix: Option<String>,
        /// Also list deleted sequences, with their high-water marks.
        #[arg(long)]
        deleted: bool,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Show the next, reserved and free IDs of a sequence.
    #[command(after_help = "\
Exit code 3: there is no such sequence.

Examples:
  sequor ids describe invoice --audit")]
    Describe {
        /// Name of the sequence.
        name: String,
        /// Also read the key history, and fail if an ID was allocated twice.
        #[arg(long)]
        audit: bool,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Change the next ID or the maximum of a sequence.
    #[command(after_help = "\
Programs still use the IDs that they have already allocated or prefetched.

Exit code 3: there is no such sequence, or --start is below the high-water mark.

Examples:
  sequor ids alter order --start 100000
  sequor ids alter order --start 5000 --allow-reuse       undo a start value that was too high")]
    #[command(group = clap::ArgGroup::new("change").args(["start", "max"]).required(true).multiple(true))]
    Alter(SettingsArgs),
    /// Delete a sequence. Its high-water mark remains, so its IDs are never allocated again.
    #[command(after_help = "\
Exit code 3: there is no such sequence.

Examples:
  sequor ids delete order --yes")]
    Delete {
        /// Name of the sequence.
        name: String,
        /// Confirm the deletion, which discards the reservations and the idempotency keys.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct AllocateArgs {
    /// Name of the sequence, 1 to 255 bytes.
    name: String,
    /// Allocate N consecutive IDs, and print the first and the last one (inclusive). With --gapless, you may get fewer.
    #[arg(long, value_name = "N", value_parser = parse_number)]
    range: Option<u64>,
    /// Never allocate an ID below this one, for example because a table already has rows.
    #[arg(long, value_name = "ID", value_parser = parse_number)]
    start: Option<u64>,
    /// Fail if the sequence does not exist, so that a misspelt name does not start at 1.
    #[arg(long)]
    must_exist: bool,
    /// Print the same IDs for every run with this key, for at least 24 hours.
    #[arg(long, value_name = "KEY", conflicts_with = "gapless")]
    idempotency_key: Option<String>,
    /// Leave no gaps: reserve the IDs until you confirm them.
    #[arg(long)]
    gapless: bool,
    /// With --gapless: how long the IDs are reserved, from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = parse_duration, requires = "gapless")]
    ttl: Duration,
    /// Output format.
    #[arg(short, long, default_value = "text")]
    output: AllocationFormat,
}

#[derive(Debug, clap::Args)]
struct ReservationArgs {
    /// Name of the sequence.
    name: String,
    /// The reservation that `sequor ids allocate --gapless` has printed.
    reservation: IdReservation,
}

#[derive(Debug, clap::Args)]
struct SettingsArgs {
    /// Name of the sequence, 1 to 255 bytes.
    name: String,
    /// The next ID to allocate. A new sequence starts at 1 by default.
    #[arg(long, value_name = "ID", value_parser = parse_number)]
    start: Option<u64>,
    /// The highest ID. A new sequence ends at 2^63 - 1 by default.
    #[arg(long, value_name = "ID", value_parser = parse_number)]
    max: Option<u64>,
    /// Allow a --start below the high-water mark, so that IDs are allocated a second time. Needs the ACL rule `admin`.
    #[arg(long, requires = "start")]
    allow_reuse: bool,
}

impl SettingsArgs {
    fn options(&self) -> IdSequenceOptions {
        let options = self.start.into_iter().fold(IdSequenceOptions::default(), IdSequenceOptions::start);
        let options = self.max.into_iter().fold(options, IdSequenceOptions::max);
        if self.allow_reuse { options.allow_reuse() } else { options }
    }
}

/// Output format of `ids allocate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum AllocationFormat {
    /// ID, or with --range FIRST LAST. With --gapless, the reservation follows.
    Text,
    /// One JSON object.
    Json,
}

/// The JSON output for a range of IDs. `last` is inclusive.
#[derive(Debug, Serialize)]
struct RangeJson {
    first: u64,
    last: u64,
    count: u64,
}

impl RangeJson {
    fn new(ids: &Range<u64>) -> Self {
        Self { first: ids.start, last: ids.end - 1, count: ids.end - ids.start }
    }
}

/// The JSON output of `allocate`.
#[derive(Debug, Serialize)]
struct AllocationJson {
    #[serde(flatten)]
    ids: RangeJson,
    /// The argument for `confirm` and `release`.
    reservation: Option<String>,
}

/// The JSON output of `list`.
#[derive(Debug, Serialize)]
struct SequenceJson<'a> {
    name: &'a str,
    start: u64,
    next: u64,
    max: u64,
    remaining: u64,
    deleted: bool,
}

impl<'a> SequenceJson<'a> {
    fn new(sequence: &'a IdSequenceInfo) -> Self {
        let IdSequenceInfo { start, next, max, remaining, is_deleted, .. } = *sequence;
        Self { name: &sequence.name, start, next, max, remaining, deleted: is_deleted }
    }
}

/// The JSON output of `describe`.
#[derive(Debug, Serialize)]
struct DescriptionJson<'a> {
    #[serde(flatten)]
    sequence: SequenceJson<'a>,
    reserved: Vec<RangeJson>,
    free: Vec<RangeJson>,
    /// With `--audit`, the number of verified allocations.
    verified: Option<u64>,
}

pub(crate) async fn run(args: IdsArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let IdsCommand::Delete { yes: false, .. } = args.command {
        return Err(CliExitCode::Usage.with_message(
            "the sequence was not deleted: that would discard its reservations and idempotency keys. Pass --yes to \
             confirm",
        ));
    }

    let client = connection::connect(global).await?;
    let work = async {
        let mut stdout = BufferedStdout::new();
        Box::pin(execute(args.command, &client, &mut stdout)).await.map_err(add_advice)?;
        stdout.flush().await
    };
    let done = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await;
    client.close_without_flush().await;
    done
}

async fn execute(
    command: IdsCommand,
    client: &Client,
    stdout: &mut BufferedStdout,
) -> Result<(), IdSequenceError> {
    match command {
        IdsCommand::Allocate(args) => allocate(&args, client, stdout).await,
        IdsCommand::Confirm(args) => client.ids(args.name).confirm(&args.reservation).await,
        IdsCommand::Release(args) => client.ids(args.name).release(&args.reservation).await,
        IdsCommand::Create(args) => client.ids(&args.name).create(args.options()).await,
        IdsCommand::Alter(args) => client.ids(&args.name).alter(args.options()).await,
        IdsCommand::Delete { name, .. } => client.ids(name).delete().await,
        IdsCommand::Describe { name, audit, output } => describe(client, &name, audit, output, stdout).await,
        IdsCommand::List { prefix, deleted, output } => {
            let listing = client.id_sequences(&prefix.unwrap_or_default()).await?;
            decode_errors::warn_incomplete(&listing.decode_errors);
            let mut sequences = listing.items;
            sequences.retain(|sequence| deleted || !sequence.is_deleted);
            print_list(&sequences, output, stdout);
            Ok(())
        }
    }
}

/// Returns how to remove a reservation whose ids can be allocated twice.
pub(crate) fn invalid_reservation_advice(name: &str, reservation: &IdReservation) -> String {
    let name = quote_word(name);
    format!("`sequor ids confirm {name} {reservation}` removes it. Then check your data for duplicate IDs")
}

fn add_advice(error: IdSequenceError) -> CliError {
    let advice = match error {
        IdSequenceError::InvalidStoredReservation { ref name, ref reservation } => {
            &invalid_reservation_advice(name, reservation)
        }
        IdSequenceError::NotFound { .. } => "See `sequor ids list`, or create it with `sequor ids create`",
        IdSequenceError::Exists { .. } => "`sequor ids alter` changes it",
        IdSequenceError::Exhausted { .. } => "`sequor ids alter NAME --max ID` raises the maximum",
        IdSequenceError::BelowHighWaterMark { .. } => {
            "If no program has these IDs, an administrator can pass --allow-reuse"
        }
        _ => return error.into(),
    };
    CliExitCode::Precondition.with_message(format!("{}. {advice}", sanitize(&error.to_string())))
}

async fn allocate(
    args: &AllocateArgs,
    client: &Client,
    stdout: &mut BufferedStdout,
) -> Result<(), IdSequenceError> {
    let sequence = client.ids(&args.name).start_at(args.start.unwrap_or(0));
    let sequence = if args.must_exist { sequence.must_exist() } else { sequence };
    let count = args.range.unwrap_or(1);
    let (ids, reservation) = match &args.idempotency_key {
        Some(key) => (sequence.take_once(count, key).await?, None),
        None if args.gapless => {
            let reservation = sequence.reserve(count, args.ttl).await?;
            (reservation.range.clone(), Some(reservation.to_string()))
        }
        None => (sequence.take(count).await?, None),
    };

    let ids = RangeJson::new(&ids);
    match args.output {
        AllocationFormat::Json => stdout.push_json(&AllocationJson { ids, reservation }),
        AllocationFormat::Text => {
            // The fields depend only on the flags. If a range of one ID had one field, `seq` would count from 1.
            let fields = [Some(ids.first.to_string()), args.range.map(|_| ids.last.to_string()), reservation];
            stdout.push_line(&fields.into_iter().flatten().collect::<Vec<_>>().join(" "));
        }
    }
    Ok(())
}

fn print_list(sequences: &[IdSequenceInfo], format: OutputFormat, stdout: &mut BufferedStdout) {
    if format == OutputFormat::Json {
        return sequences.iter().for_each(|sequence| stdout.push_json(&SequenceJson::new(sequence)));
    }

    let mut table = Table::new(["start", "next", "maximum", "sequence"]);
    for IdSequenceInfo { name, start, next, max, is_deleted, .. } in sequences {
        let (style, suffix) =
            if *is_deleted { (RowStyle::Faint, " (deleted)") } else { (RowStyle::Plain, "") };
        table.add_row(
            style,
            [start.to_string(), next.to_string(), max.to_string(), format!("{}{suffix}", sanitize(name))],
        );
    }
    stdout.buffer().extend_from_slice(table.render_text(0..3).as_bytes());
}

async fn describe(
    client: &Client,
    name: &str,
    audits: bool,
    format: OutputFormat,
    stdout: &mut BufferedStdout,
) -> Result<(), IdSequenceError> {
    let sequence = client.ids(name);
    let status = sequence.describe().await?;
    let verified = if audits { Some(sequence.audit().await?) } else { None };
    if format == OutputFormat::Json {
        let [reserved, free] =
            [&status.reserved, &status.free].map(|ranges| ranges.iter().map(RangeJson::new).collect());
        stdout.push_json(&DescriptionJson {
            sequence: SequenceJson::new(&status.info),
            reserved,
            free,
            verified,
        });
        return Ok(());
    }

    let IdSequenceInfo { start, next, max, remaining, .. } = status.info;
    for (label, value) in [("start", start), ("next", next), ("maximum", max), ("remaining", remaining)] {
        stdout.push_line(&format!("{label:<11}{value}"));
    }
    for (label, ranges) in [("reserved", status.reserved), ("free", status.free)] {
        ranges
            .into_iter()
            .for_each(|ids| stdout.push_line(&format!("{label:<11}{}", format_range(ids, "ID"))));
    }
    if let Some(count) = verified {
        stdout.push_line(&format!(
            "verified   {} in the key history: no overlaps",
            format_count_with_noun(count, "range")
        ));
    }
    Ok(())
}
