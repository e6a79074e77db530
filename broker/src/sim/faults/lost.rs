//! The kinds of losses on a disk.

use rand_chacha::ChaCha8Rng;

use crate::sim::chance::within;

/// What a disk loses, or replaces by an older version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Lost {
    /// A segment is missing.
    Segment,
    /// The newest segments are missing.
    End,
    /// The vote file is missing.
    Vote,
    /// The identity file is missing.
    Identity,
    /// A segment is replaced by an older version.
    OlderSegment,
    /// The vote file is replaced by an older version.
    OlderVote,
    /// The identity file is replaced by an older version.
    OlderIdentity,
    /// The whole directory is replaced by an older version.
    OlderDirectory,
}

impl Lost {
    pub(in crate::sim) fn draw(random: &mut ChaCha8Rng) -> Self {
        match within(random, (0, 18)) {
            0..=3 => Self::Segment,
            4 => Self::Vote,
            5 => Self::Identity,
            6..=8 => Self::OlderSegment,
            9 | 10 => Self::OlderVote,
            11 => Self::OlderIdentity,
            12..=14 => Self::End,
            _ => Self::OlderDirectory,
        }
    }

    pub(in crate::sim) fn when_refused(self) -> &'static str {
        match self {
            Self::Segment => "no start: a segment is gone",
            Self::End => "no start: the newest segments are gone",
            Self::Vote => "no start: the vote is gone",
            Self::Identity => "no start: the identity is gone",
            Self::OlderSegment => "no start: a segment is as it was",
            Self::OlderVote => "no start: the vote is as it was",
            Self::OlderIdentity | Self::OlderDirectory => "no start: and nothing contradicts itself",
        }
    }

    pub(in crate::sim) fn when_nothing_is_lost(self) -> &'static str {
        match self {
            Self::Segment => "nothing lost: a spare is gone",
            Self::End => "nothing lost: all spares are gone",
            Self::OlderSegment => "nothing lost: a segment is as it was",
            Self::OlderVote => "nothing lost: the vote is as it was",
            Self::OlderIdentity => "nothing lost: the identity is as it was",
            _ => "nothing lost: everything is as it was",
        }
    }

    pub(in crate::sim) fn when_nobody_knows(self, entries: bool) -> &'static str {
        match (self, entries) {
            (Self::OlderDirectory, true) => "nobody knows: entries and votes are gone",
            (_, true) => "nobody knows: entries are gone",
            (_, false) => "nobody knows: a vote is gone",
        }
    }
}
