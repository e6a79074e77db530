//! Quotas on a principal's number of leases, and on the size of its keys and records. The leader checks them against
//! the state machine, so they are cluster-wide. Each broker enforces request and connection quotas on its own.

use sequor_protocol::{AclRule, LimitedResourceKind, QuotaKind, Rejection, ResourceUsage, SessionPurpose};

use super::{authorization::Principal, shared_limits::ResourceGrowth};
use crate::{
    ops::{EntryEffect, LoggedOp},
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
    /// Checks that the effects of a request, which add `growth`, keep a principal within its quotas.
    ///
    /// # Errors
    /// Returns [`Rejection::QuotaExceeded`] for a session beyond `limit leases`, and
    /// [`Rejection::StorageQuotaExceeded`] if the records or keys would grow beyond `limit records` or `limit keys`.
    pub fn check_quotas(
        &self,
        principal: &Principal,
        effects: &[EntryEffect],
        growth: &ResourceGrowth,
    ) -> Result<(), Rejection> {
        let client = principal.name();
        for (&kind, &max) in self.kv.acl().quotas(client).into_iter().flatten() {
            let grown_bytes = match kind {
                QuotaKind::Leases if growth.opens_session() && self.session_count_of(client) >= max => {
                    return Err(quota_exceeded_rejection(client, kind, max, RETRY_AFTER_MS));
                }
                QuotaKind::Records if growth.record_bytes > 0 => {
                    Some(self.record_bytes_of(client) + growth.record_bytes)
                }
                QuotaKind::Keys => self.key_bytes_if_grown(client, effects),
                _ => None,
            };
            if let Some(bytes) = grown_bytes.filter(|bytes| *bytes > max) {
                // Keys count until their bulk deletion has finished, and the client retries this rejection.
                if kind == QuotaKind::Keys && self.kv.bulk_deletion_count() > 0 {
                    return Err(quota_exceeded_rejection(client, kind, max, RETRY_AFTER_MS));
                }
                let limit = AclRule::Limit(kind, max).to_string();
                return Err(Rejection::StorageQuotaExceeded { client: client.to_owned(), limit, bytes });
            }
        }
        Ok(())
    }

    fn session_count_of(&self, client: &str) -> u64 {
        let owner = self.principals.id_of(client);
        SessionPurpose::ALL.into_iter().map(|purpose| self.sessions.usage(purpose).held_by(owner)).sum()
    }

    /// Returns the size of a principal's keys after these effects, if they increase it.
    fn key_bytes_if_grown(&self, client: &str, effects: &[EntryEffect]) -> Option<u64> {
        let Some(EntryEffect::Commit(LoggedOp { op: commit, .. })) = effects.first() else { return None };
        let owner = self.principals.id_of(client);
        let mut after = self.kv.clone();
        after.apply(&commit.key_writes, owner, &commit.concatenated_values, 0, 0);
        Some(after.usage().bytes.held_by(owner)).filter(|bytes| *bytes > self.key_bytes_of(client))
    }

    /// Returns the usage of each quota on stored bytes.
    pub(super) fn quota_usage(&self) -> impl Iterator<Item = ResourceUsage> {
        let usage = |of, client: &str, count, limit| ResourceUsage {
            of,
            client: Some(client.to_owned()),
            count,
            limit,
        };
        let acl = self.kv.acl();
        let records = acl.quotas_of_kind(QuotaKind::Records).map(move |(client, limit)| {
            usage(LimitedResourceKind::RecordBytes, client, self.record_bytes_of(client), limit)
        });
        records.chain(acl.quotas_of_kind(QuotaKind::Keys).map(move |(client, limit)| {
            usage(LimitedResourceKind::KeyBytes, client, self.key_bytes_of(client), limit)
        }))
    }
}
