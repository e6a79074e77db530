//! Requests that multiply two allowed things, such as many keys and a long key. `boundaries.rs` draws such requests at
//! random. Each case here has failed once.

use bytes::Bytes;
use sequor_broker::core::Start;
use sequor_client::core::Transaction;
use sequor_client::protocol::limits::{
    BULK_DELETION_KEYS, BULK_DELETIONS_MAX, KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX, STATUS_QUOTAS_MAX,
    TRANSACTION_STEPS_MAX,
};
use sequor_client::protocol::{
    Class, Compare, Field, GetStatus, Keys, Limited, ProducerId, Query, Quota, Range, Ranged, Refusal,
    Relation, RequestId, Response, Retain, Revision, Revoke, Rule, Step, Watch, frame,
};
use sequor_state::keys::kv::load_of;
use sequor_state::work::Meter;

use crate::retention::{fill, save, trim};
use crate::trio::Trio;

/// A key of this length that ends with the number.
fn key(number: usize, bytes: usize) -> Bytes {
    let number = format!("{number:06}");
    ("x".repeat(bytes - number.len()) + &number).into()
}

fn on_lease(lease: ProducerId, keys: impl Iterator<Item = Bytes>) -> impl Iterator<Item = Step> {
    keys.map(move |key| Step::put(key, "v").with_lease(lease))
}

/// Reads one page, which has to fit its frame.
fn page(trio: &mut Trio, query: Query, history: bool) -> Ranged {
    let response = trio.call(Range { query, history }.into());
    frame::encode_response(RequestId(1), &response).unwrap();
    let Response::Ranged(page) = response else { panic!("{response:?}") };
    page
}

#[test]
fn a_lease_ends_beside_one_with_many_long_keys() {
    let mut trio = Trio::with_leader();
    let [full, short, long] = [3_600_000, 500, 3_600_000].map(|ttl_ms| trio.grant(ttl_ms));
    (0..150).for_each(|number| trio.commit(on_lease(full, [key(number, 503)].into_iter())));
    trio.commit([Step::put(format!("y{}", "x".repeat(1000)), "v").with_lease(short)]);
    trio.commit([Step::put("z", "v").with_lease(long)]);
    trio.wait(200);
    assert_eq!(trio.core(1).state().kv().len(), 151);
    assert!(trio.core(1).panics().is_empty());
}

#[test]
fn a_checkpoint_with_many_long_keys_on_a_lease_can_be_read() {
    let mut trio = Trio::with_leader();
    let [first, second] = [3_600_000; 2].map(|ttl_ms| trio.grant(ttl_ms));
    trio.commit([Step::put("y", "v").with_lease(second)]);
    trio.commit(on_lease(first, (0..150).map(|number| key(number, 503))));
    let read = Start::read(&trio.core(1).checkpoint().unwrap()).unwrap();
    assert_eq!(read.state().hash(), trio.core(1).state().hash());
}

#[test]
fn a_transaction_whose_response_is_too_large_writes_nothing() {
    let mut trio = Trio::with_leader();
    for first in (0..3000).step_by(500) {
        trio.commit((first..first + 500).map(|number| Step::put(key(number, 100), vec![b'v'; 1000])));
    }
    let add_and_get = |gets| {
        let gets = (0..gets).map(|number| Step::get(Query::new(Keys::One(key(number, 100)))));
        gets.fold(Transaction::new().then(Step::add("counter", 1)), Transaction::then)
    };
    let before = trio.core(1).state().kv().revision();
    let response = trio.transact(add_and_get(3000));
    assert!(matches!(response, Response::Refused(Refusal::AnswerTooLarge { .. })), "{response:?}");
    assert_eq!(trio.core(1).state().kv().revision(), before);
    assert!(
        matches!(trio.transact(add_and_get(800)), Response::Transacted(_)),
        "the error says to ask for less"
    );
}

#[test]
fn compares_of_a_large_value_are_charged_by_its_size() {
    let mut trio = Trio::with_leader();
    trio.commit([Step::put("b", vec![b'v'; 900_000])]);
    let compares = |count| {
        let compare = Compare::Value(Keys::one("b"), Relation::Greater, "a".into());
        vec![compare; count].into_iter().fold(Transaction::new().then(Step::put("a", "1")), Transaction::when)
    };
    let response = trio.transact(compares(30_000));
    let Response::Refused(Refusal::TooLarge { what: Field::Looks, found, limit }) = response else {
        panic!("{response:?}")
    };
    assert!(limit == TRANSACTION_STEPS_MAX as u64 && found < 2 * limit, "the evaluation stops at the limit");
    assert!(matches!(trio.transact(compares(50)), Response::Transacted(_)), "the error says to compare less");
}

#[test]
fn nested_intervals_delete_each_key_once() {
    let mut trio = Trio::with_leader();
    let prefix = |number: usize| "p".repeat(number + 1);
    for first in (0..600).step_by(200) {
        trio.commit((first..first + 200).map(|number| Step::put(format!("{:a<4002}", prefix(number)), "")));
    }
    let meter = Meter::start();
    trio.commit((0..600).rev().map(|number| Step::delete(Keys::prefix(prefix(number)))));
    assert!(meter.steps() < 3 * TRANSACTION_STEPS_MAX as u64, "three brokers take {} steps", meter.steps());
    assert!(trio.core(1).state().kv().is_empty());
}

#[test]
fn a_descending_list_continues_after_the_longest_key() {
    let mut trio = Trio::with_leader();
    let keys: Vec<_> = (0..3).map(|number| key(number, KV_KEY_BYTES_MAX)).collect();
    keys.iter().for_each(|key| trio.commit([Step::put(key.clone(), vec![b'v'; 500_000])]));
    let (mut listed, mut next) = (Vec::new(), Some(Query::new(Keys::all()).descending()));
    while let Some(query) = next {
        let page = page(&mut trio, query.clone(), false);
        next = query.following(&page);
        listed.extend(page.selection.items.into_iter().map(|item| item.key));
    }
    assert!(listed.into_iter().eq(keys.into_iter().rev()));
}

#[test]
fn the_deletions_in_the_history_of_a_long_key_count_towards_its_pages() {
    let mut trio = Trio::with_leader();
    let key = key(0, KV_KEY_BYTES_MAX);
    for _ in 0..200 {
        trio.commit([Step::put(key.clone(), "v")]);
        trio.commit([Step::delete(Keys::One(key.clone()))]);
    }
    let first = page(&mut trio, Query::new(Keys::One(key.clone())), true).selection;
    let before = Revision(first.items.last().unwrap().modified.0 - 1);
    let second = page(&mut trio, Query::new(Keys::One(key)).at(before), true).selection;
    assert_eq!((first.items.len() + second.items.len(), second.rest), (400, None));
}

#[test]
fn a_key_of_a_full_lease_can_be_written_again() {
    let mut trio = Trio::with_leader();
    let lease = trio.grant(3_600_000);
    let count = LEASE_KEYS_BYTES_MAX / load_of(&key(0, 1016));
    trio.commit(on_lease(lease, (0..count).map(|number| key(number, 1016))));
    trio.commit(on_lease(lease, [key(0, 1016)].into_iter()));
    let response = trio.transact(Transaction::new().then(Step::put("one more", "").with_lease(lease)));
    assert!(matches!(response, Response::Refused(Refusal::TooLarge { what: Field::LeaseKeys, .. })));
}

#[test]
fn leases_with_many_keys_end_in_entries_of_their_own() {
    let mut trio = Trio::with_leader();
    for first in [0, 5000, 10_000] {
        let lease = trio.grant(500);
        trio.commit(on_lease(lease, (first..first + 5000).map(|number| key(number, 6))));
    }
    let before = trio.core(1).applied_index();
    trio.wait(200);
    assert!(trio.core(1).state().kv().is_empty());
    assert_eq!(trio.core(1).applied_index() - before, 3);
}

#[test]
fn hundreds_of_queued_revocations_leave_room_for_other_requests() {
    let mut trio = Trio::with_leader();
    let leases: Vec<_> = (0..300).map(|_| trio.grant(3_600_000)).collect();
    leases.into_iter().for_each(|session| _ = trio.ask(Revoke { session }.into()));
    trio.settle();
    let responses: Vec<_> = std::iter::from_fn(|| trio.answer()).map(|(_, response)| response).collect();
    assert_eq!(responses, vec![Response::Revoked(()); 300]);
}

#[test]
fn the_status_shows_the_fullest_of_many_quotas() {
    let mut trio = Trio::with_leader();
    let client = |number: usize| format!("{number:c>255}");
    trio.commit((0..400).flat_map(|number| {
        let rules = [Rule::Write(format!("t{number}/")), Rule::Limit(Quota::Keys, 1000)];
        rules.map(|rule| Step::put(rule.key(&client(number)), ""))
    }));
    trio.commit([Step::put("t399/key", vec![b'v'; 900])]);
    let response = trio.call(GetStatus.into());
    frame::encode_response(RequestId(1), &response).unwrap();
    let Response::Status(report) = response else { panic!("{response:?}") };
    let clients: Vec<_> = report.health.usage.into_iter().filter_map(|usage| usage.client).collect();
    assert_eq!((clients.len(), &clients[0]), (STATUS_QUOTAS_MAX, &client(399)));
}

#[test]
fn old_values_of_long_keys_are_relocated_so_that_the_log_is_freed() {
    let mut trio = Trio::with_leader();
    for first in [0, 200] {
        trio.commit((first..first + 200).map(|number| Step::put(key(number, 4000), [b'v'; 20].to_vec())));
    }
    trio.call(Retain { oldest: None, history_ms: Some(0) }.into());
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next);
    (0..2).for_each(|_| save(&mut trio, 1));
    trio.wait(50);
    (0..2).for_each(|_| save(&mut trio, 1));
    assert!(trio.core(1).log().first_index() > 10);
}

#[test]
fn a_bulk_deletion_waits_while_too_many_are_pending() {
    let mut trio = Trio::with_leader();
    let count = BULK_DELETION_KEYS + BULK_DELETIONS_MAX + 1;
    trio.commit((0..count).flat_map(|number| [6, 7].map(|bytes| Step::put(key(number, bytes), ""))));
    // Each interval has one key more than the one before it.
    let nested = |key_bytes, intervals| {
        let keys = |more| Keys::between(key(0, key_bytes), key(BULK_DELETION_KEYS + more, key_bytes));
        (1..=intervals).map(|more| Step::delete(keys(more))).fold(Transaction::new(), Transaction::then)
    };
    let response = trio.transact(nested(6, BULK_DELETIONS_MAX + 1));
    assert!(matches!(response, Response::Refused(Refusal::TooLarge { what: Field::BulkDeletions, .. })));
    assert!(matches!(trio.transact(nested(6, BULK_DELETIONS_MAX)), Response::Transacted(_)));

    let response = trio.transact(nested(7, 2));
    let Response::Refused(refusal) = response else { panic!("{response:?}") };
    assert!(matches!(refusal, Refusal::TooMany { of: Limited::BulkDeletions, .. }), "{refusal}");
    assert_eq!(refusal.class(), Class::Later, "the client retries");
    assert_eq!(
        trio.core(1).state().kv().pending_bulk_deletions(),
        0,
        "the leader has finished them by itself"
    );
    assert!(matches!(trio.transact(nested(7, 2)), Response::Transacted(_)));
}

#[test]
fn a_replay_from_revision_zero_may_begin_with_a_part_of_a_revision() {
    let mut trio = Trio::with_leader();
    trio.commit((0..3).map(|number| Step::put(key(number, 8), vec![0; 200_000])));
    trio.call(Watch { replays: true, ..Watch::new(Keys::all()).since(Revision(0)) }.into());
    let delivery = trio.core(1).poll_delivery(1000).unwrap().response;
    let Response::Changes(changes) = delivery else { panic!("{delivery:?}") };
    assert_eq!((changes.begins, changes.items.len(), changes.until), (false, 1, None));
}
