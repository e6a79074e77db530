//! Enforces per-principal rate limits, such as `limit requests:1000/s`, and connection limits.
//!
//! ```text
//!   request ──► is the principal within its rate limit? ──► the request is decoded and evaluated
//!                              └──► "try again in 300 ms"
//! ```
//!
//! The limiter is a token bucket in the form of the generic cell rate algorithm (GCRA). Each request has a cost in
//! time, and a principal may be at most one second in debt. After a pause it can therefore send a burst of one second's
//! worth. A larger request is admitted too, and is followed by a longer wait.
//!
//! Each broker limits independently, in memory only. Nothing is written to the log.
//!
//! Storage quotas are derived from the state machine (`cluster/quotas.rs`), and are therefore the same on all brokers.

use std::collections::BTreeMap;

use sequor_protocol::{QuotaKind, Rejection, limits::principal_share};
use sequor_state::cluster::{
    authorization::{AclTable, Principal},
    quotas::{RETRY_AFTER_MS, quota_exceeded_rejection},
};

use super::{client_principals::ClientRegistry, time::MonotonicTime};

/// The burst size of a rate limit, in microseconds: how far a principal may run ahead of its rate.
const BURST_US: u64 = 1_000_000;
/// The default connection limit for a principal without an ACL, so that it cannot crowd out others.
const UNKNOWN_PRINCIPAL_CONNECTIONS_MAX: u64 = 16;
/// Number of tracked principals above which the rate limiter evicts those whose token buckets are full.
const TRACKED_PRINCIPALS_MAX: usize = 1024;

/// The token buckets of each principal, by name: one for requests and one for bytes.
#[derive(Debug, Default)]
pub(super) struct RateLimiter(BTreeMap<String, [TokenBucket; 2]>);

/// The token bucket of one rate limit.
#[derive(Clone, Copy, Debug, Default)]
struct TokenBucket {
    /// When the bucket is full again (the theoretical arrival time of GCRA).
    full_at: MonotonicTime,
    /// The earliest retry time to give to the next rejected request.
    next_retry_at: MonotonicTime,
}

impl TokenBucket {
    /// Returns the microseconds that a request of this cost must wait, or `None` if it is admitted now. Rejected
    /// requests get staggered retry times, so that they do not all return at once.
    fn retry_after_us(&mut self, now: MonotonicTime, cost_us: u64) -> Option<u64> {
        let free_at = MonotonicTime(self.full_at.0.saturating_sub(BURST_US));
        if free_at <= now {
            return None;
        }
        self.next_retry_at = self.next_retry_at.max(free_at);
        let wait = self.next_retry_at.0 - now.0;
        self.next_retry_at = self.next_retry_at + cost_us;
        Some(wait)
    }

    fn take(&mut self, now: MonotonicTime, cost_us: u64) {
        self.full_at = self.full_at.max(now) + cost_us;
    }
}

impl RateLimiter {
    /// Charges a request of `bytes` bytes, or rejects it without charging.
    pub(super) fn charge(
        &mut self,
        now: MonotonicTime,
        access: &AclTable,
        principal: &Principal,
        bytes: usize,
    ) -> Result<(), Rejection> {
        let name = access.quota_owner(principal);
        let Some(limits) = access.quotas(name) else { return Ok(()) };
        let RateLimiter(buckets) = self;
        if buckets.len() >= TRACKED_PRINCIPALS_MAX && !buckets.contains_key(name) {
            buckets.retain(|_, buckets| buckets.iter().any(|bucket| bucket.full_at > now));
        }
        if !buckets.contains_key(name) {
            buckets.insert(name.to_owned(), Default::default());
        }

        let buckets = buckets.get_mut(name).expect("the entry was just inserted");
        let costs = [(QuotaKind::Requests, 1), (QuotaKind::Bytes, bytes as u64)].map(|(quota, amount)| {
            let limit = limits.get(&quota).copied();
            (quota, limit, limit.map_or(0, |limit| amount * 1_000_000 / limit))
        });
        for (bucket, (quota, limit, cost_us)) in buckets.iter_mut().zip(costs) {
            if let Some(limit) = limit
                && let Some(wait_us) = bucket.retry_after_us(now, cost_us)
            {
                return Err(quota_exceeded_rejection(name, quota, limit, wait_us.div_ceil(1000)));
            }
        }

        for (bucket, (_, _, cost_us)) in buckets.iter_mut().zip(costs) {
            bucket.take(now, cost_us);
        }
        Ok(())
    }
}

/// Returns how many connections a principal may have to one broker, or `None` if it has no limit of its own.
pub(super) fn connection_quota(access: &AclTable, principal: &Principal) -> Option<u64> {
    let name = access.quota_owner(principal);
    let limit = access.quotas(name).and_then(|limits| limits.get(&QuotaKind::Connections)).copied();
    let limit = limit.or_else(|| access.has_no_rules(name).then_some(UNKNOWN_PRINCIPAL_CONNECTIONS_MAX));
    limit.filter(|_| *principal != Principal::administrator())
}

/// Checks that a principal may open another connection to this broker.
pub(super) fn check_connection_quota(
    clients: &ClientRegistry,
    access: &AclTable,
    principal: &Principal,
) -> Result<(), Rejection> {
    let Some(limit) = connection_quota(access, principal) else { return Ok(()) };
    let name = access.quota_owner(principal);
    check_connection_count(name, connection_count(clients, access, name), limit)
}

/// Checks that a principal's share allows one more of this broker's `limit` connections, of which `count` are open.
pub(super) fn check_connection_share(
    clients: &ClientRegistry,
    access: &AclTable,
    principal: &Principal,
    count: u64,
    limit: u64,
) -> Result<(), Rejection> {
    let name = access.quota_owner(principal);
    if access.is_administrator(name) {
        return Ok(());
    }
    let held = connection_count(clients, access, name);
    check_connection_count(name, held, principal_share(limit, count.saturating_sub(held)))
}

fn connection_count(clients: &ClientRegistry, access: &AclTable, name: &str) -> u64 {
    clients.all_principals().filter(|other| access.quota_owner(other) == name).count() as u64
}

fn check_connection_count(name: &str, held: u64, limit: u64) -> Result<(), Rejection> {
    if held < limit {
        Ok(())
    } else {
        Err(quota_exceeded_rejection(name, QuotaKind::Connections, limit, RETRY_AFTER_MS))
    }
}
