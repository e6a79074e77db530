//! One producer: which sequence number comes next, and what became of the earlier ones.
//! `judge_append` recognises a repetition (a duplicate).
//!
//! ```text
//!   0                          window                        next
//!   │  written, forgotten  │ batch │ batch │ sealed │ batch │  not yet
//!   ▼  one by one          ▼       ▼       ▼        ▼       ▼
//!   ├──────────┬─sealed─┬──┼───────┼───────┼────────┼───────┼─ ─ ─
//! ```
//!
//! Every number below `next` has one of two fates, for ever: it is written, or it is sealed. For the newest numbers,
//! the window also knows where they lie and what they hold. For older ones the producer knows only the fate.
//!
//! A batch is judged in this order: is the producer retired, are numbers sealed, are all numbers written (in *any*
//! epoch), is the epoch current, do some numbers overlap, is there a gap. The numbers come before the epoch, so that
//! a fenced producer still learns what became of its batches.
//!
//! **Equal content does not prove a repetition.** Two writers under one name may each append the line `tick`. So the
//! window keeps the epoch of each batch, and compares it with the sender's:
//!
//! - A later epoch wrote these numbers. Then they hold other records, even if the content is equal, and the sender is
//!   fenced.
//! - An older epoch wrote them. Then the sender means those records: the answer to its opening told it where its own
//!   numbers begin.

use std::sync::Arc;

use imbl::OrdMap;
use sequor_protocol::batch::Batch;
use sequor_protocol::limits::{IN_FLIGHT_BATCHES_MAX, SEAL_REACH_MAX, SEALS_MAX, SHOWN_BATCHES_MAX, SHOWN_SEALS_MAX};
use sequor_protocol::{self as wire, Epoch, Instance, Offset, ProducerId, Refusal, Remembered, Resolved, Sequence, Span};
use serde::{Deserialize, Serialize};

use super::window::{Slot, Window};
use crate::keys::commit::{Commit, Outcome};
use crate::tally::{Tally, halves};

/// What the table knows of one name or one session. A session has an empty name.
///
/// Invariants:
/// 1. `epoch` is at least 1, and rises by exactly 1 with each opening by another instance.
/// 2. Every number below `next` is either written or in `sealed`, never both. No number from `next` on is either.
/// 3. From the first batch of `window` on, the window and `sealed` cover every number below `next`. Offsets rise with
///    the numbers.
/// 4. The newest batch stays in the window even if it is settled, so that a successor can compare its input with it.
/// 5. Intervals in `sealed` neither overlap nor touch.
/// 6. `epoch` has written the written numbers from `own_from` on. Older epochs have written those before.
/// 7. A retired producer has an empty window and no intervals, because nobody looks anything up in it again.
/// 8. `sealed_tally` is the sum of `sealed`.
#[derive(Clone, Debug)]
pub(crate) struct Producer {
    pub(crate) name: Arc<str>,
    pub(crate) epoch: Epoch,
    pub(crate) instance: Instance,
    pub(crate) opened_at: Offset,
    /// The next number at the time when this epoch was granted. Only this epoch has written numbers from there on.
    own_from: Sequence,
    pub(crate) next: Sequence,
    window: Window,
    /// For each interval, its first number, and one past its last.
    sealed: OrdMap<Sequence, Sequence>,
    pub(crate) retired: bool,
    pub(crate) note: Arc<str>,
    /// The hash of name and note.
    words_tally: Tally,
    sealed_tally: Tally,
}

/// The verdict on a transaction that the producer does not refuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionVerdict {
    /// Its numbers are the next ones.
    Next,
    /// It was done before.
    Done {
        /// What came of it.
        outcome: Outcome,
        /// The end of the log when it was decided.
        end: Offset,
    },
}

/// The numbers that a client wants to write, and its epoch.
#[derive(Clone, Copy, Debug)]
struct Claim {
    epoch: Epoch,
    first: Sequence,
    end: Sequence,
}

/// The verdict on a batch that the producer does not refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendVerdict {
    /// Its numbers are the next ones.
    Next,
    /// The same batch is already written: the borders and the digest are the same.
    Known(Span),
    /// Its numbers are written, but in batches with other borders. Only the log can tell whether the content is the
    /// same.
    Regrouped {
        /// Where the log holds these numbers, in their order.
        places: Vec<Span>,
    },
}

impl Producer {
    pub(crate) fn new(name: Arc<str>, end: Offset) -> Self {
        Self {
            words_tally: tally_of_words(&name, ""),
            note: "".into(),
            sealed_tally: Tally::default(),
            name,
            epoch: Epoch(0),
            instance: Instance::default(),
            opened_at: end,
            own_from: Sequence(0),
            next: Sequence(0),
            window: Window::default(),
            sealed: OrdMap::new(),
            retired: false,
        }
    }

    /// Judges a batch. See the module's header for the order.
    pub(crate) fn judge_append(&self, batch: &Batch) -> Result<AppendVerdict, Refusal> {
        let claim = Claim { epoch: batch.epoch(), first: batch.first_sequence(), end: batch.end_sequence() };
        if self.is_next(claim)? { Ok(AppendVerdict::Next) } else { self.lookup(claim, batch) }
    }

    /// Judges a transaction that wants the numbers `first..end`.
    pub(crate) fn judge_commit(
        &self,
        epoch: Epoch,
        (first, end): (Sequence, Sequence),
        digest: [u8; 16],
    ) -> Result<TransactionVerdict, Refusal> {
        let claim = Claim { epoch, first, end };
        if self.is_next(claim)? {
            return Ok(TransactionVerdict::Next);
        }
        if self.is_of_another(claim) {
            return Err(self.fenced());
        }
        match self.window.at(first) {
            None => Err(Refusal::AlreadyCommitted { next: self.next }),
            Some(&Slot { first: begin, digest: known, outcome: Some(outcome), offset, .. })
                if begin == first && known == digest =>
            {
                Ok(TransactionVerdict::Done { outcome, end: offset })
            }
            Some(slot) => Err(Refusal::SequenceReused { first, offset: slot.offset }),
        }
    }

    /// Whether these numbers are the next ones. `false` means that all of them are written already. Every other case
    /// is a refusal.
    fn is_next(&self, Claim { epoch, first, end }: Claim) -> Result<bool, Refusal> {
        self.check_retired()?;
        if let Some((first, end)) = self.sealed_within(first, end) {
            return Err(Refusal::Sealed { first, end });
        }
        if end <= self.next {
            return Ok(false);
        }
        self.check_epoch(epoch)?;
        if first < self.next {
            return Err(Refusal::PartlyCommitted { up_to: self.next });
        }
        if first > self.next {
            return Err(Refusal::SequenceGap { expected: self.next, found: first });
        }
        Ok(true)
    }

    /// None of its records lies at or behind this offset. None if it is retired, and has forgotten that.
    pub(crate) fn reach(&self) -> Option<Offset> {
        let end = |slot: &Slot| slot.offset.plus(if slot.outcome.is_none() { slot.count.into() } else { 0 });
        (!self.retired).then(|| self.window.iter().last().map(end).unwrap_or_default())
    }

    pub(crate) fn check_retired(&self) -> Result<(), Refusal> {
        if self.retired { Err(Refusal::Retired) } else { Ok(()) }
    }

    pub(crate) fn check_epoch(&self, epoch: Epoch) -> Result<(), Refusal> {
        if epoch == self.epoch { Ok(()) } else { Err(self.fenced()) }
    }

    pub(crate) fn fenced(&self) -> Refusal {
        Refusal::Fenced { by: self.epoch, at: self.opened_at, next: self.next }
    }

    /// The first sealed interval that has a number in `first..end`.
    fn sealed_within(&self, first: Sequence, end: Sequence) -> Option<(Sequence, Sequence)> {
        if self.sealed.is_empty() {
            return None;
        }
        let before = self.sealed.get_prev(&first).filter(|&(_, &sealed_end)| sealed_end > first);
        let (&from, &to) =
            before.or_else(|| self.sealed.get_next(&first).filter(|&(&from, _)| from < end))?;
        Some((from, to))
    }

    /// The verdict on a batch whose numbers are all written.
    fn lookup(&self, claim: Claim, batch: &Batch) -> Result<AppendVerdict, Refusal> {
        let Claim { first, end, .. } = claim;
        if self.is_of_another(claim) {
            return Err(self.fenced());
        }
        let Some(slot) = self.window.at(first) else {
            return Err(Refusal::AlreadyCommitted { next: self.next });
        };
        let mut written = self.window.from(first).take_while(|slot| slot.first < end);
        if let Some(commit) = written.find(|slot| slot.outcome.is_some()) {
            return Err(Refusal::SequenceReused { first: commit.first.max(first), offset: commit.offset });
        }
        if slot.first != first || slot.count != batch.count() {
            return Ok(AppendVerdict::Regrouped { places: self.places(first, end) });
        }
        if slot.digest != batch.digest() {
            return Err(Refusal::SequenceReused { first, offset: slot.offset });
        }
        Ok(AppendVerdict::Known(Span { offset: slot.offset, count: slot.count, epoch: slot.epoch }))
    }

    /// Whether a later epoch than the sender's has written any of these numbers.
    fn is_of_another(&self, Claim { epoch, first, end }: Claim) -> bool {
        let mut written = self.window.from(first).take_while(|slot| slot.first < end);
        !sequor_wal::bugs::is_planted("equal-is-mine")
            && epoch < self.epoch
            && (end > self.own_from || written.any(|slot| slot.epoch > epoch))
    }

    /// Where the numbers `first..end` lie, and which epochs wrote them.
    fn places(&self, first: Sequence, end: Sequence) -> Vec<Span> {
        let mut places: Vec<Span> = Vec::new();
        for slot in self.window.from(first).take_while(|slot| slot.first < end) {
            let skipped = first.0.saturating_sub(slot.first.0);
            let taken = end.min(slot.end()).0 - slot.first.0 - skipped;
            let count = u32::try_from(taken).expect("no more than the batch's count, which is a u32");
            let place = Span { offset: slot.offset.plus(skipped), count, epoch: slot.epoch };
            match places.last_mut() {
                Some(last) if last.is_followed_by(&place) => last.count += count,
                _ => places.push(place),
            }
        }
        debug_assert_eq!(places.iter().map(|place| u64::from(place.count)).sum::<u64>(), end.0 - first.0);
        places
    }

    /// What a seal up to and including `sequence` would do. `Ok(Err(…))` if the fate of that number is already known.
    /// `Ok(Ok(first))` if it would seal all numbers from `first` on. It is refused if the producer is retired, if the
    /// epoch is not the current one, if the number is too far ahead, or if there are too many sealed intervals.
    pub(crate) fn judge_seal(
        &self,
        epoch: Epoch,
        sequence: Sequence,
    ) -> Result<Result<Sequence, Resolved>, Refusal> {
        match self.resolve(sequence)? {
            Resolved::Open => {}
            known @ (Resolved::Committed { .. } | Resolved::Sealed) => return Ok(Err(known)),
        }
        self.check_epoch(epoch)?;
        if sequence.0 - self.next.0 >= SEAL_REACH_MAX {
            return Err(Refusal::SequenceGap { expected: self.next, found: sequence });
        }
        if self.sealed.len() >= SEALS_MAX && !self.ends_sealed() {
            return Err(Refusal::SealsFull { limit: SEALS_MAX as u64 });
        }
        Ok(Ok(self.next))
    }

    /// Judges a retirement: `Ok(Some(…))` if the producer is already retired.
    pub(crate) fn judge_retire(&self, epoch: Epoch) -> Result<Option<wire::Retired>, Refusal> {
        if self.retired {
            return Ok(Some(wire::Retired { next: self.next }));
        }
        self.check_epoch(epoch).map(|()| None)
    }

    /// Whether the number before `next` is sealed.
    fn ends_sealed(&self) -> bool {
        self.sealed.get_max().is_some_and(|(_, end)| *end == self.next)
    }

    /// What became of one number.
    pub(crate) fn resolve(&self, sequence: Sequence) -> Result<Resolved, Refusal> {
        self.check_retired()?;
        if sequence >= self.next {
            return Ok(Resolved::Open);
        }
        if self.sealed_within(sequence, sequence.plus(1)).is_some() {
            return Ok(Resolved::Sealed);
        }
        let slot = self.window.at(sequence);
        Ok(Resolved::Committed {
            offset: slot
                .filter(|slot| slot.outcome.is_none())
                .map(|slot| slot.offset.plus(sequence.0 - slot.first.0)),
            epoch: slot.map(|slot| slot.epoch).or((sequence >= self.own_from).then_some(self.epoch)),
        })
    }

    pub(crate) fn absorb_open(&mut self, instance: Instance, epoch: Epoch, end: Offset) {
        debug_assert_eq!(self.epoch.plus(1), epoch, "an opening raises the epoch by one");
        self.epoch = epoch;
        self.instance = instance;
        self.opened_at = end;
        self.own_from = self.next;
    }

    pub(crate) fn absorb_append(&mut self, batch: &Batch, settled: Sequence, offset: Offset) {
        let (first, count) = (batch.first_sequence(), batch.count());
        debug_assert_eq!(first, self.next, "a batch is absorbed only where the table expects it");
        let (epoch, digest) = (batch.epoch(), batch.digest());
        self.absorb(Slot { first, count, offset, epoch, outcome: None, digest }, settled);
    }

    pub(crate) fn absorb_commit(&mut self, commit: &Commit, offset: Offset) {
        let Commit { first, count, epoch, digest, settled, .. } = *commit;
        let outcome = Some(commit.outcome());
        self.absorb(Slot { first, count, offset, epoch, outcome, digest }, settled.min(first));
    }

    fn absorb(&mut self, slot: Slot, settled: Sequence) {
        self.next = slot.end();
        self.window.push(slot);
        // The window forgets, one by one, the batches that the client will not send again.
        self.window.trim(|len, oldest| len > IN_FLIGHT_BATCHES_MAX || oldest.end() <= settled);
    }

    pub(crate) fn absorb_seal(&mut self, first: Sequence, end: Sequence) {
        debug_assert_eq!(first, self.next, "a seal begins where nothing is written yet");
        let touching = self.sealed.get_max().filter(|(_, before)| *before == first);
        let first = touching.map_or(first, |(before, _)| *before);
        self.put_seal(first, end);
        self.next = end;
    }

    pub(crate) fn absorb_note(&mut self, note: &str) {
        self.note = note.into();
        self.words_tally = tally_of_words(&self.name, note);
    }

    pub(crate) fn absorb_retire(&mut self) {
        self.retired = true;
        self.window = Window::default();
        self.sealed = OrdMap::new();
        self.sealed_tally = Tally::default();
    }

    pub(crate) fn show(&self, id: ProducerId) -> wire::Producer {
        let batches = || self.window.iter().filter(|slot| slot.outcome.is_none());
        let hidden = batches().count().saturating_sub(SHOWN_BATCHES_MAX);
        let batches = batches().skip(hidden).map(|slot| Remembered {
            first: slot.first,
            count: slot.count,
            offset: slot.offset,
            epoch: slot.epoch,
            digest: slot.digest,
        });
        let hidden = self.sealed.len().saturating_sub(SHOWN_SEALS_MAX);
        let sealed = self.sealed.iter().skip(hidden).map(|(&first, &end)| (first, end));
        wire::Producer {
            name: self.name.to_string(),
            id,
            epoch: self.epoch,
            instance: self.instance,
            next: self.next,
            batches: batches.collect(),
            sealed: sealed.collect(),
            given_up: self.sealed.iter().map(|(first, end)| end.0 - first.0).sum(),
            retired: self.retired,
            note: self.note.to_string(),
        }
    }

    /// The hash of everything that is known of the producer.
    pub(crate) fn tally(&self, id: ProducerId) -> Tally {
        let [low, high] = halves(self.instance.0);
        let [words, window, sealed] =
            [self.words_tally, self.window.tally(), self.sealed_tally].map(|Tally(sum)| sum);
        let numbers = [self.epoch.0, self.opened_at.0, self.own_from.0, self.next.0, self.retired.into()];
        let [epoch, opened_at, own_from, next, retired] = numbers;
        Tally::of([id.0, words, epoch, opened_at, own_from, next, retired, low, high, window, sealed])
    }

    /// The producer, for a checkpoint.
    pub(crate) fn image(&self, id: ProducerId) -> Image {
        let slots = self.window.iter().copied().collect();
        let sealed = self.sealed.iter().map(|(&first, &end)| (first, end)).collect();
        let Self { epoch, instance, opened_at, own_from, next, retired, .. } = *self;
        let (name, note) = (self.name.to_string(), self.note.to_string());
        Image { id, name, epoch, instance, opened_at, own_from, next, slots, sealed, retired, note }
    }

    /// Reads a producer from a checkpoint.
    pub(crate) fn from_image(image: Image) -> Self {
        let mut producer = Self::new(image.name.into(), image.opened_at);
        let Image { epoch, instance, own_from, next, retired, .. } = image;
        producer.epoch = epoch;
        producer.absorb_note(&image.note);
        (producer.instance, producer.own_from, producer.next, producer.retired) =
            (instance, own_from, next, retired);
        image.slots.into_iter().for_each(|slot| producer.window.push(slot));
        image.sealed.into_iter().for_each(|(first, end)| producer.put_seal(first, end));
        producer
    }

    fn put_seal(&mut self, first: Sequence, end: Sequence) {
        self.sealed_tally += Tally::of([first.0, end.0]);
        if let Some(before) = self.sealed.insert(first, end) {
            self.sealed_tally -= Tally::of([first.0, before.0]);
        }
    }
}

fn tally_of_words(name: &str, note: &str) -> Tally {
    Tally::of([name, note].map(|words| Tally::of_bytes(words.as_bytes()).0))
}

/// A producer in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Image {
    pub(crate) id: ProducerId,
    pub(crate) name: String,
    epoch: Epoch,
    instance: Instance,
    opened_at: Offset,
    own_from: Sequence,
    next: Sequence,
    slots: Vec<Slot>,
    sealed: Vec<(Sequence, Sequence)>,
    retired: bool,
    note: String,
}
