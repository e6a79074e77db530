//! Ends the transactions that have pending offsets of a partition, before another member gets that partition.
//!
//! In Kafka, an open transaction blocks the readers of its topics, so the new owner waits when it restores its state.
//! Here it would restore the state from before the transaction, and then continue at the offset after it.

use std::{collections::BTreeMap, time::Duration};

use sequor_client::{Compare, Kv};
use sequor_injected_bugs::inject_bug;
use tokio::time::{Instant, sleep};

use super::{group_id::GroupId, pending_offsets::fetch_pending_transactions};
use crate::kafka::{
    error::Result,
    transactions::{contention_error, state::StoredState},
};

/// Time that such a transaction has to end. The group's other requests wait meanwhile, and librdkafka gives up on a
/// heartbeat after 3 s.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for the transactions with offsets of the partitions in `new_owners`, and then fences them. Returns the
/// condition under which the assignment may be stored.
pub(super) async fn end_pending_transactions(
    kv: &Kv,
    group: &GroupId,
    new_owners: &BTreeMap<String, String>,
    started_at: Instant,
) -> Result<Compare> {
    loop {
        let (mut pending, no_new_offsets) = fetch_pending_transactions(kv, group).await?;
        pending.retain(|transaction| {
            let mut offsets = transaction.offsets.0.iter();
            offsets
                .any(|(partition, it)| new_owners.get(partition).is_some_and(|owner| *owner != it.member_id))
        });
        inject_bug!(HandoverIgnoresTransactions, pending.clear());
        if !pending.is_empty() && started_at.elapsed() < HANDOVER_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            continue;
        }

        for transaction in pending {
            let stored = StoredState::load(kv, &transaction.id).await?;
            let Some(stored) = stored.filter(|it| it.state.pending_groups.contains_key(group)) else {
                continue;
            };
            let reason =
                format!("it has offsets of partitions that {} assigns to another member", group.as_str());
            if !stored.try_fence(kv, transaction.unchanged_compare, &reason).await? {
                return Err(contention_error());
            }
        }
        return Ok(no_new_offsets);
    }
}
