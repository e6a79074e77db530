//! Raft, driven without I/O. Only this file drives the state machine of the `raft` crate.
//!
//! The crate leaves some tasks to its caller:
//!
//! * *Durability in order.* Raft hands out its work in numbered `Ready` values. The node stages the entries of each
//!   `Ready` in the log at once. Some messages promise that these entries are stored. They leave only when everything
//!   staged up to that point is durable, and only then does raft learn that the `Ready` is done ([`Node::settle`]). A
//!   `Ready` that stores nothing still waits for those before it.
//! * *Early messages.* Some messages leave before that, because they promise nothing: the messages of a leader, which
//!   carry entries; a follower's question to its leader; and the answer to a heartbeat, which says that this broker
//!   is listening. So a broker with a hung disk does not look dead. (With asynchronous storage, etcd's raft does not
//!   hold this answer back either.)
//! * *Randomness.* The crate draws election timeouts from the operating system. After every call, the node replaces
//!   the timeout by its own. It draws its own from the core's seed, once for each change of term or role.
//! * *Trust.* The node checks a message before the crate sees it (`node/trust.rs`). The crate panics on some messages
//!   that a broken peer could send, and obeys some that no peer may send.
//! * *Silence.* The node proposes only as leader, because the crate would forward a follower's proposal. A leader
//!   starts reads only after the first commit of its term, because the crate would drop them.

mod trust;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry as RaftEntry, EntryType, Message, MessageType};
use raft::{Config, GetEntriesContext, ProgressState, RawNode, ReadOnlyOption, StateRole};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use sequor_protocol::Role;
use sequor_protocol::limits::ENTRY_BYTES_MAX;
use sequor_wal::{Index, Log, ReadError, Term, Vote, Wait};

use super::storage::{LogStorage, Wanted, from_raft};
use crate::core::{Halt, Timing};

/// Maximum size of the entries in one message to a peer. Bytes.
const MESSAGE_BYTES_MAX: u64 = ENTRY_BYTES_MAX as u64;
/// Maximum number of append messages to one peer that are not answered yet. Count.
const IN_FLIGHT_MESSAGES_MAX: usize = 256;
/// The same limit for a peer that lacks much of the log. Each message to it is full, and the leader makes all of them
/// at once. With more of them, the leader would be busy for longer than its peers wait for a heartbeat. Count.
const CATCH_UP_MESSAGES_MAX: usize = 4;
/// Maximum size of the uncommitted entries of a leader. Bytes.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of the committed entries taken from raft at once, unless a single entry is larger. Bytes.
///
/// This keeps a pass short. So a broker that has much to apply after a start can still listen, vote and replicate.
const COMMITTED_BYTES_PER_READY_MAX: u64 = 256 << 10;
/// How far the term of a message may be ahead of this broker's term. No cluster holds so many elections in its life.
/// Count.
///
/// Raft adds one to the term in each election. Without this limit, one message with a term near the end of the `u64`
/// range would make further elections impossible.
const TERM_LEAP_MAX: Term = 1 << 32;

/// Maximum size of the entries that a broker holds in memory while its disk does not answer. Bytes.
const UNSYNCED_BYTES_MAX: usize = 256 << 20;
/// Maximum number of raft's steps that wait for such a disk. Each takes some hundred bytes. Count.
///
/// Heartbeats and reads make such steps, too. The limit is high enough that a leader can stay when all brokers share
/// the disk.
const UNSETTLED_MAX: usize = 1 << 16;

/// Length of the context that identifies a ReadIndex round: the broker's id, the life of its process, and a number.
/// Bytes.
const ROUND_BYTES: usize = 24;

/// The raft node of one broker.
pub(super) struct Node {
    raw: RawNode<LogStorage>,
    timing: Timing,
    /// Ticks that have passed. Count.
    ticks: u64,
    random: ChaCha8Rng,
    drawn_for: (Term, StateRole),
    timeout_ticks: usize,
    unsettled: VecDeque<Unsettled>,
    /// Identifies this run of the process. It is drawn anew at each start. So the node does not mistake an answer to
    /// a question from an earlier run for one of its own.
    life: u64,
}

/// A `Ready` whose data is not durable yet.
struct Unsettled {
    number: u64,
    generation: u64,
    messages: Vec<Message>,
}

/// What raft wants the core to do. The node has already staged what raft wants stored.
#[derive(Default)]
pub(in crate::core) struct Work {
    /// Messages that may leave at once.
    pub messages: Vec<Message>,
    /// Entries that are committed, in order, each exactly once.
    pub committed: Vec<RaftEntry>,
    /// ReadIndex rounds that came back: their number, and the commit index when they began.
    pub reads: Vec<(u64, Index)>,
}

impl Node {
    /// A raft node over recovered storage. The entries up to `applied` are already applied.
    pub(super) fn new(id: u64, storage: LogStorage, applied: Index, timing: Timing, seed: u64) -> Self {
        let config = Config {
            id,
            applied,
            election_tick: timing.election_ticks as usize,
            heartbeat_tick: timing.heartbeat_ticks as usize,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: IN_FLIGHT_MESSAGES_MAX,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            // Followers learn of a commit from the next append or heartbeat. A separate message for each commit would
            // cost two datagrams for each follower, and would make nothing faster.
            skip_bcast_commit: true,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_PER_READY_MAX,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw =
            RawNode::new(&config, storage, &logger).expect("the configuration is checked by `Settings`");
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let life = random.next_u64();
        let mut node = Self {
            raw,
            timing,
            ticks: 0,
            random,
            drawn_for: (Term::MAX, StateRole::Follower),
            timeout_ticks: 0,
            unsettled: VecDeque::new(),
            life,
        };
        node.keep_own_timeout();
        node
    }

    pub(super) fn storage_mut(&mut self) -> &mut LogStorage {
        self.raw.raft.mut_store()
    }

    /// The log.
    pub(super) fn log(&self) -> &Log {
        &self.raw.raft.store().log
    }

    /// Current term.
    pub(super) fn term(&self) -> Term {
        self.raw.raft.term
    }

    /// The leader of this term, if known.
    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|&id| id != raft::INVALID_ID)
    }

    /// The role of this broker.
    pub(super) fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if self.raw.raft.promotable() => Role::Follower,
            StateRole::Follower => Role::Learner,
        }
    }

    /// True while this broker leads its term.
    pub(super) fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// True once this broker leads and has applied an entry of its own term. From then on it knows every committed
    /// entry.
    pub(super) fn may_decide(&self) -> bool {
        self.leads()
            && (sequor_wal::bugs::is_planted("admission-before-noop")
                || self.raw.raft.apply_to_current_term())
    }

    /// Last index known to be committed.
    pub(super) fn commit(&self) -> Index {
        self.raw.raft.raft_log.committed
    }

    /// Term of an entry, as raft sees it. Raft also knows entries that are not staged in the log yet.
    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        self.raw.raft.raft_log.term(index).ok()
    }

    /// Last index of the log as raft sees it.
    pub(super) fn log_end(&self) -> Index {
        self.raw.raft.raft_log.last_index()
    }

    /// A part of the data of an entry. The entry may also be a proposed one that is not staged yet.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub(super) fn part(&self, index: Index, part: Range<usize>, wait: Wait) -> Result<Bytes, ReadError> {
        if index <= self.log().last_index() {
            return self.log().part(index, part, wait);
        }
        let context = GetEntriesContext::empty(false);
        let proposed = self.raw.raft.raft_log.slice(index, index + 1, None, context).ok();
        let entry = proposed.and_then(|mut entries| entries.pop());
        Ok(entry.expect("what was proposed in this term is there").data.slice(part))
    }

    /// True if the leader may propose another entry of the largest size. The limit on uncommitted entries decides it.
    pub(super) fn has_room(&self) -> bool {
        let uncommitted = self.raw.raft.uncommitted_size() as u64;
        uncommitted + ENTRY_BYTES_MAX as u64 <= UNCOMMITTED_BYTES_MAX
    }

    /// True if so much waits for the disk that this broker takes no more messages. To its peers it then looks dead.
    pub(super) fn is_choked(&self) -> bool {
        self.unsettled.len() >= UNSETTLED_MAX || self.log().tail_bytes() >= UNSYNCED_BYTES_MAX
    }

    /// Lets one tick pass. Only one of `stretch` ticks reaches raft (`pace.rs`), because the crate takes no timeout
    /// that is longer than twice the configured one. A leader's heartbeats keep their pace.
    pub(super) fn tick(&mut self, stretch: u64) {
        self.bound_messages();
        self.ticks += 1;
        if self.ticks.is_multiple_of(stretch) {
            self.raw.tick();
            self.keep_own_timeout();
        }
        if stretch > 1 && self.ticks.is_multiple_of(self.timing.heartbeat_ticks.into()) {
            self.raw.ping();
        }
    }

    /// Ticks up to the next one at which raft has something to do, if nothing else happens. A follower also looks after
    /// two heartbeats, whether its leader is late. At least 1.
    pub(super) fn quiet_ticks(&self, stretch: u64) -> u64 {
        let heartbeat = u64::from(self.timing.heartbeat_ticks);
        let left = match (self.leads(), stretch) {
            (true, 1) => heartbeat.saturating_sub(self.raw.raft.heartbeat_elapsed() as u64),
            (true, _) => heartbeat - self.ticks % heartbeat,
            (false, _) => {
                let left = self.timeout_ticks.saturating_sub(self.raw.raft.election_elapsed) as u64;
                (left * stretch).saturating_sub(self.ticks % stretch).min(2 * heartbeat)
            }
        };
        left.max(1)
    }

    /// Whether a message is a late vote: this broker has already given up that election, and there is still no
    /// leader.
    pub(super) fn is_late_vote(&self, message: &Message) -> bool {
        let is_vote = message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
        let is_over = message.term < self.term() || self.raw.raft.state == StateRole::PreCandidate;
        is_vote && is_over && self.role() == Role::Candidate
    }

    /// Takes a message of the authenticated peer `from`. False if the peer may not send it: the node drops it.
    ///
    /// # Errors
    /// If the message shows that a disk has lost entries, or has returned wrong ones. The broker must stop.
    pub(super) fn step(&mut self, from: u64, mut message: Message) -> Result<bool, Halt> {
        if !self.is_sound(from, &message)? {
            return Ok(false);
        }
        self.believe_what_was_acknowledged(&mut message);
        // An error here means that the sender is not a member. Losing such a message is harmless, as with any other.
        let is_rejection = message.get_msg_type() == MessageType::MsgAppendResponse && message.reject;
        let _lost = self.raw.step(message);
        if is_rejection {
            self.bound_messages();
        }
        self.keep_own_timeout();
        Ok(true)
    }

    /// Adds two values to a heartbeat, which raft itself does not use:
    ///
    /// - The term of the entry at `commit`. A broker that has another entry there notices it.
    /// - The leader's own commit index. A broker that has just started learns from it when it has caught up.
    pub(super) fn sign(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.log_term = self.term_of(message.commit).unwrap_or_default();
            message.index = self.commit();
        }
    }

    /// The last index that a peer has acknowledged in this term. Only for a leader.
    pub(super) fn acknowledged(&self, peer: u64) -> Index {
        self.raw.raft.prs().get(peer).map_or(0, |progress| progress.matched)
    }

    /// Whether a peer answers this leader, and lacks entries that are committed and durable here.
    pub(super) fn is_catching_up(&self, peer: u64) -> bool {
        let (raft, stored) = (&self.raw.raft, self.commit().min(self.log().durable()));
        let progress = raft.prs().get(peer).filter(|_| self.leads() && peer != raft.id);
        progress.is_some_and(|progress| progress.recent_active && progress.matched < stored)
    }

    /// Proposes an entry. Returns its index and term, or `None` if raft does not take it now. Only for a leader.
    pub(super) fn propose(&mut self, data: Bytes) -> Option<(Index, Term)> {
        debug_assert!(self.leads(), "a follower would forward the proposal around admission");
        let entry = RaftEntry { data, ..RaftEntry::default() };
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.entries.push(entry);
        self.raw.step(message).ok()?;
        Some((self.raw.raft.raft_log.last_index(), self.term()))
    }

    /// Proposes an entry that changes the members. The same as [`Node::propose`] otherwise.
    ///
    /// Raft's own function for this wants a form of its own for the data. And if it refuses a change, it reports
    /// success and writes an empty entry instead.
    pub(super) fn propose_members(&mut self, data: Bytes) -> Option<(Index, Term)> {
        if !self.leads() || self.is_changing_members() {
            return None;
        }
        let raft = &mut self.raw.raft;
        let mut entry = RaftEntry { data, ..RaftEntry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        if !raft.append_entry(&mut [entry]) {
            return None;
        }
        raft.pending_conf_index = raft.raft_log.last_index();
        raft.bcast_append();
        Some((raft.pending_conf_index, raft.term))
    }

    /// Whether the leader cannot begin another change of the members now: one is not applied yet, or leadership is
    /// being handed over.
    pub(super) fn is_changing_members(&self) -> bool {
        self.raw.raft.has_pending_conf() || self.raw.raft.lead_transferee.is_some()
    }

    /// Changes the configuration, because an entry was applied that says so. Returns the new one.
    pub(super) fn change_members(&mut self, change: &ConfChangeV2) -> raft::Result<ConfState> {
        let conf = self.raw.apply_conf_change(change);
        self.keep_own_timeout();
        conf
    }

    /// Begins to hand leadership to this voter.
    pub(super) fn transfer(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Begins a ReadIndex round, which proves who leads and returns the commit index. `number` comes back in
    /// [`Work::reads`].
    ///
    /// A leader may call this only if it may decide. A follower asks its leader, and the question or the answer can
    /// be lost.
    pub(super) fn begin_round(&mut self, number: u64) {
        debug_assert!(
            !self.leads() || self.may_decide(),
            "raft drops a read before the first commit of a term"
        );
        self.raw.read_index([self.asker(), number.to_le_bytes().to_vec()].concat());
    }

    /// The beginning of each context that this broker gives to its rounds. A leader tells brokers apart by nothing
    /// else.
    fn asker(&self) -> Vec<u8> {
        [self.raw.raft.id, self.life].map(u64::to_le_bytes).concat()
    }

    /// The number of a round, if this broker has begun it in this run of its process.
    fn own_round(&self, context: &[u8]) -> Option<u64> {
        let number = context.strip_prefix(&self.asker()[..])?;
        number.try_into().ok().map(u64::from_le_bytes)
    }

    /// Hands leadership to a follower that has acknowledged the log beyond `least`. Does nothing if there is none, or
    /// if a transfer is already under way.
    ///
    /// Followers that are fit come first, then those that raft has heard of lately, then those with the longest log.
    /// (Raft forgets now and then whom it has heard of.)
    pub(super) fn hand_over_beyond(&mut self, least: Index, is_fit: impl Fn(u64) -> bool) {
        let raft = &self.raw.raft;
        if !self.leads() || raft.lead_transferee.is_some() {
            return;
        }
        // Raft ignores a transfer to a learner. A voter that is about to leave would have to hand over again.
        let conf = raft.prs().conf().to_conf_state();
        let may_lead = |id: &u64| *id != raft.id && conf.get_voters().contains(id);
        let others = raft.prs().iter().filter(|(id, progress)| may_lead(id) && progress.matched > least);
        let best = others
            .max_by_key(|(id, progress)| (is_fit(**id), progress.recent_active, progress.matched))
            .map(|(&id, _)| id);
        if let Some(id) = best {
            self.raw.transfer_leader(id);
        }
    }

    /// Hands leadership to one of these followers, if one has every committed entry and no transfer is under way.
    pub(super) fn hand_over_to_one_of(&mut self, fit: &[u64]) {
        let commit = self.commit();
        let best = fit.iter().copied().max_by_key(|id| self.acknowledged(*id));
        if let Some(id) = best.filter(|id| self.leads() && self.acknowledged(*id) >= commit)
            && self.raw.raft.lead_transferee.is_none()
        {
            self.raw.transfer_leader(id);
        }
    }

    /// Gives up leadership without choosing a successor. A sole voter keeps it.
    pub(super) fn step_down(&mut self) {
        let voters = self.raw.raft.prs().conf().voters().ids().len();
        if self.leads() && voters > 1 {
            let term = self.term();
            self.raw.raft.become_follower(term, raft::INVALID_ID);
            self.keep_own_timeout();
        }
    }

    /// The followers whose next entry is no longer in this leader's log.
    pub(super) fn behind(&self) -> Vec<u64> {
        let first = self.log().first_index();
        let progress = self.raw.raft.prs().iter();
        progress.filter(|(_, progress)| progress.next_idx < first).map(|(id, _)| *id).collect()
    }

    /// Tells raft that a message to this peer was lost.
    pub(super) fn peer_lost(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        self.bound_messages();
    }

    /// Limits the messages on their way to each peer. The limit is lower while the leader does not know that it has
    /// sent the peer everything.
    pub(super) fn bound_messages(&mut self) {
        let last = self.log_end();
        let peers = self.raw.raft.prs().iter().filter(|(id, _)| **id != self.raw.raft.id);
        let bounds = peers.filter_map(|(id, progress)| match progress.state {
            ProgressState::Replicate if progress.next_idx > last => Some((*id, IN_FLIGHT_MESSAGES_MAX)),
            ProgressState::Replicate => None,
            _ => Some((*id, CATCH_UP_MESSAGES_MAX)),
        });
        for (id, most) in bounds.collect::<Vec<_>>() {
            self.raw.raft.adjust_max_inflight_msgs(id, most);
        }
    }

    /// Lets raft send what was read for it.
    pub(super) fn handle_fetched(&mut self, Wanted { from, context }: Wanted) {
        self.storage_mut().set_fetched(Some(from));
        self.raw.on_entries_fetched(context);
        self.storage_mut().set_fetched(None);
    }

    /// How far this broker has applied, as it told raft last.
    pub(super) fn applied_to(&self) -> Index {
        self.raw.raft.raft_log.applied
    }

    /// Tells raft how far this broker has applied.
    pub(super) fn applied(&mut self, index: Index) {
        self.raw.advance_apply_to(index);
    }

    /// True if raft has work for the core.
    pub(super) fn has_work(&self) -> bool {
        self.raw.has_ready()
    }

    /// The next work that raft has for the core, or `None` if there is none. When this returns, everything that raft
    /// wants stored is staged in the log.
    ///
    /// # Errors
    /// If the log cannot be read. The broker must stop.
    pub(super) fn work(&mut self) -> Result<Option<Work>, ReadError> {
        if let Some(error) = self.storage_mut().failure() {
            return Err(error);
        }
        if !self.raw.has_ready() {
            return Ok(None);
        }
        let mut ready = self.raw.ready();
        let (mut messages, mut promises) = (ready.take_messages(), ready.take_persisted_messages());
        messages.extend(promises.extract_if(.., |message| promises_nothing(message)));
        let reads = ready.take_read_states().into_iter();
        let reads = reads.filter_map(|read| Some((self.own_round(&read.request_ctx)?, read.index)));
        let work = Work { messages, committed: ready.take_committed_entries(), reads: reads.collect() };
        if let Some(error) = self.storage_mut().failure() {
            return Err(error);
        }
        self.stage(&ready)?;
        self.unsettled.push_back(Unsettled {
            number: ready.number(),
            generation: self.log().generation(),
            messages: promises,
        });
        let number = ready.number();
        self.raw.advance_append_async(ready);
        if sequor_wal::bugs::is_planted("persist-early")
            || sequor_wal::bugs::is_planted("own-unsynced-copy") && self.leads()
        {
            self.raw.on_persist_ready(number);
        }
        Ok(Some(work))
    }

    fn stage(&mut self, ready: &raft::Ready) -> Result<(), ReadError> {
        let log = &mut self.raw.raft.mut_store().log;
        if !ready.entries().is_empty() {
            log.append(ready.entries().iter().map(from_raft).collect())?;
        }
        if let Some(hard_state) = ready.hs() {
            let vote = Vote { term: hard_state.term, voted_for: hard_state.vote };
            if vote != log.vote() {
                log.set_vote(vote);
            }
            log.set_commit(hard_state.commit);
        }
        Ok(())
    }

    /// Tells raft what has become durable, and returns the messages that waited for it.
    pub(super) fn settle(&mut self) -> Vec<Message> {
        let durable = match sequor_wal::bugs::is_planted("ack-before-sync") && !self.leads() {
            true => self.log().generation(),
            false => self.log().durable_generation(),
        };
        let mut messages = Vec::new();
        while self.unsettled.front().is_some_and(|first| first.generation <= durable) {
            let Some(settled) = self.unsettled.pop_front() else { break };
            self.raw.on_persist_ready(settled.number);
            messages.extend(settled.messages);
        }
        messages
    }

    /// Replaces raft's election timeout, which comes from the operating system, by one from the core's seed.
    fn keep_own_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let now = (raft.term, raft.state);
        if now != self.drawn_for {
            let election = u64::from(self.timing.election_ticks);
            let drawn = election + self.random.next_u64() % election;
            self.timeout_ticks = usize::try_from(drawn).expect("twice a u32 fits a usize");
            self.drawn_for = now;
        }
        raft.set_randomized_election_timeout(self.timeout_ticks);
    }
}

/// Whether a follower's message is true without anything that the follower has stored. Two kinds are:
///
/// - The answer to a heartbeat. It counts neither as a vote nor towards a commit. As a part of a proof of leadership,
///   it says that its sender knows of no later term now. It does not promise that the sender will remember this term.
///   (Raft also takes it as a request for missing entries: each answer triggers an append, which is mostly empty.)
/// - A question to the leader.
fn promises_nothing(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.raw.raft.id)
            .field("role", &self.role())
            .field("term", &self.term())
            .field("commit", &self.commit())
            .finish_non_exhaustive()
    }
}
