//! The batches that clients sent for one producer, and their outcomes.
//!
//! A client may split the same records into different batches when it retries them. To compare the contents anyway, the
//! checker keeps *boundaries*: the sequence numbers at which a batch started or ended. For each boundary it keeps the
//! prefix sum of the digests of all records before it. The digest of a batch is the difference of the sums at its two
//! boundaries, however the attempts were split. Each batch boundary in a broker's log is also the boundary of some
//! attempt. An attempt that starts at an unknown boundary starts a new series of sums, which cannot be compared with
//! the others.

use std::collections::BTreeMap;

use super::{OffsetRange, RecordDigest};

/// The outcome of one append attempt in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AppendAttemptOutcome {
    /// The outcome is unknown, or not known yet.
    Unknown,
    /// The batch is written, at these offsets.
    Written(Vec<OffsetRange>),
    /// The batch is written, at unknown offsets.
    AlreadyWritten,
    /// The batch is not written with its epoch, and never will be.
    Rejected,
}

/// One append attempt: a batch that a client sent, and its outcome.
#[derive(Clone, Debug)]
pub(super) struct AppendAttempt {
    pub(super) epoch: u64,
    pub(super) first_sequence: u64,
    pub(super) record_count: u32,
    pub(super) outcome: AppendAttemptOutcome,
    /// The lowest offset that real-time order allows for this batch: the highest end offset that any client knew when
    /// the batch was first sent. 0 for a retry.
    pub(super) min_allowed_offset: u64,
}

impl AppendAttempt {
    pub(super) fn end_sequence(&self) -> u64 {
        self.first_sequence.saturating_add(self.record_count.into())
    }
}

/// The sum of the digests of all records before a sequence number. Two sums are comparable if `series_id` is the same.
#[derive(Clone, Copy, Debug)]
struct DigestPrefixSum {
    series_id: u32,
    sum: RecordDigest,
}

/// The result of comparing a batch with the content that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContentMatch {
    Same,
    Changed,
    /// The content cannot be compared, because no append attempt started or ended where this batch does.
    Incomparable,
}

/// All append attempts of one producer.
#[derive(Debug, Default)]
pub(super) struct ProducerAttempts {
    pub(super) name: String,
    attempts: Vec<AppendAttempt>,
    digest_prefix_sums: BTreeMap<u64, DigestPrefixSum>,
    digest_series_count: u32,
    /// One past the highest sequence number that a client has sent.
    sent_end_sequence: u64,
    /// One past the highest sequence number that a client knows is used (written or aborted).
    used_end_sequence: u64,
}

impl ProducerAttempts {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Adds an attempt. `log_end` is a lower bound for the end offset. Returns `false` if different content was sent
    /// with these sequence numbers before.
    pub(super) fn add_and_check_content(
        &mut self,
        epoch: u64,
        first: u64,
        record_count: u32,
        digest: RecordDigest,
        log_end: u64,
    ) -> bool {
        let min_allowed_offset = if first >= self.sent_end_sequence { log_end } else { 0 };
        let attempt = AppendAttempt {
            epoch,
            first_sequence: first,
            record_count,
            outcome: AppendAttemptOutcome::Unknown,
            min_allowed_offset,
        };
        self.sent_end_sequence = self.sent_end_sequence.max(attempt.end_sequence());
        let same = self.add_digest_prefix_sums(first, attempt.end_sequence(), digest);
        self.attempts.push(attempt);
        same
    }

    /// Splits the attempt at index `index` after `count` records. Returns the index of the second part, or `None` if
    /// one part would be empty.
    pub(super) fn split(&mut self, index: usize, count: u32) -> Option<usize> {
        let attempt = &mut self.attempts[index];
        if count == 0 || count >= attempt.record_count {
            return None;
        }

        let first = attempt.first_sequence + u64::from(count);
        let rest = attempt.record_count - count;
        let rest = AppendAttempt { first_sequence: first, record_count: rest, ..attempt.clone() };
        attempt.record_count = count;
        self.attempts.push(rest);
        Some(self.attempts.len() - 1)
    }

    /// Records that a client knows that all sequence numbers below `next` are used (written or aborted).
    pub(super) fn mark_sequences_used_below(&mut self, next: u64) {
        self.used_end_sequence = self.used_end_sequence.max(next);
    }

    fn add_digest_prefix_sums(&mut self, first: u64, end: u64, digest: RecordDigest) -> bool {
        let series_count = &mut self.digest_series_count;
        let from = *self.digest_prefix_sums.entry(first).or_insert_with(|| {
            *series_count += 1;
            DigestPrefixSum { series_id: *series_count, sum: RecordDigest::default() }
        });
        let sum = from.sum + digest;
        let to =
            *self.digest_prefix_sums.entry(end).or_insert(DigestPrefixSum { series_id: from.series_id, sum });
        to.series_id != from.series_id || to.sum == sum
    }

    /// Compares a batch with the content that was sent with its sequence numbers.
    pub(super) fn compare_content(&self, first: u64, end: u64, digest: RecordDigest) -> ContentMatch {
        match (self.digest_prefix_sums.get(&first), self.digest_prefix_sums.get(&end)) {
            (Some(from), Some(to)) if from.series_id == to.series_id => {
                if to.sum - from.sum == digest {
                    ContentMatch::Same
                } else {
                    ContentMatch::Changed
                }
            }
            _ => ContentMatch::Incomparable,
        }
    }

    /// Returns the number of distinct sequence numbers that were acknowledged with their offsets.
    pub(super) fn acknowledged_record_count(&self) -> u64 {
        let written = self
            .attempts
            .iter()
            .filter(|attempt| matches!(attempt.outcome, AppendAttemptOutcome::Written(_)));
        let mut ranges: Vec<_> =
            written.map(|attempt| (attempt.first_sequence, attempt.end_sequence())).collect();
        ranges.sort_unstable();

        let mut count = 0;
        let mut counted = 0;
        for (first, end) in ranges {
            count += end.saturating_sub(first.max(counted));
            counted = counted.max(end);
        }
        count
    }

    /// Returns one past the highest sequence number that a client knows is used (written or aborted).
    pub(super) fn used_end_sequence(&self) -> u64 {
        self.used_end_sequence
    }

    /// Returns the number of attempts, which is also the index of the next one.
    pub(super) fn count(&self) -> usize {
        self.attempts.len()
    }

    /// Returns the attempt at this index, in insertion order.
    pub(super) fn get_mut(&mut self, index: usize) -> &mut AppendAttempt {
        &mut self.attempts[index]
    }

    /// Returns all attempts.
    pub(super) fn as_slice(&self) -> &[AppendAttempt] {
        &self.attempts
    }

    /// Sorts the attempts by epoch and sequence number. No attempt may be added afterwards. Returns an epoch in which a
    /// sequence number was sent twice, if any: such an epoch cannot be checked.
    pub(super) fn sort_and_find_duplicate_epoch(&mut self) -> Option<u64> {
        self.attempts.sort_by_key(|attempt| (attempt.epoch, attempt.first_sequence));
        let twice = |pair: &&[AppendAttempt]| {
            pair[0].epoch == pair[1].epoch && pair[0].end_sequence() > pair[1].first_sequence
        };
        self.attempts.windows(2).find(twice).map(|pair| pair[0].epoch)
    }

    /// Returns the attempts of an epoch that overlap these sequence numbers, in order. The attempts must be sorted.
    pub(super) fn overlapping(
        &self,
        epoch: u64,
        first: u64,
        end: u64,
    ) -> impl Iterator<Item = &AppendAttempt> {
        let from = self
            .attempts
            .partition_point(|attempt| (attempt.epoch, attempt.end_sequence()) <= (epoch, first));
        self.attempts[from..]
            .iter()
            .take_while(move |attempt| attempt.epoch == epoch && attempt.first_sequence < end)
    }
}
