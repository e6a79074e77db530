//! Holds the groups that this gateway coordinates, and stores each change of a group by compare-and-set.
//!
//! Two gateways may both coordinate a group for a moment, while their lists of gateways differ. Only one of them can
//! store a change or commit an offset. The other one drops its copy, and sends its clients to the other.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Poll,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, Op, RangeQuery, Transaction, protocol::Revision,
    stored::StoredValue as _,
};
use tokio::{
    sync::{self, Notify},
    time::{sleep, timeout},
};

use super::{group::Group, group_id::GroupId, handover::end_pending_transactions};
use crate::kafka::{
    connection::Liveness,
    error::{KafkaError, Result},
    gateways::{Gateways, responsible_gateway},
    stored::GROUP_MEMBERS,
    transactions::{ATTEMPTS_MAX, contention_error},
};

/// Interval at which members are expired in a group without requests.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks whether the members that it waits for are gone.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// A group, and the revision of its key. That is 0 if the group is empty.
#[derive(Debug, Default)]
pub(super) struct StoredGroup {
    pub(super) group: Group,
    pub(super) revision: Revision,
    /// The partitions that have an owner key, with the ids of the members that own them.
    owners: BTreeMap<String, String>,
}

impl StoredGroup {
    pub(super) async fn load(kv: &Kv, id: &GroupId) -> Result<Self> {
        let Some(item) = kv.get(id.members_key()).await? else { return Ok(Self::default()) };
        let group = Group::decode(&item)?;
        Ok(Self { owners: partition_owners(&group), group, revision: item.modified })
    }

    async fn store(&mut self, kv: &Kv, id: &GroupId) -> Result<()> {
        let owners = partition_owners(&self.group);
        let members = if self.group.is_empty() {
            Op::delete(KeyRange::One(id.members_key()))
        } else {
            Op::put(id.members_key(), self.group.encode())
        };
        let gained = owners.keys().filter(|partition| !self.owners.contains_key(*partition));
        let gained = gained.map(|partition| Op::put(id.partition_owner_key(partition), ""));
        let lost = self.owners.keys().filter(|partition| !owners.contains_key(*partition));
        let lost = lost.map(|partition| Op::delete(KeyRange::One(id.partition_owner_key(partition))));
        let writes = Transaction::new().when(group_unchanged_compare(id, self.revision)).then(members);
        let writes = gained.chain(lost).fold(writes, Transaction::then);

        let mut new_owners = owners.clone();
        new_owners.retain(|partition, member| self.owners.get(partition) != Some(member));
        let started_at = Instant::now();
        for _ in 0..ATTEMPTS_MAX {
            let mut writes = writes.clone();
            if !new_owners.is_empty() {
                writes = writes.when(end_pending_transactions(kv, id, &new_owners, started_at).await?);
            }
            let done = kv.transact(writes).await?;
            match done.failed_compare.map(|failed| failed.compare) {
                None => {
                    self.revision = if self.group.is_empty() { Revision(0) } else { done.revision };
                    self.owners = owners;
                    return Ok(());
                }
                Some(0) => return Err(ResponseError::NotCoordinator.into()),
                Some(_) => {}
            }
        }
        Err(contention_error())
    }
}

fn partition_owners(group: &Group) -> BTreeMap<String, String> {
    let members = group.summary().members.into_iter();
    members.flat_map(|member| member.owned_partitions.into_iter().zip(std::iter::repeat(member.id))).collect()
}

/// Returns the condition that a group's key still has this revision.
pub(super) fn group_unchanged_compare(id: &GroupId, revision: Revision) -> Compare {
    Compare::Modified(KeyRange::One(id.members_key()), CompareOp::Equal, revision)
}

/// Returns the groups that have members.
pub(super) async fn list_stored_groups(kv: &Kv) -> Result<Vec<GroupId>> {
    let keys =
        kv.all(RangeQuery::new(GroupId::keys_of_all_groups(GROUP_MEMBERS)).keys_only()).await?.page.items;
    Ok(keys.iter().filter_map(|item| GroupId::from_members_key(&item.key)).collect())
}

#[derive(Debug, Default)]
struct Slot {
    /// `None` if the group has to be loaded.
    cached_group: sync::Mutex<Option<StoredGroup>>,
    group_changed: Notify,
}

#[derive(Debug)]
pub(in crate::kafka) struct Coordinator {
    /// A handle with the gateway's own permissions.
    kv: Kv,
    gateways: Arc<Gateways>,
    group_slots: Mutex<HashMap<GroupId, Arc<Slot>>>,
}

impl Coordinator {
    pub(in crate::kafka) fn new(kv: Kv, gateways: Arc<Gateways>) -> Self {
        Self { kv, gateways, group_slots: Mutex::default() }
    }

    fn group_slots(&self) -> MutexGuard<'_, HashMap<GroupId, Arc<Slot>>> {
        self.group_slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn group_slot(&self, id: &GroupId) -> Arc<Slot> {
        Arc::clone(self.group_slots().entry(id.clone()).or_default())
    }

    /// Applies `change` to a group, and stores the group if it has changed. Also returns the group's revision.
    ///
    /// # Errors
    /// Returns `NotCoordinator` if another gateway coordinates the group, and `CoordinatorNotAvailable` if the brokers
    /// do not respond.
    pub(super) async fn update_group<T>(
        &self,
        id: &GroupId,
        change: impl FnOnce(&mut Group) -> T,
    ) -> Result<(T, Revision)> {
        let slot = self.group_slot(id);
        let mut guard = slot.cached_group.lock().await;
        // After a failure or a cancellation, the slot stays empty, so no member sees a state that is not stored.
        let cached = guard.take();
        if *responsible_gateway(id.as_str(), &self.gateways.subscribe().borrow()) != self.gateways.own_address
        {
            return Err(ResponseError::NotCoordinator.into());
        }

        let mut stored = match cached {
            Some(stored) => stored,
            None => StoredGroup::load(&self.kv, id).await.map_err(KafkaError::into_coordinator_error)?,
        };
        stored.group.expire_members(Instant::now());

        let result = change(&mut stored.group);
        if stored.group.take_dirty_flag() {
            stored.store(&self.kv, id).await.map_err(KafkaError::into_coordinator_error)?;
            slot.group_changed.notify_waiters();
        }
        Ok((result, guard.insert(stored).revision))
    }

    /// Repeats `attempt` until it is ready, or until the client's connection ends.
    pub(super) async fn poll_group_until_ready<T>(
        &self,
        id: &GroupId,
        connection: &Liveness,
        mut attempt: impl FnMut(&mut Group) -> Poll<Result<T, ResponseError>>,
    ) -> Result<T> {
        let slot = self.group_slot(id);
        while !connection.is_closed() {
            let changed = slot.group_changed.notified();
            if let (Poll::Ready(result), _) = self.update_group(id, &mut attempt).await? {
                return Ok(result?);
            }
            let _elapsed = timeout(WAIT_INTERVAL, changed).await;
        }
        Err(ResponseError::UnknownMemberId.into())
    }

    /// Drops the copy of a group if it has this revision, which the brokers have reported as outdated.
    pub(super) async fn invalidate_cached_group(&self, id: &GroupId, revision: Revision) {
        self.group_slot(id).cached_group.lock().await.take_if(|stored| stored.revision == revision);
    }

    /// Expires members, and adopts the groups of gateways that are gone. Never returns.
    pub(in crate::kafka) async fn run(&self) {
        let mut gateways = self.gateways.subscribe();
        let mut needs_adoption = true;
        loop {
            if needs_adoption && let Ok(stored) = list_stored_groups(&self.kv).await {
                stored.iter().for_each(|id| drop(self.group_slot(id)));
                needs_adoption = false;
            }
            let ids: Vec<_> = self.group_slots().keys().cloned().collect();
            join_all(ids.iter().map(|id| self.expire_members(id))).await;
            sleep(EXPIRY_INTERVAL).await;
            needs_adoption |= gateways.borrow_and_update().has_changed();
        }
    }

    /// Expires the members of a group, and frees its slot if this gateway has nothing to do for it.
    async fn expire_members(&self, id: &GroupId) {
        let is_unneeded = match self.update_group(id, |group| group.is_empty()).await {
            Ok((is_empty, _)) => is_empty,
            Err(error) => error.code == ResponseError::NotCoordinator,
        };
        let mut slots = self.group_slots();
        let is_unused = |slot: &Arc<Slot>| {
            let has_members =
                |stored: &Option<StoredGroup>| stored.as_ref().is_some_and(|it| !it.group.is_empty());
            Arc::strong_count(slot) == 1
                && slot.cached_group.try_lock().is_ok_and(|stored| !has_members(&stored))
        };
        if is_unneeded && slots.get(id).is_some_and(is_unused) {
            slots.remove(id);
        }
    }
}
