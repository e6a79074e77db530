//! What a client does with keys, beside its records. It compares, writes, reads and watches keys, in a
//! session of its own.
//!
//! All clients share a few keys, so that their changes conflict. Every question and every answer goes into
//! the history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use sequor_client::core::{
    Call, Event as News, Fate, ProducerKey, ProducerOptions, SubscriptionKey, Transaction, Whom,
};
use sequor_protocol::{Changed, Changes, Keys, Offset, ProducerId, Query, Range, Ranged, Response, Retain, Revision, Scope, Sequence, StepResult, Token, Transacted, Trim, Watch};

use super::super::chance::{chance, within};
use super::content;
use crate::sim::checks::judge::Violation;
use super::recorder::Recorder;
use super::plan::{GUARDED, Hold, Plan};
use super::{Client, DEADLINE_US, NEVER, REOPEN_US, TTL_US};
use crate::core::time::Time;
use crate::history::{Asked, Event, HELD, KEYS_PREFIX, KeysEvent, Place, pair, session_name};

/// Pause between two questions. The client asks several in a row, and then nothing for a while. Microseconds.
const PAUSE_US: (u64, u64) = (0, 20_000);
const LONG_PAUSE_US: (u64, u64) = (0, 4_000_000);
const LONG_PAUSES_PER_MILLE: u64 = 250;
/// How often the client reads, deletes old revisions, and starts a new watch. All other questions are
/// transactions. Per thousand.
const READS_PER_MILLE: u64 = 300;
const COMPACTS_PER_MILLE: u64 = 15;
/// How often it trims the records that it has read. Per thousand.
const TRIMS_PER_MILLE: u64 = 20;
const WATCHES_PER_MILLE: u64 = 20;
/// How often the client sets how long old revisions are kept (per thousand), and for how long (milliseconds).
const RETAINS_PER_MILLE: u64 = 4;
/// How many of the transactions without a record do without the session. Per thousand.
const ONCE_PER_MILLE: u64 = 300;
const HISTORY_MS: (u64, u64) = (0, 60_000);
/// How far back the client reads, watches and deletes at most. Revisions.
const BACK_MAX: u64 = 60;
/// Most questions without an answer. Count.
const OPEN_MAX: usize = 4;

/// The client's work with keys. See the file's header.
#[derive(Debug, Default)]
pub(super) struct Keeper {
    session: Desk,
    /// All sessions of the client. News of the ones it has given up may still arrive.
    pub(super) sessions: BTreeSet<ProducerKey>,
    /// Transactions without an outcome, by their first sequence number.
    open: BTreeMap<(ProducerKey, Sequence), Pending>,
    /// Reads, and transactions without a session.
    calls: BTreeMap<Call, Pending>,
    /// The subscription of the client, and its number in the history.
    watch: Option<(SubscriptionKey, u64)>,
    /// The last values of the keys that the client has seen.
    pub(super) seen: BTreeMap<String, String>,
    /// The newest revision that the client knows.
    newest: u64,
    /// The newest revision that the client has heard of since it was started.
    heard: u64,
    /// The client knows all changes up to this revision.
    until: u64,
    due: Time,
    /// The client has written something after the faults were over.
    is_calm: bool,
    /// The tokens for the guards that the client holds.
    tokens: Vec<Token>,
    pub(super) hold: Hold,
}

#[derive(Clone, Copy, Debug, Default)]
enum Desk {
    #[default]
    Closed,
    Opening(ProducerKey),
    Open {
        key: ProducerKey,
        id: ProducerId,
        next: Sequence,
    },
}

/// A question without an answer.
#[derive(Debug)]
struct Pending {
    id: u64,
    asked: Asked,
    /// The number of the attempt to append a record in this transaction, if it has one.
    record: Option<u64>,
}

impl Keeper {
    /// Whether the client has no open question, has written what it wanted, and knows all changes up to this
    /// revision.
    pub(super) fn is_done(&self, newest: Revision) -> bool {
        self.is_calm && self.open.is_empty() && self.calls.is_empty() && self.until == newest.0
    }

    /// Forgets everything, because the client dies and its successor knows nothing.
    pub(super) fn forget(&mut self, now: Time) {
        *self = Self { due: now, newest: self.newest, ..Self::default() };
    }

    /// Lets the client write once more, because the faults are over.
    pub(super) fn calm_down(&mut self, now: Time) {
        (self.due, self.is_calm) = (now, false);
    }

    fn owns(&self, producer: ProducerKey) -> bool {
        self.sessions.contains(&producer)
    }

    fn writes_as(&self, producer: ProducerKey) -> bool {
        match self.session {
            Desk::Closed => false,
            Desk::Opening(key) | Desk::Open { key, .. } => key == producer,
        }
    }

    fn hear_of_revision(&mut self, revision: u64) {
        self.newest = self.newest.max(revision);
        self.heard = self.heard.max(revision);
    }

    fn hear(&mut self, key: &str, value: Option<&str>) {
        match value {
            Some(value) => _ = self.seen.insert(key.to_owned(), value.to_owned()),
            None => _ = self.seen.remove(key),
        }
    }

    pub(super) fn revision(&self, random: &mut ChaCha8Rng) -> u64 {
        within(random, (self.newest.saturating_sub(BACK_MAX).max(1), self.newest.max(1)))
    }
}

impl Client {
    /// Asks all questions that are due. Returns the time of the next one.
    pub(super) fn keep(&mut self, now: Time, recorder: &mut Recorder) -> Result<Time, Violation> {
        if self.keeper.watch.is_none() {
            self.watch(now, None, recorder)?;
        }
        if self.keeper.due > now {
            return Ok(self.keeper.due);
        }
        let is_full = self.keeper.open.len() + self.keeper.calls.len() >= OPEN_MAX;
        match self.keeper.session {
            Desk::Closed => {
                let (ttl, deadline) = (
                    Duration::from_micros(within(&mut self.random, TTL_US)),
                    self.deadline(now, DEADLINE_US),
                );
                let key =
                    self.session.open_session(self.time(now), ttl, ProducerOptions::default(), deadline);
                self.keeper.sessions.insert(key);
                self.keeper.session = Desk::Opening(key);
                Ok(NEVER)
            }
            Desk::Open { .. } if self.stopping && (self.keeper.is_calm || is_full) => Ok(NEVER),
            Desk::Open { .. } if !is_full => {
                let is_long = chance(&mut self.random, LONG_PAUSES_PER_MILLE);
                self.keeper.due =
                    now + within(&mut self.random, if is_long { LONG_PAUSE_US } else { PAUSE_US });
                let draw = if self.stopping { 1000 } else { within(&mut self.random, (0, 999)) };
                if draw < READS_PER_MILLE {
                    self.read_keys(now, recorder)?;
                } else if draw < READS_PER_MILLE + COMPACTS_PER_MILLE {
                    let revision = Revision(self.keeper.revision(&mut self.random));
                    let deadline = self.deadline(now, DEADLINE_US);
                    self.session.call(
                        self.time(now),
                        Retain { oldest: Some(revision), history_ms: None },
                        deadline,
                    );
                } else if draw < READS_PER_MILLE + COMPACTS_PER_MILLE + TRIMS_PER_MILLE {
                    let read = self.session.position(self.subscription).unwrap_or_default().0;
                    let before = Offset(within(&mut self.random, (read - read / 4, read)));
                    let deadline = self.deadline(now, DEADLINE_US);
                    self.session.call(self.time(now), Trim { before, at_once: true }, deadline);
                } else if draw < READS_PER_MILLE + COMPACTS_PER_MILLE + TRIMS_PER_MILLE + WATCHES_PER_MILLE {
                    let from = self.keeper.revision(&mut self.random) + 1;
                    self.watch(now, Some(from), recorder)?;
                } else if draw < 1000 - RETAINS_PER_MILLE || self.stopping {
                    self.transact(now, recorder)?;
                } else {
                    let history_ms = Some(within(&mut self.random, HISTORY_MS));
                    let deadline = self.deadline(now, DEADLINE_US);
                    self.session.call(self.time(now), Retain { oldest: None, history_ms }, deadline);
                }
                Ok(self.keeper.due)
            }
            Desk::Opening(_) | Desk::Open { .. } => Ok(NEVER),
        }
    }

    fn watch(&mut self, now: Time, from: Option<u64>, recorder: &mut Recorder) -> Result<(), Violation> {
        if let Some((subscription, _)) = self.keeper.watch.take() {
            self.session.unsubscribe(subscription);
        }
        let watch = Watch::new(Keys::prefix(KEYS_PREFIX));
        let watch = from.map_or(watch.clone().with_snapshot(), |from| watch.since(Revision(from)));
        let (subscription, watcher) = (self.session.watch(self.time(now), watch), recorder.id());
        self.keeper.watch = Some((subscription, watcher));
        self.keeper.until = from.map_or(0, |from| from - 1);
        recorder.record(&Event::Keys(KeysEvent::Watches { watcher, from }))
    }

    fn read_keys(&mut self, now: Time, recorder: &mut Recorder) -> Result<(), Violation> {
        self.read_much(now);
        let at = chance(&mut self.random, 300).then(|| self.keeper.revision(&mut self.random));
        let query = Query { at: at.map(Revision), ..Query::new(Keys::prefix(KEYS_PREFIX)) };
        let deadline = self.deadline(now, DEADLINE_US);
        let whom = match within(&mut self.random, (0, 3)) {
            0 => Whom::Any { stale: false },
            1 => Whom::Any { stale: true },
            _ => Whom::Leader,
        };
        let call = self.session.ask_of(self.time(now), whom, Range { query, history: false }, deadline);
        let least = (whom == Whom::Any { stale: true }).then_some(self.keeper.heard);
        let asked = Asked { least, ..Asked::everything(at) };
        let id = recorder.id();
        recorder.record(&Event::Keys(KeysEvent::Asked { id, asked: asked.clone() }))?;
        self.keeper.calls.insert(call, Pending { id, asked, record: None });
        Ok(())
    }

    fn transact(&mut self, now: Time, recorder: &mut Recorder) -> Result<(), Violation> {
        let Desk::Open { key, id: producer, next } = self.keeper.session else { return Ok(()) };
        let id = recorder.id();
        let Plan { asked, guard, has_record } = self.plan(now, id, producer);
        let steps = guard.into_iter().chain(self.much());
        let mut transaction = steps.fold(asked.transaction(), Transaction::then);
        // The first sequence number belongs to the transaction itself.
        let (name, sequence) = (session_name(producer), next.plus(1));
        let record = has_record.then(|| content::record(&name, sequence));
        if let Some(record) = &record {
            transaction = transaction.append(record).expect("a small record fits");
        }
        let (numbers, deadline) = (transaction.numbers(), self.deadline(now, DEADLINE_US));
        if !has_record && chance(&mut self.random, ONCE_PER_MILLE) {
            let call = self.session.transact_once(self.time(now), transaction, deadline);
            self.keeper.is_calm = self.stopping;
            recorder.record(&Event::Keys(KeysEvent::Asked { id, asked: asked.clone() }))?;
            self.keeper.calls.insert(call, Pending { id, asked, record: None });
            return Ok(());
        }
        match self.session.transact(self.time(now), key, transaction, deadline) {
            Ok(first) => assert_eq!(first, next, "the library numbers transactions without gap"),
            Err(_) => {
                self.begin_anew(now);
                return Ok(());
            }
        }
        self.keeper.session = Desk::Open { key, id: producer, next: next.plus(numbers.into()) };
        self.keeper.is_calm = self.stopping;
        recorder.record(&Event::Keys(KeysEvent::Asked { id, asked: asked.clone() }))?;
        let record = record.map(|record| {
            let (attempt, digest) = (recorder.id(), content::digest(&name, sequence, &record));
            let first = sequence.0;
            let invoked = Event::Invoked { id: attempt, producer: name, epoch: 1, first, count: 1, digest };
            recorder.record(&invoked).map(|()| attempt)
        });
        let record = record.transpose()?;
        self.keeper.open.insert((key, next), Pending { id, asked, record });
        Ok(())
    }

    /// Gives up the session, and opens a new one after a pause. The outcomes of its open transactions stay
    /// unknown.
    fn begin_anew(&mut self, now: Time) {
        if let Desk::Opening(key) | Desk::Open { key, .. } = self.keeper.session {
            self.session.close_producer(key);
        }
        let lease = std::mem::take(&mut self.keeper.hold).key();
        lease.into_iter().for_each(|lease| self.session.close_producer(lease));
        self.keeper.session = Desk::Closed;
        self.keeper.tokens.drain(..).for_each(|token| self.session.put_down(token));
        self.keeper.open.clear();
        self.keeper.is_calm = false;
        self.keeper.due = now + within(&mut self.random, REOPEN_US);
    }

    fn lose_session(&mut self, now: Time, producer: ProducerKey) {
        if self.keeper.writes_as(producer) {
            self.begin_anew(now);
        }
    }

    /// Handles news about keys. Returns all other news to the caller.
    pub(super) fn hear_of_keys(
        &mut self,
        now: Time,
        news: News,
        recorder: &mut Recorder,
    ) -> Result<Option<News>, Violation> {
        match news {
            News::Opened { producer, state } if self.keeper.owns(producer) => {
                if self.keeper.writes_as(producer) {
                    self.keeper.session = Desk::Open { key: producer, id: state.id, next: state.next };
                } else if self.keeper.hold.key() == Some(producer) {
                    self.keeper.hold = Hold::Leased(producer, state.id);
                }
            }
            News::OpenFailed { producer, .. } if self.keeper.owns(producer) => {
                if self.keeper.hold.key() == Some(producer) {
                    self.keeper.hold = Hold::Nothing;
                }
                self.lose_session(now, producer);
            }
            News::Concluded { producer, first, fate, .. } if self.keeper.owns(producer) => {
                self.transaction_ended(now, (producer, first), fate, recorder)?;
            }
            News::Answered { call, response: Response::Ranged(ranged) } => {
                if let Some(pending) = self.keeper.calls.remove(&call) {
                    self.was_read(&pending, &ranged, recorder)?;
                }
            }
            News::Answered { call, response: Response::Transacted(transacted) } => {
                if let Some(pending) = self.keeper.calls.remove(&call) {
                    self.transacted(&pending, &transacted, recorder)?;
                }
            }
            News::CallFailed { call, .. } if self.keeper.calls.contains_key(&call) => {
                if let Some(Pending { id, .. }) = self.keeper.calls.remove(&call) {
                    recorder.record(&Event::Keys(KeysEvent::Refused { id }))?;
                }
            }
            News::CallUnknown { call, .. } if self.keeper.calls.remove(&call).is_some() => {}
            News::Changes { subscription, changes } => {
                if let Some((_, watcher)) = self.keeper.watch.filter(|(watch, _)| *watch == subscription) {
                    self.changed(watcher, changes, recorder)?;
                }
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }

    fn transaction_ended(
        &mut self,
        now: Time,
        (producer, first): (ProducerKey, Sequence),
        fate: Fate,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        match (fate, self.keeper.open.remove(&(producer, first))) {
            (Fate::Transacted(transacted), Some(pending)) => {
                self.transacted(&pending, &transacted, recorder)?;
            }
            (Fate::Failed(_), Some(Pending { id, record, .. })) => {
                recorder.record(&Event::Keys(KeysEvent::Refused { id }))?;
                not_appended(record, recorder)?;
                self.lose_session(now, producer);
            }
            (Fate::Failed(_) | Fate::Unknown { .. }, _) => self.lose_session(now, producer),
            // The brokers have forgotten the outcome.
            (Fate::Known, _) | (Fate::Transacted(_), None) => {}
            (Fate::Written(_), _) => unreachable!("a keeper sends no batches"),
        }
        Ok(())
    }

    fn transacted(
        &mut self,
        Pending { id, asked, record }: &Pending,
        transacted: &Transacted,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        let (done, revision) = (transacted.unmet.is_none(), transacted.revision.0);
        for result in &transacted.results {
            if let StepResult::Guarded { token } = result {
                let scope = Scope::Prefix(if asked.is_lock() { HELD } else { GUARDED }.into());
                self.session.carry(*token, vec![scope]).expect("only tokens without scopes are limited");
                self.keeper.tokens.push(*token);
            }
        }
        if let Hold::Leased(key, lease) = self.keeper.hold
            && done
            && asked.is_lock()
            && asked.lease == Some(lease.0)
        {
            self.keeper.hold = Hold::Locked(key, lease);
        }
        for (key, value) in asked.write.iter().filter(|_| done) {
            self.keeper.hear(key, value.as_deref());
        }
        let found = transacted.unmet.as_ref().and_then(|unmet| unmet.found.as_ref());
        if let Some((key, value)) = found.map(pair) {
            self.keeper.hear(&key, value.as_deref());
        }
        self.keeper.hear_of_revision(revision);
        recorder.record(&Event::Keys(KeysEvent::transacted(*id, transacted)))?;
        match (transacted.offset, record) {
            (Some(offset), Some(id)) => {
                let places = vec![Place { offset: offset.0, count: 1 }];
                recorder.record(&Event::Written { id: *id, places, duplicate: transacted.duplicate })
            }
            _ => not_appended(*record, recorder),
        }
    }

    fn was_read(
        &mut self,
        pending: &Pending,
        ranged: &Ranged,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        self.keeper.hear_of_revision(ranged.revision.0);
        recorder.record(&Event::Keys(KeysEvent::read(pending.id, pending.asked.at, ranged)))
    }

    fn changed(&mut self, watcher: u64, changes: Changes, recorder: &mut Recorder) -> Result<(), Violation> {
        if changes.begins {
            recorder.record(&Event::Keys(KeysEvent::StartsOver { watcher }))?;
        }
        for Changed { now, .. } in changes.items {
            let (key, value) = pair(&now);
            self.keeper.hear(&key, value.as_deref());
            recorder.record(&Event::Keys(KeysEvent::changed(watcher, &now)))?;
        }
        let Some(Revision(revision)) = changes.until else { return Ok(()) };
        self.keeper.until = revision;
        self.keeper.hear_of_revision(revision);
        recorder.record(&Event::Keys(KeysEvent::Until { watcher, revision }))
    }
}

fn not_appended(record: Option<u64>, recorder: &mut Recorder) -> Result<(), Violation> {
    let why = "nothing of the transaction was done".to_owned();
    record.map_or(Ok(()), |id| recorder.record(&Event::Refused { id, why }))
}
