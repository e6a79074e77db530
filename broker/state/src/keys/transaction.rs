//! A decoded transaction. `ops/transact.rs` decides it, `reader.rs` carries out its steps, and `tokens.rs` checks that
//! its client may write.

use bytes::Bytes;
use sequor_protocol::batch::Batch;
use sequor_protocol::limits::KV_BYTES_MAX;
use sequor_protocol::{Branch, Epoch, Field, IdempotencyKey, Offset, ProducerId, Refusal, Response, Sequence, Step, StepResult, Transact, Transacted, Unmet};
use xxhash_rust::xxh3::xxh3_128;

use super::commit::{Commit, Outcome};
use super::guards::token_after;
use super::reader::{COUNTER_BYTES_MAX, Reader};
use crate::effect::{readable, u64_at};

/// Maximum size of a written key in the log, beyond what the client sent. Bytes.
const WRITTEN_BYTES: usize = 24;
/// Longest number of a lease in the log. Bytes.
const LEASE_BYTES_MAX: usize = 10;

/// A decoded transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The request.
    pub asked: Transact,
    /// The records that the branches append.
    then: Option<Batch>,
    otherwise: Option<Batch>,
    /// Digest of everything that decides what the transaction does.
    pub(crate) digest: [u8; 16],
    /// Maximum size of the transaction in an entry. Bytes.
    pub(crate) bytes_max: usize,
}

impl Transaction {
    /// Decodes a transaction.
    ///
    /// # Errors
    /// What is wrong with the transaction in any state.
    pub(crate) fn read(asked: Transact) -> Result<Self, Refusal> {
        let batch = |branch: &Branch| branch.batch.clone().map(|batch| read_batch(batch, &asked)).transpose();
        let (then, otherwise) = (batch(&asked.then)?, batch(&asked.otherwise)?);
        let records = then.iter().chain(&otherwise).map(Batch::count).max().unwrap_or_default();
        let is_of_nobody =
            (asked.producer, asked.epoch, asked.first) == (ProducerId(0), Epoch(0), Sequence(0));
        if asked.count != records.saturating_add(1) || asked.once.is_some() && (records > 0 || !is_of_nobody)
        {
            return Err(Refusal::Malformed { what: Field::Transaction });
        }
        let steps = asked.then.steps.len().max(asked.otherwise.steps.len());
        let content = (&asked.when, &asked.then, &asked.otherwise);
        let bytes = sequor_protocol::encoding::size_of(&content);
        crate::work::spend((asked.when.len() + steps + bytes / crate::work::BYTES_PER_STEP) as u64);
        let taken_over = asked.then.steps.iter().chain(&asked.otherwise.steps).map(|step| match step {
            Step::Add { .. } => COUNTER_BYTES_MAX + LEASE_BYTES_MAX,
            Step::Put { keeps_lease: true, .. } => LEASE_BYTES_MAX,
            _ => 0,
        });
        let bytes_max = bytes + taken_over.sum::<usize>() + WRITTEN_BYTES * (steps + 4) + 80;
        if bytes_max > KV_BYTES_MAX {
            let (found, limit) = (bytes_max as u64, KV_BYTES_MAX as u64);
            return Err(Refusal::TooLarge { what: Field::Transaction, found, limit });
        }
        let content = postcard::to_extend(&content, Vec::with_capacity(bytes)).expect("it came as such");
        Ok(Self { digest: xxh3_128(&content).to_le_bytes(), asked, then, otherwise, bytes_max })
    }

    /// The producer whose requests are decided in order with this one. One without a producer has a number of its own,
    /// which no producer can have.
    pub fn line(&self) -> ProducerId {
        match self.asked.once {
            Some(IdempotencyKey { id, .. }) => ProducerId(u64_at(&id, 0) | 1 << 63),
            None => self.asked.producer,
        }
    }

    pub(crate) fn end(&self) -> Sequence {
        self.asked.first.plus(self.asked.count.into())
    }

    /// The branch that is taken if all conditions hold, or the other one; and its records.
    pub(crate) fn branch(&self, holds: bool) -> (&Branch, Option<&Batch>) {
        match holds {
            true => (&self.asked.then, self.then.as_ref()),
            false => (&self.asked.otherwise, self.otherwise.as_ref()),
        }
    }

    /// What the log holds of this transaction, after the reader has carried it out with this answer.
    pub(crate) fn commit(&self, reader: Reader<'_>, answer: &Transacted) -> Commit {
        let (asked, (_, batch)) = (&self.asked, self.branch(answer.unmet.is_none()));
        let number = answer.results.iter().find_map(|result| match result {
            StepResult::Deleted { count: number, .. } | StepResult::Added { sum: number } => Some(*number),
            _ => None,
        });
        Commit {
            producer: asked.producer,
            epoch: asked.epoch,
            first: asked.first,
            count: asked.count - batch.map_or(0, Batch::count),
            settled: asked.settled,
            once: asked.once,
            digest: self.digest,
            unmet: answer.unmet.as_ref().map(|unmet| unmet.compare),
            number: number.unwrap_or_default(),
            ..reader.into_commit()
        }
    }

    /// The answer to a repetition, without a look at any key. `end` is where the log ended before the transaction.
    pub(crate) fn recall(&self, Outcome { at, unmet, writes, number }: Outcome, end: Offset) -> Response {
        let ((branch, batch), mut number) = (self.branch(unmet.is_none()), Some(number));
        let mut result = |step: &Step| match step {
            Step::Put { previous: false, .. } => Some(StepResult::Put { previous: None }),
            Step::Delete { previous, .. } => {
                let count = number.take().filter(|_| !previous)?;
                Some(StepResult::Deleted { count, previous: Vec::new() })
            }
            Step::Add { .. } => Some(StepResult::Added { sum: number.take()? }),
            Step::Guard { .. } => Some(StepResult::Guarded { token: token_after(at) }),
            Step::Unguard(_) => Some(StepResult::Unguarded),
            Step::Put { .. } | Step::Get(_) => None,
        };
        Response::Transacted(Transacted {
            unmet: unmet.map(|compare| Unmet { compare, found: None }),
            results: branch.steps.iter().map(|step| result(step).unwrap_or(StepResult::Forgotten)).collect(),
            revision: at.plus(writes.into()),
            offset: batch.map(|_| end),
            end: end.plus(batch.map_or(0, Batch::count).into()),
            duplicate: true,
        })
    }
}

/// Reads a batch of a transaction. The batch must have the last of the transaction's sequence numbers.
fn read_batch(batch: Bytes, asked: &Transact) -> Result<Batch, Refusal> {
    let batch = readable(batch)?;
    let end = asked.first.plus(asked.count.into());
    let is_its =
        (batch.producer(), batch.epoch(), batch.end_sequence()) == (asked.producer, asked.epoch, end);
    if is_its && batch.first_sequence() > asked.first {
        return Ok(batch);
    }
    Err(Refusal::Malformed { what: Field::Transaction })
}
