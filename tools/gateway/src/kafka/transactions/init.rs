//! `InitProducerId`: assigns a producer id, or starts the next epoch of a transactional id.

use kafka_protocol::{
    ResponseError,
    messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId},
};
use sequor_client::{Revision, protocol::check_transaction_timeout};

use super::{
    ATTEMPTS_MAX, contention_error, coordinator_error_code,
    state::{Outcome, ProducerEpoch, StoredState, TransactionState},
    transactional_id::TransactionalId,
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    produce::expiry::new_producer_id,
};

/// The last epoch of a producer id. Kafka's is the same.
const EPOCH_MAX: i16 = i16::MAX - 1;

pub(in crate::kafka) async fn init_producer_id(
    connection: &Connection,
    request: InitProducerIdRequest,
    version: i16,
) -> InitProducerIdResponse {
    let assigned = match &request.transactional_id {
        Some(id) => start_epoch(connection, id, &request).await,
        // Nothing is stored until the producer's first batch.
        None => Ok(new_producer(connection)),
    };
    let error_code = coordinator_error_code(&assigned, version >= 4);
    let ProducerEpoch { id, epoch } = assigned.unwrap_or(ProducerEpoch { id: -1, epoch: -1 });
    InitProducerIdResponse::default()
        .with_error_code(error_code)
        .with_producer_id(ProducerId(id))
        .with_producer_epoch(epoch)
}

fn new_producer(connection: &Connection) -> ProducerEpoch {
    ProducerEpoch { id: new_producer_id(connection.user.client.wall_clock_ms()), epoch: 0 }
}

async fn start_epoch(
    connection: &Connection,
    id: &str,
    request: &InitProducerIdRequest,
) -> Result<ProducerEpoch> {
    let id = TransactionalId::new(id)?;
    connection.fetch_permissions().await?.require(&id.required_acl_rule())?;
    let timeout_ms = u64::try_from(request.transaction_timeout_ms).unwrap_or(0);
    check_transaction_timeout(timeout_ms).map_err(|rejection| {
        KafkaError::new_logged(ResponseError::InvalidTransactionTimeout, rejection.to_string())
    })?;
    // The gateway needs its own ACL rule for a handover. Without it, a producer fails here, and not its group later.
    connection.server.users.gateway_user.client.transactions().get(id.owner()).await?;

    let kv = &connection.user.kv;
    let timeline_hash = connection.server.timeline_hash;
    let supplied =
        Some(ProducerEpoch::new(request.producer_id, request.producer_epoch)).filter(|it| it.id >= 0);
    for _ in 0..ATTEMPTS_MAX {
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

        let empty = TransactionState::default();
        let mut stored = stored.unwrap_or_else(|| StoredState {
            id: id.clone(),
            state: empty.clone(),
            revision: Revision(0),
        });
        let abort = stored.end_transaction(Outcome::Fenced, false);
        stored.state =
            TransactionState { producer, previous_producer: supplied, timeline_hash, timeout_ms, ..empty };
        if stored.try_store(kv, abort).await? {
            return Ok(producer);
        }
    }
    Err(contention_error())
}
