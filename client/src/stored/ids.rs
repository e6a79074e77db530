//! The keys and values of id sequences that only clients read.

use serde::{Deserialize, Serialize};

use super::{KeyKind, Namespace, StoredValue, kinds};
use crate::protocol::LeaseId;

/// A [`Counter`](super::Counter) with the start value: no lower id is allocated any more.
pub(crate) const START: KeyKind = Namespace::IDS.kind("start");
/// A [`StoredReservation`]. The suffix is its first id.
pub(crate) const RESERVATION: KeyKind = kinds::ID_RESERVATION;
/// An empty key that is attached to the lease of a reservation. The range is free once this key is gone.
pub(crate) const RESERVATION_LEASE: KeyKind = Namespace::IDS.kind("reservation-lease");
/// A [`StoredAllocation`]. The suffix is the number of the day since the Unix epoch, and the idempotency key.
pub(crate) const ALLOCATION: KeyKind = kinds::ID_ALLOCATION;
/// A [`Counter`](super::Counter) with the size of one day's allocations in bytes. The suffix is the number of the day.
pub(crate) const ALLOCATION_BYTES: KeyKind = Namespace::IDS.kind("allocation-bytes");

/// The range of ids that was allocated with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredAllocation {
    pub(crate) first: u64,
    pub(crate) count: u64,
}

impl StoredValue for StoredAllocation {
    const FORMAT: u8 = 1;
}

/// A range of ids that is reserved and not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredReservation {
    /// The first id after the range.
    pub end: u64,
    /// The reservation's lease. The range must be confirmed before the lease expires. 0 if the range was released.
    pub(crate) lease: LeaseId,
}

impl StoredValue for StoredReservation {
    const FORMAT: u8 = 1;
}
