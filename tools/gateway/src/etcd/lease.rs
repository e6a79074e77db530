//! etcd's Lease service. etcd leases are the cluster's leases, with their IDs mapped as follows:
//!
//! | ID chosen by | in the etcd API | in the cluster |
//! |---|---|---|
//! | the brokers | [`ASSIGNED_BASE`] + n | n |
//! | the client | n | 2^63 + n |

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use sequor_client::protocol::{
    Instance, KeepAliveRequest, LeaseInfo, ListLeasesRequest, OpenSessionRequest, ProducerId, SessionPurpose,
    limits::LEASE_TTL_MS_MAX,
};
use tonic::{Code, Status};

use super::{
    CallContext,
    codec::EtcdMessageStream,
    errors::{Result, StatusResultExt as _, etcd_status, lease_not_found},
    messages::{Empty, HeaderResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRequest, LeaseResponse},
};

/// Start of the IDs that the brokers assign. The brokers' counter stays below 2^56, even after a restore.
const ASSIGNED_BASE: i64 = 0x7f << 56;
/// etcd's minimum lease TTL, in seconds.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;
/// Maximum number of in-flight renewals per keep-alive stream.
const RENEWALS_MAX: usize = 256;
/// Maximum number of leases that a keep-alive stream remembers. Renewing any other lease takes an extra read.
const KNOWN_LEASES_MAX: usize = 1024;

/// Converts a session ID to an etcd lease ID.
pub(super) fn to_lease_id(ProducerId(session): ProducerId) -> i64 {
    match session.checked_sub(OpenSessionRequest::CLIENT_CHOSEN_IDS.start.0) {
        Some(chosen) => chosen.cast_signed(),
        None => ASSIGNED_BASE | session.cast_signed(),
    }
}

/// Converts an etcd lease ID to a session ID. An invalid lease ID maps to a session that never exists.
pub(super) fn to_session_id(id: i64) -> ProducerId {
    match id {
        ASSIGNED_BASE.. => ProducerId((id - ASSIGNED_BASE).cast_unsigned()),
        ..=0 => OpenSessionRequest::CLIENT_CHOSEN_IDS.start,
        chosen => OpenSessionRequest::CLIENT_CHOSEN_IDS.start.plus(chosen.cast_unsigned()),
    }
}

pub(super) async fn grant(ctx: CallContext, request: LeaseGrantRequest) -> Result<LeaseResponse> {
    if request.ttl > TTL_MAX {
        return Err(etcd_status(Code::OutOfRange, "too large lease TTL"));
    }
    if !(0..ASSIGNED_BASE).contains(&request.id) {
        return Err(Status::invalid_argument(format!(
            "sequor: a client-chosen lease ID must be between 1 and {}",
            ASSIGNED_BASE - 1
        )));
    }

    let ttl_ms = (request.ttl.max(TTL_MIN).cast_unsigned() * 1000).min(LEASE_TTL_MS_MAX);
    let instance = Instance(rand::random());
    let chosen = (request.id != 0).then(|| to_session_id(request.id));
    let open = ctx.client().call(OpenSessionRequest {
        instance,
        ttl_ms,
        purpose: SessionPurpose::Lease,
        requested_id: chosen,
    });

    let (opened, header) = tokio::join!(open, ctx.fetch_current_header());
    Ok(LeaseResponse {
        id: to_lease_id(opened.or_status()?.id),
        ttl: ms_to_seconds(ttl_ms),
        header: header?,
        ..LeaseResponse::default()
    })
}

fn ms_to_seconds(ms: u64) -> i64 {
    (ms / 1000).cast_signed()
}

/// Looks up an unexpired lease, with one page of its keys starting at `keys_from`. Sessions of producers and of
/// `sequor lock` do not count as leases.
async fn find_lease(ctx: &CallContext, id: i64, keys_from: Option<Bytes>) -> Result<Option<LeaseInfo>> {
    let keys = if keys_from.is_some() { u32::MAX } else { 0 };
    let page = ctx.client().call(ListLeasesRequest {
        keys,
        ..ListLeasesRequest::for_session(to_session_id(id), keys_from.unwrap_or_default())
    });
    Ok(page
        .await
        .or_status()?
        .into_lease_info(to_session_id(id))
        .ok()
        .filter(|lease| lease.purpose == SessionPurpose::Lease))
}

pub(super) async fn find_existing_lease(ctx: &CallContext, id: i64) -> Result<LeaseInfo> {
    find_lease(ctx, id, None).await?.ok_or_else(lease_not_found)
}

pub(super) async fn revoke(ctx: CallContext, request: LeaseRequest) -> Result<HeaderResponse> {
    let lease = find_existing_lease(&ctx, request.id).await?;
    ctx.client().leases().revoke(lease.session.into()).await.or_status()?;
    Ok(HeaderResponse { header: ctx.fetch_current_header().await? })
}

/// The IDs that a keep-alive stream has found to be leases. No other kind of session ever has such an ID.
#[derive(Debug, Default)]
struct KnownLeases(Mutex<HashSet<i64>>);

impl KnownLeases {
    fn lock(&self) -> MutexGuard<'_, HashSet<i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Renews a lease, and returns its TTL in milliseconds. Returns 0 if it has ended, or if the ID is that of another
    /// kind of session.
    async fn renew(&self, ctx: &CallContext, id: i64) -> Result<u64> {
        if !self.lock().contains(&id) && find_lease(ctx, id, None).await?.is_none() {
            return Ok(0);
        }
        let renewed = ctx.client().call(KeepAliveRequest { sessions: vec![to_session_id(id)] }).await;
        let ttl_ms = renewed.or_status()?.ttls_ms.first().copied().unwrap_or(0);
        self.remember(id);
        Ok(ttl_ms)
    }

    fn remember(&self, id: i64) {
        let mut known = self.lock();
        if known.len() == KNOWN_LEASES_MAX && !known.contains(&id) {
            known.clear();
        }
        known.insert(id);
    }
}

pub(super) fn keep_alive(
    ctx: CallContext,
    requests: EtcdMessageStream<LeaseRequest>,
) -> EtcdMessageStream<LeaseResponse> {
    let known = Arc::new(KnownLeases::default());
    let renew = move |LeaseRequest { id, .. }| {
        let ctx = ctx.clone();
        let known = Arc::clone(&known);
        async move {
            let (ttl_ms, header) = tokio::try_join!(known.renew(&ctx, id), ctx.fetch_current_header())?;
            // A TTL of 0 means that the lease has expired. Clients rely on the reported seconds, so round down, but not
            // to 0.
            let ttl = ms_to_seconds(ttl_ms).max((ttl_ms > 0).into());
            Ok(LeaseResponse { header, id, ttl, ..LeaseResponse::default() })
        }
    };
    requests.map_ok(renew).try_buffered(RENEWALS_MAX).boxed()
}

pub(super) async fn time_to_live(
    ctx: CallContext,
    LeaseRequest { id, keys }: LeaseRequest,
) -> Result<LeaseResponse> {
    let (mut found, header) =
        tokio::try_join!(find_lease(&ctx, id, keys.then(Bytes::new)), ctx.fetch_current_header())?;
    let mut all = Vec::new();
    while let Some(lease) = found {
        all.extend(lease.keys);
        if lease.next.is_none() {
            let ttl = ms_to_seconds(lease.remaining_ms);
            let granted_ttl = ms_to_seconds(lease.ttl_ms);
            return Ok(LeaseResponse { header, id, ttl, granted_ttl, keys: all });
        }
        found = find_lease(&ctx, id, lease.next).await?;
    }
    Ok(LeaseResponse { header, id, ttl: -1, ..LeaseResponse::default() })
}

pub(super) async fn list(ctx: CallContext, Empty {}: Empty) -> Result<LeaseLeasesResponse> {
    let mut leases = Vec::new();
    let mut next = Some(ProducerId(0));
    while let Some(from) = next {
        let page = ListLeasesRequest { from, limit: u32::MAX, keys_from: Bytes::new(), keys: 0 };
        let page = ctx.client().call(page).await.or_status()?;
        let user_leases = page.leases.iter().filter(|lease| lease.purpose == SessionPurpose::Lease);
        leases.extend(user_leases.map(|lease| LeaseRequest { id: to_lease_id(lease.session), keys: false }));
        next = page.next;
    }
    Ok(LeaseLeasesResponse { header: ctx.fetch_current_header().await?, leases })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ids_round_trip_for_client_chosen_and_broker_assigned_ids() {
        for chosen in [1, 77, ASSIGNED_BASE - 1] {
            assert!(
                OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(&to_session_id(chosen))
                    && to_lease_id(to_session_id(chosen)) == chosen
            );
        }
        for assigned in [1, 77, 1 << 55].map(ProducerId) {
            assert!(
                to_lease_id(assigned) > ASSIGNED_BASE && to_session_id(to_lease_id(assigned)) == assigned
            );
        }
    }

    #[test]
    fn a_stream_remembers_a_limited_number_of_leases() {
        let known = KnownLeases::default();
        (0..1024).chain([0]).for_each(|id| known.remember(id));
        assert_eq!(known.lock().len(), 1024);
        known.remember(1024);
        assert_eq!(*known.lock(), [1024].into());
    }
}
