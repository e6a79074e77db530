//! The producer that appends records received over HTTP to the log. The request's `Producer-Id` is used as the producer
//! name, as with `sequor append --producer`. Requests without a `Producer-Id` use an anonymous session.
//!
//! | over HTTP | in the cluster |
//! |---|---|
//! | a new `Producer-Epoch` | opens the producer, which fences its previous writer |
//! | the same epoch, through any gateway | reuses that open producer: all gateways derive the same instance ID |
//! | another client has opened the producer since | 403. The next `Producer-Epoch` takes it back |
//!
//! Deduplication uses the stream's chunks, as for any other stream (`streams/write/writer_state/`).

use sequor_client::{
    CallError, Client, Transaction,
    protocol::{
        Epoch, Instance, OpenProducerRequest, OpenSessionRequest, ProducerId, ProducerInfo, Rejection,
        Sequence, SessionPurpose, Token, TxnRequest, TxnResponse,
    },
};
use xxhash_rust::xxh3::xxh3_128;

use crate::streams::storage::message_chunk::ProducerSeq;

/// The TTL of an anonymous session in milliseconds. The session is never renewed: after it expires, the next request
/// opens a new one.
const SESSION_TTL_MS: u64 = 60_000;

/// A named producer or an anonymous session that appends to the log.
#[derive(Clone, Debug)]
pub(crate) struct LogProducer {
    id: ProducerId,
    epoch: Epoch,
    next_sequence: Sequence,
}

impl From<ProducerInfo> for LogProducer {
    fn from(opened: ProducerInfo) -> Self {
        Self { id: opened.id, epoch: opened.epoch, next_sequence: opened.next }
    }
}

impl LogProducer {
    /// Opens or reuses the producer for a request. `is_new` means that the request's epoch has not written anything
    /// yet, so it may fence the current writer. Otherwise, returns `None` if another client has opened the producer.
    ///
    /// # Errors
    /// Fails if the cluster rejects the request, or does not respond.
    pub(crate) async fn for_request(
        client: &Client,
        request: Option<&ProducerSeq>,
        is_new: bool,
        tokens: Vec<Token>,
    ) -> Result<Option<Self>, CallError> {
        let Some(ProducerSeq { producer, epoch, .. }) = request else {
            let instance = Instance(rand::random());
            let session = OpenSessionRequest {
                instance,
                ttl_ms: SESSION_TTL_MS,
                purpose: SessionPurpose::Writer,
                requested_id: None,
            };
            return Ok(Some(client.call(session).await?.into()));
        };
        let instance = Instance(xxh3_128(format!("http/{epoch}/{producer}").as_bytes()).to_le_bytes());
        let expected_epoch = match client.lookup(&**producer).await? {
            Some(known) if known.instance == instance => return Ok(Some(known.into())),
            Some(known) if is_new => known.epoch,
            Some(_) => return Ok(None),
            None => Epoch(0),
        };
        let open = OpenProducerRequest { name: producer.clone(), instance, expected_epoch };
        match client.call_with_tokens(open, tokens).await {
            Ok(opened) => Ok(Some(opened.into())),
            // Another client opened the producer concurrently.
            Err(CallError::Rejected(Rejection::Fenced { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Executes a transaction with this producer's next sequence numbers. Returns `None` if another writer has used
    /// those numbers or fenced the producer; this attempt then changed nothing, but an earlier one may have.
    ///
    /// # Errors
    /// Fails if the cluster rejects the transaction for another reason, or does not respond.
    pub(crate) async fn write(
        &mut self,
        client: &Client,
        transaction: Transaction,
        tokens: Vec<Token>,
    ) -> Result<Option<TxnResponse>, CallError> {
        let transaction = transaction.into_request(self.id, self.epoch, self.next_sequence);
        let next = self.next_sequence.plus(transaction.count.into());
        match client
            .call_with_tokens(TxnRequest { first_unacked: self.next_sequence, ..transaction }, tokens)
            .await
        {
            Ok(done) => {
                self.next_sequence = next;
                Ok(Some(done))
            }
            Err(CallError::Rejected(
                Rejection::Fenced { .. }
                | Rejection::SequenceGap { .. }
                | Rejection::SequenceReused { .. }
                | Rejection::AlreadyCommitted { .. }
                | Rejection::PartlyCommitted { .. }
                | Rejection::Aborted { .. }
                | Rejection::SessionExpired
                | Rejection::UnknownProducer,
            )) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
