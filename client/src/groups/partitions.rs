//! The members of a divided consumer group share its work.
//!
//! ```text
//!   \0position\0GROUP\0       the number of partitions
//!   \0position\0GROUP/0\0     a partition: a group of its own, with a part of the records
//!   lock consumer/GROUP       has a slot for each partition. A member has one of them, and further ones stand by
//!   lock consumer/GROUP/0     held by the member that processes this partition
//! ```
//!
//! Each member looks how many there are, and takes or gives up partitions until it has its share. It needs nobody who
//! assigns them. If two disagree for a moment, the lock of the partition decides.

use std::{collections::BTreeMap, future::pending, num::NonZeroU32, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::groups::group::GroupExt as _;
use crate::{
    core::Transaction,
    error::TailError,
    groups::{
        consumer::{Age, Consumer, Joining},
        error::{ConsumerError, PARTITIONS_MAX},
        lag::Counting,
        set_aside::first_retried,
    },
    keys::{
        contention::Contention,
        watch::{Watched, Watcher},
    },
    locks::lock::{Lock, LockError},
    protocol::{Compare, End, Group, Keys, Offset, Relation, Scope, Step, Watch},
    recipe::reserved,
};

/// How often a member that goes to an end looks whether the others have reached it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// For so long after a member has begun a group, its partitions begin at the first record that is left.
const NEW_FOR: Duration = Duration::from_secs(60);

impl Joining {
    /// Shares the work with other members. The group has this number of partitions, at most 60. Each member gets its
    /// part of them. Records with the same key are in one partition, and stay in their order. If there are more members
    /// than partitions, the last ones wait, also through an outage.
    ///
    /// An existing group can get another number of partitions, if no member uses the old one, all partitions have
    /// processed the same records, and the group has neither a state nor records that are set aside.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`]; [`ConsumerError::Divided`] if the group has another number of partitions and has to keep it.
    /// [`ConsumerError::Changed`] if it has got that number while this member was away.
    pub async fn share(self, partitions: NonZeroU32) -> Result<Partitions, ConsumerError> {
        if partitions.get() > PARTITIONS_MAX {
            return Err(ConsumerError::TooMany);
        }
        let group = Group { name: self.group.clone(), filter: self.filter.clone(), ..Group::default() };
        // If nobody answers, the lock waits.
        let before = self.client.kv().get(group.key()).await.ok().flatten();
        if let Some(there) = &before {
            // Before the wait, so that a change during it is noticed.
            self.is_changed(&Group::of(there)?);
        }
        let was_there = before.is_some();
        let (member, begun, members, locks) = loop {
            let member = self.lock(&group).slots(partitions.get() as usize).acquire().await?;
            match self.begin(&group, partitions, was_there).await {
                Ok((begun, members, locks)) => break (member, begun, members, locks),
                Err(error) if error.is_outage() => {}
                Err(error) => return Err(error),
            }
        };
        Ok(Partitions {
            joining: self,
            group,
            of: partitions,
            begun,
            member,
            members,
            locks,
            held: BTreeMap::new(),
        })
    }

    /// Divides the group, and watches its members and the locks of its partitions. Also returns when this member has
    /// begun the group, if it has.
    async fn begin(
        &self,
        group: &Group,
        of: NonZeroU32,
        was_there: bool,
    ) -> Result<(Option<Instant>, Watcher, Watcher), ConsumerError> {
        let counting = self.divide(group, of, was_there).await?;
        self.has_joined(Some(of));
        if let Some(counting) = counting {
            self.client.count_lags(&mut self.client.lags_of(&group.name).await?, counting).await?;
        }
        let begun = (counting == Some(Counting::New)).then(Instant::now);
        let watch =
            async |prefix| self.client.kv().watch(Watch::new(Keys::prefix(prefix)).with_snapshot()).await;
        let members = watch(reserved("lock", &group.own())).await?;
        Ok((begun, members, watch([b"\0lock\0", group.own().as_bytes(), b"/"].concat().into()).await?))
    }

    /// Divides the group into partitions, unless it is divided like that already. Returns how the records of the
    /// new partitions are to be counted, if there are any.
    async fn divide(
        &self,
        group: &Group,
        of: NonZeroU32,
        was_there: bool,
    ) -> Result<Option<Counting>, ConsumerError> {
        let (client, kv) = (&self.client, self.client.kv());
        let mut contention = Contention::new(client);
        loop {
            let there = kv.get(group.key()).await?;
            let known = there.as_ref().map(Group::of).transpose()?;
            let (before, log) = (client.partitions(&group.name).await?, client.end().await?);
            let position = match &known {
                // Somebody has deleted it while this member waited. A new group would process everything again.
                None if was_there => return Err(ConsumerError::Superseded),
                None if self.from_end => Some(log.end),
                None => Some(log.first),
                Some(known) => match self.fits(known, Some(of)) {
                    Ok(()) if known.filter == group.filter => return Ok(None),
                    // Only the filter changes, and each partition goes on where it is.
                    Ok(()) => None,
                    Err(ConsumerError::Divided(partitions)) => {
                        let common = self.common_position(&before, log).await?;
                        Some(common.ok_or(ConsumerError::Divided(partitions))?)
                    }
                    Err(error) => return Err(error),
                },
            };
            let mut divide = Transaction::new().when(match &known {
                Some(known) => known.unmoved(),
                None => Compare::Version(Keys::One(group.key()), Relation::Equal, 0),
            });
            let new: Vec<_> = (0..of.get()).map(|number| group.partition(number, of)).collect();
            let others = client.groups_below(&format!("{}/", group.name)).await?;
            let is_taken =
                |other: &&Group| other.family() != group.name && new.iter().any(|new| new.name == other.name);
            if let Some(other) = others.iter().find(is_taken) {
                return Err(ConsumerError::Taken(other.name.clone()));
            }
            for before in &before {
                divide = divide.when(before.unmoved());
                if before.name != group.name && new.iter().all(|new| new.name != before.name) {
                    divide = before.deleting().fold(divide, Transaction::then);
                }
            }
            for new in new {
                let own = before.iter().find(|before| before.name == new.name).map(|before| before.position);
                let (position, moved_ms) = (position.or(own).unwrap_or(log.first), client.wall_clock_ms());
                divide = divide.then(Step::put(new.key(), new.placed(position, moved_ms).value()));
            }
            let whole = Group { partitions: Some(of), ..group.clone() };
            divide = divide.then(Step::put(whole.key(), whole.value()));
            if kv.transact(divide).await?.unmet.is_none() {
                let is_new = known.is_none() && !self.from_end;
                return Ok(Some(if is_new { Counting::New } else { Counting::Briefly }));
            }
            // Another member was first, or one that is at work has moved its partition.
            contention.pause().await?;
        }
    }

    /// The offset from which on all partitions, or the group itself, can go on as others. None if there is none.
    async fn common_position(&self, all: &[Group], log: End) -> Result<Option<Offset>, ConsumerError> {
        let end = all.iter().map(|group| group.position).max().unwrap_or_default().max(log.first);
        let log = End { end, ..log };
        for group in all {
            let lag = self.client.lag(group).await?;
            // New partitions would not know that these are missing.
            let missed = self.client.missed(std::slice::from_ref(&lag)).await?[0];
            if missed > 0 {
                return Err(ConsumerError::trimmed(&lag, missed));
            }
            if self.client.kv().get(group.state_key()).await?.is_some()
                || lag.set_aside > 0
                || self
                    .client
                    .first_open(&Group { position: lag.open, ..group.clone() }, &log)
                    .await?
                    .is_some()
            {
                return Ok(None);
            }
        }
        Ok(Some(end))
    }
}

/// A member of a divided group, from [`Joining::share`]. It gets partitions, and has to give some up when others come.
///
/// ```no_run
/// use std::num::NonZeroU32;
/// use sequor_client::{Consumer, ConsumerError, Record};
///
/// async fn bill(mut orders: Consumer) -> Result<(), ConsumerError> {
///     loop {
///         let batch = orders.next_batch(500).await?;
///         orders.commit(batch.iter().map(|order| Record::new(format!("invoice for {:?}", order.text())))).await?;
///     }
/// }
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let four = NonZeroU32::new(4).unwrap();
/// let mut partitions = client.consumer("billing").producer("orders").share(four).await?;
/// loop {
///     // Each partition is processed by a task of its own, until another member is to have it.
///     tokio::spawn(bill(partitions.next().await?));
/// }
/// # }
/// ```
///
/// Dropping it takes the partitions away from their consumers, as if other members were to have them.
#[derive(Debug)]
pub struct Partitions {
    joining: Joining,
    group: Group,
    of: NonZeroU32,
    /// When this member has begun the group at the first record of the log, if it has.
    begun: Option<Instant>,
    /// The slot that makes this client a member.
    member: Lock,
    /// Tells when members come or go.
    members: Watcher,
    /// Tells when partitions are taken or released.
    locks: Watcher,
    /// The partitions that this member has, each with whether it has to give them up.
    held: BTreeMap<u32, watch::Sender<bool>>,
}

impl Partitions {
    /// Name of the group.
    #[must_use]
    pub fn group(&self) -> &str {
        &self.group.name
    }

    /// Waits until this member has to process one more partition. Call it again at once, also while others are being
    /// processed: only this call gives partitions to new members. Cancel safe.
    ///
    /// # Errors
    ///
    /// [`LockError::Lost`] if the cluster has not heard this member in time; [`ConsumerError::Superseded`] if the group
    /// was deleted.
    pub async fn next(&mut self) -> Result<Consumer, ConsumerError> {
        loop {
            if let Some(consumer) = self.next_before(Offset(u64::MAX)).await? {
                return Ok(consumer);
            }
        }
    }

    /// As [`Partitions::next`], but leaves out the partitions that have reached the offset `end`. One of them counts if
    /// it has to process a record again that was set aside. Returns none if no partition is left.
    ///
    /// # Errors
    ///
    /// As of [`Partitions::next`].
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<Consumer>, ConsumerError> {
        loop {
            let client = &self.joining.client;
            let members = client.holders(&self.group.own()).await?;
            let place = members.iter().position(|member| member.lease == self.member.lease().id());
            let place = place.ok_or(LockError::Lost)?;
            let (share, first) = share(self.of.get() as usize, members.len(), place);
            self.held.retain(|_, revoked| !revoked.is_closed());
            for (count, revoked) in self.held.values().enumerate() {
                revoked.send_replace(count >= share);
            }
            let all = client.partitions(&self.group.name).await?;
            if all.is_empty() {
                return Err(ConsumerError::Superseded);
            }
            let mut open = Vec::new();
            for partition in &all {
                if partition.position < end
                    || first_retried(self.member.kv(), &partition.name, Offset(0)).await?.is_some()
                {
                    open.push(partition);
                }
            }
            if open.is_empty() {
                return Ok(None);
            }
            if self.held.len() < share {
                // Members begin at different places, so that they seldom want the same one.
                let taken = client.held_locks(&format!("{}/", self.group.own())).await?;
                let is_free = |partition: &&&Group| taken.iter().all(|(name, _)| *name != partition.own());
                let (before, after) = open.split_at(first.min(open.len()));
                for partition in after.iter().chain(before).filter(is_free) {
                    if let Some(consumer) = self.take(partition).await? {
                        return Ok(Some(consumer));
                    }
                }
            }
            let look = async {
                match end {
                    Offset(u64::MAX) => pending().await,
                    _ => sleep(LOOK_EVERY).await,
                }
            };
            let lost = self.member.lost();
            tokio::select! {
                changed = self.changed() => changed?,
                () = lost => return Err(LockError::Lost.into()),
                () = look => {}
            }
        }
    }

    /// Waits until a lock has changed. At the beginning, that is at once.
    async fn changed(&mut self) -> Result<(), TailError> {
        loop {
            let next = tokio::select! {
                next = self.members.next() => next?,
                next = self.locks.next() => next?,
            };
            if matches!(next, Watched::Until(_)) {
                return Ok(());
            }
        }
    }

    /// Makes this client the active member of a partition. None if somebody else is.
    async fn take(&mut self, partition: &Group) -> Result<Option<Consumer>, ConsumerError> {
        let (group, filter) = (partition.name.clone(), partition.filter.clone());
        let joining =
            Joining { group, filter, may_change: false, seen: Arc::default(), ..self.joining.clone() };
        let lock = joining.lock(partition).guard(Scope::Producer(partition.own())).wait(Duration::ZERO);
        let lock = match lock.acquire().await {
            Err(LockError::Held { .. } | LockError::TooLate) => return Ok(None),
            lock => lock?,
        };
        let (revoke, revoked) = watch::channel(false);
        let age = if self.begun.is_some_and(|begun| begun.elapsed() < NEW_FOR) { Age::New } else { Age::Old };
        let consumer = joining.activate(lock, Some(revoked), age).await?;
        self.held.extend(partition.filter.partition.map(|partition| (partition.number, revoke)));
        Ok(Some(consumer))
    }
}

/// The share of one member: how many partitions it processes, and how many the members before it process. `place` is
/// its place among the members.
fn share(partitions: usize, members: usize, place: usize) -> (usize, usize) {
    let (each, more) = (partitions / members, partitions % members);
    (each + usize::from(place < more), place * each + place.min(more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_share_all_partitions_evenly() {
        for (partitions, members) in [(1, 1), (4, 1), (4, 3), (8, 3), (5, 5), (64, 7)] {
            let mut next = 0;
            for place in 0..members {
                let (count, first) = share(partitions, members, place);
                assert_eq!(first, next);
                assert!((partitions / members..=partitions.div_ceil(members)).contains(&count));
                next += count;
            }
            assert_eq!(next, partitions);
        }
    }
}
