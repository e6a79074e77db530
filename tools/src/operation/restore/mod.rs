//! `sequor restore` and `sequor member recover`: a new cluster from what is left of another one.

mod etcd;

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_broker::setup::{
    BackupFile, ClusterDir, Remains, Restored, Survivor,
};
use sequor_client::protocol::Offset;

use crate::broker_errors::to_failure;
use sequor_cli_common::{global::number, exit::{Context as _, Exit, Failure}, terminal::{output, words::{count, moment}}};
use crate::operation::{backup::progress, certs::{Places, describe, tell_of_remains, validity::validity}};

/// What is said of a directory from which the newest files are missing.
const LOST_END: &str = "The newest files of this broker's log are missing, and so are the records in them. If another \
                        broker is left, make the cluster from its directory instead.\n";

/// What is said of schedules and jobs: nobody knows which of their commands have run since.
const PAUSED: &str = "If it has schedules, they are paused. `sequor cron list` shows them, and `sequor cron resume \
                      --restored` lets them go on.\nIt does not know what `sequor once` and `sequor run` have done \
                      since then: a call with such a name runs its command again.\n";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Creates what `sequor certs init` creates, and the data of the backup for each broker. Records, offsets, producers and \
their numbers, keys, and positions of consumer groups are as they were. Sessions, leases and locks have ended; their \
tokens are of no use any more. Schedules are paused until you resume them with `sequor cron resume`.

The new cluster has another id and other certificates than the old one. Clients need the new context file.

With --until you get the state from before a mistake: the log ends before that offset. Find the offset with `sequor \
tail`.

With --etcd, FILE comes from `etcdctl snapshot save`. Keys keep their revisions, versions and leases, and leases their \
ids. Old revisions and users are left out.

Exit code 3: DIR is not empty, or the backup does not reach back to OFFSET.

Examples:
  sequor restore monday.sequor restored
  sequor restore monday.sequor restored --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  sequor restore monday.sequor before --until 4711 --brokers 1
  sequor restore --etcd snapshot.db new")]
pub(crate) struct RestoreArgs {
    /// Backup to read.
    file: PathBuf,

    /// Directory to create. If it exists, it must be empty.
    dir: PathBuf,

    /// Leave out the record at this offset, and everything after it.
    #[arg(long, value_name = "OFFSET", value_parser = number)]
    until: Option<u64>,

    /// FILE is a snapshot of etcd.
    #[arg(long, conflicts_with = "until")]
    etcd: bool,

    #[command(flatten)]
    places: Places,
}

pub(crate) fn run(args: &RestoreArgs) -> Result<(), Failure> {
    if args.etcd {
        return from_etcd(args);
    }
    let backup = BackupFile::open(&args.file).map_err(to_failure)?;
    let (made, restored) = make(&args.dir, &args.places, backup.remains().map_err(to_failure)?, args.until)?;
    let cut = match args.until {
        Some(until) if restored.is_cut => format!(
            "The records from offset {} to {} are left out, too: they were written in one request with the record at {until}.\n",
            restored.end,
            until - 1
        ),
        Some(until) if until > restored.end.0 => {
            format!("Nothing is left out: the backup has no record at offset {until}, nor behind it.\n")
        }
        _ => String::new(),
    };
    output::print(&format!("{}{cut}\n{}", holds(&restored), describe(&made)))
}

fn from_etcd(RestoreArgs { file, dir, places, .. }: &RestoreArgs) -> Result<(), Failure> {
    let (addresses, nothing) = (places.addresses().map_err(to_failure)?, || format!("nothing was made from {}", file.display()));
    let read = etcd::read(&fs::read(file).context(nothing)?.into());
    let etcd::Snapshot { import, users } = read.map_err(|why| Exit::Error.because(why)).context(nothing)?;
    tell_of_remains(dir);
    let made =
        ClusterDir::import(dir, &addresses, validity(places.days), &import, shown()).map_err(to_failure).context(nothing)?;
    let (keys, leases) = (count(import.keys.len() as u64, "key"), count(import.leases.len() as u64, "lease"));
    let users = match users {
        0 => String::new(),
        users => format!(
            "Left out: {} of etcd. docs/etcd.md says how to make them here.\n",
            count(users as u64, "user")
        ),
    };
    output::print(&format!(
        "{keys} and {leases}, at revision {}\n{users}\n{}",
        import.revision,
        describe(&made)
    ))
}

/// Shows how many entries are written, of how many.
fn shown() -> impl FnMut(u64, u64) {
    let progress = progress("restored");
    move |done, all| {
        progress.set_length(all);
        progress.set_position(done);
    }
}

/// Makes a new cluster from the data directory of one broker.
pub(crate) fn recover(data: &Path, dir: &Path, places: &Places) -> Result<(), Failure> {
    let survivor = Survivor::open(data).map_err(to_failure)?;
    let (made, restored) = make(dir, places, survivor.remains().map_err(to_failure)?, None)?;
    let lost = if survivor.has_lost_end() { LOST_END } else { "" };
    output::print(&format!(
        "{}{lost}What only the lost brokers had is missing: the newest records, if this broker was down or behind when they \
         were written. Compare with what your programs know.\n\n{}",
        holds(&restored),
        describe(&made)
    ))
}

fn make(
    dir: &Path,
    places: &Places,
    remains: Remains<'_>,
    until: Option<u64>,
) -> Result<(ClusterDir, Restored), Failure> {
    let addresses = places.addresses().map_err(to_failure)?;
    tell_of_remains(dir);
    Ok(ClusterDir::restore(dir, &addresses, validity(places.days), remains, until.map(Offset), shown()).map_err(to_failure)?)
}

fn holds(restored: &Restored) -> String {
    let Restored { first, end, newest_ms, .. } = restored;
    let newest = newest_ms.map_or_else(String::new, |at| {
        format!("; the newest entry was written at {}", moment(i64::try_from(at).unwrap_or(i64::MAX)))
    });
    format!("{} up to offset {end}{newest}\n{PAUSED}", count(end.0 - first.0, "record"))
}
