//! The interface between the handler loop and the code that processes records.

use std::{fmt, time::Duration};

use futures_util::future::BoxFuture;

use super::{
    attempt::Attempt,
    error::{HandlerError, HandlerLoopError},
};
use crate::{
    groups::error::ConsumerError,
    locks::lock::LockError,
    protocol::{ConsumerGroupState, Offset},
    warning::format_error_chain,
};

/// Processes the records of one term.
pub trait Processor: Send {
    /// Takes records from `attempt` until its input ends, and acknowledges them.
    fn process<'a>(&'a mut self, attempt: Attempt<'a>) -> BoxFuture<'a, Result<(), AttemptError>>;

    /// Reports a failed attempt, and what the loop does about it.
    fn report(&mut self, failure: &FailureReport<'_>);

    /// Returns whether the processor maintains the group's state.
    fn stores_state(&self) -> bool;

    /// Returns whether results that exceed one request are committed in a staged transaction. Otherwise they fail.
    fn stages_large_results(&self) -> bool {
        true
    }
}

/// Why an attempt has ended before its input. The loop still commits its acknowledgements.
#[derive(Debug)]
pub enum AttemptError {
    /// The processor has failed.
    Failed(FailureCause, HandlerError),
    /// The term ends with this error.
    Fatal(HandlerLoopError),
    /// The term ends without an error.
    Stopped,
}

impl AttemptError {
    /// Returns the error of a processor that has noticed the loss of the group's lock. The member joins again.
    #[must_use]
    pub fn lock_lost() -> Self {
        Self::Fatal(ConsumerError::Lock(LockError::Lost).into())
    }
}

/// What may have caused a processor to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// One of the unacknowledged records.
    Record,
    /// Something else than a record, such as a signal. The failure counts as no attempt.
    External,
    /// A fault that every attempt would have. The loop does not retry.
    Permanent,
}

/// A failed attempt, and what the loop does about it.
#[derive(Clone, Copy, Debug)]
pub struct FailureReport<'a> {
    /// The group or the partition.
    pub group: &'a ConsumerGroupState,
    /// The first unacknowledged record, if there is one.
    pub offset: Option<Offset>,
    /// The processor's error, or a [`ConsumerError`] if the results of the record cannot be committed.
    pub error: &'a (dyn std::error::Error + Send + Sync + 'static),
    /// What the loop does next.
    pub action: FailureAction,
    /// Why a record that has used up its attempts does not become a dead letter.
    pub outage: Option<OutageEvidence>,
}

/// What the loop does after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureAction {
    /// The loop starts another attempt after this delay.
    Retry(Duration),
    /// The record has become a dead letter.
    DeadLetter,
    /// The record was a retried dead letter, and stays one.
    DeadLetterAgain,
    /// The record has used up its attempts, and was trimmed before it could become a dead letter.
    SkipTrimmed,
    /// The loop ends with an error.
    Stop,
}

/// Why the records are probably not the cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageEvidence {
    /// Too many consecutive records have become dead letters.
    ConsecutiveDeadLetters,
    /// The processor also fails without any record.
    FailsOnEmptyInput,
}

impl fmt::Display for FailureReport<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offset = self.offset.unwrap_or(self.group.position);
        write!(
            formatter,
            "{}: offset {offset} failed with {}",
            self.group.name,
            format_error_chain(self.error)
        )?;
        if self.outage == Some(OutageEvidence::ConsecutiveDeadLetters) {
            write!(
                formatter,
                ". It does not become a dead letter, because the {} records before it failed too. If the records are \
                 at fault, raise `max_consecutive_dead_letters`",
                self.group.consecutive_dead_letters
            )?;
        }
        match self.action {
            FailureAction::Retry(backoff) => write!(formatter, ". Retrying in {backoff:?}"),
            FailureAction::DeadLetter | FailureAction::DeadLetterAgain => {
                formatter.write_str(". It is now a dead letter")
            }
            FailureAction::SkipTrimmed => formatter.write_str(". It is trimmed, so it has no dead letter"),
            FailureAction::Stop => Ok(()),
        }
    }
}
