//! `sequor ids`: allocates unique IDs.
//!
//! The library validates all arguments. Its ranges exclude their end, but this command always prints the last ID of a
//! range, because `seq` and the shell's `{A..B}` include it.

use std::{ops::Range, time::Duration};

use sequor_cli_common::{
    connection,
    exit_codes::CliError,
    global_flags::{GlobalArgs, parse_duration, parse_number},
    terminal::{
        buffered_stdout::BufferedStdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_count_with_noun, format_range},
    },
};
use sequor_client::{IdGeneratorStatus, IdReservation};
use serde::Serialize;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each name has its own sequence of IDs. It starts at 0 or at --start, and no ID is allocated twice. An ID that is \
allocated but not used leaves a gap.

The command prints one ID. With --range, it prints the first and the last ID: both belong to the range.

--start is safe to pass on every run and from many machines. The cluster keeps the highest start value, and applies it \
to all callers. The next ID never decreases.

With --gapless there are no gaps. sequor reserves the IDs for a limited time, and prints the reservation after them. \
Pass it to --confirm. If you do not confirm the IDs in time, they are allocated to another caller.

To number the results of a consumer group, use `sequor consumer run --state 1` instead: `sequor ids` does not share a \
transaction with the group's results.

With -o json: {\"first\":10,\"last\":19,\"count\":10,\"reservation\":null}

Exit code 3: the reservation has expired, and another caller may have the IDs. Or no IDs are left.

Examples:
  sequor ids order                                    one ID
  sequor ids order --start 5000 --range 1000          prints 5000 5999 the first time
  read first last < <(sequor ids order --range 1000)
  seq $(sequor ids order --range 10)                  ten IDs, one per line
  read id reservation < <(sequor ids invoice --gapless)
  sequor ids invoice --confirm \"$reservation\"
  sequor ids invoice --audit                          the next, reserved and free IDs")]
pub(crate) struct IdsArgs {
    /// Name of the ID sequence, 1 to 255 bytes.
    name: String,
    /// Allocate N consecutive IDs, and print the first and the last one (inclusive). With --gapless, you may get fewer.
    #[arg(long, value_name = "N", value_parser = parse_number, conflicts_with = "action")]
    range: Option<u64>,
    /// Never allocate an ID below this one, for example because a table already has rows.
    #[arg(long, value_name = "ID", value_parser = parse_number, conflicts_with = "action")]
    start: Option<u64>,
    /// Leave no gaps: reserve the IDs until you confirm them.
    #[arg(long, conflicts_with = "action")]
    gapless: bool,
    /// With --gapless: how long the IDs are reserved, from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = parse_duration)]
    #[arg(requires = "gapless", conflicts_with = "action")]
    ttl: Duration,
    /// Confirm that the reserved IDs have been used.
    #[arg(long, value_name = "RESERVATION", group = "action")]
    confirm: Option<IdReservation>,
    /// Release reserved IDs without using them.
    #[arg(long = "return", value_name = "RESERVATION", group = "action")]
    release: Option<IdReservation>,
    /// Show the next, reserved and free IDs, and check the key history for an ID that was allocated twice.
    #[arg(long, group = "action")]
    audit: bool,
    /// Output format.
    #[arg(short, long, default_value = "text")]
    output: IdsFormat,
}

/// Output format of `ids`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum IdsFormat {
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

/// The JSON output for an allocation.
#[derive(Debug, Serialize)]
struct AllocationJson {
    #[serde(flatten)]
    ids: RangeJson,
    /// The argument for `--confirm` and `--return`.
    reservation: Option<String>,
}

/// The JSON output of `--audit`: see [`IdGeneratorStatus`].
#[derive(Debug, Serialize)]
struct AuditJson {
    start: u64,
    next: u64,
    reserved: Vec<RangeJson>,
    free: Vec<RangeJson>,
    verified: u64,
    verified_from: u64,
}

pub(crate) async fn run(args: IdsArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let ids = client.ids(&args.name).start_at(args.start.unwrap_or(0));
    let count = args.range.unwrap_or(1);
    let mut output = BufferedStdout::new();
    let work = async {
        if let Some(reservation) = &args.confirm {
            ids.confirm(reservation).await?;
        } else if let Some(reservation) = &args.release {
            ids.release(reservation).await?;
        } else if args.audit {
            print_generator_status(ids.stats().await?, args.output, &mut output);
        } else if args.gapless {
            let reservation = ids.reserve(count, args.ttl).await?;
            print_allocation(&reservation.range, Some(reservation.to_string()), &args, &mut output);
        } else {
            print_allocation(&ids.take(count).await?, None, &args, &mut output);
        }
        output.flush().await
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

fn print_allocation(
    ids: &Range<u64>,
    reservation: Option<String>,
    args: &IdsArgs,
    output: &mut BufferedStdout,
) {
    let ids = RangeJson::new(ids);
    if args.output == IdsFormat::Json {
        return output.push_json(&AllocationJson { ids, reservation });
    }
    // The fields depend only on the flags. If a range of one ID had one field, `seq` would count from 1 to that ID.
    let fields = [Some(ids.first.to_string()), args.range.map(|_| ids.last.to_string()), reservation];
    output.push_line(&fields.into_iter().flatten().collect::<Vec<_>>().join(" "));
}

fn print_generator_status(status: IdGeneratorStatus, format: IdsFormat, output: &mut BufferedStdout) {
    let IdGeneratorStatus {
        start,
        next,
        reserved,
        free,
        verified_allocations: verified,
        first_verified_id: verified_from,
        ..
    } = status;
    if format == IdsFormat::Json {
        let [reserved, free] = [reserved, free].map(|ranges| ranges.iter().map(RangeJson::new).collect());
        return output.push_json(&AuditJson { start, next, reserved, free, verified, verified_from });
    }

    output.push_line(&format!("start     {start}"));
    output.push_line(&format!("next      {next}"));
    output.push_line(&match verified {
        0 => "verified  nothing: the key history has no allocation".to_owned(),
        _ => format!(
            "verified  {} from ID {verified_from} on: no overlaps",
            format_count_with_noun(verified, "range")
        ),
    });

    for (state, ranges) in [("reserved", reserved), ("free", free)] {
        ranges
            .into_iter()
            .for_each(|ids| output.push_line(&format!("{state:<10}{}", format_range(ids, "ID"))));
    }
}
