//! A panic in one operation of the leader fails that operation, and nothing else.

use sequor_client::core::Transaction;
use sequor_client::protocol::{
    Alive, Compare, KeepAlive, Keys, OperationPanics, ProducerId, Refusal, Relation, Response, Retain, Scope,
    Step, StepResult,
};

use crate::retention::{fill, save, trim};
use crate::trio::{Trio, append, offset_of};

fn put(key: &'static str) -> Transaction {
    Transaction::new().then(Step::put(key, "a value that is long enough to stay in the log"))
}

fn panics(operation: &str, count: u64) -> [OperationPanics; 1] {
    [OperationPanics { operation: operation.into(), count }]
}

fn assert_states_are_equal(trio: &mut Trio) {
    trio.wait(5);
    let [first, second, third] = [1, 2, 3].map(|id| trio.core(id).state().hash());
    assert_eq!([second, third], [first; 2]);
}

#[test]
fn the_other_requests_of_a_draft_are_written_and_answered_once() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    trio.core(1).inject_panics("Append", 1);
    let compared = put("after").when(Compare::Value(Keys::one("before"), Relation::Greater, "a".into()));
    let requests = [trio.once(put("before")), append(producer, 0, "lost"), trio.once(compared)];
    let asked = requests.map(|request| trio.ask(request));
    trio.settle();
    let (answered, responses): (Vec<_>, Vec<_>) = std::iter::from_fn(|| trio.answer()).unzip();
    assert_eq!(answered, asked);
    assert_eq!(responses[1], Response::Refused(Refusal::Internal { operation: "Append".into() }));
    for response in [&responses[0], &responses[2]] {
        assert!(matches!(response, Response::Transacted(done) if done.unmet.is_none()), "{response:?}");
    }
    let (offset, is_duplicate) = offset_of(&trio.call(append(producer, 0, "retried")));
    assert_eq!((offset.0, is_duplicate), (0, false), "the failed append has left nothing behind");
    assert_eq!(trio.core(1).health().panics, panics("Append", 1));
    assert_eq!(trio.core(1).poll_panic().unwrap().operation, "Append");
    assert_states_are_equal(&mut trio);
}

/// A lease of 500 ms with a key and a guard, whose expiry has panicked and goes on to panic. Requests carry its token.
fn with_failing_expiry() -> (Trio, ProducerId) {
    let mut trio = Trio::with_leader();
    let lease = trio.grant(500);
    let guard = Step::Guard { scope: Scope::Prefix("fenced/".into()), lease };
    let response =
        trio.transact(Transaction::new().then(guard).then(Step::put("lock", "").with_lease(lease)));
    let Response::Transacted(done) = response else { panic!("{response:?}") };
    let StepResult::Guarded { token } = done.results[0] else { panic!("{done:?}") };
    trio.tokens = vec![token];
    trio.commit([Step::put("fenced/a", "")]);
    trio.core(1).inject_panics("LeaseExpiry", u32::MAX);
    let report = (0..500).find_map(|_| {
        trio.wait(1);
        trio.core(1).poll_panic()
    });
    assert_eq!(report.unwrap().lease, Some(lease));
    (trio, lease)
}

#[test]
fn a_lease_whose_expiry_panics_accepts_no_renewal_and_no_fenced_write() {
    let (mut trio, expired) = with_failing_expiry();
    let other = trio.grant(60_000);
    let renewed = trio.call(KeepAlive { sessions: vec![expired, other] }.into());
    assert_eq!(renewed, Response::Alive(Alive { ttls_ms: vec![0, 60_000] }));
    let fenced = trio.transact(put("fenced/b"));
    assert!(matches!(fenced, Response::Refused(Refusal::Guarded { is_held: false, .. })), "{fenced:?}");
    let attached = trio.transact(Transaction::new().then(Step::put("new", "").with_lease(expired)));
    assert_eq!(attached, Response::Refused(Refusal::NoSuchLease { lease: expired }));
    trio.commit([Step::put("unrelated", "").with_lease(other)]);
    assert_states_are_equal(&mut trio);
}

#[test]
fn a_failed_expiry_is_retried_with_backoff_until_it_succeeds() {
    let (mut trio, lease) = with_failing_expiry();
    trio.wait(400);
    assert_eq!(trio.core(1).panics(), panics("LeaseExpiry", 5), "after 0.25, 0.75, 1.75 and 3.75 s");
    assert!(trio.core(1).state().sessions().lives(lease));
    trio.core(1).inject_panics("LeaseExpiry", 0);
    trio.wait(400);
    assert!(!trio.core(1).state().sessions().lives(lease));
    assert_eq!(trio.core(1).state().kv().len(), 1, "its key is deleted");
    assert_states_are_equal(&mut trio);
}

#[test]
fn a_failed_expiry_does_not_delay_other_leases() {
    let mut trio = Trio::with_leader();
    let [first, second] = [500; 2].map(|ttl_ms| trio.grant(ttl_ms));
    trio.core(1).inject_panics("LeaseExpiry", 1);
    while trio.core(1).panics().is_empty() {
        trio.wait(1);
    }
    assert_eq!([first, second].map(|lease| trio.core(1).state().sessions().lives(lease)), [true, false]);
}

#[test]
fn values_whose_relocation_has_panicked_are_relocated_later() {
    let mut trio = Trio::with_leader();
    trio.transact(put("old"));
    trio.call(Retain { oldest: None, history_ms: Some(0) }.into());
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next);
    (0..2).for_each(|_| save(&mut trio, 1));
    trio.core(1).inject_panics("Retention", 1);
    trio.wait(50);
    assert_eq!(trio.core(1).panics(), panics("Retention", 1));
    (0..2).for_each(|_| save(&mut trio, 1));
    assert!(trio.core(1).log().first_index() > 10);
}
