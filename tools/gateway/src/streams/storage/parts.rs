//! Data that do not fit into a transaction: they are written first, in several keys, and then the chunk that names
//! them. So the chunk is there with all of its data, or not at all.
//!
//! If a gateway dies in between, the keys stay until the stream is deleted, and nobody reads them.

use bytes::Bytes;
use sequor_client::{Compare, Keys, Relation, Step, Transaction};

use crate::{streams::{storage::{chunk::{Chunk, PART_BYTES_MAX}, keys::Place}, Streams}, server::refusal::Refusal};

impl Streams {
    /// Writes the data of a chunk that is too large, and returns how many keys have them. 0 if it is not.
    ///
    /// # Errors
    /// 404 if the stream is gone, or if the cluster does not answer.
    pub(crate) async fn put_parts(
        &self,
        place: &Place,
        tag: u64,
        data: &Bytes,
        is_there: bool,
    ) -> Result<u32, Refusal> {
        if data.len() <= PART_BYTES_MAX {
            return Ok(0);
        }
        let mut parts = 0;
        for begin in (0..data.len()).step_by(PART_BYTES_MAX) {
            let part = data.slice(begin..data.len().min(begin + PART_BYTES_MAX));
            let mut transaction = Transaction::new().then(Step::put(place.part(tag, parts), part));
            if is_there {
                let alive = Compare::Version(Keys::One(place.alive()), Relation::Greater, 0);
                transaction = transaction.when(alive);
            }
            let done = self.transact(transaction).await?;
            if done.unmet.is_some() {
                return Err(Refusal::no_stream());
            }
            parts += 1;
        }
        Ok(parts)
    }

    /// Reads the data of a chunk, if they are not in it.
    ///
    /// # Errors
    /// If they are not there, or the cluster does not answer.
    pub(crate) async fn complete(&self, place: &Place, chunk: &mut Chunk) -> Result<(), Refusal> {
        if chunk.header.parts == 0 {
            return Ok(());
        }
        let parts = self.all(place.parts_of(chunk.header.tag)).await?;
        if parts.len() != chunk.header.parts as usize {
            // The stream was deleted meanwhile.
            return Err(Refusal::no_stream());
        }
        let parts: Vec<Bytes> = parts.into_iter().filter_map(|part| part.value).collect();
        chunk.data = parts.concat().into();
        Ok(())
    }
}
