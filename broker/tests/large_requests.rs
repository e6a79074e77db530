//! Regression tests for requests that combine two allowed maxima, such as many keys and long keys.
//! `request_limits_proptest.rs` generates such requests at random.

use bytes::Bytes;
use sequor_broker::core::CoreStartupState;
use sequor_client::{
    core::Transaction,
    protocol::{
        AclRule, Compare, CompareOp, GetStatusRequest, InvalidRequestPart, KeyRange, LimitedResourceKind, Op,
        ProducerId, QuotaKind, RangeQuery, RangeRequest, RangeResult, Rejection, RequestId, Response,
        RetainRequest, RetryClass, Revision, RevokeRequest, WatchQuery, frame,
        limits::{
            BULK_DELETION_KEYS, BULK_DELETIONS_MAX, KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX,
            STATUS_QUOTAS_MAX, TRANSACTION_WORK_UNITS_MAX,
        },
    },
};
use sequor_state::{cpu_cost::CostMeter, keys::kv::encoded_deletion_bytes_max};

use crate::{
    manual_cluster::ManualCluster,
    retention::{fill_segments, trim, write_checkpoint},
};

/// Returns a key of length `bytes` that ends with `number`.
fn key(number: usize, bytes: usize) -> Bytes {
    let number = format!("{number:06}");
    ("x".repeat(bytes - number.len()) + &number).into()
}

fn puts_with_lease(lease: ProducerId, keys: impl Iterator<Item = Bytes>) -> impl Iterator<Item = Op> {
    keys.map(move |key| Op::put(key, "v").with_lease(lease))
}

/// Reads one page, which has to fit its frame.
fn read_page(cluster: &mut ManualCluster, query: RangeQuery, history: bool) -> RangeResult {
    let response = cluster.call(RangeRequest { query, history }.into());
    frame::encode_response(RequestId(1), &response).unwrap();
    let Response::Range(page) = response else { panic!("{response:?}") };
    page
}

#[test]
fn lease_expires_next_to_a_lease_with_many_long_keys() {
    let mut cluster = ManualCluster::with_leader();
    let [full, short, long] = [3_600_000, 500, 3_600_000].map(|ttl_ms| cluster.grant_lease(ttl_ms));
    (0..150).for_each(|number| cluster.commit_ops(puts_with_lease(full, [key(number, 503)].into_iter())));
    cluster.commit_ops([Op::put(format!("y{}", "x".repeat(1000)), "v").with_lease(short)]);
    cluster.commit_ops([Op::put("z", "v").with_lease(long)]);
    cluster.advance_ticks(200);
    assert_eq!(cluster.core(1).state().kv().len(), 151);
    assert!(cluster.core(1).panics().is_empty());
}

#[test]
fn a_checkpoint_with_many_long_keys_on_a_lease_can_be_read() {
    let mut cluster = ManualCluster::with_leader();
    let [first, second] = [3_600_000; 2].map(|ttl_ms| cluster.grant_lease(ttl_ms));
    cluster.commit_ops([Op::put("y", "v").with_lease(second)]);
    cluster.commit_ops(puts_with_lease(first, (0..150).map(|number| key(number, 503))));
    let read = CoreStartupState::from_checkpoint(&cluster.core(1).checkpoint().unwrap()).unwrap();
    assert_eq!(read.state().hash(), cluster.core(1).state().hash());
}

#[test]
fn a_transaction_whose_response_is_too_large_writes_nothing() {
    let mut cluster = ManualCluster::with_leader();
    for first in (0..3000).step_by(500) {
        cluster.commit_ops((first..first + 500).map(|number| Op::put(key(number, 100), vec![b'v'; 1000])));
    }

    let add_and_get = |gets| {
        let gets = (0..gets).map(|number| Op::get(RangeQuery::new(KeyRange::One(key(number, 100)))));
        gets.fold(Transaction::new().then(Op::add("counter", 1)), Transaction::then)
    };
    let before = cluster.core(1).state().kv().revision();
    let response = cluster.transact(add_and_get(3000));
    assert!(matches!(response, Response::Rejected(Rejection::ResponseTooLarge { .. })), "{response:?}");
    assert_eq!(cluster.core(1).state().kv().revision(), before);
    assert!(
        matches!(cluster.transact(add_and_get(800)), Response::Txn(_)),
        "a smaller request succeeds, as the error advises"
    );
}

#[test]
fn compares_of_a_large_value_are_charged_by_its_size() {
    let mut cluster = ManualCluster::with_leader();
    cluster.commit_ops([Op::put("b", vec![b'v'; 900_000])]);
    let compares = |count| {
        let compare = Compare::Value(KeyRange::one("b"), CompareOp::Greater, "a".into());
        vec![compare; count].into_iter().fold(Transaction::new().then(Op::put("a", "1")), Transaction::when)
    };
    let response = cluster.transact(compares(30_000));
    let Response::Rejected(Rejection::TooLarge { what: InvalidRequestPart::WorkUnits, found, limit }) =
        response
    else {
        panic!("{response:?}")
    };
    assert!(
        limit == TRANSACTION_WORK_UNITS_MAX as u64 && found < 2 * limit,
        "the evaluation stops at the limit"
    );
    assert!(
        matches!(cluster.transact(compares(50)), Response::Txn(_)),
        "fewer compares succeed, as the error advises"
    );
}

#[test]
fn nested_intervals_delete_each_key_once() {
    let mut cluster = ManualCluster::with_leader();
    let prefix = |number: usize| "p".repeat(number + 1);
    for first in (0..600).step_by(200) {
        cluster
            .commit_ops((first..first + 200).map(|number| Op::put(format!("{:a<4002}", prefix(number)), "")));
    }

    let meter = CostMeter::start();
    cluster.commit_ops((0..600).rev().map(|number| Op::delete(KeyRange::prefix(prefix(number)))));
    assert!(
        meter.units_used() < 3 * TRANSACTION_WORK_UNITS_MAX as u64,
        "three brokers use {} work units",
        meter.units_used()
    );
    assert!(cluster.core(1).state().kv().is_empty());
}

#[test]
fn a_descending_list_continues_after_the_longest_key() {
    let mut cluster = ManualCluster::with_leader();
    let keys: Vec<_> = (0..3).map(|number| key(number, KV_KEY_BYTES_MAX)).collect();
    keys.iter().for_each(|key| cluster.commit_ops([Op::put(key.clone(), vec![b'v'; 500_000])]));

    let mut listed = Vec::new();
    let mut next = Some(RangeQuery::new(KeyRange::all()).descending());
    while let Some(query) = next {
        let page = read_page(&mut cluster, query.clone(), false);
        next = query.next_page(&page);
        listed.extend(page.page.items.into_iter().map(|item| item.key));
    }
    assert!(listed.into_iter().eq(keys.into_iter().rev()));
}

#[test]
fn the_deletions_in_the_history_of_a_long_key_count_towards_its_pages() {
    let mut cluster = ManualCluster::with_leader();
    let key = key(0, KV_KEY_BYTES_MAX);
    for _ in 0..200 {
        cluster.commit_ops([Op::put(key.clone(), "v")]);
        cluster.commit_ops([Op::delete(KeyRange::One(key.clone()))]);
    }

    let first = read_page(&mut cluster, RangeQuery::new(KeyRange::One(key.clone())), true).page;
    let before = Revision(first.items.last().unwrap().modified.0 - 1);
    let second = read_page(&mut cluster, RangeQuery::new(KeyRange::One(key)).at(before), true).page;
    assert_eq!((first.items.len() + second.items.len(), second.rest), (400, None));
}

#[test]
fn a_key_of_a_full_lease_can_be_written_again() {
    let mut cluster = ManualCluster::with_leader();
    let lease = cluster.grant_lease(3_600_000);
    let count = LEASE_KEYS_BYTES_MAX / encoded_deletion_bytes_max(&key(0, 1016));
    cluster.commit_ops(puts_with_lease(lease, (0..count).map(|number| key(number, 1016))));
    cluster.commit_ops(puts_with_lease(lease, [key(0, 1016)].into_iter()));
    let response = cluster.transact(Transaction::new().then(Op::put("one more", "").with_lease(lease)));
    assert!(matches!(
        response,
        Response::Rejected(Rejection::TooLarge { what: InvalidRequestPart::LeaseKeys, .. })
    ));
}

#[test]
fn leases_with_many_keys_expire_in_separate_entries() {
    let mut cluster = ManualCluster::with_leader();
    for first in [0, 5000, 10_000] {
        let lease = cluster.grant_lease(500);
        cluster.commit_ops(puts_with_lease(lease, (first..first + 5000).map(|number| key(number, 6))));
    }
    let before = cluster.core(1).applied_index();
    cluster.advance_ticks(200);
    assert!(cluster.core(1).state().kv().is_empty());
    assert_eq!(cluster.core(1).applied_index() - before, 3);
}

#[test]
fn hundreds_of_queued_revocations_all_succeed() {
    let mut cluster = ManualCluster::with_leader();
    let leases: Vec<_> = (0..300).map(|_| cluster.grant_lease(3_600_000)).collect();
    leases.into_iter().for_each(|session| _ = cluster.send(RevokeRequest { session }.into()));
    cluster.run_until_idle();
    let responses: Vec<_> =
        std::iter::from_fn(|| cluster.poll_response()).map(|(_, response)| response).collect();
    assert_eq!(responses, vec![Response::Revoke(()); 300]);
}

#[test]
fn status_reports_the_fullest_of_many_quotas() {
    let mut cluster = ManualCluster::with_leader();
    let client = |number: usize| format!("{number:c>255}");
    cluster.commit_ops((0..400).flat_map(|number| {
        let rules = [AclRule::Write(format!("t{number}/")), AclRule::Limit(QuotaKind::Keys, 1000)];
        rules.map(|rule| Op::put(rule.storage_key(&client(number)), ""))
    }));
    let fullest = cluster.core(1).register_client(&client(399), None).unwrap();
    cluster
        .call_as(fullest, crate::access_control::txn_request(1, vec![Op::put("t399/key", vec![b'v'; 900])]));

    let response = cluster.call(GetStatusRequest.into());
    frame::encode_response(RequestId(1), &response).unwrap();
    let Response::GetStatus(report) = response else { panic!("{response:?}") };
    let clients: Vec<_> = report.health.usage.into_iter().filter_map(|usage| usage.client).collect();
    assert_eq!((clients.len(), &clients[0]), (STATUS_QUOTAS_MAX, &client(399)));
}

#[test]
fn old_values_of_long_keys_are_relocated_so_that_the_log_is_freed() {
    let mut cluster = ManualCluster::with_leader();
    for first in [0, 200] {
        cluster
            .commit_ops((first..first + 200).map(|number| Op::put(key(number, 4000), [b'v'; 20].to_vec())));
    }

    cluster.call(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }.into());
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next);
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    cluster.advance_ticks(50);
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    assert!(cluster.core(1).log().first_index() > 10);
}

#[test]
fn a_bulk_deletion_waits_while_too_many_are_pending() {
    let mut cluster = ManualCluster::with_leader();
    let count = BULK_DELETION_KEYS + BULK_DELETIONS_MAX + 1;
    cluster.commit_ops((0..count).flat_map(|number| [6, 7].map(|bytes| Op::put(key(number, bytes), ""))));
    // Each interval has one key more than the one before it.
    let nested = |key_bytes, intervals| {
        let keys = |more| KeyRange::between(key(0, key_bytes), key(BULK_DELETION_KEYS + more, key_bytes));
        (1..=intervals).map(|more| Op::delete(keys(more))).fold(Transaction::new(), Transaction::then)
    };
    let response = cluster.transact(nested(6, BULK_DELETIONS_MAX + 1));
    assert!(matches!(
        response,
        Response::Rejected(Rejection::TooLarge { what: InvalidRequestPart::BulkDeletions, .. })
    ));
    assert!(matches!(cluster.transact(nested(6, BULK_DELETIONS_MAX)), Response::Txn(_)));

    let response = cluster.transact(nested(7, 2));
    let Response::Rejected(rejection) = response else { panic!("{response:?}") };
    assert!(
        matches!(rejection, Rejection::TooMany { of: LimitedResourceKind::BulkDeletions, .. }),
        "{rejection}"
    );
    assert_eq!(rejection.retry_class(), RetryClass::Backoff, "the client retries");
    assert_eq!(
        cluster.core(1).state().kv().bulk_deletion_count(),
        0,
        "the leader has finished them by itself"
    );
    assert!(matches!(cluster.transact(nested(7, 2)), Response::Txn(_)));
}

#[test]
fn replay_from_revision_zero_may_start_with_a_partial_revision() {
    let mut cluster = ManualCluster::with_leader();
    cluster.commit_ops((0..3).map(|number| Op::put(key(number, 8), vec![0; 200_000])));
    cluster.call(
        WatchQuery { replay_from_log: true, ..WatchQuery::new(KeyRange::all()).since(Revision(0)) }.into(),
    );
    let delivery = cluster.core(1).poll_subscriber_delivery(1000).unwrap().response;
    let Response::Changes(changes) = delivery else { panic!("{delivery:?}") };
    assert_eq!((changes.starts_snapshot, changes.items.len(), changes.until), (false, 1, None));
}
