//! The share of each principal in the leader's disk and checkpoints. `sequor_state::cluster::shared_limits` has the
//! rule, and counts what each principal holds.

use sequor_protocol::{Rejection, ResourceUsage};
use sequor_state::{
    cluster::{
        authorization::Principal,
        shared_limits::{ResourceGrowth, check_share},
    },
    state_machine::{EvaluationResult, StateMachine},
};

use super::LeaderContext;
use crate::core::replica::adds_retained_data;

/// A principal that holds less than a limit divided by this can always make small updates.
const SMALL_PART_DIVISOR: u64 = 64;

/// The size of this broker's checkpoints.
#[derive(Clone, Debug)]
pub(in crate::core) struct CheckpointSize {
    /// The size of the newest checkpoint, and its limit.
    pub usage: ResourceUsage,
    /// An upper estimate of the bytes that the later entries add to it.
    pub growth_bytes: u64,
}

/// Checks that a request keeps its principal within its shares.
pub(super) fn check_space_shares(
    context: &LeaderContext<'_>,
    state: &StateMachine,
    principal: &Principal,
    evaluation: &EvaluationResult,
    growth: &ResourceGrowth,
) -> Result<(), Rejection> {
    let added_bytes = growth.record_bytes + growth.key_value_bytes;
    let takes_space = added_bytes > 0 || growth.extends_checkpoint || growth.extends_producer;
    if !takes_space || !state.has_share(principal) {
        return Ok(());
    }

    // As on a full disk, locks and small updates continue, unless they are what takes the space.
    let client = principal.name();
    let is_large = adds_retained_data(evaluation);
    if let Some(disk) = context.replica.volume.usage().filter(|_| added_bytes > 0) {
        let held = if is_large { state.disk_bytes_of(client) } else { state.key_disk_bytes_of(client) };
        if is_large || held > disk.limit / SMALL_PART_DIVISOR {
            check_share(client, held, added_bytes, &disk)?;
        }
    }
    if let Some(CheckpointSize { usage, growth_bytes }) = context.checkpoint_size
        && usage.count + growth_bytes > usage.limit / 2
    {
        let held = state.checkpoint_bytes_of(client).min(usage.count + growth_bytes);
        if is_large || growth.extends_checkpoint || held > usage.limit / SMALL_PART_DIVISOR {
            check_share(client, held, 0, usage)?;
        }
    }
    Ok(())
}
