//! The checker: it takes a history event by event, and says at the end which promises were broken.
//!
//! The checker judges some things at once: it compares the logs with each other, each reader with itself, and
//! reported ends of the log with earlier acknowledgements. The rest waits for [`Checker::finish`], because only then
//! the content of the log is known.

mod judgement;

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::{
    Event, KeysEvent, Place, Run, Violation,
    attempts::{Attempt, Attempts, Fate},
    held::{Follows, Held, HeldRun, Mark, What},
    keys::KeysChecker,
};

/// Violations that the checker keeps. It only counts the others. Count.
const VIOLATIONS_MAX: usize = 100;

/// What a history contains. Counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Seen {
    /// Batches that clients sent.
    pub requests: u64,
    /// Batches that were acknowledged.
    pub written: u64,
    /// Acknowledged batches that the broker recognised as written before.
    pub duplicates: u64,
    /// Batches that the broker called written before, without their place.
    pub known: u64,
    /// Batches that were definitely refused.
    pub refused: u64,
    /// Batches whose outcome is unknown.
    pub unknown: u64,
    /// Acknowledged records, each counted once.
    pub records: u64,
    /// Records in the log.
    pub held: u64,
    /// Logs that were read to the end.
    pub logs: u64,
    /// Records that readers received.
    pub read: u64,
    /// Answers that say where the log ends.
    pub ends: u64,
    /// Answers about keys.
    pub keys: u64,
    /// Batches in the log whose content could not be compared, because no attempt had the same borders.
    pub incomparable: u64,
    /// Faults that a test has caused or repaired.
    pub faults: u64,
}

/// The verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// What the history contains.
    pub seen: Seen,
    /// The first hundred violations.
    pub violations: Vec<Violation>,
    /// Number of all violations.
    pub broken: u64,
}

impl Verdict {
    /// True if every promise was kept.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.broken == 0
    }
}

/// How far a log was compared with the reference log.
#[derive(Debug, Default)]
struct Compared {
    runs: usize,
    marks: usize,
    differs: bool,
    end: Option<u64>,
}

/// What a reader received.
#[derive(Debug, Default)]
struct Reading {
    runs: Vec<HeldRun>,
    next: Option<u64>,
}

/// What a client was told about sequence numbers.
#[derive(Debug)]
enum Told {
    Sealed { producer: u32, sequence: u64 },
    Committed { producer: u32, sequence: u64, offset: Option<u64>, epoch: Option<u64> },
    UsedUpTo { producer: u32, next: u64 },
}

/// See the file's header.
#[derive(Debug, Default)]
pub struct Checker {
    /// Number of brokers, once the history has named it.
    brokers: Option<u64>,
    ids: HashMap<String, u32>,
    attempts: Vec<Attempts>,
    /// Attempts without an outcome: the producer, and the place in its list.
    open: HashMap<u64, (u32, usize)>,
    told: Vec<Told>,
    /// Open questions about the end of the log, each with a lower bound for that end when the question was asked.
    questions: HashMap<u64, u64>,
    /// Open questions about numbers: the producer, and how far its numbers were at least used up when the question
    /// was asked.
    inquiries: HashMap<u64, (u32, u64)>,
    /// One past the highest offset that a client knows to be written.
    known_end: u64,
    /// The highest end of the log in any answer, and the question that it answers.
    told_end: (u64, u64),
    held: Held,
    /// The broker with the reference log, which is in `held`.
    reference: Option<u64>,
    others: BTreeMap<u64, Compared>,
    readings: BTreeMap<u64, Reading>,
    keys: KeysChecker,
    seen: Seen,
    violations: Vec<Violation>,
    broken: u64,
}

impl Checker {
    /// A checker that has seen nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes the next event.
    pub fn push(&mut self, event: &Event) {
        match event {
            Event::Began { brokers } => self.brokers = Some(*brokers),
            Event::Invoked { .. } => self.invoked(event),
            Event::Cut { id, count, rest } => self.cut(*id, *count, *rest),
            Event::Written { id, places, duplicate } => self.written(*id, places, *duplicate),
            Event::Known { id } => self.known(*id),
            Event::Refused { id, .. } => {
                self.seen.refused += 1;
                self.settle(*id, Fate::Refused);
            }
            // [`Checker::finish`] adds the attempts that are still open at the end.
            Event::Unknown { id, .. } => {
                self.seen.unknown += 1;
                self.settle(*id, Fate::Unknown);
            }
            Event::Sealed { producer, sequence } => {
                let producer = self.used_up_to(producer, sequence.saturating_add(1));
                self.told.push(Told::Sealed { producer, sequence: *sequence });
            }
            Event::Committed { producer, sequence, offset, epoch } => {
                let producer = self.used_up_to(producer, sequence.saturating_add(1));
                let (sequence, offset, epoch) = (*sequence, *offset, *epoch);
                self.told.push(Told::Committed { producer, sequence, offset, epoch });
            }
            Event::Inquired { id, producer } => self.inquired(*id, producer),
            Event::Stands { id, next } => {
                if let Some(producer) = self.told_open(*id, *next) {
                    self.attempts[producer as usize].use_up(*next);
                    self.told.push(Told::UsedUpTo { producer, next: *next });
                }
            }
            Event::Open { id, sequence } => _ = self.told_open(*id, *sequence),
            Event::Asked { id } => {
                if self.questions.insert(*id, self.known_end).is_some() {
                    self.unsound(format!("question {id} is asked twice"));
                }
            }
            Event::Answered { id, end } => self.answered(*id, *end),
            Event::Subscribed { reader, from } => self.subscribed(*reader, *from),
            Event::Read { reader, run } => self.read(*reader, run),
            Event::Held { broker, run } => self.log_holds(*broker, run),
            Event::GaveUp { broker, producer, first, end } => {
                self.log_marks(*broker, producer, What::GaveUp { first: *first, end: *end });
            }
            Event::Granted { broker, producer, epoch } => {
                self.log_marks(*broker, producer, What::Granted { epoch: *epoch });
            }
            Event::Ended { broker, end } => self.log_ends(*broker, *end),
            Event::Keys(event) => {
                self.seen.keys += u64::from(matches!(event, KeysEvent::Told { .. }));
                let broken = self.keys.push(event);
                broken.into_iter().for_each(|broken| self.violated(broken.into()));
            }
            Event::Fault { .. } => self.seen.faults += 1,
        }
    }

    fn known(&mut self, id: u64) {
        self.seen.known += 1;
        if let Some((producer, attempt)) = self.settle(id, Fate::Known) {
            self.attempts[producer as usize].use_up(attempt.end());
        }
    }

    /// The first violation so far.
    #[must_use]
    pub fn violation(&self) -> Option<&Violation> {
        self.violations.first()
    }

    /// Judges the whole history.
    #[must_use]
    pub fn finish(mut self) -> Verdict {
        self.seen.unknown += self.open.len() as u64;
        match self.brokers {
            None => self.unsound("it does not say how many brokers there were".into()),
            Some(brokers) if brokers != self.seen.logs => {
                self.unsound(format!(
                    "of {brokers} brokers there are {} logs to compare it with",
                    self.seen.logs
                ));
            }
            Some(_) => {}
        }
        self.seen.held = self.held.end();
        self.seen.records = self.attempts.iter().map(Attempts::acknowledged).sum();
        for producer in 0..self.attempts.len() {
            if let Some(epoch) = self.attempts[producer].sort() {
                let name = &self.attempts[producer].name;
                self.unsound(format!("numbers of {name} were sent twice under epoch {epoch}"));
            }
        }
        self.check_ends();
        self.check_log();
        self.check_attempts();
        self.check_told();
        self.check_readings();
        self.keys.finish().into_iter().for_each(|broken| self.violated(broken.into()));
        Verdict { seen: self.seen, violations: self.violations, broken: self.broken }
    }

    fn violated(&mut self, violation: Violation) {
        self.broken += 1;
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(violation);
        }
    }

    fn unsound(&mut self, what: String) {
        self.violated(Violation::Unsound(what));
    }

    fn id(&mut self, producer: &str) -> u32 {
        if let Some(id) = self.ids.get(producer) {
            return *id;
        }
        let id = u32::try_from(self.attempts.len()).expect("less than four billion producers");
        self.ids.insert(producer.to_owned(), id);
        self.attempts.push(Attempts::new(producer));
        id
    }

    fn name(&self, producer: u32) -> String {
        self.attempts[producer as usize].name.clone()
    }
}

/// What clients and readers were told.
impl Checker {
    fn invoked(&mut self, event: &Event) {
        let Event::Invoked { id, producer, epoch, first, count, digest } = event else { return };
        self.seen.requests += 1;
        let (log_end, number) = (self.known_end, self.id(producer));
        let attempts = &mut self.attempts[number as usize];
        let place = attempts.count();
        let same = attempts.add(*epoch, *first, *count, *digest, log_end);
        if *count == 0 || !same {
            self.unsound(format!(
                "attempt {id}: {producer}/{first} was sent with other content before, or is empty"
            ));
        }
        if self.open.insert(*id, (number, place)).is_some() {
            self.unsound(format!("attempt {id} begins twice"));
        }
    }

    fn cut(&mut self, id: u64, count: u32, rest: u64) {
        let behind = self.open.get(&id).copied().and_then(|(producer, place)| {
            let place = self.attempts[producer as usize].cut(place, count)?;
            Some((producer, place))
        });
        let is_cut = behind.is_some_and(|behind| self.open.insert(rest, behind).is_none());
        if !is_cut {
            self.unsound(format!("attempt {id} cannot be cut behind {count} records, to begin {rest} there"));
        }
    }

    fn written(&mut self, id: u64, places: &[Place], duplicate: bool) {
        self.seen.written += 1;
        self.seen.duplicates += u64::from(duplicate);
        let told: u64 = places.iter().map(|place| u64::from(place.count)).sum();
        let Some((producer, attempt)) = self.settle(id, Fate::Written(places.to_vec())) else { return };
        let Attempt { floor, mut first, count, .. } = attempt;
        if told != u64::from(count) {
            self.unsound(format!("attempt {id} has {count} records, {told} were told to be written"));
        }
        self.attempts[producer as usize].use_up(attempt.end());
        for place in places {
            if place.offset < floor {
                let (producer, sequence, offset) = (self.name(producer), first, place.offset);
                self.violated(Violation::OutOfTime { producer, sequence, offset, end: floor });
            }
            first = first.saturating_add(place.count.into());
            self.known_end = self.known_end.max(place.end());
        }
    }

    /// Notes the outcome of an attempt. Returns its producer and the attempt.
    fn settle(&mut self, id: u64, fate: Fate) -> Option<(u32, Attempt)> {
        let Some((producer, place)) = self.open.remove(&id) else {
            self.unsound(format!("attempt {id} has an outcome and did not begin, or has two"));
            return None;
        };
        let attempt = self.attempts[producer as usize].at(place);
        attempt.fate = fate;
        Some((producer, attempt.clone()))
    }

    /// Notes that a client was told that all numbers of a producer below `next` are used up.
    fn used_up_to(&mut self, producer: &str, next: u64) -> u32 {
        let producer = self.id(producer);
        self.attempts[producer as usize].use_up(next);
        producer
    }

    fn inquired(&mut self, id: u64, producer: &str) {
        let producer = self.id(producer);
        let used = self.attempts[producer as usize].used();
        if self.inquiries.insert(id, (producer, used)).is_some() {
            self.unsound(format!("question {id} is asked twice"));
        }
    }

    /// Takes an answer that calls this number open. Returns the producer.
    fn told_open(&mut self, id: u64, told: u64) -> Option<u32> {
        let Some((producer, used)) = self.inquiries.remove(&id) else {
            self.unsound(format!("question {id} is answered and was not asked"));
            return None;
        };
        if told < used {
            let producer = self.name(producer);
            self.violated(Violation::StaleStream { id, producer, told, used });
        }
        Some(producer)
    }

    fn answered(&mut self, id: u64, told: u64) {
        self.seen.ends += 1;
        self.known_end = self.known_end.max(told);
        self.told_end = self.told_end.max((told, id));
        match self.questions.remove(&id) {
            Some(end) if told < end => self.violated(Violation::StaleEnd { id, told, end }),
            Some(_) => {}
            None => self.unsound(format!("question {id} is answered and was not asked")),
        }
    }

    fn subscribed(&mut self, reader: u64, from: u64) {
        let reading = Reading { next: Some(from), runs: Vec::new() };
        if self.readings.insert(reader, reading).is_some() {
            self.unsound(format!("reader {reader} begins twice"));
        }
    }

    fn read(&mut self, reader: u64, run: &Run) {
        self.seen.read += u64::from(run.count);
        let run = HeldRun::new(self.id(&run.producer), run);
        let reading = self.readings.entry(reader).or_default();
        let expected = reading.next.replace(run.end_offset()).unwrap_or(run.offset);
        self.known_end = self.known_end.max(run.end_offset());
        reading.runs.push(run);
        if expected != run.offset {
            self.violated(Violation::Misread { reader, expected, found: run.offset });
        }
    }
}

/// What the logs hold.
impl Checker {
    fn log_holds(&mut self, broker: u64, run: &Run) {
        let producer = self.id(&run.producer);
        let held = HeldRun::new(producer, run);
        if *self.reference.get_or_insert(broker) != broker {
            return self.compare(broker, held.offset, |compared, reference| {
                compared.runs += 1;
                reference.runs.get(compared.runs - 1) == Some(&held)
            });
        }
        let expected = self.held.end();
        if held.offset != expected {
            self.violated(Violation::NotDense { broker, expected, found: held.offset });
        }
        let follows = self.held.push(held);
        self.check_follows(follows, producer, held.epoch, held.first, held.offset);
    }

    fn log_marks(&mut self, broker: u64, producer: &str, what: What) {
        let producer = self.id(producer);
        let offset = self.held.end();
        if *self.reference.get_or_insert(broker) != broker {
            return self.compare(broker, offset, |compared, reference| {
                compared.marks += 1;
                let mark = Mark { behind: compared.runs, producer, what };
                reference.marks.get(compared.marks - 1) == Some(&mark)
            });
        }
        let follows = self.held.mark(producer, what);
        let (epoch, sequence) = match what {
            What::GaveUp { first, .. } => (0, first),
            What::Granted { epoch } => (epoch, 0),
        };
        self.check_follows(follows, producer, epoch, sequence, offset);
    }

    fn check_follows(&mut self, follows: Follows, producer: u32, epoch: u64, sequence: u64, offset: u64) {
        let producer = self.name(producer);
        self.violated(match follows {
            Follows::Well => return,
            Follows::Empty => Violation::Empty { producer, offset },
            Follows::Fenced { by } => Violation::FencedAndWritten { producer, sequence, epoch, offset, by },
            Follows::Reused { before } => Violation::EpochReused { producer, epoch, before },
            Follows::Gap { from, to } => Violation::Gap { producer, from, to },
            Follows::Doubled => Violation::Doubled { producer, sequence, offset },
            Follows::Reordered { before } => Violation::Reordered { producer, sequence, offset, before },
        });
    }

    /// Compares the next item of a log with the reference log. After the first difference, it compares nothing more
    /// of that log.
    fn compare(&mut self, broker: u64, offset: u64, same: impl FnOnce(&mut Compared, &Held) -> bool) {
        let compared = self.others.entry(broker).or_default();
        if compared.differs || same(compared, &self.held) {
            return;
        }
        compared.differs = true;
        let reference = self.reference.unwrap_or(broker);
        self.violated(Violation::LogsDiffer { broker, reference, offset });
    }

    fn log_ends(&mut self, broker: u64, end: u64) {
        self.seen.logs += 1;
        if *self.reference.get_or_insert(broker) == broker {
            let found = self.held.end();
            if found != end {
                self.violated(Violation::NotDense { broker, expected: end, found });
            }
        } else {
            self.others.entry(broker).or_default().end = Some(end);
        }
    }
}
