//! A transaction before it has numbers.

use crate::protocol::{
    Branch, Compare, Epoch, IdempotencyKey, ProducerId, Sequence, Step, Token, Transact,
    batch::{BatchBuilder, PushError, Record},
    encoding::size_of,
};

/// What a caller wants done at once: all of it or nothing.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    when: Vec<Compare>,
    then: Part,
    otherwise: Part,
    /// If it waits before it gets its numbers: the newest token that its client carried when the wait began. It gets no
    /// newer one, because somebody else may have worked under another token in between.
    pub(crate) newest_token: Option<Token>,
}

#[derive(Clone, Debug, Default)]
struct Part {
    steps: Vec<Step>,
    records: BatchBuilder,
}

impl Transaction {
    /// One that does nothing yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition. If all hold, what is said by `then` and `append` is done, else what is said by `otherwise` and
    /// `append_otherwise`.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.when.push(compare);
        self
    }

    /// Adds a step.
    #[must_use]
    pub fn then(mut self, step: Step) -> Self {
        self.then.steps.push(step);
        self
    }

    /// Adds a step for when a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, step: Step) -> Self {
        self.otherwise.steps.push(step);
        self
    }

    /// Adds a record that is appended to the log.
    ///
    /// # Errors
    ///
    /// If it does not fit.
    pub fn append(mut self, record: &Record) -> Result<Self, PushError> {
        self.then.records.push(record)?;
        Ok(self)
    }

    /// Adds a record that is appended to the log when a condition does not hold.
    ///
    /// # Errors
    ///
    /// If it does not fit.
    pub fn append_otherwise(mut self, record: &Record) -> Result<Self, PushError> {
        self.otherwise.records.push(record)?;
        Ok(self)
    }

    /// How many numbers it takes: one for itself, and one for each record of the branch that has more of them.
    #[must_use]
    pub fn numbers(&self) -> u32 {
        let records = self.then.records.count().max(self.otherwise.records.count());
        u32::try_from(records).expect("a batch is bounded") + 1
    }

    /// About how large it is. Bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let part = |part: &Part| size_of(&part.steps) + part.records.bytes();
        size_of(&self.when) + part(&self.then) + part(&self.otherwise)
    }

    /// Gives it its numbers.
    #[must_use]
    pub fn seal(self, producer: ProducerId, epoch: Epoch, first: Sequence) -> Transact {
        let count = self.numbers();
        let end = first.plus(count.into());
        let branch = |Part { steps, records }: Part| {
            let first = Sequence(end.0 - records.count() as u64);
            let batch = (!records.is_empty()).then(|| records.seal(producer, epoch, first));
            Branch { steps, batch }
        };
        let (then, otherwise) = (branch(self.then), branch(self.otherwise));
        let (settled, once) = (Sequence(0), None);
        Transact { producer, epoch, first, count, settled, once, when: self.when, then, otherwise }
    }

    /// Lets it do without a producer. It must not append records.
    #[must_use]
    pub fn once(self, once: IdempotencyKey) -> Transact {
        debug_assert_eq!(self.numbers(), 1, "records need a producer");
        Transact { once: Some(once), ..self.seal(ProducerId(0), Epoch(0), Sequence(0)) }
    }
}
