//! Looking up, retiring and deleting producers.

use crate::{
    CallError, Client,
    protocol::{
        self, Epoch, ListProducersRequest, ProducerId, ProducerPage, ResolveRequest, RetireRequest, Sequence,
        SequenceOutcome,
    },
};

/// Manages producer names and their sequence numbers. Created by [`Client::producers`].
#[derive(Clone, Copy, Debug)]
pub struct Producers<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages producer names and their sequence numbers.
    #[must_use]
    pub fn producers(&self) -> Producers<'_> {
        Producers { client: self }
    }
}

impl Producers<'_> {
    /// Returns the state of a producer without fencing it, or `None` if the name does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the name is invalid or the ACL does not allow the lookup. See
    /// [`CallError`] for the other errors.
    pub async fn get(self, name: impl Into<String>) -> Result<Option<protocol::ProducerInfo>, CallError> {
        let name = name.into();
        Ok(self
            .client
            .call(ListProducersRequest { from: name.clone(), limit: 1 })
            .await?
            .into_first_if_named(&name))
    }

    /// Returns a page of the producers, sorted by name and starting at `from` (inclusive). The page has at most `limit`
    /// producers, fewer if they do not fit in one response, and the first name of the next page. With a name and a
    /// limit of 1, the page has only that producer.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if `from` is invalid or the ACL does not allow the listing. See [`CallError`]
    /// for the other errors.
    pub async fn list(self, from: impl Into<String>, limit: u32) -> Result<ProducerPage, CallError> {
        self.client.call(ListProducersRequest { from: from.into(), limit }).await
    }

    /// Looks up the outcome of a producer's sequence number. If it is unwritten and `abort` is set, this aborts it and
    /// all earlier unwritten sequence numbers, so that they can never be written. Aborting requires the producer's
    /// current epoch, and does not change a sequence number that is [staged](SequenceOutcome::Staged).
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the producer does not exist, or if an abort has a stale epoch. Only an abort
    /// can return [`CallError::Unknown`]. See [`CallError`] for the other errors.
    pub async fn resolve(
        self,
        producer: ProducerId,
        epoch: Epoch,
        sequence: Sequence,
        abort: bool,
    ) -> Result<SequenceOutcome, CallError> {
        self.client.call(ResolveRequest { producer, epoch, sequence, abort }).await
    }

    /// Closes a producer name permanently, so that it can neither be written to nor opened again. The name stays in the
    /// producer table. `epoch` must be the current epoch. The call is idempotent. Returns the first sequence number
    /// that the producer has not used.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the producer does not exist or `epoch` is stale. See [`CallError`] for the
    /// other errors.
    pub async fn retire(self, producer: ProducerId, epoch: Epoch) -> Result<Sequence, CallError> {
        Ok(self.client.call(RetireRequest { producer, epoch, delete: false, if_next: None }).await?.next)
    }

    /// Deletes a producer name from the producer table. Its records stay, and the producer accepts no more writes.
    /// Opening the name later creates a new producer, whose records are not deduplicated against the old ones. Returns
    /// `false` if the name does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] with [`ProducerInUse`](protocol::Rejection::ProducerInUse) while a consumer
    /// group needs the name. See [`CallError`] for the other errors.
    pub async fn delete(self, name: &str) -> Result<bool, CallError> {
        let Some(known) = self.get(name).await? else { return Ok(false) };
        self.client
            .call(RetireRequest { producer: known.id, epoch: known.epoch, delete: true, if_next: None })
            .await?;
        Ok(true)
    }
}
