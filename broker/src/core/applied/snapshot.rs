//! Gives a broker the state and the log that another broker sends. It begins with [`Snapshot::take`].
//!
//! Two kinds of brokers need that: one whose log ends before that of its leader begins (`replica/behind.rs`), and one
//! that can read no state of its own any more. Neither has a core. So nothing else writes to its log meanwhile, and it
//! acknowledges nothing.
//!
//! The caller fetches the pieces. This file decides whether the broker keeps its own log:
//!
//! | the own log | |
//! |---|---|
//! | holds the entry after which the new state is valid | It stays: it may hold what only this broker has |
//! | ends before that entry, or has another one there | The log that comes with the state replaces it |
//!
//! In the second case, whatever is committed in the own log is also in the new state and its log. The new log is
//! written beside the old one. It counts when it is whole, and ends with the entry that the state names
//! ([`installation`]).

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use sequor_wal::{
    Checkpoint, Disk, Entry, Identity, Index, Log, OpenError, Position, Settings, Sought, SyncError,
    installation, open_after, raise_term, seek,
};

use crate::core::Start;

/// A state that another broker has sent.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The entry after which it holds.
    pub index: Index,
    /// The entry before the first one that it needs.
    pub before: Position,
    /// The content of the file.
    pub content: Bytes,
}

/// What has to happen next.
#[derive(Debug)]
pub enum Next {
    /// The broker can start: it has a state, and a log that goes with it.
    Start,
    /// The log of this broker begins too late. It needs the entries after `before`. Then the state is taken again.
    Lengthen {
        /// The entry before the first one that is missing.
        before: Position,
    },
    /// The log of this broker ends too early. It gets a new one: see [`SnapshotReceiver::take`].
    Receive(SnapshotReceiver),
    /// What has arrived is of no use.
    Useless(String),
}

/// A new log that takes the place of the old one once it is whole.
#[derive(Debug)]
pub struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    identity: Identity,
    settings: Settings,
    /// None before the first entries.
    log: Option<Box<Log>>,
    /// The last entry that is there.
    pub reached: Position,
    /// The last one that is needed.
    pub until: Position,
}

impl Snapshot {
    /// The newest state on a disk, for another broker. `None` if none can be read.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn newest(disk: &dyn Disk) -> io::Result<Option<Self>> {
        Self::first_of(disk, Checkpoint::list(disk).map_err(io::Error::other)?, 0)
    }

    /// The oldest state on a disk, for a backup: with it, the operator can choose among the most moments. `first` is
    /// the first entry of the log. `None` if no state can be read that goes with that log.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn oldest(disk: &dyn Disk, first: Index) -> io::Result<Option<Self>> {
        let newest_first = Checkpoint::list(disk).map_err(io::Error::other)?;
        Self::first_of(disk, newest_first.into_iter().rev(), first)
    }

    /// The first of these states that can be read and needs no entry before `first`.
    fn first_of(
        disk: &dyn Disk,
        indexes: impl IntoIterator<Item = Index>,
        first: Index,
    ) -> io::Result<Option<Self>> {
        for index in indexes {
            if let Some(snapshot) =
                Self::load(disk, index)?.filter(|snapshot| snapshot.before.index + 1 >= first)
            {
                return Ok(Some(snapshot));
            }
        }
        Ok(None)
    }

    /// The state after an entry. `None` if it is damaged, or if the log does not hold what it needs.
    fn load(disk: &dyn Disk, index: Index) -> io::Result<Option<Self>> {
        let Ok(Some(content)) = Checkpoint::image(disk, index) else { return Ok(None) };
        let start = Checkpoint::decode(index, &content).ok().and_then(|state| Start::read(&state).ok());
        let Some(start) = start else { return Ok(None) };
        let first = start.needs().first();
        let before = match first > index {
            true => Some(start.position()),
            false => match seek(disk, first - 1)? {
                Sought::Held(before) => Some(before),
                _ => None,
            },
        };
        Ok(before.map(|before| Self { index, before, content }))
    }

    /// Uses this state for a broker without a core. Blocks until the disk has answered.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn take(
        &self,
        disk: &Arc<dyn Disk>,
        identity: &Identity,
        settings: Settings,
    ) -> Result<Next, SyncError> {
        let start = Checkpoint::decode(self.index, &self.content).map_err(|error| error.to_string());
        let start = start.and_then(|state| Start::read(&state).map_err(|error| error.to_string()));
        let start = match start {
            Ok(start) if start.needs().first() == self.before.index + 1 => start,
            Ok(_) => {
                return Ok(Next::Useless("the entry before the log that it needs is another one".into()));
            }
            Err(why) => return Ok(Next::Useless(why)),
        };
        let until = start.position();
        let failed = |source| SyncError { operation: "read", file: "the log".into(), source };
        let look = |index| seek(&**disk, index).map_err(failed);
        match look(until.index)? {
            Sought::Held(held) if held != until => {}
            // The genesis needs no log.
            Sought::AfterLog if until.index > 0 => {}
            Sought::BeforeLog => return Ok(Next::Lengthen { before: self.before }),
            Sought::Held(_) | Sought::Damaged | Sought::AfterLog => {
                if look(self.before.index)? == Sought::BeforeLog {
                    return Ok(Next::Lengthen { before: self.before });
                }
                Checkpoint::write_image(&**disk, self.index, &self.content)?;
                return Ok(Next::Start);
            }
        }
        // While this broker was away, the others may have gone on to later terms.
        let incarnation = identity.incarnation.expect("drawn before the log was first opened");
        raise_term(&**disk, incarnation, until.term)?;
        installation::discard(disk)?;
        Checkpoint::write_image(&*installation::incoming(disk), self.index, &self.content)?;
        let (disk, identity, reached) = (Arc::clone(disk), identity.clone(), self.before);
        let receiver = SnapshotReceiver { disk, identity, settings, log: None, reached, until };
        // An empty log begins after the state.
        if reached == until { receiver.take(Vec::new()) } else { Ok(Next::Receive(receiver)) }
    }
}

impl SnapshotReceiver {
    /// Writes the next entries. Blocks until the disk has answered.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn take(mut self, entries: Vec<Entry>) -> Result<Next, SyncError> {
        let useless = |why: String| Ok(Next::Useless(why));
        let mut log = match self.log.take() {
            Some(log) => log,
            None => {
                let (incoming, settings) = (installation::incoming(&self.disk), self.settings.clone());
                match open_after(self.reached, incoming, &self.identity, settings, |_, _| {}) {
                    Ok(opened) => opened.log.into(),
                    Err(OpenError::Sync(error)) => return Err(error),
                    Err(error) => return useless(error.to_string()),
                }
            }
        };
        for entry in &entries {
            let last = self.reached;
            if entry.index != last.index + 1 || entry.term < last.term || last.index >= self.until.index {
                return useless(format!("entry {} does not follow entry {}", entry.index, last.index));
            }
            self.reached = last.then(entry);
        }
        if log.append(entries).is_err() {
            return useless("the new log cannot be read".into());
        }
        // The state names the last entry, so what leads to it is committed. The log says so, and after its end also
        // that all of it is on the disk: otherwise damage there could pass for a write that a crash tore.
        log.set_commit(self.reached.index);
        let is_whole = self.reached.index == self.until.index;
        if is_whole {
            log.request_sync_marker();
        }
        if !log.write_out()? {
            return useless("the disk has no room for a second log".into());
        }
        if !is_whole {
            return Ok(Next::Receive(Self { log: Some(log), ..self }));
        }
        if self.reached != self.until {
            return useless(format!("the log and the checkpoint differ at entry {}", self.until.index));
        }
        installation::decide(&*self.disk)?;
        Ok(Next::Start)
    }
}
