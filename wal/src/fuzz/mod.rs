//! Fuzz targets, one for each on-disk format that this crate reads.
//!
//! The fuzz binaries in `tools/fuzz` call these functions, and so does the test that replays their corpus
//! (`broker/tests/fuzz_corpus`). Each function accepts arbitrary bytes, and panics only if an invariant is violated.
//! Normal builds do not include this module.
//!
//! A checksum rejects nearly every random input before the rest of the decoder runs. Most targets therefore decode
//! their input twice: once unchanged, and once with every length and checksum fixed up (`fix_checksums.rs`). No real
//! disk fault produces such bytes, so the only requirement is that the code rejects or accepts them without a panic.
//! `disk_corruption.rs` tests realistic disk faults on a real log, without fixing any checksum.
//!
//! | target | file | |
//! |---|---|---|
//! | `wal_block` | `blocks.rs` | the header of an entry, a block |
//! | `wal_segment` | `blocks.rs` | the header of a segment, and the scan of one |
//! | `wal_vote` | `metadata_files.rs` | the vote file |
//! | `wal_sections` | `metadata_files.rs` | a sections file: as such, as an identity, as a checkpoint |
//! | `wal_directory` | `data_directory.rs` | recovery and inspection of a directory of any files |
//! | `wal_mutations` | `disk_corruption.rs` | recovery of a log that was written and then corrupted |

mod blocks;
mod data_directory;
mod disk_corruption;
mod fix_checksums;
mod metadata_files;
mod seed_corpus;

pub use blocks::{block, segment};
pub use data_directory::directory;
pub use disk_corruption::mutations;
pub use fix_checksums::fix_sections as seal_sections;
pub use metadata_files::{sections, vote};
pub use seed_corpus::seeds;

use crate::{BrokerIdentity, LogSettings};

/// The name of a target, and its entry point.
pub type WalFuzzTarget = (&'static str, fn(&[u8]));

/// All targets of this crate.
pub const TARGETS: &[WalFuzzTarget] = &[
    ("wal_block", block),
    ("wal_segment", segment),
    ("wal_vote", vote),
    ("wal_sections", sections),
    ("wal_directory", directory),
    ("wal_mutations", mutations),
];

const CLUSTER: [u8; 16] = *b"cluster-of-three";
const INCARNATION: [u8; 16] = *b"first-incarnated";

fn sample_identity() -> BrokerIdentity {
    BrokerIdentity { cluster_id: CLUSTER, timeline_id: [3; 16], broker_id: 1, incarnation: Some(INCARNATION) }
}

/// Settings with segments so small that a few entries fill one.
fn small_segment_settings() -> LogSettings {
    LogSettings { segment_bytes: 4096, block_bytes_max: 1500, alignment: 512, spare_segment_count: 2 }
}
