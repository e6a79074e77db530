//! Gapless ids: a caller reserves a range with a lease, and then confirms or releases it.

use std::{fmt, ops::Range, str::FromStr, time::Duration};

use tokio::time::timeout;

use super::{IdSequence, IdSequenceError, stored_state::UnconfirmedRange};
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
        kinds::{CLUSTER, ID_COUNTER, ID_DEFINITION, RECOVERY_STATE},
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
    type Err = IdSequenceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (range, claim) = text.split_once('/')?;
            let (first, last) = range.split_once('-')?;
            let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
            Some(Self { range, claim: LeaseId(claim.parse().ok()?) })
        };
        parse().filter(|parsed| !parsed.range.is_empty()).ok_or(IdSequenceError::InvalidReservation)
    }
}

impl IdSequence {
    /// Reserves up to `count` consecutive ids (1 to 2^40) for `ttl` (500 ms to an hour). Expired and released
    /// reservations are reused first.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::InvalidTtl`] if `ttl` is out of range, and [`IdSequenceError::Call`] if the lease
    /// cannot be granted or contention lasts until the timeout. Otherwise fails like [`IdSequence::take`].
    pub async fn reserve(&self, count: u64, ttl: Duration) -> Result<IdReservation, IdSequenceError> {
        if !(SESSION_TTL_MS_MIN.into()..=SESSION_TTL_MS_MAX.into()).contains(&ttl.as_millis()) {
            return Err(IdSequenceError::InvalidTtl { ttl });
        }

        self.validate_and_store_start(count).await?;
        let mut claim = self.client().leases().grant(ttl).await?;
        let reserved = self.reserve_with_retries(count, ttl, &mut claim).await;
        if reserved.is_err() {
            self.revoke_unneeded(claim).await;
        }
        Ok(IdReservation { range: reserved?, claim })
    }

    /// Reserves a range with the lease `claim`, which is replaced if it expires.
    async fn reserve_with_retries(
        &self,
        count: u64,
        ttl: Duration,
        claim: &mut LeaseId,
    ) -> Result<Range<u64>, IdSequenceError> {
        let mut backoff = CasBackoff::new(self.client());
        loop {
            match self.try_to_reserve(count, *claim).await {
                Ok(Some(range)) => return Ok(range),
                Ok(None) => backoff.sleep_after_conflict().await?,
                // The lease expired during contention, or while this process was paused.
                Err(IdSequenceError::Kv(error))
                    if matches!(error.rejection(), Some(Rejection::NoSuchLease { .. })) =>
                {
                    backoff.sleep_after_conflict().await?;
                    *claim = self.client().leases().grant(ttl).await?;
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
    ) -> Result<Option<Range<u64>>, IdSequenceError> {
        let open = |start_value, end, lease| {
            Op::put(self.range_key(RESERVATION, start_value), StoredReservation { end, lease }.encode())
        };
        let state = self.read_state().await?;
        if state.needs_preparation() || (self.must_exist && !state.exists()) {
            self.prepare().await?;
            return Ok(None);
        }

        let reusable =
            state.unconfirmed_ranges.iter().find_map(|open| Some((open, open.free_ids(state.start.value)?)));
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
                let next = state.next.value;
                if state.definition.value.remaining_ids(next) < count {
                    return Err(self.exhausted(next, count, state.definition.value));
                }
                let end = next + count;
                let raise = Op::Add { key: ID_COUNTER.key(&self.name), by: 0, floor: end, limit: end };
                (next..end, Transaction::new().when(state.next.unchanged()).then(raise))
            }
        };

        let marker = Op::put(self.range_key(RESERVATION_LEASE, range.start), "").with_lease(claim);
        let take = take
            .when(state.definition.unchanged())
            .when(state.start.unchanged())
            .when(state.no_new_recovery())
            .then(open(range.start, range.end, claim))
            .then(marker);
        Ok(self.kv.transact(take).await?.failed_compare.is_none().then_some(range))
    }

    /// Confirms that reserved ids are used, so that no other caller gets them. The call is idempotent as long as the
    /// brokers retain the key history ([`Kv::set_retention`](crate::Kv::set_retention)).
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::NotReserved`] if the reservation is no longer valid. Another caller may then use
    /// the ids. Returns [`IdSequenceError::ConfirmationUnknown`] if the history no longer shows whether an earlier call
    /// has succeeded, [`IdSequenceError::InvalidName`] if the sequence's name is invalid, and
    /// [`IdSequenceError::Kv`] if a read or write fails: confirm again.
    pub async fn confirm(&self, reserved: &IdReservation) -> Result<(), IdSequenceError> {
        match self
            .finish_reservation(
                reserved,
                Op::delete(KeyRange::One(self.range_key(RESERVATION, reserved.range.start))),
            )
            .await
        {
            Err(IdSequenceError::NotReserved) if self.was_confirmed(reserved).await? => {}
            result => result?,
        }
        self.revoke_unneeded(reserved.claim).await;
        Ok(())
    }

    /// Returns whether this reservation was the most recent one for its range and was confirmed.
    async fn was_confirmed(
        &self,
        IdReservation { range, claim }: &IdReservation,
    ) -> Result<bool, IdSequenceError> {
        let own = StoredReservation { end: range.end, lease: *claim }.encode();
        let last_versions = async || self.kv.history(self.range_key(RESERVATION, range.start), None, 2).await;
        let history = last_versions().await?.page.items;
        let deleted = match &history[..] {
            [current, ..] if current.value.is_some() => return Ok(false),
            [deleted, last] if last.value == Some(own) => deleted,
            [_, _] => return Ok(false),
            _ if self.read_state().await?.next.value < range.end => return Ok(false),
            _ => return Err(IdSequenceError::ConfirmationUnknown),
        };

        // Deleting the sequence or setting it back also deletes the range's key, together with a new definition.
        // So does the start of a recovery.
        for key in [ID_DEFINITION.key(&self.name), RECOVERY_STATE.key(CLUSTER)] {
            let versions = self.kv.history(key, Some(deleted.modified.plus(1)), 1).await?.page.items;
            if versions.iter().any(|version| version.modified == deleted.modified) {
                return Ok(false);
            }
        }

        // A compaction between the reads could have hidden such a version.
        if last_versions().await?.page.items == history {
            Ok(true)
        } else {
            Err(IdSequenceError::ConfirmationUnknown)
        }
    }

    /// Releases reserved ids, so that the next reservation gets them immediately.
    ///
    /// # Errors
    ///
    /// Returns [`IdSequenceError::NotReserved`] if the reservation is no longer valid,
    /// [`IdSequenceError::InvalidName`] if the sequence's name is invalid, and [`IdSequenceError::Kv`] if the
    /// write fails.
    pub async fn release(&self, reserved: &IdReservation) -> Result<(), IdSequenceError> {
        let free = StoredReservation { end: reserved.range.end, lease: LeaseId(0) };
        self.finish_reservation(
            reserved,
            Op::put(self.range_key(RESERVATION, reserved.range.start), free.encode()),
        )
        .await?;
        self.revoke_unneeded(reserved.claim).await;
        Ok(())
    }

    /// Revokes the lease of a finished reservation. If that fails, the lease expires by itself.
    async fn revoke_unneeded(&self, lease: LeaseId) {
        let _best_effort = timeout(REVOKE_TIMEOUT, self.client().leases().revoke(lease)).await;
    }

    async fn finish_reservation(
        &self,
        IdReservation { range, claim }: &IdReservation,
        op: Op,
    ) -> Result<(), IdSequenceError> {
        self.check_name()?;
        let own = StoredReservation { end: range.end, lease: *claim }.encode();
        let ours =
            Compare::Value(KeyRange::One(self.range_key(RESERVATION, range.start)), CompareOp::Equal, own);
        let delete_marker = Op::delete(KeyRange::One(self.range_key(RESERVATION_LEASE, range.start)));
        let done = self.kv.transact(Transaction::new().when(ours).then(op).then(delete_marker)).await?;
        if done.failed_compare.is_none() { Ok(()) } else { Err(IdSequenceError::NotReserved) }
    }
}
