//! Reading a backup in chunks: a checkpoint, and the log entries that follow it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{LogBounds, Rpc};
use crate::{Rejection, StreamKind};

/// Requests one chunk of a backup, or changes the backup's hold on the log of the broker that gets the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupChunkRequest {
    /// A chunk of the checkpoints: all those on the broker's disk for which it still has the log, or those that it has
    /// recently sent to another backup.
    Checkpoint {
        /// The [id](CheckpointChunk::id) from the first chunk. `None` requests the first chunk.
        id: Option<u64>,
        /// Byte offset of the chunk in the checkpoints.
        at: u64,
    },
    /// A chunk of raw log entries.
    Log {
        /// Index of the first entry.
        from: u64,
        /// Index of the last entry to return.
        until: u64,
    },
    /// Creates, advances or renews a hold, which keeps the broker from deleting log entries. A hold has a lease and a
    /// size limit.
    Hold {
        /// A random number that identifies the backup.
        backup: u64,
        /// Index of the first entry that the backup still needs. 0 holds the whole log.
        from: u64,
    },
    /// Releases a hold, if it exists.
    Release {
        /// The number that identifies the backup.
        backup: u64,
    },
}

impl Rpc for BackupChunkRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// One chunk of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupChunkResponse {
    /// The response to [`BackupChunkRequest::Checkpoint`].
    Checkpoint(CheckpointChunk),
    /// The response to [`BackupChunkRequest::Log`].
    Log(LogChunk),
    /// The response to [`BackupChunkRequest::Hold`].
    Held {
        /// The first index that the broker still has.
        first: u64,
    },
    /// The response to [`BackupChunkRequest::Release`].
    Released,
}

/// A chunk of a broker's checkpoints. Its content is opaque to clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointChunk {
    /// Identifies this set of checkpoints on its broker.
    pub id: u64,
    /// Index of the first log entry that a backup with these checkpoints must contain.
    pub first_needed_index: u64,
    /// Size of all chunks in bytes. 0 if the broker no longer has the checkpoints.
    pub total: u64,
    /// The data of the chunk.
    pub bytes: Bytes,
}

/// A chunk of log entries. Their content is opaque to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogChunk {
    /// The first index that the broker still has. If it is greater than the requested index, the chunk is empty.
    pub first: u64,
    /// The commit index when the broker responded.
    pub last: u64,
    /// The offset range and revision of the log at the commit index `last`.
    pub log_end: LogBounds,
    /// The cluster time of the response, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The log time of the response, in milliseconds.
    pub log_time_ms: u64,
    /// The size of the broker's segments in bytes.
    pub log_bytes: u64,
    /// The index at which the next chunk starts.
    pub next: u64,
    /// Term of the entry before this chunk.
    pub term: u64,
    /// The chained checksum of the entry before this chunk.
    pub chain: u32,
    /// The raw log entries.
    pub entries: Bytes,
}
