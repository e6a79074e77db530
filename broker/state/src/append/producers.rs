//! The table of producers: who may write which sequence number next, and what became of the earlier ones.
//!
//! Other logs let duplicates in for these reasons. This table prevents each of them:
//!
//! * *The table forgets.* Other logs forget a producer after some time, or when there are too many. A late retry then
//!   looks new. Here a name leaves the table only if somebody says so, and its id is never used again. So a late retry
//!   is refused. A retired name stays in the table, closed.
//! * *The sequence restarts.* If a new incarnation counts from 0 again, a late retry of the old one can meet a free
//!   number. Here the sequence goes on across epochs: a (name, sequence) is written at most once, ever.
//! * *Two copies in flight pass the same check.* Here the leader checks against the head state, which holds every
//!   effect that it has proposed so far. Every broker checks again when it applies the entry.
//! * *A restart forgets.* Here the table is in each checkpoint (`checkpoint.rs`), and a broker applies all later
//!   entries again before it decides anything.
//!
//! `producer.rs` judges the requests of a single producer.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use sequor_protocol::batch::Batch;
use sequor_protocol::encoding::size_of;
use sequor_protocol::{self as wire, Epoch, Instance, Offset, ProducerId, Refusal, Retired, Sequence};
use serde::{Deserialize, Serialize};

use super::producer::{Image, Producer};
use crate::keys::commit::Commit;
use crate::page::page;
use crate::tally::Tally;

pub use super::producer::{AppendVerdict, TransactionVerdict};

/// All producers. A clone is O(1), because the copies share their common parts.
///
/// Invariants:
/// 1. `by_name` holds the producers of `by_id` that have a name. The others are sessions.
/// 2. No id is above the token counter.
/// 3. `tally` is the sum of `by_id`.
#[derive(Clone, Debug, Default)]
pub struct Producers {
    by_name: OrdMap<Arc<str>, ProducerId>,
    by_id: OrdMap<ProducerId, Producer>,
    tally: Tally,
}

/// The verdict of the table on an `open`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenVerdict {
    /// The name is new. It gets the first epoch, and an id that the caller of this function draws.
    Create,
    /// The name keeps this id and gets this epoch.
    Raise(ProducerId, Epoch),
    /// The same instance has already opened the name. Nothing changes.
    Held(wire::Producer),
}

/// What the leader grants to an `open`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// The id that stands for the name.
    pub id: ProducerId,
    /// The epoch.
    pub epoch: Epoch,
}

impl Producers {
    /// Judges an `open`.
    ///
    /// # Errors
    /// [`Refusal::Retired`]; [`Refusal::Fenced`] if the name's epoch is not the one that the caller expects.
    pub fn judge_open(
        &self,
        name: &str,
        instance: Instance,
        expected: Epoch,
    ) -> Result<OpenVerdict, Refusal> {
        let Some((&id, producer)) = self.by_name.get(name).and_then(|id| Some((id, self.by_id.get(id)?)))
        else {
            return if expected == Epoch(0) {
                Ok(OpenVerdict::Create)
            } else {
                Err(Refusal::Fenced { by: Epoch(0), at: Offset(0), next: Sequence(0) })
            };
        };
        producer.check_retired()?;
        if producer.instance == instance {
            return Ok(OpenVerdict::Held(producer.show(id)));
        }
        producer.check_epoch(expected)?;
        Ok(OpenVerdict::Raise(
            id,
            producer.epoch.plus(u64::from(!sequor_wal::bugs::is_planted("epoch-reused"))),
        ))
    }

    /// Judges an append.
    ///
    /// `tokens` is the token counter. An id at or below it that is not in the table belonged to a session that has
    /// ended.
    ///
    /// # Errors
    /// Every refusal that the order of checks allows: see `producer.rs`.
    pub fn judge_append(&self, batch: &Batch, tokens: u64) -> Result<AppendVerdict, Refusal> {
        self.get(batch.producer(), tokens)?.judge_append(batch)
    }

    /// Whether this is the next number of a producer in this epoch.
    pub(crate) fn expects(&self, id: ProducerId, epoch: Epoch, first: Sequence) -> bool {
        let is_expected = |producer: &Producer| (producer.epoch, producer.next) == (epoch, first);
        self.by_id.get(&id).is_some_and(|producer| !producer.retired && is_expected(producer))
    }

    /// The producer with this name.
    #[must_use]
    pub fn show(&self, name: &str) -> Option<wire::Producer> {
        let id = *self.by_name.get(name)?;
        Some(self.by_id.get(&id)?.show(id))
    }

    /// A page of the table: at most `limit` producers, in the order of their names, from the name `from` on.
    #[must_use]
    pub fn list(&self, from: &str, limit: u32) -> wire::Producers {
        let all = self.by_name.range::<_, str>((Bound::Included(from), Bound::Unbounded));
        let all = all.filter_map(|(_, id)| self.show_id(*id));
        let (producers, next) = page(all, limit, size_of);
        wire::Producers { producers, next: next.map(|next| next.name) }
    }

    /// The producer with this id, whether it has a name or is a session.
    #[must_use]
    pub fn show_id(&self, id: ProducerId) -> Option<wire::Producer> {
        Some(self.by_id.get(&id)?.show(id))
    }

    /// The name that belongs to an id. `None` for a session.
    #[must_use]
    pub fn name(&self, id: ProducerId) -> Option<&Arc<str>> {
        Some(&self.by_id.get(&id)?.name).filter(|name| !name.is_empty())
    }

    /// Number of names in the table, including the retired ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// True if no name was ever opened.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The hash of all producers.
    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    /// All producers, in the order of their ids, for a checkpoint.
    pub(crate) fn images(&self) -> Vec<Image> {
        self.by_id.iter().map(|(id, producer)| producer.image(*id)).collect()
    }

    /// Reads the table from a checkpoint.
    pub(crate) fn from_images(images: Vec<Image>) -> Self {
        let mut producers = Self::default();
        for image in images {
            let (id, producer) = (image.id, Producer::from_image(image));
            if !producer.name.is_empty() {
                producers.by_name.insert(Arc::clone(&producer.name), id);
            }
            producers.add(id, producer);
        }
        producers
    }

    pub(crate) fn absorb_open(&mut self, name: &str, instance: Instance, granted: Granted, end: Offset) {
        let Granted { id, epoch } = granted;
        if !self.by_id.contains_key(&id) {
            let producer = Producer::new(name.into(), end);
            self.by_name.insert(Arc::clone(&producer.name), id);
            self.add(id, producer);
        }
        self.change(id, |producer| producer.absorb_open(instance, epoch, end));
    }

    /// Adds a session: a producer without a name, in its first and only epoch.
    pub(crate) fn absorb_session(&mut self, id: ProducerId, instance: Instance, end: Offset) {
        let mut producer = Producer::new("".into(), end);
        producer.absorb_open(instance, Epoch(1), end);
        self.add(id, producer);
    }

    /// Forgets a session that has ended. Its id is not above the token counter, and that is enough to recognise it.
    pub(crate) fn absorb_expiry(&mut self, id: ProducerId) {
        if let Some(producer) = self.by_id.remove(&id) {
            self.tally -= producer.tally(id);
        }
    }

    /// Removes a name. Its id still shows that the producer existed, as for a session.
    pub(crate) fn absorb_forgetting(&mut self, id: ProducerId) {
        if let Some(name) = self.name(id).cloned() {
            self.by_name.remove(&name);
        }
        self.absorb_expiry(id);
    }

    pub(crate) fn absorb_append(&mut self, batch: &Batch, settled: Sequence, offset: Offset) {
        self.change(batch.producer(), |producer| producer.absorb_append(batch, settled, offset));
    }

    pub(crate) fn absorb_commit(&mut self, commit: &Commit, offset: Offset) {
        self.change(commit.producer, |producer| producer.absorb_commit(commit, offset));
    }

    /// Seals the numbers from `first` up to, but not including, `end`.
    pub(crate) fn absorb_seal(&mut self, id: ProducerId, first: Sequence, end: Sequence) {
        self.change(id, |producer| producer.absorb_seal(first, end));
    }

    /// Closes a name for ever. Returns the number at which its stream ends.
    pub(crate) fn absorb_retire(&mut self, id: ProducerId) -> Retired {
        self.change(id, |producer| {
            producer.absorb_retire();
            Retired { next: producer.next }
        })
    }

    fn add(&mut self, id: ProducerId, producer: Producer) {
        self.tally += producer.tally(id);
        self.by_id.insert(id, producer);
    }

    /// Changes a producer, and updates the hash.
    pub(crate) fn change<T>(&mut self, id: ProducerId, change: impl FnOnce(&mut Producer) -> T) -> T {
        let producer = self.by_id.get_mut(&id).expect("an effect is absorbed only after the table judged it");
        self.tally -= producer.tally(id);
        let changed = change(producer);
        self.tally += producer.tally(id);
        changed
    }

    /// The producer with this id.
    ///
    /// # Errors
    /// Why there is no such producer.
    pub(crate) fn get(&self, id: ProducerId, tokens: u64) -> Result<&Producer, Refusal> {
        self.by_id.get(&id).ok_or_else(|| self.why_unknown(id, tokens))
    }

    /// Why the table has no producer with this id. If the id was granted before, it belonged to a session that has
    /// ended.
    pub(crate) fn why_unknown(&self, id: ProducerId, tokens: u64) -> Refusal {
        let was_granted = id.0 != 0 && id.0 <= tokens && !self.by_id.contains_key(&id);
        if was_granted { Refusal::SessionExpired } else { Refusal::UnknownProducer }
    }
}
