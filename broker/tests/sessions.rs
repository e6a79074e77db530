//! Session expiry in the core, which depends only on log time. `leases.rs` and `lease_renewals.rs` test sessions with
//! a client.

use bytes::Bytes;
use sequor_client::protocol::{
    Instance, KeepAliveRequest, KeepAliveResponse, ListLeasesRequest, OpenSessionRequest, ProducerId,
    Rejection, Request, Response, RevokeRequest, SessionPurpose,
};

use crate::manual_cluster::*;

const TTL_MS: u64 = 500;

fn open_session(cluster: &mut ManualCluster) -> ProducerId {
    let open = OpenSessionRequest {
        instance: Instance([5; 16]),
        ttl_ms: TTL_MS,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    };
    match cluster.call(Request::OpenSession(open)) {
        Response::OpenSession(producer) => producer.id,
        other => panic!("not opened: {other:?}"),
    }
}

fn keep_alive(cluster: &mut ManualCluster, session: ProducerId) -> Response {
    cluster.call(Request::KeepAlive(KeepAliveRequest { sessions: vec![session] }))
}

/// Advances time by `ms`, tick by tick.
fn advance_ms(cluster: &mut ManualCluster, ms: u64) {
    for _ in 0..ms * 1000 / TICK_US {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        (1..=3).for_each(|id| cluster.core(id).handle_tick(now));
        cluster.run_until_idle();
    }
}

fn session_counts(cluster: &mut ManualCluster) -> Vec<usize> {
    (1..=3).map(|id| cluster.core(id).state().sessions().len()).collect()
}

#[test]
fn session_expires_without_keep_alives_but_not_before_its_ttl() {
    let mut cluster = ManualCluster::with_leader();
    let session = open_session(&mut cluster);
    assert!(matches!(cluster.call(append_request(session, 0, "x")), Response::Append(_)));

    for _ in 0..10 {
        advance_ms(&mut cluster, TTL_MS - 50);
        assert_eq!(
            keep_alive(&mut cluster, session),
            Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![TTL_MS] })
        );
    }

    advance_ms(&mut cluster, TTL_MS - 20);
    assert_eq!(session_counts(&mut cluster), [1, 1, 1]);
    advance_ms(&mut cluster, 100);
    assert_eq!(session_counts(&mut cluster), [0, 0, 0]);
    assert_eq!(
        keep_alive(&mut cluster, session),
        Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![0] })
    );
    assert_eq!(cluster.call(append_request(session, 0, "x")), Response::Rejected(Rejection::SessionExpired));
    assert_eq!(cluster.call(append_request(session, 1, "y")), Response::Rejected(Rejection::SessionExpired));
}

#[test]
fn received_keep_alive_is_applied_before_a_due_expiry() {
    let mut cluster = ManualCluster::with_leader();
    let session = open_session(&mut cluster);
    cluster.now = cluster.now + (TTL_MS + 10) * 1000;
    assert_eq!(
        keep_alive(&mut cluster, session),
        Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![TTL_MS] })
    );
    assert_eq!(session_counts(&mut cluster)[0], 1);
}

#[test]
fn unlogged_keep_alive_is_not_confirmed_without_a_quorum() {
    let mut cluster = ManualCluster::with_leader();
    let session = open_session(&mut cluster);
    keep_alive(&mut cluster, session);
    let before = cluster.core(1).status().last_index;
    cluster.partitioned_broker = Some(1);
    cluster.send(KeepAliveRequest { sessions: vec![session] }.into());
    advance_ms(&mut cluster, 50);
    assert_eq!(cluster.poll_response(), None);

    cluster.partitioned_broker = None;
    advance_ms(&mut cluster, 50);
    let renewed = Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![TTL_MS] });
    assert_eq!(cluster.poll_response().unwrap().1, renewed);
    assert_eq!(cluster.core(1).status().last_index, before);
}

#[test]
fn lease_does_not_inherit_the_deadline_of_a_revoked_lease_with_its_id() {
    let mut cluster = ManualCluster::with_leader();
    let session = ProducerId(1 << 63);
    let purpose = SessionPurpose::Lease;
    let grant = |ttl_ms| OpenSessionRequest {
        instance: Instance([5; 16]),
        ttl_ms,
        purpose,
        requested_id: Some(session),
    };
    cluster.call(grant(TTL_MS).into());
    keep_alive(&mut cluster, session);

    // These requests share one entry.
    cluster.send(KeepAliveRequest { sessions: vec![session] }.into());
    cluster.send(RevokeRequest { session }.into());
    cluster.send(grant(4 * TTL_MS).into());
    advance_ms(&mut cluster, 3 * TTL_MS);
    assert_eq!(std::iter::from_fn(|| cluster.poll_response()).count(), 3);

    let listing = cluster.call(ListLeasesRequest::for_session(session, Bytes::new()).into());
    let Response::ListLeases(listing) = listing else { panic!("{listing:?}") };
    assert!(listing.into_lease_info(session).unwrap().remaining_ms > TTL_MS / 2);
    advance_ms(&mut cluster, 2 * TTL_MS);
    assert_eq!(session_counts(&mut cluster), [0, 0, 0]);
}

#[test]
fn a_leader_without_sessions_writes_nothing_as_time_passes() {
    let mut cluster = ManualCluster::with_leader();
    advance_ms(&mut cluster, 200);
    let before = cluster.core(1).status().last_index;
    advance_ms(&mut cluster, 5_000);
    assert_eq!(cluster.core(1).status().last_index, before);
}

#[test]
fn ttl_out_of_range_is_rejected_with_its_bounds() {
    let mut cluster = ManualCluster::with_leader();
    for found in [0, 499, 3_600_001] {
        let open = OpenSessionRequest {
            instance: Instance([5; 16]),
            ttl_ms: found,
            purpose: SessionPurpose::Writer,
            requested_id: None,
        };
        let rejection = Rejection::TtlOutOfRange { found, min: 500, max: 3_600_000 };
        assert_eq!(cluster.call(Request::OpenSession(open)), Response::Rejected(rejection));
    }
}

#[test]
fn lease_ttl_may_be_years_but_is_bounded() {
    const DAY_MS: u64 = 86_400_000;

    let mut cluster = ManualCluster::with_leader();
    let ttl_ms = 2 * 365 * DAY_MS;
    let open = |ttl_ms| OpenSessionRequest {
        instance: Instance([5; 16]),
        ttl_ms,
        purpose: SessionPurpose::Lease,
        requested_id: None,
    };

    let Response::OpenSession(opened) = cluster.call(Request::OpenSession(open(ttl_ms))) else { panic!() };
    cluster.now = cluster.now + (ttl_ms - DAY_MS) * 1000;
    assert_eq!(
        keep_alive(&mut cluster, opened.id),
        Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![ttl_ms] })
    );
    let rejection = Rejection::TtlOutOfRange { found: u64::MAX, min: 500, max: 315_576_000_000 };
    assert_eq!(cluster.call(Request::OpenSession(open(u64::MAX))), Response::Rejected(rejection));
}
