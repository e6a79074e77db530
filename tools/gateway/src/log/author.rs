//! Who writes the records that are appended to the log over HTTP: the producer of the cluster whose name is the
//! `Producer-Id`, as for `sequor append --producer`. Who has no name writes in a session.
//!
//! | over HTTP | in the cluster |
//! |---|---|
//! | a new `Producer-Epoch` | opens the name, and fences whoever has it |
//! | the same epoch, through any gateway | goes on with that opening: all gateways know it by its instance |
//! | somebody else has opened the name since | 403. The next `Producer-Epoch` takes it back |
//!
//! Which requests are written is decided by the chunks, as for any stream (`known.rs`).

use sequor_client::{
    CallError, Client, Transaction,
    protocol::{
        Epoch, Instance, Open, OpenSession, Producer, ProducerId, Purpose, Refusal, Sequence, Token,
        Transact, Transacted,
    },
};
use xxhash_rust::xxh3::xxh3_128;

use crate::streams::storage::chunk::Numbered;

/// How long a session lives. It is not renewed: after its end, the next request begins another one. Milliseconds.
const SESSION_MS: u64 = 60_000;

/// A producer or a session that writes.
#[derive(Clone, Debug)]
pub(crate) struct Author {
    id: ProducerId,
    epoch: Epoch,
    next: Sequence,
}

impl From<Producer> for Author {
    fn from(opened: Producer) -> Self {
        Self { id: opened.id, epoch: opened.epoch, next: opened.next }
    }
}

impl Author {
    /// The author of a request. `is_new` says that its epoch has written nothing yet. None: somebody else has the name.
    ///
    /// # Errors
    /// If the cluster refuses, or does not answer.
    pub(crate) async fn of(
        client: &Client,
        request: Option<&Numbered>,
        is_new: bool,
        tokens: Vec<Token>,
    ) -> Result<Option<Self>, CallError> {
        let Some(Numbered { producer, epoch, .. }) = request else {
            let instance = Instance(rand::random());
            let session =
                OpenSession { instance, ttl_ms: SESSION_MS, purpose: Purpose::Writer, chosen: None };
            return Ok(Some(client.call(session).await?.into()));
        };
        let instance = Instance(xxh3_128(format!("http/{epoch}/{producer}").as_bytes()).to_le_bytes());
        let expected_epoch = match client.lookup(&**producer).await? {
            Some(known) if known.instance == instance => return Ok(Some(known.into())),
            Some(known) if is_new => known.epoch,
            Some(_) => return Ok(None),
            None => Epoch(0),
        };
        let open = Open { name: producer.clone(), instance, expected_epoch };
        match client.call_with_tokens(open, tokens).await {
            Ok(opened) => Ok(Some(opened.into())),
            // Somebody was faster.
            Err(CallError::Refused(Refusal::Fenced { .. })) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Carries out a transaction under the author's next numbers. None: others have used them, or have the name, and
    /// nothing was done, unless it was done before.
    ///
    /// # Errors
    /// If the cluster refuses, or does not answer.
    pub(crate) async fn write(
        &mut self,
        client: &Client,
        transaction: Transaction,
        tokens: Vec<Token>,
    ) -> Result<Option<Transacted>, CallError> {
        let transaction = transaction.seal(self.id, self.epoch, self.next);
        let next = self.next.plus(transaction.count.into());
        match client.call_with_tokens(Transact { settled: self.next, ..transaction }, tokens).await {
            Ok(done) => {
                self.next = next;
                Ok(Some(done))
            }
            Err(CallError::Refused(
                Refusal::Fenced { .. }
                | Refusal::SequenceGap { .. }
                | Refusal::SequenceReused { .. }
                | Refusal::AlreadyCommitted { .. }
                | Refusal::PartlyCommitted { .. }
                | Refusal::Sealed { .. }
                | Refusal::SessionExpired
                | Refusal::UnknownProducer,
            )) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
