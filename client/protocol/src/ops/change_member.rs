//! Changing the membership of the cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    BrokerId, InvalidRequestPart, Rejection, StreamKind, byte_array_serde, limits::ADDRESS_BYTES_MAX,
    parse_host_name_and_port,
};

/// Changes the membership of one broker. The request is idempotent, because it specifies the target state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeMemberRequest {
    /// The broker whose membership changes.
    pub member: BrokerId,
    /// The change to make.
    pub change: MemberChange,
}

/// A change to the membership of one broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds the broker as a learner. Its id must be higher than every id that the cluster has used.
    Add {
        /// The broker's address: `host:port`.
        address: String,
        /// SHA-256 of the broker's DER certificate. It distinguishes a retry from a different broker with the same id.
        #[serde(with = "byte_array_serde")]
        certificate: [u8; 32],
        /// The member that this broker replaces when it becomes a voter. The two may have the same address.
        replaces: Option<BrokerId>,
    },
    /// Promotes a learner to a voter. The leader allows this once the learner has nearly caught up.
    Promote,
    /// Removes the broker from the cluster permanently.
    Remove,
    /// Transfers leadership to the broker. The broker itself responds once it is the leader.
    TransferLeadership,
    /// Changes the broker's address.
    SetAddress {
        /// The new address: `host:port`.
        address: String,
    },
}

impl Rpc for ChangeMemberRequest {
    const STREAM: StreamKind = StreamKind::Control;

    fn is_write(&self) -> bool {
        true
    }

    fn check(&self) -> Result<(), Rejection> {
        let address = match &self.change {
            MemberChange::Add { address, .. } | MemberChange::SetAddress { address } => Some(address),
            MemberChange::Promote | MemberChange::Remove | MemberChange::TransferLeadership => None,
        };
        let is_valid = |address: &String| {
            address.len() <= ADDRESS_BYTES_MAX
                && (address.parse::<SocketAddr>().is_ok() || parse_host_name_and_port(address).is_some())
        };
        if address.is_none_or(is_valid) && self.member != BrokerId(0) {
            Ok(())
        } else {
            Err(Rejection::Malformed { what: InvalidRequestPart::Member })
        }
    }
}
