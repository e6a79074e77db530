//! Backups: everything that a cluster holds, copied from its brokers while they work.
//!
//! A backup holds a state, and the log from which every later state follows (`file.rs`). One broker sends it, piece by
//! piece and only when asked: one that follows, if there is one. It sends everything that was acknowledged before the
//! backup began.

use std::collections::VecDeque;

use bytes::Bytes;
use thiserror::Error;

use sequor_protocol::backup::Writer;
pub use sequor_protocol::backup::{About, FileError, Part, Reader};
use crate::{
    client::Client,
    error::CallError,
    protocol::{CopyPiece, LogPiece, Piece, Reads, StatePiece},
};

/// Why a backup could not be made to its end.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The brokers did not send the next piece.
    #[error("the cluster does not send the next piece of the backup")]
    Call(#[from] CallError),
    /// The cluster has trimmed its log meanwhile, or another broker has gone on with the backup.
    #[error("the brokers no longer have what the backup began with: begin a new one")]
    Outrun,
}

/// A backup that is being made. [`Backup::next`] gives the bytes of its file.
///
/// ```no_run
/// use std::io::Write as _;
///
/// # async fn example(client: &sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut file = std::fs::File::create_new("monday.backup")?;
/// let mut backup = client.backup().await?;
/// while let Some(bytes) = backup.next().await? {
///     file.write_all(&bytes)?;
/// }
/// file.sync_all()?;
/// println!("it holds the records up to offset {}", backup.about().holds.end);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Backup {
    client: Client,
    about: About,
    writer: Writer,
    /// What was made and not given out yet.
    ready: VecDeque<Bytes>,
    /// How much of the state was copied. Bytes.
    state_at: u64,
    /// The next entry to copy.
    next: u64,
    /// The first piece of the log, as long as it was not given out.
    first: Option<LogPiece>,
    is_over: bool,
}

impl Client {
    /// Begins a backup of the whole cluster. It holds everything that was acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`BackupError`].
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        let StatePiece { index, needs, total, bytes } = self.copy_state(None, 0).await?;
        let log = self.copy_log(needs, u64::MAX).await?;
        if log.first > needs || total == 0 {
            return Err(BackupError::Outrun);
        }
        let about = About {
            cluster: self.config().cluster,
            begun_ms: self.wall_clock_ms().unsigned_abs(),
            holds: log.holds,
            state: index,
            state_bytes: total,
            before: (needs - 1, log.term, log.chain),
            last: log.last,
        };
        let (mut writer, begin) = Writer::begin(&about);
        let state_at = bytes.len() as u64;
        let ready = VecDeque::from([begin, writer.add(&Part::State(bytes))]);
        let (client, first, is_over) = (self.clone(), Some(log), false);
        Ok(Backup { client, about, writer, ready, state_at, next: needs, first, is_over })
    }

    async fn copy_state(&self, index: Option<u64>, at: u64) -> Result<StatePiece, BackupError> {
        match self.read(CopyPiece::State { index, at }, Reads::Any).await? {
            Piece::State(piece) => Ok(piece),
            Piece::Log(_) => Err(BackupError::Outrun),
        }
    }

    async fn copy_log(&self, from: u64, until: u64) -> Result<LogPiece, BackupError> {
        match self.read(CopyPiece::Log { from, until }, Reads::Any).await? {
            Piece::Log(piece) => Ok(piece),
            Piece::State(_) => Err(BackupError::Outrun),
        }
    }
}

impl Backup {
    /// What the backup holds when it is whole.
    #[must_use]
    pub fn about(&self) -> &About {
        &self.about
    }

    /// How much of the log is copied, in entries, and how much there is.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        let before = self.about.before.0;
        (self.next - 1 - before, self.about.last - before)
    }

    /// The next bytes of the file. None after the last ones: only then is the backup whole.
    ///
    /// # Errors
    ///
    /// [`BackupError`]. What was written so far is of no use then.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupError> {
        if let Some(bytes) = self.ready.pop_front() {
            return Ok(Some(bytes));
        }
        let About { state: index, state_bytes, last, .. } = self.about;
        if self.state_at < state_bytes {
            let StatePiece { total, bytes, .. } = self.client.copy_state(Some(index), self.state_at).await?;
            if total != state_bytes || bytes.is_empty() {
                return Err(BackupError::Outrun);
            }
            self.state_at += bytes.len() as u64;
            return Ok(Some(self.writer.add(&Part::State(bytes))));
        }
        if self.next <= last {
            let LogPiece { first, next, entries, .. } = match self.first.take() {
                Some(first) => first,
                None => self.client.copy_log(self.next, last).await?,
            };
            if first > self.next || next <= self.next {
                return Err(BackupError::Outrun);
            }
            self.next = next;
            return Ok(Some(self.writer.add(&Part::Log(entries))));
        }
        let is_over = std::mem::replace(&mut self.is_over, true);
        Ok((!is_over).then(|| self.writer.end()))
    }
}
