//! Deletes the files of trimmed segments, to free their disk space.
//!
//! [`Log::drop_segments_before`](crate::Log::drop_segments_before) only advances the start of the log in memory, and
//! returns a task that deletes the files on any thread. Open files stay readable until their handles are dropped, so
//! readers in progress are not affected.

use std::sync::Arc;

use crate::{Disk, SyncError, recovery::segment_scan::segment_names_and_ids};

/// A task that deletes the files of trimmed segments. It can run on any thread.
#[derive(Debug)]
pub struct DeleteSegmentsTask {
    pub(crate) disk: Arc<dyn Disk>,
    /// Id of the first segment to keep.
    pub(crate) first_kept_segment_id: u64,
}

impl DeleteSegmentsTask {
    /// Deletes the files, lowest id first, and returns their number. Recovery relies on that order, because it accepts
    /// missing segments only at the start of the log. After a crash, a later task deletes the rest.
    ///
    /// # Errors
    /// Returns [`SyncError`] if the directory cannot be listed or a file cannot be deleted.
    pub fn run(&self) -> Result<u64, SyncError> {
        let names =
            self.disk.list().map_err(|source| SyncError::new("list", "the data directory", source))?;
        let trimmed =
            segment_names_and_ids(&names).take_while(|(_, segment)| *segment < self.first_kept_segment_id);
        let mut count = 0;
        for (name, _) in trimmed {
            self.disk.remove(name).map_err(|source| SyncError::new("remove", name, source))?;
            count += 1;
        }
        Ok(count)
    }
}
