//! `InitProducerId`: assigns a producer id, or starts the next epoch of a transactional id.

use kafka_protocol::{
    ResponseError,
    messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId},
};
use sequor_client::{Revision, protocol::check_transaction_timeout};
use sequor_injected_bugs::inject_bug;
use tokio::time::Instant;

use super::{
    ATTEMPTS_MAX,
    connection_fencing::FencedRequest,
    contention_error, coordinator_error_code,
    state::{Outcome, ProducerEpoch, StoredState, TransactionState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    produce::producer_id::new_producer_id,
    wire::request::RequestHeader,
};

/// The last epoch of a producer id. Kafka's is the same.
const EPOCH_MAX: i16 = i16::MAX - 1;

pub(in crate::kafka) async fn init_producer_id(
    connection: &Connection,
    request: InitProducerIdRequest,
    header: &RequestHeader,
) -> InitProducerIdResponse {
    let assigned = match &request.transactional_id {
        Some(id) => start_epoch(connection, id, &request, header.received_at).await,
        // Nothing is stored until the producer's first batch.
        None => Ok(new_producer(connection)),
    };
    let error_code = coordinator_error_code(&assigned, header.version >= 4);
    let ProducerEpoch { id, epoch } = assigned.unwrap_or(ProducerEpoch { id: -1, epoch: -1 });
    InitProducerIdResponse::default()
        .with_error_code(error_code)
        .with_producer_id(ProducerId(id))
        .with_producer_epoch(epoch)
}

fn new_producer(connection: &Connection) -> ProducerEpoch {
    ProducerEpoch {
        id: new_producer_id(connection.user.client.wall_clock_ms(), connection.random()),
        epoch: 0,
    }
}

async fn start_epoch(
    connection: &Connection,
    id: &str,
    request: &InitProducerIdRequest,
    received_at: Instant,
) -> Result<ProducerEpoch> {
    let id = TransactionalId::new(id)?;
    connection.fetch_permissions().await?.require(&id.required_acl_rule())?;
    let timeout_ms = u64::try_from(request.transaction_timeout_ms).unwrap_or(0);
    check_transaction_timeout(timeout_ms).map_err(|rejection| {
        KafkaError::new_logged(ResponseError::InvalidTransactionTimeout, rejection.to_string())
    })?;

    let kv = &connection.user.kv;
    let timeline_hash = connection.server.timeline_hash;
    let supplied =
        Some(ProducerEpoch::new(request.producer_id, request.producer_epoch)).filter(|it| it.id >= 0);
    for _ in 0..ATTEMPTS_MAX {
        // A handover needs the gateway's own ACL rule. Without it, the producer fails here, and not its group later.
        let staged = connection.server.users.gateway_user.client.transactions().get(id.owner()).await?;
        let stored = StoredState::load(kv, &id).await?;
        // The old cluster may have assigned later epochs after the backup, so a restore ends a producer id.
        let current = stored.as_ref().map(|it| &it.state).filter(|it| it.timeline_hash == timeline_hash);
        if supplied.is_some() && stored.is_some() && supplied != current.map(|it| it.producer) {
            let retried = current.filter(|it| it.previous_producer == supplied);
            return Ok(retried.ok_or(ResponseError::InvalidProducerEpoch)?.producer);
        }
        let producer = match current.map(|it| it.producer) {
            Some(ProducerEpoch { id, epoch: epoch @ ..EPOCH_MAX }) => ProducerEpoch { id, epoch: epoch + 1 },
            _ => new_producer(connection),
        };
        let first_epoch = current.filter(|_| supplied.is_some()).map_or(producer, |it| it.first_epoch);

        let empty = TransactionState::default();
        let mut stored = stored.unwrap_or_else(|| StoredState {
            id: id.clone(),
            state: empty.clone(),
            revision: Revision(0),
        });
        let mut abort = stored.end_transaction(Outcome::Fenced, false);
        // Flink only logs a failed commit, so a delayed request that aborts its transaction would lose records.
        let may_be_delayed = supplied.is_none()
            && connection
                .fence
                .check_receipt(&stored, &[FencedRequest::InitProducerId], received_at)
                .is_none();
        inject_bug!(InitWithoutReceipt, let may_be_delayed = false);
        if may_be_delayed {
            if staged.as_ref().is_some_and(|it| it.failure.is_none()) {
                return Err(ResponseError::ConcurrentTransactions.into());
            }
            abort = abort.when(id.same_transaction_compare(staged.as_ref()));
        }
        stored.state = TransactionState {
            producer,
            previous_producer: supplied,
            first_epoch,
            timeline_hash,
            timeout_ms,
            ..empty
        };
        if stored.try_store(kv, abort).await? {
            if staged.is_some() {
                stored.report_fencing("a producer has asked for the next epoch of this id");
            }
            return Ok(producer);
        }
    }
    Err(contention_error())
}
