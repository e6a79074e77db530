//! Estimates how many more segments fit within the process's resource limits.
//!
//! Each segment takes a file descriptor and a memory map of its full length, and the operating system limits both. All
//! brokers have the same limits and the same log, so they would all hit a limit at the same time. A limit therefore
//! counts as reached while a reserve is still left. The reserve is enough to keep running without another segment, and
//! to restart once.

use rustix::process::{Resource as Limit, getrlimit};

use super::OsResource;
use crate::platform::{memory_map_count, memory_maps_max, open_file_count, used_address_space_bytes};

/// Number of file descriptors that must stay free after a segment is created.
const FILES_RESERVE: u64 = 32;
/// Number of memory maps that must stay free. Threads and the allocator need them too.
const MAPPINGS_RESERVE: u64 = 1024;
/// Bytes of address space that must stay free, in addition to the one segment that recovery reads into memory.
const ADDRESS_SPACE_RESERVE: u64 = 512 << 20;

/// The resources that this process can still use before it hits an operating system limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemainingOsResources {
    /// Number of file descriptors that can still be opened.
    file_descriptors: u64,
    /// Number of memory maps that can still be created.
    memory_maps: u64,
    /// Remaining address space in bytes.
    address_space_bytes: u64,
}

impl RemainingOsResources {
    /// Measures the current headroom. A resource that has no limit, or whose usage is unknown, counts as unlimited.
    #[must_use]
    pub fn measure() -> Self {
        let left = |limit: Option<u64>, used: Option<u64>| match (limit, used) {
            (Some(limit), Some(used)) => limit.saturating_sub(used),
            _ => u64::MAX,
        };
        Self {
            file_descriptors: left(getrlimit(Limit::Nofile).current, open_file_count()),
            memory_maps: left(memory_maps_max(), memory_map_count()),
            address_space_bytes: left(getrlimit(Limit::As).current, used_address_space_bytes()),
        }
    }

    /// Returns how many more segments of `bytes` bytes fit, and which resource runs out first. Returns `None` if no
    /// resource is limited.
    #[must_use]
    pub fn remaining_segment_capacity(&self, bytes: u64) -> Option<(u64, OsResource)> {
        let each = [
            (self.file_descriptors, self.file_descriptors.saturating_sub(FILES_RESERVE), OsResource::Files),
            (self.memory_maps, self.memory_maps.saturating_sub(MAPPINGS_RESERVE), OsResource::Memory),
            (
                self.address_space_bytes,
                self.address_space_bytes.saturating_sub(ADDRESS_SPACE_RESERVE + bytes) / bytes.max(1),
                OsResource::Memory,
            ),
        ];
        let limited = each.into_iter().filter(|(left, ..)| *left != u64::MAX);
        limited.map(|(_, segments, resource)| (segments, resource)).min_by_key(|(segments, _)| *segments)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNLIMITED: RemainingOsResources = RemainingOsResources {
        file_descriptors: u64::MAX,
        memory_maps: u64::MAX,
        address_space_bytes: u64::MAX,
    };

    #[test]
    fn reports_the_resource_that_runs_out_first() {
        let few_files = RemainingOsResources { file_descriptors: 100, memory_maps: 65_530, ..UNLIMITED };
        assert_eq!(few_files.remaining_segment_capacity(64 << 20), Some((68, OsResource::Files)));
        let narrow = RemainingOsResources { address_space_bytes: 1 << 30, ..few_files };
        assert_eq!(narrow.remaining_segment_capacity(64 << 20), Some((7, OsResource::Memory)));
        assert_eq!(narrow.remaining_segment_capacity(8 << 20), Some((63, OsResource::Memory)));
        assert_eq!(
            RemainingOsResources { file_descriptors: 3, ..UNLIMITED }.remaining_segment_capacity(8 << 20),
            Some((0, OsResource::Files))
        );
        assert_eq!(UNLIMITED.remaining_segment_capacity(8 << 20), None);
    }

    #[test]
    fn current_process_has_limits_and_headroom() {
        let (segments, _) = RemainingOsResources::measure()
            .remaining_segment_capacity(8 << 20)
            .expect("open files are limited");
        assert!(segments > 0);
    }
}
