//! An index from records to the idle subscriptions that are interested in them.
//!
//! The broker matches each new batch against all filters at once, so a subscription whose filter matches nothing costs
//! nothing per append.

use std::collections::BTreeSet;

use sequor_protocol::{FilterSet, Offset};
use sequor_state::{
    cpu_cost,
    entry_effects::{AppendOp, LoggedOp},
    state_machine::StateMachine,
};

use super::{Subscription, watch_index::ReaderId};

/// Finds the idle subscriptions that need a delivery after an append.
///
/// Invariant: each subscription is in either `unfiltered` or `filtered`, and does not change while it is there.
#[derive(Debug, Default)]
pub(super) struct SubscriptionIndex {
    unfiltered: BTreeSet<ReaderId>,
    filtered: FilterSet<ReaderId>,
    /// The filtered subscriptions that wait for an offset.
    by_awaited_offset: BTreeSet<(Offset, ReaderId)>,
}

impl SubscriptionIndex {
    pub(super) fn add(&mut self, id: ReaderId, subscription: &Subscription) {
        if subscription.filter().matches_all() {
            self.unfiltered.insert(id);
        } else {
            self.filtered.insert(id, subscription.filter());
            self.by_awaited_offset.extend(subscription.awaited_offset().map(|offset| (offset, id)));
        }
    }

    pub(super) fn remove(&mut self, id: ReaderId, subscription: &Subscription) {
        if !self.unfiltered.remove(&id) {
            self.filtered.remove(id, subscription.filter());
        }
        if let Some(offset) = subscription.awaited_offset() {
            self.by_awaited_offset.remove(&(offset, id));
        }
    }

    /// Returns the subscriptions that a batch has a record for. `state` has the name of its producer.
    pub(super) fn affected(&self, written: &LoggedOp<AppendOp>, state: &StateMachine) -> Vec<ReaderId> {
        let mut affected: Vec<_> = self.unfiltered.iter().copied().collect();
        if !self.filtered.is_empty() {
            let (batch, first) = (&written.op.batch, written.assignment.offset);
            cpu_cost::spend(batch.count().into());
            affected.extend(match state.producers().name(batch.producer()) {
                Some(name) => self.filtered.matching_filters(name, batch, first),
                None => self.filtered.matching_filters(&format!("#{}", batch.producer()), batch, first),
            });
        }
        affected
    }

    /// Returns the subscriptions that wait for an offset up to `end`.
    pub(super) fn awaiting(&self, end: Offset) -> Vec<ReaderId> {
        self.by_awaited_offset.iter().take_while(|(offset, _)| *offset <= end).map(|(_, id)| *id).collect()
    }
}
