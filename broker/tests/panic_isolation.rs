//! A panic in one operation of the leader fails that operation, and nothing else.

use sequor_client::{
    core::Transaction,
    protocol::{
        Compare, CompareOp, FenceScope, KeepAliveRequest, KeepAliveResponse, KeyRange, Op, OpResult,
        OperationPanicCount, ProducerId, Rejection, Response, RetainRequest,
    },
};

use crate::{
    manual_cluster::{ManualCluster, append_request, offset_of},
    retention::{fill_segments, trim, write_checkpoint},
};

fn put(key: &'static str) -> Transaction {
    Transaction::new().then(Op::put(key, "a value that is long enough to stay in the log"))
}

fn panic_counts(operation: &str, count: u64) -> [OperationPanicCount; 1] {
    [OperationPanicCount { operation: operation.into(), count }]
}

fn assert_states_are_equal(cluster: &mut ManualCluster) {
    cluster.advance_ticks(5);
    let [first, second, third] = [1, 2, 3].map(|id| cluster.core(id).state().hash());
    assert_eq!([second, third], [first; 2]);
}

#[test]
fn other_requests_of_the_same_entry_are_written_and_get_one_response() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.core(1).inject_panics("Append", 1);
    let compared = put("after").when(Compare::Value(KeyRange::one("before"), CompareOp::Greater, "a".into()));
    let requests = [
        cluster.idempotent_txn_request(put("before")),
        append_request(producer, 0, "lost"),
        cluster.idempotent_txn_request(compared),
    ];
    let request_ids = requests.map(|request| cluster.send(request));
    cluster.run_until_idle();

    let (response_ids, responses): (Vec<_>, Vec<_>) = std::iter::from_fn(|| cluster.poll_response()).unzip();
    assert_eq!(response_ids, request_ids);
    assert_eq!(responses[1], Response::Rejected(Rejection::Internal { operation: "Append".into() }));
    for response in [&responses[0], &responses[2]] {
        assert!(matches!(response, Response::Txn(done) if done.failed_compare.is_none()), "{response:?}");
    }

    let (offset, is_duplicate) = offset_of(&cluster.call(append_request(producer, 0, "retried")));
    assert_eq!((offset.0, is_duplicate), (0, false), "the failed append has left nothing behind");
    assert_eq!(cluster.core(1).health().panics, panic_counts("Append", 1));
    assert_eq!(cluster.core(1).poll_panic().unwrap().operation, "Append");
    assert_states_are_equal(&mut cluster);
}

/// Returns a cluster with a lease of 500 ms, whose expiry has panicked and keeps panicking. The lease has a key and a
/// fence, and requests carry its fencing token.
fn cluster_with_failing_expiry() -> (ManualCluster, ProducerId) {
    let mut cluster = ManualCluster::with_leader();
    let lease = cluster.grant_lease(500);
    let fence = Op::Fence { scope: FenceScope::Prefix("fenced/".into()), lease: lease.into() };
    let response =
        cluster.transact(Transaction::new().then(fence).then(Op::put("lock", "").with_lease(lease)));
    let Response::Txn(done) = response else { panic!("{response:?}") };
    let OpResult::Fenced { token } = done.results[0] else { panic!("{done:?}") };
    cluster.fencing_tokens = vec![token];
    cluster.commit_ops([Op::put("fenced/a", "")]);
    cluster.core(1).inject_panics("LeaseExpiry", u32::MAX);

    let report = (0..500).find_map(|_| {
        cluster.advance_ticks(1);
        cluster.core(1).poll_panic()
    });
    assert_eq!(report.unwrap().expiring_lease, Some(lease));
    (cluster, lease)
}

#[test]
fn a_lease_whose_expiry_panics_accepts_no_renewal_and_no_fenced_write() {
    let (mut cluster, expired) = cluster_with_failing_expiry();
    let other = cluster.grant_lease(60_000);
    let renewed = cluster.call(KeepAliveRequest { sessions: vec![expired, other] }.into());
    assert_eq!(renewed, Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![0, 60_000] }));
    let fenced = cluster.transact(put("fenced/b"));
    assert!(
        matches!(fenced, Response::Rejected(Rejection::FencingTokenRequired { is_held: false, .. })),
        "{fenced:?}"
    );

    let attached = cluster.transact(Transaction::new().then(Op::put("new", "").with_lease(expired)));
    assert_eq!(attached, Response::Rejected(Rejection::NoSuchLease { lease: expired.into() }));
    cluster.commit_ops([Op::put("unrelated", "").with_lease(other)]);
    assert_states_are_equal(&mut cluster);
}

#[test]
fn a_failed_expiry_is_retried_with_backoff_until_it_succeeds() {
    let (mut cluster, lease) = cluster_with_failing_expiry();
    cluster.advance_ticks(400);
    assert_eq!(cluster.core(1).panics(), panic_counts("LeaseExpiry", 5), "after 0.25, 0.75, 1.75 and 3.75 s");
    assert!(cluster.core(1).state().sessions().is_alive(lease));
    cluster.core(1).inject_panics("LeaseExpiry", 0);
    cluster.advance_ticks(400);
    assert!(!cluster.core(1).state().sessions().is_alive(lease));
    assert_eq!(cluster.core(1).state().kv().len(), 1, "its key is deleted");
    assert_states_are_equal(&mut cluster);
}

#[test]
fn a_failed_expiry_does_not_delay_other_leases() {
    let mut cluster = ManualCluster::with_leader();
    let [first, second] = [500; 2].map(|ttl_ms| cluster.grant_lease(ttl_ms));
    cluster.core(1).inject_panics("LeaseExpiry", 1);
    while cluster.core(1).panics().is_empty() {
        cluster.advance_ticks(1);
    }
    assert_eq!(
        [first, second].map(|lease| cluster.core(1).state().sessions().is_alive(lease)),
        [true, false]
    );
}

#[test]
fn values_whose_relocation_has_panicked_are_relocated_later() {
    let mut cluster = ManualCluster::with_leader();
    cluster.transact(put("old"));
    cluster.call(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }.into());
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next);
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    cluster.core(1).inject_panics("Retention", 1);
    cluster.advance_ticks(50);
    assert_eq!(cluster.core(1).panics(), panic_counts("Retention", 1));
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    assert!(cluster.core(1).log().first_index() > 10);
}
