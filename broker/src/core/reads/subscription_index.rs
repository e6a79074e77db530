//! An index from records to the idle subscriptions that are interested in them.
//!
//! The broker matches each new batch against all filters at once, so a subscription whose filter matches nothing costs
//! nothing per append.

use std::collections::{BTreeMap, BTreeSet};

use sequor_protocol::{FilterSet, Offset};
use sequor_state::{
    cpu_cost,
    entry_effects::{AppendOp, LoggedOp, Placement},
    state_machine::StateMachine,
};

use super::{Subscription, watch_index::ReaderId};

/// Finds the idle subscriptions that need a delivery after an append.
///
/// Invariant: each subscription is in one of `unfiltered`, `by_topic` and `filtered`, and does not change while it is
/// there.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SubscriptionIndex {
    unfiltered: BTreeSet<ReaderId>,
    /// The subscriptions that each batch of their topic wakes: those that match all records, or wait for an offset.
    by_topic: BTreeMap<String, BTreeSet<ReaderId>>,
    filtered: FilterSet<ReaderId>,
    /// The filtered subscriptions to the log that wait for an offset.
    by_awaited_offset: BTreeSet<(Offset, ReaderId)>,
}

impl SubscriptionIndex {
    pub(super) fn add(&mut self, id: ReaderId, subscription: &Subscription) {
        if let Some(topic) = wakeup_topic(subscription) {
            self.by_topic.entry(topic.to_owned()).or_default().insert(id);
        } else if subscription.filter().matches_all() {
            self.unfiltered.insert(id);
        } else {
            self.filtered.insert(id, subscription.filter());
            self.by_awaited_offset.extend(subscription.pending_progress_offset().map(|offset| (offset, id)));
        }
    }

    pub(super) fn remove(&mut self, id: ReaderId, subscription: &Subscription) {
        if let Some(topic) = wakeup_topic(subscription) {
            if self.by_topic.get_mut(topic).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                self.by_topic.remove(topic);
            }
        } else if !self.unfiltered.remove(&id) {
            self.filtered.remove(id, subscription.filter());
        }
        if let Some(offset) = subscription.pending_progress_offset() {
            self.by_awaited_offset.remove(&(offset, id));
        }
    }

    /// Returns the subscriptions that a batch has a record for. `state` has the name of its producer.
    pub(super) fn affected_readers(
        &self,
        written: &LoggedOp<AppendOp>,
        state: &StateMachine,
    ) -> Vec<ReaderId> {
        let batch = &written.op.batch;
        let mut affected = self.readers_of_all_records(batch.topic());
        if !self.filtered.is_empty() {
            cpu_cost::charge_units(batch.record_count().into());
            let producer = state.producers().filter_name(batch.producer());
            affected.extend(self.filtered.matching_filters(&producer, batch, &written.leader_assignment));
        }
        affected
    }

    /// Returns the subscriptions that a placement may have a record for. Only its batches would tell their keys.
    pub(super) fn readers_of_placement(&self, placement: &Placement, state: &StateMachine) -> Vec<ReaderId> {
        let topic = placement.topic_name(state);
        let mut affected = self.readers_of_all_records(topic);
        if !self.filtered.is_empty() {
            let producer = state.producers().filter_name(placement.producer());
            affected.extend(self.filtered.filters_for_source(&producer, topic));
        }
        affected
    }

    fn readers_of_all_records(&self, topic: Option<&str>) -> Vec<ReaderId> {
        let of_topic = topic.and_then(|topic| self.by_topic.get(topic)).into_iter().flatten();
        self.unfiltered.iter().chain(of_topic).copied().collect()
    }

    /// Returns the subscriptions that wait for an offset up to `end`.
    pub(super) fn readers_awaiting_offset(&self, end: Offset) -> Vec<ReaderId> {
        self.by_awaited_offset.iter().take_while(|(offset, _)| *offset <= end).map(|(_, id)| *id).collect()
    }
}

/// Returns the subscription's topic, if each of its batches must wake the subscription.
fn wakeup_topic(subscription: &Subscription) -> Option<&str> {
    let filter = subscription.filter();
    filter
        .topic
        .as_deref()
        .filter(|_| filter.matches_all() || subscription.pending_progress_offset().is_some())
}
