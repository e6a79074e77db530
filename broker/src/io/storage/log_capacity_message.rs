//! Logs a startup message that says how large the broker's log can grow.
//!
//! All brokers of a cluster store the same log, and usually have the same limits. They would all reach a limit at the
//! same time, so the operator must know about it in advance.

use std::path::Path;

use rustix::fs::{StatVfs, statvfs};
use sequor_wal::disk::resource_limits::RemainingOsResources;

use crate::{config::Config, core::to_protocol_resource};

const GIB: u64 = 1 << 30;

/// Logs how large the broker's log can grow. Call this before any segment is opened.
pub(in crate::io) fn report_log_capacity(config: &Config) {
    let Some((disk_bytes, free_bytes)) = disk_total_and_free_bytes(&config.data) else { return };
    let limit = RemainingOsResources::measure().remaining_segment_capacity(config.segment_bytes);
    match limit.map(|(segments, limiting_resource)| {
        (segments.saturating_mul(config.segment_bytes), to_protocol_resource(limiting_resource))
    }) {
        Some((log_bytes, limiting_resource)) if log_bytes < disk_bytes => tracing::warn!(
            log_gib = log_bytes / GIB,
            disk_gib = disk_bytes / GIB,
            "the log can grow only to `log_gib`, although its disk is larger; then this broker rejects writes: {}",
            limiting_resource.exhaustion_message()
        ),
        _ => tracing::info!(
            free_gib = free_bytes / GIB,
            "the retained data can fill about three quarters of the volume; then appends are rejected"
        ),
    }
}

/// Returns the total size and the free space of the disk, in bytes.
fn disk_total_and_free_bytes(dir: &Path) -> Option<(u64, u64)> {
    let bytes = |disk: &StatVfs, blocks: u64| blocks.saturating_mul(disk.f_frsize);
    statvfs(dir).ok().map(|disk| (bytes(&disk, disk.f_blocks), bytes(&disk, disk.f_bavail)))
}
