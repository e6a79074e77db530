//! Stream deletion. The data of a stream that has forks is kept until its last fork is deleted.

use sequor_client::{Compare, CompareOp, KeyRange, Op, Transaction, protocol::ProducerId};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamHandle, StreamStore,
        storage::{key_layout, metadata::StreamMetadata},
        stream_name::StreamName,
    },
};

impl StreamStore {
    /// Deletes a stream.
    ///
    /// # Errors
    /// Returns 404 if the stream does not exist, 410 if it is already deleted, or an error if the cluster is
    /// unavailable.
    pub(crate) async fn delete(&self, name: &StreamName) -> Result<(), HttpError> {
        let stream = self.find_unexpired(name).await?;
        self.remove(&stream).await?;
        if let Some(expiry) = &stream.metadata.expiry {
            // If the revocation fails, the lease expires on its own.
            let _later = self.shared.client.revoke(ProducerId(expiry.lease)).await;
        }
        Ok(())
    }

    /// Deletes the stream if it still exists, along with any soft-deleted source streams that were kept only for this
    /// fork.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn remove(&self, stream: &StreamHandle) -> Result<(), HttpError> {
        if self.remove_one(stream, false).await?
            && let Err(rejection) = self.as_gateway().remove_sources(&stream.metadata).await
        {
            tracing::warn!(
                "cannot remove the deleted source streams of fork {}: {rejection:?}",
                stream.keys.name
            );
        }
        Ok(())
    }

    async fn remove_sources(&self, metadata: &StreamMetadata) -> Result<(), HttpError> {
        for inherited in metadata.inherited.iter().rev() {
            let keys = inherited.source_keys()?;
            let source = self.lookup(&keys.name).await?;
            if let Some(source) = source.filter(|one| one.keys == keys && one.metadata.deleted) {
                self.remove_one(&source, true).await?;
            }
        }
        Ok(())
    }

    /// Removes one stream and returns whether its data was removed. If forks still need the data, only marks the stream
    /// as deleted.
    async fn remove_one(&self, stream: &StreamHandle, is_deleted: bool) -> Result<bool, HttpError> {
        let StreamHandle { keys, metadata, mod_revision: modified } = stream;
        let key = key_layout::metadata(&keys.name);
        let is_unchanged = || Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, *modified);
        let mut all = Transaction::new()
            .when(is_unchanged())
            .when(Compare::Version(keys.forks(), CompareOp::Equal, 0))
            .then(Op::delete(KeyRange::One(key.clone())))
            .then(Op::delete(KeyRange::One(keys.expiry())))
            .then(Op::delete(keys.data()))
            .then(Op::delete(keys.parts()))
            .then(Op::delete(keys.producers()))
            .then(Op::delete(keys.digest_blocks()));
        for inherited in &metadata.inherited {
            all = all.then(Op::delete(KeyRange::One(inherited.source_keys()?.fork(keys))));
        }
        let response = self.transact(all).await?;
        match response.failed_compare {
            None => return Ok(true),
            // A concurrent request changed the stream first.
            Some(unmet) if unmet.compare == 0 => return Ok(false),
            Some(_) if is_deleted => return Ok(false),
            Some(_) => {}
        }
        let deleted = StreamMetadata { deleted: true, expiry: None, ..(**metadata).clone() };
        let value = serde_json::to_vec(&deleted).expect("it has string keys");
        let soft_delete = Transaction::new()
            .when(is_unchanged())
            .then(Op::put(key.clone(), value))
            .then(Op::delete(KeyRange::One(keys.expiry())))
            .then(Op::delete(KeyRange::One(keys.liveness_key())))
            .then(Op::delete(keys.producers()))
            .then(Op::delete(keys.digest_blocks()));
        let response = self.transact(soft_delete).await?;
        if response.failed_compare.is_none() {
            // The last fork may have been deleted in the meantime, before it could see the deletion mark and remove
            // this data.
            if let Some(stream) = self.lookup(&keys.name).await?.filter(|stream| stream.keys == *keys) {
                return Box::pin(self.remove_one(&stream, true)).await;
            }
        }
        Ok(false)
    }
}
