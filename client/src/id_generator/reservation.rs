//! Gapless ids: a caller reserves a range with a lease, and then confirms or releases it.

use std::{fmt, ops::Range, str::FromStr, time::Duration};

use tokio::time::timeout;

use super::{
    IdAllocationError, IdGenerator,
    stored_state::{GeneratorState, UnconfirmedRange},
};
use crate::{
    client::REVOKE_TIMEOUT,
    core::Transaction,
    keys::backoff::CasBackoff,
    protocol::{
        Compare, CompareOp, KeyRange, LeaseId, Op, Rejection,
        limits::{SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN},
    },
    stored::{
        StoredValue as _,
        ids::{RESERVATION, RESERVATION_LEASE, StoredReservation},
    },
};

/// A reserved range of ids, which must be confirmed or released.
///
/// To pass a reservation to another process, use its text form `FIRST-LAST/LEASE`, in which `LAST` is inclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdReservation {
    /// The ids. The end is exclusive.
    pub range: Range<u64>,
    /// The lease that identifies the reservation. A later reservation of the same ids has another lease.
    pub claim: LeaseId,
}

impl fmt::Display for IdReservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}/{}", self.range.start, self.range.end.saturating_sub(1), self.claim.0)
    }
}

impl FromStr for IdReservation {
    type Err = IdAllocationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (range, claim) = text.split_once('/')?;
            let (first, last) = range.split_once('-')?;
            let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
            Some(Self { range, claim: LeaseId(claim.parse().ok()?) })
        };
        parse().filter(|parsed| !parsed.range.is_empty()).ok_or(IdAllocationError::InvalidReservation)
    }
}

impl IdGenerator {
    /// Reserves up to `count` consecutive ids (1 to 2^40) for `ttl` (500 ms to an hour). Expired and released
    /// reservations are reused first.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::InvalidTtl`] if `ttl` is out of range, and [`IdAllocationError::Call`] if the lease
    /// cannot be granted or contention lasts until the timeout. Otherwise fails like [`IdGenerator::take`].
    pub async fn reserve(&self, count: u64, ttl: Duration) -> Result<IdReservation, IdAllocationError> {
        if !(SESSION_TTL_MS_MIN.into()..=SESSION_TTL_MS_MAX.into()).contains(&ttl.as_millis()) {
            return Err(IdAllocationError::InvalidTtl { ttl });
        }

        self.validate_and_store_start(count).await?;
        let mut backoff = CasBackoff::new(&self.client);
        let mut claim = self.client.leases().grant(ttl).await?;
        loop {
            match self.try_to_reserve(count, claim).await {
                Ok(Some(range)) => return Ok(IdReservation { range, claim }),
                Ok(None) => backoff.sleep_after_conflict().await?,
                // The lease expired during contention, or while this process was paused.
                Err(IdAllocationError::Kv(error))
                    if matches!(error.rejection(), Some(Rejection::NoSuchLease { .. })) =>
                {
                    backoff.sleep_after_conflict().await?;
                    claim = self.client.leases().grant(ttl).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reserves a free range, or else new ids. Returns `None` if another client won the race.
    async fn try_to_reserve(
        &self,
        count: u64,
        claim: LeaseId,
    ) -> Result<Option<Range<u64>>, IdAllocationError> {
        let open = |start_value, end, lease| {
            Op::put(self.range_key(RESERVATION, start_value), StoredReservation { end, lease }.encode())
        };
        let GeneratorState { start_value, next_id, unconfirmed_ranges } = self.read_state().await?;
        let reusable =
            unconfirmed_ranges.iter().find_map(|open| Some((open, open.free_ids(start_value.value)?)));
        let (range, take) = match reusable {
            Some((UnconfirmedRange { range: whole, modified_revision, .. }, free)) => {
                let end = free.end.min(free.start.saturating_add(count));
                let key = KeyRange::One(self.range_key(RESERVATION, whole.start));
                let unchanged =
                    Transaction::new().when(Compare::Modified(key, CompareOp::Equal, *modified_revision));
                // The ids below the start value keep their key, because its deletion would count as a confirmation.
                let rest =
                    [whole.start..free.start, end..whole.end].into_iter().filter(|ids| !ids.is_empty());
                let rest = rest.map(|ids| open(ids.start, ids.end, LeaseId(0)));
                (free.start..end, rest.fold(unchanged, Transaction::then))
            }
            None => {
                let exhausted = IdAllocationError::Exhausted { next: next_id.value, count };
                let end = next_id.value.checked_add(count).ok_or(exhausted)?;
                (next_id.value..end, next_id.compare_and_set(Transaction::new(), end))
            }
        };
        let marker = Op::put(self.range_key(RESERVATION_LEASE, range.start), "").with_lease(claim);
        let take = take.then(open(range.start, range.end, claim)).then(marker);
        Ok(self.kv.transact(take).await?.failed_compare.is_none().then_some(range))
    }

    /// Confirms that reserved ids are used, so that no other caller gets them. The call is idempotent as long as the
    /// brokers retain the key history ([`Kv::set_retention`](crate::Kv::set_retention)).
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::NotReserved`] if the reservation is no longer valid. Another caller may then use
    /// the ids. Returns [`IdAllocationError::InvalidName`] if the generator's name is invalid, and
    /// [`IdAllocationError::Kv`] if a read or write fails: confirm again.
    pub async fn confirm(&self, reserved: &IdReservation) -> Result<(), IdAllocationError> {
        match self
            .finish_reservation(
                reserved,
                Op::delete(KeyRange::One(self.range_key(RESERVATION, reserved.range.start))),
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
        let own = StoredReservation { end: range.end, lease: *claim }.encode();
        let history = self.kv.history(self.range_key(RESERVATION, range.start), None, 2).await?.page.items;
        Ok(matches!(&history[..], [deleted, last] if deleted.value.is_none() && last.value == Some(own)))
    }

    /// Releases reserved ids, so that the next reservation gets them immediately.
    ///
    /// # Errors
    ///
    /// Returns [`IdAllocationError::NotReserved`] if the reservation is no longer valid,
    /// [`IdAllocationError::InvalidName`] if the generator's name is invalid, and [`IdAllocationError::Kv`] if the
    /// write fails.
    pub async fn release(&self, reserved: &IdReservation) -> Result<(), IdAllocationError> {
        let free = StoredReservation { end: reserved.range.end, lease: LeaseId(0) };
        self.finish_reservation(
            reserved,
            Op::put(self.range_key(RESERVATION, reserved.range.start), free.encode()),
        )
        .await?;
        // The lease is no longer needed. If the revocation fails, the lease expires by itself.
        let _timed_out = timeout(REVOKE_TIMEOUT, self.client.leases().revoke(reserved.claim)).await;
        Ok(())
    }

    async fn finish_reservation(
        &self,
        IdReservation { range, claim }: &IdReservation,
        op: Op,
    ) -> Result<(), IdAllocationError> {
        self.check_name()?;
        let own = StoredReservation { end: range.end, lease: *claim }.encode();
        let ours =
            Compare::Value(KeyRange::One(self.range_key(RESERVATION, range.start)), CompareOp::Equal, own);
        let delete_marker = Op::delete(KeyRange::One(self.range_key(RESERVATION_LEASE, range.start)));
        let done = self.kv.transact(Transaction::new().when(ours).then(op).then(delete_marker)).await?;
        if done.failed_compare.is_none() { Ok(()) } else { Err(IdAllocationError::NotReserved) }
    }
}
