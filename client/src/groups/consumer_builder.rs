//! Configures a member of a consumer group, and makes it the active member.

use std::{
    num::NonZeroU32,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;

use crate::{
    IntoBytes,
    client::Client,
    core::Transaction,
    error::CallError,
    groups::{
        consumer::Consumer,
        error::ConsumerError,
        group::GroupExt as _,
        lag::LagCountMode,
        member_tail::MemberTail,
        membership::Membership,
        shared_reads::SharedReads,
        term_options::TermOptions,
        trim_recovery::{GroupTail, TrimPolicy},
    },
    locks::lock::{Lock, LockBuilder},
    protocol::{
        Compare, CompareOp, ConsumerGroupState, FenceScope, GroupLag, KeyRange, Offset, Op, RecordFilter,
        RemovalId, TopicError, TopicInfo, check_topic_name,
    },
    stored::{StoredValue as _, groups::ApplicationState, is_valid_object_name},
    warning::warn_visibly,
};

impl Client {
    /// Returns a builder for the consumer group with this name, which must have 1 to 246 bytes and no NUL byte. Call
    /// [`ConsumerBuilder::handler_loop`], or [`ConsumerBuilder::run`] to read and commit the records yourself.
    #[doc(alias = "group")]
    pub fn consumer(&self, group: impl Into<String>) -> ConsumerBuilder {
        let group = group.into();
        let ttl = Duration::from_secs(10);
        // A simulation must not depend on the machine or the process.
        let value = if self.config().uses_virtual_time() {
            Bytes::new()
        } else {
            format!("{}, process {}", crate::platform::host_name(), std::process::id()).into()
        };
        ConsumerBuilder {
            client: self.clone(),
            group,
            filter: RecordFilter::default(),
            may_change_filter: false,
            from_end: false,
            skips_trimmed: false,
            ttl,
            value,
            last_seen_group_layout: Arc::default(),
            term_options: TermOptions::default(),
            shared_reads: None,
        }
    }
}

/// Configures and joins a consumer group. Created by [`Client::consumer`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `handler_loop`, `run` or `join`"]
pub struct ConsumerBuilder {
    pub(crate) client: Client,
    pub(crate) group: String,
    pub(crate) filter: RecordFilter,
    pub(crate) may_change_filter: bool,
    pub(crate) from_end: bool,
    pub(crate) skips_trimmed: bool,
    pub(crate) ttl: Duration,
    pub(crate) value: Bytes,
    /// The group's layout when this member first saw it or last joined it. Shared by clones, which are used to rejoin.
    pub(crate) last_seen_group_layout: Arc<Mutex<Option<GroupLayout>>>,
    pub(super) term_options: TermOptions,
    /// The reads of the member, if this builder joins one of its partitions.
    pub(super) shared_reads: Option<SharedReads>,
}

/// A group's filter and number of partitions.
type GroupLayout = (RecordFilter, Option<NonZeroU32>);

/// Whether a group already existed, as far as a joining member knows before it acquires the group's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupExistence {
    /// The member does not know whether the group exists, and may have to create it.
    Unknown,
    /// The group existed. If it is missing now, it was deleted, and recreating it would process every record again.
    Existing,
}

impl ConsumerBuilder {
    /// Consumes this topic instead of the whole log. The group's offsets are then the topic's. A group cannot change
    /// its topic, and a topic cannot be deleted while a group reads it.
    ///
    /// `NAME#0` selects one partition. `NAME#*` selects all of them, and `account/*` all topics with a prefix: such a
    /// group has the log's order and offsets. See [`RecordFilter::topic`].
    #[doc(alias = "subscribe")]
    pub fn topic(mut self, name: impl Into<String>) -> Self {
        let RecordFilter { topic, omits_subtopics, topic_prefix, .. } = RecordFilter::topic(name);
        self.filter = RecordFilter { topic, omits_subtopics, topic_prefix, ..self.filter };
        self
    }

    /// Consumes only the records of this producer. A trailing `*` matches a name prefix. Default: the whole log.
    pub fn producer(mut self, name: impl Into<String>) -> Self {
        self.filter.producer = Some(name.into());
        self
    }

    /// Consumes only the records whose key has this prefix.
    pub fn keys(mut self, prefix: impl IntoBytes) -> Self {
        self.filter.keys = Some(prefix.into_bytes());
        self
    }

    /// Replaces the group's filter if it differs from this builder's, instead of failing with
    /// [`ConsumerError::FilterMismatch`]. The group continues at its position and does not revisit records that the old
    /// filter skipped.
    ///
    /// If another client changes the filter later, this member does not change it back, but fails with
    /// [`ConsumerError::Reconfigured`].
    pub fn change_filter(mut self) -> Self {
        self.may_change_filter = true;
        self
    }

    /// Starts a new group at the end of the log instead of at the first record. An existing group always continues at
    /// its position.
    pub fn from_end(mut self) -> Self {
        self.from_end = true;
        self
    }

    /// Continues at the first remaining record whenever records are trimmed before the group has processed them,
    /// instead of failing with [`ConsumerError::Trimmed`]. The member logs a warning with the missed offsets, and
    /// counts them in [`Consumer::missed_records`]. This corresponds to Kafka's `auto.offset.reset=earliest`.
    #[doc(alias = "auto_offset_reset")]
    pub fn skip_trimmed(mut self) -> Self {
        self.skips_trimmed = true;
        self
    }

    /// Sets the TTL of the group's lock, which is how long other members wait if this member dies: 500 ms to an hour.
    /// Default: 10 s.
    ///
    /// A task on the same runtime renews the lock. If all runtime threads are blocked for the TTL, the member loses the
    /// lock and the record is delivered again. Run blocking work in `tokio::task::spawn_blocking`.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets a description of this member, which other clients can read from the group's lock. Default: the host name
    /// and the process id.
    pub fn value(mut self, value: impl IntoBytes) -> Self {
        self.value = value.into_bytes();
        self
    }

    /// Waits until this member is the active member, then continues at the group's position. Creates the group if it
    /// does not exist. Keeps waiting through outages.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::FilterMismatch`] or [`ConsumerError::Reconfigured`] if the group has a different filter.
    /// - [`ConsumerError::PartitionCountMismatch`] if the group is partitioned.
    /// - [`ConsumerError::NameTaken`] if the name belongs to a partition of another group.
    /// - [`ConsumerError::Trimmed`] if records were trimmed before the group processed them.
    /// - [`ConsumerError::Deleted`] or [`ConsumerError::Superseded`] if the group is deleted or moved during the join.
    /// - [`ConsumerError::InvalidName`] if the group's name is invalid.
    /// - [`ConsumerError::Lock`] if the group's lock cannot be acquired, for example because the TTL is invalid.
    /// - Any other variant if a broker rejects a request or the client is closed.
    pub async fn join(self) -> Result<Consumer, ConsumerError> {
        self.join_with_existence_hint(GroupExistence::Unknown).await
    }

    pub(crate) async fn join_with_existence_hint(
        &self,
        known: GroupExistence,
    ) -> Result<Consumer, ConsumerError> {
        self.check_topic_name()?;
        let group = ConsumerGroupState { name: self.group.clone(), ..ConsumerGroupState::default() };
        // Fail early if the group is incompatible, rather than after waiting for the lock. A read error is ignored,
        // because acquiring the lock waits until the cluster is reachable.
        let before = self.client.kv().get(group.storage_key()).await.ok().flatten();
        if let Some(stored) = &before {
            self.check_group_compatible(&ConsumerGroupState::decode(stored)?, None)?;
        }

        self.check_topic_is_whole().await?;

        let existence = if before.is_some() { GroupExistence::Existing } else { known };
        if existence == GroupExistence::Unknown {
            self.warn_if_source_is_unknown().await;
        }

        loop {
            let lock = self
                .group_lock_builder(&group)?
                .fence(FenceScope::Producer(group.output_producer_name()))
                .acquire()
                .await?;
            let joined = tokio::select! {
                biased;
                // The lock was lost while joining, so another member may have made progress. Start over.
                () = lock.lost() => continue,
                joined = self.clone().become_active_member(lock, None, existence) => joined,
            };
            match joined {
                Err(error) if error.is_outage() => {}
                joined => return joined,
            }
        }
    }

    /// Validates the name of the topic or the prefix.
    pub(crate) fn check_topic_name(&self) -> Result<(), CallError> {
        let prefix = self.filter.topic_prefix.as_ref().map(|topics| topics.prefix.as_str());
        let name = self.filter.topic.as_deref().or(prefix.filter(|prefix| !prefix.is_empty()));
        name.map_or(Ok(()), check_topic_name).map_err(CallError::Rejected)
    }

    /// Fails before a group is stored that would read only the first partition of its topic. The brokers check that
    /// too.
    pub(crate) async fn check_topic_is_whole(&self) -> Result<(), CallError> {
        if let Some(name) = self.filter.topic.as_deref().filter(|_| !self.filter.omits_subtopics)
            && let Ok(Some(TopicInfo { subtopic_count: 1.., .. })) = self.client.topics().get(name).await
        {
            return Err(CallError::Rejected(TopicError::HasSubtopics.into_rejection(name)));
        }
        Ok(())
    }

    /// A new group may start before its topic or producer, but a misspelled name would make it wait forever.
    async fn warn_if_source_is_unknown(&self) {
        if let Some(name) = &self.filter.topic
            && let Ok(None) = self.client.topics().get(name).await
        {
            warn_visibly!("consumer group {} waits for topic {name}, which does not exist yet", self.group);
        }
        if let Some(name) = self.filter.single_producer_name()
            && let Ok(None) = self.client.producers().get(name).await
        {
            warn_visibly!(
                "consumer group {} waits for producer {name}, which does not exist yet",
                self.group
            );
        }
    }

    /// Returns the builder for a group's lock, unless the group's name is invalid, or too long for its producer.
    pub(crate) fn group_lock_builder(
        &self,
        group: &ConsumerGroupState,
    ) -> Result<LockBuilder, ConsumerError> {
        if group.name.is_empty() || !is_valid_object_name(&group.output_producer_name()) {
            return Err(ConsumerError::InvalidName);
        }
        Ok(self.client.lock(group.lock_name()).allow_reserved_name().ttl(self.ttl).value(self.value.clone()))
    }

    /// Checks that the stored group is compatible with this builder's filter and with `partitions`.
    pub(crate) fn check_group_compatible(
        &self,
        existing: &ConsumerGroupState,
        partitions: Option<NonZeroU32>,
    ) -> Result<(), ConsumerError> {
        if existing.filter.partition != self.filter.partition {
            return Err(ConsumerError::NameTaken(existing.name.clone()));
        }

        // The position of a group has no meaning in another topic.
        let may_change = self.may_change_filter && existing.filter.has_same_topics(&self.filter);
        if !may_change && existing.filter != self.filter {
            return Err(ConsumerError::FilterMismatch(existing.filter.clone().into()));
        }
        let is_changed = self.has_layout_changed(existing);
        if is_changed && (&existing.filter, existing.partitions) != (&self.filter, partitions) {
            return Err(ConsumerError::Reconfigured);
        }

        if existing.partitions == partitions {
            Ok(())
        } else {
            Err(ConsumerError::PartitionCountMismatch(existing.partitions))
        }
    }

    /// Returns whether the group's layout has changed since this member first saw it or last joined it.
    pub(crate) fn has_layout_changed(&self, existing: &ConsumerGroupState) -> bool {
        let layout = (existing.filter.clone(), existing.partitions);
        *self.last_seen_group_layout.lock().expect("mutex is not poisoned").get_or_insert(layout.clone())
            != layout
    }

    /// Records that the group now has the layout that this member requested.
    pub(crate) fn record_joined_layout(&self, partitions: Option<NonZeroU32>) {
        *self.last_seen_group_layout.lock().expect("mutex is not poisoned") =
            Some((self.filter.clone(), partitions));
    }

    /// Makes the holder of the group's lock its active member.
    pub(crate) async fn become_active_member(
        self,
        lock: Lock,
        revoked: Option<watch::Receiver<bool>>,
        existence: GroupExistence,
    ) -> Result<Consumer, ConsumerError> {
        let new = ConsumerGroupState {
            name: self.group.clone(),
            filter: self.filter.clone(),
            ..ConsumerGroupState::default()
        };
        let client = self.client.clone();
        let kv = lock.kv();
        let (stored, state) = tokio::try_join!(kv.get(new.storage_key()), kv.get(new.state_key()))?;
        let existing = stored.as_ref().map(ConsumerGroupState::decode).transpose()?;
        existing.as_ref().map_or(Ok(()), |existing| self.check_group_compatible(existing, None))?;
        if existing.is_none() && existence != GroupExistence::Unknown {
            // The group was deleted or repartitioned. Acquiring the lock recreated the fence on the group's producer,
            // so remove that fence again.
            client.fences().remove(FenceScope::Producer(new.output_producer_name())).await?;
            return Err(ConsumerError::Deleted);
        }

        let producer = client.producer(new.output_producer_name()).open().await?;
        let starts_at_first = existing.as_ref().map_or(!self.from_end, |existing| existing.starts_at_first);

        let position = match &existing {
            Some(existing) if existing.filter == new.filter => None,
            Some(existing) => Some((existing.position, existing.last_skipped_removal)),
            // Only the first member to join sets the group's position, so `from_end` has no effect for later members.
            None => {
                let log = client.bounds(new.filter.topic_selector().as_deref()).await?;
                Some((if self.from_end { log.end } else { log.first }, log.last_removal))
            }
        };

        let mut lag = match position {
            Some((position, removal)) => {
                cas_group_position(
                    &client,
                    &lock,
                    existing.as_ref(),
                    (&new, position, removal),
                    starts_at_first,
                )
                .await?
            }
            None => client.groups().lag(&new).await?,
        };

        self.record_joined_layout(None);
        let trim_policy = if self.skips_trimmed {
            TrimPolicy::Skip
        } else if starts_at_first {
            TrimPolicy::FindFirstRecord { end_at_join: client.bounds(new.filter.topic.as_deref()).await?.end }
        } else {
            TrimPolicy::Fail
        };
        let missed_records = trim_policy.skip_or_fail(&client, &lag).await?;

        // Skip ahead to the first offset at which the log can have a record for the group.
        let from = lag.first_remaining();
        let filter = new.tail_filter(lag.last_removal);
        let tail = MemberTail::open(&client, self.shared_reads.as_ref(), from, filter).await?;
        if missed_records > 0 {
            lag = cas_group_position(
                &client,
                &lock,
                Some(&lag.group),
                (&new, from, lag.last_removal),
                starts_at_first,
            )
            .await?;
        }

        let state = state.as_ref().map(ApplicationState::decode).transpose()?.map(|state| state.0);
        let membership = Membership::new(lock, revoked);
        let tail = GroupTail::new(client, tail, trim_policy, missed_records);
        Consumer::start(self.client, membership, producer, tail, lag, state).await
    }
}

/// Moves a group to a position if the stored group still equals `existing`, and computes the group's lag.
async fn cas_group_position(
    client: &Client,
    lock: &Lock,
    existing: Option<&ConsumerGroupState>,
    (group, position, last_skipped_removal): (&ConsumerGroupState, Offset, RemovalId),
    starts_at_first: bool,
) -> Result<GroupLag, ConsumerError> {
    let absent = Compare::Version(KeyRange::One(group.storage_key()), CompareOp::Equal, 0);
    let put = Op::put(
        group.storage_key(),
        group.reset_to(position, last_skipped_removal, client.wall_clock_ms()).encode(),
    );
    let txn = Transaction::new().when(existing.map_or(absent, ConsumerGroupState::unchanged)).then(put);
    if lock.kv().transact(txn).await?.failed_compare.is_some() {
        return Err(ConsumerError::Superseded);
    }

    let mut lag = [client.groups().lag(group).await?];
    client
        .groups()
        .count_lags(
            &mut lag,
            if starts_at_first { LagCountMode::NewGroup } else { LagCountMode::TimeLimited },
        )
        .await?;
    let [lag] = lag;
    Ok(lag)
}
