//! Helpers that draw random values from the seeded generator.

use rand_chacha::{ChaCha8Rng, rand_core::Rng};

/// Returns true with a probability of `per_mille` per thousand. Draws a number even if the result is certain, so that
/// the rest of a run stays the same when a fault is disabled.
pub(super) fn chance_per_mille(random: &mut ChaCha8Rng, per_mille: u64) -> bool {
    random.next_u64() % 1000 < per_mille
}

/// Draws a number from `low` to `high`, inclusive.
pub(super) fn random_in_range(random: &mut ChaCha8Rng, (low, high): (u64, u64)) -> u64 {
    debug_assert!(low <= high);
    low + random.next_u64() % (high - low + 1)
}

/// Picks one of `items`, which must not be empty.
pub(super) fn pick<'a, T>(random: &mut ChaCha8Rng, items: &'a [T]) -> &'a T {
    let last = items.len() as u64 - 1;
    &items[usize::try_from(random_in_range(random, (0, last))).expect("an index fits a usize")]
}
