//! The state *full*: what a broker does when it cannot make more segments for its log.
//!
//! Either the disk has no room, or the system does not let the broker open or map more files. All brokers have the
//! same log, mostly on equal machines, so they all become full at the same entry. If a full broker stopped, all of
//! them would stop together.
//!
//! The log makes zero-filled segments before it needs them. So a broker notices the lack while at least one segment
//! is still unused. From then on, the leader refuses the writes of clients. After an election timeout it hands
//! leadership to a broker that has room, if one says so in its answers to heartbeats. The rest is a reserve for what
//! must go on:
//!
//! | reserve | for |
//! |---|---|
//! | spare segments | keep-alives, the end of sessions, and trims of records and old versions |
//! | spare segments of a follower | whatever a leader with more room replicates |
//! | the rest of the last segment | the first entry of a new term |
//!
//! So a full leader still serves reads. A follower whose reserve is used up holds in memory what it cannot write, up
//! to a limit. In that state it neither acknowledges entries nor votes.
//!
//! The state ends by itself. The broker tries about once a second to make the next segment. When the log has all the
//! spare segments that it wants, clients can write again. For a while after that no session ends, because the leader
//! may have refused its keep-alives.

use raft::eraftpb::Message;
use sequor_protocol::{BrokerId, Refusal, Resource};
use sequor_state::cluster::members::Members;
use sequor_state::machine::{Operation, Verdict};
use sequor_wal::{Prepared, SpareOrder};

use super::Replica;
use super::stall::{EXPIRY_GRACE_US, is_answer};
use crate::core::time::Time;

/// How much of its log a follower keeps in the page cache. It reads only what it is about to apply. Bytes.
const FOLLOWER_CACHED_BYTES: u64 = 8 << 20;

/// How long a full broker waits before it tries again to make a segment. Microseconds.
const ROOM_RETRY_US: u64 = 1_000_000;

/// Translates the log's name of a resource into that of the protocol.
#[must_use]
pub fn resource(lacking: sequor_wal::Resource) -> Resource {
    match lacking {
        sequor_wal::Resource::Disk => Resource::Disk,
        sequor_wal::Resource::Files => Resource::Files,
        sequor_wal::Resource::Memory => Resource::Memory,
    }
}

impl Replica {
    /// The next segment to make. If there was no room for it, the core tries again about once a second.
    pub(in crate::core) fn poll_spare(&mut self, now: Time) -> Option<SpareOrder> {
        if now < self.next_spare {
            return None;
        }
        self.log_mut().poll_spare()
    }

    /// How much of the log the page cache keeps. A leader sets no limit, because subscribers read from it, and slow
    /// ones read old entries.
    pub(super) fn cached_bytes(&self) -> Option<u64> {
        (!self.leads()).then_some(FOLLOWER_CACHED_BYTES)
    }

    /// Takes the result of making a segment.
    pub(in crate::core) fn handle_spare(&mut self, now: Time, prepared: Prepared) {
        if matches!(prepared, Prepared::NoRoom { .. }) {
            self.next_spare = now + ROOM_RETRY_US;
        }
        self.log_mut().handle_spare(prepared);
        self.has_had_reserve |= self.log().has_reserve();
        if self.lacking().is_some() {
            self.lacking_since.get_or_insert(now);
        } else if self.lacking_since.take().is_some() {
            self.spare_sessions(now + EXPIRY_GRACE_US);
        }
    }

    /// Lets the answer to a heartbeat say whether the log of this broker cannot grow. Raft itself does not use that
    /// field.
    pub(super) fn say_of_room(&self, message: &mut Message) {
        if is_answer(message) {
            message.reject_hint = self.lacking().is_some().into();
        }
    }

    /// Notes what a peer says of its log.
    pub(super) fn hear_of_room(&mut self, now: Time, peer: BrokerId, lacks: bool) {
        match lacks {
            true => self.said_to_have_room.remove(&peer),
            false => self.said_to_have_room.insert(peer, now),
        };
    }

    /// Hands leadership to a broker that can write, if this one cannot. It first waits for an election timeout. All
    /// brokers have the same log, so by then the others have said whether they became full at the same entry.
    pub(in crate::core) fn mind_the_room(&mut self, now: Time, members: &Members) {
        let timeout = self.election_us();
        if self.lacking_since.is_some_and(|since| now.since(since) >= timeout) {
            let is_recent = |at: &Time| now.since(*at) < timeout;
            let has_room = |id: &BrokerId| self.said_to_have_room.get(id).is_some_and(is_recent);
            let with_room: Vec<u64> = members.voters().filter(has_room).map(|id| id.0).collect();
            self.node.hand_over_to_one_of(&with_room);
        }
    }

    /// The resource that the log lacks for another segment, if it lacks one.
    pub(in crate::core) fn lacking(&self) -> Option<Resource> {
        self.log().lacking().map(resource)
    }

    /// The refusal for clients while the log cannot make more segments.
    pub(in crate::core) fn shortage(&self) -> Option<Refusal> {
        let segment_bytes = self.log().settings().segment_bytes;
        self.lacking().map(|lacking| Refusal::Full { lacking, segment_bytes })
    }

    /// The refusal for a request that would write while the disk hangs (`stall.rs`) or is full. It is definite for
    /// this attempt. It needs no proof of leadership, because it says nothing about the log.
    pub(in crate::core) fn cannot_write(&self, operation: &Operation, verdict: &Verdict) -> Option<Refusal> {
        // The missing numbers may be those of a write that the leader has just refused.
        let would_write = matches!(
            verdict,
            Verdict::Write(_) | Verdict::Commit(..) | Verdict::Refuse(Refusal::SequenceGap { .. })
        );
        // What makes room may always be written, and so may what keeps sessions alive or ends them.
        let may_go_on = matches!(
            operation,
            Operation::KeepAlive(_) | Operation::Revoke(_) | Operation::Trim(_) | Operation::Retain(_)
        );
        if !would_write {
            return None;
        }
        // What has to go on may use up the reserve.
        let shortage = self.shortage().filter(|_| !(may_go_on && self.log().has_spare()));
        shortage.or_else(|| self.is_stalled().then_some(Refusal::Unavailable))
    }

    /// Whether there is room for what must go on while the leader refuses the writes of clients.
    pub(in crate::core) fn has_room_to_go_on(&self) -> bool {
        self.lacking().is_none() || self.log().has_spare()
    }
}
