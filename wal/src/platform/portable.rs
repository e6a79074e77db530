//! The implementation for macOS. It gives the page cache no hints, allocates space by writing zeros, and releases none.

use std::{
    fs::{self, File},
    io,
    num::NonZeroU64,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use rustix::{io::Errno, mm};

pub(crate) const UNMAP_PAGES: mm::Advice = mm::Advice::DontNeed;
pub(crate) const POPULATE_PAGES: Option<mm::Advice> = None;

/// Returns the block size of APFS. If the sectors are smaller, that only costs padding.
pub(crate) fn physical_sector_bytes(_directory: &Path) -> u32 {
    4096
}

pub(crate) fn is_on_tmpfs(_file: &File) -> bool {
    false
}

pub(crate) fn may_copy_on_write(_file: &File) -> bool {
    false
}

pub(crate) fn benefits_from_zero_fill(_file: &File) -> bool {
    false
}

pub(crate) fn punch_hole(_file: &File, _position: u64, _bytes: u64) -> Result<(), Errno> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn preallocate(_file: &File, _position: u64, _bytes: u64) -> Result<(), Errno> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn open_for_direct_io(_path: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn evict(_file: &File, _position: u64, _bytes: Option<NonZeroU64>) -> Result<(), Errno> {
    Ok(())
}

pub(crate) fn prefetch(_file: &File, _position: u64, _bytes: NonZeroU64) -> Result<(), Errno> {
    Ok(())
}

pub(crate) fn link_count(file: &File) -> io::Result<u64> {
    Ok(file.metadata()?.nlink())
}

pub(crate) fn open_file_count() -> Option<u64> {
    Some(fs::read_dir("/dev/fd").ok()?.count() as u64)
}

pub(crate) fn memory_map_count() -> Option<u64> {
    None
}

pub(crate) fn memory_maps_max() -> Option<u64> {
    None
}

pub(crate) fn used_address_space_bytes() -> Option<u64> {
    None
}
