//! The implementation for Linux.

mod sector_size;

use std::{
    fs::{self, File},
    io,
    num::NonZeroU64,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::Path,
};

use rustix::{
    fs::{Advice, AtFlags, FallocateFlags, OFlags, StatxFlags, fadvise, fallocate, fstatfs, statx},
    io::Errno,
    mm,
};

pub(crate) use self::sector_size::physical_sector_bytes;

/// The advice that removes pages from a map, so that the page cache can evict them.
pub(crate) const UNMAP_PAGES: mm::Advice = mm::Advice::LinuxDontNeed;
/// The advice that loads the pages of a map, and returns an error where a page fault would raise a signal.
pub(crate) const POPULATE_PAGES: Option<mm::Advice> = Some(mm::Advice::LinuxPopulateRead);
/// The file system type that `statfs(2)` reports for `tmpfs`.
const TMPFS: i64 = 0x0102_1994;
/// The types of XFS, Btrfs, ZFS and bcachefs.
const COPY_ON_WRITE_TYPES: [i64; 4] = [0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0xCA45_1A4E];
/// The types of ext4, XFS and overlayfs, which is usually on one of the other two.
const ZERO_FILLED_TYPES: [i64; 3] = [0xEF53, 0x5846_5342, 0x794C_7630];

pub(crate) fn is_on_tmpfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|system| system.f_type == TMPFS)
}

pub(crate) fn may_copy_on_write(file: &File) -> bool {
    fstatfs(file).is_ok_and(|system| COPY_ON_WRITE_TYPES.contains(&system.f_type))
}

/// Returns whether the file system allocates without writing, and overwrites in place. Only then do zeros in an
/// allocated range make later syncs faster.
pub(crate) fn benefits_from_zero_fill(file: &File) -> bool {
    fstatfs(file).is_ok_and(|system| ZERO_FILLED_TYPES.contains(&system.f_type))
}

/// Deallocates a range of a file, without changing its length.
pub(crate) fn punch_hole(file: &File, position: u64, bytes: u64) -> Result<(), Errno> {
    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, position, bytes)
}

/// Allocates a range of a file without writing it. Returns `OPNOTSUPP` if the caller has to write zeros instead.
pub(crate) fn preallocate(file: &File, position: u64, bytes: u64) -> Result<(), Errno> {
    fallocate(file, FallocateFlags::empty(), position, bytes)
}

/// Opens a file for reads and writes that bypass the page cache.
pub(crate) fn open_for_direct_io(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECT.bits().try_into().expect("open flags fit in an int");
    File::options().read(true).write(true).custom_flags(flags).open(path)
}

/// Asks the kernel to evict a range from the page cache. Without `bytes`, the range extends to the end of the file.
pub(crate) fn evict(file: &File, position: u64, bytes: Option<NonZeroU64>) -> Result<(), Errno> {
    fadvise(file, position, bytes, Advice::DontNeed)
}

/// Asks the kernel to read a range into the page cache, without waiting for it.
pub(crate) fn prefetch(file: &File, position: u64, bytes: NonZeroU64) -> Result<(), Errno> {
    fadvise(file, position, Some(bytes), Advice::WillNeed)
}

/// Returns the number of hard links to a file.
///
/// Requests only the link count, because `fstat` also queries the timestamps. Since Linux 6.13, that makes the next
/// write store a fine-grained timestamp, which the file system has to journal. Synced 4 KiB writes took a third longer.
pub(crate) fn link_count(file: &File) -> io::Result<u64> {
    match statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
        Ok(stat) => Ok(stat.stx_nlink.into()),
        // Old sandboxes do not support `statx`.
        Err(_) => Ok(file.metadata()?.nlink()),
    }
}

pub(crate) fn open_file_count() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

pub(crate) fn memory_map_count() -> Option<u64> {
    let maps = fs::read("/proc/self/maps").ok()?;
    Some(maps.iter().filter(|byte| **byte == b'\n').count() as u64)
}

pub(crate) fn memory_maps_max() -> Option<u64> {
    fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok()
}

pub(crate) fn used_address_space_bytes() -> Option<u64> {
    let pages: u64 = fs::read_to_string("/proc/self/statm").ok()?.split(' ').next()?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}
