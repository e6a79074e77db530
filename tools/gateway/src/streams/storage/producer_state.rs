//! The state of a producer in one stream, and the sequence number check for its next request.
//!
//! A retry has the same sequence number and the same body. A request with the same sequence number but a different body
//! comes from a second or restarted program. Reporting it as a duplicate would lose its message, because the official
//! clients treat a duplicate as success. So the digest of every request is kept for the lifetime of the stream.
//!
//! ```text
//!   streams/producers/…/PRODUCER              epoch, last sequence number, digests of the newest block
//!   streams/numbers/…/PRODUCER 0 EPOCH/BLOCK  digests of each older block of the newest epoch
//! ```

use serde::{Deserialize, Serialize};

/// Number of sequence numbers whose digests are stored in one block.
const BLOCK_LEN: u64 = 128;

/// The state of a producer in one stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerState {
    pub(crate) epoch: u64,
    /// The last sequence number that was written.
    pub(crate) last: u64,
    /// The digests of the requests in the current block.
    digests: Vec<[u8; 8]>,
}

/// The request digests of one block of sequence numbers.
pub(crate) type DigestBlock = Vec<[u8; 8]>;

/// The result of checking a request's epoch and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck {
    /// The request has the next sequence number.
    Next,
    /// The request was already written, with the same body.
    Duplicate,
    /// The sequence number was already used for a different body.
    Reused,
    /// The sequence number is old, and its digest must be looked up in this block.
    InOlderBlock { block: u64 },
    /// A newer epoch has fenced this producer.
    StaleEpoch,
    /// The request starts a new epoch, but its sequence number is not 0.
    NonZeroStart,
    /// Earlier sequence numbers are missing.
    Gap { expected: u64 },
}

impl ProducerState {
    /// Checks a request's epoch and sequence number against `newest`, the producer's epoch and last sequence number.
    /// Returns `None` if the sequence number was already written.
    pub(crate) fn check_order(
        newest: Option<(u64, u64)>,
        epoch: u64,
        sequence: u64,
    ) -> Option<SequenceCheck> {
        let Some((newest, last)) = newest else {
            return Some(if sequence == 0 {
                SequenceCheck::Next
            } else {
                SequenceCheck::Gap { expected: 0 }
            });
        };
        if epoch < newest {
            return Some(SequenceCheck::StaleEpoch);
        }
        if epoch > newest {
            return Some(if sequence == 0 { SequenceCheck::Next } else { SequenceCheck::NonZeroStart });
        }
        if sequence > last + 1 {
            return Some(SequenceCheck::Gap { expected: last + 1 });
        }
        (sequence == last + 1).then_some(SequenceCheck::Next)
    }

    /// Checks a request against its producer's state. `state` is `None` if the producer has not written anything yet.
    pub(crate) fn check(state: Option<&Self>, epoch: u64, sequence: u64, digest: u64) -> SequenceCheck {
        let ordered = Self::check_order(state.map(|state| (state.epoch, state.last)), epoch, sequence);
        match (ordered, state) {
            (Some(check), _) => check,
            (None, Some(state)) if sequence / BLOCK_LEN == state.last / BLOCK_LEN => {
                Self::compare_digest(&state.digests, sequence, digest)
            }
            (None, _) => SequenceCheck::InOlderBlock { block: sequence / BLOCK_LEN },
        }
    }

    /// Compares a request's digest with the one stored in its block.
    pub(crate) fn compare_digest(block: &DigestBlock, sequence: u64, digest: u64) -> SequenceCheck {
        match block.get((sequence % BLOCK_LEN) as usize) {
            Some(written) if *written == digest.to_le_bytes() => SequenceCheck::Duplicate,
            _ => SequenceCheck::Reused,
        }
    }

    /// Records the next request. If it starts a new block, returns the previous block and its index.
    pub(crate) fn advance(
        state: &mut Option<Self>,
        epoch: u64,
        sequence: u64,
        digest: u64,
    ) -> Option<(u64, DigestBlock)> {
        let digest = digest.to_le_bytes();
        match state {
            Some(state) if state.epoch == epoch => {
                let full = sequence
                    .is_multiple_of(BLOCK_LEN)
                    .then(|| (state.last / BLOCK_LEN, std::mem::take(&mut state.digests)));
                state.last = sequence;
                state.digests.push(digest);
                full
            }
            _ => {
                *state = Some(Self { epoch, last: sequence, digests: vec![digest] });
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sequence_number_is_accepted_once() {
        let mut state = None;
        assert_eq!(ProducerState::check(None, 3, 1, 0), SequenceCheck::Gap { expected: 0 });
        let mut blocks = Vec::new();
        for sequence in 0..300 {
            assert_eq!(ProducerState::check(state.as_ref(), 3, sequence, sequence + 7), SequenceCheck::Next);
            blocks.extend(ProducerState::advance(&mut state, 3, sequence, sequence + 7));
        }
        let check_request =
            |epoch, sequence, digest| ProducerState::check(state.as_ref(), epoch, sequence, digest);
        assert_eq!(check_request(3, 299, 306), SequenceCheck::Duplicate);
        assert_eq!(check_request(3, 299, 1), SequenceCheck::Reused);
        assert_eq!(check_request(3, 301, 1), SequenceCheck::Gap { expected: 300 });
        assert_eq!(check_request(2, 300, 1), SequenceCheck::StaleEpoch);
        assert_eq!(check_request(4, 1, 1), SequenceCheck::NonZeroStart);
        assert_eq!(check_request(4, 0, 1), SequenceCheck::Next);
        assert_eq!(check_request(3, 130, 137), SequenceCheck::InOlderBlock { block: 1 });
        assert_eq!(blocks.iter().map(|(block, _)| *block).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(ProducerState::compare_digest(&blocks[1].1, 130, 137), SequenceCheck::Duplicate);
        assert_eq!(ProducerState::compare_digest(&blocks[1].1, 130, 1), SequenceCheck::Reused);
    }

    #[test]
    fn new_epoch_resets_the_sequence_numbers() {
        let mut state = None;
        for sequence in 0..5 {
            ProducerState::advance(&mut state, 0, sequence, 1);
        }
        assert_eq!(ProducerState::advance(&mut state, 1, 0, 2), None);
        assert_eq!(state.as_ref().map(|state| (state.epoch, state.last)), Some((1, 0)));
        assert_eq!(ProducerState::check(state.as_ref(), 1, 0, 2), SequenceCheck::Duplicate);
    }
}
