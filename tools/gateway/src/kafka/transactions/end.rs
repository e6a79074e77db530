//! `EndTxn`: one log entry commits or aborts the records and the offsets, and stores the outcome.
//!
//! If the outcome of that entry is unknown, the client gets `COORDINATOR_NOT_AVAILABLE`, and its retry finds out.
//!
//! After an abort, the first batch of each other connection needs a retry (`connection_fencing.rs`). librdkafka retries
//! no batch while it aborts, but waits for its timeout. So it gets `UNKNOWN_PRODUCER_ID` for a successful abort. It
//! then asks for the next epoch (KIP-360) and reports success. That epoch fences its delayed requests without a retry.
//! Other clients would fail at this code. The guarantees do not depend on how a client names itself.

use kafka_protocol::{
    ResponseError,
    messages::{EndTxnRequest, EndTxnResponse},
};
use sequor_client::Rejection;
use sequor_injected_bugs::inject_bug;

use super::{
    ATTEMPTS_MAX,
    added_partitions::AddedPartitions,
    connection_fencing::{CurrentConnections, FencedRequest, ReceiptKind},
    contention_error, coordinator_error_code,
    state::{Outcome, ProducerEpoch, StoredState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    client_software::ClientSoftware, connection::Connection, error::Result,
    groups::pending_offsets::PendingOffsets, wire::request::RequestHeader,
};

pub(in crate::kafka) async fn end_txn(
    connection: &Connection,
    request: EndTxnRequest,
    header: &RequestHeader,
) -> EndTxnResponse {
    let ended = async {
        for _ in 0..ATTEMPTS_MAX {
            if try_end(connection, &request, header).await? {
                return Ok(());
            }
        }
        Err(contention_error())
    };
    let mut ended = ended.await;
    let needs_new_epoch = connection.software.get().is_some_and(ClientSoftware::is_librdkafka_2_or_later);
    if ended.is_ok() && !request.committed && needs_new_epoch {
        ended = Err(ResponseError::UnknownProducerId.into());
    }
    EndTxnResponse::default().with_error_code(coordinator_error_code(&ended, header.version >= 2))
}

/// Returns `false` if another request has changed the transaction in the meantime.
async fn try_end(connection: &Connection, request: &EndTxnRequest, header: &RequestHeader) -> Result<bool> {
    let kv = &connection.user.kv;
    let fence = &connection.fence;
    let id = TransactionalId::new(&request.transactional_id)?;
    let producer = ProducerEpoch::new(request.producer_id, request.producer_epoch);
    let staged = async { Ok(kv.client().transactions().get(id.owner()).await?) };
    let (mut stored, staged) =
        tokio::try_join!(StoredState::load_for_producer(connection, &id, producer), staged)?;
    let receipt = fence.check_receipt(&stored, &[FencedRequest::EndTxn], header.received_at);
    inject_bug!(EndTxnWithoutReceipt, let receipt = receipt.or(Some(ReceiptKind::RetryRequested)));
    let receipt = receipt.ok_or(ResponseError::ConcurrentTransactions)?;

    let is_same_transaction = id.same_transaction_compare(staged.as_ref());
    // Unless a transaction is known to be open, the request may be about the previous one.
    let is_open = staged.is_some()
        || receipt == ReceiptKind::TransactionBegun
        || AddedPartitions::load(kv, &id).await?.is_some_and(|(added, _)| added.belong_to(&stored));
    if !is_open && request.committed != (stored.state.last_outcome == Some(Outcome::Committed)) {
        if receipt == ReceiptKind::PreviousTransactionEnded {
            return Err(ResponseError::InvalidTxnState.into());
        }
        // The client may also have begun an empty transaction before it reconnected. Programs recover from fencing.
        stored.try_fence(kv, is_same_transaction, "its `EndTxn` may be for the previous transaction").await?;
        return Ok(false);
    }

    let writes = if request.committed {
        if let Some(reason) = staged.as_ref().and_then(|it| it.failure) {
            return Err(Rejection::from(reason).into());
        }
        let groups: Vec<_> = stored.state.pending_groups.keys().cloned().collect();
        let mut writes = stored.end_transaction(Outcome::Committed, staged.is_some());
        for group in &groups {
            let Some((pending, revision)) = PendingOffsets::load(kv, group, &id).await? else {
                return Ok(false);
            };
            writes = pending.add_commit_ops(kv, group, revision, writes).await?;
        }
        writes
    } else {
        stored.state.connections = CurrentConnections::only(fence.id);
        stored.end_transaction(Outcome::Aborted, false)
    };

    let has_ended = stored.try_store(kv, writes.when(is_same_transaction)).await?;
    if has_ended {
        if is_open {
            stored.report_end();
        }
        fence.issue_receipt(&stored, FencedRequest::EndTxn, ReceiptKind::PreviousTransactionEnded);
    }
    Ok(has_ended)
}
