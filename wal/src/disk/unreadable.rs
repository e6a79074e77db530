//! Reads files that have unreadable sectors, so that a read error leads to the same repair as a wrong checksum.

use std::{io, ops::Range};

use super::{FixedSizeFile, PAGE_BYTES};
use crate::CorruptionDetails;

/// The error number of a failed read from the device.
pub(super) const EIO: i32 = 5;
/// Linux reports unreadable data with these error numbers too: `ENODATA` and `EILSEQ` from a device, and `EBADMSG` and
/// `EUCLEAN` from a file system.
const OTHER_MEDIA_ERRORS: [i32; 4] = [61, 84, 74, 117];
/// Replaces unreadable bytes. Zeros would look like the unused part of a segment.
const FILLER: u8 = 0xEE;
/// After a failed read, the search for the unreadable pages first splits the range into parts of this many bytes.
const PART_BYTES: usize = 64 * PAGE_BYTES;

/// Returns whether a read has failed because of the stored data, and not because of permissions or a resource limit.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| code == EIO || OTHER_MEDIA_ERRORS.contains(&code))
}

/// Like [`FixedSizeFile::read_into`], but replaces unreadable pages with bytes that are valid in no format. Returns
/// their ranges in the file, in ascending order.
pub(crate) fn read_lossy(
    file: &dyn FixedSizeFile,
    position: u64,
    into: &mut [u8],
) -> io::Result<Vec<Range<u64>>> {
    match file.read_into(position, into) {
        Err(error) if is_media_error(&error) => {}
        result => return result.map(|()| Vec::new()),
    }

    let step = if into.len() > PART_BYTES { PART_BYTES } else { PAGE_BYTES } as u64;
    let end = position + into.len() as u64;
    let mut unreadable = Vec::new();
    let mut from = position;
    while from < end {
        let to = (from + 1).next_multiple_of(step).min(end);
        let part = &mut into[(from - position) as usize..(to - position) as usize];
        if (from, to) != (position, end) {
            unreadable.extend(read_lossy(file, from, part)?);
        } else if file.read_uncached_into(from, part).is_err() {
            // Only this read is exact: the page cache also fails the pages that it has read together with a bad one.
            part.fill(FILLER);
            unreadable.push(from..to);
        }
        from = to;
    }
    Ok(unreadable)
}

impl CorruptionDetails {
    /// Describes a failed read.
    pub(crate) fn unreadable(file: &str, offset: u64, source: &io::Error) -> Self {
        Self { file: file.into(), offset, expected: "readable data".into(), found: source.to_string() }
    }
}
