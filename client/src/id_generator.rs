//! Unique id generation. Each range of ids is allocated to exactly one caller.
//!
//! ```text
//!   \0ids\0NAME\0           -> the first id that was never allocated
//!   \0ids\0NAME\0open\0FROM -> StoredReservation   a range that is reserved and not confirmed
//!   \0ids\0NAME\0kept\0FROM -> empty   attached to the reservation's lease: the range is free once this key is gone
//! ```
//!
//! A caller that *takes* a range owns it, and any unused ids are gaps. A caller that *reserves* a range must confirm it
//! in time. Otherwise the range goes to another caller, so that the ids are eventually gapless.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::{task::JoinHandle, time::timeout};

use crate::{
    client::{Client, REVOKE_TIMEOUT},
    core::Transaction,
    error::CallError,
    keys::{
        backoff::CasBackoff,
        kv::{Kv, KvError},
    },
    protocol::{
        Compare, CompareOp, KeyRange, KeyValue, Op, ProducerId, RangeQuery, Rejection, Revision,
        limits::NAME_BYTES_MAX,
    },
    reserved_keys::{is_valid_name, reserved_prefix},
};

/// The reason why ids could not be allocated or confirmed.
#[derive(Clone, Debug, Error)]
pub enum IdAllocationError {
    /// The reservation has expired, or was already confirmed or released. Another caller may have the range.
    #[error("the id reservation has expired, or was already confirmed or released")]
    NotReserved,
    /// The generator's counter key was reset to a lower value, so ids were allocated twice.
    #[error(
        "the id generator's counter was reset, so the ids from {from} on were allocated twice: before revision \
         {revision}, and again in that revision"
    )]
    AllocatedTwice {
        /// The first id that was allocated twice.
        from: u64,
        /// The revision of the second allocation.
        revision: Revision,
    },
    /// The name is invalid, or its ids are exhausted.
    #[error(
        "cannot allocate ids: the generator's name is invalid, or its ids are exhausted. A name has 1 to \
         {NAME_BYTES_MAX} bytes without control characters, and the highest id is {}",
        u64::MAX
    )]
    Range,
    /// A call to the cluster failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Keys could not be read or written. The ids of a request with an unknown outcome are never returned to any
    /// caller.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// A reserved range of ids, which must be confirmed or released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdReservation {
    /// The ids. The end is exclusive.
    pub range: Range<u64>,
    /// The lease that identifies the reservation. A later reservation of the same ids has another lease.
    pub claim: ProducerId,
}

/// The value of a reserved range's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredReservation {
    end: u64,
    /// The reservation's lease. The range must be confirmed before the lease expires. 0 if the range was released.
    lease: ProducerId,
}

impl StoredReservation {
    fn value(&self) -> Bytes {
        postcard::to_stdvec(self).expect("a claim always serializes").into()
    }
}

/// A range that was reserved and is not confirmed.
struct UnconfirmedRange {
    range: Range<u64>,
    /// Whether the reservation is still valid.
    is_reserved: bool,
    /// The revision that wrote the range's key.
    modified: Revision,
}

/// The allocation state of an id generator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdGeneratorStatus {
    /// The first id that was never allocated.
    pub next: u64,
    /// Ranges that are reserved and not confirmed.
    pub reserved: Vec<Range<u64>>,
    /// Ranges that were released or not confirmed in time. The next reservations reuse them.
    pub free: Vec<Range<u64>>,
    /// Number of allocations in the retained key history, which were verified not to overlap.
    pub verified: u64,
    /// The first id of the verified allocations.
    pub verified_from: u64,
}

/// A named generator of unique ids, from [`Client::ids`].
///
/// ```no_run
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let ids = client.ids("order");
/// println!("allocated ten ids: {:?}", ids.take(10).await?);
///
/// // Gapless: an id that is not confirmed in time goes to another caller.
/// let invoice = ids.reserve(1, std::time::Duration::from_secs(60)).await?;
/// println!("write invoice {}, then confirm it", invoice.range.start);
/// ids.confirm(&invoice).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct IdGenerator {
    client: Client,
    kv: Kv,
    name: String,
}

impl IdGenerator {
    /// Allocates `count` consecutive ids, at least one. No other caller ever gets them.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::Range`] if the name is invalid or the ids are exhausted, and
    /// [`IdAllocationError::Kv`] if the write fails or has an unknown outcome.
    pub async fn take(&self, count: u64) -> Result<Range<u64>, IdAllocationError> {
        let count = count.max(1);
        let by = i64::try_from(count)
            .ok()
            .filter(|_| is_valid_name(&self.name))
            .ok_or(IdAllocationError::Range)?;
        match self.kv.add(self.key(), by).await {
            Ok(end) => Ok(end - count..end),
            Err(error) if matches!(error.rejection(), Some(Rejection::InvalidCounter { .. })) => {
                Err(IdAllocationError::Range)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reserves up to `count` consecutive ids for `time` (500 ms to an hour). Expired and released reservations are
    /// reused first.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::Range`] if the name is invalid or the ids are exhausted. Returns
    /// [`IdAllocationError::Call`] if the lease cannot be granted or contention lasts until the timeout, and
    /// [`IdAllocationError::Kv`] if a read or write fails.
    pub async fn reserve(&self, count: u64, time: Duration) -> Result<IdReservation, IdAllocationError> {
        if !is_valid_name(&self.name) {
            return Err(IdAllocationError::Range);
        }
        let (count, mut backoff) = (count.max(1), CasBackoff::new(&self.client));
        let mut claim = self.client.grant(time).await?;
        loop {
            match self.try_to_reserve(count, claim).await {
                Ok(Some(range)) => return Ok(IdReservation { range, claim }),
                Ok(None) => backoff.pause().await?,
                // The lease expired during contention, or while this process was paused.
                Err(IdAllocationError::Kv(error))
                    if matches!(error.rejection(), Some(Rejection::NoSuchLease { .. })) =>
                {
                    backoff.pause().await?;
                    claim = self.client.grant(time).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reserves a free range, or else new ids. Returns `None` if another client won the race.
    async fn try_to_reserve(
        &self,
        count: u64,
        claim: ProducerId,
    ) -> Result<Option<Range<u64>>, IdAllocationError> {
        let open = |start, end, lease| {
            Op::put(self.range_key("open", start), StoredReservation { end, lease }.value())
        };
        let (range, take) = match self.unconfirmed_ranges().await?.into_iter().find(|open| !open.is_reserved)
        {
            Some(UnconfirmedRange { range, modified, .. }) => {
                let end = range.end.min(range.start.saturating_add(count));
                let key = KeyRange::One(self.range_key("open", range.start));
                let unchanged = Transaction::new().when(Compare::Modified(key, CompareOp::Equal, modified));
                let rest = (end < range.end).then(|| open(end, range.end, ProducerId(0)));
                (range.start..end, rest.into_iter().fold(unchanged, Transaction::then))
            }
            None => {
                let next = self.kv.get(self.key()).await?;
                let (start, modified) = match &next {
                    Some(next) => (parse_counter(next)?, next.modified),
                    None => (0, Revision(0)),
                };
                let end = start.checked_add(count).ok_or(IdAllocationError::Range)?;
                let unchanged = Compare::Modified(KeyRange::One(self.key()), CompareOp::Equal, modified);
                (start..end, Transaction::new().when(unchanged).then(Op::put(self.key(), end.to_string())))
            }
        };
        let marker = Op::put(self.range_key("kept", range.start), "").with_lease(claim);
        let take = take.then(open(range.start, range.end, claim)).then(marker);
        Ok(self.kv.transact(take).await?.failed_compare.is_none().then_some(range))
    }

    /// Confirms that reserved ids are used, so that no other caller gets them. The call is idempotent as long as the
    /// brokers retain the key history ([`Kv::set_retention`]).
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::NotReserved`] if the reservation is no longer valid. Another caller may then use
    /// the ids.
    pub async fn confirm(&self, reserved: &IdReservation) -> Result<(), IdAllocationError> {
        match self
            .finish_reservation(
                reserved,
                Op::delete(KeyRange::One(self.range_key("open", reserved.range.start))),
            )
            .await
        {
            Err(IdAllocationError::NotReserved) if self.was_confirmed(reserved).await? => Ok(()),
            result => result,
        }
    }

    /// Returns whether this reservation was the most recent one for its range and was confirmed. Only a confirmation
    /// deletes the range's key.
    async fn was_confirmed(
        &self,
        IdReservation { range, claim }: &IdReservation,
    ) -> Result<bool, IdAllocationError> {
        let own = StoredReservation { end: range.end, lease: *claim }.value();
        let history = self.kv.history(self.range_key("open", range.start), None, 2).await?.page.items;
        Ok(matches!(&history[..], [deleted, last] if deleted.value.is_none() && last.value == Some(own)))
    }

    /// Releases reserved ids, so that the next reservation gets them immediately.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::NotReserved`] if the reservation is no longer valid.
    pub async fn release(&self, reserved: &IdReservation) -> Result<(), IdAllocationError> {
        let free = StoredReservation { end: reserved.range.end, lease: ProducerId(0) };
        self.finish_reservation(
            reserved,
            Op::put(self.range_key("open", reserved.range.start), free.value()),
        )
        .await?;
        // The lease is no longer needed. If the revocation fails, the lease expires by itself.
        let _timed_out = timeout(REVOKE_TIMEOUT, self.client.revoke(reserved.claim)).await;
        Ok(())
    }

    async fn finish_reservation(
        &self,
        IdReservation { range, claim }: &IdReservation,
        op: Op,
    ) -> Result<(), IdAllocationError> {
        let own = StoredReservation { end: range.end, lease: *claim }.value();
        let ours = Compare::Value(KeyRange::One(self.range_key("open", range.start)), CompareOp::Equal, own);
        let delete_marker = Op::delete(KeyRange::One(self.range_key("kept", range.start)));
        let done = self.kv.transact(Transaction::new().when(ours).then(op).then(delete_marker)).await?;
        if done.failed_compare.is_none() { Ok(()) } else { Err(IdAllocationError::NotReserved) }
    }

    /// Returns the allocation state, and checks the key history for ids that were allocated twice.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::AllocatedTwice`] if the counter was set back, [`IdAllocationError::Range`] if it is
    /// not a number, and [`IdAllocationError::Kv`] if a read fails.
    pub async fn stats(&self) -> Result<IdGeneratorStatus, IdAllocationError> {
        let next = self.kv.get(self.key()).await?.as_ref().map_or(Ok(0), parse_counter)?;
        let (verified, verified_from) = self.verify_history().await?;
        let mut stats = IdGeneratorStatus { next, verified, verified_from, ..IdGeneratorStatus::default() };
        for UnconfirmedRange { range, is_reserved, .. } in self.unconfirmed_ranges().await? {
            if is_reserved { stats.reserved.push(range) } else { stats.free.push(range) }
        }
        Ok(stats)
    }

    /// Walks back through the counter's history, and checks that it only increased. Returns the number of verified
    /// allocations and the first id of the oldest one.
    async fn verify_history(&self) -> Result<(u64, u64), IdAllocationError> {
        let (mut count, mut newer, mut before) = (0, None::<KeyValue>, None);
        loop {
            let page = self.kv.history(self.key(), before, 0).await?.page;
            for item in page.items {
                let end = parse_counter(&item)?;
                if let Some(newer) =
                    newer.filter(|newer| parse_counter(newer).is_ok_and(|newer| newer <= end))
                {
                    return Err(IdAllocationError::AllocatedTwice {
                        from: parse_counter(&newer)?,
                        revision: newer.modified,
                    });
                }
                (count, before) = (count + 1, Some(item.modified));
                newer = Some(item);
            }
            if page.rest.is_none() {
                break;
            }
        }
        Ok(match newer {
            Some(first) if first.version == 1 => (count, 0),
            // The counter value from before the oldest retained allocation was compacted, so that allocation cannot be
            // verified.
            Some(first) => (count - 1, parse_counter(&first)?),
            None => (0, 0),
        })
    }

    /// Returns an allocator that prefetches `block` ids at a time, for applications that need millions of ids.
    #[must_use]
    pub fn allocator(&self, block: u64) -> PrefetchingIdGenerator {
        PrefetchingIdGenerator { ids: self.clone(), block: block.max(1), remaining: 0..0, fetching: None }
    }

    /// Returns the unconfirmed ranges in ascending order.
    async fn unconfirmed_ranges(&self) -> Result<Vec<UnconfirmedRange>, IdAllocationError> {
        let (marker, open) = (self.range_prefix("kept"), self.range_prefix("open"));
        let both = KeyRange::between(marker.clone(), [&open[..], b"~"].concat());
        let items = self.kv.all(RangeQuery::new(both)).await?.page.items;
        let start = |prefix: &Bytes, item: &KeyValue| {
            std::str::from_utf8(item.key.strip_prefix(&prefix[..])?).ok()?.parse::<u64>().ok()
        };
        let reserved: BTreeSet<_> = items.iter().filter_map(|item| start(&marker, item)).collect();
        let read = |item: &KeyValue| {
            let start = start(&open, item)?;
            let StoredReservation { end, .. } = postcard::from_bytes(item.value.as_ref()?).ok()?;
            Some(UnconfirmedRange {
                range: start..end,
                is_reserved: reserved.contains(&start),
                modified: item.modified,
            })
        };
        Ok(items.iter().filter_map(read).collect())
    }

    fn key(&self) -> Bytes {
        reserved_prefix("ids", &self.name)
    }

    fn range_prefix(&self, kind: &str) -> Bytes {
        [&self.key()[..], kind.as_bytes(), b"\0"].concat().into()
    }

    fn range_key(&self, kind: &str, start: u64) -> Bytes {
        [&self.range_prefix(kind)[..], format!("{start:020}").as_bytes()].concat().into()
    }
}

fn parse_counter(item: &KeyValue) -> Result<u64, IdAllocationError> {
    let text = item.value.as_deref().and_then(|value| std::str::from_utf8(value).ok());
    text.and_then(|text| text.parse().ok()).ok_or(IdAllocationError::Range)
}

/// Returns ids one at a time from prefetched blocks. Created by [`IdGenerator::allocator`]. The ids that remain when it
/// is dropped are never used.
#[derive(Debug)]
pub struct PrefetchingIdGenerator {
    ids: IdGenerator,
    block: u64,
    remaining: Range<u64>,
    fetching: Option<JoinHandle<Result<Range<u64>, IdAllocationError>>>,
}

impl PrefetchingIdGenerator {
    /// Returns the next id. Waits only if the prefetched ids have run out.
    ///
    /// # Errors
    ///
    /// Returns the error of [`IdGenerator::take`] if a block cannot be fetched. The next call retries.
    pub async fn next(&mut self) -> Result<u64, IdAllocationError> {
        loop {
            if self.fetching.is_none() && self.remaining.end - self.remaining.start <= self.block / 2 {
                let (ids, block) = (self.ids.clone(), self.block);
                self.fetching = Some(self.ids.client.spawn(|_| async move { ids.take(block).await }));
            }
            if let Some(next) = self.remaining.next() {
                return Ok(next);
            }
            let fetching = self.fetching.as_mut().expect("the fetch was started above");
            let fetched = fetching.await.unwrap_or(Err(IdAllocationError::Call(CallError::Closed)));
            self.fetching = None;
            self.remaining = fetched?;
        }
    }
}

impl Client {
    /// Returns the id generator with this name, whose ids start at 0. The name must have 1 to 255 bytes and no control
    /// characters.
    #[must_use]
    pub fn ids(&self, name: impl Into<String>) -> IdGenerator {
        IdGenerator { client: self.clone(), kv: self.kv(), name: name.into() }
    }
}
