//! Appends the batches of idempotent producers (KIP-98). The brokers deduplicate them, so a retry may use any gateway.
//!
//! | the producer's state is | the batch |
//! |---|---|
//! | cached | is sent at once, behind the earlier batches of the connection |
//! | unknown, and no batch can precede this one | opens the producer in a task, beside those of other partitions |
//! | unknown | waits for the earlier requests, and then reads the state |
//!
//! If the brokers reject a batch because the state was outdated, the state is read again, and the batch is repeated.

use futures_util::future::Either;
use kafka_protocol::ResponseError;
use sequor_client::{
    CallError, Client,
    protocol::{AppendRequest, AppendResponse, Rejection, StageRequest, TransactionError, batch::Batch},
};

use super::{
    PendingAppend,
    producer_state::{ATTEMPTS_MAX, ProducerState, contention_error, load_or_open_producer},
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    transactions::staging::StagingPermit,
    wire::record_batch::ProducerSequence,
};

/// A batch of an idempotent or transactional producer.
pub(super) struct IdempotentBatch {
    pub(super) producer_name: String,
    pub(super) sequence: ProducerSequence,
    pub(super) batch: Batch,
    /// Present if the batch belongs to a transaction.
    pub(super) staging: Option<StagingPermit>,
}

impl IdempotentBatch {
    /// Sends the batch to the brokers. The returned future must be awaited after those of the earlier batches.
    pub(super) async fn submit(mut self, connection: &Connection) -> Result<PendingAppend<'_>> {
        let state = match connection.producers.get(&self.producer_name, self.sequence.epoch) {
            Some(state) => state,
            None if self.has_no_predecessor() => return Ok(self.spawn_first_append(connection)),
            None => self.load_state_in_order(connection).await?,
        };
        let (numbered, request) = state.number_batch(self.batch, self.sequence.sequence);
        self.batch = numbered;
        let attempt = self.start_write(&connection.user.client, request).await;
        Ok(Box::pin(async move { self.finish(connection, &state, attempt.await).await }))
    }

    /// Returns whether no earlier batch can still be stored. A transactional id fences its earlier epochs.
    fn has_no_predecessor(&self) -> bool {
        self.sequence.sequence == 0 && (self.sequence.epoch == 0 || self.staging.is_some())
    }

    fn spawn_first_append(mut self, connection: &Connection) -> PendingAppend<'_> {
        let client = connection.user.client.clone();
        let append = async move { (self.load_state_and_append(&client, Ok(())).await, self.producer_name) };
        let task = connection.user.client.config().spawn(append);
        Box::pin(async move {
            let (result, name) = task.await.map_err(|_| ResponseError::RequestTimedOut)?;
            let (written, state) = result?;
            connection.producers.insert(name, state);
            Ok(written)
        })
    }

    async fn load_state_in_order(&self, connection: &Connection) -> Result<ProducerState> {
        connection.wait_for_earlier_requests().await;
        let may_start = self.check_producer_may_start(connection);
        let state =
            load_or_open_producer(&connection.user.client, &self.producer_name, self.sequence, may_start)
                .await?;
        connection.producers.insert(self.producer_name.clone(), state.clone());
        Ok(state)
    }

    fn check_producer_may_start(&self, connection: &Connection) -> Result<()> {
        let partition = self.batch.topic().unwrap_or_default();
        let now_ms = connection.user.client.wall_clock_ms();
        connection.failed_batches.check_producer_may_start(partition, self.sequence, now_ms)
    }

    /// Queues the batch for the brokers, and returns the future of their response.
    async fn start_write<'a>(
        &self,
        client: &'a Client,
        append: AppendRequest,
    ) -> impl Future<Output = Result<AppendResponse, CallError>> + use<'a> {
        match &self.staging {
            Some(permit) => {
                Either::Left(client.start_call(StageRequest { target: permit.target(), append }).await)
            }
            None => Either::Right(client.start_call(append).await),
        }
    }

    /// Returns the result of the batch, given that of its first attempt with `state`.
    async fn finish(
        mut self,
        connection: &Connection,
        state: &ProducerState,
        attempt: Result<AppendResponse, CallError>,
    ) -> Result<AppendResponse> {
        let error = match attempt {
            Ok(written) => {
                connection.producers.record_write(&self.producer_name, state.id, self.batch.first_sequence());
                return Ok(written);
            }
            Err(error) => error,
        };

        // New batches now wait until the pipeline is empty. Otherwise they would keep overtaking the retries.
        connection.producers.remove(&self.producer_name);
        if !matches!(&error, CallError::Rejected(it) if is_stale_producer_state(it) || is_out_of_order(it)) {
            return Err(error.into());
        }
        let may_start = self.check_producer_may_start(connection);
        Ok(self.load_state_and_append(&connection.user.client, may_start).await?.0)
    }

    /// Appends the batch with the producer's current state, and returns the state after it. An unknown producer gets
    /// the error in `may_start`, if any.
    pub(super) async fn load_state_and_append(
        &mut self,
        client: &Client,
        may_start: Result<()>,
    ) -> Result<(AppendResponse, ProducerState)> {
        for _ in 0..ATTEMPTS_MAX {
            let mut state =
                load_or_open_producer(client, &self.producer_name, self.sequence, may_start.clone()).await?;
            let (numbered, request) = state.number_batch(self.batch.clone(), self.sequence.sequence);
            if let Some(permit) = &mut self.staging {
                permit.renew(&client.kv()).await?;
            }
            let rejection = match self.start_write(client, request).await.await {
                Err(CallError::Rejected(rejection)) => rejection,
                result => {
                    state.record_write(numbered.first_sequence());
                    return Ok((result?, state));
                }
            };

            let code = match rejection {
                // Clients treat this code as a success without an offset. Any other code makes them resend the batch.
                // A batch that an earlier transaction has committed is not part of this one.
                Rejection::AlreadyCommitted { .. } if self.staging.is_none() => {
                    ResponseError::DuplicateSequenceNumber
                }
                _ if is_out_of_order(&rejection) => ResponseError::OutOfOrderSequenceNumber,
                _ if is_stale_producer_state(&rejection) => continue,
                _ => return Err(rejection.into()),
            };
            return Err(KafkaError::new(code, rejection.to_string()));
        }
        Err(contention_error())
    }
}

fn is_stale_producer_state(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::Fenced { .. }
            | Rejection::SessionExpired
            | Rejection::UnknownProducer
            | Rejection::Transaction { reason: TransactionError::OwnerChanged }
    )
}

fn is_out_of_order(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::SequenceGap { .. }
            | Rejection::PartlyCommitted { .. }
            | Rejection::SequenceReused { .. }
            | Rejection::SequenceInDoubt { .. }
            | Rejection::Aborted { .. }
            | Rejection::AlreadyCommitted { .. }
    )
}
