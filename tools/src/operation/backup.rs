//! `sequor backup`: copies everything that a running cluster holds into one file.
//!
//! The file gets its name only when it is whole and on the disk. So an interrupted backup replaces no good one.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::fd::AsFd,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use indicatif::{ProgressBar, ProgressFinish};
use rustix::{
    fs::{OFlags, fcntl_getfl, fstat},
    process::geteuid,
};
use serde::Serialize;

use sequor_client::{
    Client,
    backup::{About, Backup, BackupError},
};

use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, remote, terminal::{output::{self, Output}, shell, visible::visible_path, waiting::{self, Told}, words::{count, grouped, moment}}};
use crate::local::bench::bar;

/// How often a backup begins anew because the cluster has trimmed its log meanwhile. Count.
const ATTEMPTS: u32 = 3;
/// Suffix of a file that is not whole yet.
const PARTIAL: &str = ".partial";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The backup holds the records, producers, keys, and positions of consumer groups: everything that was acknowledged \
before it was begun. One broker that does not lead sends it. The cluster goes on working.

An existing FILE is replaced when the new backup is whole. `sequor restore` makes a new cluster from it. Whoever can \
read the file can read all data; it holds no keys of certificates.

Exit code 4: the cluster does not answer.

Examples:
  sequor backup /backups/monday.sequor
  sequor backup - | gzip > monday.sequor.gz
  sequor backup monday.sequor -o json | jq .end_offset")]
pub(crate) struct BackupArgs {
    /// File to write. `-` writes to standard output.
    file: PathBuf,

    /// How to print what the backup holds.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// What a backup holds, as JSON.
#[derive(Debug, Serialize)]
struct Shown {
    file: PathBuf,
    bytes: u64,
    cluster: String,
    lineage: String,
    begun_ms: u64,
    first_offset: u64,
    end_offset: u64,
    revision: u64,
}

pub(crate) async fn run(args: BackupArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let work = async {
        if args.file == Path::new("-") {
            return to_stdout(client.backup().await?).await;
        }
        let (about, bytes) = to_file(&client, &args.file).await?;
        output::print(&describe(&args, &about, bytes))
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

async fn to_stdout(mut backup: Backup) -> Result<(), Failure> {
    if is_closed(io::stdout())? {
        return Err(Exit::Usage.because("there is no backup: standard output is closed"));
    }
    let mut output = Output::new();
    let copied = async {
        while let Some(bytes) = backup.next().await? {
            output.buffer().extend_from_slice(&bytes);
            output.settle().await?;
        }
        output.flush().await
    };
    // Half of a backup is none.
    copied.await.map_err(|failure| match failure {
        Failure::ReaderGone => Exit::Error.because("there is no backup: its reader has gone before the end"),
        other => other,
    })
}

/// Whether a standard stream was closed when this program began. Rust's library has then opened `/dev/null` in its
/// place, to read and to write.
fn is_closed(stream: impl AsFd) -> io::Result<bool> {
    let null = fs::metadata("/dev/null")?.rdev();
    Ok(fcntl_getfl(&stream)? & OFlags::RWMODE == OFlags::RDWR && fstat(&stream)?.st_rdev == null)
}

async fn to_file(client: &Client, path: &Path) -> Result<(About, u64), Failure> {
    // A link stays, and what it leads to is replaced.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    if fs::metadata(path).is_ok_and(|there| !there.is_file()) {
        let written = async { copy(client, &mut OpenOptions::new().write(true).open(path)?).await }.await;
        return written.map_err(|failed| failed.at(path));
    }
    let mut partial = path.as_os_str().to_owned();
    partial.push(PARTIAL);
    let partial = PathBuf::from(partial);
    let mut attempt = 1;
    let written = loop {
        match write(client, &partial, path).await {
            Err(Failed::Backup(BackupError::Outrun)) if attempt < ATTEMPTS => attempt += 1,
            written => break written,
        }
    };
    written.map_err(|failed| {
        if !matches!(failed, Failed::Busy | Failed::Foreign(_)) {
            // It is of no use to anybody.
            let _left = fs::remove_file(&partial);
        }
        failed.at(path)
    })
}

#[derive(Debug)]
enum Failed {
    Backup(BackupError),
    File(io::Error),
    /// Another process writes a backup to the same file.
    Busy,
    /// Somebody else has put something where the backup is written at first.
    Foreign(PathBuf),
}

impl Failed {
    fn at(self, path: &Path) -> Failure {
        let path = visible_path(path);
        match self {
            Self::Backup(error) => error.into(),
            Self::File(error) => {
                Exit::Error.because(format!("cannot write the backup to {path}")).caused_by(&error)
            }
            Self::Busy => Exit::Precondition.because(format!(
                "another `sequor backup` writes to {path} now: wait for it, or name another file"
            )),
            Self::Foreign(there) => Exit::Precondition.because(format!(
                "{} is a link, or belongs to another user: remove it, or write to a folder that is yours alone",
                visible_path(&there)
            )),
        }
    }
}

impl From<BackupError> for Failed {
    fn from(error: BackupError) -> Self {
        Self::Backup(error)
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        Self::File(error)
    }
}

async fn write(client: &Client, partial: &Path, path: &Path) -> Result<(About, u64), Failed> {
    let mut file = claim(partial)?;
    let (about, bytes) = copy(client, &mut file).await?;
    file.sync_all()?;
    fs::rename(partial, path)?;
    let folder = path.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()?;
    Ok((about, bytes))
}

/// Opens the file that a backup is written to at first, for this process alone. One that was killed may have left it.
fn claim(partial: &Path) -> Result<File, Failed> {
    let mut options = OpenOptions::new();
    let made = options.write(true).create_new(true).mode(0o600).open(partial);
    let file = match made {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => left(partial)?,
        made => made?,
    };
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(Failed::Busy),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    // It may have been finished, and got its other name, between the two.
    match fs::metadata(partial) {
        Ok(there) if there.ino() == file.metadata()?.ino() => {}
        _ => return Err(Failed::Busy),
    }
    file.set_len(0)?;
    Ok(file)
}

/// Opens the file that is there already. Whoever else has made it could read the backup, or lead it elsewhere by a
/// link.
fn left(partial: &Path) -> Result<File, Failed> {
    let is_own =
        |there: &fs::Metadata| there.is_file() && there.uid() == geteuid().as_raw() && there.nlink() <= 1;
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let own = || -> io::Result<Option<File>> {
        if !is_own(&fs::symlink_metadata(partial)?) {
            return Ok(None);
        }
        let file = OpenOptions::new().write(true).custom_flags(flags).open(partial)?;
        Ok(is_own(&file.metadata()?).then_some(file))
    };
    match own() {
        Ok(file) => file.ok_or_else(|| Failed::Foreign(partial.into())),
        // It was finished meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Failed::Busy),
        Err(error) => Err(error.into()),
    }
}

async fn copy(client: &Client, file: &mut File) -> Result<(About, u64), Failed> {
    let mut backup = client.backup().await?;
    let (mut bytes, progress) = (0, progress("copied"));
    while let Some(piece) = backup.next().await? {
        file.write_all(&piece)?;
        bytes += piece.len() as u64;
        let (copied, all) = backup.progress();
        progress.set_length(all);
        progress.set_position(copied);
    }
    Ok((*backup.about(), bytes))
}

fn describe(args: &BackupArgs, about: &About, bytes: u64) -> String {
    let holds = &about.holds;
    if args.output == Shape::Json {
        let shown = Shown {
            file: args.file.clone(),
            bytes,
            cluster: about.cluster.to_string(),
            lineage: holds.lineage.to_string(),
            begun_ms: about.begun_ms,
            first_offset: holds.first.0,
            end_offset: holds.end.0,
            revision: holds.revision.0,
        };
        return serde_json::to_string(&shown).expect("numbers and text have a JSON form") + "\n";
    }
    let records = count(holds.end.0 - holds.first.0, "record");
    format!(
        "{records} up to offset {}, and the keys at revision {}, as they were at {}\n{} bytes in {}\n\nMake a new cluster \
         from it:\n\n  sequor restore {} DIR\n",
        holds.end,
        holds.revision,
        moment(i64::try_from(about.begun_ms).unwrap_or(i64::MAX)),
        grouped(bytes),
        visible_path(&args.file),
        shell::word(&args.file),
    )
}

/// A line at a terminal that says how far something is, and how long it will take. It goes when it is dropped.
pub(crate) fn progress(verb: &str) -> ProgressBar {
    let template = format!("{verb} {{bar:40}} {{percent}} %, {{elapsed}}, {{eta}} to go");
    bar(&template).with_finish(ProgressFinish::AndClear)
}
