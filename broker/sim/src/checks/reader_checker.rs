//! Compares what readers get with the reference model (`topic_model.rs`): a record is readable until the retention of
//! its own topic, a trim or a deletion removes it.
//!
//! | when | what must hold |
//! |---|---|
//! | a broker sends a delivery | No entry that the broker has applied has removed one of its records |
//! | a reader gets records | They are the next ones of its selection, apart from removed ones that it agreed to skip |
//! | a reader fails | A removal that it does not skip has taken an unread record of one of its topics |
//! | | In the window, that topic has also removed an unread batch that matches the reader's producer or key |
//!
//! The checker follows a reader above the client library, so the same holds across reconnects.

use std::ops::Range;

use sequor_broker::core::BrokerCore;
use sequor_client::core::{DeliveredBatch, SubscriptionFailure};
use sequor_protocol::{Offset, RecordFilter, Rejection, RemovalId, SubscriptionBatches, TopicError, TopicId};
use sequor_wal::Index;

use super::{
    invariants::{InvariantViolation, violation_error},
    model_topic::ModelBatch,
    topic_checker::TopicChecker,
};
use crate::coverage::StateCoverageCounters;

/// The records that a reader wants.
#[derive(Clone, Debug)]
pub(crate) enum Selection {
    /// The whole log.
    Log,
    /// A topic, with its id once the reader has got a record.
    Topic(&'static str, Option<TopicId>),
    /// All topics with a prefix.
    Prefix(&'static str),
    /// The records of the producer with this name.
    Producer(String),
    /// The records whose key has this prefix.
    Keys(&'static str),
}

impl Selection {
    fn includes_topic_of(&self, batch: &ModelBatch) -> bool {
        match self {
            Self::Topic(name, _) => batch.topic_name() == *name,
            Self::Prefix(prefix) => batch
                .batch
                .topic()
                .is_some_and(|name| name.starts_with(prefix) || prefix.strip_suffix('#') == Some(name)),
            Self::Log | Self::Producer(_) | Self::Keys(_) => true,
        }
    }

    /// Returns the offsets of a batch as a reader of this selection counts them.
    fn offsets_of(&self, batch: &ModelBatch) -> Range<Offset> {
        if matches!(self, Self::Topic(..)) { batch.topic_offsets() } else { batch.log_offsets() }
    }
}

/// The removals that a reader of several topics skips.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SkippedRemovals {
    /// The last entry with such a removal.
    last_index: Index,
    /// What the reader tells the brokers.
    last_id: RemovalId,
}

impl SkippedRemovals {
    pub(crate) const NONE: Self = Self { last_index: 0, last_id: RemovalId::NONE };
    pub(crate) const ALL: Self = Self { last_index: Index::MAX, last_id: RemovalId::ALL };
}

/// A subscription of a simulated client.
#[derive(Debug)]
pub(crate) struct CheckedReader {
    pub(crate) selection: Selection,
    pub(crate) skipped: SkippedRemovals,
    pub(crate) next_offset: Offset,
}

impl CheckedReader {
    /// Returns a reader of the whole log that skips nothing.
    pub(crate) fn of_log(from: Offset) -> Self {
        Self { selection: Selection::Log, skipped: SkippedRemovals::NONE, next_offset: from }
    }

    pub(crate) fn filter(&self) -> RecordFilter {
        let all = RecordFilter::default();
        let filter = match &self.selection {
            Selection::Log => all,
            Selection::Topic(name, _) => RecordFilter::stored_topic(name),
            Selection::Prefix(prefix) => RecordFilter::topic(format!("{prefix}*")),
            Selection::Keys(prefix) => RecordFilter { keys: Some((*prefix).into()), ..all },
            Selection::Producer(name) => RecordFilter { producer: Some(name.clone()), ..all },
        };
        filter.skipping_removals_up_to(self.skipped.last_id)
    }
}

impl TopicChecker {
    /// Returns what a reader skips that starts now. This stands in for its request for the bounds of the log.
    pub(crate) fn removals_so_far(&self) -> SkippedRemovals {
        SkippedRemovals { last_index: self.last_compared_index, last_id: self.last_removal }
    }

    /// Checks a delivery at the time when a broker sends it. The reader drops its first `dropped_records` records.
    pub(crate) fn check_delivery(
        &self,
        core: &BrokerCore,
        delivery: &SubscriptionBatches,
        mut dropped_records: u64,
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        for stored in delivery.batches().flatten() {
            let offset = stored.position.offset.plus(std::mem::take(&mut dropped_records));
            let Some(batch) = self.model.batches_from(offset).first() else { break };
            if self.model.removal_index(batch, offset).is_some_and(|index| index <= core.applied_index()) {
                let name = batch.topic_name();
                return violation_error(format!(
                    "log offset {offset} is delivered after topic {name:?} has removed it"
                ));
            }

            if batch.append_entry_index < core.log().first_index() {
                coverage.record(if core.is_leader() {
                    "leader delivered relocated records"
                } else {
                    "follower delivered relocated records"
                });
            }
        }
        Ok(())
    }

    /// Checks that `batches` are all records of a reader from its position up to `next`, and advances the reader.
    pub(crate) fn check_read_and_advance(
        &mut self,
        reader: &mut CheckedReader,
        batches: &[DeliveredBatch],
        next: Offset,
    ) -> Result<(), InvariantViolation> {
        if let (Selection::Topic(_, id @ None), Some(first)) = (&mut reader.selection, batches.first()) {
            *id = Some(first.position.topic.id);
        }

        let wrong =
            |what: &str, offset: Offset| violation_error(format!("{reader:?} {what} at offset {offset}"));
        let mut coverage = StateCoverageCounters::default();
        let mut delivered = batches.iter().peekable();
        for (unread, batch) in self.unread_batches(reader).take_while(|(unread, _)| unread.start < next) {
            let found = delivered.next_if(|found| batch.log_offsets().contains(&found.position.offset));
            let start =
                found.map_or(unread.end.min(next), |it| it.first_offset.plus(it.records_to_skip.into()));
            if let Some(skipped) = self.last_selected(reader, batch, unread.start..start) {
                if !self.may_skip(reader, batch, skipped) {
                    return wrong("has silently skipped the record", skipped);
                }
                coverage.record("reader skipped removed records");
            }

            let Some(found) = found else { continue };
            if start < unread.start
                || next < unread.end
                || !self.is_selected(reader, batch)
                || !self.model.with_copies(batch).has_copy(found.position, &found.batch)
            {
                return wrong("got a wrong batch", start);
            }
            self.record_read_coverage(&reader.selection, batch, &mut coverage);
        }

        if let Some(surplus) = delivered.next() {
            return wrong("got a surplus batch", surplus.first_offset);
        }
        if next < reader.next_offset {
            return wrong("continues", next);
        }
        self.model.staging.coverage.merge(&coverage);
        reader.next_offset = next;
        Ok(())
    }

    fn record_read_coverage(
        &self,
        selection: &Selection,
        batch: &ModelBatch,
        coverage: &mut StateCoverageCounters,
    ) {
        let (placed, relocated) = match selection {
            Selection::Log => ("placed records read from the log", "relocated records read from the log"),
            Selection::Topic(..) => ("placed records read by topic", "relocated records read by topic"),
            Selection::Prefix(_) => ("placed records read by prefix", "relocated records read by prefix"),
            Selection::Producer(_) => {
                ("placed records read by producer", "relocated records read by producer")
            }
            Selection::Keys(_) => ("placed records read by key", "relocated records read by key"),
        };
        if batch.run_bytes.is_some() {
            coverage.record(placed);
        }
        if self.model.with_copies(batch).newest_copy_entry_index > batch.append_entry_index {
            coverage.record(relocated);
        }
    }

    /// Checks why a subscription has ended, and changes the reader so that it can subscribe again.
    pub(crate) fn check_failure_and_resume(
        &mut self,
        reader: &mut CheckedReader,
        reason: &SubscriptionFailure,
    ) -> Result<(), InvariantViolation> {
        let rejection =
            if let SubscriptionFailure::Rejected(rejection) = reason { Some(rejection) } else { None };
        let topic = if let Selection::Topic(name, _) = reader.selection { Some(name) } else { None };
        match (topic, rejection) {
            (Some(_), Some(Rejection::OffsetOutOfRange { first, end, .. }))
                if !(*first..=*end).contains(&reader.next_offset) =>
            {
                reader.next_offset = *first;
            }
            (Some(_), Some(Rejection::Topic { reason: TopicError::Deleted | TopicError::NotFound, .. }))
                if self.is_topic_deleted(reader) != Some(false) =>
            {
                reader.next_offset = Offset(0);
            }
            (
                None,
                Some(
                    Rejection::OffsetOutOfRange { .. } | Rejection::Topic { reason: TopicError::Trimmed, .. },
                ),
            ) if self.may_have_lost_records(reader) => {
                self.model.staging.coverage.record(if reader.skipped.last_index == 0 {
                    "strict reader failed for a removal"
                } else {
                    "reader failed for a removal after its start"
                });
                reader.skipped = self.removals_so_far();
            }
            _ => {
                return violation_error(format!(
                    "the subscription of {reader:?} ended without a loss: {reason}"
                ));
            }
        }
        if let Selection::Topic(_, id) = &mut reader.selection {
            *id = None;
        }
        Ok(())
    }

    /// Returns whether a reader of several topics may fail. Before the window, no broker knows the producers and keys
    /// of removed records. A topic removes its oldest records, so its newest removal is unread if any is.
    fn may_have_lost_records(&self, reader: &CheckedReader) -> bool {
        let is_before_window = reader.next_offset < self.model.window_offset;
        self.unread_batches(reader).any(|(unread, batch)| {
            self.model.removal_index(batch, unread.start).is_some()
                && self.model.last_removal_index_by_name[batch.topic_name()] > reader.skipped.last_index
                && (is_before_window || self.is_selected(reader, batch))
        })
    }

    /// Returns whether a reader waits neither for a record nor for an error.
    pub(crate) fn is_caught_up(&self, reader: &CheckedReader) -> bool {
        self.is_topic_deleted(reader) != Some(true)
            && self.unread_batches(reader).all(|(unread, batch)| {
                self.last_selected(reader, batch, unread)
                    .is_none_or(|last| self.may_skip(reader, batch, last))
            })
    }

    /// Returns whether the topic that a reader has read from was deleted, or `None` if it has not read from any.
    fn is_topic_deleted(&self, reader: &CheckedReader) -> Option<bool> {
        let Selection::Topic(name, Some(id)) = reader.selection else { return None };
        Some(self.model.topic_id_by_name.get(name) != Some(&id))
    }

    /// Returns whether a reader may miss the records of a batch up to the one at `offset`.
    fn may_skip(&self, reader: &CheckedReader, batch: &ModelBatch, offset: Offset) -> bool {
        !matches!(reader.selection, Selection::Topic(..))
            && self.model.removal_index(batch, offset).is_some_and(|index| index <= reader.skipped.last_index)
    }

    fn is_selected(&self, reader: &CheckedReader, batch: &ModelBatch) -> bool {
        self.last_selected(reader, batch, reader.selection.offsets_of(batch)).is_some()
    }

    /// Returns the last of these offsets of a batch whose record has the producer or key that a reader wants.
    fn last_selected(
        &self,
        reader: &CheckedReader,
        batch: &ModelBatch,
        offsets: Range<Offset>,
    ) -> Option<Offset> {
        match &reader.selection {
            _ if offsets.is_empty() => None,
            Selection::Producer(name) if !self.model.is_written_by(batch, name) => None,
            Selection::Keys(prefix) => {
                let plain = batch.batch.decompressed().expect("the leader has validated the batch");
                let records =
                    (batch.position.offset.0..).map(Offset).zip(plain.records().into_borrowed().flatten());
                let matches =
                    records.filter(|(_, it)| it.key.is_some_and(|key| key.starts_with(prefix.as_bytes())));
                matches.map(|(offset, _)| offset).filter(|offset| offsets.contains(offset)).max()
            }
            _ => Some(Offset(offsets.end.0 - 1)),
        }
    }

    /// Iterates over the batches of a reader's topics from its position on, each with its unread offsets.
    fn unread_batches<'a>(
        &'a self,
        reader: &'a CheckedReader,
    ) -> impl Iterator<Item = (Range<Offset>, &'a ModelBatch)> {
        let batches = match reader.selection {
            Selection::Topic(name, id) => {
                let topic = id.map_or(self.model.topic(name), |id| self.model.topic_with_id(id));
                topic.map(|topic| topic.batches_from(reader.next_offset)).unwrap_or_default()
            }
            _ => self.model.batches_from(reader.next_offset),
        };
        batches.iter().filter(|batch| reader.selection.includes_topic_of(batch)).map(|batch| {
            let offsets = reader.selection.offsets_of(batch);
            (offsets.start.max(reader.next_offset)..offsets.end, batch)
        })
    }
}
