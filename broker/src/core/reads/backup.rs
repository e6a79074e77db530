//! Sends a backup to a client in chunks.
//!
//! A backup consists of the broker's checkpoints, and the log from the first entry that they need. If the log still
//! starts at the cluster's first entry, the oldest checkpoint is the cluster's initial state.
//!
//! The client requests each chunk, so it controls the rate. It also holds the entries that it still needs
//! (`transfer_holds.rs`). Concurrent backups share the checkpoints, which stay mapped because newer ones
//! replace their files.
//!
//! Another thread reads the backup chunks, because most of the data is only on disk. It reads only one chunk at a time
//! across all clients, so that what queues up in memory is small requests rather than large responses.

use std::sync::Arc;

use bytes::Bytes;
use sequor_protocol::{
    BackupChunkRequest, BackupChunkResponse, CheckpointChunk, LogChunk, Response, Timeline,
    limits::ENTRY_BYTES_MAX,
};
use sequor_wal::{Disk, Index, ReadError, SerializeEntriesTask};

use super::{DiskReadRetries, ReadRequest, ReadResult, read_queue::ReadQueue};
use crate::core::{
    BrokerCore, HaltReason,
    applied_state::{indexed_state_machine::AppliedView, restore::CheckpointSet, transfer_holds::TransferId},
    client_principals::RequestOrigin,
    time::MonotonicTime,
};

/// How long a loaded checkpoint stays cached after its last request, in microseconds.
const CHECKPOINT_CACHE_US: u64 = 60_000_000;
/// Size of a backup chunk in bytes.
const CHUNK_BYTES: usize = ENTRY_BYTES_MAX;
/// Maximum number of entries in a backup chunk.
const CHUNK_ENTRIES_MAX: u64 = 4096;

/// The state of the backups that this broker is serving.
#[derive(Debug, Default)]
pub(super) struct BackupSender {
    /// The checkpoint that is being sent, and when it is evicted.
    cached_checkpoint: Option<(CheckpointSet, MonotonicTime)>,
    pending_task: Option<BackupReadTask>,
    /// Whether another thread is reading a chunk.
    is_reading: bool,
    /// The chunk requests that wait for the current disk read to finish.
    waiting_requests: Vec<(RequestOrigin, BackupChunkRequest)>,
}

/// A task that reads one chunk of a backup, on a thread that may block. The driver then calls
/// [`BrokerCore::handle_backup_read`](crate::core::BrokerCore::handle_backup_read).
#[derive(Debug)]
pub struct BackupReadTask {
    caller: RequestOrigin,
    source: ChunkSource,
}

#[derive(Debug)]
enum ChunkSource {
    /// Reads the checkpoints. This broker's log starts at index `first`.
    Checkpoint { disk: Arc<dyn Disk>, first: Index },
    /// Reads the cached checkpoints from the byte `at` on.
    CachedCheckpoint { checkpoints: CheckpointSet, at: u64 },
    /// Reads log entries to fill a chunk whose other fields are already set.
    Log(Box<(SerializeEntriesTask, LogChunk)>),
}

/// The result of a [`BackupReadTask`].
#[derive(Debug)]
pub struct BackupReadResult {
    caller: RequestOrigin,
    data: ChunkData,
}

#[derive(Debug)]
enum ChunkData {
    Checkpoint(Option<(CheckpointSet, CheckpointChunk)>),
    Log(Result<LogChunk, ReadError>),
}

impl BackupReadTask {
    /// Reads the chunk. Blocks on disk I/O.
    #[must_use]
    pub fn run(&self) -> BackupReadResult {
        let data = match &self.source {
            ChunkSource::Checkpoint { disk, first } => {
                let checkpoints = CheckpointSet::load(&**disk, *first).ok().flatten();
                ChunkData::Checkpoint(checkpoints.map(|checkpoints| with_chunk_at(checkpoints, 0)))
            }
            ChunkSource::CachedCheckpoint { checkpoints, at } => {
                ChunkData::Checkpoint(Some(with_chunk_at(checkpoints.clone(), *at)))
            }
            ChunkSource::Log(extraction) => {
                let (extract, chunk) = &**extraction;
                ChunkData::Log(extract.run().map(|(before, next, entries)| {
                    let term = before.term;
                    let chain = before.chained_crc;
                    LogChunk { next, term, chain, entries, ..chunk.clone() }
                }))
            }
        };
        BackupReadResult { caller: self.caller, data }
    }
}

fn with_chunk_at(checkpoints: CheckpointSet, at: u64) -> (CheckpointSet, CheckpointChunk) {
    let chunk = CheckpointChunk {
        id: checkpoints.id,
        first_needed_index: checkpoints.prev_entry.index + 1,
        total: checkpoints.encoded_bytes(),
        bytes: checkpoints.read(at, CHUNK_BYTES),
    };
    (checkpoints, chunk)
}

impl BrokerCore {
    /// Changes the hold of a backup, if `request` asks for that. The caller has authorized the request.
    pub(in crate::core) fn update_backup_hold(&mut self, now: MonotonicTime, request: BackupChunkRequest) {
        match request {
            BackupChunkRequest::Hold { backup, from } => {
                self.hold_log_for_transfer(now, TransferId::Backup(backup), from);
            }
            BackupChunkRequest::Release { backup } => self.release_log_hold(TransferId::Backup(backup)),
            BackupChunkRequest::Checkpoint { .. } | BackupChunkRequest::Log { .. } => {}
        }
    }
}

impl BackupSender {
    /// Evicts the cached checkpoint if it has not been requested recently.
    pub(super) fn evict_expired_checkpoint(&mut self, now: MonotonicTime) {
        self.cached_checkpoint.take_if(|(_, until)| *until < now);
    }

    /// Returns the next read of a backup chunk.
    pub(super) fn next_task(&mut self) -> Option<BackupReadTask> {
        self.pending_task.take()
    }

    /// Handles a completed read and returns its response. Requeues the requests that waited for it in `queue`.
    ///
    /// # Errors
    ///
    /// Returns [`HaltReason::Log`] if the log could not be read.
    pub(super) fn handle_completion(
        &mut self,
        now: MonotonicTime,
        BackupReadResult { caller, data }: BackupReadResult,
        queue: &mut ReadQueue,
    ) -> Result<(RequestOrigin, Response), HaltReason> {
        self.is_reading = false;
        for (caller, request) in std::mem::take(&mut self.waiting_requests) {
            queue.push(caller, ReadRequest::Plain(request.into()), DiskReadRetries::default());
        }

        let response = match data {
            ChunkData::Checkpoint(read) => {
                let (image, chunk) = read.unzip();
                self.cached_checkpoint = image.map(|image| (image, now + CHECKPOINT_CACHE_US));
                Response::BackupChunk(BackupChunkResponse::Checkpoint(chunk.unwrap_or_default()))
            }
            ChunkData::Log(chunk) => Response::BackupChunk(BackupChunkResponse::Log(chunk?)),
        };
        Ok((caller, response))
    }

    /// Serves a request for a chunk of the checkpoint or the log. For a hold, it only builds the response: see
    /// [`BrokerCore::update_backup_hold`].
    pub(super) fn serve_chunk(
        &mut self,
        now: MonotonicTime,
        applied: AppliedView<'_>,
        timeline: Timeline,
        caller: RequestOrigin,
        request: BackupChunkRequest,
    ) -> ReadResult {
        let log = applied.log();
        let first = log.first_index();
        let ready = |response| ReadResult::Ready(Response::BackupChunk(response));
        let task = match request {
            BackupChunkRequest::Hold { .. } => {
                return ready(BackupChunkResponse::Held { first });
            }
            BackupChunkRequest::Release { .. } => return ready(BackupChunkResponse::Released),
            BackupChunkRequest::Checkpoint { id, at } => {
                self.cached_checkpoint.take_if(|(cached, _)| cached.prev_entry.index + 1 < first);
                match &self.cached_checkpoint {
                    Some((cached, _)) if id.is_none_or(|id| id == cached.id) => {
                        ChunkSource::CachedCheckpoint { checkpoints: cached.clone(), at }
                    }
                    _ if id.is_some() => {
                        return ready(BackupChunkResponse::Checkpoint(CheckpointChunk::default()));
                    }
                    _ => ChunkSource::Checkpoint { disk: log.disk(), first },
                }
            }
            BackupChunkRequest::Log { from, until } => {
                let last = applied.state.applied_index();
                let until = if from < first { 0 } else { until };
                // An entry can be applied before it is on this broker's disk, from which the task reads.
                let from = from.min(last.min(log.durable_index()) + 1).max(first);
                let until = last.min(until).saturating_add(1).clamp(from, from + CHUNK_ENTRIES_MAX);
                let extract = log.serialize_entries_task(from, until, CHUNK_BYTES);

                let holds = applied.machine().log_bounds(timeline);
                let chunk = LogChunk {
                    first,
                    last,
                    log_end: holds,
                    wall_ms: applied.replica.agreed_wall_ms().try_into().unwrap_or(0),
                    log_time_ms: applied.replica.log_time_ms(now),
                    log_bytes: log.total_segment_bytes(),
                    next: from,
                    term: 0,
                    chain: 0,
                    entries: Bytes::new(),
                };
                ChunkSource::Log(Box::new((extract, chunk)))
            }
        };

        if self.is_reading {
            self.waiting_requests.push((caller, request));
        } else {
            self.is_reading = true;
            self.pending_task = Some(BackupReadTask { caller, source: task });
        }
        ReadResult::Pending
    }
}
