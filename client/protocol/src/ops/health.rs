//! What could soon hold a broker up: whether it takes part, its disk, and its certificates. Part of its
//! [`Report`](super::Report).

use serde::{Deserialize, Serialize};

use crate::{BrokerId, Usage};

/// How a broker is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerHealth {
    /// Whether it does its part in taking writes.
    pub readiness: Readiness,
    /// The room on the disk of its log. None if the system does not tell.
    pub room: Option<Room>,
    /// The certificates that it uses.
    pub certificates: Vec<Certificate>,
    /// How much of each limit of the cluster's state is used up, as far as this broker knows. Of the clients with a
    /// quota for keys, it has the [fullest ones](crate::limits::STATUS_QUOTAS_MAX). The metrics have all.
    pub usage: Vec<Usage>,
    /// What needs the oldest file of the broker's log.
    pub log_kept_by: LogKeeper,
    /// The clock of its machine.
    pub clock: Clock,
    /// Who is connected, and who is turned away.
    pub callers: Callers,
    /// The panics that the broker has contained since its start. Each one is a bug in sequor.
    pub panics: Vec<OperationPanics>,
    /// Why the last checkpoint failed. None if it succeeded. Without checkpoints, the broker cannot free its log.
    pub checkpoint_error: Option<String>,
}

/// How often one kind of operation has panicked. Each such operation has failed without any effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationPanics {
    /// The name of a request, such as `Transact`, or of the leader's own operation, such as `LeaseExpiry`.
    pub operation: String,
    /// Number of panics.
    pub count: u64,
}

/// What a broker needs for each segment of its log, and may run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Resource {
    /// Room on its disk.
    Disk,
    /// Files that it may have open.
    Files,
    /// Memory that it may map.
    Memory,
}

/// Who is connected to a broker, and whom it turns away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Callers {
    /// Clients that are connected.
    pub clients: u64,
    /// How many may be. A few administrators get in beyond that.
    pub clients_max: u64,
    /// For each obstacle that a client has met in the last minute.
    pub clients_turned_away: Vec<ClientsTurnedAway>,
    /// The brokers with which this one does not speak.
    pub peers_turned_away: Vec<PeerTurnedAway>,
}

/// Clients that a broker has turned away for one reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientsTurnedAway {
    /// The reason.
    pub by: Obstacle,
    /// How many tries have failed since the last minute without one.
    pub times: u64,
    /// What is known of the last client, for people.
    pub last: String,
}

/// Why a client does not get in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Obstacle {
    /// The broker has as many clients as it takes.
    NoPlace,
    /// The client has as many connections as its rules allow.
    Limit,
    /// The broker does not take its certificate.
    Certificate,
}

/// A broker whose certificate or data another one does not take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerTurnedAway {
    /// Which one.
    pub peer: BrokerId,
    /// Why, and what to do, for people.
    pub why: String,
}

/// The time of day on which the brokers agree, and how the clock of one machine differs from it. The clocks of a
/// majority decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// What the brokers agree on. Milliseconds since 1970.
    pub now_ms: i64,
    /// How far the broker's own clock is ahead of that; below 0 if it is behind. Milliseconds.
    pub ahead_ms: i64,
}

impl Clock {
    /// From here on a clock counts as wrong. Two right ones seem to differ by as much as messages take. Milliseconds.
    pub const WRONG_MS: u64 = 5000;
}

/// What needs the oldest file of a broker's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogKeeper {
    /// Clients can read records in it, or the log goes on in it.
    Readers,
    /// Watchers of keys can still ask for changes in it: see [`Retain`](super::Retain).
    Changes,
    /// Keys have values in it, and there are too many to write them again.
    Values,
    /// The broker still has to write checkpoints. Then it removes the file.
    Checkpoints,
}

/// Whether a broker does its part in taking writes. If not, what it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The broker leads and takes writes, or it follows the leader.
    Ready,
    /// The broker knows of no leader. Or it leads, but has not committed the entry that begins its term. It needs
    /// other brokers for both.
    NoLeader,
    /// The broker applies what was committed before it started, or while it was away.
    CatchingUp,
    /// The broker's disk does not answer.
    Hanging,
    /// The broker makes the first files of its log. Only then is it certain that there is room for them.
    Preparing,
    /// The broker's log cannot grow, because it lacks this resource.
    Full(Resource),
}

/// Room on a disk. Bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// What the broker can still use.
    pub free: u64,
    /// The size of the file system.
    pub size: u64,
}

/// A certificate, and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Whose it is.
    pub of: Certified,
    /// The last second in which it is valid. Seconds since 1970.
    pub expires: u64,
}

/// Whose certificate it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Certified {
    /// The broker's own.
    Broker,
    /// That of the authority that signs brokers.
    PeerAuthority,
    /// That of the authority that signs clients.
    ClientAuthority,
    /// What is in the broker's files now, if it cannot use that: it goes on with what it had, and would not start
    /// again. Never valid.
    Files,
}
