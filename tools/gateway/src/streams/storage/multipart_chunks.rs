//! Stores a chunk's data in several parts if it does not fit into one transaction. The parts are written first, to
//! separate keys, and then the chunk that references them. So a chunk becomes visible atomically with all its data.
//!
//! If a gateway dies after writing the parts but before writing the chunk, the orphaned parts are never read, and
//! remain until the stream is deleted.

use bytes::Bytes;
use sequor_client::{Compare, CompareOp, KeyRange, Op, Transaction};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamStore,
        storage::{
            key_layout::StreamKeys,
            message_chunk::{Chunk, PART_BYTES_MAX},
        },
    },
};

impl StreamStore {
    /// Writes the data of an oversized chunk as parts, and returns their number. Returns 0 if the data fits inline.
    ///
    /// # Errors
    /// 404 if the stream no longer exists, and 503 if the cluster does not respond.
    pub(crate) async fn put_parts(
        &self,
        stream_keys: &StreamKeys,
        tag: u64,
        data: &Bytes,
        stream_exists: bool,
    ) -> Result<u32, HttpError> {
        if data.len() <= PART_BYTES_MAX {
            return Ok(0);
        }
        let mut parts = 0;
        for start in (0..data.len()).step_by(PART_BYTES_MAX) {
            let part = data.slice(start..data.len().min(start + PART_BYTES_MAX));
            let mut transaction = Transaction::new().then(Op::put(stream_keys.part(tag, parts), part));
            if stream_exists {
                let alive =
                    Compare::Version(KeyRange::One(stream_keys.liveness_key()), CompareOp::Greater, 0);
                transaction = transaction.when(alive);
            }
            let done = self.transact(transaction).await?;
            if done.failed_compare.is_some() {
                return Err(HttpError::stream_not_found());
            }
            parts += 1;
        }
        Ok(parts)
    }

    /// Loads the data of a chunk from its parts, unless the data is inline.
    ///
    /// # Errors
    /// 404 if parts are missing, and 503 if the cluster does not respond.
    pub(crate) async fn load_parts(
        &self,
        stream_keys: &StreamKeys,
        chunk: &mut Chunk,
    ) -> Result<(), HttpError> {
        if chunk.header.parts == 0 {
            return Ok(());
        }
        let parts = self.range_all(stream_keys.parts_of(chunk.header.tag)).await?;
        if parts.len() != chunk.header.parts as usize {
            // The stream was deleted meanwhile.
            return Err(HttpError::stream_not_found());
        }
        let parts: Vec<Bytes> = parts.into_iter().filter_map(|part| part.value).collect();
        chunk.data = parts.concat().into();
        Ok(())
    }
}
