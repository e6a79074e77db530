//! The operations that manage consumer groups.

use std::num::NonZeroU32;

use bytes::Bytes;

use crate::{
    client::Client,
    core::Transaction,
    error::{CallError, TailError},
    groups::{
        dead_letter::delete_dead_letters_from,
        error::{ConsumerError, PARTITIONS_MAX},
        lag::LagCountMode,
        provenance_headers,
    },
    keys::kv::KvError,
    locks::lock::LockError,
    protocol::{
        Compare, CompareOp, ConsumerGroupState, FenceScope, GroupLag, HashPartition, KeyRange, LogBounds,
        Offset, Op, ProcessedRecordCounts, RangeQuery, RecordFilter, Rejection, RemovalId, RetireRequest,
        Sequence, stored::kinds,
    },
    records::tail_record::TailRecord,
    stored::{
        Listing, StoredValue as _,
        groups::{OWNED_KINDS, STATE},
    },
};

/// Builds the compares and ops that update a stored group.
pub(crate) trait GroupExt: Sized {
    /// Returns this group moved to `position` at the time `moved_ms`, with its counters reset. It skips the
    /// removals up to `last_skipped_removal`.
    fn reset_to(&self, position: Offset, last_skipped_removal: RemovalId, moved_ms: i64) -> Self;

    /// Returns a compare that holds if the stored group equals this one.
    fn unchanged(&self) -> Compare;

    /// Returns a compare that holds if the group exists.
    fn exists(&self) -> Compare;

    fn state_key(&self) -> Bytes;

    /// Returns partition `number` of this group, out of `of` partitions.
    fn partition(&self, number: u32, of: NonZeroU32) -> Self;

    /// Returns the ops that delete all keys of this group.
    fn delete_ops(&self) -> impl Iterator<Item = Op>;
}

impl GroupExt for ConsumerGroupState {
    fn reset_to(&self, position: Offset, last_skipped_removal: RemovalId, moved_ms: i64) -> Self {
        Self {
            position,
            last_skipped_removal,
            is_reset: true,
            starts_at_first: false,
            processed: ProcessedRecordCounts::default(),
            failures: 0,
            consecutive_dead_letters: 0,
            last_error: None,
            updated_ms: moved_ms,
            ..self.clone()
        }
    }

    fn unchanged(&self) -> Compare {
        Compare::Value(KeyRange::One(self.storage_key()), CompareOp::Equal, self.encode())
    }

    fn exists(&self) -> Compare {
        Compare::Version(KeyRange::One(self.storage_key()), CompareOp::Greater, 0)
    }

    fn state_key(&self) -> Bytes {
        STATE.key(&self.name)
    }

    fn partition(&self, number: u32, of: NonZeroU32) -> Self {
        let filter = RecordFilter { partition: Some(HashPartition { number, of }), ..self.filter.clone() };
        Self { name: format!("{}/{number}", self.name), filter, partitions: None, ..self.clone() }
    }

    fn delete_ops(&self) -> impl Iterator<Item = Op> {
        OWNED_KINDS.into_iter().map(|kind| Op::delete(kind.range_for_name(&self.name)))
    }
}

/// Splits a name that a partition can have into the name of its group and its number.
fn split_partition_name(name: &str) -> Option<(&str, u32)> {
    let (parent, digits) = name.rsplit_once('/')?;
    let number: u32 = digits.parse().ok()?;
    (number < PARTITIONS_MAX && number.to_string() == digits).then_some((parent, number))
}

fn is_partition_of(name: &str, group: &str) -> bool {
    split_partition_name(name).is_some_and(|(parent, _)| parent == group)
}

/// Returns the items of a listing. Fails only if an undecodable key may be a partition of `group`.
pub(super) fn require_decodable_partitions<T>(
    mut listing: Listing<T>,
    group: &str,
) -> Result<Vec<T>, KvError> {
    listing
        .decode_errors
        .retain(|error| error.object_name().is_some_and(|name| is_partition_of(name, group)));
    listing.try_into_items()
}

/// Manages consumer groups: their offsets and their lag. Created by [`Client::groups`].
#[derive(Clone, Copy, Debug)]
pub struct Groups<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages consumer groups: their offsets and their lag.
    #[must_use]
    pub fn groups(&self) -> Groups<'_> {
        Groups { client: self }
    }
}

impl Groups<'_> {
    /// Returns all consumer groups, sorted by name. A partitioned group is represented by its partitions.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn list(self) -> Result<Listing<ConsumerGroupState>, KvError> {
        self.list_with_prefix("").await
    }

    /// Returns the partitions of a group, or the group itself if it is not partitioned. The result is empty if the
    /// group does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a stored group cannot be decoded.
    pub async fn partitions(self, group: &str) -> Result<Vec<ConsumerGroupState>, KvError> {
        let stored = self.client.kv().get(kinds::GROUP_OFFSET.key(group)).await?;
        let stored = stored.as_ref().map(ConsumerGroupState::decode).transpose()?;
        if stored.as_ref().is_none_or(|stored| stored.partitions.is_none()) {
            return Ok(stored.into_iter().collect());
        }
        let mut all =
            require_decodable_partitions(self.list_with_prefix(&format!("{group}/")).await?, group)?;
        all.retain(|stored| stored.parent_or_own_name() == group);
        all.sort_by_key(|stored| stored.filter.partition.map(|partition| partition.number));
        Ok(all)
    }

    /// Returns the groups whose names start with a prefix. A partitioned group is represented by its partitions.
    pub(crate) async fn list_with_prefix(self, prefix: &str) -> Result<Listing<ConsumerGroupState>, KvError> {
        let below = kinds::GROUP_OFFSET.range_for_name_prefix(prefix);
        let all = self.client.kv().all(RangeQuery::new(below)).await?;
        let mut all: Listing<_> = all.page.items.iter().map(ConsumerGroupState::decode).collect();
        all.items.retain(|group| group.partitions.is_none());
        Ok(all)
    }

    /// Returns the group's first unprocessed record within `log`, the [bounds](Client::bounds) of its topic or of the
    /// log. Returns `None` if it has processed all of them.
    ///
    /// # Errors
    ///
    /// - [`TailError::Failed`] if the log cannot be read, for example because it was trimmed in the meantime.
    /// - [`TailError::TooManySubscriptions`] if the client has reached its limit of open watches and tails.
    /// - [`TailError::Closed`] if the client is closed.
    pub async fn first_unprocessed(
        self,
        group: &ConsumerGroupState,
        log: &LogBounds,
    ) -> Result<Option<TailRecord>, TailError> {
        let from = group.position.max(log.first);
        if from >= log.end {
            return Ok(None);
        }

        let mut tail = self.client.tail_filtered(from, group.tail_filter(RemovalId::ALL)).await?;
        while let Some(record) = tail.next_before(log.end).await? {
            if !provenance_headers::is_skipped_by(
                &provenance_headers::provenance_groups(&record.headers),
                group,
            ) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Reads the record at an offset of a group. Returns `None` if the record is removed.
    pub(super) async fn read_record(
        self,
        group: &ConsumerGroupState,
        offset: Offset,
    ) -> Result<Option<TailRecord>, TailError> {
        let filter = group.tail_filter(RemovalId::ALL).without_record_conditions();
        match self.client.tail_filtered(offset, filter).await?.next_before(offset.plus(1)).await {
            Err(error) if error.is_trimmed() => Ok(None),
            read => read,
        }
    }

    /// Checks that the records of a group's dead letters from an offset on can be read again.
    async fn check_dead_letters_are_retained(
        self,
        group: &ConsumerGroupState,
        mut from: Offset,
    ) -> Result<(), ConsumerError> {
        loop {
            let letters = self.client.dead_letters().list(&group.name, from).await?;
            if letters.is_empty() {
                return Ok(());
            }
            for letter in letters {
                let offset = letter.record.offset;
                self.read_record(group, offset).await?.ok_or(ConsumerError::DeadLetterIsOnlyCopy(offset))?;
                from = offset.plus(1);
            }
        }
    }

    /// Moves a group and all of its partitions to an offset. The brokers reject the next commit of an active member,
    /// which then has to join again. The group processes all records from that offset on, including its dead letters.
    /// A group of several topics skips what they have removed so far. Returns `false` if the group does not exist.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::DeadLetterIsOnlyCopy`] if the record of one of those dead letters is removed.
    /// - [`ConsumerError::Call`] with [`Rejection::OffsetOutOfRange`] if `position` was trimmed or is beyond the end
    ///   offset. The group was not moved.
    /// - [`ConsumerError::Call`] or [`ConsumerError::Kv`] if a request is rejected or times out, or if the stored group
    ///   cannot be decoded. After a timeout, the group may have been moved.
    pub async fn seek(self, group: &str, position: Offset) -> Result<bool, ConsumerError> {
        let all = self.partitions(group).await?;
        let Some(ConsumerGroupState { filter, .. }) = all.first() else { return Ok(false) };
        // A position beyond the end would skip future records. A trimmed position would delete dead letters whose
        // records cannot be read again.
        let LogBounds { first, end, last_removal, .. } =
            self.client.bounds(filter.topic_selector().as_deref()).await?;
        if !(first..=end).contains(&position) {
            return Err(CallError::Rejected(Rejection::OffsetOutOfRange {
                requested: position,
                first,
                end,
                topic: filter.topic.clone(),
            })
            .into());
        }

        let mut seek = Transaction::new();
        for stored in &all {
            if filter.topic.is_none() && last_removal != RemovalId::NONE {
                self.check_dead_letters_are_retained(stored, position).await?;
            }
            let moved = stored.reset_to(position, last_removal, self.client.wall_clock_ms());
            seek = seek.when(stored.exists()).then(Op::put(moved.storage_key(), moved.encode()));
            seek = delete_dead_letters_from(&stored.name, position).into_iter().fold(seek, Transaction::then);
        }

        if self.client.kv().transact(seek).await?.failed_compare.is_some() {
            return Ok(false);
        }
        self.recount_lag(group).await;
        Ok(true)
    }

    /// Moves a group that has [missed](Self::count_trimmed_unprocessed) trimmed records to its first remaining record,
    /// so that it can continue. Partitions that missed nothing keep their position, so no record is processed twice.
    /// The next member also skips the records that are trimmed until it starts, and logs a warning about them.
    ///
    /// Returns the previous lag of each moved partition, with the number of records that it skips.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Superseded`] if the group's position changed in the meantime.
    /// - [`ConsumerError::Call`] or [`ConsumerError::Kv`] if a request is rejected or times out.
    /// - [`ConsumerError::Tail`] if the log cannot be read to count the missed records.
    pub async fn skip_trimmed(self, group: &str) -> Result<Vec<(GroupLag, u64)>, ConsumerError> {
        let lags = self.lags_of(group).await?;
        let missed = self.count_trimmed_unprocessed(&lags).await?;
        let moved: Vec<_> = lags.into_iter().zip(missed).filter(|(_, missed)| *missed > 0).collect();
        let mut skip = Transaction::new();
        for (lag, _) in &moved {
            let group = &lag.group;
            let placed = ConsumerGroupState {
                starts_at_first: true,
                ..group.reset_to(lag.first_remaining(), lag.last_removal, self.client.wall_clock_ms())
            };
            skip = skip.when(group.unchanged()).then(Op::put(group.storage_key(), placed.encode()));
        }

        if !moved.is_empty() && self.client.kv().transact(skip).await?.failed_compare.is_some() {
            return Err(ConsumerError::Superseded);
        }
        self.recount_lag(group).await;
        Ok(moved)
    }

    /// Recomputes the lag of a group after its position was moved. If that fails, the new position still applies, and
    /// the reported lag is only an upper bound.
    async fn recount_lag(self, group: &str) {
        if let Ok(mut lags) = self.lags_of(group).await {
            let _uncounted = self.count_lags(&mut lags, LagCountMode::TimeLimited).await;
        }
    }

    /// Deletes a group with its partitions, state and dead letters, even if they cannot be decoded. Returns `false` if
    /// the group does not exist, or if the name is that of a single partition, which cannot be deleted alone. A member
    /// that joins later creates a new group. This requires the ACL rule `manage group NAME`.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Call`] with [`Rejection::ProducerInUse`] while another group still has to process results
    /// of this group. Returns [`LockError::Call`] or [`LockError::Kv`] if any other request is rejected or times out.
    pub async fn delete(self, group: &str) -> Result<bool, LockError> {
        let stored = match self.partitions(group).await {
            Err(KvError::Decode(_)) if self.is_partition_name(group).await? => return Ok(false),
            Err(KvError::Decode(_)) => self.undecodable_group_with_partitions(group).await?,
            Ok(stored) if stored.is_empty() => self.incomplete_group(group).await?,
            stored => stored.map_err(KvError::with_manage_rule)?,
        };
        if stored.iter().any(|stored| stored.name == group && stored.parent_or_own_name() != group) {
            return Ok(false);
        }

        // Even a group that was never joined can have a fence and a producer.
        let itself = ConsumerGroupState { name: group.to_owned(), ..ConsumerGroupState::default() };
        let all: Vec<_> = stored.iter().filter(|stored| stored.name != group).chain([&itself]).collect();
        // The first pass deletes nothing, because its condition never holds. The brokers check for dependent groups
        // before that condition, so it fails with `ProducerInUse` while the group is still intact.
        for group in &all {
            let Some(request) = self.producer_deletion(group).await? else { continue };
            match self.client.call(RetireRequest { if_next: Some(Sequence(u64::MAX)), ..request }).await {
                Err(CallError::Rejected(Rejection::SequenceGap { .. })) => {}
                checked => _ = checked?,
            }
        }

        // A denied deletion must keep the fences, so each is removed only after the brokers have checked
        // `manage group`.
        let mut fences_without_producer = Vec::new();
        for group in &all {
            let fence = FenceScope::Producer(group.output_producer_name());
            let Some(request) = self.producer_deletion(group).await? else {
                fences_without_producer.push(fence);
                continue;
            };
            match self.client.call(request).await {
                Err(CallError::Rejected(Rejection::FencingTokenRequired { scope, .. })) if scope == fence => {
                    self.client.fences().remove(fence).await?;
                    self.client.call(request).await?;
                }
                deleted => _ = deleted?,
            }
        }

        let delete = all.iter().flat_map(|group| group.delete_ops());
        self.client.kv().transact(delete.fold(Transaction::new(), Transaction::then)).await?;
        for fence in fences_without_producer {
            self.client.fences().remove(fence).await?;
        }
        Ok(!stored.is_empty())
    }

    /// Returns the request that deletes a group's producer and its fence, or `None` if there is no such producer.
    async fn producer_deletion(self, group: &ConsumerGroupState) -> Result<Option<RetireRequest>, CallError> {
        let producer = self.client.producers().get(&group.output_producer_name()).await?;
        Ok(producer.map(|it| RetireRequest { producer: it.id, epoch: it.epoch, delete: true, if_next: None }))
    }

    /// Returns what is stored of a group that lacks either its own key or all of its partitions. The libraries do not
    /// write such a group, but any member can.
    async fn incomplete_group(self, group: &str) -> Result<Vec<ConsumerGroupState>, KvError> {
        if self.client.kv().get(kinds::GROUP_OFFSET.key(group)).await?.is_some() {
            return Ok(vec![ConsumerGroupState { name: group.to_owned(), ..ConsumerGroupState::default() }]);
        }
        let mut partitions = self.list_with_prefix(&format!("{group}/")).await?.items;
        partitions.retain(|stored| stored.parent_or_own_name() == group);
        Ok(partitions)
    }

    /// Returns whether a partitioned group has a partition with this name.
    async fn is_partition_name(self, name: &str) -> Result<bool, KvError> {
        let Some((parent, number)) = split_partition_name(name) else { return Ok(false) };
        let stored = self.client.kv().get(kinds::GROUP_OFFSET.key(parent)).await?;
        let partitions = stored.and_then(|item| ConsumerGroupState::decode(&item).ok()?.partitions);
        Ok(partitions.is_some_and(|count| number < count.get()))
    }

    /// Returns a group that is not completely decodable, and its partitions. An undecodable one has only its name.
    async fn undecodable_group_with_partitions(
        self,
        group: &str,
    ) -> Result<Vec<ConsumerGroupState>, KvError> {
        let below = self.list_with_prefix(&format!("{group}/")).await?;
        let undecodable = below.undecodable_names().into_iter().filter(|name| is_partition_of(name, group));
        let undecodable = undecodable.chain([group.to_owned()]);
        let undecodable =
            undecodable.map(|name| ConsumerGroupState { name, ..ConsumerGroupState::default() });
        let decoded = below.items.into_iter().filter(|stored| stored.parent_or_own_name() == group);
        Ok(decoded.chain(undecodable).collect())
    }
}
