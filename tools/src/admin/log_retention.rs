//! `sequor serve --retention`: the retention of the log as one explicit choice, which must fit the broker's volume.
//!
//! The systemd unit, the Compose file and the Helm chart always pass this flag, so none of them has a default.

use std::{io, path::Path};

use sequor_broker::config::Config;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::{humanize::format_bytes, sanitize::sanitize_path},
};
use sequor_client::protocol::TopicRetention;

use crate::records::topic::parse_retention;

const HOUR_MS: u64 = 3_600_000;
/// The number of segments in the formula of `docs/storage.md`.
const OVERHEAD_SEGMENTS: u64 = 8;

/// The values of two configuration keys. Without either, the log keeps all records.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogRetention {
    pub(super) keep_bytes: Option<u64>,
    pub(super) keep_hours: Option<u64>,
}

impl LogRetention {
    /// Parses the syntax of a topic's retention.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        match parse_retention(text) {
            Ok(TopicRetention::Own { age_ms, bytes })
                if age_ms.is_none_or(|ms| ms.is_multiple_of(HOUR_MS)) =>
            {
                Ok(Self { keep_bytes: bytes, keep_hours: age_ms.map(|ms| ms / HOUR_MS) })
            }
            _ => {
                Err("choose forever, an age in whole hours such as 30d, a size such as 20GB, or both, as in \
                      30d,20GB. See docs/install.md#choose-the-retention")
            }
        }
    }

    /// Checks that the file and the environment, from which `config` was loaded, set no other limit.
    pub(super) fn check_no_conflict(self, config: &Config) -> Result<(), CliError> {
        if (config.keep_bytes, config.keep_hours) == (self.keep_bytes, self.keep_hours) {
            return Ok(());
        }
        Err(CliExitCode::Usage.with_message(
            "`keep_bytes` or `keep_hours` would delete records that --retention keeps: remove the key from the \
             configuration file and the environment",
        ))
    }
}

/// Checks that the size limit takes effect before the volume is full.
///
/// The check uses the volume's size and not its free space, because a broker must start on a full disk.
pub(super) fn check_volume_size(config: &Config) -> Result<(), CliError> {
    let Some(keep_bytes) = config.keep_bytes else { return Ok(()) };
    let data = sanitize_path(&config.data);
    let usable =
        usable_bytes(&config.data).context(|| format!("cannot read the size of the volume of {data}"))?;
    let overhead = OVERHEAD_SEGMENTS * config.segment_bytes;
    let required = keep_bytes.saturating_add(keep_bytes / 4 + overhead);
    if required <= usable {
        return Ok(());
    }

    Err(CliExitCode::Usage.with_message(format!(
        "a retention of {} needs a volume of at least {}, but that of {data} has {}: use a larger volume, or lower \
         --retention. See docs/storage.md#how-large-a-disk-must-be",
        format_bytes(keep_bytes),
        format_bytes(required),
        format_bytes(usable),
    )))
}

/// Returns the size of the file system that has or will have `dir`, without the blocks that are reserved for root.
fn usable_bytes(dir: &Path) -> io::Result<u64> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let volume = rustix::fs::statvfs(existing)?;
    let used_blocks = volume.f_blocks.saturating_sub(volume.f_bfree);
    Ok((used_blocks + volume.f_bavail).saturating_mul(volume.f_frsize))
}
