//! Logs at the start how large the broker's log can become.
//!
//! All brokers of a cluster have the same log, and mostly the same limits. So all of them would reach a limit
//! at the same time, and the operator has to know it before.

use std::path::Path;

use rustix::fs::{StatVfs, statvfs};
use sequor_protocol::Resource;
use sequor_wal::disk::headroom::Headroom;

use crate::{config::Config, core::resource};

const GIB: u64 = 1 << 30;

/// Logs the figures. Call this before any segment is open.
pub(in crate::io) fn tell(config: &Config) {
    let Some((disk_bytes, free_bytes)) = size_of(&config.data) else { return };
    let limit = Headroom::now().segments(config.segment_bytes);
    match limit.map(|(segments, lacking)| (segments.saturating_mul(config.segment_bytes), resource(lacking)))
    {
        Some((log_bytes, lacking)) if log_bytes < disk_bytes => tracing::warn!(
            log_gib = log_bytes / GIB,
            disk_gib = disk_bytes / GIB,
            "the log can grow to `log_gib`, though its disk is larger; then this broker takes no writes: {}",
            lacking.shortage()
        ),
        _ => tracing::info!(
            free_gib = free_bytes / GIB,
            "the log can grow until {}",
            Resource::Disk.shortage()
        ),
    }
}

/// The size of the disk, and its free space. Bytes.
fn size_of(dir: &Path) -> Option<(u64, u64)> {
    let bytes = |disk: &StatVfs, blocks: u64| blocks.saturating_mul(disk.f_frsize);
    statvfs(dir).ok().map(|disk| (bytes(&disk, disk.f_blocks), bytes(&disk, disk.f_bavail)))
}
