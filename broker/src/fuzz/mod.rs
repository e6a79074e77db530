//! Fuzz entry points: one for each kind of untrusted input that this crate reads from peers and disks.
//!
//! The fuzz targets in `tools/fuzz` call these entry points, and so does the test that replays their corpus
//! (`broker/tests/fuzz_corpus`). Each accepts arbitrary bytes, and panics if an invariant is violated. This module is
//! not part of a normal build.
//!
//! A checksum rejects nearly every random input before it reaches the interesting code. So each input is read twice: as
//! it is, and with its lengths and checksums fixed up.
//!
//! | target | file | input |
//! |---|---|---|
//! | `broker_peer_message` | `peer_messages.rs` | one peer message |
//! | `broker_peer_stream` | `io/fuzz.rs` | a peer's streams: its hello, then its urgent and bulk messages |
//! | `broker_core` | `core.rs` | messages to the core that no correct peer would send |
//! | `broker_effects` | `entry_effects.rs` | entry data, applied to the state machine |
//! | `broker_sections` | `metadata_files.rs`, `io/fuzz.rs` | the initial configuration; pinned peer incarnations |
//! | `broker_config` | here | the configuration file |
//!
//! The entry point of `broker_limits` is in `sequor-sim`, because it uses the simulator's request generator.

mod core;
mod entry_effects;
mod metadata_files;
mod peer_messages;

use std::path::Path;

pub use entry_effects::effects;
pub use metadata_files::sections;
pub use peer_messages::peer_message;

pub use self::core::core;
use crate::config::{Config, PartialConfig};
pub use crate::io::fuzz::peer_stream;

/// The name of a target, and its entry point.
pub type BrokerFuzzTarget = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: &[BrokerFuzzTarget] = &[
    ("broker_peer_message", peer_message),
    ("broker_peer_stream", peer_stream),
    ("broker_core", core),
    ("broker_effects", effects),
    ("broker_sections", sections),
    ("broker_config", config),
];

/// Fuzzes the configuration parser. An accepted configuration must be within its bounds, and an error must have a
/// message.
pub fn config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let layer = match PartialConfig::parse(Path::new("folder/broker.toml"), &text) {
        Ok(layer) => layer,
        Err(error) => return assert!(error.to_string().contains("broker.toml"), "{error}"),
    };
    match Config::from_partial(layer) {
        Ok(config) => {
            assert!(config.election_ms >= 3 * config.heartbeat_ms && config.tick_ms > 0);
            assert!(config.election_ms.is_multiple_of(config.tick_ms) && config.segment_bytes >= 8 << 20);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}
