//! Unique id generation. Each range of ids is allocated to exactly one caller.
//!
//! A caller that *takes* a range owns it, and any unused ids are gaps. A caller that *reserves* a range must confirm it
//! in time. Otherwise the range goes to another caller, so that the ids are eventually gapless.
//!
//! | file | contents |
//! |---|---|
//! | `stored_state.rs` | the keys of a generator |
//! | `reservation.rs` | gapless ids: reserve, confirm and release |
//! | `prefetch.rs` | single ids from prefetched blocks |
//! | `audit.rs` | checks the key history for ids that were allocated twice |

mod audit;
mod error;
mod prefetch;
mod reservation;
mod stored_state;

use std::{ops::Range, sync::Arc};

use tokio::sync::OnceCell;

use self::stored_state::GeneratorState;
pub use self::{
    audit::IdGeneratorStatus, error::IdAllocationError, prefetch::PrefetchingIdGenerator,
    reservation::IdReservation,
};
use crate::{
    client::Client,
    core::Transaction,
    keys::{backoff::CasBackoff, kv::Kv},
    protocol::Rejection,
    stored::is_valid_object_name,
};

/// Maximum number of ids in one allocation. It keeps a mistaken count from exhausting a generator.
const IDS_PER_RANGE_MAX: u64 = 1 << 40;

/// A named generator of unique ids, from [`Client::ids`].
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
pub struct IdGenerator {
    client: Client,
    kv: Kv,
    name: String,
    start_value: u64,
    /// Set once the cluster has a start value of at least `start_value`, so that later allocations do not read it
    /// again.
    start_value_stored: Arc<OnceCell<()>>,
}

impl Client {
    /// Returns the id generator with this name, whose ids start at 0 or at [`IdGenerator::start_at`]. The name must
    /// have 1 to 255 bytes and no control characters.
    #[must_use]
    pub fn ids(&self, name: impl Into<String>) -> IdGenerator {
        IdGenerator {
            client: self.clone(),
            kv: self.kv(),
            name: name.into(),
            start_value: 0,
            start_value_stored: Arc::default(),
        }
    }
}

impl IdGenerator {
    /// Sets the start value: no id below `start_value` is allocated. Use it for a table that already has rows.
    ///
    /// The first allocation of this handle stores the start value in the cluster. From then on it applies to all
    /// callers, and released or expired reservations below it are not reused. The cluster keeps the highest start
    /// value, and the next id never decreases, so any number of callers may pass a start value on every run.
    #[must_use]
    pub fn start_at(self, start_value: u64) -> Self {
        Self { start_value, start_value_stored: Arc::default(), ..self }
    }

    /// Allocates `count` consecutive ids, from 1 to 2^40. No other caller ever gets them. The end of the range is
    /// exclusive.
    ///
    /// # Errors
    ///
    /// - [`IdAllocationError::InvalidName`] or [`IdAllocationError::InvalidCount`] if an argument is out of range.
    /// - [`IdAllocationError::Exhausted`] if fewer than `count` ids are left.
    /// - [`IdAllocationError::CorruptCounter`] if another program has overwritten the generator's keys.
    /// - [`IdAllocationError::Call`] if contention keeps the start value from being stored until the timeout.
    /// - [`IdAllocationError::Kv`] if a read or write fails, or has an unknown outcome.
    pub async fn take(&self, count: u64) -> Result<Range<u64>, IdAllocationError> {
        self.validate_and_store_start(count).await?;
        match self.kv.add(self.counter_key(), count.cast_signed()).await {
            Ok(end) => Ok(end - count..end),
            Err(error) => Err(match error.rejection() {
                Some(&Rejection::InvalidCounter { found: Some(next), .. }) => {
                    IdAllocationError::Exhausted { next, count }
                }
                Some(Rejection::InvalidCounter { key, .. }) => {
                    IdAllocationError::CorruptCounter { key: key.clone() }
                }
                _ => error.into(),
            }),
        }
    }

    fn check_name(&self) -> Result<(), IdAllocationError> {
        if is_valid_object_name(&self.name) { Ok(()) } else { Err(IdAllocationError::InvalidName) }
    }

    /// Validates an allocation of `count` ids, and stores the start value before the handle's first allocation.
    async fn validate_and_store_start(&self, count: u64) -> Result<(), IdAllocationError> {
        self.check_name()?;
        if !(1..=IDS_PER_RANGE_MAX).contains(&count) {
            return Err(IdAllocationError::InvalidCount { count });
        }
        if self.start_value > 0 {
            self.start_value_stored.get_or_try_init(|| self.store_start_value()).await?;
        }
        Ok(())
    }

    /// Raises the stored start value and the next id to this handle's start value, if they are lower. Each is written
    /// by compare-and-set, so neither ever decreases.
    async fn store_start_value(&self) -> Result<(), IdAllocationError> {
        let mut backoff = CasBackoff::new(&self.client);
        loop {
            let GeneratorState { start_value, next_id, .. } = self.read_state().await?;
            let too_low =
                [start_value, next_id].into_iter().filter(|counter| counter.value < self.start_value);
            let raise = too_low.fold(None, |raise: Option<Transaction>, counter| {
                Some(counter.compare_and_set(raise.unwrap_or_default(), self.start_value))
            });
            let Some(raise) = raise else { return Ok(()) };
            if self.kv.transact(raise).await?.failed_compare.is_none() {
                return Ok(());
            }
            backoff.sleep_after_conflict().await?;
        }
    }
}
