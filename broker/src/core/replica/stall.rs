//! A disk that hangs, and what a leader does about it.
//!
//! A hung disk reports neither success nor failure. So nothing stops the broker, and its heartbeats keep the
//! followers from an election. Without the following rules it would lead for as long as the disk hangs. The times are
//! in election timeouts, which are longer where all syncs are slow (`pace.rs`):
//!
//! | after | the leader |
//! |---|---|
//! | a half | stops writing. It refuses writes definitely, so that clients may try again at once |
//! | one | hands leadership to a follower whose log is durable further than its own, if there is one |
//! | two | steps down |
//! | a hundred | steps down, whatever its peers say of their disks |
//!
//! The first and the last of these times begin with the sync. The other two begin when this broker becomes
//! *replaceable*: when the other brokers are a majority, without those that say that their disks hang, too, and without
//! those that are catching up. Nobody could commit anything with these. And a broker that catches up writes so much that
//! it may be the very reason why the leader's syncs wait.
//!
//! All brokers may share one disk and hang together. Then it helps nobody if the leader steps down. The others cannot
//! vote before the disk answers, and after that the cluster would have to wait for an election as well. So the leader
//! stays.
//!
//! A peer reports a hung disk in its answers to heartbeats, which do not wait for its disk. It does so after a
//! quarter of an election timeout. So with the usual settings, a leader knows it before it would hand over. The
//! report counts for one election timeout. It only decides how soon a leader goes:
//!
//! - A peer that is dead counts as one whose disk works.
//! - A peer whose disk is only slow may make a leader stay longer.
//!
//! A sole voter never steps down, because nobody could take over.
//!
//! The same rules hold for a broker that has nowhere to write, because its disk is full and its reserve is used up
//! (`room.rs`).
//!
//! During a stall the leader also refuses keep-alives. So after a stall, no session ends for as long as the stall has
//! lasted. In that time, clients can keep their sessions alive again.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::{BrokerId, ProducerId};
use sequor_state::cluster::members::Members;
use sequor_state::machine::Machine;
use sequor_wal::Index;

use super::Replica;
use super::syncing::{Measure, Syncing};
use crate::core::time::Time;

/// Minimum time after a stall in which no session ends, so that clients can keep theirs alive. Microseconds.
pub(super) const EXPIRY_GRACE_US: u64 = 1_000_000;

/// Whether a message answers a heartbeat, and so says how its sender's disk is.
pub(super) fn is_answer(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeatResponse
}

/// Whether there is a majority without one voter, and without those whose disks hang.
fn is_majority_without_one(voters: usize, hung: usize) -> bool {
    voters.saturating_sub(1 + hung) > voters / 2
}

impl Replica {
    /// Notes that the sync is done, or that the blocked write has begun.
    pub(super) fn end_stall(&mut self, now: Time) {
        if let Some(stall) = self.syncing.take().filter(Syncing::is_stalled) {
            let grace = now + now.since(stall.since).max(EXPIRY_GRACE_US);
            self.spare_sessions(grace);
        }
    }

    /// Limits the time in which a new leader ends no session. Its own disk may have hung for long while another leader
    /// took keep-alives. Nobody had to wait for longer than since the last entry.
    pub(in crate::core) fn bound_grace(&mut self, now: Time, state: &Machine) {
        if sequor_wal::bugs::is_planted("ttl-restarted-at-election") {
            let sessions = state.sessions().from(ProducerId(0));
            let longest_ms = sessions.map(|(_, session)| session.ttl_ms).max().unwrap_or(0);
            self.no_expiry_before = now + longest_ms * 1000;
            return;
        }
        let quiet_ms = self.clock.read(now).saturating_sub(state.log_time_ms());
        let longest_us = self.election_us().max(quiet_ms.saturating_mul(1000));
        self.no_expiry_before = self.no_expiry_before.min(now + longest_us);
    }

    /// Lets no session end before this time, because clients could not keep theirs alive.
    pub(in crate::core) fn spare_sessions(&mut self, until: Time) {
        self.no_expiry_before = self.no_expiry_before.max(until);
    }

    /// Whether sessions can end now whose keep-alives stopped. They cannot while this broker refuses keep-alives, and
    /// for a while after that.
    pub(in crate::core) fn may_end_sessions(&self, now: Time) -> bool {
        !self.is_stalled() && self.has_room_to_go_on() && now >= self.no_expiry_before
    }

    /// Does what is due about a sync that takes long.
    pub(in crate::core) fn mind_the_disk(&mut self, now: Time, members: &Members) {
        let election_us = self.election_us();
        let is_replaceable = self.is_replaceable(now, members);
        let Some(syncing) = &mut self.syncing else { return };
        match syncing.mind(now, is_replaceable, election_us) {
            Measure::Nothing | Measure::Refuse => {}
            Measure::HandOver => self.hand_over_beyond(now, self.node.log().durable()),
            Measure::StepDown => self.node.step_down(),
        }
    }

    /// Hands leadership to a follower whose log is durable beyond `least`. Followers whose disks work come first.
    pub(in crate::core) fn hand_over_beyond(&mut self, now: Time, least: Index) {
        let hung: Vec<u64> = self.hung_peers(now).map(|peer| peer.0).collect();
        self.node.hand_over_beyond(least, |peer| !hung.contains(&peer));
    }

    /// Minimum time without a leader before an election. It follows the disk (`pace.rs`). Microseconds.
    pub(in crate::core) fn election_us(&self) -> u64 {
        self.pace.election_us()
    }

    /// The time between two heartbeats. Microseconds.
    pub(in crate::core) fn heartbeat_us(&self) -> u64 {
        u64::from(self.timing.heartbeat_ticks) * self.tick_us
    }

    /// The shortest of this disk's last syncs, if elections have to wait for such syncs. Microseconds.
    pub(in crate::core) fn slow_sync_us(&self) -> Option<u64> {
        self.pace.slow_sync_us()
    }

    /// The peers whose latest report says that their disks hang, if that report is recent.
    fn hung_peers(&self, now: Time) -> impl Iterator<Item = BrokerId> {
        let is_recent = move |at: Time| now.since(at) < self.election_us();
        let hung = self.said_to_hang.iter().filter(move |(_, at)| is_recent(**at));
        hung.map(|(peer, _)| *peer)
    }

    fn is_replaceable(&self, now: Time, members: &Members) -> bool {
        // Every pass asks this, so it must not allocate.
        let voters = || members.voters();
        let is_of_no_help = |peer: &BrokerId| {
            self.node.is_catching_up(peer.0) || self.hung_peers(now).any(|hung| hung == *peer)
        };
        is_majority_without_one(voters().count(), voters().filter(is_of_no_help).count())
    }

    /// Lets the answer to a heartbeat say whether the disk of this broker hangs. Raft itself does not use that field.
    pub(super) fn say_of_disk(&self, now: Time, message: &mut Message) {
        if is_answer(message) {
            let hangs = |syncing: Syncing| now.since(syncing.since) >= self.election_us() / 4;
            message.reject = self.syncing.is_some_and(hangs);
        }
    }

    /// Notes what a peer says of its disk.
    pub(super) fn hear_of_disk(&mut self, now: Time, peer: BrokerId, hangs: bool) {
        match hangs {
            true => self.said_to_hang.insert(peer, now),
            false => self.said_to_hang.remove(&peer),
        };
    }

    /// True while the current sync takes so long that a leader stops writing.
    pub(in crate::core) fn is_stalled(&self) -> bool {
        self.syncing.is_some_and(|syncing| syncing.is_stalled())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_others_can_do_without_one_while_enough_of_their_disks_work() {
        // The number of voters, and how many of the others may hang.
        for (voters, most) in [(3, 0), (4, 0), (5, 1), (6, 1), (7, 2)] {
            assert!(is_majority_without_one(voters, most), "{voters}");
            assert!(!is_majority_without_one(voters, most + 1), "{voters}");
        }
        assert!(!is_majority_without_one(1, 0) && !is_majority_without_one(2, 0));
    }
}
