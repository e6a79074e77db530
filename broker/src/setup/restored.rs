//! A cluster that begins with the data of another one.
//!
//! ```text
//!   state, log ──► the same log for each broker ──► apply it ──► the state of a new cluster ──► a checkpoint for each broker
//! ```
//!
//! The new cluster has an id, a lineage, certificates and members of its own (`core/applied/restoring.rs` says what
//! becomes of the state). All brokers begin with all data, because two that began without could elect each other. Each
//! directory gets its identity when everything else is in all of them, so nobody serves from a part of the data.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use sequor_transport::address::Address;
use sequor_protocol::{ClusterId, Offset, Revision};
use sequor_state::{
    cluster::genesis::{Genesis, GenesisError},
    effect::EntryError,
};
use sequor_wal::{
    CheckpointError, Disk, Entry, Haste, Identity, Log, OpenError, Position, ReadError, Settings, SyncError,
    Vote, open_after,
};
use thiserror::Error;

use super::{Begins, ClusterDir, Remains, RemainsError, SetupError, Validity, data, random};
use crate::core::{
    Halt, SaveError, Start,
    applied::{
        import::{Import, ImportError},
        restoring,
    },
};

/// Entries that are written at once. Bytes.
const CHUNK_BYTES: usize = 4 << 20;

/// What a restored cluster holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The first offset that can be read.
    pub first: Offset,
    /// One past the last record.
    pub end: Offset,
    /// Whether records before the offset at which the log was to end are missing, because a later one was written in
    /// the same request.
    pub is_cut: bool,
    /// The revision with which the keys go on.
    pub revision: Revision,
    /// When the newest entry was written, by the clock of the leader. Milliseconds since 1970.
    pub newest_ms: Option<u64>,
}

/// Why a cluster could not be restored. Nothing is left of it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The files of the new cluster could not be made.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The backup or the directory cannot be read.
    #[error(transparent)]
    Remains(#[from] RemainsError),
    /// What another system had does not fit.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The log does not reach so far back.
    #[error(
        "the log cannot end before offset {asked}: its state already holds the records before {least}. Choose an offset \
         from {least} on, or an older backup"
    )]
    TooEarly {
        /// The offset that was asked for.
        asked: Offset,
        /// The lowest one that is possible.
        least: Offset,
    },
    /// The log is not that of a cluster.
    #[error("the log does not begin with the empty entry of a first leader")]
    NoBeginning,
    /// An entry cannot be read.
    #[error("entry {index} cannot be read")]
    Entry {
        /// Its index.
        index: u64,
        /// What is wrong with it.
        source: EntryError,
    },
    /// The log does not follow from the state.
    #[error("the log cannot be applied")]
    Apply(#[from] Halt),
    /// The new state cannot be written.
    #[error("the new state cannot be written")]
    State(#[from] SaveError),
    /// The members make no cluster.
    #[error("these brokers make no cluster")]
    Genesis(#[from] GenesisError),
    /// A data directory cannot be made.
    #[error("cannot make a data directory")]
    Log(#[from] OpenError),
    /// What was written cannot be read.
    #[error("cannot read what was just written")]
    Read(#[from] ReadError),
    /// The disk failed.
    #[error("cannot write the log")]
    Disk(#[from] SyncError),
    /// The new state could not be written.
    #[error("cannot write the state")]
    Checkpoint(#[from] CheckpointError),
    /// There is not enough room.
    #[error(
        "the disk has no room for the log of {brokers} broker{}: make room, or name a directory on another disk{}",
        if *.brokers == 1 { "" } else { "s" },
        if *.brokers == 1 { "" } else { ". One broker needs less: `--brokers 1`" }
    )]
    Full {
        /// How many of them were to be made.
        brokers: usize,
    },
}

impl ClusterDir {
    /// Makes a new cluster in `path`, as [`ClusterDir::create_for`] does, with everything that remains of another one.
    /// With `until`, the log ends before the record at that offset. `tell` hears which entry was written last, and
    /// which one will be the last.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. Nothing is left of a cluster that could not be finished.
    pub fn restore<A>(
        path: &Path,
        addresses: &[A],
        valid: Validity,
        remains: Remains<'_>,
        until: Option<Offset>,
        tell: impl FnMut(u64, u64),
    ) -> Result<(Self, Restored), RestoreError>
    where
        A: Clone + Into<Address>,
    {
        let least = remains.start.state().end();
        if let Some(asked) = until.filter(|until| *until < least) {
            return Err(RestoreError::TooEarly { asked, least });
        }
        let mut restored = None;
        let cluster = Self::create_with(path, addresses, valid, Begins::Restored, |genesis, directories| {
            let renew = |old: Start| old.renewed(genesis.members().to_vec(), now().as_secs());
            restored = Some(fill(genesis, directories, remains, until, renew, tell)?);
            Ok::<_, RestoreError>(())
        })?;
        Ok((cluster, restored.expect("the directories were filled")))
    }

    /// As [`ClusterDir::restore`], with the keys and leases of another system.
    ///
    /// # Errors
    ///
    /// [`RestoreError`]. Nothing is left of a cluster that could not be finished.
    pub fn import<A: Clone + Into<Address>>(
        path: &Path,
        addresses: &[A],
        valid: Validity,
        import: &Import,
        tell: impl FnMut(u64, u64),
    ) -> Result<Self, RestoreError> {
        Self::create_with(path, addresses, valid, Begins::Restored, |genesis, directories| {
            let cluster = directories[0].1.cluster;
            let (entries, start) = import.log(ClusterId(cluster), genesis, now().as_secs() * 1000)?;
            let (before, last, entries) =
                (Position::start(&cluster), start.index(), Box::new(entries.into_iter().map(Ok)));
            fill(genesis, directories, Remains { start, before, last, entries }, None, Ok, tell).map(drop)
        })
    }
}

/// The time since 1970.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The data directory of one broker, while it is being filled.
struct Copy {
    disk: Arc<dyn Disk>,
    /// It is not on the disk before all the rest is.
    identity: Identity,
    log: Log,
}

impl Copy {
    fn create(
        dir: &Path,
        identity: &Identity,
        genesis: &Genesis,
        before: Position,
    ) -> Result<Self, RestoreError> {
        let disk: Arc<dyn Disk> = Arc::new(data::prepare(dir, ClusterId(identity.cluster), genesis)?);
        // The blocks of a log belong to one incarnation. Else the broker would draw it at its first start.
        let incarnation = random()?;
        let identity = Identity { incarnation: Some(incarnation), ..identity.clone() };
        Vote { term: before.term, voted_for: 0 }.create(&*disk, incarnation)?;
        let settings = Settings { alignment: disk.sector_bytes(), spares: 1, ..Settings::default() };
        let opened = open_after(before, Arc::clone(&disk), &identity, settings, |_, _| {})?;
        Ok(Self { disk, identity, log: opened.log })
    }

    /// Writes these entries, and waits until they are on the disk. False if there is no room.
    fn write(&mut self, entries: &[Entry]) -> Result<bool, RestoreError> {
        let log = &mut self.log;
        let term = entries.last().map_or(log.last().term, |last| last.term);
        // No log is newer than the vote beside it.
        log.set_vote(Vote { term, voted_for: 0 });
        log.append(entries.to_vec())?;
        log.set_commit(log.last_index());
        Ok(log.write_out()?)
    }
}

fn fill(
    genesis: &Genesis,
    directories: &[(PathBuf, Identity)],
    remains: Remains<'_>,
    until: Option<Offset>,
    renew: impl FnOnce(Start) -> Result<Start, GenesisError>,
    mut tell: impl FnMut(u64, u64),
) -> Result<Restored, RestoreError> {
    let Remains { mut start, mut before, last, mut entries } = remains;
    if before.index == 0 {
        // See `core/applied/restoring.rs`: the new log begins later.
        let first = entries.next().transpose()?.filter(|first| first.data.is_empty());
        before = before.then(&first.ok_or(RestoreError::NoBeginning)?);
        if start.index() == 0 {
            start = start.after_nothing(before);
        }
    }
    let genesis = start.state().genesis_for(genesis.members().to_vec())?;
    let copies = directories.iter().map(|(dir, identity)| Copy::create(dir, identity, &genesis, before));
    let mut copies = copies.collect::<Result<Vec<_>, _>>()?;
    let brokers = copies.len();

    let (mut newest_ms, mut is_over, mut has_left_out) = (None, false, false);
    while !is_over {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while bytes < CHUNK_BYTES && !is_over {
            let Some(entry) = entries.next().transpose()? else {
                is_over = true;
                break;
            };
            let index = entry.index;
            let kept = match until {
                Some(until) if index > start.index() => {
                    let (kept, ends) = restoring::up_to(entry, until)
                        .map_err(|source| RestoreError::Entry { index, source })?;
                    (is_over, has_left_out) = (ends, ends);
                    kept
                }
                _ => Some(entry),
            };
            if let Some(entry) = kept {
                bytes += entry.encoded_bytes();
                newest_ms = restoring::written_at(&entry).or(newest_ms);
                chunk.push(entry);
            }
        }
        for copy in &mut copies {
            if !copy.write(&chunk)? {
                return Err(RestoreError::Full { brokers });
            }
        }
        tell(copies[0].log.last_index(), last);
    }

    let first = finish(copies, start, renew)?;
    let state = first.state();
    let (first, end, revision) = (state.first(), state.end(), state.kv().revision());
    Ok(Restored { first, end, is_cut: has_left_out && until > Some(end), revision, newest_ms })
}

/// Closes the logs, and gives each directory the state of the new cluster and then its identity. Returns that state.
fn finish(
    mut copies: Vec<Copy>,
    start: Start,
    renew: impl FnOnce(Start) -> Result<Start, GenesisError>,
) -> Result<Start, RestoreError> {
    let brokers = copies.len();
    for copy in &mut copies {
        copy.log.request_sync_marker();
        if !copy.write(&[])? {
            return Err(RestoreError::Full { brokers });
        }
    }

    let Copy { disk, identity, log } = copies.remove(0);
    if !start.fits(&log) {
        return Err(RemainsError::NoState.into());
    }
    let first = renew(start.replay(&log)?)?;
    first.save(&*disk, &Haste::at_once())?;
    let mut whole = vec![(disk, identity)];
    for Copy { disk, identity, log } in copies {
        first.with_segments(log.table(first.index())).save(&*disk, &Haste::at_once())?;
        whole.push((disk, identity));
    }
    for (disk, identity) in whole {
        Identity::create(&*disk, &identity).map_err(SetupError::from)?;
    }
    Ok(first)
}
