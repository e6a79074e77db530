//! Checks the deliveries that arrive on a subscription.
//!
//! If a delivery is invalid or out of order, the client library assumes that one broker is faulty, and switches to
//! another. Without this check, such a bug would go unnoticed.

use sequor_protocol::{BatchPosition, Offset, SubscribeRequest, SubscriptionBatches, TopicId, batch::Batch};

use crate::checks::invariants::InvariantViolation;

/// Checks that the deliveries of one subscription are valid and in order, and never switch to another topic.
#[derive(Debug)]
pub(super) struct DeliveryChecker {
    /// The next offset that should arrive.
    next_offset: Offset,
    /// The offset at which the broker's last delivery ended. That delivery may still be in flight.
    sent_next_offset: Offset,
    /// Whether the reader must get every offset.
    is_gapless: bool,
    /// Whether the next batch may start before `next_offset`: at the start, and after skipped records.
    may_start_earlier: bool,
    topic: Option<String>,
    /// The id of the topic, once the request or a batch has named it.
    topic_id: Option<TopicId>,
}

impl DeliveryChecker {
    pub(super) fn new(SubscribeRequest { from, filter, topic_id, .. }: &SubscribeRequest) -> Self {
        Self {
            next_offset: *from,
            sent_next_offset: *from,
            is_gapless: filter.is_gapless(),
            may_start_earlier: true,
            topic: filter.topic.clone(),
            topic_id: *topic_id,
        }
    }

    /// Returns the topic that the subscription reads.
    pub(super) fn topic(&self) -> Option<&str> {
        self.topic.as_deref()
    }

    /// Records that the broker sends a delivery. Returns how many of its records precede the reader's position.
    pub(super) fn record_sent(&mut self, delivery: &SubscriptionBatches) -> u64 {
        let from = std::mem::replace(&mut self.sent_next_offset, delivery.next);
        let first = delivery.batches().flatten().next();
        first.map_or(0, |first| from.0.saturating_sub(self.offset_of(&first.position).0))
    }

    fn offset_of(&self, position: &BatchPosition) -> Offset {
        if self.topic.is_some() { position.topic.offset } else { position.offset }
    }

    /// Checks the next delivery.
    pub(super) fn check(&mut self, delivery: &SubscriptionBatches) -> Result<(), InvariantViolation> {
        for stored in delivery.batches() {
            let invalid = |error| {
                InvariantViolation(format!("the delivery at offset {} is invalid: {error}", self.next_offset))
            };
            let stored = stored.map_err(invalid)?;
            let batch = Batch::parse(stored.batch).map_err(invalid)?;

            let found = stored.position.topic.id;
            if let Some(name) = &self.topic
                && *self.topic_id.get_or_insert(found) != found
            {
                let expected = self.topic_id;
                return Err(InvariantViolation(format!(
                    "a reader of topic {name} with the id {expected:?} got a batch with the id {found:?}"
                )));
            }

            let offset = self.offset_of(&stored.position);
            let after = offset.plus(batch.record_count().into());
            let follows = offset == self.next_offset
                || !self.is_gapless && offset > self.next_offset
                || self.may_start_earlier && (offset..after).contains(&self.next_offset);
            if !follows {
                return Err(InvariantViolation(format!(
                    "offset {} was delivered, but {} was expected",
                    offset, self.next_offset
                )));
            }
            self.next_offset = after;
            self.may_start_earlier = false;
        }

        if !self.is_gapless && delivery.next > self.next_offset {
            self.next_offset = delivery.next;
            self.may_start_earlier = true;
        }
        if delivery.next != self.next_offset {
            return Err(InvariantViolation(format!(
                "a delivery ends at offset {}, but reports {}",
                self.next_offset, delivery.next
            )));
        }
        Ok(())
    }
}

/// Checks that a delivery ends at or before `committed_end`, up to which its broker knows the log to be committed.
pub(super) fn check_committed(
    delivery: &SubscriptionBatches,
    committed_end: Offset,
) -> Result<(), InvariantViolation> {
    if delivery.next > committed_end {
        return Err(InvariantViolation(format!(
            "a delivery ends at offset {}, but the committed log of its broker ends at {committed_end}",
            delivery.next
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sequor_protocol::{Epoch, ProducerId, RecordFilter, Sequence, StoredBatch, batch::BatchBuilder};

    use super::*;

    fn batch(count: u8) -> Bytes {
        let mut builder = BatchBuilder::new();
        (0..count).for_each(|at| builder.push_value(None, &[at], 0).unwrap());
        builder.seal(ProducerId(1), Epoch(1), Sequence(0))
    }

    fn delivery(offset: u64, batch: &Bytes) -> SubscriptionBatches {
        let stored =
            StoredBatch { position: Offset(offset).into(), first_unacked: Sequence(0), batch: batch.clone() };
        let count = Batch::parse(batch.clone()).map_or(0, |batch| batch.record_count());
        let next = Offset(offset + u64::from(count));
        SubscriptionBatches { next, end: next, names: Vec::new(), chunks: vec![stored.to_bytes()] }
    }

    /// Returns whether a checker that starts at `from` accepts these batches, each in its own delivery.
    fn checker_accepts(from: u64, batches: &[(u64, Bytes)]) -> bool {
        let mut checker =
            DeliveryChecker::new(&SubscribeRequest::filtered(Offset(from), RecordFilter::default()));
        batches.iter().all(|(offset, batch)| checker.check(&delivery(*offset, batch)).is_ok())
    }

    #[test]
    fn detects_gaps_and_duplicates() {
        assert!(checker_accepts(0, &[(0, batch(3)), (3, batch(1))]));
        assert!(checker_accepts(2, &[(0, batch(3)), (3, batch(1))]), "the first batch may start earlier");
        assert!(!checker_accepts(0, &[(0, batch(3)), (4, batch(1))]), "a gap");
        assert!(!checker_accepts(0, &[(0, batch(3)), (2, batch(2))]), "a duplicate");
        assert!(!checker_accepts(3, &[(0, batch(3))]), "the whole batch is before the requested offset");
    }

    #[test]
    fn detects_uncommitted_records() {
        assert!(check_committed(&delivery(0, &batch(3)), Offset(3)).is_ok());
        assert!(check_committed(&delivery(0, &batch(3)), Offset(2)).is_err());
    }

    #[test]
    fn detects_wrong_next_offset() {
        let mut checker =
            DeliveryChecker::new(&SubscribeRequest::filtered(Offset(0), RecordFilter::default()));
        let delivery = SubscriptionBatches { next: Offset(4), ..delivery(0, &batch(3)) };
        assert!(checker.check(&delivery).is_err());
    }

    #[test]
    fn detects_checksum_mismatch() {
        let mut bytes = batch(3).to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        assert!(!checker_accepts(0, &[(0, bytes.into())]));
    }
}
