//! The log as files: everything that a broker must find again after a crash.
//!
//! ```text
//!  data directory
//!    LOCK                              held by the process that has the directory open
//!    identity                          who this broker is                      identity.rs
//!    checkpoint-00000000000000000000   the state at an index; 0 is the genesis  checkpoint.rs
//!    vote                              term and vote, two generations of two    vote.rs
//!    segment-00000000000000000001      blocks of entries, then zeros            segment.rs
//!    segment-00000000000000000002        block | one write, one sync            block.rs
//!    …                                     entry | index term chain data        entry.rs
//! ```
//!
//! The life of an entry:
//!
//! 1. [`Log::append`] puts the entry into the tail, which is in memory.
//! 2. [`Log::poll_ticket`] packs all entries of the tail into one block and hands it out as a [`Ticket`].
//! 3. Some thread runs the ticket: one positioned write, then one `fdatasync`.
//! 4. [`Log::handle_synced`] raises the durable watermark, and the entry leaves the tail. From then on it is
//!    read through the memory map of its segment, without a copy.
//!
//! The log itself never writes, never waits, and never asks a clock. So the same code runs in a broker, and
//! in a simulator with a disk in memory.
//!
//! # What we trust
//!
//! - The disk writes a sector of 512 bytes (or of the configured alignment) whole or not at all. The sectors
//!   of one write reach the disk in any order and in any subset until `fdatasync` returns. Then all of them
//!   are on the disk.
//! - A segment is reserved and synced before its first use. So bytes that were never written read as zeros.
//!   Mostly, it is also filled with zeros: then a later sync commits only data.
//! - We do not trust bytes to stay as they were written: a checksum covers every byte that is read. Damage
//!   below the durable watermark is reported with file, offset, expected and found. It is never cut away.
//!
//! # Reading without changes
//!
//! [`inspect`] reads a directory as recovery does. But it changes nothing, and it does not stop at the first
//! damage. On a real machine, use it with the disk [`disk::read_only`].
//!
//! # What this crate does not do
//!
//! It never retries a write or a sync that failed: the caller must stop. It removes segments only when the caller
//! has the state after them and says so ([`Log::drop_segments_before`]). [`open_after`] opens such a log again.

#[doc(hidden)]
mod integrity;
mod format;
pub mod bugs;
pub mod disk;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
mod log;
mod recovery;
mod settings;

use std::fmt;

pub use format::sections;
pub use recovery::installation;
pub use self::format::block::Reason;
pub use log::cache::{Cached, Stale};
pub use self::format::checkpoint::{Checkpoint, CheckpointError};
pub use self::integrity::copies::{Sought, copies, seek};
pub use disk::{Disk, Region, Resource};
pub use recovery::end::{has_log, lose_end};
pub use self::format::entry::{ENTRY_HEADER_BYTES, Entry, Index, Kind, Position, Term, chain, chain_start};
pub use error::{OpenError, ReadError, SyncError};
pub use log::extent::{Fetch, Wait};
pub use self::format::extract::{Extract, ExtractError, read_extract};
pub use log::haste::Haste;
pub use self::format::identity::{Identity, IdentityError};
pub use self::integrity::inspection::{FINDINGS_MAX, Findings, InspectError, Inspection, inspect};
pub use log::{Counters, Log};
pub use recovery::{Opened, open, open_after, open_with};
pub use log::removal::Removal;
pub use self::integrity::repair::{Gap, Repair, RepairError, Source};
pub use self::integrity::scrub::Scrub;
pub use self::format::sections::Section;
pub use settings::Settings;
pub use self::format::table::Table;
pub use log::ticket::{Done, Prepared, Spare, SpareOrder, Ticket};
pub use recovery::truncated::TruncatedLog;
pub use self::format::vote::{Vote, VoteState, raise_term};
pub use self::integrity::walk::{Item, Walk, WalkedBlock, WalkedEntry, WalkedFault};

/// Bytes that differ from what was once made durable, or that no broker could have written: where they are,
/// and what is wrong with them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Damage {
    /// Name of the file in the data directory.
    pub file: String,
    /// Where in the file, in bytes from its start.
    pub offset: u64,
    /// The bytes that had to be there.
    pub expected: String,
    /// The bytes that are there.
    pub found: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, offset, expected, found } = self;
        write!(f, "{file} is damaged at byte {offset}: expected {expected}, found {found}")
    }
}
