//! The position of a subscription in the log or in a topic, and the validation of the batches that advance it.
//!
//! A broker delivers whole batches, so the first batch may start before the requested offset. Those records are
//! skipped. Each later batch must start exactly where the previous one ended. With a filter it may start later, because
//! the broker skips batches.
//!
//! The client verifies all offsets and checksums. An invalid batch ends the stream, after the batches before it are
//! delivered. One stream cannot show whether the connection or the log is at fault, so the client subscribes again at
//! the same position over another connection, without gaps or duplicates. If that fails at the same position, the
//! subscription ends with a [`SubscriptionFailure`] instead of retrying forever.

use super::{
    DeliveredBatch, MonotonicInstant, SubscriptionFailure, request_attempts::RequestAttempts,
    watch_cursor::WatchCursor,
};
use crate::protocol::{
    self, BrokerId, Offset, RecordFilter, Rejection, Request, RequestId, SubscribeRequest,
    SubscriptionBatches, TopicId, WatchQuery, batch::Batch,
};

/// The reason why the rest of a delivery is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DeliveryError {
    /// The batch at this offset cannot be decoded.
    Unreadable(Offset, Rejection),
    /// The batch at this offset neither starts at nor contains the expected offset.
    UnexpectedOffset(Offset),
}

/// The client-side state of a tail or a watch.
///
/// Invariants: `position` is the offset after the last delivered record, and never decreases. At most one stream is
/// active, identified by `active_stream`. `invalid_data_offset` is at most `position`.
#[derive(Debug)]
pub(super) struct Subscription {
    position: Offset,
    /// The broker may skip batches that do not match this filter.
    filter: RecordFilter,
    /// The id of the filter's topic, once a broker has reported it.
    pub(super) topic_id: Option<TopicId>,
    /// The offset that the application waits for: see [`SubscribeRequest::progress_at`].
    awaited_offset: Option<Offset>,
    /// The active stream reports its progress without delay up to this offset, because it has not caught up before.
    catch_up_end_offset: Offset,
    /// The position of the watch, if this subscription watches keys. `position` is then unused.
    pub(super) watch: Option<WatchCursor>,
    active_stream: Option<(RequestId, BrokerId)>,
    /// Whether the broker has responded on the active stream.
    pub(super) is_stream_accepted: bool,
    /// The position at which an earlier stream delivered invalid data.
    invalid_data_offset: Option<Offset>,
    /// Tracks the backoff between two streams.
    pub(super) attempts: RequestAttempts,
}

impl Subscription {
    pub(super) fn new(from: Offset) -> Self {
        let attempts = RequestAttempts::new(MonotonicInstant::NEVER);
        Self {
            position: from,
            filter: RecordFilter::default(),
            topic_id: None,
            awaited_offset: None,
            catch_up_end_offset: from,
            watch: None,
            active_stream: None,
            is_stream_accepted: false,
            invalid_data_offset: None,
            attempts,
        }
    }

    /// Creates a subscription for which the broker may skip batches that do not match the filter.
    pub(super) fn filtered(from: Offset, filter: RecordFilter) -> Self {
        Self { filter, ..Self::new(from) }
    }

    /// Creates a subscription that watches keys.
    pub(super) fn for_watch(watch: WatchQuery) -> Self {
        Self { watch: Some(WatchCursor::new(watch)), ..Self::new(Offset(0)) }
    }

    /// Returns the request that resumes the subscription on a new stream.
    pub(super) fn resume_request(&mut self) -> Request {
        match &mut self.watch {
            Some(watching) => watching.resume_request().into(),
            None => {
                let progress_at = self.awaited_offset.filter(|offset| *offset > self.position);
                let Self { position: from, topic_id, .. } = *self;
                SubscribeRequest { from, filter: self.filter.clone(), progress_at, topic_id }.into()
            }
        }
    }

    /// Records that the application waits for this offset. Returns whether the active stream may report it late, and
    /// must be replaced.
    pub(super) fn request_progress_at(&mut self, offset: Offset) -> bool {
        self.awaited_offset = Some(offset);
        !self.filter.matches_all() && offset > self.position.max(self.catch_up_end_offset)
    }

    /// Returns the first offset that has not been delivered.
    pub(super) fn position(&self) -> Offset {
        self.position
    }

    /// Returns whether a new stream may start with much data: records of the log, or a snapshot of a user's keys.
    pub(super) fn may_start_with_bulk_data(&self) -> bool {
        self.watch.as_ref().is_none_or(WatchCursor::needs_snapshot) && !self.needs_leader()
    }

    /// Returns whether the leader must serve this subscription. Locks, groups and schedules watch sequor's own keys.
    /// They need the leader anyway, and a broken path to a follower must not delay them.
    pub(super) fn needs_leader(&self) -> bool {
        self.watch.as_ref().is_some_and(WatchCursor::watches_only_reserved_keys)
    }

    /// Whether a stream should be opened now.
    pub(super) fn should_open_stream(&self, now: MonotonicInstant) -> bool {
        self.active_stream.is_none() && self.attempts.has_backoff_elapsed(now)
    }

    /// Records that a stream was opened, at a time when the log had reached `seen_end`.
    pub(super) fn on_stream_opened(&mut self, id: RequestId, broker: BrokerId, seen_end: Offset) {
        let seen_end = if self.filter.topic.is_some() { self.position } else { seen_end };
        self.active_stream = Some((id, broker));
        self.is_stream_accepted = false;
        self.catch_up_end_offset = seen_end;
    }

    /// Returns the active stream.
    pub(super) fn active_stream(&self) -> Option<(RequestId, BrokerId)> {
        self.active_stream
    }

    /// Records that a stream was closed. Returns whether it was the active stream.
    pub(super) fn on_stream_closed(&mut self, id: RequestId) -> bool {
        self.active_stream.take_if(|(stream, _)| *stream == id).is_some()
    }

    /// Records that a connection was lost. Returns whether the active stream was on it.
    pub(super) fn on_disconnected(&mut self, broker: BrokerId) -> bool {
        self.active_stream.take_if(|(_, at)| *at == broker).is_some()
    }

    /// Validates a delivery. Returns the batches before the first invalid one, and the error, if any.
    pub(super) fn on_delivery(
        &mut self,
        delivery: &SubscriptionBatches,
    ) -> (Vec<DeliveredBatch>, Result<(), DeliveryError>) {
        let before = self.position;
        self.catch_up_end_offset = self.catch_up_end_offset.max(delivery.end);
        let mut batches = Vec::new();
        let mut validity = Ok(());
        for stored in delivery.batches() {
            let stored = stored.map_err(|reason| DeliveryError::Unreadable(self.position, reason));
            match stored.and_then(|stored| self.accept_batch(stored, batches.is_empty())) {
                Ok(stored) => batches.push(stored),
                Err(error) => {
                    validity = Err(error);
                    break;
                }
            }
        }

        if validity.is_ok() && !self.filter.is_gapless() && delivery.next >= self.position {
            // The broker filtered out all other records before `delivery.next`.
            self.position = delivery.next;
        } else if validity.is_ok() && !batches.is_empty() && delivery.next != self.position {
            validity = Err(DeliveryError::UnexpectedOffset(delivery.next));
        }

        assert!(self.position >= before, "a position only grows");
        if self.position > before {
            self.attempts.reset_backoff();
        }
        (batches, validity)
    }

    /// Validates the next batch of a delivery, and advances the position past it.
    fn accept_batch(
        &mut self,
        protocol::StoredBatch { position, batch, .. }: protocol::StoredBatch,
        is_first: bool,
    ) -> Result<DeliveredBatch, DeliveryError> {
        let first_offset = self.filter.topic.as_ref().and(position.topic_offset()).unwrap_or(position.offset);
        let batch = decode_batch(batch).map_err(|reason| DeliveryError::Unreadable(first_offset, reason))?;
        let unexpected = DeliveryError::UnexpectedOffset(first_offset);
        if let Some(topic) = &self.filter.topic {
            let id = Some(position.topic.id).filter(|_| batch.topic() == Some(topic));
            if id.is_none_or(|id| *self.topic_id.get_or_insert(id) != id) {
                return Err(unexpected);
            }
        }

        let Some(end) = first_offset.0.checked_add(batch.record_count().into()) else {
            return Err(unexpected);
        };

        let records_to_skip = match self.position.0.checked_sub(first_offset.0) {
            Some(records_to_skip) => records_to_skip,
            None if !self.filter.is_gapless() => 0,
            None => return Err(unexpected),
        };

        // Only the first batch of a delivery may start before the subscription's position, and every batch must advance
        // the position.
        if end <= self.position.0 || (records_to_skip > 0 && !is_first) {
            return Err(unexpected);
        }

        self.position = Offset(end);
        let records_to_skip =
            u32::try_from(records_to_skip).expect("less than the batch's count, which is a u32");
        Ok(DeliveredBatch { first_offset, position, records_to_skip, batch })
    }

    /// Handles invalid data from `broker` at the current position. Returns `Ok` the first time, so that the caller
    /// resubscribes, and the failure the second time.
    pub(super) fn on_invalid_delivery(
        &mut self,
        broker: BrokerId,
        error: DeliveryError,
    ) -> Result<(), SubscriptionFailure> {
        if self.invalid_data_offset.replace(self.position) != Some(self.position) {
            return Ok(());
        }
        Err(match error {
            DeliveryError::Unreadable(offset, found) => {
                SubscriptionFailure::Unreadable { offset, broker, found }
            }
            DeliveryError::UnexpectedOffset(found) => {
                SubscriptionFailure::UnexpectedOffset { expected: self.position, broker, found }
            }
        })
    }
}

/// Parses, decompresses and validates a batch.
fn decode_batch(batch: bytes::Bytes) -> Result<Batch, Rejection> {
    let batch = Batch::parse(batch)?.decompressed()?;
    batch.check_records()?;
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::{Epoch, InvalidRequestPart, ProducerId, Sequence, batch::BatchBuilder};

    fn batch(count: usize) -> Bytes {
        let mut builder = BatchBuilder::new();
        (0..count).for_each(|at| builder.push_value(None, &[at as u8], 0).unwrap());
        builder.seal(ProducerId(1), Epoch(1), Sequence(0))
    }

    fn delivery(batches: &[(u64, usize)]) -> SubscriptionBatches {
        let end = batches.last().map_or(0, |(offset, count)| offset + *count as u64);
        let stored = |(offset, count): &(u64, usize)| {
            let offset = Offset(*offset);
            let settled = Sequence(0);
            protocol::StoredBatch { position: offset.into(), first_unacked: settled, batch: batch(*count) }
                .to_bytes()
        };
        let chunks = batches.iter().map(stored).collect();
        SubscriptionBatches { next: Offset(end), end: Offset(end), names: Vec::new(), chunks }
    }

    #[test]
    fn first_batch_is_trimmed_to_the_requested_offset() {
        let mut consumer = Subscription::new(Offset(12));
        let (batches, validity) = consumer.on_delivery(&delivery(&[(10, 5), (15, 1)]));
        assert_eq!(validity, Ok(()));
        assert_eq!(batches.iter().map(|batch| batch.records_to_skip).collect::<Vec<_>>(), [2, 0]);
        assert_eq!(consumer.position(), Offset(16));
    }

    /// Delivers the batches to a subscription at offset 10. Returns the number of accepted batches, the new position
    /// and the error.
    fn deliver(delivery: &SubscriptionBatches) -> (usize, u64, Result<(), DeliveryError>) {
        let mut consumer = Subscription::new(Offset(10));
        let (batches, validity) = consumer.on_delivery(delivery);
        (batches.len(), consumer.position().0, validity)
    }

    #[test]
    fn gap_is_rejected() {
        let unexpected = |offset| Err(DeliveryError::UnexpectedOffset(Offset(offset)));
        assert_eq!(deliver(&delivery(&[(11, 1)])), (0, 10, unexpected(11)));
        assert_eq!(
            deliver(&delivery(&[(10, 1), (12, 1)])),
            (1, 11, unexpected(12)),
            "the batches before the gap are accepted"
        );
        let ahead = SubscriptionBatches { next: Offset(13), ..delivery(&[(10, 1)]) };
        assert_eq!(deliver(&ahead), (1, 11, unexpected(13)), "the next delivery would start after a gap");
    }

    #[test]
    fn filter_allows_gaps_but_not_duplicates() {
        let filter = RecordFilter { producer: Some("p".into()), ..RecordFilter::default() };
        let mut consumer = Subscription::filtered(Offset(10), filter.clone());
        assert_eq!(consumer.resume_request(), SubscribeRequest::filtered(Offset(10), filter).into());

        let some = SubscriptionBatches { next: Offset(20), ..delivery(&[(11, 1), (14, 2)]) };
        let (batches, validity) = consumer.on_delivery(&some);
        assert_eq!((batches.len(), validity, consumer.position()), (2, Ok(()), Offset(20)));
        let none = SubscriptionBatches { next: Offset(30), ..delivery(&[]) };
        assert_eq!(consumer.on_delivery(&none), (vec![], Ok(())));
        assert_eq!(consumer.position(), Offset(30));
        assert_eq!(
            consumer.on_delivery(&delivery(&[(28, 1)])).1,
            Err(DeliveryError::UnexpectedOffset(Offset(28)))
        );
        let back = SubscriptionBatches { next: Offset(29), ..delivery(&[]) };
        assert_eq!((consumer.on_delivery(&back).1, consumer.position()), (Ok(()), Offset(30)));
    }

    #[test]
    fn duplicate_batch_is_rejected() {
        let unexpected = |offset| Err(DeliveryError::UnexpectedOffset(Offset(offset)));
        assert_eq!(deliver(&delivery(&[(8, 2)])), (0, 10, unexpected(8)));
        assert_eq!(deliver(&delivery(&[(10, 2), (11, 2)])), (1, 12, unexpected(11)));
        assert_eq!(deliver(&delivery(&[(10, 2), (10, 2)])), (1, 12, unexpected(10)));
    }

    #[test]
    fn batch_with_a_flipped_bit_is_rejected() {
        let mut delivery = delivery(&[(10, 3), (13, 3), (16, 1)]);
        let mut bytes = delivery.chunks[1].to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        delivery.chunks[1] = bytes.into();
        let (count, position, validity) = deliver(&delivery);
        assert_eq!((count, position), (1, 13), "the batches before the corrupt one are accepted");
        assert!(
            matches!(validity, Err(DeliveryError::Unreadable(Offset(13), Rejection::BadChecksum { .. }))),
            "{validity:?}"
        );
    }

    #[test]
    fn truncated_chunk_is_rejected() {
        let mut delivery = delivery(&[(10, 3), (13, 3), (16, 1)]);
        delivery.chunks[1].truncate(80);
        let malformed = Rejection::Malformed { what: InvalidRequestPart::Batch };
        assert_eq!(deliver(&delivery), (1, 13, Err(DeliveryError::Unreadable(Offset(13), malformed))));
    }

    #[test]
    fn invalid_delivery_is_retried_once_per_position() {
        let mut consumer = Subscription::new(Offset(10));
        let fail = |consumer: &mut Subscription| {
            consumer.on_invalid_delivery(BrokerId(1), DeliveryError::UnexpectedOffset(Offset(99)))
        };
        assert_eq!(fail(&mut consumer), Ok(()));
        assert_eq!(consumer.on_delivery(&delivery(&[(10, 1)])).1, Ok(()));
        assert_eq!(fail(&mut consumer), Ok(()), "the position has advanced");

        let expected = Offset(11);
        let found = Offset(99);
        let failure = SubscriptionFailure::UnexpectedOffset { expected, broker: BrokerId(1), found };
        assert_eq!(fail(&mut consumer), Err(failure));
    }

    #[test]
    fn empty_delivery_does_not_advance_the_position() {
        let mut consumer = Subscription::new(Offset(7));
        let delivery =
            SubscriptionBatches { next: Offset(7), end: Offset(7), names: Vec::new(), chunks: Vec::new() };
        assert_eq!(consumer.on_delivery(&delivery), (Vec::new(), Ok(())));
        assert_eq!(consumer.position(), Offset(7));
    }
}
