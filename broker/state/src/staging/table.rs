//! The table of staged transactions.

use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    BatchLocation, Epoch, Offset, ProducerId, TopicId, TransactionError, TransactionId, TransactionOwner,
    batch::Batch, stored_batch,
};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::{filter_counts::FilterCounts, hashed_map::HashedMap};
use crate::{
    append::batch_chain::BatchChain,
    cluster::ownership::{PrincipalId, UsageByOwner},
    state_hash::StateHash,
};

/// A transaction that is open, or that has failed and is not aborted yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StagedTransaction {
    /// The id, which no other transaction has ever had.
    pub id: TransactionId,
    /// The owner, which has no other transaction.
    pub owner: TransactionOwner,
    /// The principal that has begun the transaction. The entry and the staged bytes count against it.
    pub(crate) principal: PrincipalId,
    /// The log time at which the transaction was begun, in milliseconds.
    pub began_at_ms: u64,
    /// The age in milliseconds at which the leader expires the transaction.
    pub timeout_ms: u64,
    /// Why the transaction has failed. It then has no records.
    pub failure: Option<TransactionError>,
    /// Number of staged records.
    pub record_count: u64,
    /// The stored size that the staged batches will have in their topics, in bytes.
    pub bytes: u64,
    /// Number of runs.
    pub run_count: u32,
}

impl StagedTransaction {
    pub(super) fn deadline_ms(&self) -> u64 {
        self.began_at_ms.saturating_add(self.timeout_ms)
    }
}

/// The producer and the topic of staged batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordSource {
    pub(crate) producer: ProducerId,
    pub(crate) epoch: Epoch,
    pub(crate) topic: Option<TopicId>,
}

/// The records of a transaction that have one source. The commit gives them contiguous offsets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) source: RecordSource,
    pub(crate) record_count: u64,
    pub(crate) filter_counts: FilterCounts,
}

/// A transaction, and the position of a part among its parts. They are in the order of their first batches.
pub(crate) type PartId = (TransactionId, u32);

/// Identifies a run. The runs of a transaction are placed in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId {
    /// The transaction of the run.
    pub transaction: TransactionId,
    part: u32,
    /// Number of the part's records before this run.
    pub(crate) first_record: u64,
}

impl RunId {
    pub(crate) fn part_id(self) -> PartId {
        (self.transaction, self.part)
    }

    fn range(transaction: TransactionId, parts: RangeInclusive<u32>) -> RangeInclusive<Self> {
        let first = Self { transaction, part: *parts.start(), first_record: 0 };
        first..=Self { transaction, part: *parts.end(), first_record: u64::MAX }
    }
}

/// Consecutive batches of a part, which are chained in the log. The offset in the prefix of each stored batch counts
/// the records of the run from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Its size is the one that the batches will have in their topic.
    pub(crate) chain: BatchChain,
    /// Number of records.
    pub record_count: u32,
    /// The entry that holds the first batch. The log is retained from there.
    pub first_entry_index: Index,
    pub(crate) max_timestamp: i64,
}

impl Run {
    /// Creates the run of one batch that is stored at this location.
    pub(crate) fn of_batch(batch: &Batch, location: BatchLocation) -> Self {
        let bytes = stored_batch::stored_bytes(batch) as u32;
        Self {
            chain: BatchChain::from_batches(location, bytes, 1),
            record_count: batch.record_count(),
            first_entry_index: location.index,
            max_timestamp: batch.max_timestamp(),
        }
    }

    /// Returns the location of the last batch. After a relocation, all batches up to then share one location.
    #[must_use]
    pub fn last_batch_location(&self) -> BatchLocation {
        self.chain.last_location
    }

    /// Returns an upper bound for the stored size of the batches, in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.chain.total_bytes.into()
    }

    fn with_run_appended(self, next: Self, bytes_max: u32) -> Option<Self> {
        Some(Self {
            chain: self.chain.with_chain_appended(next.chain, bytes_max)?,
            record_count: self.record_count + next.record_count,
            max_timestamp: self.max_timestamp.max(next.max_timestamp),
            ..self
        })
    }
}

/// Where the next batch of a source goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSlot {
    pub(crate) run_id: RunId,
    /// The run that the batch extends, or `None` if it starts one.
    pub(crate) run: Option<Run>,
}

impl BatchSlot {
    /// Returns the number of the part's records before the batch.
    pub(crate) fn earlier_record_count(&self) -> u64 {
        self.run_id.first_record + self.run.map_or(0, |run| run.record_count.into())
    }
}

/// All staged transactions. A clone is O(1).
///
/// Invariants:
/// 1. No id is above `newest_id`, which never decreases.
/// 2. `ids_by_owner` has exactly the transactions, and `open_by_deadline` those that have not failed. `usage` counts
///    them, and `byte_usage` their bytes.
/// 3. Only open transactions have parts, and each part has runs. Between two entries, the counts of a transaction and
///    of a part are the sums over their runs.
#[derive(Clone, Debug, Default)]
pub struct StagingTable {
    transactions: HashedMap<TransactionId, StagedTransaction>,
    parts: HashedMap<PartId, Part>,
    runs: HashedMap<RunId, Run>,
    /// The offset after the last placed record of each named producer. Another client may have sent the commit.
    placed_end_offsets: HashedMap<ProducerId, Offset>,
    ids_by_owner: OrdMap<TransactionOwner, TransactionId>,
    open_by_deadline: OrdSet<(u64, TransactionId)>,
    usage: UsageByOwner,
    byte_usage: UsageByOwner,
    newest_id: TransactionId,
}

/// The table as it is stored in a checkpoint.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagingCheckpoint {
    newest_id: TransactionId,
    transactions: Vec<(TransactionId, StagedTransaction)>,
    parts: Vec<(PartId, Part)>,
    runs: Vec<(RunId, Run)>,
    placed_end_offsets: Vec<(ProducerId, Offset)>,
}

fn part_range(id: TransactionId) -> RangeInclusive<PartId> {
    (id, 0)..=(id, u32::MAX)
}

impl StagingTable {
    /// Returns the transaction with this id.
    #[must_use]
    pub fn get(&self, id: TransactionId) -> Option<&StagedTransaction> {
        self.transactions.get(id)
    }

    /// Returns the transaction of this owner.
    #[must_use]
    pub fn get_by_owner(&self, owner: &TransactionOwner) -> Option<&StagedTransaction> {
        self.get(*self.ids_by_owner.get(owner)?)
    }

    /// Returns whether this transaction exists, and has not failed.
    pub(crate) fn is_open(&self, id: TransactionId) -> bool {
        self.get(id).is_some_and(|transaction| transaction.failure.is_none())
    }

    /// Returns the number of transactions, including the failed ones.
    pub(crate) fn usage(&self) -> &UsageByOwner {
        &self.usage
    }

    /// Returns the staged bytes.
    pub(crate) fn byte_usage(&self) -> &UsageByOwner {
        &self.byte_usage
    }

    /// Returns whether a failed transaction has an entry.
    #[must_use]
    pub fn has_failed_transactions(&self) -> bool {
        self.ids_by_owner.len() > self.open_by_deadline.len()
    }

    /// Iterates over the transactions in the order of their ids, starting at `from`.
    pub fn iter_from_id(&self, from: TransactionId) -> impl Iterator<Item = &StagedTransaction> {
        self.transactions.range(from..).map(|(_, transaction)| transaction)
    }

    /// Iterates over the transactions in the order of their owners, starting at `from`.
    pub(crate) fn iter_from(&self, from: &TransactionOwner) -> impl Iterator<Item = &StagedTransaction> {
        self.ids_by_owner.range(from.clone()..).filter_map(|(_, id)| self.get(*id))
    }

    /// Iterates over the open transactions, the one that expires first at the start.
    pub fn open_transactions(&self) -> impl Iterator<Item = &StagedTransaction> {
        self.open_by_deadline.iter().filter_map(|(_, id)| self.get(*id))
    }

    /// Returns the log time in milliseconds at which the next transaction expires.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.open_by_deadline.get_min().map(|(deadline_ms, _)| *deadline_ms)
    }

    /// Iterates over the open transactions whose deadline has passed at this log time.
    pub fn overdue(&self, log_time_ms: u64) -> impl Iterator<Item = &StagedTransaction> {
        self.open_transactions().take_while(move |transaction| transaction.deadline_ms() <= log_time_ms)
    }

    /// Iterates over the runs of all transactions, starting at `from`.
    pub fn runs_from(&self, from: RunId) -> impl Iterator<Item = (RunId, &Run)> {
        self.runs.range(from..)
    }

    pub(crate) fn run(&self, id: RunId) -> Option<&Run> {
        self.runs.get(id)
    }

    pub(crate) fn runs_of(&self, id: TransactionId) -> impl Iterator<Item = (RunId, &Run)> {
        self.runs.range(RunId::range(id, 0..=u32::MAX))
    }

    pub(crate) fn part(&self, id: PartId) -> Option<&Part> {
        self.parts.get(id)
    }

    pub(crate) fn parts_of(&self, id: TransactionId) -> impl Iterator<Item = &Part> {
        self.parts.range(part_range(id)).map(|(_, part)| part)
    }

    /// Returns the id that the next new transaction gets.
    pub(crate) fn next_id(&self) -> TransactionId {
        self.newest_id.plus(1)
    }

    /// Returns where a batch goes in this transaction, which need not exist yet.
    pub(crate) fn slot_for(
        &self,
        transaction: TransactionId,
        source: RecordSource,
        batch: &Batch,
        chain_bytes_max: u32,
    ) -> BatchSlot {
        let parts = || self.parts.range(part_range(transaction));
        let Some(((_, number), part)) = parts().find(|(_, part)| part.source == source) else {
            let part = parts().next_back().map_or(0, |((_, last), _)| last + 1);
            return BatchSlot { run_id: RunId { transaction, part, first_record: 0 }, run: None };
        };

        let alone = Run::of_batch(batch, BatchLocation::default());
        let last = self.runs.range(RunId::range(transaction, number..=number)).next_back();
        match last.filter(|(_, run)| run.with_run_appended(alone, chain_bytes_max).is_some()) {
            Some((run_id, run)) => BatchSlot { run_id, run: Some(*run) },
            None => BatchSlot {
                run_id: RunId { transaction, part: number, first_record: part.record_count },
                run: None,
            },
        }
    }

    /// Begins a transaction with the next id. The owner must have none.
    pub(crate) fn begin(
        &mut self,
        owner: TransactionOwner,
        principal: PrincipalId,
        now_ms: u64,
        timeout_ms: u64,
    ) {
        self.newest_id = self.next_id();
        self.insert(StagedTransaction {
            id: self.newest_id,
            owner,
            principal,
            began_at_ms: now_ms,
            timeout_ms,
            failure: None,
            record_count: 0,
            bytes: 0,
            run_count: 0,
        });
    }

    fn insert(&mut self, transaction: StagedTransaction) {
        self.ids_by_owner.insert(transaction.owner.clone(), transaction.id);
        self.usage.add(transaction.principal, 1);
        self.byte_usage.add(transaction.principal, transaction.bytes);
        if transaction.failure.is_none() {
            self.open_by_deadline.insert((transaction.deadline_ms(), transaction.id));
        }
        self.transactions.insert(transaction.id, transaction);
    }

    /// Adds a batch, given as a run of its own, at the slot that [`StagingTable::slot_for`] has returned.
    pub(crate) fn add_batch(
        &mut self,
        slot: BatchSlot,
        source: RecordSource,
        batch: Run,
        filter_counts: FilterCounts,
    ) {
        let id = slot.run_id.transaction;
        let mut transaction = self.get(id).expect("the transaction is open").clone();
        transaction.record_count += u64::from(batch.record_count);
        transaction.bytes += batch.stored_bytes();
        self.byte_usage.add(transaction.principal, batch.stored_bytes());
        transaction.run_count += u32::from(slot.run.is_none());
        self.transactions.insert(id, transaction);

        let record_count = slot.earlier_record_count() + u64::from(batch.record_count);
        self.parts.insert(slot.run_id.part_id(), Part { source, record_count, filter_counts });
        let extended = slot.run.and_then(|run| run.with_run_appended(batch, u32::MAX));
        self.runs.insert(slot.run_id, extended.unwrap_or(batch));
    }

    /// Records that the batches of a run were copied to this location.
    pub(crate) fn relocate_run(&mut self, id: RunId, location: BatchLocation) {
        let Some(mut run) = self.runs.get(id).copied() else { return };
        run.chain = run.chain.ending_at(location);
        run.first_entry_index = location.index;
        self.runs.insert(id, run);
    }

    /// Removes a run that has got its offsets.
    pub(crate) fn remove_placed_run(&mut self, id: RunId) {
        self.runs.remove(id);
    }

    /// Inserts a removed transaction again, without its records and with the reason of its failure.
    pub(super) fn insert_failed(&mut self, removed: StagedTransaction, reason: TransactionError) {
        self.insert(StagedTransaction {
            failure: Some(reason),
            record_count: 0,
            bytes: 0,
            run_count: 0,
            ..removed
        });
    }

    /// Removes a transaction with its remaining records.
    pub(crate) fn remove(&mut self, id: TransactionId) -> Option<StagedTransaction> {
        let transaction = self.transactions.remove(id)?;
        self.ids_by_owner.remove(&transaction.owner);
        self.usage.subtract(transaction.principal, 1);
        self.byte_usage.subtract(transaction.principal, transaction.bytes);
        inject_bug!(StagedOwnerStaysIndexed, self.ids_by_owner.insert(transaction.owner.clone(), id));
        self.open_by_deadline.remove(&(transaction.deadline_ms(), id));
        self.parts.remove_range(part_range(id));
        self.runs.remove_range(RunId::range(id, 0..=u32::MAX));
        Some(transaction)
    }

    /// Returns the offset after the last placed record of a named producer that is not retired, or else 0.
    pub(crate) fn placed_end_offset(&self, producer: ProducerId) -> Offset {
        self.placed_end_offsets.get(producer).copied().unwrap_or_default()
    }

    pub(crate) fn set_placed_end_offset(&mut self, producer: ProducerId, end: Offset) {
        self.placed_end_offsets.insert(producer, end);
    }

    pub(crate) fn remove_placed_end_offset(&mut self, producer: ProducerId) {
        self.placed_end_offsets.remove(producer);
    }

    /// Returns the hash of the table.
    pub(crate) fn state_hash(&self) -> StateHash {
        let mut sum = StateHash(self.newest_id.0);
        sum += self.transactions.state_hash();
        sum += self.parts.state_hash();
        sum += self.runs.state_hash();
        sum += self.placed_end_offsets.state_hash();
        sum
    }

    pub(crate) fn to_checkpoint(&self) -> StagingCheckpoint {
        StagingCheckpoint {
            newest_id: self.newest_id,
            transactions: self.transactions.to_vec(),
            parts: self.parts.to_vec(),
            runs: self.runs.to_vec(),
            placed_end_offsets: self.placed_end_offsets.to_vec(),
        }
    }

    pub(crate) fn from_checkpoint(checkpoint: StagingCheckpoint) -> Self {
        let mut table = Self { newest_id: checkpoint.newest_id, ..Self::default() };
        checkpoint.transactions.into_iter().for_each(|(_, transaction)| table.insert(transaction));
        checkpoint.parts.into_iter().for_each(|(id, part)| table.parts.insert(id, part));
        checkpoint.runs.into_iter().for_each(|(id, run)| table.runs.insert(id, run));
        checkpoint.placed_end_offsets.into_iter().for_each(|(id, end)| table.set_placed_end_offset(id, end));
        table
    }

    /// Recomputes the indexes, the hash, and the counts of each transaction and part from the runs.
    pub(crate) fn check_invariants(&self) {
        let rebuilt = Self::from_checkpoint(self.to_checkpoint());
        assert_eq!(self.ids_by_owner, rebuilt.ids_by_owner, "the index of transaction owners");
        assert_eq!(self.open_by_deadline, rebuilt.open_by_deadline, "the index of transaction deadlines");
        assert_eq!(self.usage, rebuilt.usage, "the principals of the transactions");
        assert_eq!(self.byte_usage, rebuilt.byte_usage, "the principals of the staged bytes");
        assert_eq!(self.state_hash(), rebuilt.state_hash(), "the hash of the transactions");

        for (id, transaction) in self.transactions.range(..) {
            assert!(id <= self.newest_id, "transaction {id} is above the id counter");
            assert_eq!(self.ids_by_owner.get(&transaction.owner), Some(&id), "an owner has one transaction");
            let runs = || self.runs_of(id).map(|(_, run)| run);
            let record_count: u64 = runs().map(|run| u64::from(run.record_count)).sum();
            assert_eq!(transaction.record_count, record_count, "the records of transaction {id}");
            assert_eq!(
                transaction.bytes,
                runs().map(Run::stored_bytes).sum::<u64>(),
                "the size of transaction {id}"
            );
            assert_eq!(transaction.run_count as usize, runs().count(), "the runs of transaction {id}");
        }

        for ((id, number), part) in self.parts.range(..) {
            assert!(self.is_open(id), "transaction {id} has records, but is not open");
            let mut record_count = 0;
            for (run_id, run) in self.runs.range(RunId::range(id, number..=number)) {
                assert_eq!(run_id.first_record, record_count, "the runs of a part are contiguous");
                record_count += u64::from(run.record_count);
            }
            assert_eq!(part.record_count, record_count, "the records of a part of transaction {id}");
        }
        assert!(self.runs.range(..).all(|(id, _)| self.part(id.part_id()).is_some()), "each run has a part");
    }
}
