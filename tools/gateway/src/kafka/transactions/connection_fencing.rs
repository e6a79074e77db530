//! Keeps a delayed request out of a later transaction (KAFKA-17754).
//!
//! In version 1 of the protocol, a request names its epoch, but not its transaction. But a client goes on without a
//! response only after it has abandoned the connection. So a request belongs to the open transaction if it follows a
//! response that the same connection got during that transaction. The gateway keeps a *receipt* of such a response.
//!
//! | request | is accepted without a retry |
//! |---|---|
//! | `InitProducerId` | if it names the current epoch, or if it aborts no open transaction |
//! | `EndTxn` | on a connection that has added to this transaction, or has ended the previous one |
//! | `AddPartitionsToTxn` | like `EndTxn`, and in the first transaction of an epoch |
//! | `TxnOffsetCommit` | on the connection of the previous one |
//! | `Produce` | on a connection that was accepted since the last abort |
//!
//! Any other request has no effect, and gets a retriable error. That response provides the receipt for the retry.
//!
//! After a commit, sequence numbers reject a delayed copy of a committed batch. If the client has committed without
//! waiting for a batch, only `added_partitions.rs` keeps that batch out, as in Kafka.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use sequor_injected_bugs::inject_bug;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::state::{ProducerEpoch, StoredState};

/// Maximum number of current connections for `Produce`. A producer has one to each gateway.
const PRODUCE_CONNECTIONS_MAX: usize = 32;
/// Maximum number of receipts of a connection. A missing receipt only costs a retry.
const RECEIPTS_MAX: usize = 10_000;

/// Identifies a connection among those of all gateways.
type ConnectionId = u64;

/// The connections whose requests need no receipt. `None` stands for all, as at the start of an epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct CurrentConnections {
    produce: Option<VecDeque<ConnectionId>>,
    offset_commit: Option<ConnectionId>,
}

impl CurrentConnections {
    /// Returns the connections after an abort. Only the one that has sent it cannot have an earlier request in transit.
    pub(super) fn only(connection: ConnectionId) -> Self {
        Self { produce: Some([connection].into()), offset_commit: Some(connection) }
    }
}

/// The kind of response for which a receipt stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiptKind {
    PreviousTransactionEnded,
    TransactionBegun,
    RetryRequested,
}

/// A request that needs a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FencedRequest {
    InitProducerId,
    EndTxn,
    OffsetCommit,
    /// Batches are pipelined, so only the same batch counts as a retry.
    Batch {
        partition_hash: u64,
        sequence: i32,
    },
}

impl FencedRequest {
    /// Returns the key of this request's receipt. The commits and aborts of a busy producer must not starve its
    /// successor, so the receipt for `InitProducerId` is valid until another producer starts.
    fn receipt_key(self, stored: &StoredState) -> (ProducerEpoch, Self) {
        (if self == Self::InitProducerId { stored.state.first_epoch } else { stored.state.producer }, self)
    }

    /// Returns a number that changes before this request can be outdated.
    fn state_version(self, stored: &StoredState) -> u64 {
        match self {
            Self::InitProducerId => 0,
            // Later offsets of the same transaction already outdate the request.
            Self::OffsetCommit => stored.revision.0,
            Self::EndTxn | Self::Batch { .. } => stored.state.transaction_number,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Receipt {
    kind: ReceiptKind,
    state_version: u64,
    issued_at: Instant,
}

/// The id and the receipts of one connection.
#[derive(Debug)]
pub(in crate::kafka) struct ConnectionFence {
    pub(super) id: ConnectionId,
    receipts: Mutex<HashMap<(ProducerEpoch, FencedRequest), Receipt>>,
}

impl ConnectionFence {
    /// `id` is a random number.
    pub(in crate::kafka) fn new(id: ConnectionId) -> Self {
        Self { id, receipts: Mutex::default() }
    }

    fn receipts(&self) -> MutexGuard<'_, HashMap<(ProducerEpoch, FencedRequest), Receipt>> {
        self.receipts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a response after which the connection may send this request.
    pub(super) fn issue_receipt(&self, stored: &StoredState, request: FencedRequest, kind: ReceiptKind) {
        let mut receipts = self.receipts();
        if receipts.len() == RECEIPTS_MAX {
            receipts.clear();
        }
        let new = Receipt { kind, state_version: request.state_version(stored), issued_at: Instant::now() };
        let receipt = receipts.entry(request.receipt_key(stored)).or_insert(new);
        if receipt.state_version != new.state_version {
            *receipt = new;
        } else if kind == ReceiptKind::TransactionBegun {
            receipt.kind = kind;
        }
    }

    /// Returns the kind of a valid receipt for any of these requests. Without one, the caller must ask for a retry.
    pub(super) fn check_receipt(
        &self,
        stored: &StoredState,
        requests: &[FencedRequest],
        received_at: Instant,
    ) -> Option<ReceiptKind> {
        let found = requests.iter().find_map(|request| {
            let receipt = *self.receipts().get(&request.receipt_key(stored))?;
            let is_valid =
                receipt.state_version == request.state_version(stored) && receipt.issued_at < received_at;
            is_valid.then_some(receipt.kind)
        });
        if found.is_none() {
            requests
                .iter()
                .for_each(|request| self.issue_receipt(stored, *request, ReceiptKind::RetryRequested));
        }
        found
    }

    pub(super) fn is_current_for_produce(&self, connections: &CurrentConnections) -> bool {
        inject_bug!(BatchWithoutReceipt, return true);
        connections.produce.as_ref().is_none_or(|current| current.contains(&self.id))
    }

    pub(super) fn make_current_for_produce(&self, connections: &mut CurrentConnections) {
        if let Some(current) = &mut connections.produce {
            current.push_front(self.id);
            current.truncate(PRODUCE_CONNECTIONS_MAX);
        }
    }

    /// Returns whether a `TxnOffsetCommit` is accepted. If so, this connection is current once the state is stored.
    pub(in crate::kafka) fn admit_offset_commit(
        &self,
        stored: &mut StoredState,
        received_at: Instant,
    ) -> bool {
        let is_admitted = stored.state.connections.offset_commit.is_none_or(|current| current == self.id)
            || self.check_receipt(stored, &[FencedRequest::OffsetCommit], received_at).is_some();
        inject_bug!(OffsetCommitWithoutReceipt, let is_admitted = true);
        if is_admitted {
            stored.state.connections.offset_commit = Some(self.id);
        }
        is_admitted
    }
}
