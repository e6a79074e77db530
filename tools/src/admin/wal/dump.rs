//! `sequor wal dump`: prints every block and every entry of a log, in file order.
//!
//! ```text
//! block segment-0…01 offset=512 bytes=249 reason=first entries=2 first_index=1 durable=0 commit=0 crc=0x…
//!   entry index=1 term=1 kind=no-op offset=576 bytes=0 chain=0x…
//!   entry index=2 term=1 kind=normal offset=604 bytes=129 chain=0x… log_time_ms=52 wall_ms=… feature_level=1
//!     open_producer epoch=1 expected_epoch=0 id=1 instance="…" name="import/1"
//!     append bytes=345 epoch=1 first_sequence=0 first_unacked=0 last_sequence=9 offset=0 producer=1 records=10
//! ```
//!
//! `-o json` prints one object per line, distinguished by `type`: `block`, `entry` or `fault`. A fault is a position
//! where a valid block should start but does not: corruption, or a torn write.

use std::path::PathBuf;

use clap::{ValueEnum, ValueHint};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::parse_number,
    terminal::{buffered_stdout::BufferedStdout, humanize::format_ungrouped_count, sanitize::sanitize_path},
};
use sequor_wal::{RawBlock, RawEntry, RawLogItem};

use super::{
    data_directory::{InspectedDir, LockedDir},
    dump_output::DumpLine,
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The output marks an entry as hidden if a later segment has replaced it. --values adds the keys and values that \
clients wrote. Stop the broker first. The command changes nothing in the directory. It reads the whole directory \
before it prints the first line.

Exit code 1: the log is corrupt. The command prints everything that is valid, and `sequor wal verify` lists the \
corruption. 3: the directory is in use.

Examples:
  sequor wal dump demo/broker-1 | less
  sequor wal dump demo/broker-1 --from 4711 -n 1 --values
  sequor wal dump demo/broker-1 -o json | jq 'select(.type == \"entry\" and .term == 3) | .index'")]
pub(super) struct DumpArgs {
    /// Data directory of a stopped broker.
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: PathBuf,

    /// First index to print.
    #[arg(long, value_name = "INDEX", default_value_t = 0, value_parser = parse_number)]
    from: u64,

    /// Stop after this number of entries.
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = parse_number)]
    count: Option<u64>,

    /// Also print the keys and values of records.
    #[arg(long)]
    values: bool,

    /// Output format.
    #[arg(short, long, default_value = "text")]
    output: DumpFormat,
}

/// Output format of `wal dump`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DumpFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

pub(super) async fn run(args: &DumpArgs) -> Result<(), CliError> {
    let InspectedDir { path, inspection, findings, .. } = &LockedDir::open(&args.directory)?.inspect()?;
    let mut output = BufferedStdout::new();
    let mut left = args.count.unwrap_or(u64::MAX);
    let mut findings = findings.total_count();
    for item in inspection.iter_blocks_and_entries(args.from) {
        if left == 0 {
            break;
        }
        match item {
            Ok(item) if is_before_index(&item, args.from) => {}
            Ok(item) => {
                left -= u64::from(matches!(item, RawLogItem::Entry(_)));
                let line = DumpLine::new(&item, args.values);
                match args.output {
                    DumpFormat::Json => output.push_json(&line),
                    DumpFormat::Text => output.buffer().extend_from_slice(line.render_text().as_bytes()),
                }
                output.flush_if_full().await?;
            }
            // The segment was readable during the inspection, but no longer is.
            Err(_) => findings += 1,
        }
    }

    output.flush().await?;
    match findings {
        0 => Ok(()),
        findings => Err(CliExitCode::Error.with_message(format!(
            "the dump may be incomplete: the inspection reported {} in {}. Run `sequor wal verify` for details",
            format_ungrouped_count(findings, "finding"),
            sanitize_path(path)
        ))),
    }
}

/// Returns whether the item is entirely before the entry at index `from`.
fn is_before_index(item: &RawLogItem, from: u64) -> bool {
    match item {
        RawLogItem::Entry(RawEntry { entry, .. }) => entry.index < from,
        RawLogItem::Block(RawBlock { prev_entry, entry_count, .. }) => {
            prev_entry.index + u64::from(*entry_count) < from
        }
        RawLogItem::Fault(_) => false,
    }
}
