//! An idempotent producer for the tests that advance the clock, and therefore run without a gateway process.

use kafka_protocol::ResponseError;
use sequor_client::{
    Client, Offset,
    protocol::{
        Epoch, ProducerId, Sequence,
        batch::{Batch, BatchBuilder},
    },
};

use super::{
    failed_batches::FailedBatches, idempotent::IdempotentBatch, producer_id::new_producer_id,
    producer_state::producer_name,
};
use crate::kafka::wire::record_batch::ProducerSequence;

/// A producer of the user `shop`, with its connection.
pub(in crate::kafka) struct TestProducer<'a> {
    client: &'a Client,
    id: i64,
    failed_batches: FailedBatches,
    /// The time of the gateway that receives the batches.
    pub(in crate::kafka) now_ms: i64,
}

impl<'a> TestProducer<'a> {
    pub(in crate::kafka) fn new(client: &'a Client, now_ms: i64) -> Self {
        Self {
            client,
            id: new_producer_id(now_ms, rand::random()),
            failed_batches: FailedBatches::default(),
            now_ms,
        }
    }

    pub(in crate::kafka) fn name(&self, partition: Option<&str>) -> String {
        producer_name(Some("shop"), self.id, partition.unwrap_or_default())
    }

    /// Sends a batch of one record, and returns its offset in the log.
    pub(in crate::kafka) async fn send(
        &self,
        partition: Option<&str>,
        sequence: i32,
    ) -> Result<Offset, ResponseError> {
        let mut batch = BatchBuilder::new().with_topic(partition.map(Into::into));
        batch.push_value(None, sequence.to_string().as_bytes(), 0).unwrap();
        let batch = Batch::parse(batch.seal(ProducerId(0), Epoch(0), Sequence(0))).unwrap();

        let name = self.name(partition);
        let sequence = ProducerSequence { producer_id: self.id, epoch: 0, sequence, is_transactional: false };
        let may_start = self.failed_batches.check_producer_may_start(&name, sequence, self.now_ms);
        let mut batch = IdempotentBatch { producer_name: name.clone(), sequence, batch, staging: None };
        let result = batch.load_state_and_append(self.client, may_start).await;
        self.failed_batches.record_outcome(&name, sequence, result.is_ok());
        result.map(|(written, _)| written.first).map_err(|error| error.code)
    }
}
