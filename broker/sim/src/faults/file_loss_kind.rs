//! The kinds of file loss that the simulator injects.

use rand_chacha::ChaCha8Rng;

use crate::random::random_in_range;

/// Which files a disk loses, or reverts to an older version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileLossKind {
    /// A segment is missing.
    Segment,
    /// The newest segments are missing.
    NewestSegments,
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

impl FileLossKind {
    pub(crate) fn random(random: &mut ChaCha8Rng) -> Self {
        match random_in_range(random, (0, 18)) {
            0..=3 => Self::Segment,
            4 => Self::Vote,
            5 => Self::Identity,
            6..=8 => Self::OlderSegment,
            9 | 10 => Self::OlderVote,
            11 => Self::OlderIdentity,
            12..=14 => Self::NewestSegments,
            _ => Self::OlderDirectory,
        }
    }

    pub(crate) fn start_failed_coverage_label(self) -> &'static str {
        match self {
            Self::Segment => "start failed: missing segment",
            Self::NewestSegments => "start failed: missing newest segments",
            Self::Vote => "start failed: missing vote file",
            Self::Identity => "start failed: missing identity file",
            Self::OlderSegment => "start failed: stale segment",
            Self::OlderVote => "start failed: stale vote file",
            Self::OlderIdentity | Self::OlderDirectory => "start failed: stale identity file or directory",
        }
    }

    pub(crate) fn nothing_lost_coverage_label(self) -> &'static str {
        match self {
            Self::Segment => "nothing lost: missing preallocated segment",
            Self::NewestSegments => "nothing lost: all preallocated segments missing",
            Self::OlderSegment => "nothing lost: stale segment",
            Self::OlderVote => "nothing lost: stale vote file",
            Self::OlderIdentity => "nothing lost: stale identity file",
            _ => "nothing lost: stale directory",
        }
    }

    pub(crate) fn undetected_coverage_label(self, entries: bool) -> &'static str {
        match (self, entries) {
            (Self::OlderDirectory, true) => "undetected loss: entries and votes",
            (_, true) => "undetected loss: entries",
            (_, false) => "undetected loss: vote",
        }
    }
}
