//! A consumer's position in one partition.

use std::{
    pin::pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use kafka_protocol::ResponseError;
use sequor_client::{
    Offset, RecordFilter, Tail, TailBatch, TailError,
    protocol::{TopicId, limits::BATCH_BYTES_MAX},
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use crate::kafka::{
    error::Result, topics::fetch_topic_bounds, user::User, wire::record_encoder::RecordEncoder,
};

/// Typical number of bytes by which Kafka's encoding of a record is larger than sequor's.
const RECORD_GROWTH_BYTES: usize = 8;
/// The first batch of a response may exceed all limits (KIP-74), up to this many bytes. Any record fits.
pub(super) const FIRST_BATCH_BYTES_MAX: usize = BATCH_BYTES_MAX + (64 << 10);
/// How long a tail with a backlog stays open while others wait. Closing it discards what it has read ahead.
const TURN_DURATION: Duration = Duration::from_secs(1);

/// A position in a partition, with the tail that reads from there.
#[derive(Debug)]
pub(super) struct Cursor {
    pub(super) partition: String,
    pub(super) topic_id: Option<TopicId>,
    /// `None` until the first read, while other backlogs have their turn, and while the partition is polled.
    tail: Option<Tail>,
    tail_opened_at: Instant,
    /// Counts the tail as one of the user's watches. Only a tail with a backlog can do without.
    watch_permit: Option<OwnedSemaphorePermit>,
    /// A batch whose last records did not fit into the previous response.
    unsent_batch: Option<TailBatch>,
    /// The offset of the next record to send.
    next_offset: Offset,
    /// The first and the end offset of the partition, as far as they are known.
    first_offset: Offset,
    end_offset: Offset,
}

impl Cursor {
    pub(super) async fn open_at(user: &User, partition: String, offset: i64) -> Result<Self> {
        let bounds = fetch_topic_bounds(&user.client, &partition).await?;
        let next_offset =
            u64::try_from(offset).ok().map(Offset).filter(|it| (bounds.first..=bounds.end).contains(it));
        Ok(Self {
            partition,
            topic_id: bounds.topic_id,
            tail: None,
            tail_opened_at: Instant::now(),
            watch_permit: None,
            unsent_batch: None,
            next_offset: next_offset.ok_or(ResponseError::OffsetOutOfRange)?,
            first_offset: bounds.first,
            end_offset: bounds.end,
        })
    }

    pub(super) fn position(&self) -> i64 {
        self.next_offset.0 as i64
    }

    /// Returns the first and the end offset of the partition.
    pub(super) fn bounds(&self) -> (i64, i64) {
        (self.first_offset.0 as i64, self.end_offset.0 as i64)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.next_offset < self.end_offset
    }

    pub(super) fn has_tail(&self) -> bool {
        self.tail.is_some()
    }

    pub(super) fn has_its_turn(&self, now: Instant) -> bool {
        self.has_tail() && now < self.tail_opened_at + TURN_DURATION
    }

    /// Returns whether the user's limit allows this cursor to wait for new records.
    pub(super) fn try_acquire_watch(&mut self, user: &User) -> bool {
        self.watch_permit = self.watch_permit.take().or_else(|| user.watch_limit.try_acquire_many(1));
        self.watch_permit.is_some()
    }

    /// Opens the tail, unless the user's client has too many.
    pub(super) async fn open_tail(&mut self, user: &User) -> Result<()> {
        match user.client.tail_filtered(self.next_offset, RecordFilter::stored_topic(&self.partition)).await {
            Err(TailError::TooManySubscriptions(_)) => {}
            opened => self.tail = Some(opened?),
        }
        self.tail_opened_at = Instant::now();
        Ok(())
    }

    pub(super) fn close_tail(&mut self) {
        self.tail = None;
        self.watch_permit = None;
        self.unsent_batch = None;
    }

    /// Adds the records that have arrived. Is ready when the next one would take `records` beyond `limit` bytes.
    /// `is_first` says that the response has no records yet.
    pub(super) fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        records: &mut RecordEncoder,
        limit: usize,
        is_first: bool,
    ) -> Poll<Result<()>> {
        loop {
            let batch = ready!(self.poll_batch(context))?;
            let is_empty = records.len_bytes() == 0;
            let limit = if is_empty && is_first { limit.max(FIRST_BATCH_BYTES_MAX) } else { limit };
            if is_empty {
                records.reserve(self.estimate_buffer_bytes(&batch, limit));
            }

            // A split batch is parsed twice, so only a partition's first batch is started if it cannot fit.
            if is_empty || records.len_bytes() + batch.batch.bytes().len() <= limit {
                let sent = (self.next_offset.0 - batch.first_offset.0) as usize;
                self.next_offset =
                    records.extend(self.next_offset, batch.borrowed_records().skip(sent), limit);
            }
            if self.next_offset < batch.end_offset() {
                self.unsent_batch = Some(batch);
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Estimates from a sample how large a buffer has to be for the backlog, or for `room` bytes and one more record.
    fn estimate_buffer_bytes(&self, sample: &TailBatch, room: usize) -> usize {
        let record_bytes =
            sample.batch.bytes().len() / sample.batch.record_count() as usize + RECORD_GROWTH_BYTES;
        let backlog = self.end_offset.0.saturating_sub(self.next_offset.0) as usize;
        record_bytes.saturating_mul(backlog).min(room + record_bytes)
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<TailBatch>> {
        if let Some(batch) = self.unsent_batch.take() {
            return Poll::Ready(Ok(batch));
        }
        let Some(tail) = &mut self.tail else { return Poll::Pending };
        let batch = pin!(tail.next_raw_batch()).poll(context)?;
        self.end_offset = self.end_offset.max(tail.end());
        batch.map(Ok)
    }
}
