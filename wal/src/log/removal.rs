//! Removal: gives back the disk space of segments that the log no longer needs.
//!
//! [`Log::drop_segments_before`](crate::Log::drop_segments_before) lets the log begin later. This takes no time, and the files are still
//! there. It returns an order to remove them, which any thread can run. Regions that are still open stay readable
//! until they are dropped, so a reader that is under way is not disturbed.

use std::sync::Arc;

use crate::recovery::survey::segments_of;
use crate::{Disk, SyncError};

/// An order to remove all segments whose id is below a limit.
#[derive(Debug)]
pub struct Removal {
    pub(crate) disk: Arc<dyn Disk>,
    /// The first segment that stays.
    pub(crate) first_kept: u64,
}

impl Removal {
    /// Removes the files, the lowest id first. Recovery relies on that order: files may be missing only before the
    /// first that is there. Returns how many files were removed. After a crash, a later order removes the rest.
    ///
    /// # Errors
    /// The first error of the disk.
    pub fn run(&self) -> Result<u64, SyncError> {
        let names =
            self.disk.list().map_err(|source| SyncError::new("list", "the data directory", source))?;
        let gone = segments_of(&names).take_while(|(_, segment)| *segment < self.first_kept);
        let mut count = 0;
        for (name, _) in gone {
            self.disk.remove(name).map_err(|source| SyncError::new("remove", name, source))?;
            count += 1;
        }
        Ok(count)
    }
}
