//! The checkpoints in a backup. The oldest one allows the widest choice of restore points. The newest one spares a
//! restore the entries of earlier versions.

use std::io;

use bytes::Bytes;
use sequor_wal::{Checkpoint, Disk, EntryId, Index};

use super::RestoreFailure;
use crate::core::{CoreStartupState, applied_state::snapshot::Snapshot};

/// The usable checkpoints of one broker.
#[derive(Clone, Debug)]
pub struct CheckpointSet {
    /// Distinguishes this set from the other sets of its broker.
    pub id: u64,
    /// The id of the entry before the log that the checkpoints need.
    pub prev_entry: EntryId,
    /// A postcard list of the index and the file of each checkpoint, oldest first.
    pub encoded: Bytes,
}

impl CheckpointSet {
    /// Loads the checkpoints that are readable and need no entry before `first_index`. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// Returns an I/O error if the directory or the log cannot be read.
    pub fn load(disk: &dyn Disk, first_index: Index) -> io::Result<Option<Self>> {
        let mut usable = Vec::new();
        for index in Checkpoint::list_indexes(disk).map_err(io::Error::other)?.into_iter().rev() {
            usable.extend(Snapshot::load(disk, index, first_index)?);
        }
        let Some(prev_entry) = usable.iter().map(|it| it.prev_entry).min_by_key(|entry| entry.index) else {
            return Ok(None);
        };

        let files: Vec<_> = usable.into_iter().map(|it| (it.last_index, it.checkpoint_data)).collect();
        let encoded = postcard::to_stdvec(&files).expect("a list has a known length").into();
        let id = files.iter().fold(1, |id: u64, (index, _)| id.rotate_left(21) ^ index);
        Ok(Some(Self { id, prev_entry, encoded }))
    }

    /// Decodes [`CheckpointSet::encoded`].
    ///
    /// # Errors
    ///
    /// Returns [`RestoreFailure::LogMismatch`] if there is no checkpoint, [`RestoreFailure::Checkpoint`] if one is
    /// corrupt, and [`RestoreFailure::State`] if its state is invalid or needs another version.
    pub fn decode(encoded: &Bytes) -> Result<Vec<CoreStartupState>, RestoreFailure> {
        let files: Vec<(Index, &[u8])> = postcard::from_bytes(encoded).unwrap_or_default();
        if files.is_empty() {
            return Err(RestoreFailure::LogMismatch);
        }
        let decode = |(index, file)| {
            Ok(CoreStartupState::from_checkpoint(&Checkpoint::decode(index, &encoded.slice_ref(file))?)?)
        };
        files.into_iter().map(decode).collect()
    }
}
