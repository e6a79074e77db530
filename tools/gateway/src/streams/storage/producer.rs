//! What is known of a producer in one stream, and what that makes of its next request.
//!
//! A request that is sent again has the same number and the same body. The same number with another body is a second
//! program, or one that has begun again: the official clients take an answer that says *stored* for granted, and would
//! lose the message. So the digest of every request is kept, as long as the stream.
//!
//! ```text
//!   streams/producers/…/PRODUCER              epoch, last number, digests of the newest block
//!   streams/numbers/…/PRODUCER 0 EPOCH/BLOCK  digests of each older block of the newest epoch
//! ```

use serde::{Deserialize, Serialize};

/// Numbers whose digests lie together.
const BLOCK: u64 = 128;

/// A producer in one stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Producer {
    pub(crate) epoch: u64,
    /// The last number that was written.
    pub(crate) last: u64,
    /// Digests of the requests of the block that it is in.
    digests: Vec<[u8; 8]>,
}

/// The digests of a whole block.
pub(crate) type Block = Vec<[u8; 8]>;

/// What to do with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It is the next one.
    Next,
    /// It was written before, with this body.
    Repeated,
    /// Its number was used for another body.
    Reused,
    /// Its number is so old that its digest lies in this block.
    Older { block: u64 },
    /// A newer epoch has the name.
    Stale,
    /// A new epoch has to begin at 0.
    BadBeginning,
    /// Numbers before it are missing.
    Gap { expected: u64 },
}

impl Producer {
    /// Decides about a request by its number, if `newest` has the epoch and the last number of its producer. None: the
    /// number was written before.
    pub(crate) fn order(newest: Option<(u64, u64)>, epoch: u64, number: u64) -> Option<Verdict> {
        let Some((newest, last)) = newest else {
            return Some(if number == 0 { Verdict::Next } else { Verdict::Gap { expected: 0 } });
        };
        if epoch < newest {
            return Some(Verdict::Stale);
        }
        if epoch > newest {
            return Some(if number == 0 { Verdict::Next } else { Verdict::BadBeginning });
        }
        if number > last + 1 {
            return Some(Verdict::Gap { expected: last + 1 });
        }
        (number == last + 1).then_some(Verdict::Next)
    }

    /// Decides about a request of a producer. None: it has written nothing yet.
    pub(crate) fn judge(known: Option<&Self>, epoch: u64, number: u64, digest: u64) -> Verdict {
        let ordered = Self::order(known.map(|known| (known.epoch, known.last)), epoch, number);
        match (ordered, known) {
            (Some(verdict), _) => verdict,
            (None, Some(known)) if number / BLOCK == known.last / BLOCK => {
                Self::compare(&known.digests, number, digest)
            }
            (None, _) => Verdict::Older { block: number / BLOCK },
        }
    }

    /// Compares a request with the digests of its block.
    pub(crate) fn compare(block: &Block, number: u64, digest: u64) -> Verdict {
        match block.get((number % BLOCK) as usize) {
            Some(written) if *written == digest.to_le_bytes() => Verdict::Repeated,
            _ => Verdict::Reused,
        }
    }

    /// Takes the next request. The block before, if this one begins a new one.
    pub(crate) fn take(
        known: &mut Option<Self>,
        epoch: u64,
        number: u64,
        digest: u64,
    ) -> Option<(u64, Block)> {
        let digest = digest.to_le_bytes();
        match known {
            Some(known) if known.epoch == epoch => {
                let full = number
                    .is_multiple_of(BLOCK)
                    .then(|| (known.last / BLOCK, std::mem::take(&mut known.digests)));
                known.last = number;
                known.digests.push(digest);
                full
            }
            _ => {
                *known = Some(Self { epoch, last: number, digests: vec![digest] });
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_written_once() {
        let mut known = None;
        assert_eq!(Producer::judge(None, 3, 1, 0), Verdict::Gap { expected: 0 });
        let mut blocks = Vec::new();
        for number in 0..300 {
            assert_eq!(Producer::judge(known.as_ref(), 3, number, number + 7), Verdict::Next);
            blocks.extend(Producer::take(&mut known, 3, number, number + 7));
        }
        let judge = |epoch, number, digest| Producer::judge(known.as_ref(), epoch, number, digest);
        assert_eq!(judge(3, 299, 306), Verdict::Repeated);
        assert_eq!(judge(3, 299, 1), Verdict::Reused);
        assert_eq!(judge(3, 301, 1), Verdict::Gap { expected: 300 });
        assert_eq!(judge(2, 300, 1), Verdict::Stale);
        assert_eq!(judge(4, 1, 1), Verdict::BadBeginning);
        assert_eq!(judge(4, 0, 1), Verdict::Next);
        assert_eq!(judge(3, 130, 137), Verdict::Older { block: 1 });
        assert_eq!(blocks.iter().map(|(block, _)| *block).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(Producer::compare(&blocks[1].1, 130, 137), Verdict::Repeated);
        assert_eq!(Producer::compare(&blocks[1].1, 130, 1), Verdict::Reused);
    }

    #[test]
    fn a_new_epoch_forgets_the_numbers_of_the_old_one() {
        let mut known = None;
        for number in 0..5 {
            Producer::take(&mut known, 0, number, 1);
        }
        assert_eq!(Producer::take(&mut known, 1, 0, 2), None);
        assert_eq!(known.as_ref().map(|known| (known.epoch, known.last)), Some((1, 0)));
        assert_eq!(Producer::judge(known.as_ref(), 1, 0, 2), Verdict::Repeated);
    }
}
