//! The write-ahead log (WAL) of a broker: all state that must survive a crash, stored as files.
//!
//! ```text
//!  data directory
//!    LOCK                              held by the process that has the directory open
//!    identity                          cluster id, broker id, incarnation        format/identity_file.rs
//!    checkpoint-00000000000000000000   the state at an index; 0: initial state   format/checkpoint.rs
//!    vote                              term and vote: 2 generations, 2 copies    format/vote_file.rs
//!    durable-end                       how far the log was synced: 2 copies      format/durable_end.rs
//!    segment-00000000000000000001      blocks of entries, then zeros             format/segment.rs
//!    segment-00000000000000000002        block | one write, one sync             format/block.rs
//!    …                                     entry | index term chain data         format/entry.rs
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `log/` | the open log: appends, reads and trimming |
//! | `format/` | the on-disk formats |
//! | `recovery/` | crash recovery, and snapshot installation |
//! | `integrity/` | inspection, scrubs and repair |
//! | `disk/` | the storage abstraction: a real directory, or an in-memory disk |
//! | `settings.rs`, `error.rs` | the settings and the errors |
//! | `fuzz/` | fuzz targets |
//!
//! The write path of an entry:
//!
//! 1. [`Log::append`] adds the entry to the in-memory tail.
//! 2. [`Log::poll_write`] batches the entries of the tail into one block (group commit) and returns it as a
//!    [`WriteTask`].
//! 3. Any thread runs the task: one positioned write, then one `fdatasync`.
//! 4. [`Log::handle_synced`] advances the durable watermark and removes the entry from the tail. Later reads are
//!    zero-copy, through the memory map of the segment.
//!
//! The log itself never writes, never waits and never reads a clock. The same code therefore runs in a broker and in
//! the deterministic simulation, which uses an in-memory disk.
//!
//! # Disk fault model
//!
//! - The disk writes a sector of 512 bytes (or of the configured alignment) atomically. Until `fdatasync` returns, any
//!   subset of the sectors of a write may have reached the disk, in any order. Afterwards, all of them have.
//! - A segment is preallocated and synced before its first use, so unwritten bytes read as zeros. While blocks are
//!   small, the log also writes zeros just ahead of them, so that most syncs flush no file system metadata.
//! - Stored bytes can change (bit rot) or become unreadable, so a checksum covers every byte that is read. Corruption
//!   up to the [recorded durable end](Log::poll_durable_end) is reported with the file, the offset, and the expected
//!   and found content. It is never truncated away.
//!   Distinguishing corruption from torn writes, and repairing it from other replicas, are the ideas of protocol-aware
//!   recovery (Alagappan et al., FAST 2018).
//!
//! # Read-only inspection
//!
//! [`inspect`] reads a directory as recovery does, but changes nothing and does not stop at the first corruption. On a
//! real file system, use it with the disk in [`disk::read_only`].
//!
//! # Non-goals
//!
//! This crate never retries a failed sync: the caller must stop. It deletes segments only on request
//! ([`Log::drop_segments_before`]), once the caller has a checkpoint that covers them. [`open_trimmed`] reopens such a
//! trimmed log.

pub mod disk;
mod error;
mod format;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod integrity;
mod log;
#[cfg(feature = "mmap")]
mod platform;
mod recovery;
mod settings;

use std::fmt;

pub use disk::{Disk, FixedSizeFile, OsResource};
pub use error::{OpenError, ReadError, SyncError};
pub use format::sections_file;
pub use log::{
    Log, LogIoCounters,
    io_priority::IoPriority,
    io_task::{PreallocateResult, PreallocateTask, SpareSegment, WriteCompletion, WriteTask},
    page_cache::{PageCacheEvictionRange, PageCacheTracker},
    prefetch::PrefetchTask,
    residency::ReadBlockingPolicy,
    trim::DeleteSegmentsTask,
    zero_fill::ZeroFillPolicy,
};
pub use recovery::{
    RecoveredLog,
    detect_lost_segments::{has_log, mark_log_end_lost},
    log_end::{LogEnd, last_committed_write},
    open, open_trimmed, open_with_segment_table,
    restore_lost_segments::LogRestorer,
    snapshot_install,
};
pub use settings::LogSettings;

pub use self::{
    format::{
        block::BlockKind,
        checkpoint::{Checkpoint, CheckpointError},
        durable_end::{DurableEnd, DurableEndTask},
        entry::{
            ENTRY_HEADER_BYTES, Entry, EntryId, EntryKind, Index, Term, entry_chained_crc,
            initial_chained_crc,
        },
        identity_file::{BrokerIdentity, IdentityFileError},
        sections_file::FileSection,
        segment_table::SegmentTable,
        serialized_entries::{SerializeEntriesTask, SerializedEntriesError, deserialize_entries},
        vote_file::{RecoveredVote, Vote, raise_term},
    },
    integrity::{
        block_iterator::{RawBlock, RawEntry, RawInvalidBlock, RawLogItem, RawLogIter},
        inspection::{CorruptionFindings, FINDINGS_MAX, InspectError, InspectionReport, inspect},
        repair::{MissingEntryRange, RepairError, RepairPlan, RepairSource},
        scrub::Scrubber,
        segment_ranges::{entry_before_first_segment, remove_spare_segments},
        serve_repair_requests::{EntryLookupResult, SequentialReader, find_entry, read_gap_entries},
    },
};

/// The location and description of corrupt data: bytes that differ from what was made durable, or that no broker could
/// have written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct CorruptionDetails {
    /// Name of the file in the data directory.
    pub file: String,
    /// Byte offset in the file.
    pub offset: u64,
    /// Description of the expected content.
    pub expected: String,
    /// Description of the content that was found instead.
    pub found: String,
}

impl fmt::Display for CorruptionDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, offset, expected, found } = self;
        write!(f, "{file} is corrupt at byte {offset}: expected {expected}, found {found}")
    }
}
