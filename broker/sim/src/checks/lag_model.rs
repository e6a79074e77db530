//! A reference model of the lag of consumer groups: it lists the offsets of all records that match each filter.
//!
//! A lag that the brokers report as exact must equal the number of those offsets from the group's position on. Any
//! other lag must be at least that number. `first_unprocessed` must not pass any of them.

use std::num::NonZeroU32;

use sequor_protocol::{BatchPosition, HashPartition, Offset, RecordFilter, batch::Batch, stored::kinds};
use sequor_state::state_machine::StateMachine;

use crate::coverage::StateCoverageCounters;

/// Returns the names and filters of the simulated groups. The brokers count the staged records of each differently.
pub(crate) fn group_filters() -> [(&'static str, RecordFilter); 5] {
    let all = RecordFilter::default;
    let partition = NonZeroU32::new(3).map(|of| HashPartition { number: 1, of });
    [
        ("all", all()),
        ("keys", RecordFilter { keys: Some("k".into()), ..all() }),
        ("producers", RecordFilter { producer: Some("staging-*".into()), ..all() }),
        ("topic", RecordFilter::stored_topic("log")),
        ("partitioned/1", RecordFilter { partition, ..RecordFilter::stored_topic("log") }),
    ]
}

/// The ascending offsets of the records that match each of [`group_filters`].
#[derive(Debug)]
pub(crate) struct LagModel(Vec<(RecordFilter, Vec<Offset>)>);

impl Default for LagModel {
    fn default() -> Self {
        Self(group_filters().map(|(_, filter)| (filter, Vec::new())).into())
    }
}

impl LagModel {
    pub(super) fn append(
        &mut self,
        producer: &str,
        batch: &Batch,
        position: &BatchPosition,
    ) -> Result<(), String> {
        let batch = batch.decompressed().map_err(|error| error.to_string())?;
        for (at, record) in (0..).zip(batch.records().into_borrowed().flatten()) {
            for (filter, offsets) in &mut self.0 {
                let first = match filter.topic.as_deref() {
                    None => Some(position.offset),
                    topic => position.topic_offset().filter(|_| topic == batch.topic()),
                };
                let offset = first.map(|first| first.plus(at));
                offsets.extend(offset.filter(|offset| filter.matches(producer, record.key, *offset)));
            }
        }
        Ok(())
    }

    pub(super) fn delete_topic(&mut self, name: &str) {
        let of_topic = self.0.iter_mut().filter(|(filter, _)| filter.topic.as_deref() == Some(name));
        of_topic.for_each(|(_, offsets)| offsets.clear());
    }

    /// Returns the offsets from `from` on that match a filter. There are none for an unknown filter.
    pub(crate) fn matches_from(&self, filter: &RecordFilter, from: Offset) -> &[Offset] {
        let offsets =
            self.0.iter().find(|(known, _)| known == filter).map_or(&[][..], |(_, offsets)| offsets);
        &offsets[offsets.partition_point(|offset| *offset < from)..]
    }

    /// Compares the model with the state after the same entry.
    pub(super) fn check_state(
        &self,
        state: &StateMachine,
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), String> {
        let lags = state.group_lags(&kinds::GROUP_OFFSET.all_keys(), 0).collect::<Vec<_>>();
        for lag in lags.iter().filter(|lag| self.0.iter().any(|(filter, _)| *filter == lag.group.filter)) {
            let unprocessed = self.matches_from(&lag.group.filter, lag.group.position);
            let count = unprocessed.len() as u64;
            let is_right = if lag.is_exact { lag.records == count } else { lag.records >= count };
            if !is_right || unprocessed.first().is_some_and(|first| *first < lag.first_unprocessed) {
                return Err(format!(
                    "a group has {count} unprocessed records, but the brokers report {lag:?}"
                ));
            }
            coverage.record(if lag.is_exact { "exact lag checked" } else { "estimated lag checked" });
        }
        Ok(())
    }
}
