//! `sequor wal repair`: restores corrupt entries from old copies of the log, when no running broker has a valid copy.
//!
//! A running broker repairs itself from its peers. This command is for entries that no peer has: it reads them from the
//! old disk of a broker or from a machine snapshot. Each entry is verified against the chained checksums of the valid
//! entries after it, so a copy may come from any broker of the cluster and be of any age.

use std::{io, path::PathBuf};

use clap::ValueHint;
use sequor_broker::io::check_data_format;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::buffered_stdout::BufferedStdout,
};
use sequor_wal::{
    BrokerIdentity, Checkpoint, CorruptionDetails, Entry, EntryId, MissingEntryRange, RepairPlan,
    RepairSource, SegmentTable,
    disk::{
        mmap::{MmapDisk, OpenDirError},
        read_only::ReadOnlyDisk,
    },
    inspect, mark_log_end_lost, read_gap_entries,
};

use crate::broker_errors::to_failure;

/// Approximate number of bytes of entries that are read from a copy at a time.
const CHUNK_BYTES: usize = 16 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A running broker repairs itself from the other brokers. Use this command only if it reports that no broker has a \
valid copy. Back up the data directory first.

A copy can be the data directory of any broker of the cluster, however old: the disk of a broker that was replaced, \
or a snapshot. Checksums prove that an entry is the right one. The command repairs only segments of the log, and \
changes nothing in the copies.

Exit code 1: something could not be repaired. 3: a directory is in use.

Examples:
  sequor wal repair demo/broker-1 --from /mnt/old-disk/broker-3")]
pub(super) struct RepairArgs {
    /// Data directory of a stopped broker.
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: PathBuf,

    /// A directory with another copy of the log. Can be repeated.
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, required = true)]
    from: Vec<PathBuf>,
}

/// The data directories given with `--from`.
struct RepairSourceDirs(Vec<ReadOnlyDisk>);

impl RepairSource for RepairSourceDirs {
    fn entries(&mut self, gap: MissingEntryRange) -> io::Result<Vec<Entry>> {
        let found = self.0.iter().map(|copy| read_gap_entries(copy, gap, CHUNK_BYTES).unwrap_or_default());
        let found = found.into_iter().find(|entries| !entries.is_empty());
        found.ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "no copy has a valid version of the entry")
        })
    }
}

pub(super) async fn run(args: &RepairArgs) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let repaired = repair(args, &mut output);
    output.flush().await?;
    repaired
}

fn repair(args: &RepairArgs, output: &mut BufferedStdout) -> Result<(), CliError> {
    check_data_format(&args.directory).map_err(|error| {
        CliExitCode::Error
            .with_message(format!("cannot repair {}", args.directory.display()))
            .caused_by(&error)
    })?;
    let disk = MmapDisk::open(&args.directory).map_err(to_failure)?;
    let copies: Result<_, OpenDirError> = args.from.iter().map(ReadOnlyDisk::open).collect();
    let mut copies = RepairSourceDirs(copies.map_err(to_failure)?);
    let identity = BrokerIdentity::load(&disk);
    let identity = identity.map_err(|error| {
        CliExitCode::Error.with_message("cannot read the identity of the data directory").caused_by(&error)
    })?;
    let states = Checkpoint::list_indexes(&disk).unwrap_or_default().into_iter();
    let state = states.filter_map(|index| Checkpoint::load(&disk, index).ok()?).next();
    let table = state.as_ref().and_then(SegmentTable::from_checkpoint);
    let start = state.map_or(EntryId::before_first_entry(&identity.cluster_id), |state| state.last_entry());
    let start_of =
        |file: &str| table.as_ref().and_then(|table| table.entry_before_segment(file)).unwrap_or(start);

    let mut repaired: Vec<CorruptionDetails> = Vec::new();
    loop {
        let inspection = inspect(&disk).map_err(|error| {
            CliExitCode::Error.with_message("cannot inspect the data directory").caused_by(&error)
        })?;
        let Some(corruption) = inspection.segment_findings().next().cloned() else {
            if inspection.lost_log_end_finding().is_some() {
                return Err(CliExitCode::Error.with_message(
                    "the end of the log is lost, and a copy cannot prove where it was: the broker fetches it from its \
                     peers when it starts. Without peers, run `sequor member recover` on the longest log",
                ));
            }
            break;
        };

        if repaired.contains(&corruption) {
            return Err(CliExitCode::Error
                .with_message(format!("{corruption}; rewriting the segment did not fix it")));
        }

        let fetched =
            RepairPlan::for_segment(&disk, &identity, start_of, &corruption.file).and_then(|plan| {
                if !plan.is_log_end_known() {
                    mark_log_end_lost(&disk)?;
                }
                plan.execute(&disk, &mut copies)
            });

        match fetched {
            Ok(entries) => {
                output.push_line(&format!("{}: {entries} entries restored from a copy", corruption.file));
            }
            Err(error) => {
                return Err(CliExitCode::Error.with_message(corruption.to_string()).caused_by(&error));
            }
        }
        repaired.push(corruption);
    }

    if repaired.is_empty() {
        output.push_line("no segment of the log is corrupt");
    }
    Ok(())
}
