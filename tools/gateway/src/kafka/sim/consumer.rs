//! A model of a consumer in the classic protocol, and the administration of topics.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::{
    ResponseError,
    messages::{
        CreateTopicsRequest, FetchRequest, GroupId, HeartbeatRequest, JoinGroupRequest, ListOffsetsRequest,
        OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest, TopicName,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        fetch_request::{FetchPartition, FetchTopic},
        join_group_request::JoinGroupRequestProtocol,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::OffsetFetchRequestTopic,
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::StrBytes,
    records::RecordBatchDecoder,
};
use sequor_client::{RecordFilter, protocol::partition::split_name};

use super::{
    channel::{Channel, Result},
    world::World,
};
use crate::kafka::wire::consumer_protocol::{PROTOCOL_TYPE, decode_assignment, encode_assignment};

pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// No member needs this long to join again, so only its session can end its membership.
const REBALANCE_TIMEOUT_MS: i32 = 900_000;

/// Splits sequor's name of a partition into the topic and the index.
pub(super) fn split_partition(partition: &str) -> (TopicName, i32) {
    let (topic, number) = split_name(partition);
    (TopicName(topic.to_owned().into()), number.cast_signed())
}

pub(super) async fn create_topic(world: &World, name: &str, partition_count: i32, policy: &'static str) {
    let setting =
        CreatableTopicConfig::default().with_name("cleanup.policy".into()).with_value(Some(policy.into()));
    let topic = CreatableTopic::default()
        .with_name(split_partition(name).0)
        .with_num_partitions(partition_count)
        .with_replication_factor(-1)
        .with_configs(vec![setting]);
    Channel::new(world).call(&CreateTopicsRequest::default().with_topics(vec![topic])).await.unwrap();
}

/// Returns the values of a partition, as a native client reads them.
pub(super) async fn stored_values(world: &World, partition: &str) -> Vec<String> {
    let bounds = world.native.bounds(Some(partition)).await.unwrap();
    let filter = RecordFilter::stored_topic(partition);
    let mut tail = world.native.tail_from_earliest(bounds.first..bounds.end, filter).await.unwrap();
    let mut values = Vec::new();
    while let Some(record) = tail.next_before(bounds.end).await.unwrap() {
        values.push(record.text().unwrap().to_owned());
    }
    values
}

/// A consumer's place in its group. The id is empty and the generation is -1 if it is not a member.
pub(super) struct Membership {
    pub(super) group: String,
    pub(super) id: StrBytes,
    pub(super) generation: i32,
}

pub(super) struct Consumer<'a> {
    pub(super) membership: Membership,
    pub(super) to_group: Channel<'a>,
    to_leader: Channel<'a>,
}

impl<'a> Consumer<'a> {
    pub(super) fn new(world: &'a World, group: &str) -> Self {
        let membership = Membership { group: group.to_owned(), id: StrBytes::default(), generation: -1 };
        Self { membership, to_group: Channel::new(world), to_leader: Channel::new(world) }
    }

    fn group_id(&self) -> GroupId {
        GroupId(self.membership.group.clone().into())
    }

    /// Returns the `read_uncommitted` end offset, up to which Kafka Streams restores its state.
    pub(super) async fn end_offset(&mut self, partition: &str) -> i64 {
        let (topic, index) = split_partition(partition);
        let latest = ListOffsetsPartition::default().with_partition_index(index).with_timestamp(-1);
        let topic = ListOffsetsTopic::default().with_name(topic).with_partitions(vec![latest]);
        let response = self.to_leader.call(&ListOffsetsRequest::default().with_topics(vec![topic])).await;
        response.unwrap().topics[0].partitions[0].offset
    }

    /// Returns the values from this offset on, which may be none.
    pub(super) async fn fetch(&mut self, partition: &str, offset: i64) -> Vec<String> {
        let (topic, index) = split_partition(partition);
        let wanted = FetchPartition::default()
            .with_partition(index)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(200);
        let request = FetchRequest::default()
            .with_min_bytes(1)
            .with_max_wait_ms(200)
            .with_topics(vec![FetchTopic::default().with_topic(topic).with_partitions(vec![wanted])]);
        let response = self.to_leader.call(&request).await.unwrap();
        let mut batches = response.responses[0].partitions[0].records.clone().unwrap();
        let records =
            RecordBatchDecoder::decode_all(&mut batches).unwrap().into_iter().flat_map(|it| it.records);
        let wanted = records.filter(|record| record.offset >= offset);
        wanted.map(|record| String::from_utf8(record.value.unwrap().into()).unwrap()).collect()
    }

    /// Waits until no transaction has a pending offset. Returns -1 if the group has no offset.
    pub(super) async fn committed_offset(&mut self, partition: &str) -> i64 {
        let (topic, index) = split_partition(partition);
        let topic = OffsetFetchRequestTopic::default().with_name(topic).with_partition_indexes(vec![index]);
        let request = OffsetFetchRequest::default()
            .with_group_id(self.group_id())
            .with_require_stable(true)
            .with_topics(Some(vec![topic]));
        self.to_group.call(&request).await.unwrap().topics[0].partitions[0].committed_offset
    }

    /// Commits without a retry.
    pub(super) async fn commit_once(&mut self, partition: &str, offset: i64) -> Result<()> {
        let (topic, index) = split_partition(partition);
        let offset =
            OffsetCommitRequestPartition::default().with_partition_index(index).with_committed_offset(offset);
        let request = OffsetCommitRequest::default()
            .with_group_id(self.group_id())
            .with_member_id(self.membership.id.clone())
            .with_generation_id_or_member_epoch(self.membership.generation)
            .with_topics(vec![
                OffsetCommitRequestTopic::default().with_name(topic).with_partitions(vec![offset]),
            ]);
        self.to_group.call_once(&request).await.map(drop)
    }

    /// Returns the assignment. A leader moves the partitions with each generation.
    pub(super) async fn join(&mut self, partitions: &[String]) -> Result<BTreeSet<String>> {
        let request = JoinGroupRequest::default()
            .with_group_id(self.group_id())
            .with_member_id(self.membership.id.clone())
            .with_session_timeout_ms(SESSION_TIMEOUT.as_millis() as i32)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_protocol_type(PROTOCOL_TYPE.into())
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("rotating".into())]);
        let joined = self.to_group.call(&request).await?;
        self.membership.id = joined.member_id.clone();
        self.membership.generation = joined.generation_id;

        let assignments = joined.members.iter().enumerate().map(|(position, member)| {
            let numbered = (joined.generation_id as usize..).zip(partitions);
            let own = numbered.filter(|(number, _)| number % joined.members.len() == position);
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(encode_assignment(own.map(|(_, partition)| partition)))
        });
        let request = SyncGroupRequest::default()
            .with_group_id(self.group_id())
            .with_member_id(joined.member_id.clone())
            .with_generation_id(joined.generation_id)
            .with_assignments(assignments.collect());
        let assignment = self.to_group.call(&request).await?.assignment;
        decode_assignment(&assignment).ok_or(ResponseError::InconsistentGroupProtocol)
    }

    /// Sends a heartbeat without a retry.
    pub(super) async fn heartbeat_once(&mut self) -> Result<()> {
        let request = HeartbeatRequest::default()
            .with_group_id(self.group_id())
            .with_member_id(self.membership.id.clone())
            .with_generation_id(self.membership.generation);
        self.to_group.call_once(&request).await.map(drop)
    }
}
