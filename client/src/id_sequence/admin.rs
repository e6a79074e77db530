//! Creates, lists, alters and deletes id sequences.

use std::collections::BTreeMap;

use super::{
    DEFAULT_START, IdSequence, IdSequenceError,
    stored_state::{SequenceState, read_at_one_revision},
};
use crate::{
    client::Client,
    core::Transaction,
    keys::{backoff::CasBackoff, kv::KvError},
    protocol::{Compare, CompareOp, KeyRange, KeyValue, Op, Rejection, stored::IdSequenceDefinition},
    stored::{
        Counter, Listing, ReservedKey, StoredValue as _,
        ids::{ALLOCATION, ALLOCATION_BYTES, RESERVATION, RESERVATION_LEASE, START},
        kinds::{ID_COUNTER, ID_DEFINITION, ID_RESUMED, RECOVERY_STATE},
    },
};

/// The highest maximum. The counter has to hold the id after it.
pub(super) const ID_MAX: u64 = u64::MAX - 1;

/// The state of an id sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdSequenceInfo {
    /// The name of the sequence.
    pub name: String,
    /// The start value: no lower id is allocated any more.
    pub start: u64,
    /// The high-water mark: the first id that was never allocated or skipped.
    pub next: u64,
    /// The highest id that may be allocated.
    pub max: u64,
    /// The number of ids from `next` up to and including `max`.
    pub remaining: u64,
    /// Whether the sequence is deleted, and keeps only its high-water mark and its maximum.
    pub is_deleted: bool,
}

impl IdSequenceInfo {
    pub(super) fn new(name: &str, start: u64, next: u64, definition: IdSequenceDefinition) -> Self {
        let IdSequenceDefinition { max, is_deleted } = definition;
        Self {
            name: name.to_owned(),
            start,
            next,
            max,
            remaining: definition.remaining_ids(next),
            is_deleted,
        }
    }
}

/// The settings for [`IdSequence::create`] and [`IdSequence::alter`]. A setting that is not given stays as it is.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct IdSequenceOptions {
    start: Option<u64>,
    max: Option<u64>,
    allows_reuse: bool,
}

impl IdSequenceOptions {
    /// Sets the start value, which becomes the next id. A new sequence starts at 1 by default.
    pub fn start(self, start: u64) -> Self {
        Self { start: Some(start), ..self }
    }

    /// Sets the highest id, at most 2^64 - 2. Default: 2^63 - 1.
    pub fn max(self, max: u64) -> Self {
        Self { max: Some(max), ..self }
    }

    /// Allows a start value below the high-water mark, so that **ids are allocated a second time**. That needs the ACL
    /// rule `admin`, and discards the sequence's reservations and idempotency keys.
    pub fn allow_reuse(self) -> Self {
        Self { allows_reuse: true, ..self }
    }
}

impl Client {
    /// Returns the id sequences whose names start with `prefix`, sorted by name. The list includes deleted sequences,
    /// unless their counter cannot be decoded.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::Kv`] if a read is rejected or times out.
    pub async fn id_sequences(&self, prefix: &str) -> Result<Listing<IdSequenceInfo>, IdSequenceError> {
        let ranges = [START, ID_COUNTER, ID_DEFINITION].map(|kind| kind.range_for_name_prefix(prefix));
        let items = read_at_one_revision(&self.kv(), ranges).await?;
        let [starts, counters, definitions] = items.each_ref().map(|items| index_by_name(items));

        let decode = |name: &str, counter: &KeyValue| {
            let definition = definitions.get(name).copied().map(IdSequenceDefinition::decode).transpose()?;
            let definition = definition.unwrap_or_default();
            let start = starts.get(name).copied().map(Counter::decode).transpose()?;
            let start = start.map_or(DEFAULT_START, |start| start.0);
            match Counter::decode(counter) {
                Ok(Counter(next)) => Ok(Some(IdSequenceInfo::new(name, start, next, definition))),
                Err(_) if definition.is_deleted => Ok(None),
                Err(error) => Err(error),
            }
        };
        Ok(counters.into_iter().filter_map(|(name, counter)| decode(name, counter).transpose()).collect())
    }
}

fn index_by_name(items: &[KeyValue]) -> BTreeMap<&str, &KeyValue> {
    items.iter().filter_map(|item| Some((ReservedKey::parse(&item.key)?.name, item))).collect()
}

impl IdSequence {
    /// Creates the sequence, unless it exists with this maximum and at least this start value. A deleted sequence
    /// continues at its high-water mark.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::Exists`] if the sequence exists with other settings. Otherwise fails like
    /// [`IdSequence::alter`].
    pub async fn create(&self, options: IdSequenceOptions) -> Result<(), IdSequenceError> {
        self.update(|state| {
            if !state.exists() {
                return self.configure(state, options).map(Some);
            }

            let start = state.start.value;
            let max = state.definition.value.max;
            let has_start = options.start.is_none_or(|wanted| wanted <= start) && !options.allows_reuse;
            if has_start && options.max.unwrap_or(max) == max {
                Ok(None)
            } else {
                Err(IdSequenceError::Exists { name: self.name.clone(), start, max })
            }
        })
        .await
    }

    /// Changes the next id or the maximum of an existing sequence. During a [recovery](crate::recovery), the sequence
    /// skips ids after the new start value, unless reuse is allowed.
    ///
    /// # Errors
    ///
    /// - [`IdSequenceError::NotFound`] if the sequence does not exist.
    /// - [`IdSequenceError::Paused`] if the sequence is paused after a restore.
    /// - [`IdSequenceError::BelowHighWaterMark`] if the start value is below the next id, and reuse is not allowed.
    /// - [`IdSequenceError::InvalidMax`] if the maximum is below the start value or an allocated id, or above 2^64 - 2.
    /// - [`IdSequenceError::Kv`] if a request is rejected or times out.
    pub async fn alter(&self, options: IdSequenceOptions) -> Result<(), IdSequenceError> {
        self.update(|state| {
            if state.exists() { self.configure(state, options).map(Some) } else { Err(self.not_found()) }
        })
        .await
        .map_err(with_manage_rule)
    }

    /// Deletes the sequence with its reservations and idempotency keys. The high-water mark and the maximum remain, so
    /// a sequence that is created again repeats no id.
    ///
    /// This also works if values of the sequence cannot be decoded. An undecodable maximum becomes the default. An
    /// undecodable high-water mark remains, and keeps the name from being used again.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::NotFound`] if the sequence does not exist, and [`IdSequenceError::Kv`] if a request
    /// is rejected or times out.
    pub async fn delete(&self) -> Result<(), IdSequenceError> {
        let undecodable_key = match self.delete_decodable().await {
            Err(IdSequenceError::Kv(KvError::Decode(error))) => error.key,
            Err(IdSequenceError::CorruptCounter { key }) => key,
            result => return result.map_err(with_manage_rule),
        };
        Box::pin(self.delete_undecodable(!RECOVERY_STATE.contains(&undecodable_key))).await
    }

    /// Deletes the sequence without its whole state. `has_own_key` says whether the undecodable key is its own.
    async fn delete_undecodable(&self, has_own_key: bool) -> Result<(), IdSequenceError> {
        let mut backoff = CasBackoff::new(self.client());
        loop {
            let ranges =
                [ID_COUNTER, ID_DEFINITION, START, ID_RESUMED].map(|it| it.range_for_name(&self.name));
            let [counter, definition, start, resumed] = read_at_one_revision(&self.kv, ranges).await?;
            let key = ID_DEFINITION.key(&self.name);
            let stored = definition.first().filter(|item| item.key == key);
            let revision = stored.map(|item| item.modified).unwrap_or_default();
            let definition = stored.and_then(|item| IdSequenceDefinition::decode(item).ok());
            if !has_own_key && (counter.is_empty() || definition.is_some_and(|it| it.is_deleted)) {
                return Err(self.not_found());
            }

            let deleted = IdSequenceDefinition { is_deleted: true, ..definition.unwrap_or_default() };
            let unchanged = Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, revision);
            // Only a sequence with a counter may have a definition.
            let mark = if counter.is_empty() {
                Op::delete(KeyRange::One(key))
            } else {
                Op::put(key, deleted.encode())
            };
            let undecodable = start.into_iter().chain(resumed).filter(|item| Counter::decode(item).is_err());
            let deletes = undecodable.map(|item| Op::delete(KeyRange::One(item.key)));
            let transaction = deletes.fold(Transaction::new().when(unchanged).then(mark), Transaction::then);
            if self.kv.transact(self.discard_ranges(transaction)).await?.failed_compare.is_none() {
                return Ok(());
            }
            backoff.sleep_after_conflict().await?;
        }
    }

    async fn delete_decodable(&self) -> Result<(), IdSequenceError> {
        self.update(|state| {
            if !state.exists() {
                return Err(self.not_found());
            }
            let deleted = IdSequenceDefinition { is_deleted: true, ..state.definition.value };
            Ok(Some(self.discard_ranges(Transaction::new().then(state.definition.put(deleted.encode())))))
        })
        .await
    }

    /// Returns whether the sequence waits for an operator after a restore.
    pub(crate) async fn is_paused(&self) -> Result<bool, IdSequenceError> {
        Ok(self.read_state().await?.is_paused)
    }

    /// Skips ids after a restore, and lets the sequence allocate again. Returns `false` if it is already in use.
    pub(crate) async fn resume(&self, skip: u64) -> Result<bool, IdSequenceError> {
        self.check_name()?;
        let state = self.read_state().await?;
        if !state.is_paused && !state.must_skip_unknown_ids() {
            return Ok(false);
        }

        // The ids that an earlier, unfinished recovery has skipped are still unknown.
        let unknown_ids = if state.is_paused { state.unknown_ids.saturating_add(skip) } else { skip };
        let next = state.next.value.saturating_add(if state.has_counter() { skip } else { unknown_ids });
        let mut transaction = Transaction::new()
            .when(state.next.unchanged())
            .then(state.next.put(Counter(next).encode()))
            .then(state.start.put(Counter(state.start.value).encode()))
            .then(Op::put(ID_RESUMED.key(&self.name), Counter(unknown_ids).encode()));
        if !state.has_counter() {
            // Like a deleted sequence, this one has only a high-water mark until a client creates it.
            let deleted = IdSequenceDefinition { is_deleted: true, ..state.definition.value };
            transaction = transaction.then(state.definition.put(deleted.encode()));
        }
        Ok(self.kv.transact(transaction).await?.failed_compare.is_none())
    }

    fn check_not_paused(&self, state: &SequenceState) -> Result<(), IdSequenceError> {
        if state.is_paused { Err(IdSequenceError::Paused { name: self.name.clone() }) } else { Ok(()) }
    }

    fn check_skip(&self, start: u64, skip: u64, max: u64) -> Result<(), IdSequenceError> {
        if start.saturating_add(skip) > max {
            return Err(IdSequenceError::SkipExceedsMax { name: self.name.clone(), skip });
        }
        Ok(())
    }

    /// Makes the sequence ready for this handle's allocations: revives it if it is deleted, and raises its start value.
    pub(super) async fn prepare(&self) -> Result<(), IdSequenceError> {
        self.update(|state| {
            self.check_not_paused(state)?;
            if self.must_exist && !state.exists() {
                return Err(self.not_found());
            }

            let definition = state.definition.value;
            let revived = IdSequenceDefinition { is_deleted: false, ..definition };
            let revive = definition
                .is_deleted
                .then(|| Transaction::new().then(state.definition.put(revived.encode())));
            if self.start_value <= state.start.value && !state.must_skip_unknown_ids() {
                return Ok(revive);
            }

            let start = self.start_value.max(state.start.value);
            if start > definition.max {
                return Err(IdSequenceError::InvalidMax { max: definition.max, lowest: start });
            }
            self.check_skip(start, state.unknown_ids, definition.max)?;
            Ok(Some(state.raise_start(revive.unwrap_or_default(), start, state.unknown_ids, definition.max)))
        })
        .await
    }

    /// Returns the transaction that applies `options`. During a recovery, it skips ids after a new start value.
    fn configure(
        &self,
        state: &SequenceState,
        options: IdSequenceOptions,
    ) -> Result<Transaction, IdSequenceError> {
        let next = state.next.value;
        let max = options.max.unwrap_or(state.definition.value.max);
        let lowest = options.start.unwrap_or(next.saturating_sub(1).max(state.start.value));
        if !(lowest..=ID_MAX).contains(&max) {
            return Err(IdSequenceError::InvalidMax { max, lowest });
        }

        let has_new_start = options.start.is_some() || !state.has_counter();
        let skip = if has_new_start && !options.allows_reuse { state.unknown_ids } else { 0 };
        self.check_skip(lowest, skip, max)?;

        let define = Transaction::new()
            .then(state.definition.put(IdSequenceDefinition { max, is_deleted: false }.encode()));
        match options.start {
            None => Ok(state.raise_start(define, state.start.value, skip, max)),
            Some(start) if !state.has_counter() || start.saturating_add(skip) >= next => {
                Ok(state.raise_start(define, start, skip, max))
            }
            Some(start) if options.allows_reuse => {
                let puts = [&state.start, &state.next].map(|counter| counter.put(Counter(start).encode()));
                Ok(self.discard_ranges(puts.into_iter().fold(define, Transaction::then)))
            }
            Some(start) => Err(IdSequenceError::BelowHighWaterMark { start, next }),
        }
    }

    /// Extends a transaction, so that it deletes the reservations and the idempotency keys.
    fn discard_ranges(&self, transaction: Transaction) -> Transaction {
        let deletes = [RESERVATION, RESERVATION_LEASE, ALLOCATION, ALLOCATION_BYTES]
            .map(|kind| Op::delete(kind.range_for_name(&self.name)));
        deletes.into_iter().fold(transaction, Transaction::then)
    }

    /// Applies the transaction that `plan` derives from the state, unless the definition or the start value has changed
    /// by then. A concurrent allocation is a conflict only if it passes a new maximum.
    async fn update(
        &self,
        plan: impl Fn(&SequenceState) -> Result<Option<Transaction>, IdSequenceError>,
    ) -> Result<(), IdSequenceError> {
        self.check_name()?;
        let mut backoff = CasBackoff::new(self.client());
        loop {
            let state = self.read_state().await?;
            let Some(transaction) = plan(&state)? else { return Ok(()) };
            self.check_not_paused(&state)?;
            let transaction = transaction.when(state.definition.unchanged()).when(state.start.unchanged());
            match self.kv.transact(transaction).await {
                Ok(done) if done.failed_compare.is_none() => return Ok(()),
                Err(error) if !matches!(error.rejection(), Some(Rejection::InvalidCounter { .. })) => {
                    return Err(error.into());
                }
                _ => {}
            }
            backoff.sleep_after_conflict().await?;
        }
    }
}

fn with_manage_rule(error: IdSequenceError) -> IdSequenceError {
    if let IdSequenceError::Kv(error) = error { error.with_manage_rule().into() } else { error }
}
