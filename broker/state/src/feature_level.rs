//! Feature levels, which let brokers of several versions share one log (as `metadata.version` does in KIP-778).
//!
//! A level fixes what every stored byte means: the logged operations, the result of applying them, the state hash and
//! the checkpoint format. A broker behaves according to the *cluster's* level, even if it supports a higher one. Only
//! an operator raises that level. `CONTRIBUTING.md` says which changes need a new one.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::limits::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BULK_DELETION_KEYS, DECOMPRESSED_BYTES_MAX, IN_FLIGHT_BATCHES_MAX,
    SESSION_TTL_MS_MAX,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Each feature level, with the first release that supports it.
const RELEASES: &[(u16, &str)] = &[(6, "0.1.0")];

/// The oldest feature level. Only unreleased builds have written data of a lower level, and this build refuses it.
pub const FEATURE_LEVEL_MIN: u16 = RELEASES[0].0;

/// The newest feature level.
pub const FEATURE_LEVEL: u16 = RELEASES[RELEASES.len() - 1].0;

const _: () = assert!(
    BATCH_BYTES_MAX == 1088 << 10
        && BATCH_RECORDS_MAX == 65_536
        && DECOMPRESSED_BYTES_MAX == 8 << 20
        && BULK_DELETION_KEYS == 1024
        && IN_FLIGHT_BATCHES_MAX == 4096
        && SESSION_TTL_MS_MAX == 3_600_000,
    "applying an entry depends on these limits, so the existing feature levels must keep their values"
);

/// Returns the highest feature level that this process supports. Only upgrade tests exceed [`FEATURE_LEVEL`].
#[must_use]
pub fn supported_feature_level() -> u16 {
    inject_bug!(NextFeatureLevel, return FEATURE_LEVEL + 1);
    FEATURE_LEVEL
}

/// A feature level as it is stored. Its encoding never changes, so that any version can name the one that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequiredLevel {
    /// The feature level.
    pub level: u16,
    /// The first release that supports the level, such as `0.1.0`.
    pub release: String,
}

impl RequiredLevel {
    /// Describes a level. One that was never released belongs to this build.
    #[must_use]
    pub fn new(level: u16) -> Self {
        let released = RELEASES.iter().find(|(known, _)| *known == level);
        let release = released.map_or(concat!(env!("CARGO_PKG_VERSION"), "+next"), |(_, release)| release);
        Self { level, release: release.to_owned() }
    }

    /// Checks that a build with the `supported` level can read data of this level.
    ///
    /// # Errors
    /// Returns [`UnsupportedLevel`] if this level is higher.
    pub fn check(&self, supported: u16) -> Result<(), UnsupportedLevel> {
        if self.level <= supported {
            Ok(())
        } else {
            Err(UnsupportedLevel { required: self.clone(), supported })
        }
    }
}

/// Stored data has a higher feature level than this build supports.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "the data has feature level {}, but sequor {} supports only level {supported}: use sequor {} or later",
    .required.level, env!("CARGO_PKG_VERSION"), .required.release.escape_debug()
)]
pub struct UnsupportedLevel {
    /// The level of the data.
    pub required: RequiredLevel,
    /// The highest level that this build supports.
    pub supported: u16,
}
