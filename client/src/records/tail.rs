//! Tails, which read the log from an offset and then follow new records.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt as _, Stream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::{
    client::Client,
    core::{LocalSubscriptionId, SubscriptionFailure},
    error::{CallError, TailError},
    network::driver_commands::{DriverCommand, DroppedHandle, SubscriptionSink, TailDelivery},
    network::read_ahead::DeliveryPermit,
    protocol::{Offset, ProducerId, RecordFilter},
    records::{tail_batch::TailBatch, tail_record::TailRecord},
};

/// An end offset that no log reaches, for a reader that follows the log.
pub(crate) const NO_END: Offset = Offset(u64::MAX);

/// A reader that follows the log from an offset, created by [`Client::tail`]. Delivers every record once and in order,
/// even across leader changes. The client stops reading from the broker while the program does not consume records
/// (backpressure). A tail stores no offset: see [`Client::consumer`] for that.
///
/// A tail is a [`Stream`] that waits at the end of the log, and ends only after an error.
///
/// ```no_run
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut tail = client.tail_topic("orders", client.bounds(Some("orders")).await?.first).await?;
/// while let Some(record) = tail.next().await {
///     let record = record?;
///     println!("{} {:?} {:?}", record.offset, record.key, record.text());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Tail {
    subscription: LocalSubscriptionId,
    client: Client,
    /// Permit that counts this tail towards the client's limit of open watches and tails.
    _subscription_permit: OwnedSemaphorePermit,
    deliveries: mpsc::UnboundedReceiver<Result<TailDelivery, TailError>>,
    buffered_batches: VecDeque<TailBatch>,
    /// The flow-control permit for the delivery in `buffered_batches`.
    backpressure_permit: Option<DeliveryPermit>,
    /// The batch that `buffered_records` belong to.
    current_batch: Option<TailBatch>,
    buffered_records: VecDeque<TailRecord>,
    producer_names: HashMap<ProducerId, Arc<str>>,
    filter: Arc<RecordFilter>,
    position: Offset,
    /// The tail's position once all of `buffered_batches` are consumed.
    buffered_end_offset: Offset,
    end: Offset,
    /// The last offset for which the tail has requested a progress notification.
    awaited_offset: Offset,
    /// An error that has ended a batch of [`Tail::next_batch`], and that the next read returns.
    deferred_error: Option<TailError>,
    /// Whether the stream has yielded its error.
    is_terminated: bool,
}

impl Client {
    /// Reads the log from an offset. At the end of the log, the tail waits for new records.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::TooManySubscriptions`] if the client has reached its limit of open watches and tails, and
    /// [`TailError::Closed`] if the client is closed. The tail itself reports rejections, such as an offset that was
    /// trimmed or is beyond the end of the log.
    #[doc(alias = "subscribe", alias = "read")]
    pub async fn tail(&self, from: impl Into<Offset>) -> Result<Tail, TailError> {
        self.tail_filtered(from.into(), RecordFilter::default()).await
    }

    /// Reads a topic from one of its own offsets. At the end of the topic, or if it does not exist yet, the tail waits
    /// for new records. All offsets of the tail are the topic's.
    ///
    /// The name can also select a partition, or all topics with a prefix: see [`RecordFilter::topic`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::tail`]. The tail itself fails with [`TopicError::Deleted`](crate::protocol::TopicError) if
    /// the topic is deleted, even if it is created again.
    pub async fn tail_topic(
        &self,
        topic: impl Into<String>,
        from: impl Into<Offset>,
    ) -> Result<Tail, TailError> {
        self.tail_filtered(from.into(), RecordFilter::topic(topic)).await
    }

    /// Reads the records that match a filter, from an offset. The brokers skip batches without a matching record. For a
    /// topic or one named producer, they read only its batches.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::TooManySubscriptions`] if the client has reached its limit of open watches and tails, and
    /// [`TailError::Closed`] if the client is closed.
    pub async fn tail_filtered(&self, from: Offset, filter: RecordFilter) -> Result<Tail, TailError> {
        let stream = self.reserve_subscription()?;
        let (sender, deliveries) = mpsc::unbounded_channel();
        let follower = SubscriptionSink::Log(sender);
        let sent = filter.clone();
        let command = |reply| DriverCommand::Tail { from, filter: sent, sink: follower, reply };
        let subscription = self.send_command(command).await.ok_or(TailError::Closed)?;
        Ok(Tail {
            subscription,
            client: self.clone(),
            _subscription_permit: stream,
            deliveries,
            buffered_batches: VecDeque::new(),
            backpressure_permit: None,
            current_batch: None,
            buffered_records: VecDeque::new(),
            producer_names: HashMap::new(),
            filter: Arc::new(filter),
            position: from,
            buffered_end_offset: from,
            end: from,
            awaited_offset: from,
            deferred_error: None,
            is_terminated: false,
        })
    }

    /// Like [`Client::tail_filtered`] from `offsets.start`, but starts at the first remaining record if that offset is
    /// trimmed. Use it with [`Client::bounds`]: the first offset of a topic at its retention limit keeps moving.
    ///
    /// The call waits for the first matching record in `offsets`, if there is one. The tail continues past that range.
    ///
    /// A reader of several topics skips what they have removed before this call returns. It
    /// [fails](TailError::is_trimmed) if one of them later removes a record that it may not have read.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::tail_filtered`] and [`Tail::recv`].
    pub async fn tail_from_earliest(
        &self,
        offsets: Range<Offset>,
        mut filter: RecordFilter,
    ) -> Result<Tail, TailError> {
        let mut from = offsets.start;
        loop {
            if filter.topic.is_none() {
                let bounds = match self.end().await {
                    Ok(bounds) => bounds,
                    // A tail waits through outages.
                    Err(CallError::TimedOut { .. } | CallError::Unknown { .. }) => continue,
                    Err(CallError::Rejected(rejection)) => {
                        return Err(SubscriptionFailure::Rejected(rejection).into());
                    }
                    // A read of the end offset has no other cause of failure.
                    Err(_closed) => return Err(TailError::Closed),
                };
                filter.last_skipped_removal = filter.last_skipped_removal.max(bounds.last_removal);
            }
            let mut tail = self.tail_filtered(from, filter.clone()).await?;
            match poll_fn(|context| tail.poll_batch(context, offsets.end)).await {
                Ok(first) => {
                    first.into_iter().for_each(|batch| tail.buffered_batches.push_front(batch));
                    return Ok(tail);
                }
                Err(error) if error.is_trimmed() => from = error.trimmed_before().unwrap_or(tail.position),
                Err(error) => return Err(error),
            }
        }
    }
}

impl Tail {
    /// Returns the tail's filter. It includes the removals that the tail skips, so a tail with this filter can continue
    /// at [`Tail::position`].
    #[must_use]
    pub fn filter(&self) -> &RecordFilter {
        &self.filter
    }

    /// Returns the offset before which all records were returned or filtered out. Without a filter, this is the offset
    /// of the next record. With a filter, it passes skipped records up to a second late, except in a call that waits
    /// for an offset, such as [`Tail::next_before`].
    #[must_use]
    pub fn position(&self) -> Offset {
        self.position
    }

    /// Returns the end offset of the log or topic as of the latest delivery. It may have grown since.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Waits for the next record, without a timeout. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`TailError::Failed`] if a broker rejects the subscription permanently (for example, because the offset
    /// was trimmed: see [`TailError::is_trimmed`]) or a batch cannot be read. Returns [`TailError::Closed`] if the
    /// client is closed. The tail is unusable after an error.
    pub async fn recv(&mut self) -> Result<TailRecord, TailError> {
        Ok(self.next_before(NO_END).await?.expect("no log reaches this offset"))
    }

    /// Like [`Tail::recv`], but returns `None` after an error. This is `StreamExt::next` without the import.
    pub async fn next(&mut self) -> Option<Result<TailRecord, TailError>> {
        futures_util::StreamExt::next(self).await
    }

    /// Like [`Tail::recv`], but returns `None` if there are no more records before the offset `end`.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::recv`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, TailError> {
        poll_fn(|context| self.poll_next_before(context, end)).await
    }

    pub(crate) fn poll_next_before(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailRecord>, TailError>> {
        loop {
            if self.buffered_records.front().is_some_and(|next| next.offset >= end) {
                self.position = self.position.max(end);
                return Poll::Ready(Ok(None));
            }
            if let Some(record) = self.buffered_records.pop_front() {
                self.position = record.offset.plus(1);
                return Poll::Ready(Ok(Some(record)));
            }
            let Some(batch) = ready!(self.poll_batch(context, end))? else { return Poll::Ready(Ok(None)) };
            self.buffered_records.extend(batch.records());
            self.current_batch = Some(batch);
        }
    }

    /// Waits for the next record, and returns it with the records that are already buffered: at least one and at most
    /// `max`, like [`Consumer::next_batch`](crate::Consumer::next_batch). Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::recv`], but only after all earlier records were returned.
    pub async fn next_batch(&mut self, max: usize) -> Result<Vec<TailRecord>, TailError> {
        let mut batch = vec![self.recv().await?];
        while batch.len() < max
            && let Some(next) = self.recv().now_or_never()
        {
            match next {
                Ok(record) => batch.push(record),
                Err(error) => {
                    self.deferred_error = Some(error);
                    break;
                }
            }
        }
        Ok(batch)
    }

    /// Waits for the next batch of a producer that has a matching record, without a timeout, or returns the rest of a
    /// batch that [`Tail::recv`] has started. Its records can be read without allocations. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::recv`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_raw_batch(&mut self) -> Result<TailBatch, TailError> {
        Ok(self.next_raw_batch_before(NO_END).await?.expect("no log reaches this offset"))
    }

    /// Like [`Tail::next_raw_batch`], but returns only records before the offset `end`, and `None` if none are left.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Tail::recv`]: when the subscription is rejected, a batch cannot be read, or
    /// the client is closed.
    pub async fn next_raw_batch_before(&mut self, end: Offset) -> Result<Option<TailBatch>, TailError> {
        if let (Some(mut started), Some(unread)) = (self.current_batch.take(), self.buffered_records.front())
        {
            self.buffered_batches.push_front(started.split_off(unread.offset));
            self.buffered_records.clear();
        }

        while let Some(batch) = poll_fn(|context| self.poll_batch(context, end)).await? {
            self.position = batch.end_offset();
            if batch.borrowed_records().next().is_some() {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Removes the next batch from the buffer, or its part before `end`.
    pub(crate) fn poll_batch(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailBatch>, TailError>> {
        loop {
            if let Some(mut batch) = self.buffered_batches.pop_front_if(|batch| batch.first_offset < end) {
                if batch.end_offset() > end {
                    self.buffered_batches.push_front(batch.split_off(end));
                }
                return Poll::Ready(Ok(Some(batch)));
            }

            if self.buffered_batches.is_empty() {
                self.backpressure_permit = None;
                self.position = self.position.max(self.buffered_end_offset);
            } else {
                self.position = self.position.max(end);
            }

            if self.position >= end {
                return Poll::Ready(Ok(None));
            }
            if let Some(error) = self.deferred_error.take() {
                return Poll::Ready(Err(error));
            }
            let Poll::Ready(delivery) = self.deliveries.poll_recv(context) else {
                self.request_progress_at(end);
                return Poll::Pending;
            };
            self.buffer_delivery(delivery.unwrap_or(Err(TailError::Closed))?);
        }
    }

    /// Asks the broker to report at once when the log has reached `end`, even if the filter skips the last records. If
    /// the command cannot be queued, the periodic progress notification ends the wait.
    fn request_progress_at(&mut self, end: Offset) {
        if ![NO_END, self.awaited_offset].contains(&end)
            && !self.filter.matches_all()
            && let Some(slot) = self.client.try_reserve_command_slot()
        {
            slot.send(DriverCommand::AwaitOffset { tail: self.subscription, offset: end });
            self.awaited_offset = end;
        }
    }

    fn buffer_delivery(&mut self, delivery: TailDelivery) {
        self.producer_names.extend(delivery.producer_names.into_iter().map(|(id, name)| (id, name.into())));
        for delivered in delivery.batches {
            let id = delivered.batch.producer();
            let producer = self.producer_names.entry(id).or_insert_with(|| format!("#{id}").into());
            self.buffered_batches.push_back(TailBatch::new(
                delivered,
                Arc::clone(producer),
                Arc::clone(&self.filter),
            ));
        }
        self.buffered_end_offset = delivery.next_offset;
        self.end = self.end.max(delivery.end_offset);
        self.backpressure_permit = delivery.backpressure_permit;
    }
}

impl Stream for Tail {
    type Item = Result<TailRecord, TailError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_next_before(context, NO_END));
        self.is_terminated = next.is_err();
        Poll::Ready(next.transpose())
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.client.notify_handle_dropped(DroppedHandle::Tail(self.subscription));
    }
}
