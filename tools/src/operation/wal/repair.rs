//! `sequor wal repair`: gives a broker back what no running broker has a good copy of any more, out of old copies.
//!
//! A running broker repairs itself from the others. This is for the rest: the old disk of a broker, or a snapshot of a
//! machine. Every entry is proven by the checksums of the good entries behind it. So a copy may be of any broker of the
//! cluster, and as old as it likes.

use std::{io, path::PathBuf};

use clap::ValueHint;

use sequor_wal::{
    Checkpoint, Damage, Entry, Gap, Identity, Position, Repair, Source, Table, copies,
    disk::{
        mmap::{MmapDisk, OpenDirError},
        read_only::ReadOnlyDisk,
    },
    inspect, lose_end,
};

use crate::broker_errors::to_failure;
use sequor_cli_common::{exit::{Exit, Failure}, terminal::output::Output};

/// Entries are taken from a copy in pieces of about this size. Bytes.
const PIECE_BYTES: usize = 16 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A running broker repairs itself with the help of the other brokers. Use this command only if it says that no broker has \
a good copy any more. First copy the data directory.

A copy can be the data directory of any broker of the cluster, however old: the disk of a broker that was replaced, or a \
snapshot. Checksums prove that an entry is the right one. The command repairs only segments of the log, and changes \
nothing in the copies.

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

/// Other copies of the log.
struct Copies(Vec<ReadOnlyDisk>);

impl Source for Copies {
    fn entries(&mut self, gap: Gap) -> io::Result<Vec<Entry>> {
        let found = self.0.iter().map(|copy| copies(copy, gap, PIECE_BYTES).unwrap_or_default());
        let found = found.into_iter().find(|entries| !entries.is_empty());
        found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no copy has a good one"))
    }
}

pub(super) async fn run(args: &RepairArgs) -> Result<(), Failure> {
    let mut output = Output::new();
    let repaired = repair(args, &mut output);
    output.flush().await?;
    repaired
}

fn repair(args: &RepairArgs, output: &mut Output) -> Result<(), Failure> {
    let disk = MmapDisk::open(&args.directory).map_err(to_failure)?;
    let copies: Result<_, OpenDirError> = args.from.iter().map(ReadOnlyDisk::open).collect();
    let (mut copies, identity) = (Copies(copies.map_err(to_failure)?), Identity::load(&disk));
    let identity = identity
        .map_err(|error| Exit::Error.because("cannot tell whose data directory this is").caused_by(&error))?;
    let states = Checkpoint::list(&disk).unwrap_or_default().into_iter();
    let state = states.filter_map(|index| Checkpoint::load(&disk, index).ok()?).next();
    let table = state.as_ref().and_then(Table::read);
    let start = state.map_or(Position::start(&identity.cluster), |state| state.position());
    let mut repaired: Vec<Damage> = Vec::new();
    loop {
        let inspection = inspect(&disk)
            .map_err(|error| Exit::Error.because("cannot look at the data directory").caused_by(&error))?;
        let Some(damage) = inspection.damaged_segments().next().cloned() else {
            if inspection.lost_end().is_some() {
                output.line(
                    "the newest part of the log is lost: the broker asks the others for it when it starts",
                );
            }
            break;
        };
        if repaired.contains(&damage) {
            return Err(Exit::Error.because(format!("{damage}; it was written again, which did not help")));
        }
        let before = table.as_ref().and_then(|table| table.before(&damage.file)).unwrap_or(start);
        let fetched = Repair::plan(&disk, &identity, before, &damage.file).and_then(|plan| {
            if !plan.knows_end() {
                lose_end(&disk)?;
            }
            plan.write(&disk, &mut copies)
        });
        match fetched {
            Ok(entries) => output.line(&format!("{}: {entries} entries taken from a copy", damage.file)),
            Err(error) => return Err(Exit::Error.because(damage.to_string()).caused_by(&error)),
        }
        repaired.push(damage);
    }
    if repaired.is_empty() {
        output.line("no segment of the log is damaged");
    }
    Ok(())
}
