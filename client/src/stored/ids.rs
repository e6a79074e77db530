//! The keys and values of id sequences.

pub(crate) use crate::protocol::stored::{
    StoredAllocation, StoredReservation,
    kinds::{
        ID_ALLOCATION as ALLOCATION, ID_ALLOCATION_BYTES as ALLOCATION_BYTES, ID_RESERVATION as RESERVATION,
        ID_RESERVATION_LEASE as RESERVATION_LEASE, ID_START as START,
    },
};
