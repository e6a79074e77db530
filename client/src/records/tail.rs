//! A tail reads the log from an offset on, and then every new record.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    client::Client,
    core::{Placed, SubscriptionKey},
    error::TailError,
    network::command::{Command, DELIVERIES_MAX, Delivered, Follower, Released},
    protocol::{
        Filter, Offset, ProducerId, Sequence,
        batch::{Batch, Record, RecordRef},
    },
};

/// A record with its offset and producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailRecord {
    /// Its offset.
    pub offset: Offset,
    /// Name of its producer. For a session, `#` and its number.
    pub producer: Arc<str>,
    /// Its number in the producer's stream.
    pub sequence: Sequence,
    /// The record.
    pub record: Record,
}

impl TailRecord {
    /// As [`Record::text`].
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        self.record.text()
    }

    /// Whether a filter takes it.
    #[must_use]
    pub fn is_taken_by(&self, filter: &Filter) -> bool {
        filter.takes(&self.producer, self.record.key.as_deref(), self.offset)
    }
}

/// A batch with its offset and producer. Its checksum is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailBatch {
    /// Offset of the first record that [`TailBatch::records`] gives.
    pub first_offset: Offset,
    /// Name of its producer. For a session, `#` and its number.
    pub producer: Arc<str>,
    /// The batch. If it was compressed, it is decompressed here.
    pub batch: Batch,
    /// Number of records at the beginning of the batch that lie before the requested offset. Count.
    pub skip: u32,
}

impl TailBatch {
    /// The records of the batch, from the requested offset on.
    pub fn records(&self) -> impl Iterator<Item = TailRecord> {
        let skip = self.skip as usize;
        let sequence = self.batch.first_sequence().plus(self.skip.into());
        (0..).zip(self.batch.records().skip(skip)).map(move |(at, record)| TailRecord {
            offset: self.first_offset.plus(at),
            producer: Arc::clone(&self.producer),
            sequence: sequence.plus(at),
            record: record.expect("the session has read every record of a batch it hands on"),
        })
    }

    /// The same records, borrowed. Use this to look at many records and keep few.
    pub fn borrowed_records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let records = self.batch.records().borrowed().skip(self.skip as usize);
        records.map(|record| record.expect("the session has read every record of a batch it hands on"))
    }

    /// The rest of the batch, from an offset within it.
    fn from(self, offset: Offset) -> Self {
        let behind = (offset.0 - self.first_offset.0) as u32;
        Self { first_offset: offset, skip: self.skip + behind, ..self }
    }

    /// Offset after its last record.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.first_offset.plus((self.batch.count() - self.skip).into())
    }
}

/// The log from an offset on, from [`Client::tail`]. It ends only with an error, and survives changes of leader: it
/// delivers every record once and in order. The client stops reading from the broker while the program takes nothing.
#[derive(Debug)]
pub struct Tail {
    key: SubscriptionKey,
    client: Client,
    /// Counts towards the client's limit of subscriptions.
    _stream: OwnedSemaphorePermit,
    deliveries: mpsc::UnboundedReceiver<Result<Delivered, TailError>>,
    batches: VecDeque<Placed>,
    /// The permit of the delivery that `batches` comes from.
    place: Option<OwnedSemaphorePermit>,
    /// The batch that `next` takes records from, without those that it has returned.
    unpacked: Option<TailBatch>,
    records: VecDeque<TailRecord>,
    names: HashMap<ProducerId, Arc<str>>,
    filter: Filter,
    position: Offset,
    /// Where `position` is once `batches` is empty.
    reach: Offset,
    end: Offset,
}

impl Client {
    /// Reads the log from an offset on. At the end of the log, the tail waits for new records. An offset beyond the end
    /// is an error.
    ///
    /// # Errors
    ///
    /// [`TailError::TooManySubscriptions`] if the client is at its limit of open watches and tails, and
    /// [`TailError::Closed`] if it was closed. The tail reports refusals of the brokers later.
    pub async fn tail(&self, from: Offset) -> Result<Tail, TailError> {
        self.tail_filtered(from, Filter::default()).await
    }

    /// Reads the records that a filter takes, from an offset on. The brokers leave out the batches that have none.
    ///
    /// # Errors
    ///
    /// As [`Client::tail`].
    pub async fn tail_filtered(&self, from: Offset, filter: Filter) -> Result<Tail, TailError> {
        let stream = self.reserve_subscription()?;
        let places = Arc::new(Semaphore::new(DELIVERIES_MAX));
        let (sender, deliveries) = mpsc::unbounded_channel();
        let (follower, sent) = (Follower::Log(sender), filter.clone());
        let command = |reply| Command::Tail { from, filter: sent, places, follower, reply };
        let key = self.command(command).await.ok_or(TailError::Closed)?;
        Ok(Tail {
            key,
            client: self.clone(),
            _stream: stream,
            deliveries,
            batches: VecDeque::new(),
            place: None,
            unpacked: None,
            records: VecDeque::new(),
            names: HashMap::new(),
            filter,
            position: from,
            reach: from,
            end: from,
        })
    }
}

impl Tail {
    /// Everything before this offset was returned or left out. Without a filter, it is the offset of the next record.
    #[must_use]
    pub fn position(&self) -> Offset {
        self.position
    }

    /// The end of the log when the newest delivery was sent. It may have grown since.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The next record. Waits without a limit; cancel safe.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the tail then stops working.
    pub async fn next(&mut self) -> Result<TailRecord, TailError> {
        loop {
            if let Some(record) = self.next_before(Offset(u64::MAX)).await? {
                return Ok(record);
            }
        }
    }

    /// As [`Tail::next`]. None if there is no further record before the offset `end`.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the tail then stops working.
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
            let Some(batch) = self.placed(end).await? else { return Ok(None) };
            let filter = &self.filter;
            self.records.extend(batch.records().filter(|record| record.is_taken_by(filter)));
            self.unpacked = Some(batch);
        }
    }

    /// The next batch, or the records that `next` has left of one. Waits without a limit; cancel safe. With a filter, a
    /// batch has at least one record that it takes, and perhaps others.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the tail then stops working.
    pub async fn next_batch(&mut self) -> Result<TailBatch, TailError> {
        loop {
            if let Some(batch) = self.next_batch_before(Offset(u64::MAX)).await? {
                return Ok(batch);
            }
        }
    }

    /// As [`Tail::next_batch`]. None if there is no further batch before the offset `end`.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the tail then stops working.
    pub async fn next_batch_before(&mut self, end: Offset) -> Result<Option<TailBatch>, TailError> {
        let begun = self.unpacked.take().filter(|_| !self.records.is_empty());
        self.records.clear();
        let batch = match begun {
            Some(batch) => {
                let next = self.position.max(batch.first_offset);
                Some(batch.from(next))
            }
            None => self.placed(end).await?,
        };
        if let Some(batch) = &batch {
            self.position = batch.end_offset();
        }
        Ok(batch)
    }

    async fn placed(&mut self, end: Offset) -> Result<Option<TailBatch>, TailError> {
        loop {
            if let Some(Placed { offset, skip, batch }) = self.batches.pop_front() {
                let first_offset = offset.plus(skip.into());
                let producer = self.name(batch.producer());
                return Ok(Some(TailBatch { first_offset, producer, batch, skip }));
            }
            self.place = None;
            self.position = self.position.max(self.reach);
            if self.position >= end {
                return Ok(None);
            }
            let delivered = self.deliveries.recv().await.unwrap_or(Err(TailError::Closed))?;
            self.names.extend(delivered.names.into_iter().map(|(id, name)| (id, name.into())));
            (self.reach, self.end) = (delivered.next, self.end.max(delivered.end));
            self.batches.extend(delivered.batches);
            self.place = delivered.place;
        }
    }

    fn name(&mut self, id: ProducerId) -> Arc<str> {
        Arc::clone(self.names.entry(id).or_insert_with(|| format!("#{id}").into()))
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.client.release(Released::Tail(self.key));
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

    fn seen(batch: &TailBatch) -> Vec<(u64, u64, u8)> {
        let see = |at: TailRecord| (at.offset.0, at.sequence.0, at.record.value.unwrap()[0]);
        let seen: Vec<_> = batch.records().map(see).collect();
        let borrowed = batch.borrowed_records().map(|record| record.value.unwrap()[0]);
        assert!(borrowed.eq(seen.iter().map(|(.., value)| *value)));
        seen
    }

    #[test]
    fn skipped_records_keep_the_others_in_their_places() {
        assert_eq!(seen(&batch(10, 3, 1)), [(11, 101, 1), (12, 102, 2)]);
        assert_eq!(batch(10, 3, 1).end_offset(), Offset(13));
    }

    #[test]
    fn the_rest_of_a_batch_is_that_batch_with_more_skipped() {
        let rest = batch(10, 4, 1).from(Offset(13));
        assert_eq!(seen(&rest), [(13, 103, 3)]);
        assert_eq!(rest.end_offset(), Offset(14));
    }
}
