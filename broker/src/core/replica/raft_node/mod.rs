//! A sans-io wrapper around the `raft` crate. No other module drives its state machine.
//!
//! The `raft` crate leaves these responsibilities to its caller:
//!
//! * *Ordered persistence.* Raft yields its work as numbered `Ready` values. The node stages the entries of each
//!   `Ready` in the log immediately. Messages that acknowledge those entries are sent only when everything staged up to
//!   that point is durable, and only then is the `Ready` reported as persisted ([`RaftNode::on_log_persisted`]). A
//!   `Ready` that stores nothing still waits for the earlier ones.
//! * *Early messages.* Messages that imply nothing about durability are sent without waiting: the leader's messages, a
//!   follower's ReadIndex requests, and heartbeat responses. A broker with a stalled disk therefore does not look dead.
//!   (etcd's raft with asynchronous storage does not delay heartbeat responses either.)
//! * *Determinism.* The crate randomizes election timeouts from the operating system. After every call, the node
//!   replaces the timeout with its own, which it draws from the core's seed once per change of term or role.
//! * *Validation.* The node validates each message before the crate sees it (`message_validation.rs`). The crate
//!   panics on some messages that a faulty peer could send, and obeys some that no peer is allowed to send.
//! * *Flow control.* The node sends an entry again only if its first copy is lost (`flow_control.rs`).
//! * *Split votes.* Two pre-candidates would grant each other's requests, and then split the vote. At a round trip of
//!   400 ms, that affects one election in four. So one of the two yields.
//! * *Leader-only calls.* The node proposes only as the leader, because the crate would forward a follower's proposal.
//!   A leader starts ReadIndex rounds only after the first commit of its term, because the crate would drop them.

mod flow_control;
mod message_validation;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, fmt, ops::Range};

use bytes::Bytes;
use raft::{
    Config, GetEntriesContext, RawNode, ReadOnlyOption, StateRole,
    eraftpb::{ConfChangeV2, ConfState, Entry as RaftEntry, EntryType, HardState, Message, MessageType},
};
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BrokerId, RaftRole, limits::ENTRY_BYTES_MAX};
use sequor_wal::{Index, Log, ReadBlockingPolicy, ReadError, Term, Vote};

use self::flow_control::{IN_FLIGHT_MESSAGES_MAX, InFlightAppends};
use super::raft_storage::{EntryFetchRequest, LogStorage, from_raft_entry};
use crate::core::{HaltReason, RaftTiming};

/// Maximum size of the entries in one message to a peer, in bytes.
const MESSAGE_BYTES_MAX: u64 = ENTRY_BYTES_MAX as u64;
/// Maximum size of a leader's uncommitted entries in bytes.
const UNCOMMITTED_BYTES_MAX: u64 = 64 << 20;
/// Maximum size in bytes of the committed entries taken from Raft at once, unless a single entry is larger.
///
/// The limit keeps event-loop iterations short, so a broker with many entries to apply after a restart can still
/// receive messages, vote and replicate.
const COMMITTED_BYTES_PER_READY_MAX: u64 = 256 << 10;
/// Maximum amount by which a message's term may exceed this broker's term. No real cluster holds that many elections.
///
/// Raft increments the term in each election. Without this limit, one message with a term near `u64::MAX` would make
/// further elections impossible.
const TERM_JUMP_MAX: Term = 1 << 32;

/// Maximum size in bytes of the entries that a broker holds in memory while its disk is stalled.
const UNSYNCED_BYTES_MAX: usize = 256 << 20;
/// Maximum number of `Ready` values that wait for a stalled disk. Each takes a few hundred bytes.
///
/// Heartbeats and reads also produce `Ready` values. The limit is high enough that a leader keeps its leadership when
/// all brokers share the stalled disk.
const UNPERSISTED_READIES_MAX: usize = 1 << 16;

/// Length in bytes of the context that identifies a ReadIndex round: the broker ID, the boot ID and the round number.
const READ_INDEX_CONTEXT_BYTES: usize = 24;

/// The Raft node of one broker.
pub(super) struct RaftNode {
    raw: RawNode<LogStorage>,
    timing: RaftTiming,
    /// Number of ticks so far.
    tick_count: u64,
    random: ChaCha8Rng,
    timeout_randomized_for: (Term, StateRole),
    election_timeout_ticks: usize,
    unpersisted_readies: VecDeque<UnpersistedReady>,
    /// The term, vote and commit index as of the last `Ready`.
    staged_hard_state: HardState,
    in_flight: InFlightAppends,
    /// A random ID of this run of the process, so that a response to a ReadIndex request from before a restart is not
    /// mistaken for a current one.
    boot_id: u64,
}

/// A `Ready` whose data is not durable yet.
struct UnpersistedReady {
    number: u64,
    log_write_generation: u64,
    messages: Vec<Message>,
}

/// The output of one Raft `Ready` that the core must handle. The entries and the vote to persist are already staged in
/// the log.
#[derive(Default)]
pub(in crate::core) struct RaftOutput {
    /// Messages that can be sent immediately.
    pub messages: Vec<Message>,
    /// Newly committed entries, in order, each exactly once.
    pub committed_entries: Vec<RaftEntry>,
    /// Completed ReadIndex rounds: the number of each, and the commit index at its start.
    pub read_states: Vec<(u64, Index)>,
}

fn is_vote_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
    )
}

impl RaftNode {
    /// Creates a Raft node from recovered storage. The entries up to `applied` are already applied.
    pub(super) fn new(id: u64, storage: LogStorage, applied: Index, timing: RaftTiming, seed: u64) -> Self {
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
            // Followers learn of a commit from the next append or heartbeat. A separate message per commit would cost
            // two datagrams per follower. Only followers with readers need one: see `follower_subscriptions.rs`.
            skip_bcast_commit: true,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            max_committed_size_per_ready: COMMITTED_BYTES_PER_READY_MAX,
            ..Config::default()
        };

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw =
            RawNode::new(&config, storage, &logger).expect("the configuration is checked by `Settings`");
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let boot_id = random.next_u64();
        let mut node = Self {
            staged_hard_state: raw.raft.hard_state(),
            raw,
            timing,
            tick_count: 0,
            random,
            timeout_randomized_for: (Term::MAX, StateRole::Follower),
            election_timeout_ticks: 0,
            unpersisted_readies: VecDeque::new(),
            in_flight: InFlightAppends::default(),
            boot_id,
        };
        node.apply_seeded_election_timeout();
        node
    }

    pub(super) fn storage_mut(&mut self) -> &mut LogStorage {
        self.raw.raft.mut_store()
    }

    /// Returns the log.
    pub(super) fn log(&self) -> &Log {
        &self.raw.raft.store().log
    }

    /// Returns the current term.
    pub(super) fn term(&self) -> Term {
        self.raw.raft.term
    }

    /// Returns the leader of the current term, if known.
    pub(super) fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|&id| id != raft::INVALID_ID)
    }

    /// Returns this broker's Raft role.
    pub(super) fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            StateRole::Follower if self.raw.raft.promotable() => RaftRole::Follower,
            StateRole::Follower => RaftRole::Learner,
        }
    }

    /// Returns whether this broker is the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns whether this broker is the leader and has applied an entry of its own term. From then on it knows every
    /// committed entry.
    pub(super) fn can_evaluate_requests(&self) -> bool {
        inject_bug!(AdmissionBeforeNoop, return self.is_leader());
        self.is_leader() && self.raw.raft.apply_to_current_term()
    }

    /// Returns the last index that is known to be committed.
    pub(super) fn commit_index(&self) -> Index {
        self.raw.raft.raft_log.committed
    }

    /// Returns the term of an entry, including entries that Raft has not yet staged in the log.
    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        self.raw.raft.raft_log.term(index).ok()
    }

    /// Returns the last index of Raft's log, including entries that are not staged yet.
    pub(super) fn last_index(&self) -> Index {
        self.raw.raft.raft_log.last_index()
    }

    /// Returns a byte range of an entry's data, including that of a proposed entry that is not staged yet.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadError`] if the log cannot be read, or if the data is not in memory and `wait` forbids blocking.
    pub(super) fn read_entry_bytes(
        &self,
        index: Index,
        part: Range<usize>,
        wait: ReadBlockingPolicy,
    ) -> Result<Bytes, ReadError> {
        if index <= self.log().last_index() {
            return self.log().read_data_range(index, part, wait);
        }
        let context = GetEntriesContext::empty(false);
        let proposed = self.raw.raft.raft_log.slice(index, index + 1, None, context).ok();
        let entry = proposed.and_then(|mut entries| entries.pop());
        Ok(entry.expect("Raft has the entries proposed in this term").data.slice(part))
    }

    /// Returns whether another entry of the maximum size fits within the limit on uncommitted entries.
    pub(super) fn has_proposal_capacity(&self) -> bool {
        let uncommitted = self.raw.raft.uncommitted_size() as u64;
        uncommitted + ENTRY_BYTES_MAX as u64 <= UNCOMMITTED_BYTES_MAX
    }

    /// Returns whether so much data waits for the disk that this broker drops all messages. It then soon looks dead
    /// to its peers.
    pub(super) fn is_write_backlog_full(&self) -> bool {
        self.unpersisted_readies.len() >= UNPERSISTED_READIES_MAX
            || self.log().unsynced_bytes() >= UNSYNCED_BYTES_MAX
    }

    /// Advances by one tick. Only every `multiplier`-th tick reaches Raft (`election_timeout.rs`), because the crate
    /// accepts no election timeout above twice the configured one. A leader's heartbeat interval is unaffected.
    pub(super) fn tick(&mut self, multiplier: u64) {
        self.adjust_in_flight_limits();
        self.tick_count += 1;
        if self.tick_count.is_multiple_of(multiplier) {
            self.raw.tick();
            self.apply_seeded_election_timeout();
        }
        if multiplier > 1 && self.tick_count.is_multiple_of(self.timing.heartbeat_ticks.into()) {
            self.raw.ping();
        }
    }

    /// Returns the number of ticks so far.
    pub(super) fn tick_count(&self) -> u64 {
        self.tick_count
    }

    /// Records that a peer is alive. A leader counts it towards its quorum check, and a follower of that peer restarts
    /// its election timer.
    pub(super) fn record_peer_alive(&mut self, peer: u64) {
        if self.leader() == Some(peer) {
            self.raw.raft.election_elapsed = 0;
        } else if self.is_leader()
            && let Some(progress) = self.raw.raft.mut_prs().get_mut(peer)
        {
            progress.recent_active = true;
        }
    }

    /// Returns the number of ticks (at least 1) until Raft's next timer fires, if no message arrives. A follower wakes
    /// up after at most two heartbeat intervals, to check whether its leader is late.
    pub(super) fn ticks_until_next_timer(&self, multiplier: u64) -> u64 {
        let heartbeat = u64::from(self.timing.heartbeat_ticks);
        let left = match (self.is_leader(), multiplier) {
            (true, 1) => heartbeat.saturating_sub(self.raw.raft.heartbeat_elapsed() as u64),
            (true, _) => heartbeat - self.tick_count % heartbeat,
            (false, _) => {
                let left = self.election_timeout_ticks.saturating_sub(self.raw.raft.election_elapsed) as u64;
                (left * multiplier).saturating_sub(self.tick_count % multiplier).min(2 * heartbeat)
            }
        };
        left.max(1)
    }

    /// Returns whether a message is a vote for an election that this broker has already abandoned, while there is still
    /// no leader.
    pub(super) fn is_late_vote(&self, message: &Message) -> bool {
        let is_vote = message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
        let is_over = message.term < self.term() || self.raw.raft.state == StateRole::PreCandidate;
        is_vote && is_over && self.role() == RaftRole::Candidate
    }

    /// Passes a message from the authenticated peer `from` to Raft. Returns `false` if the peer is not allowed to send
    /// it; the message is then dropped.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the message shows that a disk has lost entries or returned wrong ones.
    pub(super) fn step(&mut self, from: u64, mut message: Message) -> Result<bool, HaltReason> {
        if !self.is_valid_message(from, &message)? {
            return Ok(false);
        }

        self.clamp_reject_hint(&mut message);
        if self.should_yield_to_candidate(&message) {
            self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
        }
        self.step_with_flow_control(message);
        self.apply_seeded_election_timeout();
        Ok(true)
    }

    /// Returns whether a message is the pre-vote request of a broker to which this pre-candidate yields: its log is
    /// more up to date or, if the logs are equal, its ID is higher.
    fn should_yield_to_candidate(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::PreCandidate
            && message.get_msg_type() == MessageType::MsgRequestPreVote
            && message.term == raft.term + 1
            && (message.log_term, message.index, message.from)
                > (raft.raft_log.last_term(), self.last_index(), raft.id)
    }

    /// Adds two values to a heartbeat, in fields that Raft does not use there:
    ///
    /// - The term of the entry at the heartbeat's commit index, so that a follower can detect that it has a different
    ///   entry there.
    /// - The leader's own commit index, so that a restarted follower knows when it has caught up.
    pub(super) fn annotate_heartbeat(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.log_term = self.term_of(message.commit).unwrap_or_default();
            message.index = self.commit_index();
        }
    }

    /// Adds the term at the leader's commit index to a heartbeat or a ReadIndex response (`lost_commits.rs`).
    pub(super) fn add_commit_term(&self, message: &mut Message) {
        if matches!(message.get_msg_type(), MessageType::MsgHeartbeat | MessageType::MsgReadIndexResp) {
            message.commit_term = self.term_of(message.index).unwrap_or_default();
        }
    }

    /// Adds this broker's last entry to a response to a vote request, in fields that Raft does not use there.
    pub(super) fn add_last_entry_to_vote_response(&self, message: &mut Message) {
        if is_vote_response(message) {
            message.index = self.last_index();
            message.log_term = self.raw.raft.raft_log.last_term();
        }
    }

    /// Returns whether a message responds to a vote request, and the last entries of its sender and of this broker have
    /// the same term.
    pub(super) fn is_vote_from_same_last_term(&self, message: &Message) -> bool {
        is_vote_response(message) && message.log_term == self.raw.raft.raft_log.last_term()
    }

    /// Returns the last index that a peer has acknowledged in this term (its match index). Only valid on the leader.
    pub(super) fn match_index(&self, peer: u64) -> Index {
        self.raw.raft.prs().get(peer).map_or(0, |progress| progress.matched)
    }

    /// Returns whether a peer is responding to this leader, but lacks entries that are committed and durable here.
    pub(super) fn is_peer_catching_up(&self, peer: u64) -> bool {
        let raft = &self.raw.raft;
        let stored = self.commit_index().min(self.log().durable_index());
        let progress = raft.prs().get(peer).filter(|_| self.is_leader() && peer != raft.id);
        progress.is_some_and(|progress| progress.recent_active && progress.matched < stored)
    }

    /// Proposes an entry. Returns its index and term, or `None` if Raft does not accept it now. Only valid on the
    /// leader.
    pub(super) fn propose(&mut self, data: Bytes) -> Option<(Index, Term)> {
        debug_assert!(self.is_leader(), "a follower would forward the proposal, bypassing admission");
        let entry = RaftEntry { data, ..RaftEntry::default() };
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.entries.push(entry);
        self.raw.step(message).ok()?;
        Some((self.raw.raft.raft_log.last_index(), self.term()))
    }

    /// Like [`RaftNode::propose`], for an entry that changes the membership.
    ///
    /// Bypasses the `raft` crate's own function for this, which requires the crate's data format. That function also
    /// reports success when it rejects a change, and appends an empty entry instead.
    pub(super) fn propose_conf_change(&mut self, data: Bytes) -> Option<(Index, Term)> {
        if !self.is_leader() || self.is_changing_members() {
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

    /// Returns whether a pending membership change or leadership transfer prevents another membership change.
    pub(super) fn is_changing_members(&self) -> bool {
        self.raw.raft.has_pending_conf() || self.raw.raft.lead_transferee.is_some()
    }

    /// Applies a configuration change from an applied entry. Returns the new configuration.
    pub(super) fn apply_conf_change(&mut self, change: &ConfChangeV2) -> raft::Result<ConfState> {
        let conf = self.raw.apply_conf_change(change);
        self.apply_seeded_election_timeout();
        conf
    }

    /// Starts a leadership transfer to this voter.
    pub(super) fn transfer_leadership(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    /// Starts a ReadIndex round, which confirms the leader and obtains the commit index. `number` is returned in
    /// [`RaftOutput::read_states`].
    ///
    /// A leader may call this only once it has applied an entry of its own term. A follower sends the request to its
    /// leader, and the request or the response can be lost.
    pub(super) fn start_read_index(&mut self, number: u64) {
        debug_assert!(
            !self.is_leader() || self.can_evaluate_requests(),
            "raft drops a read before the first commit of a term"
        );
        self.raw.read_index([self.read_index_context_prefix(), number.to_le_bytes().to_vec()].concat());
    }

    /// Returns a message that tells a follower the commit index: a ReadIndex response that belongs to no round. Unlike
    /// an append or a heartbeat, it gets no response. Only valid on the leader.
    pub(super) fn commit_index_message(&self, to: u64) -> Message {
        let from = self.raw.raft.id;
        let term = self.term();
        let index = self.commit_index();
        let mut notice = Message { to, from, term, index, ..Message::default() };
        notice.set_msg_type(MessageType::MsgReadIndexResp);
        let data = Bytes::from_static(&[0; READ_INDEX_CONTEXT_BYTES]);
        notice.entries.push(RaftEntry { data, ..RaftEntry::default() });
        notice
    }

    /// Returns the prefix of this broker's ReadIndex contexts. The leader can tell the rounds of different brokers
    /// apart only by this prefix.
    fn read_index_context_prefix(&self) -> Vec<u8> {
        [self.raw.raft.id, self.boot_id].map(u64::to_le_bytes).concat()
    }

    /// Returns the number of a ReadIndex round, if this run of the process started it.
    fn parse_read_index_round(&self, context: &[u8]) -> Option<u64> {
        let number = context.strip_prefix(&self.read_index_context_prefix()[..])?;
        number.try_into().ok().map(u64::from_le_bytes)
    }

    /// Transfers leadership to a follower whose match index is above `threshold`. Does nothing if there is none, or if
    /// a transfer is in progress.
    ///
    /// Prefers followers for which `is_healthy` holds, then recently active ones, then the one with the longest log.
    /// (Raft periodically resets its record of recent activity.)
    pub(super) fn transfer_leadership_above_index(
        &mut self,
        threshold: Index,
        is_healthy: impl Fn(u64) -> bool,
    ) {
        let raft = &self.raw.raft;
        if !self.is_leader() || raft.lead_transferee.is_some() {
            return;
        }

        // Raft ignores a transfer to a learner, and an outgoing voter would have to transfer leadership again.
        let conf = raft.prs().conf().to_conf_state();
        let may_lead = |id: &u64| *id != raft.id && conf.get_voters().contains(id);
        let others = raft.prs().iter().filter(|(id, progress)| may_lead(id) && progress.matched > threshold);
        let best = others
            .max_by_key(|(id, progress)| (is_healthy(**id), progress.recent_active, progress.matched))
            .map(|(&id, _)| id);
        if let Some(id) = best {
            self.raw.transfer_leader(id);
        }
    }

    /// Transfers leadership to one of these followers, if it has every committed entry and no transfer is in progress.
    pub(super) fn transfer_leadership_to_any(&mut self, candidates: &[u64]) {
        let commit = self.commit_index();
        let best = candidates.iter().copied().max_by_key(|id| self.match_index(*id));
        if let Some(id) = best.filter(|id| self.is_leader() && self.match_index(*id) >= commit)
            && self.raw.raft.lead_transferee.is_none()
        {
            self.raw.transfer_leader(id);
        }
    }

    /// Steps down without choosing a successor. A sole voter stays the leader.
    pub(super) fn step_down(&mut self) {
        let voters = self.raw.raft.prs().conf().voters().ids().len();
        if self.is_leader() && voters > 1 {
            self.forget_leader();
        }
    }

    /// Becomes a follower without a leader, in the current term.
    pub(super) fn forget_leader(&mut self) {
        self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
        self.apply_seeded_election_timeout();
    }

    /// Returns the voters apart from this broker, including the outgoing ones of a joint configuration.
    pub(super) fn other_voters(&self) -> Vec<BrokerId> {
        let raft = &self.raw.raft;
        raft.prs().conf().voters().ids().iter().filter(|id| *id != raft.id).map(BrokerId).collect()
    }

    /// Returns the followers whose next entry is no longer in this leader's log.
    pub(super) fn followers_needing_snapshot(&self) -> Vec<u64> {
        let first = self.log().first_index();
        let progress = self.raw.raft.prs().iter();
        progress.filter(|(_, progress)| progress.next_idx < first).map(|(id, _)| *id).collect()
    }

    /// Reports to Raft that a message to this peer was lost.
    pub(super) fn report_unreachable(&mut self, peer: u64) {
        self.raw.report_unreachable(peer);
        self.adjust_in_flight_limits();
    }

    /// Lets Raft send or apply the entries that were read from disk for it.
    pub(super) fn handle_fetched_entries(
        &mut self,
        EntryFetchRequest { first_index: from, context }: EntryFetchRequest,
    ) {
        self.storage_mut().mark_fetched(from);
        self.raw.on_entries_fetched(context);
    }

    /// Returns the applied index that was last reported to Raft.
    pub(super) fn applied_index(&self) -> Index {
        self.raw.raft.raft_log.applied
    }

    /// Reports the applied index to Raft.
    pub(super) fn set_applied_index(&mut self, index: Index) {
        self.raw.advance_apply_to(index);
    }

    /// Returns whether Raft has pending output (a `Ready`) for the core.
    pub(super) fn has_output(&self) -> bool {
        let raft = &self.raw.raft;
        if !raft.store().is_fetching(self.applied_index() + 1) {
            return self.raw.has_ready();
        }
        // The committed entries wait for the disk, so only Raft's other output counts.
        !raft.msgs.is_empty()
            || !raft.read_states.is_empty()
            || !raft.raft_log.unstable_entries().is_empty()
            || raft.hard_state() != self.staged_hard_state
    }

    /// Returns Raft's next output for the core, or `None` if there is none. On return, everything that Raft needs
    /// persisted is staged in the log.
    ///
    /// # Errors
    ///
    /// Returns a [`ReadError`] if the log cannot be read. The broker must halt.
    pub(super) fn next_output(&mut self) -> Result<Option<RaftOutput>, ReadError> {
        if let Some(error) = self.storage_mut().take_read_error() {
            return Err(error);
        }
        if !self.has_output() {
            return Ok(None);
        }

        let mut ready = self.raw.ready();
        let mut messages = ready.take_messages();
        let mut after_persist = ready.take_persisted_messages();
        messages.extend(after_persist.extract_if(.., |message| can_send_before_persist(message)));
        self.in_flight.record(&messages);

        let reads = ready.take_read_states().into_iter();
        let reads =
            reads.filter_map(|read| Some((self.parse_read_index_round(&read.request_ctx)?, read.index)));
        let work = RaftOutput {
            messages,
            committed_entries: ready.take_committed_entries(),
            read_states: reads.collect(),
        };
        if let Some(error) = self.storage_mut().take_read_error() {
            return Err(error);
        }

        self.stage_ready(&ready)?;
        let number = ready.number();
        self.unpersisted_readies.push_back(UnpersistedReady {
            number,
            log_write_generation: self.log().write_generation(),
            messages: after_persist,
        });
        self.raw.advance_append_async(ready);
        inject_bug!(PersistEarly, self.raw.on_persist_ready(number));
        inject_bug!(OwnUnsyncedCopy if self.is_leader(), self.raw.on_persist_ready(number));
        Ok(Some(work))
    }

    fn stage_ready(&mut self, ready: &raft::Ready) -> Result<(), ReadError> {
        let log = &mut self.raw.raft.mut_store().log;
        if !ready.entries().is_empty() {
            log.append(ready.entries().iter().map(from_raft_entry).collect())?;
        }

        if let Some(hard_state) = ready.hs() {
            let vote = Vote { term: hard_state.term, voted_for: hard_state.vote };
            if vote != log.vote() {
                log.set_vote(vote);
            }
            log.set_commit_index(hard_state.commit);
            self.staged_hard_state.clone_from(hard_state);
        }
        Ok(())
    }

    /// Notifies Raft of what has become durable, and returns the messages that waited for it.
    pub(super) fn on_log_persisted(&mut self) -> Vec<Message> {
        let durable = self.log().durable_generation();
        inject_bug!(AckBeforeSync if !self.is_leader(), let durable = self.log().write_generation());
        let mut messages = Vec::new();
        while self.unpersisted_readies.front().is_some_and(|first| first.log_write_generation <= durable) {
            let Some(persisted) = self.unpersisted_readies.pop_front() else { break };
            self.raw.on_persist_ready(persisted.number);
            messages.extend(persisted.messages);
        }
        messages
    }

    /// Replaces Raft's election timeout, which is randomized by the operating system, with one derived from the core's
    /// seed.
    fn apply_seeded_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let now = (raft.term, raft.state);
        if now != self.timeout_randomized_for {
            let election = u64::from(self.timing.election_ticks);
            let drawn = election + self.random.next_u64() % election;
            self.election_timeout_ticks = usize::try_from(drawn).expect("twice a u32 fits a usize");
            self.timeout_randomized_for = now;
        }
        raft.set_randomized_election_timeout(self.election_timeout_ticks);
    }
}

/// Returns whether a follower may send this message without waiting for an fsync. That is true of two kinds of message:
///
/// - A heartbeat response. It counts neither as a vote nor towards a commit. In a ReadIndex round, it states that the
///   sender currently knows of no later term, but not that it will remember this term. (Raft also treats it as a
///   request for missing entries: each response triggers an append, which is usually empty.)
/// - A ReadIndex request to the leader.
fn can_send_before_persist(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.raw.raft.id)
            .field("role", &self.role())
            .field("term", &self.term())
            .field("commit", &self.commit_index())
            .finish_non_exhaustive()
    }
}
