//! The types of locks, consumer groups and id sequences, which the leader validates before it stores them.

use super::{
    ApplicationState, ConsumerGroupState, Counter, DeadLetterOverflow, IdSequenceDefinition,
    InitialBacklogCount, StoredAllocation, StoredDeadLetter, StoredLockEntry, StoredReservation, StoredType,
    kinds,
};

/// Number of digits of an id, an offset or a day in a suffix.
const DECIMAL_DIGITS: usize = 20;

/// The types that the leader validates. The most frequently written ones come first.
pub const VALIDATED_TYPES: &[StoredType] = &[
    StoredType::new::<Counter>(kinds::ID_COUNTER).with_suffix(<[u8]>::is_empty),
    StoredType::new::<ConsumerGroupState>(kinds::GROUP_OFFSET),
    StoredType::new::<StoredLockEntry>(kinds::LOCK_ENTRY).with_suffix(is_lock_entry_suffix),
    StoredType::new::<ApplicationState>(kinds::GROUP_STATE),
    StoredType::new::<InitialBacklogCount>(kinds::GROUP_BACKLOG).with_suffix(<[u8]>::is_empty),
    StoredType::new::<StoredDeadLetter>(kinds::DEAD_LETTER).with_suffix(is_decimal),
    StoredType::new::<DeadLetterOverflow>(kinds::DEAD_LETTER_OVERFLOW).with_suffix(is_decimal),
    StoredType::new::<IdSequenceDefinition>(kinds::ID_DEFINITION).with_suffix(<[u8]>::is_empty),
    StoredType::new::<StoredAllocation>(kinds::ID_ALLOCATION).with_suffix(starts_with_decimal),
    StoredType::new::<Counter>(kinds::ID_ALLOCATION_BYTES).with_suffix(is_decimal),
    StoredType::new::<Counter>(kinds::ID_START).with_suffix(<[u8]>::is_empty),
    StoredType::new::<StoredReservation>(kinds::ID_RESERVATION).with_suffix(is_decimal),
    StoredType::new::<Counter>(kinds::ID_RESUMED).with_suffix(<[u8]>::is_empty),
];

/// Parses a suffix that consists of a number with 20 decimal digits.
#[must_use]
pub fn parse_decimal_suffix(suffix: &[u8]) -> Option<u64> {
    let has_digits = suffix.len() == DECIMAL_DIGITS && suffix.iter().all(u8::is_ascii_digit);
    str::from_utf8(suffix).ok().filter(|_| has_digits)?.parse().ok()
}

fn is_decimal(suffix: &[u8]) -> bool {
    parse_decimal_suffix(suffix).is_some()
}

fn starts_with_decimal(suffix: &[u8]) -> bool {
    suffix.get(..DECIMAL_DIGITS).is_some_and(is_decimal)
}

/// Returns whether a suffix has a number of slots other than 0, and a lease. Further digits may follow.
fn is_lock_entry_suffix(suffix: &[u8]) -> bool {
    const SLOTS_AND_LEASE_DIGITS: usize = 8 + 16;

    suffix.len() >= SLOTS_AND_LEASE_DIGITS
        && !suffix.starts_with(b"00000000")
        && suffix.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}
