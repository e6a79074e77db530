//! The reasons for which the leader rejects a membership change.

use serde::{Deserialize, Serialize};

use crate::{BrokerId, RetryClass};

/// The reason why a membership change was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MembershipError {
    /// No member has this id.
    UnknownMember,
    /// The id is not higher than every id that the cluster has used.
    IdAlreadyUsed {
        /// The highest id that was ever used.
        newest: BrokerId,
    },
    /// Another member has this id, address or certificate.
    Conflict {
        /// The conflicting member.
        by: BrokerId,
    },
    /// The cluster has the maximum number of members.
    TooManyMembers {
        /// The maximum number of members.
        limit: u64,
    },
    /// The change would remove the last voter.
    LastVoter,
    /// The member is not a voter, so it cannot become the leader.
    NotVoter,
    /// The previous membership change is still in progress.
    ChangeInProgress,
    /// The leader has not received a message from the member recently.
    Unreachable,
    /// The member has not caught up with the log.
    Lagging {
        /// Number of entries by which the member is behind.
        lag: u64,
    },
    /// After the change, the reachable voters would not form a quorum. The cluster could then neither accept writes nor
    /// undo the change.
    NoQuorum {
        /// Number of voters that the leader could reach after the change, including itself.
        reachable: u64,
        /// Number of voters after the change.
        voters: u64,
    },
    /// The member is still receiving a snapshot.
    ReceivingSnapshot {
        /// Share of the snapshot's entries that the member has stored, from 0 to 100.
        percent: u8,
    },
}

impl MembershipError {
    pub(crate) fn retry_class(self) -> RetryClass {
        match self {
            Self::ChangeInProgress
            | Self::Unreachable
            | Self::Lagging { .. }
            | Self::NoQuorum { .. }
            | Self::ReceivingSnapshot { .. } => RetryClass::Backoff,
            Self::UnknownMember
            | Self::IdAlreadyUsed { .. }
            | Self::Conflict { .. }
            | Self::TooManyMembers { .. }
            | Self::LastVoter
            | Self::NotVoter => RetryClass::Permanent,
        }
    }
}

impl std::fmt::Display for MembershipError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::UnknownMember => f.write_str("is not a member of this cluster"),
            Self::IdAlreadyUsed { newest } => {
                write!(f, "cannot be added: ids are never reused, and the ids up to {newest} have been used")
            }
            Self::Conflict { by } => {
                write!(f, "would have the same id, address or certificate as broker {by}")
            }
            Self::TooManyMembers { limit } => {
                write!(f, "cannot be added: a cluster has at most {limit} members")
            }
            Self::LastVoter => f.write_str("is the only voter, and cannot leave"),
            Self::NotVoter => f.write_str("is not a voter, and cannot become the leader"),
            Self::ChangeInProgress => {
                f.write_str("cannot be changed yet: another membership change is in progress")
            }
            Self::Unreachable => f.write_str("does not respond to the leader: is it running?"),
            Self::ReceivingSnapshot { percent } => {
                write!(f, "has received {percent}% of a snapshot: `sequor member list` shows its progress")
            }
            Self::Lagging { lag } => write!(f, "is {lag} log entries behind the leader"),
            Self::NoQuorum { reachable, voters } => write!(
                f,
                "cannot be changed now: only {reachable} of the {voters} voters would be connected afterwards, which \
                 is not a quorum. Start the other voters first"
            ),
        }
    }
}
