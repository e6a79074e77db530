//! Kafka's producer ids. Each holds the time of its assignment, which tells whether its producers can have expired.

use super::expiry::RETRY_WINDOW_MS;

/// Number of random bits in a producer id. The bits above them hold the minute of its assignment, and are never 0.
const RANDOM_BITS: u32 = 41;
/// Number of minutes after which those bits repeat: almost eight years.
const MINUTES_PERIOD: i64 = (1 << (63 - RANDOM_BITS)) - 1;
const MINUTE_MS: i64 = 60_000;
/// The difference between the clocks of two gateways that is tolerated.
const CLOCK_SKEW_MINUTES: i64 = 5;

/// Returns a new producer id, given a random number.
pub(in crate::kafka) fn new_producer_id(now_ms: i64, random: u64) -> i64 {
    let minute = 1 + (now_ms / MINUTE_MS).rem_euclid(MINUTES_PERIOD);
    minute << RANDOM_BITS | (random >> (u64::BITS - RANDOM_BITS)).cast_signed()
}

/// Returns whether a producer id is old enough for a gateway to have deleted one of its producers.
pub(super) fn may_have_expired(producer_id: i64, now_ms: i64) -> bool {
    let minute = producer_id >> RANDOM_BITS;
    let age_minutes = (1 + now_ms / MINUTE_MS - minute).rem_euclid(MINUTES_PERIOD);
    let old_ages = RETRY_WINDOW_MS / MINUTE_MS - CLOCK_SKEW_MINUTES..MINUTES_PERIOD - CLOCK_SKEW_MINUTES;
    minute > 0 && old_ages.contains(&age_minutes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_producer_id_tells_whether_it_may_have_expired() {
        let assigned_ms = 1_800_000_000_000;
        let id = new_producer_id(assigned_ms, u64::MAX);
        let after =
            [-5, 0, 9, 10, 2_000_000].map(|minutes| may_have_expired(id, assigned_ms + minutes * MINUTE_MS));
        assert_eq!((id >= 0, after), (true, [false, false, false, true, true]));
        assert!(!may_have_expired(9, assigned_ms), "no gateway has assigned it");
    }
}
