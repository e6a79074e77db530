//! Fuzzing entry points: one for each kind of untrusted input that this crate parses.
//!
//! The fuzz targets in `tools/fuzz` call these functions, and so does the test that replays their corpus
//! (`broker/tests/fuzz_corpus`). Each accepts arbitrary bytes and panics if an invariant is violated. Normal builds do
//! not include this module.
//!
//! Checksums reject nearly all random input before it reaches the parsers. Each input is therefore parsed twice:
//! unchanged, and *sealed*, with its lengths and checksums fixed up.
//!
//! | target | file | |
//! |---|---|---|
//! | `client_frames` | `frames.rs` | a stream of frames: hellos, requests, responses, rejections |
//! | `client_batch` | `batch.rs` | a batch and its records, compressed or not |
//! | `client_session` | `client_core.rs` | the client core, fed with arbitrary responses |
//! | `client_backup` | `backup.rs` | a backup file |
//! | `client_context` | here | the context file |

mod backup;
mod batch;
mod client_core;
mod frames;

use std::path::Path;

pub use backup::{backup, backup_seed};
pub use batch::{batch, fix_length_and_checksum as seal_batch};
pub use client_core::session;
pub use frames::frames;

use crate::Config;

/// The name and entry point of a fuzz target.
pub type ClientFuzzTarget = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: &[ClientFuzzTarget] = &[
    ("client_frames", frames),
    ("client_batch", batch),
    ("client_session", session),
    ("client_backup", backup),
    ("client_context", context),
];

/// Fuzzes the context file parser. An accepted file must have brokers and a CA; an error message must name the file.
pub fn context(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    match Config::parse(Path::new("folder/context.toml"), &text) {
        Ok(config) => assert!(
            !config.brokers.is_empty() && config.tls.files().is_some_and(|tls| tls.ca != Path::new(""))
        ),
        Err(error) => assert!(error.to_string().contains("context.toml"), "{error}"),
    }
}
