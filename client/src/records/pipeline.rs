//! The callers of a producer: their records are gathered into batches and handed to the session, which keeps them until
//! they have their outcome.
//!
//! ```text
//!   append(record) ─► gathering ─┐
//!                                ├─► the session's window ─► answered
//!   send_batch(batch) ───────────┘
//! ```
//!
//! No timer runs, and no record waits for a batch to fill. Gathered records leave when the producer has nothing in
//! flight, or when the batch is full. So a single record leaves at once. Under load, a batch holds the records that
//! came while the batch before it was in flight.

use tokio::sync::oneshot;

use crate::{
    core::{ProducerKey, Session, Time, Transaction},
    error::AppendError,
    protocol::{
        Codec,
        batch::{BatchBuilder, PushError, Record},
    },
    records::callers::{Caller, Callers},
};

/// How large the batches are that a producer makes of records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) batch_records: usize,
    pub(crate) batch_bytes: usize,
    pub(crate) codec: Codec,
}

impl Limits {
    fn batch(&self) -> BatchBuilder {
        BatchBuilder::with_limits(self.batch_records, self.batch_bytes).packed(self.codec)
    }
}

/// What a caller hands over.
#[derive(Debug)]
pub(crate) enum Content {
    Record(Record),
    Batch(BatchBuilder),
    Transaction(Transaction),
}

/// See the module's header.
///
/// Invariant: the last of `callers` are those of the records in `gathering`. The session has what came from the others.
#[derive(Debug)]
pub(crate) struct Pipeline {
    key: ProducerKey,
    limits: Limits,
    gathering: BatchBuilder,
    /// Of the first record gathered.
    deadline: Time,
    pub(crate) callers: Callers,
    flushes: Vec<oneshot::Sender<Result<(), AppendError>>>,
    /// Its producer was dropped: it goes when all is answered.
    released: bool,
}

impl Pipeline {
    pub(crate) fn new(key: ProducerKey, limits: Limits) -> Self {
        Self {
            key,
            limits,
            gathering: limits.batch(),
            deadline: Time::NEVER,
            callers: Callers::default(),
            flushes: Vec::new(),
            released: false,
        }
    }

    /// Takes something to write, behind what came before it.
    pub(crate) fn take(
        &mut self,
        session: &mut Session,
        now: Time,
        content: Content,
        deadline: Time,
        caller: Caller,
    ) {
        let (numbers, handed) = match content {
            Content::Record(record) => return self.gather(session, now, &record, deadline, caller),
            Content::Batch(batch) => {
                self.send_gathered(session, now);
                (batch.count() as u32, session.append(now, self.key, batch, deadline))
            }
            Content::Transaction(transaction) => {
                self.send_gathered(session, now);
                (transaction.numbers(), session.transact(now, self.key, transaction, deadline))
            }
        };
        self.callers.push(caller);
        self.callers.begin(1, numbers, handed);
    }

    fn gather(
        &mut self,
        session: &mut Session,
        now: Time,
        record: &Record,
        deadline: Time,
        mut caller: Caller,
    ) {
        let mut pushed = self.gathering.push(record);
        if pushed == Err(PushError::Full) {
            self.send_gathered(session, now);
            pushed = self.gathering.push(record);
        }
        if let Err(error) = pushed {
            let PushError::Record(refusal) = error else { unreachable!("an empty batch is not full") };
            caller.tell(Err(AppendError::Record(refusal)));
            return;
        }
        if self.gathering.count() == 1 {
            self.deadline = deadline;
        }
        self.callers.push(caller);
        if self.gathering.count() == self.limits.batch_records {
            self.send_gathered(session, now);
        }
    }

    /// Hands what is gathered to the session.
    pub(crate) fn send_gathered(&mut self, session: &mut Session, now: Time) {
        let records = self.gathering.count();
        if records > 0 {
            let batch = std::mem::replace(&mut self.gathering, self.limits.batch());
            self.callers.begin(records, 1, session.append(now, self.key, batch, self.deadline));
        }
    }

    /// Sends what is gathered, and tells the caller when everything has its outcome.
    pub(crate) fn flush(
        &mut self,
        session: &mut Session,
        now: Time,
        caller: oneshot::Sender<Result<(), AppendError>>,
    ) {
        self.send_gathered(session, now);
        self.flushes.push(caller);
    }

    /// Nobody will hand anything over any more.
    pub(crate) fn release(&mut self, session: &mut Session, now: Time) {
        self.send_gathered(session, now);
        self.released = true;
    }

    /// Sends what is gathered if nothing else is on its way, and answers flushes.
    pub(crate) fn pump(&mut self, session: &mut Session, now: Time) {
        if self.callers.len() == self.gathering.count() {
            self.send_gathered(session, now);
        }
        if self.callers.len() == 0 && !self.flushes.is_empty() {
            let failure = self.callers.take_failure();
            for flush in self.flushes.drain(..) {
                let _gone = flush.send(failure.clone().map_or(Ok(()), Err));
            }
        }
    }

    /// Whether it has records that the session does not have yet.
    pub(crate) fn is_gathering(&self) -> bool {
        !self.gathering.is_empty()
    }

    /// Whether it may be forgotten.
    pub(crate) fn is_over(&self) -> bool {
        self.released && self.callers.len() == 0
    }
}
