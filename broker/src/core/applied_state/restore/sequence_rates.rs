//! Measures how fast the id sequences have advanced, so that an operator can estimate how many ids to skip.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::stored::{Counter, StoredValue as _, kinds};
use sequor_state::{
    entry_effects::{Commit, EntryEffect},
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
    /// The next id at the checkpoint, for each counter that the log has not written yet.
    unwritten_counters: BTreeMap<Bytes, u64>,
    by_counter: BTreeMap<Bytes, SequenceRate>,
}

impl SequenceRates {
    /// Starts with the state before the first entry, or a later one.
    pub(super) fn new(checkpoint: &StateMachine) -> Self {
        let keys = checkpoint.keys_of_kind(kinds::ID_COUNTER);
        let counters = keys.filter_map(|key| checkpoint.inline_value(&key).map(|Counter(next)| (key, next)));
        Self { unwritten_counters: counters.collect(), ..Self::default() }
    }

    /// Returns the name and the rate of each sequence that has advanced.
    pub fn advanced(&self) -> impl Iterator<Item = (&str, SequenceRate)> {
        let advanced = self.by_counter.iter().filter(|(_, rate)| rate.total_ids > 0);
        advanced.filter_map(|(key, rate)| Some((kinds::ID_COUNTER.parse(key)?.0, *rate)))
    }

    /// Counts the next effect, whose entry has this log time.
    pub(super) fn observe(&mut self, effect: &EntryEffect, log_time_ms: u64) {
        self.period_ms = log_time_ms.saturating_sub(*self.start_ms.get_or_insert(log_time_ms));
        if let EntryEffect::Commit(commit) = effect {
            self.count_commit(&commit.op);
        }
    }

    fn count_commit(&mut self, commit: &Commit) {
        let mut unread = &commit.concatenated_values[..];
        for write in &commit.key_writes {
            let value = unread.split_off(..write.value_bytes()).unwrap_or_default();
            if let KeyWrite::Put { key, version, .. } = write
                && kinds::ID_COUNTER.contains(key)
                && let Ok(Counter(next_id)) = Counter::from_bytes(value)
            {
                let rate = self.by_counter.entry(key.clone()).or_insert_with(|| {
                    let known = self.unwritten_counters.remove(key).unwrap_or(next_id);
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
