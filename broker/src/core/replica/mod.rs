//! The replication layer: Raft, its log, and the health of the local disk and of the peers.
//!
//! [`Replica`] replicates entries to a quorum and reports which are committed. It does not interpret them.
//!
//! | file | contents |
//! |---|---|
//! | `raft_node/`, `raft_storage.rs` | the `raft` crate, and its view of the log |
//! | `raft_configuration.rs` | converts the members to Raft's configuration |
//! | `peer_messaging.rs`, `peer_protocol.rs` | the messages between brokers, and their wire format |
//! | `follower_subscriptions.rs` | when a follower may serve subscriptions, and how it learns of commits |
//! | `snapshot_catch_up.rs` | snapshot catch-up |
//! | `lost_vote_recovery.rs`, `data_loss_estimate.rs` | recovery of a lost vote; an estimate of lost data |
//! | `election_guard.rs`, `lost_commits.rs` | prevents, and detects, the loss of commits after a disk has lost data |
//! | `election_timeout.rs`, `round_trips.rs` | the adaptive election timeout; the round-trip times to the peers |
//! | `disk_stall.rs`, `pending_fsync.rs`, `disk_full.rs` | handling a stalled or full disk |
//! | `cpu_starvation.rs` | handling a leader that is starved of CPU |
//! | `wall_clock.rs` | the wall-clock time that the brokers agree on |

mod cpu_starvation;
pub(super) mod data_loss_estimate;
mod disk_full;
mod disk_stall;
pub(super) mod election_guard;
mod election_timeout;
mod follower_subscriptions;
mod lost_commits;
pub(super) mod lost_vote_recovery;
mod peer_disks;
mod peer_messaging;
pub(super) mod peer_protocol;
mod pending_fsync;
mod raft_configuration;
mod raft_node;
mod raft_storage;
mod round_trips;
mod snapshot_catch_up;
pub(super) mod volume;
mod wall_clock;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use bytes::Bytes;
use cpu_starvation::CpuStarvation;
pub(super) use disk_full::adds_retained_data;
pub use disk_full::to_protocol_resource;
use election_guard::ElectionGuard;
use election_timeout::ElectionTimeout;
use follower_subscriptions::FollowerSubscriptions;
use lost_commits::LostCommits;
use pending_fsync::PendingSync;
use raft_configuration::{conf_change, conf_state, is_same_conf};
use raft_node::RaftNode;
pub(super) use raft_node::RaftOutput;
use raft_storage::LogStorage;
pub(super) use raft_storage::{EntryFetchRequest, SCAN_READ_AHEAD_BYTES, from_raft_entry, prefetch_for_scan};
use round_trips::PeerRoundTrips;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BrokerId, BrokerReadiness, ClockStatus, LeaderChanged, RaftRole};
use sequor_state::{cluster::members::ClusterMembership, state_machine::StateMachine};
use sequor_wal::{
    DurableEndTask, Index, Log, PrefetchTask, ReadBlockingPolicy, ReadError, Term, WriteCompletion, WriteTask,
};
use wall_clock::ClusterClock;

use super::{
    CoreSettings, PeerMessage, RaftTiming,
    time::{LogClock, MonotonicTime},
};

/// Idle time in microseconds after which the last block of the log gets a sync marker.
const SYNC_MARKER_DELAY_US: u64 = 50_000;
/// Minimum time between the starts of two updates of the recorded durable end, in microseconds. With a tick of 10 ms
/// and fsyncs of up to 40 ms, the record lags by at most 100 ms.
const DURABLE_END_INTERVAL_US: u64 = 50_000;
/// Number of committed but unapplied entries above which a broker counts as replaying its log. Such a broker votes and
/// replicates, but does not start an election: as the leader it could evaluate nothing until the replay ends, and Raft
/// scans all these entries before it campaigns.
const REPLAY_ENTRIES_MIN: u64 = 4096;
/// Maximum number of ticks that the core catches up on after the driver was delayed. Further ticks would count time in
/// which this broker could not receive messages from its peers.
const TICKS_AT_ONCE_MAX: u64 = 3;

/// One broker's Raft node and log, with its clocks and what it knows about its peers.
#[derive(Debug)]
pub(super) struct Replica {
    id: BrokerId,
    tick_us: u64,
    timing: RaftTiming,
    /// The highest feature level that this broker supports.
    feature_level: u16,
    node: RaftNode,
    clock: LogClock,
    cluster_clock: ClusterClock,
    /// The time of the next tick. An idle broker may skip ticks, and sleep until `wake_at`.
    next_tick: MonotonicTime,
    wake_at: MonotonicTime,
    /// Number of ticks that the driver was late for, which are applied together with the next tick.
    deferred_ticks: u64,
    election_timeout: ElectionTimeout,
    /// `None` once this broker may vote freely.
    election_guard: Option<ElectionGuard>,
    lost_commits: LostCommits,
    starvation: CpuStarvation,
    round_trips: PeerRoundTrips,
    last_write_at: Option<MonotonicTime>,
    /// The durable end is not recorded again before this time.
    next_durable_end_at: MonotonicTime,
    pending_sync: Option<PendingSync>,
    /// The peers whose last heartbeat response reported a stalled disk, and when it arrived.
    peer_disk_stall_times: BTreeMap<BrokerId, MonotonicTime>,
    peer_disks: peer_disks::PeerDisks,
    /// The shortage of a follower without which this leader cannot commit.
    quorum_disk_shortage: Option<peer_disks::LogShortage>,
    pub(in crate::core) volume: volume::Volume,
    /// The space of the followers that this leader reaches.
    peer_space: peer_disks::PeerSpace,
    /// Until this time, a member whose snapshot did not fit on its disk counts as a follower that is short of space.
    pub(in crate::core) receiver_lacks_space_until: MonotonicTime,
    /// The size of this leader's log in bytes, if it is trimmed, and 0 otherwise. Heartbeats carry it.
    log_bytes_if_trimmed: u64,
    /// When this broker's disk became full, if it is full.
    disk_full_since: Option<MonotonicTime>,
    /// The resource that checkpoints would lack if the state grew.
    checkpoint_shortage: Option<sequor_protocol::SegmentResourceKind>,
    /// No segment is preallocated before this time.
    next_preallocation_at: MonotonicTime,
    /// Whether the log has ever had its full reserve of preallocated segments.
    has_had_segment_reserve: bool,
    /// As the leader, this broker expires no session before this time, because it may have rejected keep-alives.
    session_expiry_grace_end: MonotonicTime,
    /// The first commit index that this broker received from a leader. It is catching up until it has applied that
    /// entry.
    catch_up_commit_index: Option<Index>,
    /// The commit index that was known at startup. The state is stale until that entry is applied.
    commit_at_startup: Index,
    /// The feature level of each peer, from its last message.
    peer_feature_levels: BTreeMap<BrokerId, u16>,
    /// When the last message from each peer was received.
    last_contact: BTreeMap<BrokerId, MonotonicTime>,
    /// When this leader next notifies the followers that need a snapshot.
    next_snapshot_notice_at: MonotonicTime,
    subscriptions: FollowerSubscriptions,
    outbox: VecDeque<(BrokerId, PeerMessage)>,
}

impl Replica {
    /// Creates a replica from a recovered log. `state` includes the entries up to `applied`, and the entries up to
    /// `commit` are known to be committed.
    pub(super) fn new(
        settings: &CoreSettings,
        log: Log,
        state: &StateMachine,
        (applied, commit): (Index, Index),
        now: MonotonicTime,
    ) -> Self {
        let conf = conf_state(state.members());
        inject_bug!(MemberWithoutMembers if applied == 0 && state.members().get(settings.broker).is_none(),
            let conf = raft::eraftpb::ConfState::default());

        let storage = LogStorage::new(log, conf, commit.max(applied));
        let has_had_segment_reserve = storage.log.has_all_spare_segments();
        let node = RaftNode::new(settings.broker.0, storage, applied, settings.timing, settings.seed);
        Self {
            id: settings.broker,
            tick_us: settings.tick_us,
            timing: settings.timing,
            feature_level: settings.feature_level,
            commit_at_startup: node.commit_index(),
            // A broker that has never seen a term has acknowledged nothing.
            election_guard: (node.term() > 0).then(ElectionGuard::default),
            lost_commits: LostCommits::default(),
            node,
            clock: LogClock::new(state.log_time_ms(), now),
            cluster_clock: ClusterClock::default(),
            next_tick: now + settings.tick_us,
            wake_at: now,
            deferred_ticks: 0,
            election_timeout: ElectionTimeout::new(
                u64::from(settings.timing.election_ticks) * settings.tick_us,
                now,
            ),
            starvation: CpuStarvation::default(),
            round_trips: PeerRoundTrips::default(),
            last_write_at: None,
            next_durable_end_at: now,
            pending_sync: None,
            peer_disk_stall_times: BTreeMap::new(),
            peer_disks: peer_disks::PeerDisks::default(),
            quorum_disk_shortage: None,
            volume: volume::Volume::default(),
            peer_space: peer_disks::PeerSpace::default(),
            receiver_lacks_space_until: MonotonicTime(0),
            log_bytes_if_trimmed: 0,
            disk_full_since: None,
            checkpoint_shortage: None,
            next_preallocation_at: now,
            has_had_segment_reserve,
            session_expiry_grace_end: now,
            catch_up_commit_index: None,
            peer_feature_levels: BTreeMap::new(),
            last_contact: BTreeMap::new(),
            next_snapshot_notice_at: now,
            subscriptions: FollowerSubscriptions::default(),
            outbox: VecDeque::new(),
        }
    }

    /// Advances the timers to `now`. Returns whether a tick was due.
    pub(super) fn tick(&mut self, now: MonotonicTime) -> bool {
        let due = now.micros_since(self.next_tick) / self.tick_us + u64::from(now >= self.next_tick);
        let late_us = now.micros_since(self.wake_at.max(self.next_tick));
        if due > 0 {
            self.election_timeout.record_tick_delay(now, late_us);
            self.starvation.record_tick_delay(now, late_us);
        }

        if !self.is_replaying() && !self.node.is_write_backlog_full() && !self.is_quarantined() {
            if due > 0 && self.is_leader() {
                self.mark_recent_peers_alive(now);
            }
            let multiplier = self.election_timeout.multiplier();
            (0..self.ticks_to_apply(due, late_us)).for_each(|_| self.node.tick(multiplier));
        }

        if self.node.leader().is_some() && (!self.is_leader() || self.node.can_evaluate_requests()) {
            self.election_timeout.reset_late_vote_multiplier();
        }

        if due > 0 {
            // After a delay, allow a full tick to process the messages that have arrived.
            self.next_tick =
                if late_us < self.tick_us { self.next_tick + due * self.tick_us } else { now + self.tick_us };
            self.send_snapshot_notices(now);
        }

        if self.last_write_at.is_some_and(|at| now.micros_since(at) >= SYNC_MARKER_DELAY_US) {
            self.last_write_at = None;
            self.log_mut().request_sync_marker();
        }
        due > 0
    }

    /// Returns the next task that writes and fsyncs the log, unless one is already running.
    pub(super) fn poll_write_task(&mut self, now: MonotonicTime) -> Option<WriteTask> {
        let cached = self.page_cache_limit_bytes();
        self.log_mut().set_page_cache_limit(cached);
        let task = self.log_mut().poll_write();
        if task.is_some() {
            self.end_disk_stall(now);
            // The broker is not idle while the task runs, however long that takes.
            self.last_write_at = None;
        }

        // A write that cannot start for lack of a segment counts as a slow fsync.
        let is_blocked = || self.log().last_index() > self.log().durable_index();
        if self.pending_sync.is_none() && (task.is_some() || is_blocked()) {
            self.pending_sync = Some(PendingSync::new(now));
        }
        task
    }

    /// Returns the next task that records the durable end of the log, if one is due.
    pub(super) fn poll_durable_end_task(&mut self, now: MonotonicTime) -> Option<DurableEndTask> {
        if now < self.next_durable_end_at {
            return None;
        }
        let task = self.log_mut().poll_durable_end()?;
        self.next_durable_end_at = now + DURABLE_END_INTERVAL_US;
        inject_bug!(LossDurableEndLate, self.next_durable_end_at = now + 1_000_000);
        Some(task)
    }

    /// Handles the completion of a write task.
    pub(super) fn handle_write_completion(&mut self, now: MonotonicTime, done: WriteCompletion) {
        self.log_mut().handle_synced(done);
        if let Some(syncing) = self.pending_sync {
            self.election_timeout.record_fsync_latency(now.micros_since(syncing.started_at));
        }
        self.end_disk_stall(now);
        self.last_write_at = Some(now);
    }

    /// Returns how many of the due ticks to apply now. If the driver was delayed, messages from peers are still unread.
    /// A follower therefore defers such ticks by one tick, so that it does not start an election before it has
    /// processed its leader's heartbeats.
    fn ticks_to_apply(&mut self, due: u64, late_us: u64) -> u64 {
        if due == 0 {
            return 0;
        }
        let late = late_us / self.tick_us;
        let due = due - late + late.min(TICKS_AT_ONCE_MAX);
        let later = if late > 0 && !self.is_leader() { due } else { 0 };
        std::mem::replace(&mut self.deferred_ticks, later) + due - later
    }

    /// Records that all brokers were suspended for `micros` microseconds. That time does not count towards their ticks.
    pub(super) fn handle_cluster_pause(&mut self, micros: u64) {
        self.next_tick = self.next_tick + micros;
        self.wake_at = self.wake_at + micros;
        self.clock.advance_without_drift_margin(micros);
    }

    /// Returns when to tick next. An idle broker sleeps until a heartbeat or an election is due.
    pub(super) fn next_timeout(&mut self, is_idle: bool) -> MonotonicTime {
        let ticks = if self.deferred_ticks == 0 && is_idle {
            self.node.ticks_until_next_timer(self.election_timeout.multiplier())
        } else {
            1
        };
        self.wake_at = self.next_tick + (ticks - 1) * self.tick_us;
        self.wake_at
    }

    /// Returns the time of the next tick, which approximates the current time for callers that have no clock.
    pub(super) fn next_tick(&self) -> MonotonicTime {
        self.next_tick
    }

    /// Returns whether this broker still has many committed entries to apply, as after a restart.
    pub(super) fn is_replaying(&self) -> bool {
        !self.is_leader() && self.node.commit_index() - self.node.applied_index() > REPLAY_ENTRIES_MIN
    }

    /// Returns whether `applied` is the last entry of the log, is recorded as durable and has its sync marker, and no
    /// message waits to be sent.
    pub(super) fn is_idle(&self, applied: Index) -> bool {
        let is_written = self.pending_sync.is_none() && self.last_write_at.is_none();
        let is_applied = applied == self.node.last_index() && self.log().durable_index() == applied;
        is_written && is_applied && self.log().is_durable_end_recorded() && self.outbox.is_empty()
    }

    /// Returns whether this broker is the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    /// Returns the current leader, if known.
    pub(super) fn leader(&self) -> Option<BrokerId> {
        self.node.leader().map(BrokerId)
    }

    /// Returns the current leader and its term, if known.
    pub(super) fn leader_and_term(&self) -> Option<LeaderChanged> {
        Some(LeaderChanged { term: self.node.term(), leader: self.leader()? })
    }

    /// Returns this broker's Raft role.
    pub(super) fn role(&self) -> RaftRole {
        self.node.role()
    }

    /// Returns the current term.
    pub(super) fn term(&self) -> Term {
        self.node.term()
    }

    /// Initializes the leader's state after this broker has won an election.
    pub(super) fn on_elected(&mut self, now: MonotonicTime) {
        self.node.adjust_in_flight_limits();
        self.election_timeout.record_leader_scheduling_delay(0);
        self.subscriptions.forget_followers();
        // Defer session expiry by one election timeout, because clients could not send keep-alives while there was no
        // leader.
        self.defer_session_expiry(now + self.election_timeout_us());
    }

    /// Returns whether this broker is ready to take part in writes and, if not, why.
    ///
    /// This is the single definition of *ready*, used by `sequor dev`, test clusters and service managers.
    pub(super) fn readiness(&self) -> BrokerReadiness {
        let has_begun = !self.is_leader() || self.node.can_evaluate_requests();
        let has_caught_up = self.is_leader()
            || self.catch_up_commit_index.is_some_and(|goal| self.node.applied_index() >= goal);
        match (self.exhausted_resource(), self.leader()) {
            _ if self.is_quarantined() => BrokerReadiness::Quarantined,
            (Some(lacking), _) => BrokerReadiness::Full(lacking),
            (None, _) if !self.has_had_segment_reserve => BrokerReadiness::Preparing,
            (None, _) if self.is_disk_stalled() => BrokerReadiness::DiskStalled,
            (None, Some(_)) if !has_caught_up || self.is_replaying() => BrokerReadiness::CatchingUp,
            (None, Some(_)) if has_begun => BrokerReadiness::Ready,
            (None, _) => BrokerReadiness::NoLeader,
        }
    }

    /// Returns the log.
    pub(super) fn log(&self) -> &Log {
        self.node.log()
    }

    /// Returns the log mutably, for repair or segment deletion. Only Raft may append entries.
    pub(super) fn log_mut(&mut self) -> &mut Log {
        &mut self.node.storage_mut().log
    }

    /// Returns the commit index that was known at startup.
    pub(super) fn commit_at_startup(&self) -> Index {
        self.commit_at_startup
    }

    /// Returns the current log time in milliseconds.
    pub(super) fn log_time_ms(&self, now: MonotonicTime) -> u64 {
        self.clock.now_ms(now)
    }

    /// Returns the log clock, which leadership changes and applied entries update.
    pub(super) fn clock_mut(&mut self) -> &mut LogClock {
        &mut self.clock
    }

    /// Updates the agreed wall-clock time from this machine's clock, `own_ms`, in milliseconds since the Unix epoch.
    pub(super) fn update_wall_clock(
        &mut self,
        now: MonotonicTime,
        own_ms: i64,
        voters: impl Iterator<Item = BrokerId>,
    ) {
        let leader = self.leader();
        self.cluster_clock.update(now, (self.id, own_ms), leader, voters);
    }

    /// Returns the wall-clock time that the brokers agree on, in milliseconds since the Unix epoch.
    pub(super) fn agreed_wall_ms(&self) -> i64 {
        self.cluster_clock.agreed_wall_ms()
    }

    /// Returns the agreed wall-clock time, and the offset of this machine's clock from it.
    pub(super) fn clock_status(&self) -> ClockStatus {
        self.cluster_clock.status()
    }

    /// Returns the highest feature level that a member supports. Returns 0 if it has sent no message yet, because it
    /// may run an older version.
    pub(super) fn feature_level_of(&self, member: BrokerId) -> u16 {
        if member == self.id {
            self.feature_level
        } else {
            self.peer_feature_levels.get(&member).copied().unwrap_or_default()
        }
    }

    /// Returns the next message for a peer.
    pub(super) fn next_message(&mut self) -> Option<(BrokerId, PeerMessage)> {
        self.outbox.pop_front()
    }
}

/// Methods for proposing, committing and applying entries.
impl Replica {
    /// Returns whether this broker is the leader and has applied every committed entry of earlier terms.
    pub(super) fn can_evaluate_requests(&self) -> bool {
        self.node.can_evaluate_requests()
    }

    /// Returns whether the leader has capacity to propose another entry of the maximum size.
    pub(super) fn has_proposal_capacity(&self) -> bool {
        self.node.has_proposal_capacity()
    }

    /// Returns whether a pending membership change or leadership transfer prevents another membership change.
    pub(super) fn is_changing_members(&self) -> bool {
        self.node.is_changing_members()
    }

    /// Returns the index of the next entry.
    pub(super) fn next_index(&self) -> Index {
        self.node.last_index() + 1
    }

    /// Proposes an entry that changes the membership from `from` to `to`, which may be equal. Returns its index and
    /// term, or `None` if Raft does not accept it now.
    pub(super) fn propose(
        &mut self,
        entry: Bytes,
        from: &ClusterMembership,
        to: &ClusterMembership,
    ) -> Option<(Index, Term)> {
        match conf_change(from, to) {
            Some(_) => self.node.propose_conf_change(entry),
            None => self.node.propose(entry),
        }
    }

    /// Starts a ReadIndex round to confirm leadership. `number` is returned in [`RaftOutput::read_states`]: see
    /// [`RaftNode::start_read_index`].
    pub(super) fn request_read_index(&mut self, number: u64) {
        self.node.start_read_index(number);
    }

    /// Returns the last index that is known to be committed.
    pub(super) fn commit_index(&self) -> Index {
        self.node.commit_index()
    }

    /// Returns the term of an entry, including a proposed entry that is not in the log yet.
    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        self.node.term_of(index)
    }

    /// Returns a byte range of an entry's data, including that of a proposed entry that is not in the log yet.
    pub(super) fn read_entry_bytes(
        &self,
        index: Index,
        part: Range<usize>,
        wait: ReadBlockingPolicy,
    ) -> Result<Bytes, ReadError> {
        self.node.read_entry_bytes(index, part, wait)
    }

    /// Returns the next request for entries that must be read from disk for Raft, with its disk reads.
    pub(super) fn take_entry_fetch_request(&mut self) -> Option<(EntryFetchRequest, Vec<PrefetchTask>)> {
        self.node.storage_mut().take_entry_fetch_request()
    }

    /// Lets Raft continue with the entries that were read from disk for it.
    pub(super) fn handle_fetched_entries(&mut self, wanted: EntryFetchRequest) {
        self.node.handle_fetched_entries(wanted);
    }

    /// Returns whether Raft has pending output (a `Ready`) for the core.
    pub(super) fn has_raft_output(&self) -> bool {
        self.node.has_output()
    }

    /// Returns Raft's next output for the core: messages, committed entries and completed ReadIndex rounds. After an
    /// error, the broker must halt.
    pub(super) fn next_raft_output(&mut self) -> Result<Option<RaftOutput>, ReadError> {
        self.node.next_output()
    }

    /// Reports the applied index to Raft.
    pub(super) fn set_applied_index(&mut self, index: Index) {
        self.node.set_applied_index(index);
        self.subscriptions.record_applied(index);
    }

    /// Passes the membership after the applied entry at `index` to Raft.
    pub(super) fn apply_membership(
        &mut self,
        index: Index,
        before: &ClusterMembership,
        after: &ClusterMembership,
    ) {
        let Some(change) = conf_change(before, after) else { return };
        inject_bug!(MemberChangeTwice if index <= self.commit_at_startup, _ = self.node.apply_conf_change(&change));
        let conf = self.node.apply_conf_change(&change);
        let is_same = conf.as_ref().is_ok_and(|conf| is_same_conf(conf, &conf_state(after)));
        inject_bug!(MemberLearnerCounted, return);
        inject_bug!(MemberRemovedCounted, return);
        assert!(is_same, "after entry {index} raft has {conf:?}, and the state has {after:?}");
    }
}
