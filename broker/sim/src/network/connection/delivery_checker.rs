//! Checks the deliveries that arrive on a subscription.
//!
//! If a delivery is invalid or out of order, the client library assumes that one broker is faulty, and switches to
//! another. Without this check, such a bug would go unnoticed.

use sequor_protocol::{Offset, SubscribeRequest, SubscriptionBatches, TopicId, batch::Batch};

use crate::checks::invariants::InvariantViolation;

/// Checks that the deliveries of one subscription are valid and contiguous, and never switch to another topic.
#[derive(Debug)]
pub(super) struct DeliveryChecker {
    /// The next offset that should arrive.
    next_offset: Offset,
    /// Nothing has arrived yet. The first batch may start before the requested offset.
    is_first_delivery: bool,
    topic: Option<String>,
    /// The id of the topic, once the request or a batch has named it.
    topic_id: Option<TopicId>,
}

impl DeliveryChecker {
    pub(super) fn new(SubscribeRequest { from, filter, topic_id, .. }: &SubscribeRequest) -> Self {
        Self { next_offset: *from, is_first_delivery: true, topic: filter.topic.clone(), topic_id: *topic_id }
    }

    /// Returns the topic that the subscription reads.
    pub(super) fn topic(&self) -> Option<&str> {
        self.topic.as_deref()
    }

    /// Checks the next delivery.
    pub(super) fn check(&mut self, delivery: &SubscriptionBatches) -> Result<(), InvariantViolation> {
        for stored in delivery.batches() {
            let invalid = |error| {
                InvariantViolation(format!("the delivery at offset {} is invalid: {error}", self.next_offset))
            };
            let stored = stored.map_err(invalid)?;
            let batch = Batch::parse(stored.batch).map_err(invalid)?;

            let offset = match (&self.topic, stored.position.topic) {
                (None, _) => stored.position.offset,
                (Some(_), Some(topic)) if *self.topic_id.get_or_insert(topic.id) == topic.id => topic.offset,
                (Some(name), found) => {
                    let expected = self.topic_id;
                    let found = found.map(|topic| topic.id);
                    return Err(InvariantViolation(format!(
                        "a reader of topic {name} with the id {expected:?} got a batch with the id {found:?}"
                    )));
                }
            };

            let after = offset.plus(batch.record_count().into());
            let follows = offset == self.next_offset
                || (self.is_first_delivery && offset < self.next_offset && self.next_offset < after);
            if !follows {
                return Err(InvariantViolation(format!(
                    "offset {} was delivered, but {} was expected",
                    offset, self.next_offset
                )));
            }
            self.next_offset = after;
            self.is_first_delivery = false;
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
