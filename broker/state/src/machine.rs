//! The state machine: the state that a broker builds by applying the log. `ops/` says what each operation does to it.
//!
//! [`Machine::decide`] decides every operation twice:
//!
//! 1. At *admission*, the leader decides a client's request against the head state. The result, with its stamp, goes
//!    into the log.
//! 2. At *apply*, every broker decides the operation in the log again, against its applied state. It must get the
//!    same stamp.
//!
//! If a broker gets another stamp, its state differs from the leader's. It stops before it can answer anybody.

use std::sync::Arc;

use sequor_protocol::batch::Batch;
use sequor_protocol::limits::GUARDS_MAX;
use sequor_protocol::{Appended, CAPTURED, Captured, Keys, Lag, Limited, Offset, OpenSession, ProducerId, Purpose, Refusal, Resolved, Response, Revision, Sequence, Span, Token, Usage};
use sequor_wal::Index;
use thiserror::Error;

pub use super::ops::{Effect, Operation, Verdict};
use super::tally::Tally;
use crate::append::groups::Groups;
use crate::append::producer::Producer;
use crate::append::producers::{AppendVerdict, Producers};
use crate::cluster::genesis::Genesis;
use crate::cluster::members::Members;
use crate::keys::commit::Commit;
use crate::keys::guards::{Guards, token_after};
use crate::keys::kv::{Kv, version::Value};
use crate::leases::idempotency::{IdempotencyKeys, Known, ONCE_MAX};
use crate::leases::sessions::Sessions;

/// The state after an entry of the log. A clone is O(1).
///
/// Invariants:
/// 1. `end` is the number of records in all applied entries: offsets have no gaps. `first` never falls, and is not
///    above `end`.
/// 2. `tokens` never falls. Each new id of a producer or a session comes from raising it by one.
/// 3. `log_time_ms` is that of the last applied entry, and never falls.
/// 4. The producers without a name are those of `sessions`.
/// 5. `producers` holds at most as many names as the settings allow. When it is full, it refuses new names and evicts
///    none.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The first members, and the settings that all brokers share.
    pub(crate) genesis: Arc<Genesis>,
    pub(crate) genesis_tally: Tally,
    pub(crate) members: Arc<Members>,
    pub(crate) members_tally: Tally,
    /// Feature level of the cluster. Every broker knows it.
    pub(crate) level: u16,
    pub(crate) log_time_ms: u64,
    /// The first offset that clients can read.
    pub(crate) first: Offset,
    pub(crate) end: Offset,
    pub(crate) tokens: Token,
    pub(crate) producers: Producers,
    pub(crate) sessions: Sessions,
    pub(crate) kv: Kv,
    pub(crate) guards: Guards,
    pub(crate) groups: Groups,
    pub(crate) once: IdempotencyKeys,
    /// Raft index of the last entry after which the state needs less of the log. 0 if it is in the checkpoint from
    /// which this broker has started.
    pub(crate) freed_at: Index,
    /// Whether somebody waits for the disk space that this has freed.
    pub(crate) is_space_wanted: bool,
    /// Raft index of the entry that is being applied, or was applied last.
    pub(crate) index: Index,
}

/// This broker's state gives another result for an entry than the leader's state gave.
#[derive(Debug, Error)]
#[error("this broker's state is not the leader's: the entry says {logged:?}, the state gives {decided:?}")]
pub struct Mismatch {
    /// What the leader decided.
    pub logged: Box<Effect>,
    /// What this broker would have decided.
    pub decided: Box<Verdict>,
}

impl Machine {
    /// The state before the first entry of a cluster.
    #[must_use]
    pub fn new(genesis: &Genesis) -> Self {
        let (first, members) = (genesis.encode().swap_remove(0).1, Members::first(genesis));
        Self {
            genesis_tally: Tally::of([Tally::of_bytes(&first).0, genesis.settings().producers_max]),
            level: genesis.settings().level,
            genesis: Arc::new(genesis.clone()),
            members_tally: members.tally(),
            members: Arc::new(members),
            log_time_ms: 0,
            first: Offset(0),
            end: Offset(0),
            tokens: Token(0),
            producers: Producers::default(),
            sessions: Sessions::default(),
            kv: Kv::default(),
            guards: Guards::default(),
            groups: Groups::default(),
            once: IdempotencyKeys::default(),
            freed_at: 0,
            is_space_wanted: false,
            index: 0,
        }
    }

    /// The genesis of the cluster.
    #[must_use]
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// The brokers of the cluster, ascending by id.
    #[must_use]
    pub fn members(&self) -> &Arc<Members> {
        &self.members
    }

    pub(crate) fn set_members(&mut self, members: Members) {
        self.members_tally = members.tally();
        self.members = Arc::new(members);
    }

    /// The feature level of the cluster. Every broker knows it.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Log time of the last applied entry, in milliseconds.
    #[must_use]
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// Begins to apply the entry at `index`, which carries this log time. False if the log time is earlier than that
    /// of the entry before.
    #[must_use]
    pub fn begin(&mut self, index: Index, log_time_ms: u64) -> bool {
        let follows = log_time_ms >= self.log_time_ms;
        self.log_time_ms = self.log_time_ms.max(log_time_ms);
        self.index = index;
        self.kv.age(self.log_time_ms);
        self.once.age(self.log_time_ms);
        follows
    }

    /// The offset of the first record that clients can read.
    #[must_use]
    pub fn first(&self) -> Offset {
        self.first
    }

    /// One past the offset of the last record.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Empties the table of producers. Only a planted bug calls this.
    #[cfg(sequor_bugs)]
    pub fn forget_producers(&mut self) {
        self.producers = Producers::default();
    }

    /// The table of producers.
    #[must_use]
    pub fn producers(&self) -> &Producers {
        &self.producers
    }

    /// The producer or session with this id, or why there is none.
    pub(crate) fn producer(&self, id: ProducerId) -> Result<&Producer, Refusal> {
        self.producers.get(id, self.tokens.0)
    }

    /// The key-value view.
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// Takes the keys that admission has computed, after [`Machine::apply_but_keys`].
    pub fn set_keys(&mut self, keys: Kv) {
        self.kv = keys;
    }

    /// Lets the keys go on at this revision, without a history. That is for keys from another system.
    pub fn begin_keys_at(&mut self, revision: Revision) {
        self.kv.begin_at(revision);
    }

    /// Raft index of the entry that is being applied, or was applied last.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// Raft index of the last entry after which the state needs less of the log.
    #[must_use]
    pub fn freed_at(&self) -> Index {
        self.freed_at
    }

    /// Whether somebody waits for the disk space that this has freed.
    #[must_use]
    pub fn is_space_wanted(&self) -> bool {
        self.is_space_wanted
    }

    /// The captures of databases, each with its last note.
    #[must_use]
    pub fn captures(&self) -> Vec<(String, Captured)> {
        let all = self.kv.select(&Keys::prefix(CAPTURED), self.kv.revision(), false);
        all.filter_map(|(key, version)| {
            let Value::Here(value) = version?.value else { return None };
            Captured::decode(&key, value).map(|(name, note)| (name.to_owned(), note))
        })
        .collect()
    }

    /// The sessions that are alive.
    #[must_use]
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// How far the groups with these keys are behind, at this log time.
    pub fn lags(&self, keys: &Keys, log_time_ms: u64) -> impl Iterator<Item = Lag> {
        self.groups.lags(keys, &self.kv, self.first..self.end, log_time_ms)
    }

    /// How much of each limit is used up.
    #[must_use]
    pub fn usage(&self) -> Vec<Usage> {
        let usage = |of, count, limit| Usage { of, client: None, count, limit };
        let sessions =
            Purpose::ALL.map(|it| usage(it.limited(), self.sessions.count(it) as u64, it.limit() as u64));
        let names_max = self.genesis.settings().producers_max;
        let names = usage(Limited::Names, self.producers.len() as u64, names_max);
        let guards = usage(Limited::Guards, self.guards.len() as u64, GUARDS_MAX as u64);
        let once = usage(Limited::IdempotencyKeys, self.once.len() as u64, ONCE_MAX as u64);
        let keys = self.kv.access().limited_keys().map(|(client, keys, limit)| {
            let client = Some(client.to_owned());
            Usage { of: Limited::KeyBytes, client, count: self.kv.size(keys), limit }
        });
        sessions.into_iter().chain([names, guards, once]).chain(keys).collect()
    }

    /// What became of one sequence number of a producer.
    ///
    /// # Errors
    /// If there is no such producer, or if it is retired.
    pub fn resolve(&self, id: ProducerId, sequence: Sequence) -> Result<Resolved, Refusal> {
        self.producer(id)?.resolve(sequence)
    }

    /// What `operation` would do to this state. The state stays as it is. A transaction that has to read values is
    /// refused.
    #[must_use]
    pub fn decide(&self, operation: &Operation) -> Verdict {
        operation.decide(self, &())
    }

    /// The verdict of the table of producers on a batch.
    ///
    /// # Errors
    /// Why the table refuses the batch.
    pub fn judge_append(&self, batch: &Batch) -> Result<AppendVerdict, Refusal> {
        self.producers.judge_append(batch, self.tokens.0)
    }

    /// Whether the first record that these numbers were given to is gone.
    pub fn has_trimmed(&self, batch: &Batch) -> bool {
        match self.judge_append(batch) {
            Ok(AppendVerdict::Regrouped { places }) => places[0].offset < self.first,
            _ => false,
        }
    }

    /// The sessions that may end at this log time. The one that is overdue for longest comes first.
    pub fn sessions_due(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.sessions.due(log_time_ms)
    }

    /// Ends a session, and forgets everything about it. Its id still shows that the session existed: the id is not
    /// above the token counter, and not in the table.
    pub(crate) fn end_session(&mut self, id: ProducerId) {
        self.sessions.absorb_expiry(id);
        self.producers.absorb_expiry(id);
    }

    /// Whether a producer or a session ever had this id. Of one that clients can choose, nobody knows.
    pub(crate) fn was_granted(&self, id: ProducerId) -> bool {
        id.0 != 0 && id.0 <= self.tokens.0 || OpenSession::CHOSEN.contains(&id)
    }

    /// Applies everything that a transaction does, except its writes to keys.
    pub(crate) fn absorb_commit(&mut self, commit: &Commit) {
        match commit.once {
            Some(once) => {
                let known = Known { digest: commit.digest, outcome: commit.outcome(), end: self.end };
                self.once.absorb(once, known);
            }
            None if commit.is_note() => {}
            None => self.producers.absorb_commit(commit, self.end),
        }
        self.groups.absorb_commit(commit, self.end, self.log_time_ms);
        let token = token_after(commit.at);
        commit.guards.iter().for_each(|(scope, lease)| self.guards.absorb(scope, *lease, token));
    }

    /// The answer to an append. Its first records lie at `start`, the others in `rest`.
    pub fn appended(&self, start: Span, duplicate: bool, rest: Vec<Span>) -> Appended {
        let Span { offset: first, count, epoch } = start;
        let count = count + rest.iter().map(|span| span.count).sum::<u32>();
        Appended { first, count, epoch, duplicate, end: self.end, rest }
    }

    /// Applies an effect that [`Machine::decide`] has just returned for this state. Returns the answer for the
    /// client.
    pub fn absorb(&mut self, effect: &Effect) -> Response {
        effect.apply(self)
    }

    /// Applies a committed effect. Decides the operation again, and compares the result with the effect. Returns the
    /// answer for the client.
    ///
    /// # Errors
    /// [`Mismatch`] if this state gives another result than the leader's. The broker must stop.
    pub fn apply(&mut self, effect: &Effect) -> Result<Response, Mismatch> {
        if !effect.is_decided_by(self) {
            let decided = self.decide(&effect.operation());
            return Err(Mismatch { logged: Box::new(effect.clone()), decided: Box::new(decided) });
        }
        Ok(self.absorb(effect))
    }

    /// Applies an effect to everything except the keys. Admission has already computed the new keys, and the leader
    /// sets them itself.
    ///
    /// # Errors
    /// [`Mismatch`], as above.
    pub fn apply_but_keys(&mut self, effect: &Effect) -> Result<(), Mismatch> {
        match effect {
            Effect::Commit(done) => self.absorb_commit(&done.op),
            Effect::EndSession(done) => self.end_session(done.op.session),
            Effect::Carry(done) => done.op.free(self),
            Effect::Retain(_) => {}
            other => _ = self.apply(other)?,
        }
        Ok(())
    }
}
