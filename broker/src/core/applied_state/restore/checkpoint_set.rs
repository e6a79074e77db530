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
    /// A postcard list of the index and the file of each checkpoint, oldest first. Each file is a separate part,
    /// and may be mapped.
    encoded_parts: Vec<Bytes>,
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

        let id = usable.iter().fold(1, |id: u64, snapshot| id.rotate_left(21) ^ snapshot.last_index);
        let varint =
            |number: u64| Bytes::from(postcard::to_stdvec(&number).expect("an integer always serializes"));
        let mut encoded_parts = vec![varint(usable.len() as u64)];
        for Snapshot { last_index, checkpoint_data, .. } in usable {
            encoded_parts.extend([varint(last_index), varint(checkpoint_data.len() as u64), checkpoint_data]);
        }
        Ok(Some(Self { id, prev_entry, encoded_parts }))
    }

    /// Returns the size of the encoded set in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> u64 {
        self.encoded_parts.iter().map(|part| part.len() as u64).sum()
    }

    /// Copies up to `bytes_max` bytes of the encoded set, from the byte `position` on. May block on disk I/O.
    #[must_use]
    pub fn read(&self, mut position: u64, bytes_max: usize) -> Bytes {
        let mut chunk = Vec::new();
        for part in &self.encoded_parts {
            let skipped = position.min(part.len() as u64);
            position -= skipped;
            let rest = &part[skipped as usize..];
            chunk.extend_from_slice(&rest[..rest.len().min(bytes_max - chunk.len())]);
        }
        chunk.into()
    }

    /// Copies the whole encoded set.
    #[must_use]
    pub fn encoded(&self) -> Bytes {
        self.read(0, usize::MAX)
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
