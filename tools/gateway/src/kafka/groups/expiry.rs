//! Deletes the offsets of groups that have been inactive for seven days, like Kafka's `offsets.retention.minutes`.
//!
//! A group is active while it has members or pending offsets, and when it commits. An offset holds the time of its last
//! change. A [`LastActive`] key holds the other times: when the group became empty, or repeated an old commit.

use std::collections::BTreeMap;

use sequor_client::{
    Compare, CompareOp, ConsumerGroupState, KeyRange, Kv, KvError, Op, RangeQuery, Revision, Transaction,
    stored::{StoredValue, kinds},
};
use serde::{Deserialize, Serialize};

use super::{
    group_id::GroupId,
    offset_store::{self, CommittedOffset},
};
use crate::kafka::{
    stored::{GROUP_LAST_ACTIVE, PENDING_OFFSETS},
    sweeper::skip_if_rejected,
};

/// Time in milliseconds after which an inactive group expires.
const GROUP_EXPIRY_MS: i64 = 7 * 24 * 3_600_000;
/// A commit that changes nothing is recorded at most once in this many milliseconds.
const REFRESH_INTERVAL_MS: i64 = 3_600_000;

/// When a group was last active without changing an offset, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::kafka) struct LastActive(pub(in crate::kafka) i64);

impl StoredValue for LastActive {
    const FORMAT: u8 = 1;
}

fn mark_active_op(id: &GroupId, now_ms: i64) -> Op {
    Op::put(id.last_active_key(), LastActive(now_ms).encode())
}

/// Returns the write that records that a group loses its last member, if it has offsets that could expire.
pub(super) async fn fetch_emptied_op(kv: &Kv, id: &GroupId) -> Result<Option<Op>, KvError> {
    Ok(offset_store::has_offsets(kv, id).await?.then(|| mark_active_op(id, kv.client().wall_clock_ms())))
}

/// Returns the write that records a commit, unless the group's `offsets` or its key already show recent activity.
pub(super) async fn fetch_refresh_op(
    kv: &Kv,
    id: &GroupId,
    offsets: &BTreeMap<String, CommittedOffset>,
    now_ms: i64,
) -> Result<Option<Op>, KvError> {
    let is_recent = |at_ms: i64| at_ms > now_ms - REFRESH_INTERVAL_MS;
    if offsets.values().map(CommittedOffset::updated_ms).max().is_none_or(is_recent) {
        return Ok(None);
    }
    let stored = kv.get(id.last_active_key()).await?.and_then(|item| LastActive::decode(&item).ok());
    Ok(stored.is_none_or(|LastActive(at_ms)| !is_recent(at_ms)).then(|| mark_active_op(id, now_ms)))
}

/// Deletes the expired groups.
pub(in crate::kafka) async fn delete_expired_groups(kv: &Kv, now_ms: i64) -> Result<(), KvError> {
    let (times, revision) = fetch_last_activities(kv).await?;
    for (id, active_ms) in times {
        if active_ms <= now_ms - GROUP_EXPIRY_MS - REFRESH_INTERVAL_MS
            && skip_if_rejected(id.as_str(), try_delete(kv, &id, revision).await)? == Some(true)
        {
            tracing::info!("deleted the offsets of {}, which has been empty for seven days", id.as_str());
        }
    }
    Ok(())
}

/// Returns the time of each group's last recorded activity, and a revision up to which it includes all activity.
async fn fetch_last_activities(kv: &Kv) -> Result<(BTreeMap<GroupId, i64>, Revision), KvError> {
    /// The time for a key that no gateway has written: an undecodable one, or that of a native group.
    const NEVER_EXPIRES: i64 = i64::MAX;

    let offsets = kv.all(RangeQuery::new(GroupId::keys_of_all_groups(kinds::GROUP_OFFSET))).await?;
    let markers = kv.all(RangeQuery::new(GroupId::keys_of_all_groups(GROUP_LAST_ACTIVE))).await?;
    let commits = offsets.page.items.iter().filter_map(|item| {
        let id = GroupId::from_offset_key(&item.key)?;
        let state = ConsumerGroupState::decode(item).ok().filter(|state| {
            state
                .filter
                .topic
                .as_deref()
                .is_some_and(|partition| id.committed_offset_key(partition) == item.key)
        });
        Some((id, state.map_or(NEVER_EXPIRES, |state| state.updated_ms)))
    });
    let others = markers.page.items.iter().filter_map(|item| {
        let id = GroupId::from_key(GROUP_LAST_ACTIVE, &item.key)?;
        Some((id, LastActive::decode(item).map_or(NEVER_EXPIRES, |LastActive(at_ms)| at_ms)))
    });

    let mut times = BTreeMap::new();
    for (id, at_ms) in commits.chain(others) {
        let newest = times.entry(id).or_insert(at_ms);
        *newest = at_ms.max(*newest);
    }
    Ok((times, offsets.revision))
}

/// Deletes a group, unless it has members or pending offsets, or has been active after `revision`.
async fn try_delete(kv: &Kv, id: &GroupId, revision: Revision) -> Result<bool, KvError> {
    let absent = [
        KeyRange::One(id.members_key()),
        id.keys_of_all_partitions(kinds::GROUP_MEMBER),
        PENDING_OFFSETS.range_for_name(id.as_str()),
    ];
    let unchanged = [id.keys_of_all_partitions(kinds::GROUP_OFFSET), KeyRange::One(id.last_active_key())];
    let absent = absent.map(|keys| Compare::Version(keys, CompareOp::Equal, 0));
    let unchanged = unchanged.map(|keys| Compare::Modified(keys, CompareOp::Less, revision.plus(1)));

    let transaction = absent.into_iter().chain(unchanged).fold(Transaction::new(), Transaction::when);
    let transaction = offset_store::delete_group_ops(id).into_iter().fold(transaction, Transaction::then);
    Ok(kv.transact(transaction).await?.failed_compare.is_none())
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{AclRule, Client, RecordFilter, TopicRetention};

    use super::*;
    use crate::kafka::transactions::transactional_id::TransactionalId;

    const EXPIRED_MS: i64 = GROUP_EXPIRY_MS + REFRESH_INTERVAL_MS;

    async fn start() -> (Cluster, Kv) {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.topics().create("orders", TopicRetention::Inherited).await.unwrap();
        (cluster, client.kv())
    }

    /// Commits the offset 0, and returns the number of writes.
    async fn commit(kv: &Kv, id: &GroupId, now_ms: i64) -> usize {
        let before = offset_store::read_offsets_with_metadata(kv, id).await.unwrap();
        let mut ops = offset_store::commit_ops(id, "orders", (0, "text"), before.get("orders"), now_ms);
        ops.extend(fetch_refresh_op(kv, id, &before, now_ms).await.unwrap());
        kv.transact(ops.iter().cloned().fold(Transaction::new(), Transaction::then)).await.unwrap();
        ops.len()
    }

    async fn groups_after_sweep(kv: &Kv, now_ms: i64) -> Vec<String> {
        delete_expired_groups(kv, now_ms).await.unwrap();
        fetch_last_activities(kv).await.unwrap().0.keys().map(GroupId::kafka_name).collect()
    }

    #[tokio::test]
    async fn only_kafka_groups_without_members_pending_offsets_or_recent_activity_expire() {
        let (_cluster, kv) = &start().await;
        let ids =
            ["abandoned", "emptied", "joined", "pending", "repeated"].map(|it| GroupId::new(it).unwrap());
        for id in &ids {
            commit(kv, id, 0).await;
        }
        let [abandoned, emptied, joined, pending, repeated] = &ids;
        kv.transact(Transaction::new().then(mark_active_op(emptied, 1))).await.unwrap();
        kv.put(joined.members_key(), "").await.unwrap();
        kv.put(pending.pending_offsets_key(&TransactionalId::new("t").unwrap()), "").await.unwrap();
        assert_eq!(commit(kv, repeated, REFRESH_INTERVAL_MS - 1).await, 0);
        assert_eq!(commit(kv, repeated, REFRESH_INTERVAL_MS).await, 1);
        assert_eq!(commit(kv, repeated, REFRESH_INTERVAL_MS + 1).await, 0);
        let filter = RecordFilter::stored_topic("orders");
        let native = ConsumerGroupState { name: "kafka/native/orders".into(), filter, ..Default::default() };
        kv.put(native.storage_key(), native.encode()).await.unwrap();

        assert_eq!(groups_after_sweep(kv, EXPIRED_MS - 1).await.len(), 6);
        assert_eq!(
            groups_after_sweep(kv, EXPIRED_MS).await,
            ["emptied", "joined", "native", "pending", "repeated"]
        );
        assert_eq!(kv.get(abandoned.offset_metadata_key("orders")).await.unwrap(), None);
        assert_eq!(groups_after_sweep(kv, 2 * EXPIRED_MS).await, ["joined", "native", "pending"]);
    }

    #[tokio::test]
    async fn a_commit_during_the_sweep_keeps_its_group() {
        let (_cluster, kv) = &start().await;
        let id = &GroupId::new("billing").unwrap();
        commit(kv, id, 0).await;

        let (_, revision) = fetch_last_activities(kv).await.unwrap();
        commit(kv, id, EXPIRED_MS).await;
        assert!(!try_delete(kv, id, revision).await.unwrap());
    }

    #[tokio::test]
    async fn a_rejected_deletion_does_not_end_the_sweep() {
        let (cluster, kv) = &start().await;
        for name in ["denied", "permitted"] {
            commit(kv, &GroupId::new(name).unwrap(), 0).await;
        }
        let rules = ["read state", "group kafka/permitted", "manage group kafka/permitted"];
        kv.client()
            .acls()
            .grant("gateway", &rules.map(|rule| rule.parse::<AclRule>().unwrap()))
            .await
            .unwrap();
        let gateway = Client::connect(&cluster.client_config().impersonating("gateway")).await.unwrap();
        assert_eq!(groups_after_sweep(&gateway.kv(), EXPIRED_MS).await, ["denied"]);
    }
}
