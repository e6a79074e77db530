//! What the cluster keeps of a consumer group.
//!
//! ```text
//!   \0position\0GROUP\0          -> Group: above all the first record that it has not processed
//!   \0state\0GROUP\0             -> what the group's program wants to know when it goes on
//!   \0counted\0GROUP\0           -> Counted: its records that were in the log before the brokers began to count
//!   \0set-aside\0GROUP\0OFFSET   -> SetAside: a record that could not be processed
//!   \0set-aside-rest\0GROUP\0OFFSET -> the rest of that record, if it is large
//!   \0retry\0GROUP\0OFFSET       -> nothing. The group has to process that record again
//! ```

use std::num::NonZeroU32;

use bytes::Bytes;

use crate::{
    client::Client,
    core::Transaction,
    error::{CallError, TailError},
    groups::{descent, error::ConsumerError, lag::Counting, set_aside::forgetting_from},
    keys::kv::KvError,
    locks::lock::LockError,
    protocol::{
        Compare, End, Filter, Group, KeyValue, Keys, Lag, Offset, POSITIONS, Partition, Passed, Query,
        Recipe, Refusal, Relation, Scope, Step,
    },
    recipe::reserved,
    records::tail::TailRecord,
};

/// How the client stores a [`Group`] in keys, and the transaction parts that update it.
pub(crate) trait GroupExt: Sized {
    /// Who took a group that he cannot read for a new one would process everything again.
    fn of(item: &KeyValue) -> Result<Self, KvError>;

    fn value(&self) -> Bytes;

    /// The same group, put at a position at this time.
    fn placed(&self, position: Offset, moved_ms: i64) -> Self;

    /// Holds if the cluster has the group as it is here.
    fn unmoved(&self) -> Compare;

    /// Holds if nobody has deleted the group.
    fn exists(&self) -> Compare;

    fn state_key(&self) -> Bytes;

    /// One of the partitions into which this group is divided.
    fn partition(&self, number: u32, of: NonZeroU32) -> Self;

    /// The steps that delete all that the cluster keeps of it.
    fn deleting(&self) -> impl Iterator<Item = Step>;
}

impl GroupExt for Group {
    fn of(item: &KeyValue) -> Result<Self, KvError> {
        let group = postcard::from_bytes::<Self>(item.value.as_deref().unwrap_or_default()).ok();
        group
            .filter(|group| group.key() == item.key)
            .ok_or_else(|| KvError::Unreadable { key: item.key.clone() })
    }

    fn value(&self) -> Bytes {
        postcard::to_stdvec(self).expect("a group has a postcard form").into()
    }

    fn placed(&self, position: Offset, moved_ms: i64) -> Self {
        Self {
            position,
            is_placed: true,
            passed: Passed::default(),
            failures: 0,
            aside_in_a_row: 0,
            fault: None,
            moved_ms,
            ..self.clone()
        }
    }

    fn unmoved(&self) -> Compare {
        Compare::Value(Keys::One(self.key()), Relation::Equal, self.value())
    }

    fn exists(&self) -> Compare {
        Compare::Version(Keys::One(self.key()), Relation::Greater, 0)
    }

    fn state_key(&self) -> Bytes {
        reserved("state", &self.name)
    }

    fn partition(&self, number: u32, of: NonZeroU32) -> Self {
        let filter = Filter { partition: Some(Partition { number, of }), ..self.filter.clone() };
        Self { name: format!("{}/{number}", self.name), filter, partitions: None, ..self.clone() }
    }

    fn deleting(&self) -> impl Iterator<Item = Step> {
        Recipe::Group.kinds().iter().map(|kind| Step::delete(Keys::prefix(reserved(kind, &self.name))))
    }
}

impl Client {
    /// All consumer groups, sorted by name. For a divided group, its partitions.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn groups(&self) -> Result<Vec<Group>, KvError> {
        self.groups_below("").await
    }

    /// The group with this name, or all of its partitions. Empty if there is none.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn partitions(&self, group: &str) -> Result<Vec<Group>, KvError> {
        let there = self.kv().get(reserved("position", group)).await?;
        let there = there.as_ref().map(Group::of).transpose()?;
        if there.as_ref().is_none_or(|there| there.partitions.is_none()) {
            return Ok(there.into_iter().collect());
        }
        let mut all = self.groups_below(&format!("{group}/")).await?;
        all.retain(|there| there.family() == group);
        all.sort_by_key(|there| there.filter.partition.map(|partition| partition.number));
        Ok(all)
    }

    /// The groups whose names begin like that. For a divided group, its partitions.
    pub(crate) async fn groups_below(&self, beginning: &str) -> Result<Vec<Group>, KvError> {
        let below = Keys::prefix([POSITIONS, beginning.as_bytes()].concat());
        let all = self.kv().all(Query::new(below)).await?;
        let mut all = all.selection.items.iter().map(Group::of).collect::<Result<Vec<_>, _>>()?;
        all.retain(|group| group.partitions.is_none());
        Ok(all)
    }

    /// The first record that a group still has to process, in a log of this extent. None if it has processed all.
    ///
    /// # Errors
    ///
    /// [`TailError`].
    pub async fn first_open(&self, group: &Group, log: &End) -> Result<Option<TailRecord>, TailError> {
        let from = group.position.max(log.first);
        if from >= log.end {
            return Ok(None);
        }
        let mut tail = self.tail_filtered(from, group.filter.clone()).await?;
        while let Some(record) = tail.next_before(log.end).await? {
            if !descent::groups(&record.record).contains(group.family().as_bytes()) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Moves a group to another offset, with all of its partitions. The brokers refuse the next commit of an active
    /// member, which then has to join again. The group processes all records from there on, also those that it had set
    /// aside. False if there is no such group.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`].
    pub async fn seek(&self, group: &str, position: Offset) -> Result<bool, ConsumerError> {
        let all = self.partitions(group).await?;
        let mut seek = Transaction::new();
        for there in &all {
            let moved = there.placed(position, self.wall_clock_ms());
            seek = seek.when(there.exists()).then(Step::put(moved.key(), moved.value()));
            seek = forgetting_from(&there.name, position).into_iter().fold(seek, Transaction::then);
        }
        if all.is_empty() || self.kv().transact(seek).await?.unmet.is_some() {
            return Ok(false);
        }
        self.count_moved(group).await;
        Ok(true)
    }

    /// Lets a group go on that has [missed](Self::missed) trimmed records: moves it to the first record of the log.
    /// Partitions that have missed nothing stay where they are, so no record is processed again.
    ///
    /// Returns the partitions that were moved, as they were before, each with the number of records that it leaves out.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`]; [`ConsumerError::Superseded`] if somebody has moved the group meanwhile.
    pub async fn skip_trimmed(&self, group: &str) -> Result<Vec<(Lag, u64)>, ConsumerError> {
        let lags = self.lags_of(group).await?;
        let missed = self.missed(&lags).await?;
        let moved: Vec<_> = lags.into_iter().zip(missed).filter(|(_, missed)| *missed > 0).collect();
        let mut skip = Transaction::new();
        for (Lag { group, first, .. }, _) in &moved {
            let placed = group.placed(*first, self.wall_clock_ms());
            skip = skip.when(group.unmoved()).then(Step::put(group.key(), placed.value()));
        }
        if !moved.is_empty() && self.kv().transact(skip).await?.unmet.is_some() {
            return Err(ConsumerError::Superseded);
        }
        self.count_moved(group).await;
        Ok(moved)
    }

    /// Counts the records of a group that was moved. If that fails, the group is moved all the same, and its lag is an
    /// upper bound.
    async fn count_moved(&self, group: &str) {
        if let Ok(mut lags) = self.lags_of(group).await {
            let _uncounted = self.count_lags(&mut lags, Counting::Briefly).await;
        }
    }

    /// Deletes a group, with its partitions, its state and the records that it has set aside. False if there was none,
    /// or if it is a partition: the others need it. If somebody joins the group later, it starts as a new one.
    ///
    /// # Errors
    ///
    /// [`LockError`]. The brokers refuse it while another group still has to process results of this one.
    pub async fn forget_group(&self, group: &str) -> Result<bool, LockError> {
        let there = self.partitions(group).await?;
        if there.iter().any(|there| there.name == group && there.family() != group) {
            return Ok(false);
        }
        // One that was never joined can have a guard and a producer, too.
        let itself = Group { name: group.to_owned(), ..Group::default() };
        let all: Vec<_> = there.iter().filter(|there| there.name != group).chain([&itself]).collect();
        // The brokers look for other groups before they look at the guard. So the guards stay if one is refused.
        for is_unguarded in [false, true] {
            for group in &all {
                if is_unguarded {
                    self.unguard(Scope::Producer(group.own())).await?;
                }
                let Some(producer) = self.lookup(&group.own()).await? else { continue };
                match self.forget(producer.id, producer.epoch).await {
                    Err(CallError::Refused(Refusal::Guarded { .. })) if !is_unguarded => {}
                    forgotten => _ = forgotten?,
                }
            }
        }
        let delete = all.iter().flat_map(|group| group.deleting());
        self.kv().transact(delete.fold(Transaction::new(), Transaction::then)).await?;
        Ok(!there.is_empty())
    }
}
