//! Members that come and go.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{BrokerId, Field, Refusal, StreamKind, array, limits::ADDRESS_BYTES_MAX};

/// Change the part of one broker in the cluster. Repeating it is harmless: it says what is to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeMember {
    /// The broker.
    pub member: BrokerId,
    /// What is to become of it.
    pub change: MemberChange,
}

/// What is to become of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// It belongs to the cluster as a learner. Its id has to be higher than that of any broker before it.
    Add {
        /// Where it is reached: `host:port`.
        address: String,
        /// SHA-256 of its certificate in DER form: tells a repetition from another broker.
        #[serde(with = "array")]
        certificate: [u8; 32],
        /// The member whose place it takes when it becomes a voter. It may have the same address.
        replaces: Option<BrokerId>,
    },
    /// A learner votes. The leader allows it once the learner has nearly the whole log.
    Promote,
    /// It leaves the cluster for ever.
    Remove,
    /// It leads. The answer comes from the broker itself, when it does.
    Lead,
    /// It is reached elsewhere.
    Move {
        /// Where: `host:port`.
        address: String,
    },
}

impl Op for ChangeMember {
    const STREAM: StreamKind = StreamKind::Control;

    fn changes(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Refusal> {
        let address = match &self.change {
            MemberChange::Add { address, .. } | MemberChange::Move { address } => Some(address),
            MemberChange::Promote | MemberChange::Remove | MemberChange::Lead => None,
        };
        match address.is_none_or(|address| (1..=ADDRESS_BYTES_MAX).contains(&address.len())) {
            true if self.member != BrokerId(0) => Ok(()),
            _ => Err(Refusal::Malformed { what: Field::Member }),
        }
    }
}
