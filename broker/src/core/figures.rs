//! What a broker counts and measures, for its status.

use sequor_protocol::{Callers, Certificate, Room, Timed};

/// What passed the socket of a broker since it started. Counts.
///
/// The core itself has no socket. Its driver hands these counters in, so that the status holds everything that a
/// broker counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// System calls that sent something.
    pub sends: u64,
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Bytes of the datagrams sent.
    pub bytes_sent: u64,
    /// System calls that received something.
    pub receives: u64,
    /// Datagrams received.
    pub datagrams_received: u64,
    /// Bytes of the datagrams received.
    pub bytes_received: u64,
}

/// What a broker knows of the machine that it runs on. Only its driver can see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// The room on the disk of the log.
    pub room: Option<Room>,
    /// The certificates that the broker uses.
    pub certificates: Vec<Certificate>,
    /// The clients that are connected, and those that the broker has turned away.
    pub callers: Callers,
    /// The memory of the process, without the pages of the log. Bytes.
    pub memory: Option<u64>,
    /// How long syncs took.
    pub syncs: Timed,
    /// How long it took until a majority had an entry.
    pub commits: Timed,
    /// Why the last checkpoint failed. None if it succeeded.
    pub checkpoint_error: Option<String>,
}

/// The requests that a broker got since it started, as its `Activity` explains them. Counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    pub(super) writes: u64,
    pub(super) reads: u64,
    pub(super) fenced: u64,
}
