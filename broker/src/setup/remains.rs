//! What is left of a cluster, and can become a new one: a state, and the log behind it.
//!
//! | | holds |
//! |---|---|
//! | a backup | everything that was acknowledged before it was begun |
//! | the data directory of one broker | everything that this broker has received |
//!
//! Both are only read.

use std::{
    fs::{self, File},
    io::{self, BufReader, Seek as _},
    path::{Path, PathBuf},
};

use bytes::{Bytes, BytesMut};
use sequor_protocol::backup::{About, FileError, Part, Reader};
use sequor_wal::{
    Checkpoint, CheckpointError, Damage, Entry, ExtractError, Identity, IdentityError, InspectError,
    Inspection, Item, Position, SyncError,
    disk::{mmap::OpenDirError, read_only::ReadOnlyDisk},
    inspect, installation, read_extract,
};
use thiserror::Error;

use super::{ClusterDir, SetupError, check_finished, data};
use crate::core::{Start, StateError};

/// Size of the pieces in which a backup is read. Bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// A state and the log behind it.
#[expect(missing_debug_implementations, reason = "an iterator has no form for people")]
pub struct Remains<'a> {
    pub(super) start: Start,
    /// The entry before the log.
    pub(super) before: Position,
    /// The last entry of the log.
    pub(super) last: u64,
    pub(super) entries: Box<dyn Iterator<Item = Result<Entry, RemainsError>> + 'a>,
}

/// Why nothing can be made from a backup or a directory.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RemainsError {
    /// The backup is damaged, or is none.
    #[error("nothing can be restored from {}", .path.display())]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: FileError,
    },
    /// The file cannot be opened.
    #[error("cannot open the backup {}", .path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// It is no file that can be read twice.
    #[error("{} is no file, and a backup is read twice: write it to a file first, and restore that", .path.display())]
    NoFile {
        /// What it is called.
        path: PathBuf,
    },
    /// The entries in the backup do not follow from each other.
    #[error("the backup holds a log that is not whole")]
    Extract(#[from] ExtractError),
    /// The state cannot be read.
    #[error("the state cannot be read")]
    Checkpoint(#[from] CheckpointError),
    /// The state cannot be read.
    #[error("the state cannot be read")]
    State(#[from] StateError),
    /// A data directory gives nothing back.
    #[error("cannot make a cluster from {}, and nothing was made", .dir.display())]
    Survivor {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        source: Box<SurvivorError>,
    },
    /// No state fits the log.
    #[error("there is no state from which the log goes on")]
    NoState,
}

/// Why the data directory of a broker gives nothing back.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SurvivorError {
    /// There is nothing with this name.
    #[error("there is no such directory: `data` in the broker's configuration names it")]
    Absent,
    /// It is a file.
    #[error("it is a file. Name the data directory of a broker; for a backup, there is `sequor restore`")]
    File,
    /// Its broker runs.
    #[error(
        "its broker runs. If a majority of the brokers can be started, start them instead: then nothing is missing. If the \
         others are lost for ever, stop this one, and run the command again"
    )]
    InUse,
    /// It cannot be opened.
    #[error(transparent)]
    Directory(OpenDirError),
    /// It holds the directories of several brokers.
    #[error("it is the directory of a cluster: name the data directory of one broker, such as {}", .data.display())]
    Cluster {
        /// One that is in it.
        data: PathBuf,
    },
    /// Nothing in it is a broker's.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// The cluster to which it belongs is not whole.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// Its maker was interrupted.
    #[error(
        "it has no file `identity`: the command that made it was interrupted, and no broker has served from it"
    )]
    NoIdentity,
    /// The broker has no entries.
    #[error(
        "there are no entries in it: its broker has never received anything, or the files `segment-…` are missing. Put them \
         back, or take the directory of another broker, or a backup"
    )]
    Empty,
    /// The log is damaged.
    #[error(
        "{damage}. Take the directory of another broker, or a backup. `sequor wal verify` with this directory shows \
         everything that is damaged"
    )]
    Damaged {
        /// The first damaged place.
        damage: Damage,
    },
    /// The broker was about to exchange its log.
    #[error(
        "this broker was receiving a new log when it stopped: start it once with `sequor serve`, and stop it again"
    )]
    Pending,
    /// A file cannot be read.
    #[error(transparent)]
    Disk(#[from] SyncError),
    /// The states cannot be listed.
    #[error("its states cannot be read")]
    Checkpoint(#[from] CheckpointError),
    /// No state fits the log.
    #[error(
        "none of its states (the files `checkpoint-…`) can be read and goes with the log: take the directory of another \
         broker, or a backup"
    )]
    NoState,
}

/// A backup that was read once from its beginning to its end, and is whole. The file stays open: whatever gets its name
/// meanwhile, such as the next backup, is another one.
#[derive(Debug)]
pub struct BackupFile {
    path: PathBuf,
    file: File,
    about: About,
    state: Bytes,
}

impl BackupFile {
    /// Reads and verifies a backup.
    ///
    /// # Errors
    /// [`RemainsError`]: the file is damaged, or is no backup.
    pub fn open(path: &Path) -> Result<Self, RemainsError> {
        let wrong = |source| RemainsError::Open { path: path.to_path_buf(), source };
        // To open a pipe can take for ever.
        if !fs::metadata(path).map_err(wrong)?.is_file() {
            return Err(RemainsError::NoFile { path: path.to_path_buf() });
        }
        let file = File::open(path).map_err(wrong)?;
        let damaged = |source| RemainsError::Backup { path: path.to_path_buf(), source };
        let mut reader = read(&file).map_err(damaged)?;
        let mut state = BytesMut::new();
        while let Some(part) = reader.next().map_err(damaged)? {
            if let Part::State(piece) = part {
                state.extend_from_slice(&piece);
            }
        }
        let about = *reader.about();
        Ok(Self { path: path.to_path_buf(), file, about, state: state.freeze() })
    }

    /// What it holds.
    #[must_use]
    pub fn about(&self) -> &About {
        &self.about
    }

    /// What a cluster can be made from.
    ///
    /// # Errors
    /// [`RemainsError`]. Those of the log come with its entries.
    pub fn remains(&self) -> Result<Remains<'_>, RemainsError> {
        let (index, term, chain) = self.about.before;
        let before = Position { index, term, chain };
        let start = Start::read(&Checkpoint::decode(self.about.state, &self.state)?)?;
        let damaged = |source| RemainsError::Backup { path: self.path.clone(), source };
        let (mut reader, mut last) = (read(&self.file).map_err(damaged)?, before);
        let mut next = move || -> Result<Option<Vec<Entry>>, RemainsError> {
            while let Some(part) = reader.next().map_err(damaged)? {
                if let Part::Log(extract) = part {
                    let entries = read_extract(last, &extract)?;
                    last = entries.iter().fold(last, Position::then);
                    return Ok(Some(entries));
                }
            }
            Ok(None)
        };
        let pieces = std::iter::from_fn(move || next().transpose());
        let entries = pieces.flat_map(|piece| match piece {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        Ok(Remains { start, before, last: self.about.last, entries: Box::new(entries) })
    }
}

/// Reads the file from its beginning.
fn read(mut file: &File) -> Result<Reader<BufReader<&File>>, FileError> {
    file.rewind().map_err(|source| FileError::Io { at: 0, source })?;
    Reader::open(BufReader::with_capacity(BUFFER_BYTES, file))
}

/// The data directory of a broker that has outlived the others. No broker can start on it as long as this exists.
#[derive(Debug)]
pub struct Survivor {
    dir: PathBuf,
    inspection: Inspection,
    start: Start,
    has_lost_end: bool,
    _disk: ReadOnlyDisk,
}

impl Survivor {
    /// Reads and verifies a data directory. Its broker must not run.
    ///
    /// # Errors
    /// [`RemainsError::Survivor`].
    pub fn open(dir: &Path) -> Result<Self, RemainsError> {
        Self::read(dir)
            .map_err(|source| RemainsError::Survivor { dir: dir.to_path_buf(), source: source.into() })
    }

    fn read(dir: &Path) -> Result<Self, SurvivorError> {
        if dir.is_file() {
            return Err(SurvivorError::File);
        }
        let disk = ReadOnlyDisk::open(dir).map_err(|error| match error {
            OpenDirError::Absent { .. } => SurvivorError::Absent,
            OpenDirError::InUse { .. } => SurvivorError::InUse,
            error => SurvivorError::Directory(error),
        })?;
        if let Some((id, _)) =
            ClusterDir::find(dir).ok().flatten().and_then(|found| found.brokers().first().cloned())
        {
            return Err(SurvivorError::Cluster { data: data(dir, id) });
        }
        check_finished(dir)?;
        if installation::is_pending(&disk)? {
            return Err(SurvivorError::Pending);
        }
        let inspection = inspect(&disk)?;
        if matches!(Identity::load(&disk), Err(IdentityError::NotInitialised)) {
            return Err(SurvivorError::NoIdentity);
        }
        // Nobody needs the old votes any more, and the state is read below.
        if let Some(damage) = inspection.damaged_segments().next() {
            return Err(SurvivorError::Damaged { damage: damage.clone() });
        }
        let (last, states) = (inspection.last().index, Checkpoint::list(&disk)?);
        if last == 0 {
            return Err(SurvivorError::Empty);
        }
        let has_lost_end =
            inspection.lost_end().is_some() || states.first().is_some_and(|newest| *newest > last);
        let mut usable = states.into_iter().filter(|index| *index <= last);
        let start = usable.find_map(|index| Start::read(&Checkpoint::load(&disk, index).ok()??).ok());
        let start = start.ok_or(SurvivorError::NoState)?;
        Ok(Self { dir: dir.to_path_buf(), inspection, start, has_lost_end, _disk: disk })
    }

    /// Whether the newest files of the log are missing. What is there can be used, and may be better than nothing.
    #[must_use]
    pub fn has_lost_end(&self) -> bool {
        self.has_lost_end
    }

    fn damaged(&self, damage: Damage) -> RemainsError {
        RemainsError::Survivor { dir: self.dir.clone(), source: SurvivorError::Damaged { damage }.into() }
    }

    /// What a cluster can be made from.
    ///
    /// # Errors
    /// [`RemainsError`]. Those of the log come with its entries.
    pub fn remains(&self) -> Result<Remains<'_>, RemainsError> {
        let mut before = self.start.position();
        for item in self.inspection.walk(0) {
            match item.map_err(|damage| self.damaged(damage))? {
                Item::Block(block) => before = block.previous,
                Item::Entry(walked) if walked.hidden => {
                    let Entry { index, term, .. } = walked.entry;
                    before = Position { index, term, chain: walked.chain };
                }
                Item::Entry(_) => break,
                Item::Fault(_) => {}
            }
        }
        let entries = self.inspection.walk(0).filter_map(move |item| match item {
            Ok(Item::Entry(walked)) => (!walked.hidden).then_some(Ok(walked.entry)),
            Ok(Item::Block(_) | Item::Fault(_)) => None,
            Err(damage) => Some(Err(self.damaged(damage))),
        });
        let last = self.inspection.last().index;
        Ok(Remains { start: self.start.clone(), before, last, entries: Box::new(entries) })
    }
}
