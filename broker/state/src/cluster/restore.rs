//! Turns the state of a cluster into the initial state of a new cluster, as in a restore from a backup.
//!
//! The old cluster may have kept running after the backup. Sessions, fencing tokens and ids that it issued since then
//! must not be valid in the new cluster:
//!
//! | issued by the old cluster | in the new cluster |
//! |---|---|
//! | sessions and leases | all have ended, and their keys are deleted |
//! | fencing tokens, which are revisions | revisions continue far higher: see `restore_revision_increment` |
//! | session and producer ids | ids continue far higher too |

use sequor_protocol::TopicRetention;

use super::initial_state::{ClusterWideSettings, InitialClusterConfig, InitialConfigError, Member};
use crate::{
    ops::{EndSession, EntryEffect, LoggedOp},
    state_machine::StateMachine,
};

/// Minimum increase of revisions and ids on a restore. An old cluster that wrote a million transactions per second
/// would need twelve days to catch up.
const BUMP_MIN: u64 = 1 << 40;
/// Additional increase per second of wall-clock time, so that a later restore of the same backup never reissues a
/// fencing token that an earlier restore has issued.
const BUMP_PER_SECOND: u64 = 1 << 23;
/// 2020-01-01, in seconds since the Unix epoch. Counting from then, revisions and ids stay below 2^53, the limit of
/// exact JSON numbers, for 34 years.
const BUMP_EPOCH_S: u64 = 1_577_836_800;

/// Returns the amount by which a restore at `now_s` increases revisions and ids.
fn restore_revision_increment(revision: u64, now_s: u64) -> u64 {
    (now_s.saturating_sub(BUMP_EPOCH_S) * BUMP_PER_SECOND).saturating_sub(revision).max(BUMP_MIN)
}

impl StateMachine {
    /// Returns the initial members and settings of a new cluster that continues from this state.
    ///
    /// # Errors
    /// Returns [`InitialConfigError`] if [`InitialClusterConfig::new`] rejects the members.
    pub fn restored_cluster_config(
        &self,
        members: Vec<Member>,
    ) -> Result<InitialClusterConfig, InitialConfigError> {
        let settings =
            ClusterWideSettings { feature_level: self.feature_level, ..*self.initial_config.settings() };
        InitialClusterConfig::new(members, settings)
    }

    /// Removes the records that `later`, a later state of the same cluster, has trimmed from its log and keeps in no
    /// topic. A restore to an earlier point must not bring them back. It does undo a later trim or deletion of a topic
    /// for the extents that are still in the log.
    pub fn apply_later_trims(&mut self, later: &Self) {
        let first = later.first_offset.min(self.end_offset);
        for (name, topic) in self.topics.clone().iter_from("") {
            let trimmed =
                topic.extents_from(topic.first_offset()).take_while(|extent| extent.first_log_offset < first);
            let Some(last_trimmed) = trimmed.last() else { continue };

            let kept = later.topics.get(name).filter(|kept| kept.id() == topic.id());
            self.topics.update(name, |topic| {
                topic.trim(kept.map_or(last_trimmed.end_topic_offset, |kept| {
                    kept.first_offset().min(last_trimmed.end_topic_offset)
                }));
                // The topic may have kept its records only because of a later change of its retention.
                if let Some(kept) = kept.filter(|_| topic.retention() == TopicRetention::Log) {
                    topic.set_retention(kept.retention());
                }
            });
        }

        self.first_offset = self.first_offset.max(first);
        self.trim_target = self.trim_target.max(first);
    }

    /// Turns this state into the initial state of a new cluster with this configuration: ends all sessions, and
    /// increases revisions and ids. `now_s` is the current time in seconds since the Unix epoch.
    pub fn reset_for_new_cluster(&mut self, initial_config: &InitialClusterConfig, now_s: u64) {
        let sessions: Vec<_> =
            self.sessions.to_checkpoint().into_iter().map(|(session, _)| session).collect();
        for session in sessions {
            let op: EndSession = self.build_end_session_op(session, true);
            self.apply_unchecked(&EntryEffect::EndSession(LoggedOp { op, leader_assignment: () }));
        }

        let bump = restore_revision_increment(self.kv.revision().0, now_s);
        self.id_counter = self.id_counter.plus(bump);
        self.kv.bump_revision_and_compact(bump);
        let first = Self::new(initial_config);
        self.initial_config = first.initial_config;
        self.initial_config_hash = first.initial_config_hash;
        self.members = first.members;
        self.members_hash = first.members_hash;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_restore_starts_above_the_revisions_of_an_earlier_restore() {
        let backup = 1_000;
        let now_s = BUMP_EPOCH_S + 200_000_000;
        let first = backup + restore_revision_increment(backup, now_s);
        let second = backup + restore_revision_increment(backup, now_s + 60);
        assert!(second - first >= 60 * 1_000_000, "more than any cluster can write in a minute");
        assert_eq!(
            restore_revision_increment(first, now_s),
            BUMP_MIN,
            "the minimum applies if the clock stands still"
        );
        assert_eq!(
            restore_revision_increment(backup, 0),
            BUMP_MIN,
            "the minimum applies if the clock is wrong"
        );
        assert!(second < 1 << 53);
    }
}
