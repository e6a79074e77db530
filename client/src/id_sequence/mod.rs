//! Id sequences. Each range of ids is allocated to exactly one caller.
//!
//! A caller that *takes* a range owns it, and any unused ids are gaps. A caller that *reserves* a range must confirm it
//! in time. Otherwise the range goes to another caller, so that the ids are eventually gapless.
//!
//! | file | contents |
//! |---|---|
//! | `stored_state.rs` | the keys of a sequence |
//! | `reservation.rs` | gapless ids: reserve, confirm and release |
//! | `admin.rs` | create, list, alter and delete |
//! | `idempotency.rs` | the same range for a repeated request |
//! | `allocator.rs` | single ids from prefetched blocks |
//! | `audit.rs` | checks the key history for ids that were allocated twice |

mod admin;
mod allocator;
mod audit;
mod error;
mod idempotency;
mod reservation;
mod stored_state;

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::OnceCell;

use self::stored_state::{SequenceState, Versioned};
pub use self::{
    admin::{IdSequenceInfo, IdSequenceOptions},
    allocator::IdAllocator,
    audit::IdSequenceStatus,
    error::IdSequenceError,
    reservation::IdReservation,
};
use crate::{
    client::Client,
    core::Transaction,
    keys::{kv::Kv, write_session::SessionKind},
    protocol::{Compare, CompareOp, KeyRange, Op, OpResult, Rejection, stored::IdSequenceDefinition},
    recovery::Recovery,
    stored::{
        is_valid_object_name,
        kinds::{ID_COUNTER, ID_DEFINITION},
    },
};

/// The default start value. It is not 0, which an `AUTO_INCREMENT` column of MariaDB replaces with a generated id.
const DEFAULT_START: u64 = 1;
/// Maximum number of definitions that a client caches.
const CACHED_DEFINITIONS_MAX: usize = 10_000;
/// Maximum number of ids in one allocation. It keeps a mistaken count from exhausting a sequence.
const IDS_PER_RANGE_MAX: u64 = 1 << 40;

/// A named sequence of unique ids, from [`Client::ids`]. Cheap to clone.
///
/// ```no_run
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// // The table already has the orders up to 4999.
/// let orders = client.ids("order").start_at(5000);
/// for id in orders.take(10).await? {
///     println!("write order {id}");
/// }
///
/// // Gapless: an id that is not confirmed in time goes to another caller.
/// let invoices = client.ids("invoice");
/// let invoice = invoices.reserve(1, std::time::Duration::from_secs(60)).await?;
/// println!("write invoice {}, then confirm it", invoice.range.start);
/// invoices.confirm(&invoice).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct IdSequence {
    kv: Kv,
    name: String,
    must_exist: bool,
    definitions: Arc<DefinitionCache>,
    start_value: u64,
    /// Set once the cluster has a start value of at least `start_value`, so that later allocations do not read it
    /// again.
    start_value_stored: Arc<OnceCell<()>>,
}

/// The sequences that a client has found ready for allocations, by name. Each allocation compares what is cached, so
/// nothing is used stale.
#[derive(Debug, Default)]
struct DefinitionCache(Mutex<BTreeMap<String, CachedDefinition>>);

#[derive(Clone, Debug)]
struct CachedDefinition {
    definition: Versioned<IdSequenceDefinition>,
    no_new_recovery: Compare,
}

impl DefinitionCache {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, CachedDefinition>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what is cached, or else the assumption that there is neither a definition nor a recovery.
    fn get(&self, name: &str) -> CachedDefinition {
        self.lock().get(name).cloned().unwrap_or_else(|| CachedDefinition {
            definition: Versioned::missing(ID_DEFINITION.key(name)),
            no_new_recovery: Recovery::is_absent(),
        })
    }

    /// Caches a sequence, unless it has to be prepared.
    fn update(&self, name: &str, state: SequenceState) {
        let mut definitions = self.lock();
        if definitions.len() >= CACHED_DEFINITIONS_MAX {
            definitions.clear();
        }
        if !state.needs_preparation() {
            let no_new_recovery = state.no_new_recovery();
            definitions
                .insert(name.to_owned(), CachedDefinition { definition: state.definition, no_new_recovery });
        }
    }
}

impl Client {
    /// Returns the id sequence with this name, whose ids start at 1 or at [`IdSequence::start_at`]. The name must
    /// have 1 to 255 bytes and no control characters. The first allocation creates the sequence.
    #[must_use]
    pub fn ids(&self, name: impl Into<String>) -> IdSequence {
        IdSequence {
            kv: self.kv_in_session(SessionKind::Coordination),
            must_exist: false,
            definitions: self.extension_state(),
            name: name.into(),
            start_value: 0,
            start_value_stored: Arc::default(),
        }
    }
}

impl IdSequence {
    /// Sets the start value: no id below `start_value` is allocated. Use it for a table that already has rows.
    ///
    /// The first allocation of this handle stores the start value in the cluster. From then on it applies to all
    /// callers, and released or expired reservations below it are not reused. The cluster keeps the highest start
    /// value, and the next id never decreases, so any number of callers may pass a start value on every run.
    #[must_use]
    pub fn start_at(self, start_value: u64) -> Self {
        Self { start_value, start_value_stored: Arc::default(), ..self }
    }

    /// Makes allocations fail with [`IdSequenceError::NotFound`] instead of creating the sequence, so that a misspelt
    /// name does not start at 1. [`IdSequence::create`] and `sequor ids create` create it.
    #[must_use]
    pub fn must_exist(self) -> Self {
        Self { must_exist: true, ..self }
    }

    /// Allocates `count` consecutive ids, from 1 to 2^40. No other caller ever gets them. The end of the range is
    /// exclusive.
    ///
    /// # Errors
    ///
    /// - [`IdSequenceError::InvalidName`] or [`IdSequenceError::InvalidCount`] if an argument is out of range.
    /// - [`IdSequenceError::Paused`] after a restore or lost commits, until an operator resumes the sequence.
    /// - [`IdSequenceError::Exhausted`] if fewer than `count` ids are left.
    /// - [`IdSequenceError::NotFound`] if the sequence [must exist](Self::must_exist), and does not.
    /// - [`IdSequenceError::InvalidMax`] if the handle's start value exceeds the maximum.
    /// - [`IdSequenceError::CorruptCounter`] if another program has overwritten the sequence's keys.
    /// - [`IdSequenceError::Call`] if contention keeps the start value from being stored until the timeout.
    /// - [`IdSequenceError::Kv`] if a read or write fails, or has an unknown outcome.
    pub async fn take(&self, count: u64) -> Result<Range<u64>, IdSequenceError> {
        self.validate_and_store_start(count).await?;
        loop {
            if let Some(ids) = self.try_take(count).await? {
                return Ok(ids);
            }
            Box::pin(self.prepare()).await?;
            self.definitions.update(&self.name, Box::pin(self.read_state()).await?);
        }
    }

    /// Adds to the counter. Returns `None` if the sequence has to be prepared, and its definition read again.
    async fn try_take(&self, count: u64) -> Result<Option<Range<u64>>, IdSequenceError> {
        let CachedDefinition { definition, no_new_recovery } = self.definitions.get(&self.name);
        let key = ID_COUNTER.key(&self.name);
        let mut transaction = Transaction::new().when(definition.unchanged()).when(no_new_recovery);
        if self.must_exist {
            transaction =
                transaction.when(Compare::Version(KeyRange::One(key.clone()), CompareOp::Greater, 0));
        }
        // A missing counter counts as 0. A sequence with a stored definition always has a counter.
        let floor = if definition.is_stored() { 0 } else { DEFAULT_START + count };
        let add =
            Op::Add { key, by: count.cast_signed(), floor, limit: definition.value.max.saturating_add(1) };

        let done =
            self.kv.transact(transaction.then(add)).await.map_err(|error| match error.rejection() {
                Some(&Rejection::InvalidCounter { found: Some(next), .. }) => {
                    self.exhausted(next, count, definition.value)
                }
                Some(Rejection::InvalidCounter { key, .. }) => {
                    IdSequenceError::CorruptCounter { key: key.clone() }
                }
                _ => error.into(),
            })?;
        Ok(if let [OpResult::Added { sum }] = done.results[..] { Some(sum - count..sum) } else { None })
    }

    fn client(&self) -> &Client {
        self.kv.client()
    }

    fn not_found(&self) -> IdSequenceError {
        IdSequenceError::NotFound { name: self.name.clone() }
    }

    fn exhausted(&self, next: u64, count: u64, definition: IdSequenceDefinition) -> IdSequenceError {
        IdSequenceError::Exhausted { name: self.name.clone(), max: definition.max, next, count }
    }

    fn check_name(&self) -> Result<(), IdSequenceError> {
        if is_valid_object_name(&self.name) { Ok(()) } else { Err(IdSequenceError::InvalidName) }
    }

    fn check_request(&self, count: u64) -> Result<(), IdSequenceError> {
        self.check_name()?;
        if (1..=IDS_PER_RANGE_MAX).contains(&count) {
            Ok(())
        } else {
            Err(IdSequenceError::InvalidCount { count })
        }
    }

    /// Validates an allocation of `count` ids, and stores the start value before the handle's first allocation.
    async fn validate_and_store_start(&self, count: u64) -> Result<(), IdSequenceError> {
        self.check_request(count)?;
        if self.start_value > 0 {
            self.start_value_stored.get_or_try_init(|| Box::pin(self.prepare())).await?;
        }
        Ok(())
    }
}
