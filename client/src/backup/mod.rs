//! Online backups of a whole cluster.
//!
//! A backup contains a broker's checkpoints and the log that they need (`client/protocol/src/backup.rs`). It includes
//! every write that was acknowledged before the backup started. The client:
//!
//! 1. holds the log on all brokers (`log_hold.rs`);
//! 2. fetches all checkpoints from one broker before it returns any bytes, so that it can still choose another;
//! 3. determines the last entry of the backup with a linearizable read;
//! 4. copies the log, preferably from a follower (`source_brokers.rs`), and advances the hold behind it.

mod log_hold;
mod read_ahead;
mod source_brokers;

use std::collections::VecDeque;

use bytes::Bytes;
use sequor_protocol::backup::BackupFileWriter;
pub use sequor_protocol::{
    backup::{BackupFileError, BackupFilePart, BackupFileReader, BackupMetadata},
    stored::LastBackup,
};
use thiserror::Error;

use self::{log_hold::LogHold, source_brokers::SourceBrokers};
use crate::{
    ClusterAdmin, KvError,
    error::CallError,
    protocol::{
        BackupChunkRequest, BackupChunkResponse, BrokerId, ListMembersRequest, ReadConsistency,
        stored::{
            StoredValue as _,
            kinds::{CLUSTER, LAST_BACKUP},
        },
    },
};

/// The reason why a backup could not be completed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A broker rejected a request, no broker responded within the request timeout, or the client is closed.
    #[error("cannot fetch the next chunk of the backup")]
    Call(#[from] CallError),
    /// For the request timeout, the brokers that responded had no usable checkpoint, or lagged behind the backup.
    #[error(
        "no reachable broker has a usable checkpoint and the log after it: run `sequor check`, and start the brokers \
         that are down"
    )]
    SourceUnavailable,
    /// The brokers have deleted entries that the backup had not copied yet. Its hold on the log exceeded the size
    /// limit, or expired while the client was disconnected or suspended.
    #[error(
        "the brokers have deleted log entry {index}, which the backup still needs. They keep old entries for a \
         backup only until their log has doubled, while the backup stays connected, and while their disks have room. \
         Start a new backup with a faster destination or at a time with fewer writes, or enlarge the volumes"
    )]
    LogTrimmed {
        /// The index of the first entry that the backup lacks.
        index: u64,
    },
}

/// A backup in progress. [`BackupStream::next`] returns the bytes of the backup file.
///
/// Until the stream ends or is dropped, the brokers keep the entries that it has not copied yet, up to a size limit. A
/// background task renews that hold, so do not block the runtime while a slow destination accepts the bytes. The backup
/// resumes after a lost connection, and fails over if its source stops.
///
/// ```no_run
/// use std::io::Write as _;
///
/// # async fn example(client: &sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut file = std::fs::File::create_new("monday.backup")?;
/// let mut backup = client.cluster().backup().await?;
/// while let Some(bytes) = backup.next().await? {
///     file.write_all(&bytes)?;
/// }
/// file.sync_all()?;
/// client.cluster().record_backup(backup.metadata()).await?;
/// println!("the backup has the records before offset {}", backup.metadata().extent.end);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct BackupStream {
    sources: SourceBrokers,
    /// `None` after the end of the file.
    log_hold: Option<LogHold>,
    metadata: BackupMetadata,
    writer: BackupFileWriter,
    /// Encoded parts that have not been returned yet.
    pending_parts: VecDeque<Bytes>,
    /// The index of the next log entry to copy.
    next_index: u64,
}

impl ClusterAdmin<'_> {
    /// Starts a backup of the whole cluster. It includes every write that was acknowledged before this call. The call
    /// loads a broker's checkpoints into memory. Needs the ACL rule `backup`.
    ///
    /// # Errors
    ///
    /// Fails like [`BackupStream::next`]. It also returns [`BackupError::Call`] if the cluster has no leader for the
    /// request timeout, and [`BackupError::SourceUnavailable`] if no broker has a usable checkpoint.
    pub async fn backup(self) -> Result<BackupStream, BackupError> {
        let cluster = self.client.read(ListMembersRequest, ReadConsistency::Any).await?;
        let brokers: Vec<BrokerId> = cluster.members.iter().map(|member| member.id).collect();
        if brokers.is_empty() {
            return Err(BackupError::SourceUnavailable);
        }

        let (hold, first_indexes) = LogHold::acquire(self.client, &brokers).await;
        let mut sources = SourceBrokers::new(self.client, brokers, cluster.leader, &first_indexes);
        let checkpoint = sources.fetch_checkpoint().await?;
        let no_entries = BackupChunkRequest::Log { from: 0, until: 0 };
        let BackupChunkResponse::Log(end) = self.client.read(no_entries, ReadConsistency::Any).await? else {
            return Err(BackupError::SourceUnavailable);
        };

        sources.prefer_follower();
        let log = sources.fetch_log(checkpoint.first_needed_index, end.last).await?;
        hold.release_before(log.next);

        let metadata = BackupMetadata {
            cluster: self.client.config().cluster,
            started_ms: end.wall_ms,
            log_time_ms: end.log_time_ms,
            extent: end.log_end,
            log_bytes: end.log_bytes,
            state_bytes: checkpoint.total_bytes,
            prev_entry: (checkpoint.first_needed_index - 1, log.term, log.chain),
            last_index: end.last,
        };

        let (mut writer, header) = BackupFileWriter::start(&metadata);
        let mut pending_parts = VecDeque::from([header]);
        pending_parts.extend(
            checkpoint.chunks.into_iter().map(|chunk| writer.encode_part(&BackupFilePart::State(chunk))),
        );
        if !log.entries.is_empty() {
            pending_parts.push_back(writer.encode_part(&BackupFilePart::Log(log.entries)));
        }
        Ok(BackupStream {
            sources,
            log_hold: Some(hold),
            metadata,
            writer,
            pending_parts,
            next_index: log.next,
        })
    }

    /// Records that a backup is complete and safely stored, for `sequor check` and the metrics.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out. The backup is valid nevertheless.
    pub async fn record_backup(self, backup: &BackupMetadata) -> Result<(), KvError> {
        let last = LastBackup { started_ms: backup.started_ms, last_index: backup.last_index };
        self.client.kv().put(LAST_BACKUP.key(CLUSTER), last.encode()).await.map(drop)
    }

    /// Returns the last [recorded](Self::record_backup) backup.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the read is rejected or times out, and [`KvError::Decode`] for an unknown format.
    pub async fn last_backup(self) -> Result<Option<LastBackup>, KvError> {
        let item = self.client.kv().get(LAST_BACKUP.key(CLUSTER)).await?;
        Ok(item.as_ref().map(LastBackup::decode).transpose()?)
    }
}

impl BackupStream {
    /// Returns the metadata that describes the complete backup.
    #[must_use]
    pub fn metadata(&self) -> &BackupMetadata {
        &self.metadata
    }

    /// Returns the number of log entries copied so far, and the total number.
    #[must_use]
    pub fn copied_and_total_entries(&self) -> (u64, u64) {
        let before = self.metadata.prev_entry.0;
        (self.next_index - 1 - before, self.metadata.last_index - before)
    }

    /// Returns the broker from which the backup is being copied.
    #[must_use]
    pub fn source_broker(&self) -> BrokerId {
        self.sources.current()
    }

    /// Returns the next bytes of the backup file, or `None` at the end. The backup is complete only after `None`.
    ///
    /// # Errors
    ///
    /// - [`BackupError::Call`] if a request is rejected, or if no broker responds for the request timeout.
    /// - [`BackupError::SourceUnavailable`] if only brokers that lag behind respond for that time.
    /// - [`BackupError::LogTrimmed`] if the brokers have deleted the next entry.
    ///
    /// After an error, another call tries again at the same position.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupError> {
        if let Some(bytes) = self.pending_parts.pop_front() {
            return Ok(Some(bytes));
        }
        let Some(hold) = &self.log_hold else { return Ok(None) };
        if self.next_index > self.metadata.last_index {
            self.log_hold = None;
            return Ok(Some(self.writer.encode_end_part()));
        }

        let chunk = self.sources.fetch_log(self.next_index, self.metadata.last_index).await?;
        self.next_index = chunk.next;
        hold.release_before(chunk.next);
        Ok(Some(self.writer.encode_part(&BackupFilePart::Log(chunk.entries))))
    }
}
