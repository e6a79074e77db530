//! Migrates ("adopts") streams that were restored from a backup to the new timeline. The old cluster may have accepted
//! writes after the backup. Readers can therefore hold offsets of messages that do not exist in the restored cluster,
//! and caches can hold different messages for the same offsets.
//!
//! The first gateway that accesses a restored stream adopts it in one transaction:
//!
//! - The stream gets a new generation. Offsets of the old generation stay valid up to the end of the backup.
//! - An expiring stream gets a new lease, because a restore ends all leases.
//!
//! No write is accepted before the adoption, so the stream ends where it ended in the backup.

use sequor_client::{Compare, CompareOp, KeyRange, Op, Transaction, protocol::ProducerId};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamHandle, StreamStore,
        storage::{
            key_layout,
            metadata::{ExpiryRule, StreamExpiry},
        },
    },
};

impl StreamStore {
    /// Migrates a stream that was restored from a backup to the current timeline. Returns `None` if the stream was
    /// deleted in the meantime.
    ///
    /// # Errors
    /// Fails if neither the gateway nor the caller may write the stream, or if the cluster is unavailable.
    pub(crate) async fn adopt(&self, stream: &StreamHandle) -> Result<Option<StreamHandle>, HttpError> {
        // Try with the gateway's own permissions first, because the caller may have only read permission.
        match self.as_gateway().try_adopt(stream).await {
            Err(rejection) if rejection.is_permission_denied() && self.caller().is_some() => {
                self.try_adopt(stream).await.map_err(|_| rejection)
            }
            result => result,
        }
    }

    async fn try_adopt(&self, stream: &StreamHandle) -> Result<Option<StreamHandle>, HttpError> {
        let StreamHandle { keys, metadata, mod_revision: modified } = stream;
        let (end, _) = self.end_position(stream).await?;
        let mut metadata = metadata.restored(self.shared.timeline, end);
        let key = key_layout::metadata(&keys.name);
        let is_unchanged = Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, *modified);
        let mut transaction = Transaction::new().when(is_unchanged);
        let mut granted = None;
        if let Some(StreamExpiry { rule, .. }) = &metadata.expiry
            && !self.has_expired(rule).await?
        {
            let expiry = self.grant_expiry_lease(rule.clone()).await?;
            let lease = ProducerId(expiry.lease);
            for key in [keys.liveness_key(), keys.expiry()] {
                transaction = transaction.then(Op::put(key, "").with_lease(lease));
            }
            (metadata.expiry, granted) = (Some(expiry), Some(lease));
        }
        let value = serde_json::to_vec(&metadata).expect("it has string keys");
        let txn_result = self.transact(transaction.then(Op::put(key, value))).await;
        let current = self.lookup_raw(&keys.name).await?;
        let expiry = current.as_ref().and_then(|current| current.metadata.expiry.as_ref());
        if let Some(lease) = granted.filter(|lease| expiry.is_none_or(|expiry| expiry.lease != lease.0)) {
            // Another gateway adopted the stream first. If the revocation fails, the lease expires on its own.
            let _ended = self.shared.client.revoke(lease).await;
        }
        txn_result?;
        Ok(current)
    }

    /// Returns whether a stream with this expiry rule has expired since the backup. Always `false` for an idle timeout,
    /// because the idle time before the backup is unknown.
    async fn has_expired(&self, rule: &ExpiryRule) -> Result<bool, HttpError> {
        match rule {
            ExpiryRule::At(moment) => Ok(self.time_until(*moment).await?.is_zero()),
            ExpiryRule::Idle(_) => Ok(false),
        }
    }
}
