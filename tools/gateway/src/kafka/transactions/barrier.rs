//! Makes a program that takes over state wait for the transactions that are open on that state.
//!
//! Kafka Streams and Connect restore a compacted topic up to its `read_uncommitted` end offset. In Kafka, that offset
//! includes open transactions, so the restore waits for them. Here their records have no offsets yet, so the request
//! for the end offset waits instead. It fences nobody, because monitoring tools send the same request.
//!
//! The leader of a Streams group also sends it, to compute an assignment. The members do not commit until they have
//! that assignment, so the request does not wait for their transactions.
//!
//! A retry waits for the transactions that are open at the retry. It cannot be told from the request of a later
//! takeover, because Streams sends all of them on one connection.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::try_join_all;
use sequor_client::{Kv, Revision, TransactionId, TransactionInfo, protocol::limits::REPORTED_TOPICS_MAX};
use sequor_injected_bugs::inject_bug;
use tokio::time::{Instant, sleep};

use super::{added_partitions::AddedPartitions, state::StoredState, transactional_id::TransactionalId};
use crate::kafka::error::Result;

/// The first and the longest interval at which the transactions are polled.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// Maximum number of transactions that one request polls concurrently.
const CONCURRENCY: usize = 16;

/// An open transaction of a Kafka producer.
struct OpenTransaction {
    owner: TransactionalId,
    id: TransactionId,
    /// The requested partitions that it writes to.
    partitions: Vec<String>,
    /// The revision at which it has added its first partition.
    began_at: Revision,
}

impl OpenTransaction {
    /// Returns `None` if the transaction is a native one, has ended, or writes to none of the partitions.
    async fn load(kv: &Kv, staged: TransactionInfo, wanted: &BTreeSet<String>) -> Result<Option<Self>> {
        // The brokers do not report all partitions of a large transaction.
        let may_write =
            staged.topics.len() >= REPORTED_TOPICS_MAX || staged.topics.iter().any(|it| wanted.contains(it));
        let Some(owner) = TransactionalId::from_owner(&staged.owner).filter(|_| may_write) else {
            return Ok(None);
        };
        let Some((added, began_at)) = AddedPartitions::load(kv, &owner).await? else { return Ok(None) };
        let partitions: Vec<_> =
            wanted.iter().filter(|partition| added.contains(partition)).cloned().collect();
        Ok((!partitions.is_empty()).then_some(Self { owner, id: staged.id, partitions, began_at }))
    }

    /// Returns the transaction if it can still commit, and if its producer does not wait for an assignment.
    async fn keep_if_blocking(self, kv: &Kv) -> Result<Option<Self>> {
        let current = kv.client().transactions().get(self.owner.owner()).await?;
        if !current.is_some_and(|it| it.id == self.id && it.failure.is_none()) {
            return Ok(None);
        }
        if let Some(member) =
            StoredState::load_if_decodable(kv, &self.owner).await?.and_then(|it| it.state.member)
            && member.awaits_assignment(kv, self.began_at).await?
        {
            return Ok(None);
        }
        Ok(Some(self))
    }
}

/// Runs a few lookups at a time, and returns the transactions that they find.
async fn collect_found(
    mut lookups: Vec<impl Future<Output = Result<Option<OpenTransaction>>>>,
) -> Result<Vec<OpenTransaction>> {
    let mut found = Vec::new();
    while !lookups.is_empty() {
        let next = lookups.split_off(lookups.len().saturating_sub(CONCURRENCY));
        found.extend(try_join_all(next).await?.into_iter().flatten());
    }
    Ok(found)
}

/// Waits for the transactions that have records for these partitions now. Returns the partitions that still have one
/// of them after `timeout`. `kv` has the gateway's own permissions.
pub(in crate::kafka) async fn wait_for_open_transactions(
    kv: &Kv,
    partitions: &BTreeSet<String>,
    timeout: Duration,
) -> Result<BTreeSet<String>> {
    inject_bug!(BarrierIgnoresTransactions, return Ok(BTreeSet::new()));
    let deadline = Instant::now() + timeout;
    let staged = kv.client().transactions().list().await?;
    let loads = staged.into_iter().map(|it| OpenTransaction::load(kv, it, partitions)).collect();
    let mut open = collect_found(loads).await?;
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        let polls = open.into_iter().map(|transaction| transaction.keep_if_blocking(kv)).collect();
        open = collect_found(polls).await?;
        if open.is_empty() || Instant::now() + interval > deadline {
            return Ok(open.into_iter().flat_map(|transaction| transaction.partitions).collect());
        }
        sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(2 * interval);
    }
}
