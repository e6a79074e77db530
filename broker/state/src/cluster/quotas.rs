//! Quotas on a principal's number of leases and total key size. The state machine enforces them, so they are
//! cluster-wide. Each broker enforces request and connection quotas on its own.

use sequor_protocol::{AclRule, QuotaKind, Rejection};

use super::authorization::{Principal, certificate_name_digest};
use crate::{
    ops::{Commit, EntryEffect, LoggedOp},
    state_machine::StateMachine,
};

/// Retry delay in milliseconds for a client that must wait for another connection to close or a lease to end.
pub const RETRY_AFTER_MS: u64 = 1000;

/// Returns the rejection for a principal that has exceeded a quota. The client may retry after `after_ms` milliseconds.
#[must_use]
pub fn quota_exceeded_rejection(client: &str, quota: QuotaKind, max: u64, after_ms: u64) -> Rejection {
    let limit = AclRule::Limit(quota, max).to_string();
    Rejection::QuotaExceeded { client: client.to_owned(), limit, retry_after_ms: after_ms }
}

impl StateMachine {
    /// Checks that the principal's quota allows one more session. Sessions that a proxy opens for its clients count
    /// against the proxy.
    pub fn check_lease_quota(&self, principal: &Principal) -> Result<(), Rejection> {
        let limits = self.kv().acl().quotas(principal.certificate_name());
        match limits.and_then(|limits| limits.get(&QuotaKind::Leases)) {
            Some(max)
                if self
                    .sessions()
                    .ids_with_instance_prefix(certificate_name_digest(principal))
                    .take(*max as usize)
                    .count() as u64
                    == *max =>
            {
                Err(quota_exceeded_rejection(
                    principal.certificate_name(),
                    QuotaKind::Leases,
                    *max,
                    RETRY_AFTER_MS,
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a transaction keeps the keys that the principal may write within its size quota. A transaction that
    /// does not increase their size is always allowed.
    pub fn check_key_quota(&self, principal: &Principal, effects: &[EntryEffect]) -> Result<(), Rejection> {
        let access = self.kv().acl();
        let (Some(keys), Some(limits)) =
            (access.quota_key_ranges(&principal.name), access.quotas(&principal.name))
        else {
            return Ok(());
        };

        let max = limits[&QuotaKind::Keys];
        let mut after = self.kv().clone();
        for effect in effects {
            if let EntryEffect::Commit(LoggedOp {
                op: Commit { key_writes, concatenated_values, .. }, ..
            }) = effect
            {
                after.apply(key_writes, concatenated_values, 0, 0);
            }
        }

        let bytes = after.quota_bytes_used(keys);
        if bytes <= max || bytes <= self.kv().quota_bytes_used(keys) {
            return Ok(());
        }
        let limit = AclRule::Limit(QuotaKind::Keys, max).to_string();
        Err(Rejection::StorageQuotaExceeded { client: principal.name.clone(), limit, bytes })
    }
}
