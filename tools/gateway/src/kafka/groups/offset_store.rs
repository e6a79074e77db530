//! Reads and writes the committed offsets of Kafka's groups.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use sequor_client::{
    ConsumerGroupState, GroupLag, KeyRange, Kv, KvError, Offset, Op, RangeQuery, RecordFilter, Transaction,
    protocol::{ProcessedRecordCounts, parent_or_own_name},
    stored::{
        StoredValue as _,
        groups::{ApplicationState, OWNED_KINDS, STATE},
        kinds,
    },
};

use super::group_id::GroupId;
use crate::kafka::{
    concurrency::map_concurrently,
    error::{KafkaError, Result},
};

/// Reading one offset separately costs about as much as reading this many in a range.
const RANGE_KEYS_PER_PARTITION_MAX: usize = 64;

/// The offset that a group has committed for a partition.
#[derive(Debug)]
pub(super) struct CommittedOffset {
    lag: GroupLag,
    pub(super) metadata: String,
}

impl CommittedOffset {
    pub(super) fn offset(&self) -> i64 {
        self.lag.group.position.0 as i64
    }

    /// Returns when the offset last changed, in milliseconds since the Unix epoch.
    pub(super) fn updated_ms(&self) -> i64 {
        self.lag.group.updated_ms
    }
}

/// Returns a group's offsets by partition, without their metadata. The rule `read state` allows this.
pub(super) async fn read_offsets(kv: &Kv, id: &GroupId) -> Result<BTreeMap<String, CommittedOffset>> {
    read_offset_keys(kv, id.keys_of_all_partitions(kinds::GROUP_OFFSET)).await
}

async fn read_offset_keys(kv: &Kv, keys: KeyRange) -> Result<BTreeMap<String, CommittedOffset>> {
    let lags = kv.client().groups().lags_in_key_range(keys).await?.try_into_items()?.into_iter();
    let committed = |lag: GroupLag| {
        Some((lag.group.filter.topic.clone()?, CommittedOffset { lag, metadata: String::new() }))
    };
    Ok(lags.filter_map(committed).collect())
}

/// Returns a group's offsets by partition, with their metadata.
pub(super) async fn read_offsets_with_metadata(
    kv: &Kv,
    id: &GroupId,
) -> Result<BTreeMap<String, CommittedOffset>> {
    let offset_keys = id.keys_of_all_partitions(kinds::GROUP_OFFSET);
    read_keys_with_metadata(kv, id, offset_keys, id.keys_of_all_partitions(STATE)).await
}

/// Returns the offsets of these partitions with their metadata. The result may include other partitions.
pub(super) async fn read_named_offsets(
    kv: &Kv,
    id: &GroupId,
    partitions: &BTreeSet<String>,
) -> Result<BTreeMap<String, CommittedOffset>> {
    let covering_range = |key_of: fn(&GroupId, &str) -> Bytes| {
        let keys: BTreeSet<_> = partitions.iter().map(|partition| key_of(id, partition)).collect();
        Some(KeyRange::between(keys.first()?.clone(), [&keys.last()?[..], &[0]].concat()))
    };
    let ranges =
        covering_range(GroupId::committed_offset_key).zip(covering_range(GroupId::offset_metadata_key));
    let Some((offset_keys, metadata_keys)) = ranges else { return Ok(BTreeMap::new()) };
    // A group rarely has enough offsets to make a range too wide for more partitions.
    let may_be_sparse = (2..=16).contains(&partitions.len());
    let count_max = partitions.len() * RANGE_KEYS_PER_PARTITION_MAX;
    if !may_be_sparse || count_keys(kv, offset_keys.clone(), count_max).await? < count_max {
        return read_keys_with_metadata(kv, id, offset_keys, metadata_keys).await;
    }

    let read_one = |partition: String| {
        let offset_key = KeyRange::One(id.committed_offset_key(&partition));
        read_keys_with_metadata(kv, id, offset_key, KeyRange::One(id.offset_metadata_key(&partition)))
    };
    let mut offsets = BTreeMap::new();
    for found in map_concurrently(partitions.iter().cloned().collect(), read_one).await {
        offsets.extend(found?);
    }
    Ok(offsets)
}

/// Returns the number of keys in a range, up to `count_max`.
async fn count_keys(kv: &Kv, keys: KeyRange, count_max: usize) -> Result<usize, KvError> {
    Ok(kv.range(RangeQuery::new(keys).keys_only().limit(count_max as u32)).await?.page.items.len())
}

/// Returns whether a group has committed any offset.
pub(super) async fn has_offsets(kv: &Kv, id: &GroupId) -> Result<bool, KvError> {
    Ok(count_keys(kv, id.keys_of_all_partitions(kinds::GROUP_OFFSET), 1).await? > 0)
}

/// Returns the groups that have offsets. It reads at most one page of each group's keys.
pub(super) async fn list_groups_with_offsets(kv: &Kv) -> Result<BTreeSet<GroupId>> {
    const PAGE_KEYS: u32 = 256;

    let mut groups = BTreeSet::new();
    let mut keys = GroupId::keys_of_all_groups(kinds::GROUP_OFFSET);
    loop {
        let items = kv.range(RangeQuery::new(keys.clone()).keys_only().limit(PAGE_KEYS)).await?.page.items;
        let Some(last) = items.last() else { return Ok(groups) };
        groups.extend(items.iter().filter_map(|item| GroupId::from_offset_key(&item.key)));
        keys = match GroupId::from_offset_key(&last.key)
            .map(|id| id.keys_of_all_partitions(kinds::GROUP_OFFSET))
        {
            Some(KeyRange::Between { until: Some(group_end), .. }) => keys.remaining_from(&group_end, false),
            _ => keys.remaining_from(&[&last.key[..], &[0]].concat().into(), false),
        };
    }
}

async fn read_keys_with_metadata(
    kv: &Kv,
    id: &GroupId,
    offset_keys: KeyRange,
    metadata_keys: KeyRange,
) -> Result<BTreeMap<String, CommittedOffset>> {
    let texts = async { Ok(kv.all(RangeQuery::new(metadata_keys)).await?.page.items) };
    let (mut offsets, texts) = tokio::try_join!(read_offset_keys(kv, offset_keys), texts)?;
    let texts: HashMap<_, _> = texts.into_iter().map(|item| (item.key.clone(), item)).collect();
    for (partition, committed) in &mut offsets {
        if let Some(item) = texts.get(&id.offset_metadata_key(partition)) {
            committed.metadata = String::from_utf8_lossy(&ApplicationState::decode(item)?.0).into_owned();
        }
    }
    Ok(offsets)
}

/// Returns the writes that replace the commit `before`: none if nothing changes. A negative offset removes the commit.
pub(super) fn commit_ops(
    id: &GroupId,
    partition: &str,
    (offset, metadata): (i64, &str),
    before: Option<&CommittedOffset>,
    now_ms: i64,
) -> Vec<Op> {
    let Ok(position) = u64::try_from(offset).map(Offset) else {
        return before.map(|_| delete_ops(id, partition).to_vec()).unwrap_or_default();
    };

    let mut ops = Vec::new();
    if before.is_none_or(|before| before.offset() != offset) {
        // The brokers compute the lag from the number of records that were passed since the offset was last reset.
        let advanced = before.map(|before| &before.lag).filter(|lag| lag.group.position < position);
        let processed = advanced.map(|GroupLag { group, since, .. }| {
            let boundary = since.0.clamp(group.position.0, position.0);
            let ProcessedRecordCounts { earlier, later } = group.processed;
            ProcessedRecordCounts {
                earlier: earlier + (boundary - group.position.0),
                later: later + (position.0 - boundary),
            }
        });

        let state = ConsumerGroupState {
            name: id.native_group_name(partition),
            position,
            filter: RecordFilter::stored_topic(partition),
            is_reset: processed.is_none(),
            processed: processed.unwrap_or_default(),
            updated_ms: now_ms,
            ..ConsumerGroupState::default()
        };
        ops.push(Op::put(state.storage_key(), state.encode()));
    }

    match metadata {
        _ if metadata == before.map_or("", |before| &before.metadata) => {}
        "" => ops.push(Op::delete(KeyRange::One(id.offset_metadata_key(partition)))),
        _ => ops.push(Op::put(
            id.offset_metadata_key(partition),
            ApplicationState(metadata.to_owned().into()).encode(),
        )),
    }
    ops
}

pub(super) fn delete_ops(id: &GroupId, partition: &str) -> [Op; 2] {
    [id.committed_offset_key(partition), id.offset_metadata_key(partition)]
        .map(|key| Op::delete(KeyRange::One(key)))
}

/// Returns the writes that delete a group without members.
pub(super) fn delete_group_ops(id: &GroupId) -> Vec<Op> {
    let of_partitions = OWNED_KINDS.map(|kind| id.keys_of_all_partitions(kind));
    of_partitions.into_iter().chain([KeyRange::One(id.last_active_key())]).map(Op::delete).collect()
}

/// Deletes the offsets that Kafka's groups have committed for a topic.
///
/// # Errors
/// Returns `PolicyViolation`, and deletes nothing, if one of sequor's own consumer groups reads the topic.
pub(in crate::kafka) async fn delete_topic_offsets(kv: &Kv, topic: &str) -> Result<()> {
    let mut ops = Vec::new();
    for lag in kv
        .client()
        .groups()
        .lags()
        .await?
        .items
        .iter()
        .filter(|lag| lag.group.filter.topic.as_deref().map(parent_or_own_name) == Some(topic))
    {
        let Some((id, partition)) = GroupId::split_group_and_partition(&lag.group.name) else {
            let group = lag.group.parent_or_own_name();
            let text = format!("topic {topic} was not deleted: run `sequor consumer delete {group}` first");
            return Err(KafkaError::new_logged(ResponseError::PolicyViolation, text));
        };
        ops.extend(delete_ops(&id, partition));
    }

    for part in ops.chunks(128) {
        kv.transact(part.iter().cloned().fold(Transaction::new(), Transaction::then)).await?;
    }
    Ok(())
}
