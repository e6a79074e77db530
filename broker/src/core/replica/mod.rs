//! This broker as one of several: raft, its log, and what it knows of its own disk and of its peers.
//!
//! [`Replica`] brings entries to a majority of disks, and says which of them are committed. It does not know what they
//! mean.
//!
//! | file | |
//! |---|---|
//! | `node.rs`, `storage.rs` | the `raft` crate, and the log as it sees it |
//! | `messages.rs`, `behind.rs` | what brokers tell each other |
//! | `pace.rs` | the election timeout |
//! | `stall.rs`, `syncing.rs`, `room.rs` | a disk that hangs, and one that is full |
//! | `wall_clock.rs` | the time of day on which the brokers agree |

mod behind;
mod configuration;
pub(super) mod loss;
pub(super) mod lost_vote;
mod messages;
mod node;
mod pace;
pub(super) mod peer;
mod room;
mod stall;
mod storage;
mod syncing;
mod wall_clock;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::ConfState;
use sequor_protocol::{BrokerId, Clock, LeaderChanged, Readiness, Role};
use sequor_state::{cluster::members::Members, machine::Machine};
use sequor_wal::{Done, Fetch, Index, Log, ReadError, Term, Ticket, Wait};

use super::time::{LogClock, Time};
use super::{PeerMessage, Settings, Timing};
use configuration::{conf_change, conf_state, is_same_conf};
use node::Node;
use pace::Pace;
use storage::LogStorage;
use syncing::Syncing;
use wall_clock::WallClock;

pub(super) use node::Work;
pub(super) use storage::{Wanted, from_raft, lacks};

pub use room::resource;

/// Idle time after which the last block of the log gets a sync marker. Microseconds.
const WITNESS_AFTER_US: u64 = 50_000;
/// A broker that has more committed entries than this to apply is still replaying its log. It votes and replicates,
/// but does not start an election: as a leader it could decide nothing before the replay is done, and raft looks
/// through all these entries before it campaigns. Count.
const REPLAY_ENTRIES_MIN: u64 = 4096;
/// Ticks that the core makes up for, at most, after the driver was held up. Further ticks would count time in which
/// this broker could not hear its peers. Count.
const TICKS_AT_ONCE_MAX: u64 = 3;

/// See the file's header.
#[derive(Debug)]
pub(super) struct Replica {
    id: BrokerId,
    tick_us: u64,
    timing: Timing,
    /// The newest feature level that this broker knows.
    level: u16,
    node: Node,
    clock: LogClock,
    wall: WallClock,
    /// The next tick. A quiet broker sleeps for longer, until `alarm`.
    next_tick: Time,
    alarm: Time,
    /// The driver was late for these ticks. They count together with the next one. Count.
    later_ticks: u64,
    pace: Pace,
    last_block: Option<Time>,
    syncing: Option<Syncing>,
    /// Peers whose last answer said that their disk hangs, and when that answer came.
    said_to_hang: BTreeMap<BrokerId, Time>,
    /// Peers whose last answer said that their log can grow, and when that answer came.
    said_to_have_room: BTreeMap<BrokerId, Time>,
    /// Since when the log of this broker cannot grow.
    lacking_since: Option<Time>,
    /// The log is asked for no new segment before this time.
    next_spare: Time,
    /// True once the log has had all the spare segments that it wants.
    has_had_reserve: bool,
    /// As leader, this broker ends no expired session before this time: it may have refused keep-alives.
    no_expiry_before: Time,
    /// The commit index that a leader first told this broker. Until this broker has applied that entry, it is
    /// catching up.
    goal: Option<Index>,
    /// The commit index that was known at the start. Until this broker has applied that entry, its state is out of
    /// date.
    found_committed: Index,
    /// The feature level of each peer, according to its last message.
    levels: BTreeMap<BrokerId, u16>,
    /// When each peer last said something.
    heard: BTreeMap<BrokerId, Time>,
    /// When this leader next tells followers that they are behind.
    next_tell: Time,
    outbox: VecDeque<(BrokerId, PeerMessage)>,
}

impl Replica {
    /// A replica over a recovered log, whose `state` holds after the entry `applied`. Everything up to `commit` was
    /// already known to be committed.
    pub(super) fn new(
        settings: &Settings,
        log: Log,
        state: &Machine,
        (applied, commit): (Index, Index),
        now: Time,
    ) -> Self {
        let is_new = applied == 0 && state.members().get(settings.broker).is_none();
        let conf = match is_new && sequor_wal::bugs::is_planted("member-without-members") {
            true => ConfState::default(),
            false => conf_state(state.members()),
        };
        let storage = LogStorage::new(log, conf, commit.max(applied));
        let has_had_reserve = storage.log.has_reserve();
        let node = Node::new(settings.broker.0, storage, applied, settings.timing, settings.seed);
        Self {
            id: settings.broker,
            tick_us: settings.tick_us,
            timing: settings.timing,
            level: settings.level,
            found_committed: node.commit(),
            node,
            clock: LogClock::new(state.log_time_ms(), now),
            wall: WallClock::default(),
            next_tick: now + settings.tick_us,
            alarm: now,
            later_ticks: 0,
            pace: Pace::new(u64::from(settings.timing.election_ticks) * settings.tick_us, now),
            last_block: None,
            syncing: None,
            said_to_hang: BTreeMap::new(),
            said_to_have_room: BTreeMap::new(),
            lacking_since: None,
            next_spare: now,
            has_had_reserve,
            no_expiry_before: now,
            goal: None,
            levels: BTreeMap::new(),
            heard: BTreeMap::new(),
            next_tell: now,
            outbox: VecDeque::new(),
        }
    }

    /// Lets time pass. True if a tick was due.
    pub(super) fn tick(&mut self, now: Time) -> bool {
        let due = now.since(self.next_tick) / self.tick_us + u64::from(now >= self.next_tick);
        let late_us = now.since(self.alarm.max(self.next_tick));
        if due > 0 {
            self.pace.ticked(now, late_us);
        }
        if !self.is_replaying() && !self.node.is_choked() {
            let stretch = self.pace.stretch();
            (0..self.ticks_now(due, late_us)).for_each(|_| self.node.tick(stretch));
        }
        if self.node.leader().is_some() && (!self.leads() || self.node.may_decide()) {
            self.pace.elected();
        }
        if due > 0 {
            // After a hold-up, there is a whole tick to hear what has arrived.
            self.next_tick = match late_us < self.tick_us {
                true => self.next_tick + due * self.tick_us,
                false => now + self.tick_us,
            };
            self.tell_who_is_behind(now);
        }
        if self.last_block.is_some_and(|at| now.since(at) >= WITNESS_AFTER_US) {
            self.last_block = None;
            self.log_mut().request_sync_marker();
        }
        due > 0
    }

    /// The next write and sync to run, if none is running.
    pub(super) fn poll_ticket(&mut self, now: Time) -> Option<Ticket> {
        let cached = self.cached_bytes();
        self.log_mut().keep_cached(cached);
        let ticket = self.log_mut().poll_ticket();
        if ticket.is_some() {
            self.end_stall(now);
            // The broker is not idle while the ticket runs, however long that takes.
            self.last_block = None;
        }
        // A write that cannot begin, because there is no segment for it, counts like a sync that takes long.
        let is_blocked = || self.log().last_index() > self.log().durable();
        if self.syncing.is_none() && (ticket.is_some() || is_blocked()) {
            self.syncing = Some(Syncing::new(now));
        }
        ticket
    }

    /// Takes back a ticket that the driver has run.
    pub(super) fn handle_synced(&mut self, now: Time, done: Done) {
        self.log_mut().handle_synced(done);
        if let Some(syncing) = self.syncing {
            self.pace.synced(now.since(syncing.since));
        }
        self.end_stall(now);
        self.last_block = Some(now);
    }

    /// How many of the ticks that are due count now. If the driver was held up, what peers have said meanwhile waits to
    /// be read. So a broker that does not lead counts such ticks one tick later: it must not ask for votes before it
    /// has heard its leader.
    fn ticks_now(&mut self, due: u64, late_us: u64) -> u64 {
        if due == 0 {
            return 0;
        }
        let late = late_us / self.tick_us;
        let due = due - late + late.min(TICKS_AT_ONCE_MAX);
        let later = if late > 0 && !self.leads() { due } else { 0 };
        std::mem::replace(&mut self.later_ticks, later) + due - later
    }

    /// Notes that all brokers were suspended for so long, as if that time had not passed for their ticks. Microseconds.
    pub(super) fn handle_suspension(&mut self, micros: u64) {
        self.next_tick = self.next_tick + micros;
        self.alarm = self.alarm + micros;
        self.clock.count_in_full(micros);
    }

    /// When to tick next. A broker that has nothing else to do sleeps until a heartbeat or an election is due.
    pub(super) fn next_alarm(&mut self, is_idle: bool) -> Time {
        let ticks =
            if self.later_ticks == 0 && is_idle { self.node.quiet_ticks(self.pace.stretch()) } else { 1 };
        self.alarm = self.next_tick + (ticks - 1) * self.tick_us;
        self.alarm
    }

    /// The next tick: about now, for whoever has no clock.
    pub(super) fn next_tick(&self) -> Time {
        self.next_tick
    }

    /// True while this broker still has many committed entries to apply, as after a start.
    pub(super) fn is_replaying(&self) -> bool {
        !self.leads() && self.node.commit() - self.node.applied_to() > REPLAY_ENTRIES_MIN
    }

    /// Whether everything up to `applied`, the last entry of the log, is durable, marked as such, and told to others.
    pub(super) fn is_idle(&self, applied: Index) -> bool {
        let is_written = self.syncing.is_none() && self.last_block.is_none();
        let is_applied = applied == self.node.log_end() && self.log().durable() == applied;
        is_written && is_applied && self.outbox.is_empty()
    }

    /// True while this broker leads.
    pub(super) fn leads(&self) -> bool {
        self.node.leads()
    }

    /// The current leader, if known.
    pub(super) fn leader(&self) -> Option<BrokerId> {
        self.node.leader().map(BrokerId)
    }

    /// The current leader and its term, if known.
    pub(super) fn leadership(&self) -> Option<LeaderChanged> {
        Some(LeaderChanged { term: self.node.term(), leader: self.leader()? })
    }

    /// The role of this broker.
    pub(super) fn role(&self) -> Role {
        self.node.role()
    }

    /// The current term.
    pub(super) fn term(&self) -> Term {
        self.node.term()
    }

    /// Notes that this broker leads from now on.
    pub(super) fn begin_to_lead(&mut self, now: Time) {
        self.node.bound_messages();
        self.pace.leader_is_held_up(0);
        // Without a leader, nobody could keep a session alive. That may have lasted one more election timeout.
        self.spare_sessions(now + self.election_us());
    }

    /// Whether this broker does its part in taking writes. If not, what it waits for.
    ///
    /// *Ready* means this everywhere: for `sequor dev`, for clusters in tests, and for a service manager.
    pub(super) fn readiness(&self) -> Readiness {
        let has_begun = !self.leads() || self.node.may_decide();
        let has_caught_up = self.leads() || self.goal.is_some_and(|goal| self.node.applied_to() >= goal);
        match (self.lacking(), self.leader()) {
            (Some(lacking), _) => Readiness::Full(lacking),
            (None, _) if !self.has_had_reserve => Readiness::Preparing,
            (None, _) if self.is_stalled() => Readiness::Hanging,
            (None, Some(_)) if !has_caught_up || self.is_replaying() => Readiness::CatchingUp,
            (None, Some(_)) if has_begun => Readiness::Ready,
            (None, _) => Readiness::NoLeader,
        }
    }

    /// The log.
    pub(super) fn log(&self) -> &Log {
        self.node.log()
    }

    /// The log, to mend it or to remove its beginning. Only raft adds entries.
    pub(super) fn log_mut(&mut self) -> &mut Log {
        &mut self.node.storage_mut().log
    }

    /// The commit index that was known at the start.
    pub(super) fn found_committed(&self) -> Index {
        self.found_committed
    }

    /// Log time now. Milliseconds.
    pub(super) fn log_time_ms(&self, now: Time) -> u64 {
        self.clock.read(now)
    }

    /// Log time, for who changes it: a leader, and whoever applies entries.
    pub(super) fn clock_mut(&mut self) -> &mut LogClock {
        &mut self.clock
    }

    /// Takes the time of day of this machine, and agrees with the others on one. Milliseconds since 1970.
    pub(super) fn agree_on_time(&mut self, now: Time, own_ms: i64, voters: impl Iterator<Item = BrokerId>) {
        let leader = self.leader();
        self.wall.agree(now, (self.id, own_ms), leader, voters);
    }

    /// The time of day on which the brokers agree. Milliseconds since 1970.
    pub(super) fn agreed_ms(&self) -> i64 {
        self.wall.agreed_ms()
    }

    /// How the clock of this machine differs from that.
    pub(super) fn wall_clock(&self) -> Clock {
        self.wall.clock()
    }

    /// The newest feature level that a member knows. 0 for one that has said nothing yet: it may run an older version.
    pub(super) fn level_of(&self, member: BrokerId) -> u16 {
        match member == self.id {
            true => self.level,
            false => self.levels.get(&member).copied().unwrap_or_default(),
        }
    }

    /// The next message to a peer.
    pub(super) fn next_message(&mut self) -> Option<(BrokerId, PeerMessage)> {
        self.outbox.pop_front()
    }
}

/// Entries, from the proposal until they are applied.
impl Replica {
    /// True once this broker leads and knows every committed entry.
    pub(super) fn may_decide(&self) -> bool {
        self.node.may_decide()
    }

    /// True if the leader may propose another entry of the largest size.
    pub(super) fn may_propose(&self) -> bool {
        self.node.has_room()
    }

    /// True while the leader cannot begin another change of the members.
    pub(super) fn is_changing_members(&self) -> bool {
        self.node.is_changing_members()
    }

    /// The index of the next entry.
    pub(super) fn next_index(&self) -> Index {
        self.node.log_end() + 1
    }

    /// Proposes an entry that leads from these members to those. Returns its place, if raft takes it now.
    pub(super) fn propose(&mut self, entry: Bytes, from: &Members, to: &Members) -> Option<(Index, Term)> {
        match conf_change(from, to) {
            Some(_) => self.node.propose_members(entry),
            None => self.node.propose(entry),
        }
    }

    /// Asks for a proof of who leads. `number` comes back in [`Work::reads`]: see [`Node::begin_round`].
    pub(super) fn ask_for_proof(&mut self, number: u64) {
        self.node.begin_round(number);
    }

    /// The last index that is known to be committed.
    pub(super) fn commit(&self) -> Index {
        self.node.commit()
    }

    /// The term of an entry. It may also be a proposed one that the log does not have yet.
    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        self.node.term_of(index)
    }

    /// A part of the data of such an entry.
    pub(super) fn part(&self, index: Index, part: Range<usize>, wait: Wait) -> Result<Bytes, ReadError> {
        self.node.part(index, part, wait)
    }

    /// What a follower needs and has to come from the disk first, with what to read for it.
    pub(super) fn take_wanted(&mut self) -> Option<(Wanted, Vec<Fetch>)> {
        self.node.storage_mut().take_wanted()
    }

    /// Sends what was read for a follower.
    pub(super) fn handle_fetched(&mut self, wanted: Wanted) {
        self.node.handle_fetched(wanted);
    }

    /// True if there is work for the core.
    pub(super) fn has_work(&self) -> bool {
        self.node.has_work()
    }

    /// The next work for the core. After an error the broker must stop.
    pub(super) fn next_work(&mut self) -> Result<Option<Work>, ReadError> {
        self.node.work()
    }

    /// Notes how far this broker has applied.
    pub(super) fn applied(&mut self, index: Index) {
        self.node.applied(index);
    }

    /// Gives raft the members after the applied entry `index`.
    pub(super) fn follow_members(&mut self, index: Index, before: &Members, after: &Members) {
        let Some(change) = conf_change(before, after) else { return };
        if sequor_wal::bugs::is_planted("member-change-twice") && index <= self.found_committed {
            let _first = self.node.change_members(&change);
        }
        let conf = self.node.change_members(&change);
        let is_same = conf.as_ref().is_ok_and(|conf| is_same_conf(conf, &conf_state(after)));
        let bugs = ["member-learner-counted", "member-removed-counted"];
        let is_wrong_on_purpose = bugs.into_iter().any(sequor_wal::bugs::is_planted);
        assert!(
            is_same || is_wrong_on_purpose,
            "after entry {index} raft has {conf:?}, and the state has {after:?}"
        );
    }
}
