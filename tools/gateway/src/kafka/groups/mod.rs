//! Consumer groups, with the classic protocol and with that of KIP-848.
//!
//! ```text
//!   membership.rs, consumer_heartbeat.rs ──► coordinator.rs ──► group.rs ──► classic_group.rs, consumer_group.rs
//!   offsets.rs, admin.rs, expiry.rs ──► offset_store.rs
//!   txn_offset_commit.rs, handover.rs ──► pending_offsets.rs
//! ```
//!
//! The groups are state machines without I/O. Their coordinator stores a group's state before any member sees it, so
//! another gateway can take over without a rebalance.
//!
//! Invariant: an offset is committed only if the stored state allows it at the revision of the commit. For a
//! transaction, that is the revision of its `TxnOffsetCommit`, and the partition gets no new owner until it has ended.

pub(super) mod admin;
mod assignor;
mod classic_group;
mod consumer_group;
pub(super) mod consumer_heartbeat;
pub(super) mod coordinator;
pub(super) mod expiry;
mod group;
pub(super) mod group_id;
mod handover;
pub(super) mod issued_member_ids;
pub(super) mod linked_member;
mod member;
pub(super) mod membership;
pub(super) mod offset_store;
pub(super) mod offsets;
pub(super) mod pending_offsets;
mod roster;
pub(super) mod txn_offset_commit;

pub(super) use group::GROUP_TYPE;
#[cfg(test)]
pub(super) use group::add_golden_samples;
use group_id::GroupId;

use super::{
    connection::Connection,
    error::{KafkaError, Result},
    user::Permissions,
};

/// Parses a group's name, and checks that the user may use the group.
async fn authorize_group(connection: &Connection, name: &str) -> Result<(GroupId, Permissions)> {
    let id = GroupId::new(name)?;
    let permissions = connection.fetch_permissions().await.map_err(KafkaError::into_coordinator_error)?;
    permissions.require(&id.required_acl_rule()).map_err(KafkaError::into_coordinator_error)?;
    Ok((id, permissions))
}

/// Like [`authorize_group`], for a member's request. No outdated copy of the group then rejects that member.
async fn authorize_member(
    connection: &Connection,
    name: &str,
    member_id: &str,
    generation: i32,
) -> Result<(GroupId, Permissions)> {
    let (id, permissions) = authorize_group(connection, name).await?;
    let checked = connection.server.coordinator.invalidate_if_behind(&id, member_id, generation).await;
    checked.map_err(KafkaError::into_coordinator_error)?;
    Ok((id, permissions))
}
