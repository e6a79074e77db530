//! Transactions that belong to no producer: each is done once, however often and however late it comes.
//!
//! The client draws an id, and says until which log time the transaction may be done. The state keeps the id until
//! then. So a program that writes once needs no session: its write is one entry of the log. Repeated records
//! are recognised elsewhere: in `append/producer.rs`.
//!
//! ```text
//!   log time ──►   the first copy is done, others get its answer   │ until │   every copy is refused   ──►
//! ```

use imbl::OrdMap;
use sequor_protocol::limits::DEADLINE_MS_MAX;
use sequor_protocol::{Field, IdempotencyKey, Limited, Offset, Refusal, Sequence};
use serde::{Deserialize, Serialize};

use crate::append::producers::TransactionVerdict;
use crate::keys::commit::Outcome;
use crate::tally::{Tally, halves};
use crate::work;

/// Ids that the state keeps, at most. Count.
pub const ONCE_MAX: usize = 1 << 17;
/// How far a client's deadline may lie ahead of log time. Milliseconds.
const AHEAD_MS_MAX: u64 = 2 * DEADLINE_MS_MAX as u64;

/// A transaction that was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// Digest of everything that the client asked for.
    pub(crate) digest: [u8; 16],
    pub(crate) outcome: Outcome,
    /// The end of the log when it was decided.
    pub(crate) end: Offset,
}

/// See the file's header.
///
/// Invariant: `tally` is the sum of `known`.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdempotencyKeys {
    /// By `until_ms` and id. So the oldest come first, and new ones lie close together.
    known: OrdMap<(u64, [u8; 16]), Known>,
    tally: Tally,
}

fn tally(IdempotencyKey { id, until_ms }: IdempotencyKey, Known { digest, outcome, end }: Known) -> Tally {
    let ([a, b], [c, d]) = (halves(id), halves(digest));
    Tally::of([a, b, c, d, until_ms, outcome.tally().0, end.0])
}

impl IdempotencyKeys {
    /// Judges a transaction at this log time.
    ///
    /// # Errors
    /// If it is too late, or its deadline is too far away; if another transaction had its id; if there are too many.
    pub(crate) fn judge(
        &self,
        once: IdempotencyKey,
        digest: [u8; 16],
        log_time_ms: u64,
    ) -> Result<TransactionVerdict, Refusal> {
        let IdempotencyKey { id, until_ms } = once;
        if let Some(Known { digest: known, outcome, end }) = self.known.get(&(until_ms, id)) {
            let is_same = *known == digest;
            let (outcome, end) = (*outcome, *end);
            let reused = Refusal::SequenceReused { first: Sequence(0), offset: end };
            return if is_same { Ok(TransactionVerdict::Done { outcome, end }) } else { Err(reused) };
        }
        if until_ms <= log_time_ms {
            return Err(Refusal::DeadlinePassed { log_time_ms });
        }
        let ahead_ms = until_ms.saturating_sub(log_time_ms);
        if ahead_ms > AHEAD_MS_MAX {
            return Err(Refusal::TooLarge { what: Field::Deadline, found: ahead_ms, limit: AHEAD_MS_MAX });
        }
        if self.known.len() >= ONCE_MAX {
            return Err(Refusal::TooMany { of: Limited::IdempotencyKeys, limit: ONCE_MAX as u64 });
        }
        Ok(TransactionVerdict::Next)
    }

    /// Whether this transaction can be done at this log time.
    pub(crate) fn expects(&self, once: IdempotencyKey, log_time_ms: u64) -> bool {
        self.judge(once, [0; 16], log_time_ms) == Ok(TransactionVerdict::Next)
    }

    /// Remembers a transaction that was done.
    pub(crate) fn absorb(&mut self, once: IdempotencyKey, known: Known) {
        if sequor_wal::bugs::is_planted("once-forgotten") {
            return;
        }
        self.tally += tally(once, known);
        self.known.insert((once.until_ms, once.id), known);
    }

    /// Forgets those that nobody can do again, at this log time.
    pub(crate) fn age(&mut self, log_time_ms: u64) {
        while let Some(&((until_ms, id), known)) = self.known.get_min()
            && until_ms <= log_time_ms
        {
            work::spend(2);
            self.known.remove(&(until_ms, id));
            self.tally -= tally(IdempotencyKey { id, until_ms }, known);
        }
    }

    /// How many it knows. Count.
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    /// All of them, for a checkpoint.
    pub(crate) fn images(&self) -> Vec<(IdempotencyKey, Known)> {
        let image =
            |(&(until_ms, id), known): (&(u64, [u8; 16]), &Known)| (IdempotencyKey { id, until_ms }, *known);
        self.known.iter().map(image).collect()
    }

    pub(crate) fn from_images(images: Vec<(IdempotencyKey, Known)>) -> Self {
        let mut done = Self::default();
        images.into_iter().for_each(|(once, known)| done.absorb(once, known));
        done
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::Revision;

    use super::*;

    #[test]
    fn a_transaction_is_done_once_and_its_id_is_kept_until_no_copy_can_be_done() {
        let (once, mut done) = (IdempotencyKey { id: [1; 16], until_ms: 500 }, IdempotencyKeys::default());
        let outcome = Outcome { at: Revision(7), unmet: None, writes: true, number: 0 };
        let known = Known { digest: [2; 16], outcome, end: Offset(3) };
        assert_eq!(done.judge(once, known.digest, 100), Ok(TransactionVerdict::Next));
        done.absorb(once, known);
        let again = Ok(TransactionVerdict::Done { outcome, end: known.end });
        assert_eq!(done.judge(once, known.digest, 499), again);
        let reused = Refusal::SequenceReused { first: Sequence(0), offset: known.end };
        assert_eq!(done.judge(once, [3; 16], 499), Err(reused), "it is another one");
        done.age(499);
        assert_eq!((done.len(), done.judge(once, known.digest, 499)), (1, again));
        done.age(500);
        assert_eq!(done.judge(once, known.digest, 500), Err(Refusal::DeadlinePassed { log_time_ms: 500 }));
        assert_eq!((done.len(), done.tally()), (0, Tally::default()));
    }

    #[test]
    fn at_the_limit_only_new_transactions_are_rejected() {
        let once = |number: usize| IdempotencyKey { id: (number as u128).to_be_bytes(), until_ms: 500 };
        let outcome = Outcome { at: Revision(7), unmet: None, writes: true, number: 0 };
        let mut done = IdempotencyKeys::default();
        for number in 0..ONCE_MAX {
            assert!(done.expects(once(number), 0));
            done.absorb(once(number), Known { digest: [2; 16], outcome, end: Offset(3) });
        }
        let full = Refusal::TooMany { of: Limited::IdempotencyKeys, limit: ONCE_MAX as u64 };
        assert_eq!(done.judge(once(ONCE_MAX), [2; 16], 0), Err(full));
        assert!(matches!(done.judge(once(0), [2; 16], 0), Ok(TransactionVerdict::Done { .. })));
    }

    #[test]
    fn nobody_can_fill_the_state_for_ever() {
        let far = IdempotencyKey { id: [1; 16], until_ms: 100 + AHEAD_MS_MAX + 1 };
        let refused = IdempotencyKeys::default().judge(far, [0; 16], 100).unwrap_err();
        assert!(matches!(refused, Refusal::TooLarge { what: Field::Deadline, .. }), "{refused}");
    }
}
