//! The callers of a producer, and the outcome that each of them gets.
//!
//! Normally a batch has one outcome, and all of its callers get it. There is one exception. A batch that begins before
//! the producer's next sequence may have to be cut where earlier batches ended ([`crate::core::Event::Concluded`]). Its
//! parts then have separate outcomes. The caller of a single record gets the outcome of the part with that record. The
//! caller of a whole batch gets an answer when all parts have their outcome.

use std::{cmp::Ordering, collections::VecDeque, mem, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::{
    core::{AppendRefused, Failure, Fate},
    error::AppendError,
    network::trouble::LinkError,
    protocol::{Sequence, Transacted},
    records::receipt::{Lost, Receipt},
};

/// Losses that wait for somebody to ask. Count.
const LOST_MAX: usize = 65_536;

pub(crate) type Outcome = Result<Receipt, AppendError>;

/// Room that a record or a batch takes in its producer's bounds until it has its outcome.
#[derive(Debug)]
#[allow(dead_code, reason = "held, not read")]
pub(crate) struct Room {
    pub(crate) bytes: OwnedSemaphorePermit,
    pub(crate) batch: Option<OwnedSemaphorePermit>,
}

/// Where a caller gets its answer.
#[derive(Debug)]
pub(crate) enum Answer {
    /// For a record or a batch.
    Receipt(oneshot::Sender<Outcome>),
    /// For a transaction.
    Transacted(oneshot::Sender<Result<Transacted, AppendError>>),
}

/// Somebody who handed over a record, a batch or a transaction.
#[derive(Debug)]
pub(crate) struct Caller {
    /// None once it is told.
    answer: Option<Answer>,
    #[allow(dead_code, reason = "held, not read")]
    room: Room,
    /// Its first number. As long as it has none, it is behind all that have one.
    first: Sequence,
    /// How many numbers it has.
    count: u32,
    /// The parts that have an outcome while others have none.
    parts: Vec<Part>,
}

/// Numbers that have an outcome.
#[derive(Debug)]
struct Part {
    first: Sequence,
    count: u32,
    outcome: Outcome,
}

impl Caller {
    pub(crate) fn new(answer: Answer, room: Room) -> Self {
        Self { answer: Some(answer), room, first: Sequence(u64::MAX), count: 0, parts: Vec::new() }
    }

    /// Tells it. False if it knows something else already, or does not want to know.
    pub(crate) fn tell(&mut self, outcome: Outcome) -> bool {
        match self.answer.take() {
            Some(Answer::Receipt(to)) => to.send(outcome).is_ok(),
            Some(Answer::Transacted(to)) => {
                to.send(Err(outcome.err().unwrap_or(AppendError::Broken))).is_ok()
            }
            None => false,
        }
    }
}

impl Part {
    /// Whether its records are in the log.
    fn is_written(&self) -> bool {
        matches!(self.outcome, Ok(_) | Err(AppendError::AlreadyCommitted { .. }))
    }

    fn last(&self) -> Sequence {
        last(self.first, self.count)
    }

    /// What is lost with it, if its records are not written or not known to be.
    fn lost(&self) -> Option<Lost> {
        let why = self.outcome.as_ref().err().filter(|_| !self.is_written())?;
        Some(Lost { first: self.first, last: self.last(), why: why.clone() })
    }
}

/// Those who wait for an outcome, in the order in which they came. That is the order of their numbers, too.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    waiting: VecDeque<Caller>,
    /// The first failure since the last flush.
    failure: Option<AppendError>,
    /// What failed and was told to nobody.
    lost: Vec<Lost>,
}

impl Callers {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds one that has no numbers yet.
    pub(crate) fn push(&mut self, caller: Caller) {
        self.waiting.push_back(caller);
    }

    /// Gives the last `callers` their numbers, `count` to each. If the session has refused them, they are told.
    pub(crate) fn begin(&mut self, callers: usize, count: u32, taken: Result<Sequence, AppendRefused>) {
        let last = self.waiting.len() - callers..;
        match taken {
            Ok(first) => {
                for (place, caller) in (0..).zip(self.waiting.range_mut(last)) {
                    (caller.first, caller.count) = (first.plus(place * u64::from(count)), count);
                }
            }
            Err(refused) => {
                let why = AppendError::from(refused);
                self.waiting.drain(last).for_each(|mut caller| _ = caller.tell(Err(why.clone())));
                self.failure.get_or_insert(why);
            }
        }
    }

    /// The place of the caller that has this number.
    fn find(&self, number: Sequence) -> usize {
        self.waiting.partition_point(|caller| caller.first.plus(caller.count.into()) <= number)
    }

    /// The leader has a batch. Its callers are told, and it stays in flight until a majority has it.
    pub(crate) fn accepted(&mut self, receipt: &Receipt) {
        let at = self.find(receipt.first_sequence);
        let Some(caller) = self.waiting.get_mut(at) else { return };
        match receipt.records.cmp(&caller.count) {
            Ordering::Less => {} // the caller waits for the other parts, too
            Ordering::Equal => _ = caller.tell(Ok(receipt.clone())),
            Ordering::Greater => {
                let callers = self.waiting.range_mut(at..);
                callers.zip(receipt.of_records()).for_each(|(caller, receipt)| _ = caller.tell(Ok(receipt)));
            }
        }
    }

    /// A transaction was carried out.
    fn transacted(&mut self, first: Sequence, transacted: Transacted) {
        let caller = self.waiting.remove(self.find(first));
        if let Some(Answer::Transacted(to)) = caller.and_then(|caller| caller.answer) {
            // Who does not wait does not want to know.
            let _gone = to.send(Ok(transacted));
        }
    }

    /// What became of a batch, of a part of one, or of a transaction is known. `trouble` says why there is no
    /// connection.
    pub(crate) fn concluded(
        &mut self,
        first: Sequence,
        count: u32,
        fate: Fate,
        trouble: impl FnOnce() -> Option<Arc<LinkError>>,
    ) {
        let outcome = match fate {
            Fate::Written(place) => Ok(Receipt::of(first, place)),
            Fate::Transacted(transacted) => return self.transacted(first, transacted),
            Fate::Known => Err(AppendError::AlreadyCommitted { first, last: last(first, count) }),
            Fate::Failed(Failure::DeadlinePassed { last }) => {
                Err(AppendError::Unanswered { last, source: trouble() })
            }
            Fate::Failed(why) => Err(AppendError::Failed(why)),
            Fate::Unknown { last } => Err(AppendError::Unknown { last, source: trouble() }),
        };
        let at = self.find(first);
        let Some(caller) = self.waiting.get(at) else { return };
        match outcome {
            outcome if count <= caller.count => self.take(at, Part { first, count, outcome }),
            // Each record has a caller of its own.
            Ok(receipt) => receipt.of_records().for_each(|receipt| {
                self.take(at, Part { first: receipt.first_sequence, count: 1, outcome: Ok(receipt) });
            }),
            Err(why) => (first.0..).take(count as usize).for_each(|number| {
                self.take(at, Part { first: Sequence(number), count: 1, outcome: Err(why.clone()) });
            }),
        }
    }

    /// Takes the outcome of a part of what a caller handed over, or of all of it.
    fn take(&mut self, at: usize, part: Part) {
        let caller = &mut self.waiting[at];
        if part.count == caller.count {
            return self.settle(at, &[part]);
        }
        caller.parts.push(part);
        if caller.parts.iter().map(|part| part.count).sum::<u32>() == caller.count {
            let mut parts = mem::take(&mut caller.parts);
            parts.sort_by_key(|part| part.first);
            self.settle(at, &parts);
        }
    }

    /// Tells a caller what became of all its parts.
    fn settle(&mut self, at: usize, parts: &[Part]) {
        let Some(mut caller) = self.waiting.remove(at) else { return };
        let outcome = whole(parts);
        if let Err(why) = &outcome
            && !parts.iter().all(Part::is_written)
        {
            self.failure.get_or_insert_with(|| why.clone());
        }
        if !caller.tell(outcome) {
            parts.iter().filter_map(Part::lost).for_each(|lost| self.lose(lost));
        }
    }

    /// Notes what is lost without anybody having been told. What follows each other is one loss.
    fn lose(&mut self, lost: Lost) {
        let is_full = self.lost.len() >= LOST_MAX;
        match self.lost.last_mut() {
            Some(before) if before.last.plus(1) == lost.first => before.last = lost.last,
            // Nobody asks: the next flush fails in any case.
            _ if is_full => {}
            _ => self.lost.push(lost),
        }
    }

    /// The first failure since the last call.
    pub(crate) fn take_failure(&mut self) -> Option<AppendError> {
        self.failure.take()
    }

    /// What was lost since the last call.
    pub(crate) fn take_lost(&mut self) -> Vec<Lost> {
        mem::take(&mut self.lost)
    }
}

fn last(first: Sequence, count: u32) -> Sequence {
    first.plus(u64::from(count.max(1)) - 1)
}

/// The outcome of several parts, which follow each other.
fn whole(parts: &[Part]) -> Outcome {
    // That a part may still be written is worse news than that another one never will be.
    let unknown =
        parts.iter().find(|part| part.outcome.as_ref().is_err_and(|error| error.outcome().is_unknown()));
    if let Some(failed) = unknown.or_else(|| parts.iter().find(|part| !part.is_written()))
        && let Err(why) = &failed.outcome
    {
        return Err(match parts.iter().any(Part::is_written) {
            false => why.clone(),
            true => {
                let (first, last) = (failed.first, failed.last());
                AppendError::PartlyWritten { first, last, source: Box::new(why.clone()) }
            }
        });
    }
    let outcomes = parts.iter().map(|part| part.outcome.clone());
    outcomes.reduce(|all, next| Ok(all?.joined(&next?))).unwrap_or(Err(AppendError::Empty))
}

impl From<AppendRefused> for AppendError {
    fn from(refused: AppendRefused) -> Self {
        match refused {
            AppendRefused::Fenced { by } => Self::Fenced { by },
            AppendRefused::Empty => Self::Empty,
            AppendRefused::NotOpen | AppendRefused::Broken => Self::Broken,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;
    use crate::protocol::{Appended, Epoch, Offset};

    /// Makes callers with `count` numbers each. The first number is 5. Also returns where each caller gets its answer.
    fn waiting(callers: usize, count: u32) -> (Callers, Vec<oneshot::Receiver<Outcome>>) {
        let mut all = Callers::default();
        let told = (0..callers).map(|_| {
            let (answer, told) = oneshot::channel();
            let bytes = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            all.push(Caller::new(Answer::Receipt(answer), Room { bytes, batch: None }));
            told
        });
        let told = told.collect();
        all.begin(callers, count, Ok(Sequence(5)));
        (all, told)
    }

    fn place(offset: u64, count: u32) -> Appended {
        let (first, end) = (Offset(offset), Offset(offset + u64::from(count)));
        Appended { first, count, epoch: Epoch(1), duplicate: true, end, rest: Vec::new() }
    }

    fn written(offset: u64, count: u32) -> Fate {
        Fate::Written(place(offset, count))
    }

    const UNKNOWN: Fate = Fate::Unknown { last: None };
    const FAILED: Fate = Fate::Failed(Failure::Abandoned);

    /// A batch of the numbers 5 to 8, handed over as a whole, with outcomes for 5 to 6 and 7 to 8.
    fn whole_of(lower: Fate, upper: Fate) -> (Outcome, Callers) {
        let (mut callers, mut told) = waiting(1, 4);
        callers.concluded(Sequence(7), 2, upper, || None);
        assert!(told[0].try_recv().is_err(), "the other part has no outcome");
        callers.concluded(Sequence(5), 2, lower, || None);
        (told[0].try_recv().unwrap(), callers)
    }

    #[test]
    fn the_receipts_of_two_parts_are_one() {
        let (told, callers) = whole_of(written(10, 2), written(30, 2));
        let told = told.unwrap();
        let places: Vec<_> = told.places().map(|place| (place.offset.0, place.count)).collect();
        assert_eq!((told.first_sequence, told.last_offset), (Sequence(5), Offset(31)));
        assert_eq!(places, [(10, 2), (30, 2)]);
        assert!(callers.failure.is_none() && callers.lost.is_empty());
    }

    #[test]
    fn what_is_written_in_part_is_never_called_not_written() {
        let (told, callers) = whole_of(written(10, 2), UNKNOWN);
        let Err(AppendError::PartlyWritten { first: Sequence(7), last: Sequence(8), source }) = told else {
            panic!("{told:?}");
        };
        assert!(source.outcome().is_unknown() && callers.failure.is_some() && callers.lost.is_empty());
        let (told, _) = whole_of(Fate::Known, UNKNOWN);
        assert!(matches!(told, Err(AppendError::PartlyWritten { .. })), "{told:?}");
        let (told, _) = whole_of(Fate::Known, written(30, 2));
        assert!(matches!(told, Err(AppendError::AlreadyCommitted { first: Sequence(5), .. })), "{told:?}");
        let (told, _) = whole_of(UNKNOWN, FAILED);
        assert!(matches!(told, Err(AppendError::Unknown { .. })), "{told:?}");
        let (told, _) = whole_of(FAILED, UNKNOWN);
        assert!(matches!(told, Err(AppendError::Unknown { .. })), "a part may be written: {told:?}");
    }

    #[test]
    fn each_record_is_told_what_became_of_its_part() {
        let (mut callers, mut told) = waiting(4, 1);
        callers.concluded(Sequence(6), 2, written(40, 2), || None);
        callers.concluded(Sequence(5), 1, Fate::Known, || None);
        drop(told.remove(3));
        callers.concluded(Sequence(8), 1, UNKNOWN, || None);
        assert_eq!(callers.len(), 0);
        assert!(matches!(told[0].try_recv().unwrap(), Err(AppendError::AlreadyCommitted { .. })));
        assert_eq!(told[1].try_recv().unwrap().unwrap().first_offset, Offset(40));
        assert_eq!(told[2].try_recv().unwrap().unwrap().first_offset, Offset(41));
        let lost: Vec<_> = callers.lost.iter().map(|lost| (lost.first.0, lost.last.0)).collect();
        assert_eq!(lost, [(8, 8)], "nobody waited for it");
    }

    #[test]
    fn what_was_called_accepted_and_is_not_written_is_lost() {
        for (callers, count) in [(1, 4), (4, 1)] {
            let (mut callers, mut told) = waiting(callers, count);
            callers.accepted(&Receipt::of(Sequence(5), place(10, 4)));
            assert!(told.iter_mut().all(|told| told.try_recv().unwrap().is_ok()));
            callers.concluded(Sequence(5), 4, UNKNOWN, || None);
            let lost: Vec<_> = callers.lost.iter().map(|lost| (lost.first.0, lost.last.0)).collect();
            assert_eq!(lost, [(5, 8)]);
        }
    }
}
