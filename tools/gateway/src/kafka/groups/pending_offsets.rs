//! The offsets that an open transaction will commit. One key of the group holds those of each transaction.

use std::collections::{BTreeMap, BTreeSet};

use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, RangeQuery, Revision, Transaction,
    protocol::{TopicId, parent_or_own_name},
    stored::{DecodeError, StoredValue},
};
use sequor_injected_bugs::inject_bug;
use serde::{Deserialize, Serialize};

use super::{
    expiry::fetch_refresh_op,
    group_id::GroupId,
    offset_store::{self, CommittedOffset},
};
use crate::kafka::{error::Result, stored::PENDING_OFFSETS, transactions::transactional_id::TransactionalId};

/// The bytes that the writes of one offset take, apart from the names and the metadata.
const COMMIT_OVERHEAD_BYTES: usize = 160;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PendingOffset {
    pub(super) offset: i64,
    pub(super) metadata: String,
    /// The id of the topic. The offset would skip the start of a later topic with the same name.
    pub(super) topic_id: Option<TopicId>,
    /// The member that has consumed the records. It is empty if the request had none.
    pub(super) member_id: String,
    /// The committed offset at the time of the request.
    pub(super) previous_offset: Option<i64>,
}

impl PendingOffset {
    /// Returns whether a higher offset was committed after the request. In Kafka, the later request wins too.
    fn is_superseded_by(&self, committed: &CommittedOffset) -> bool {
        inject_bug!(PendingOffsetRewinds, return false);
        committed.offset() > self.offset && Some(committed.offset()) != self.previous_offset
    }
}

/// The pending offsets of one transaction for one group, by partition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct PendingOffsets(pub(super) BTreeMap<String, PendingOffset>);

impl StoredValue for PendingOffsets {
    const FORMAT: u8 = 1;
}

impl PendingOffsets {
    /// Also returns the revision of the read.
    pub(in crate::kafka) async fn load(
        kv: &Kv,
        group: &GroupId,
        id: &TransactionalId,
    ) -> Result<Option<(Self, Revision)>> {
        let read = kv.range(RangeQuery::new(KeyRange::One(group.pending_offsets_key(id)))).await?;
        let pending = read.page.items.first().map(Self::decode).transpose()?;
        Ok(pending.map(|pending| (pending, read.revision)))
    }

    /// Returns an upper bound for the size of the writes that commit the offsets.
    pub(super) fn commit_bytes(&self, group: &GroupId, id: &TransactionalId) -> usize {
        let each = self.0.iter().map(|(partition, pending)| {
            4 * group.as_str().len() + 5 * partition.len() + pending.metadata.len() + COMMIT_OVERHEAD_BYTES
        });
        let refresh = group.last_active_key().len() + COMMIT_OVERHEAD_BYTES;
        group.pending_offsets_key(id).len() + refresh + each.sum::<usize>()
    }

    /// Extends `writes` to commit the offsets, without superseded ones and those of deleted topics. They then fail if
    /// one of the committed offsets has changed after `revision`, which must be that of an earlier read.
    pub(in crate::kafka) async fn add_commit_ops(
        &self,
        kv: &Kv,
        group: &GroupId,
        revision: Revision,
        mut writes: Transaction,
    ) -> Result<Transaction> {
        let partitions = self.0.keys().cloned().collect();
        let topics: BTreeSet<_> = self.0.keys().map(|partition| parent_or_own_name(partition)).collect();
        let topic_ids = async {
            let mut ids = BTreeSet::new();
            for topic in topics {
                ids.extend(kv.client().topics().get(topic).await?.map(|it| it.id));
            }
            Ok(ids)
        };
        let (before, topic_ids) =
            tokio::try_join!(offset_store::read_named_offsets(kv, group, &partitions), topic_ids)?;

        let now_ms = kv.client().wall_clock_ms();
        let refresh = fetch_refresh_op(kv, group, &before, now_ms).await?;
        for (partition, it) in &self.0 {
            let before = before.get(partition);
            if it.topic_id.is_some_and(|id| topic_ids.contains(&id))
                && !before.is_some_and(|committed| it.is_superseded_by(committed))
            {
                let key = KeyRange::One(group.committed_offset_key(partition));
                writes = writes.when(Compare::Modified(key, CompareOp::Less, revision.plus(1)));
                let ops =
                    offset_store::commit_ops(group, partition, (it.offset, &it.metadata), before, now_ms);
                writes = ops.into_iter().fold(writes, Transaction::then);
            }
        }
        Ok(refresh.into_iter().fold(writes, Transaction::then))
    }

    #[cfg(test)]
    pub(in crate::kafka) fn sample() -> Self {
        let pending = PendingOffset {
            offset: 5,
            metadata: "m".into(),
            topic_id: Some(TopicId(7)),
            member_id: "a".into(),
            previous_offset: Some(3),
        };
        Self([("orders".to_owned(), pending)].into())
    }
}

/// A transaction that can still commit offsets of a group.
#[derive(Debug)]
pub(super) struct PendingTransaction {
    pub(super) id: TransactionalId,
    pub(super) offsets: PendingOffsets,
    /// The condition that it still has these offsets.
    pub(super) unchanged_compare: Compare,
}

/// Returns the open transactions with offsets of a group. The compare holds until a transaction writes further
/// offsets. `kv` has the gateway's own permissions.
pub(super) async fn fetch_pending_transactions(
    kv: &Kv,
    group: &GroupId,
) -> Result<(Vec<PendingTransaction>, Compare)> {
    let keys = PENDING_OFFSETS.range_for_name(group.as_str());
    let stored = kv.all(RangeQuery::new(keys.clone())).await?;
    let mut open = Vec::new();
    for item in stored.page.items {
        let name = PENDING_OFFSETS.parse(&item.key).and_then(|(_, suffix)| str::from_utf8(suffix).ok());
        let id = name
            .and_then(TransactionalId::from_object_name)
            .ok_or_else(|| DecodeError::malformed(&item.key))?;
        if kv.client().transactions().get(id.owner()).await?.is_some_and(|it| it.failure.is_none()) {
            let offsets = PendingOffsets::decode(&item)?;
            let unchanged_compare =
                Compare::Modified(KeyRange::One(item.key), CompareOp::Equal, item.modified);
            open.push(PendingTransaction { id, offsets, unchanged_compare });
        }
    }
    Ok((open, Compare::Modified(keys, CompareOp::Less, stored.revision.plus(1))))
}
