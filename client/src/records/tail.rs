//! Tails, which read the log from an offset and then follow new records.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    client::Client,
    core::{DeliveredBatch, LocalSubscriptionId},
    error::TailError,
    network::driver_commands::{
        DELIVERIES_MAX, DriverCommand, DroppedHandle, SubscriptionSink, TailDelivery,
    },
    protocol::{
        Offset, ProducerId, RecordFilter, Sequence,
        batch::{Batch, Record, RecordRef},
    },
};

/// A record with its offset and producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailRecord {
    /// The record's offset in the log.
    pub offset: Offset,
    /// The name of the producer. For an anonymous producer, `#` followed by its session ID.
    pub producer: Arc<str>,
    /// The record's sequence number within its producer.
    pub sequence: Sequence,
    /// The record's key, value and headers.
    pub record: Record,
}

impl TailRecord {
    /// Returns the value as text: see [`Record::text`].
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        self.record.text()
    }

    /// Returns whether the record matches a filter.
    #[must_use]
    pub fn matches(&self, filter: &RecordFilter) -> bool {
        filter.matches(&self.producer, self.record.key.as_deref(), self.offset)
    }
}

/// A batch with its offset and producer. Its checksum has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailBatch {
    /// Offset of the first record that [`TailBatch::records`] returns.
    pub first_offset: Offset,
    /// The name of the producer. For an anonymous producer, `#` followed by its session ID.
    pub producer: Arc<str>,
    /// The batch, already decompressed.
    pub batch: Batch,
    /// Number of records at the start of the batch that precede the requested offset.
    pub skip: u32,
}

impl TailBatch {
    /// Returns the records of the batch, starting at the requested offset.
    pub fn records(&self) -> impl Iterator<Item = TailRecord> {
        let skip = self.skip as usize;
        let sequence = self.batch.first_sequence().plus(self.skip.into());
        (0..).zip(self.batch.records().skip(skip)).map(move |(at, record)| TailRecord {
            offset: self.first_offset.plus(at),
            producer: Arc::clone(&self.producer),
            sequence: sequence.plus(at),
            record: record.expect("the client core validates every batch that it delivers"),
        })
    }

    /// Like [`TailBatch::records`], but borrows the records. Cheaper when most records are inspected and discarded.
    pub fn borrowed_records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let records = self.batch.records().borrowed().skip(self.skip as usize);
        records.map(|record| record.expect("the client core validates every batch that it delivers"))
    }

    /// Returns the rest of the batch, starting at an offset within it.
    fn starting_at(self, offset: Offset) -> Self {
        let skipped = (offset.0 - self.first_offset.0) as u32;
        Self { first_offset: offset, skip: self.skip + skipped, ..self }
    }

    /// Returns the offset after the last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.first_offset.plus((self.batch.count() - self.skip).into())
    }
}

/// A reader that follows the log from an offset, created by [`Client::tail`]. Delivers every record once and in order,
/// even across leader changes, and ends only with an error. The client stops reading from the broker while the program
/// does not consume records (backpressure).
#[derive(Debug)]
pub struct Tail {
    key: LocalSubscriptionId,
    client: Client,
    /// Permit that counts this tail towards the client's limit of open watches and tails.
    _stream: OwnedSemaphorePermit,
    deliveries: mpsc::UnboundedReceiver<Result<TailDelivery, TailError>>,
    batches: VecDeque<DeliveredBatch>,
    /// The flow-control permit for the delivery in `batches`.
    permit: Option<OwnedSemaphorePermit>,
    /// The batch that `next` is currently returning records from.
    current_batch: Option<TailBatch>,
    records: VecDeque<TailRecord>,
    producer_names: HashMap<ProducerId, Arc<str>>,
    filter: RecordFilter,
    position: Offset,
    /// The tail's position once all of `batches` are consumed.
    delivered_end: Offset,
    end: Offset,
}

impl Client {
    /// Reads the log from an offset. At the end of the log, the tail waits for new records.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::TooManySubscriptions`] if the client has reached its limit of open watches and tails, and
    /// [`TailError::Closed`] if the client is closed. The tail itself reports rejections, such as an offset that was
    /// trimmed or is beyond the end of the log.
    pub async fn tail(&self, from: Offset) -> Result<Tail, TailError> {
        self.tail_filtered(from, RecordFilter::default()).await
    }

    /// Reads the records that match a filter, from an offset. The brokers skip batches without a matching record.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::TooManySubscriptions`] if the client has reached its limit of open watches and tails, and
    /// [`TailError::Closed`] if the client is closed.
    pub async fn tail_filtered(&self, from: Offset, filter: RecordFilter) -> Result<Tail, TailError> {
        let stream = self.reserve_subscription()?;
        let permits = Arc::new(Semaphore::new(DELIVERIES_MAX));
        let (sender, deliveries) = mpsc::unbounded_channel();
        let (follower, sent) = (SubscriptionSink::Log(sender), filter.clone());
        let command = |reply| DriverCommand::Tail { from, filter: sent, permits, sink: follower, reply };
        let key = self.command(command).await.ok_or(TailError::Closed)?;
        Ok(Tail {
            key,
            client: self.clone(),
            _stream: stream,
            deliveries,
            batches: VecDeque::new(),
            permit: None,
            current_batch: None,
            records: VecDeque::new(),
            producer_names: HashMap::new(),
            filter,
            position: from,
            delivered_end: from,
            end: from,
        })
    }
}

impl Tail {
    /// Returns the offset before which all records were returned or filtered out. Without a filter, this is the offset
    /// of the next record.
    #[must_use]
    pub fn position(&self) -> Offset {
        self.position
    }

    /// Returns the end offset of the log as of the latest delivery. The log may have grown since.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Waits for the next record, without a timeout. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::Failed`] if a broker rejects the subscription permanently (for example, because the offset
    /// was trimmed: see [`TailError::trimmed_before`]) or a batch cannot be read. Returns [`TailError::Closed`] if the
    /// client is closed. The tail is unusable after an error.
    pub async fn next(&mut self) -> Result<TailRecord, TailError> {
        loop {
            if let Some(record) = self.next_before(Offset(u64::MAX)).await? {
                return Ok(record);
            }
        }
    }

    /// Like [`Tail::next`], but returns `None` if there are no more records before the offset `end`.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::next`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, TailError> {
        loop {
            if self.records.front().is_some_and(|next| next.offset >= end) {
                self.position = self.position.max(end);
                return Ok(None);
            }
            if let Some(record) = self.records.pop_front() {
                self.position = record.offset.plus(1);
                return Ok(Some(record));
            }
            let Some(batch) = self.receive_batch(end).await? else { return Ok(None) };
            let filter = &self.filter;
            self.records.extend(batch.records().filter(|record| record.matches(filter)));
            self.current_batch = Some(batch);
        }
    }

    /// Waits for the next batch, without a timeout, or returns the rest of a batch that `next` has started. With a
    /// filter, a batch has at least one matching record, but may also have others. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::next`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_batch(&mut self) -> Result<TailBatch, TailError> {
        loop {
            if let Some(batch) = self.next_batch_before(Offset(u64::MAX)).await? {
                return Ok(batch);
            }
        }
    }

    /// Like [`Tail::next_batch`], but returns `None` if there are no more batches before the offset `end`.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::next`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_batch_before(&mut self, end: Offset) -> Result<Option<TailBatch>, TailError> {
        let partial = self.current_batch.take().filter(|_| !self.records.is_empty());
        self.records.clear();
        let batch = match partial {
            Some(batch) => {
                let next = self.position.max(batch.first_offset);
                Some(batch.starting_at(next))
            }
            None => self.receive_batch(end).await?,
        };
        if let Some(batch) = &batch {
            self.position = batch.end_offset();
        }
        Ok(batch)
    }

    async fn receive_batch(&mut self, end: Offset) -> Result<Option<TailBatch>, TailError> {
        loop {
            if let Some(DeliveredBatch { offset, skip, batch }) = self.batches.pop_front() {
                let first_offset = offset.plus(skip.into());
                let producer = self.name(batch.producer());
                return Ok(Some(TailBatch { first_offset, producer, batch, skip }));
            }
            self.permit = None;
            self.position = self.position.max(self.delivered_end);
            if self.position >= end {
                return Ok(None);
            }
            let delivered = self.deliveries.recv().await.unwrap_or(Err(TailError::Closed))?;
            self.producer_names.extend(delivered.names.into_iter().map(|(id, name)| (id, name.into())));
            (self.delivered_end, self.end) = (delivered.next, self.end.max(delivered.end));
            self.batches.extend(delivered.batches);
            self.permit = delivered.permit;
        }
    }

    fn name(&mut self, id: ProducerId) -> Arc<str> {
        Arc::clone(self.producer_names.entry(id).or_insert_with(|| format!("#{id}").into()))
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.client.release(DroppedHandle::Tail(self.key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Epoch, batch::BatchBuilder};

    fn batch(offset: u64, count: u64, skip: u32) -> TailBatch {
        let mut builder = BatchBuilder::new();
        (0..count).for_each(|at| builder.push_value(None, &[at as u8], 0).unwrap());
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(100))).unwrap();
        let first_offset = Offset(offset).plus(skip.into());
        TailBatch { first_offset, producer: "p".into(), batch, skip }
    }

    fn records_of(batch: &TailBatch) -> Vec<(u64, u64, u8)> {
        let see = |at: TailRecord| (at.offset.0, at.sequence.0, at.record.value.unwrap()[0]);
        let seen: Vec<_> = batch.records().map(see).collect();
        let borrowed = batch.borrowed_records().map(|record| record.value.unwrap()[0]);
        assert!(borrowed.eq(seen.iter().map(|(.., value)| *value)));
        seen
    }

    #[test]
    fn skipping_records_preserves_offsets_and_sequence_numbers() {
        assert_eq!(records_of(&batch(10, 3, 1)), [(11, 101, 1), (12, 102, 2)]);
        assert_eq!(batch(10, 3, 1).end_offset(), Offset(13));
    }

    #[test]
    fn starting_within_a_batch_skips_the_earlier_records() {
        let rest = batch(10, 4, 1).starting_at(Offset(13));
        assert_eq!(records_of(&rest), [(13, 103, 3)]);
        assert_eq!(rest.end_offset(), Offset(14));
    }
}
