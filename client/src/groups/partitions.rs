//! Partitioned consumer groups, whose members divide the records by key hash.
//!
//! ```text
//!   \0group\0offset\0GROUP\0     the number of partitions
//!   \0group\0offset\0GROUP/0\0   a partition: a group of its own that consumes a subset of the records
//!   lock @group/GROUP            has one slot per partition. Each member holds a slot; extra members stand by
//!   lock @group/GROUP/0          held by the member that processes this partition
//! ```
//!
//! Rebalancing needs no coordinator: each member counts the members, and acquires or releases partitions until it has
//! its share. If two members briefly disagree, the partition's lock decides.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    client::REVOKE_TIMEOUT,
    core::Transaction,
    error::TailError,
    groups::{
        consumer::Consumer,
        consumer_builder::{ConsumerBuilder, GroupExistence},
        dead_letter::first_pending_retry,
        error::{ConsumerError, PARTITIONS_MAX},
        group::GroupExt as _,
        lag::LagCountMode,
        shared_reads::SharedReads,
    },
    keys::{
        backoff::CasBackoff,
        watch::{WatchEvent, Watcher},
    },
    locks::lock::{Lock, LockError},
    protocol::{
        Compare, CompareOp, ConsumerGroupState, FenceScope, KeyRange, LogBounds, Offset, Op, WatchQuery,
    },
    stored::{StoredValue as _, kinds},
};

/// How often [`PartitionedConsumer::next_unfinished`] checks whether the other partitions have reached the end offset.
const END_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ConsumerBuilder {
    /// Joins the group as one of several members that divide its partitions (at most 60) among themselves. Records with
    /// the same key are in the same partition and keep their order. If there are more members than partitions, the
    /// extra members wait as standbys, even during outages.
    ///
    /// The number of partitions of an existing group can change if no member uses the old number, all partitions have
    /// processed the log up to the same point, and the group has neither state nor dead letters.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::TooManyPartitions`] if `partitions` exceeds 60.
    /// - [`ConsumerError::PartitionCountMismatch`] if the group has a different number of partitions and cannot be
    ///   repartitioned.
    /// - [`ConsumerError::FilterMismatch`] if the group has a different filter.
    /// - [`ConsumerError::Reconfigured`] if the filter or the number of partitions changed after this member first saw
    ///   the group.
    /// - [`ConsumerError::NameTaken`] if the name of the group or of a partition belongs to another group.
    /// - [`ConsumerError::Trimmed`] if repartitioning would hide records that the group missed.
    /// - [`ConsumerError::Deleted`] if the group is deleted while this member waits.
    /// - [`ConsumerError::Lock`] if other members use a different number of partitions, or the TTL is invalid.
    /// - [`ConsumerError::InvalidName`] if the group's name is invalid.
    /// - Any other variant if a broker rejects a request or the client is closed.
    pub async fn join_partitioned(
        self,
        partitions: NonZeroU32,
    ) -> Result<PartitionedConsumer, ConsumerError> {
        self.join_partitioned_with_existence_hint(partitions, GroupExistence::Unknown).await
    }

    pub(super) async fn join_partitioned_with_existence_hint(
        self,
        partitions: NonZeroU32,
        existence: GroupExistence,
    ) -> Result<PartitionedConsumer, ConsumerError> {
        if partitions.get() > PARTITIONS_MAX {
            return Err(ConsumerError::TooManyPartitions);
        }
        self.check_topic_name()?;
        self.check_topic_is_whole().await?;

        let group = ConsumerGroupState {
            name: self.group.clone(),
            filter: self.filter.clone(),
            ..ConsumerGroupState::default()
        };

        // A read error is ignored, because acquiring the lock waits until the cluster is reachable.
        let before = self.client.kv().get(group.storage_key()).await.ok().flatten();
        if let Some(stored) = &before {
            // Record the layout before waiting, so that a change during the wait is detected.
            self.has_layout_changed(&ConsumerGroupState::decode(stored)?);
        }

        let existed = before.is_some() || matches!(existence, GroupExistence::Existing);
        let (member, members, locks) = loop {
            let member = self.group_lock_builder(&group)?.slots(partitions.get() as usize).acquire().await?;
            match self.partition_group_and_watch(&group, partitions, existed).await {
                Ok((members, locks)) => break (member, members, locks),
                Err(error) if error.is_outage() => {}
                Err(error) => return Err(error),
            }
        };

        Ok(PartitionedConsumer {
            builder: self,
            group,
            partition_count: partitions,
            membership_lock: member,
            member_watcher: members,
            partition_lock_watcher: locks,
            revoke_senders_by_partition: BTreeMap::new(),
            acquired: VecDeque::new(),
            shared_reads: SharedReads::default(),
        })
    }

    /// Partitions the group, and starts watching its members and partition locks.
    async fn partition_group_and_watch(
        &self,
        group: &ConsumerGroupState,
        of: NonZeroU32,
        existed: bool,
    ) -> Result<(Watcher, Watcher), ConsumerError> {
        let count_mode = self.ensure_partitions(group, of, existed).await?;
        self.record_joined_layout(Some(of));
        if let Some(count_mode) = count_mode {
            self.client
                .groups()
                .count_lags(&mut self.client.groups().lags_of(&group.name).await?, count_mode)
                .await?;
        }

        let watch = async |keys| self.client.kv().watch(WatchQuery::new(keys).with_snapshot()).await;
        let members = watch(kinds::LOCK_ENTRY.range_for_name(&group.lock_name())).await?;
        let partition_locks =
            watch(kinds::LOCK_ENTRY.range_for_name_prefix(&format!("{}/", group.lock_name()))).await?;
        Ok((members, partition_locks))
    }

    /// Partitions the group unless it already has the requested layout. Returns how to count the records of the new
    /// partitions, or `None` if nothing changed.
    async fn ensure_partitions(
        &self,
        group: &ConsumerGroupState,
        of: NonZeroU32,
        existed: bool,
    ) -> Result<Option<LagCountMode>, ConsumerError> {
        let client = &self.client;
        let kv = self.client.kv();
        let mut backoff = CasBackoff::new(client);
        loop {
            let stored = kv.get(group.storage_key()).await?;
            let existing = stored.as_ref().map(ConsumerGroupState::decode).transpose()?;
            let before = client.groups().partitions(&group.name).await?;
            let log = client.bounds(self.filter.topic_selector().as_deref()).await?;
            let position = match &existing {
                // The group was deleted while this member waited. Recreating it would process every record again.
                None if existed => return Err(ConsumerError::Deleted),
                None if self.from_end => Some(log.end),
                None => Some(log.first),
                Some(existing) => match self.check_group_compatible(existing, Some(of)) {
                    Ok(()) if existing.filter == group.filter => return Ok(None),
                    // Only the filter changes; each partition keeps its position.
                    Ok(()) => None,
                    Err(ConsumerError::PartitionCountMismatch(partitions)) => {
                        let common = self.find_safe_repartition_offset(&before, log).await?;
                        Some(common.ok_or(ConsumerError::PartitionCountMismatch(partitions))?)
                    }
                    Err(error) => return Err(error),
                },
            };

            let mut txn = Transaction::new().when(match &existing {
                Some(existing) => existing.unchanged(),
                None => Compare::Version(KeyRange::One(group.storage_key()), CompareOp::Equal, 0),
            });
            let new: Vec<_> = (0..of.get()).map(|number| group.partition(number, of)).collect();
            let others = client.groups().list_with_prefix(&format!("{}/", group.name)).await?;
            let others = super::group::require_decodable_partitions(others, &group.name)?;
            let is_taken = |other: &&ConsumerGroupState| {
                other.parent_or_own_name() != group.name && new.iter().any(|new| new.name == other.name)
            };
            if let Some(other) = others.iter().find(is_taken) {
                return Err(ConsumerError::NameTaken(other.name.clone()));
            }

            for before in &before {
                txn = txn.when(before.unchanged());
                if before.name != group.name && new.iter().all(|new| new.name != before.name) {
                    txn = before.delete_ops().fold(txn, Transaction::then);
                }
            }

            let is_new = existing.is_none() && !self.from_end;
            for new in new {
                let own = before.iter().find(|before| before.name == new.name);
                let (position, removal) = match (position, own) {
                    (None, Some(own)) => (own.position, own.last_skipped_removal),
                    _ => (position.unwrap_or(log.first), log.last_removal),
                };
                let new = ConsumerGroupState {
                    starts_at_first: is_new,
                    ..new.reset_to(position, removal, client.wall_clock_ms())
                };
                txn = txn.then(Op::put(new.storage_key(), new.encode()));
            }

            let whole = ConsumerGroupState { partitions: Some(of), ..group.clone() };
            txn = txn.then(Op::put(whole.storage_key(), whole.encode()));
            if kv.transact(txn).await?.failed_compare.is_none() {
                return Ok(Some(if is_new { LagCountMode::NewGroup } else { LagCountMode::TimeLimited }));
            }

            // Another member won the race, or an active member moved its partition.
            backoff.sleep_after_conflict().await?;
        }
    }

    /// Returns an offset at which new partitions can replace the existing ones (`all`) without skipping or repeating
    /// records, or `None` if the group cannot be repartitioned.
    async fn find_safe_repartition_offset(
        &self,
        all: &[ConsumerGroupState],
        log: LogBounds,
    ) -> Result<Option<Offset>, ConsumerError> {
        let end = all.iter().map(|group| group.position).max().unwrap_or_default().max(log.first);
        let log = LogBounds { end, ..log };
        for group in all {
            let lag = self.client.groups().lag(group).await?;
            // Fail if the group missed trimmed records, because new partitions would hide that loss.
            let missed = self.client.groups().count_trimmed_unprocessed(std::slice::from_ref(&lag)).await?[0];
            if missed > 0 {
                return Err(ConsumerError::from_trimmed_records(&lag, missed));
            }

            if self.client.kv().get(group.state_key()).await?.is_some()
                || lag.dead_letters > 0
                || self
                    .client
                    .groups()
                    .first_unprocessed(
                        &ConsumerGroupState { position: lag.first_unprocessed, ..group.clone() },
                        &log,
                    )
                    .await?
                    .is_some()
            {
                return Ok(None);
            }
        }
        Ok(Some(end))
    }
}

/// A member of a partitioned group, created by [`ConsumerBuilder::join_partitioned`]. Yields a [`Consumer`] for each
/// assigned partition, and revokes partitions when other members join (a rebalance).
///
/// The caller has to join again after an outage. [`ConsumerBuilder::run_partitioned`] does that for a service.
///
/// Dropping this value revokes all of its partitions, as a rebalance would.
#[derive(Debug)]
pub struct PartitionedConsumer {
    builder: ConsumerBuilder,
    group: ConsumerGroupState,
    partition_count: NonZeroU32,
    /// This client's slot in the group's lock. Holding a slot makes the client a member of the group.
    membership_lock: Lock,
    /// Watches for members that join or leave the group.
    member_watcher: Watcher,
    /// Reports partition locks that are acquired or released.
    partition_lock_watcher: Watcher,
    /// The partitions that this member holds, each with a channel that signals its revocation.
    revoke_senders_by_partition: BTreeMap<u32, watch::Sender<bool>>,
    /// The results of the acquisitions that the caller has not received yet.
    acquired: VecDeque<Result<Consumer, ConsumerError>>,
    shared_reads: SharedReads,
}

impl PartitionedConsumer {
    /// Returns the name of the group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.group.name
    }

    /// Waits until another partition is assigned to this member, and returns its consumer. Call this again immediately,
    /// even while other partitions are being processed: rebalancing happens only during this call. Cancel safe.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Lock`] with [`LockError::Lost`] if this member's lease has expired.
    /// - [`ConsumerError::Deleted`] if the group was deleted or repartitioned.
    /// - [`ConsumerError::Trimmed`] if records were trimmed before the partition processed them.
    /// - [`ConsumerError::FilterMismatch`] if the partition's filter changes while this member takes it over.
    /// - Any other variant if a request is rejected or times out, or if the client is closed.
    pub async fn next(&mut self) -> Result<Consumer, ConsumerError> {
        loop {
            if let Some(consumer) = self.next_unfinished(Offset(u64::MAX), &BTreeSet::new()).await? {
                return Ok(consumer);
            }
        }
    }

    /// Like [`PartitionedConsumer::next`], but skips the partitions whose names are in `finished`, and those that have
    /// reached the offset `end` and have no dead letter queued for retry. Returns `None` if no partition is left.
    pub(super) async fn next_unfinished(
        &mut self,
        end: Offset,
        finished: &BTreeSet<String>,
    ) -> Result<Option<Consumer>, ConsumerError> {
        loop {
            if let Some(acquired) = self.acquired.pop_front() {
                return acquired.map(Some);
            }

            let client = &self.builder.client;
            let members = client.locks().holders(&self.group.lock_name()).await?;
            let rank = members.iter().position(|member| member.lease == self.membership_lock.lease().id());
            let rank = rank.ok_or(LockError::Lost)?;
            let (share, first) =
                partition_share_and_start(self.partition_count.get() as usize, members.len(), rank);
            self.shared_reads.set_share(share, members.len());
            self.revoke_senders_by_partition.retain(|_, revoked| !revoked.is_closed());
            for (count, revoked) in self.revoke_senders_by_partition.values().enumerate() {
                revoked.send_replace(count >= share);
            }

            let all = client.groups().partitions(&self.group.name).await?;
            if all.is_empty() {
                return Err(ConsumerError::Deleted);
            }

            let mut unfinished = Vec::new();
            for partition in all.iter().filter(|partition| !finished.contains(&partition.name)) {
                if partition.position < end
                    || first_pending_retry(self.membership_lock.kv(), &partition.name, Offset(0))
                        .await?
                        .is_some()
                {
                    unfinished.push(partition);
                }
            }

            if unfinished.is_empty() {
                return Ok(None);
            }

            if self.revoke_senders_by_partition.len() < share {
                // Members start at different partitions, so they rarely compete for the same lock.
                let taken =
                    client.locks().holders_with_prefix(&format!("{}/", self.group.lock_name())).await?;
                let first = first.min(unfinished.len());
                unfinished.rotate_left(first);
                unfinished
                    .retain(|partition| taken.items.iter().all(|(name, _)| *name != partition.lock_name()));
                self.acquire_some(&unfinished, share).await;
                if !self.acquired.is_empty() {
                    self.shared_reads.expect_partition(self.revoke_senders_by_partition.len() < share);
                    continue;
                }
            }
            self.shared_reads.expect_partition(false);

            let poll_timer = async {
                match end {
                    Offset(u64::MAX) => pending().await,
                    _ => sleep(END_POLL_INTERVAL).await,
                }
            };

            let lost = self.membership_lock.lost();
            tokio::select! {
                changed = self.wait_for_lock_change() => changed?,
                () = lost => return Err(LockError::Lost.into()),
                () = poll_timer => {}
            }
        }
    }

    /// Leaves the group, so that the other members rebalance. If the cluster is unreachable, the lease expires.
    pub(super) async fn leave_with_timeout(self) {
        let _best_effort = timeout(REVOKE_TIMEOUT, self.membership_lock.release()).await;
    }

    /// Waits until a membership or partition lock changes. Returns immediately after the initial snapshot.
    async fn wait_for_lock_change(&mut self) -> Result<(), TailError> {
        loop {
            let next = tokio::select! {
                next = self.member_watcher.recv() => next?,
                next = self.partition_lock_watcher.recv() => next?,
            };
            if matches!(next, WatchEvent::Progress(_)) {
                return Ok(());
            }
        }
    }

    /// Tries to acquire the `free` partitions in order, until there is a result in `acquired`.
    ///
    /// An acquisition takes about ten round trips, so several run at once. They at most double the member's partitions,
    /// because members that start together would otherwise take all of them and hand most over again.
    async fn acquire_some(&mut self, free: &[&ConsumerGroupState], share: usize) {
        let held = self.revoke_senders_by_partition.len();
        for partitions in free.chunks(held.clamp(1, share - held)) {
            let mut attempts = Vec::new();
            for partition in partitions {
                attempts.push(self.builder.try_acquire_partition(partition, &self.shared_reads));
            }

            for attempt in join_all(attempts).await.into_iter().filter_map(Result::transpose) {
                self.acquired.push_back(attempt.map(|(consumer, revoke)| {
                    let partition = consumer.group().filter.partition;
                    self.revoke_senders_by_partition
                        .extend(partition.map(|partition| (partition.number, revoke)));
                    consumer
                }));
            }
            if !self.acquired.is_empty() {
                return;
            }
        }
    }
}

impl ConsumerBuilder {
    /// Makes this client the active member of a partition, and also returns the channel that revokes it. Returns `None`
    /// if another member holds it.
    async fn try_acquire_partition(
        &self,
        partition: &ConsumerGroupState,
        shared_reads: &SharedReads,
    ) -> Result<Option<(Consumer, watch::Sender<bool>)>, ConsumerError> {
        let group = partition.name.clone();
        let filter = partition.filter.clone();
        let builder = ConsumerBuilder {
            group,
            filter,
            may_change_filter: false,
            last_seen_group_layout: Arc::default(),
            shared_reads: Some(shared_reads.clone()),
            ..self.clone()
        };

        let lock = builder
            .group_lock_builder(partition)?
            .fence(FenceScope::Producer(partition.output_producer_name()))
            .wait(Duration::ZERO);
        let lock = match lock.acquire().await {
            Err(LockError::Held { .. } | LockError::TimedOut) => return Ok(None),
            lock => lock?,
        };
        let (revoke, revoked) = watch::channel(false);
        let consumer = tokio::select! {
            biased;
            // The next holder may have fenced this member, which does not mean that the group has changed.
            () = lock.lost() => return Err(LockError::Lost.into()),
            joined = builder.become_active_member(lock, Some(revoked), GroupExistence::Existing) => joined?,
        };
        Ok(Some((consumer, revoke)))
    }
}

/// Returns how many partitions the member at index `rank` should hold, and how many the members before it should hold
/// in total.
fn partition_share_and_start(partitions: usize, members: usize, rank: usize) -> (usize, usize) {
    let each = partitions / members;
    let remainder = partitions % members;
    (each + usize::from(rank < remainder), rank * each + rank.min(remainder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_share_all_partitions_evenly() {
        for (partitions, members) in [(1, 1), (4, 1), (4, 3), (8, 3), (5, 5), (64, 7)] {
            let mut next = 0;
            for rank in 0..members {
                let (count, first) = partition_share_and_start(partitions, members, rank);
                assert_eq!(first, next);
                assert!((partitions / members..=partitions.div_ceil(members)).contains(&count));
                next += count;
            }
            assert_eq!(next, partitions);
        }
    }
}
