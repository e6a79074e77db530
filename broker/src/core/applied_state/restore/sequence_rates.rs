//! Measures how fast the id sequences have advanced, so that an operator can estimate how many ids to skip.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::stored::{Counter, StoredValue as _, kinds};
use sequor_state::{
    entry_effects::{Commit, EntryEffect, EntryEffectIter},
    keys::kv::KeyWrite,
    state_machine::StateMachine,
};

const HOUR_MS: u64 = 3_600_000;

/// How far one sequence has advanced: by allocations, prefetched blocks, start values and skips.
#[derive(Clone, Copy, Debug, Default)]
pub struct SequenceRate {
    /// Number of ids in the whole log.
    pub total_ids: u64,
    /// Number of ids in the busiest hour. The hours are counted from the first entry.
    pub peak_hour_ids: u64,
    next_id: u64,
    hour: u64,
    hour_ids: u64,
}

/// The rates of the sequences in the log that a restore has read.
#[derive(Clone, Debug, Default)]
pub struct SequenceRates {
    /// The log time between the first and the last entry, in milliseconds.
    pub period_ms: u64,
    start_ms: Option<u64>,
    by_counter: BTreeMap<Bytes, SequenceRate>,
}

impl SequenceRates {
    /// Returns the name and the rate of each sequence that has advanced.
    pub fn advanced(&self) -> impl Iterator<Item = (&str, SequenceRate)> {
        let advanced = self.by_counter.iter().filter(|(_, rate)| rate.total_ids > 0);
        advanced.filter_map(|(key, rate)| Some((kinds::ID_COUNTER.parse(key)?.0, *rate)))
    }

    /// Counts the next entry. `state` is the one before that entry, or a later one.
    pub(super) fn observe(&mut self, effects: EntryEffectIter, state: &StateMachine) {
        let now_ms = effects.header.log_time_ms;
        self.period_ms = now_ms.saturating_sub(*self.start_ms.get_or_insert(now_ms));
        for effect in effects.map_while(Result::ok) {
            if let EntryEffect::Commit(commit) = effect {
                self.count_commit(&commit.op, state);
            }
        }
    }

    fn count_commit(&mut self, commit: &Commit, state: &StateMachine) {
        let mut unread = &commit.concatenated_values[..];
        for write in &commit.key_writes {
            let value = unread.split_off(..write.value_bytes()).unwrap_or_default();
            if let KeyWrite::Put { key, version, .. } = write
                && kinds::ID_COUNTER.contains(key)
                && let Ok(Counter(next_id)) = Counter::from_bytes(value)
            {
                let rate = self.by_counter.entry(key.clone()).or_insert_with(|| {
                    let known = state.inline_value(key).map_or(next_id, |Counter(known)| known);
                    SequenceRate { next_id: if *version == 1 { 1 } else { known }, ..SequenceRate::default() }
                });
                rate.advance(next_id, self.period_ms / HOUR_MS);
            }
        }
    }
}

impl SequenceRate {
    fn advance(&mut self, next_id: u64, hour: u64) {
        let count = next_id.saturating_sub(self.next_id);
        self.hour_ids = if hour == self.hour { self.hour_ids.saturating_add(count) } else { count };
        self.peak_hour_ids = self.peak_hour_ids.max(self.hour_ids);
        self.total_ids = self.total_ids.saturating_add(count);
        self.next_id = next_id;
        self.hour = hour;
    }
}
