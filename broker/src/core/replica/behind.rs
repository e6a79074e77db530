//! Snapshots: how a follower catches up when the leader has removed entries that it needs. Raft calls this
//! InstallSnapshot.
//!
//! 1. The leader says with which entry its log begins.
//! 2. The follower stops its core ([`Halt::Behind`]). So it neither votes nor acknowledges, and its own log stands
//!    still.
//! 3. It fetches a checkpoint from the leader, and the log that goes with it (`io/repair.rs`, `follow`).
//! 4. It writes both (`core/applied/snapshot.rs`), and starts again.
//! 5. Raft sends the rest.
//!
//! The cluster loses little meanwhile: such a broker cannot help to commit anything before it has the new log. Only
//! reads that need a leader may have to wait, if another broker fails.

use raft::eraftpb::{Message, MessageType};
use sequor_protocol::BrokerId;

use super::Replica;
use crate::core::Halt;
use crate::core::time::Time;

/// Time between two messages to a follower that it is behind. Microseconds.
const TELL_EVERY_US: u64 = 200_000;

impl Replica {
    /// Tells followers that their next entry is no longer in the log of this leader. Raft has no other use for
    /// messages of this kind.
    pub(super) fn tell_who_is_behind(&mut self, now: Time) {
        if !self.leads() || now < self.next_tell {
            return;
        }
        self.next_tell = now + TELL_EVERY_US;
        let (from, term, index) = (self.id.0, self.node.term(), self.log().first_index());
        for to in self.node.behind() {
            let mut message = Message { to, from, term, index, ..Message::default() };
            message.set_msg_type(MessageType::MsgSnapshot);
            self.post(message, 0, self.clock.read(now));
        }
    }

    /// Takes such a message. If this broker has what the leader needs it to have, says so: the leader may not know it
    /// yet.
    pub(super) fn hear_to_be_behind(
        &mut self,
        now: Time,
        leader: BrokerId,
        message: &Message,
    ) -> Result<(), Halt> {
        if self.leader() != Some(leader) || self.node.term() != message.term {
            return Ok(());
        }
        let committed = self.node.commit();
        if committed + 1 < message.index {
            return Err(Halt::Behind { leader });
        }
        let (from, term, index) = (self.id.0, message.term, committed.min(self.log().durable()));
        let mut held = Message { to: leader.0, from, term, index, commit: index, ..Message::default() };
        held.set_msg_type(MessageType::MsgAppendResponse);
        self.send(now, vec![held])
    }
}
