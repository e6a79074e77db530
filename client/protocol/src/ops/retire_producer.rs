//! Retiring or deleting a producer name.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Epoch, ProducerId, Rejection, Sequence, StreamKind};

/// Closes a producer name permanently, or deletes it. The request is idempotent. To end a session, use
/// [`RevokeRequest`](super::RevokeRequest).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetireRequest {
    /// The id of the producer to retire.
    pub producer: ProducerId,
    /// The epoch that the caller expects to be current.
    pub epoch: Epoch,
    /// Whether to delete the name from the producer table too. Opening it later creates a new producer that starts at
    /// sequence number 0.
    pub delete: bool,
    /// If set, the request is rejected with [`Rejection::SequenceGap`] unless this is the producer's next sequence
    /// number. So a caller that has found the producer idle cannot delete it after a newer batch.
    pub if_next: Option<Sequence>,
}

impl Rpc for RetireRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

/// The final state of a retired producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetireResponse {
    /// The producer's next sequence number when it was retired. 0 if the producer was already deleted.
    pub next: Sequence,
}
