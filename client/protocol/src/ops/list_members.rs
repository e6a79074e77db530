//! Who belongs to the cluster.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Op;
use crate::{BrokerId, Lineage, Refusal, StreamKind};

/// Which brokers belong to the cluster, and which part does each of them have? There are few: one answer holds them
/// all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMembers;

/// All members, in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The members.
    pub members: Vec<Seated>,
    /// The highest id that a broker of this cluster ever had. No id is used twice.
    pub newest: BrokerId,
    /// Who leads, if the broker that answers knows.
    pub leader: Option<BrokerId>,
    /// How the cluster began. A new broker begins with it, too.
    pub genesis: Genesis,
}

/// The state before the first entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// The history that began with it.
    pub lineage: Lineage,
    /// Its sections, each with its number. Only brokers know what they mean.
    pub sections: Vec<(u32, Bytes)>,
}

/// A broker and its part in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seated {
    /// Its id.
    pub id: BrokerId,
    /// Where it is reached: `host:port`.
    pub address: String,
    /// Its part.
    pub seat: Seat,
    /// Who leaves the cluster when this broker becomes a voter.
    pub replaces: Option<BrokerId>,
    /// How many entries of the log it lacks, as far as the leader knows. None if the leader has not heard of it lately,
    /// or if another broker answers.
    pub lacks: Option<u64>,
}

/// The part of a broker in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Seat {
    /// It receives the log, and counts for no majority.
    Learner,
    /// It votes, and its copy of an entry counts.
    Voter,
    /// It is about to be a voter. As long as that lasts, a majority of the old voters and one of the new voters is
    /// needed.
    Joining,
    /// It is about to leave, and counts only among the old voters.
    Leaving,
    /// It counts for no majority any more. It stops as soon as the others are sure to know that.
    Left,
}

impl Op for ListMembers {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}
