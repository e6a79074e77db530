//! Holds the groups that this gateway coordinates, and stores each change of a group by compare-and-set.
//!
//! Two gateways may both coordinate a group for a moment, while their lists of gateways differ. Only one of them can
//! store a change or commit an offset. The other one drops its copy, and sends its clients to the other.
//!
//! A gateway also stores each group that it adopts. That fences the previous coordinator, which has missed the
//! heartbeats since then, and would remove live members after a pause. Its copy must not reject a
//! member that has joined elsewhere either, so such a request first checks the copy's revision.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Poll,
    time::Duration,
};

use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use sequor_client::{
    Compare, CompareOp, KeyRange, Kv, Op, RangeQuery, Transaction,
    protocol::{Revision, encoding::encoded_size},
    stored::StoredValue as _,
};
use sequor_injected_bugs::inject_bug;
use tokio::{
    sync::{self, Notify},
    time::{Instant, sleep, timeout},
};

use super::{
    expiry::fetch_emptied_op, group::Group, group_id::GroupId, handover::end_pending_transactions,
    member::Contact, roster::Roster,
};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    gateways::{Gateways, responsible_gateway},
    stored::GROUP_MEMBERS,
    transactions::{ATTEMPTS_MAX, contention_error},
    user::User,
};
use crate::server::shared_limit::{SharePermit, SharedLimit};

/// Maximum total size of the groups that a gateway coordinates, in bytes before compression.
const GROUPS_BYTES_MAX: usize = 128 << 20;
/// The bytes that each group counts in addition to its state. They bound the number of groups.
const GROUP_OVERHEAD_BYTES: usize = 4 << 10;
/// Interval at which members are expired in a group without requests.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a waiting request checks whether the members that it waits for are gone.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);

/// A group, and the revision of its key. That is 0 if the group is empty.
#[derive(Debug, Default)]
pub(super) struct StoredGroup {
    pub(super) group: Group,
    pub(super) revision: Revision,
    /// The partitions that have an owner key, with the ids of the members that own them. Each new owner rewrites it.
    owners: BTreeMap<String, String>,
    roster: Roster,
}

impl StoredGroup {
    pub(super) async fn load(kv: &Kv, id: &GroupId) -> Result<Self> {
        let Some(item) = kv.get(id.members_key()).await? else { return Ok(Self::default()) };
        let group = Group::decode(&item)?;
        Ok(Self {
            owners: partition_owners(&group),
            roster: Roster::of(&group),
            group,
            revision: item.modified,
        })
    }

    /// Restores the contacts of an earlier copy with this revision, unless another gateway has changed the group since.
    fn with_contacts(mut self, revision: Revision, mut contacts: HashMap<String, Contact>) -> Self {
        if self.revision == revision {
            for (id, contact) in self.group.contacts_mut() {
                if let Some(earlier) = contacts.remove(id) {
                    *contact = earlier;
                }
            }
        }
        self
    }

    /// Writes the group with `writer`. `kv` has the gateway's own permissions.
    async fn store(&mut self, kv: &Kv, writer: &Kv, id: &GroupId) -> Result<()> {
        let owners = partition_owners(&self.group);
        let emptied = if self.group.is_empty() { fetch_emptied_op(kv, id).await? } else { None };
        let members = if self.group.is_empty() {
            Op::delete(KeyRange::One(id.members_key()))
        } else {
            Op::put(id.members_key(), self.group.encode())
        };
        let mut new_owners = owners.clone();
        new_owners.retain(|partition, member| self.owners.get(partition) != Some(member));
        let gained = new_owners.keys().map(|partition| Op::put(id.partition_owner_key(partition), ""));
        let lost = self.owners.keys().filter(|partition| !owners.contains_key(*partition));
        let lost = lost.map(|partition| Op::delete(KeyRange::One(id.partition_owner_key(partition))));
        let writes = Transaction::new().when(group_unchanged_compare(id, self.revision)).then(members);
        let writes = gained.chain(lost).chain(emptied).fold(writes, Transaction::then);

        let started_at = Instant::now();
        for _ in 0..ATTEMPTS_MAX {
            let mut writes = writes.clone();
            if !new_owners.is_empty() {
                writes = writes.when(end_pending_transactions(kv, id, &new_owners, started_at).await?);
            }
            let done = writer.transact(writes).await?;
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

fn accounted_bytes(group: &Group) -> usize {
    GROUP_OVERHEAD_BYTES + encoded_size(group)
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
    Ok(keys.iter().filter_map(|item| GroupId::from_key(GROUP_MEMBERS, &item.key)).collect())
}

#[derive(Debug, Default)]
struct Slot {
    /// `None` if the group has to be loaded.
    cached_group: sync::Mutex<Option<StoredGroup>>,
    group_changed: Notify,
    /// The group's part of [`GROUPS_BYTES_MAX`]. It belongs to the first user with a change or a heartbeat here.
    memory: Mutex<Option<SharePermit>>,
}

#[derive(Debug)]
pub(in crate::kafka) struct Coordinator {
    /// A handle with the gateway's own permissions.
    kv: Kv,
    gateways: Arc<Gateways>,
    group_slots: Mutex<BTreeMap<GroupId, Arc<Slot>>>,
    memory_limit: Arc<SharedLimit>,
}

impl Coordinator {
    pub(in crate::kafka) fn new(kv: Kv, gateways: Arc<Gateways>) -> Self {
        let memory_limit = SharedLimit::new("bytes of Kafka groups", GROUPS_BYTES_MAX);
        Self { kv, gateways, group_slots: Mutex::default(), memory_limit }
    }

    fn group_slots(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<Slot>>> {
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
        self.update_group_as(None, id, change).await
    }

    /// Like [`Coordinator::update_group`]. A change that can enlarge the group needs a `user`, whose share and quotas
    /// then apply.
    ///
    /// # Errors
    /// Also returns `PolicyViolation` if the change exceeds them.
    pub(super) async fn update_group_as<T>(
        &self,
        user: Option<&User>,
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

        let is_loaded = cached.is_none();
        inject_bug!(AdoptionNotStored, let is_loaded = false);
        let mut stored = match cached {
            Some(stored) => stored,
            None => self.load_group(&slot, id).await?,
        };
        // Members can still leave or send heartbeats if the cluster has no room for this write.
        if is_loaded
            && !stored.group.is_empty()
            && let Err(error) = stored.store(&self.kv, &self.kv, id).await
            && !matches!(error.code, ResponseError::PolicyViolation | ResponseError::KafkaStorageError)
        {
            return Err(error.into_coordinator_error());
        }
        // A rejected change may have removed members, so their contacts are copied first.
        let contacts = if user.is_some() { stored.group.contacts_mut() } else { Vec::new() };
        let contacts = contacts.into_iter().map(|(id, contact)| (id.clone(), contact.clone())).collect();
        let expired = stored.group.expire_members(Instant::now());

        let result = change(&mut stored.group);
        if stored.group.take_dirty_flag() {
            let writer = user.map_or(&self.kv, |user| &user.kv);
            let store = async {
                self.account_memory(&slot, user, &stored.group)?;
                stored.store(&self.kv, writer, id).await.map_err(KafkaError::into_coordinator_error)
            };
            if let Err(error) = store.await {
                // New contacts would keep a dead member in the group for as long as the rejected client retries.
                if matches!(
                    error.code,
                    ResponseError::PolicyViolation | ResponseError::GroupAuthorizationFailed
                ) {
                    *guard = self
                        .load_group(&slot, id)
                        .await
                        .ok()
                        .map(|it| it.with_contacts(stored.revision, contacts));
                }
                return Err(error);
            }
            stored.roster.report_changes(id, &stored.group, &expired);
            slot.group_changed.notify_waiters();
        }
        Ok((result, guard.insert(stored).revision))
    }

    /// Reads a group, and frees the memory that was counted for a change that has failed.
    async fn load_group(&self, slot: &Slot, id: &GroupId) -> Result<StoredGroup> {
        let stored = StoredGroup::load(&self.kv, id).await.map_err(KafkaError::into_coordinator_error)?;
        self.account_memory(slot, None, &stored.group)?;
        Ok(stored)
    }

    /// Counts a group that was loaded after a restart or a handover against the share of a member's user. If the share
    /// is too small, the group stays uncounted and keeps working.
    pub(super) fn account_loaded_group(&self, user: &User, id: &GroupId, group: &Group) {
        let slot = self.group_slot(id);
        let mut memory = slot.memory.lock().unwrap_or_else(PoisonError::into_inner);
        if memory.is_none() && !group.is_empty() {
            *memory = self.memory_limit.acquire(user.name.clone(), accounted_bytes(group)).ok();
        }
    }

    /// Counts the new size of a group against the share of its user.
    fn account_memory(&self, slot: &Slot, user: Option<&User>, group: &Group) -> Result<()> {
        let bytes = accounted_bytes(group);
        let mut memory = slot.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let accounted = match (memory.as_mut(), user) {
            _ if group.is_empty() => {
                *memory = None;
                Ok(())
            }
            (Some(permit), Some(_)) => permit.resize(bytes),
            // A member must be able to leave or expire, even if the assignments of the others grow.
            (Some(permit), None) => permit.resize(bytes).or(Ok(())),
            (None, Some(user)) => {
                self.memory_limit.acquire(user.name.clone(), bytes).map(|it| *memory = Some(it))
            }
            (None, None) => Ok(()),
        };
        accounted.map_err(|error| {
            KafkaError::new_logged(
                ResponseError::PolicyViolation,
                format!("{error}: stop some of its consumers"),
            )
        })
    }

    /// Repeats `attempt` until it is ready, or until the client's connection ends.
    pub(super) async fn poll_group_until_ready<T>(
        &self,
        id: &GroupId,
        connection: &Connection,
        mut attempt: impl FnMut(&mut Group) -> Poll<Result<T, ResponseError>>,
    ) -> Result<T> {
        let slot = self.group_slot(id);
        while !connection.liveness.is_closed() {
            let changed = slot.group_changed.notified();
            if let (Poll::Ready(result), _) =
                self.update_group_as(Some(&connection.user), id, &mut attempt).await?
            {
                return Ok(result?);
            }
            let _elapsed = timeout(WAIT_INTERVAL, changed).await;
        }
        Err(ResponseError::UnknownMemberId.into())
    }

    /// Drops the copy of a group if it lacks a member or its generation, and another gateway has changed the group.
    pub(super) async fn invalidate_if_behind(
        &self,
        id: &GroupId,
        member_id: &str,
        generation: i32,
    ) -> Result<()> {
        let is_behind = |stored: &&StoredGroup| {
            generation > stored.group.generation()
                || stored.group.sessions().iter().all(|(id, _)| *id != member_id)
        };
        let slot = self.group_slot(id);
        let suspect = slot.cached_group.lock().await.as_ref().filter(is_behind).map(|stored| stored.revision);
        match suspect {
            Some(revision) if !member_id.is_empty() => self.invalidate_if_changed(id, revision).await,
            _ => Ok(()),
        }
    }

    /// Drops the copy of a group if it has this revision, and the stored group has another one. A reloaded group
    /// forgets the connections of its members, so an unchanged copy stays.
    pub(super) async fn invalidate_if_changed(&self, id: &GroupId, revision: Revision) -> Result<()> {
        let stored = self.kv.range(RangeQuery::new(KeyRange::One(id.members_key())).keys_only()).await?;
        if stored.page.items.first().map(|it| it.modified).unwrap_or_default() != revision {
            self.invalidate_cached_group(id, revision).await;
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::{AclRule, Client};

    use super::*;
    use crate::kafka::{
        groups::member::test_members::{join_request, session},
        user::Users,
    };

    #[tokio::test]
    async fn a_previous_coordinator_finds_a_member_that_has_joined_at_another_one() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let gateways = Arc::new(Gateways::register(&client, "localhost:1".parse().unwrap()).await);
        let [previous, current] = [(); 2].map(|()| Coordinator::new(client.kv(), Arc::clone(&gateways)));
        let id = &GroupId::new("billing").unwrap();
        let has_members = async || previous.update_group(id, |group| !group.is_empty()).await.unwrap().0;
        assert!(!has_members().await);
        let request = join_request("new", session(Some("pod"), None));
        current.update_group(id, |group| group.join(&request).is_ready()).await.unwrap();
        assert!(!has_members().await, "the copy is outdated");

        previous.invalidate_if_behind(id, "new", 1).await.unwrap();
        assert!(has_members().await);
    }

    #[tokio::test]
    async fn a_rejected_join_changes_neither_contacts_nor_memory_and_a_new_coordinator_counts_the_group() {
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let rules = ["group kafka/billing", "limit keys:2kB"].map(|rule| rule.parse::<AclRule>().unwrap());
        client.acls().grant("shop", &rules).await.unwrap();
        let shop = &Users::new(client.clone(), 1, crate::server::request_body::BodyMemory::for_gateway())
            .get("shop".into())
            .await
            .unwrap();
        let gateways = Arc::new(Gateways::register(&client, "localhost:1".parse().unwrap()).await);
        let first = Coordinator::new(client.kv(), Arc::clone(&gateways));
        let id = &GroupId::new("billing").unwrap();
        let has_free = |it: &Coordinator, bytes| it.memory_limit.acquire(None, bytes).is_ok();

        let dead = join_request("dead", session(Some("pod"), None));
        let join = |group: &mut Group| group.join(&dead).map(|_| accounted_bytes(group));
        let (Poll::Ready(bytes), _) = first.update_group_as(Some(shop), id, join).await.unwrap() else {
            panic!("the first member does not wait")
        };
        let free_bytes = GROUPS_BYTES_MAX - bytes;

        // The quota rejects the first attempt, and the share the second.
        for others_bytes in [0, free_bytes] {
            let others = first.memory_limit.acquire(None, others_bytes).unwrap();
            let mut replacement = join_request("replacement", session(Some("pod"), None));
            replacement.protocols.push(("large".into(), vec![0; 1 << 20].into()));
            let rejected = first.update_group_as(Some(shop), id, |group| group.join(&replacement)).await;
            assert_eq!(rejected.unwrap_err().code, ResponseError::PolicyViolation);
            drop(others);
            assert!(has_free(&first, free_bytes) && !has_free(&first, free_bytes + 1));
            let (members, _) = first.update_group(id, |group| group.summary().members).await.unwrap();
            assert_eq!(members[0].session.last_contact.at, dead.session.last_contact.at);
        }

        let second = Coordinator::new(client.kv(), gateways);
        second.update_group(id, |group| second.account_loaded_group(shop, id, group)).await.unwrap();
        assert!(has_free(&second, free_bytes) && !has_free(&second, free_bytes + 1));
    }
}
