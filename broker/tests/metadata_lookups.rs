//! A lookup describes only an object for which the principal has a rule, and never the next one.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    Compare, CompareOp, Offset, Op, Record, Transaction,
    protocol::{FenceScope, ListFencesRequest, ListLeasesRequest, ProducerId},
};

use crate::{
    harness::with_cluster,
    principals::{assert_needs, connect_as},
    record_helpers::open_producer,
};

#[test]
fn lookup_of_a_producer_or_a_fence_does_not_return_the_next_one() {
    with_cluster(1, |cluster, admin| async move {
        let _leader = admin.elected_producer("pay").campaign().await.unwrap();
        let app = connect_as(&cluster, &admin, "app", "append producer:m/*").await;
        let page = app.producers().list("m/zz", 1).await.unwrap();
        assert_eq!((page.producers.len(), page.next), (0, None));
        assert_needs(app.producers().get("pay").await, "append producer:pay");

        let fence =
            |name: &str| ListFencesRequest { from: Some(FenceScope::Producer(name.into())), limit: 1 };
        let page = app.call(fence("m/zz")).await.unwrap();
        assert_eq!((page.fences.len(), page.next), (0, None));
        assert_needs(app.call(fence("pay")).await, "append producer:pay");

        let monitor = connect_as(&cluster, &admin, "monitor", "read state").await;
        assert!(monitor.producers().get("pay").await.unwrap().is_some());
        assert_eq!(monitor.call(fence("pay")).await.unwrap().fences.len(), 1);
    });
}

#[test]
fn topic_is_described_only_to_a_principal_with_a_rule_for_it() {
    with_cluster(1, |cluster, admin| async move {
        open_producer(&admin).await.append(Record::new("a").with_topic("pay")).await.unwrap();
        let app = connect_as(&cluster, &admin, "app", "read topic:news").await;
        let probe = Transaction::new().when(Compare::TopicEnd("pay".into(), CompareOp::Equal, Offset(1)));
        assert_needs(app.topics().get("pay").await, "read topic:pay");
        assert_needs(app.bounds(Some("pay")).await, "read topic:pay");
        assert_needs(app.kv().transact(probe).await, "read topic:pay");
        let unchanged = admin.load_topic("pay").await.unwrap().unchanged();
        assert_needs(app.kv().transact(Transaction::new().when(unchanged)).await, "read topic:pay");

        for rule in ["read topic:pay", "append topic:p*", "manage topic:pay", "read log", "read state"] {
            let client = connect_as(&cluster, &admin, rule, rule).await;
            assert!(client.topics().get("pay").await.unwrap().is_some(), "{rule}");
            assert_eq!(client.bounds(Some("pay")).await.unwrap().end, Offset(1), "{rule}");
        }
    });
}

#[test]
fn lease_is_described_only_to_its_owner() {
    with_cluster(1, |cluster, admin| async move {
        let owner = connect_as(&cluster, &admin, "owner", "write keys:a").await;
        let other = connect_as(&cluster, &admin, "other", "write keys:a").await;
        let ended = other.leases().grant(Duration::from_secs(60)).await.unwrap();
        other.leases().revoke(ended).await.unwrap();
        let lease = owner.leases().grant(Duration::from_secs(60)).await.unwrap();
        owner.kv().transact(Transaction::new().then(Op::put("a", "").with_lease(lease))).await.unwrap();

        let lookup = |lease| ListLeasesRequest::for_session(ProducerId::from(lease), Bytes::new());
        assert_eq!(owner.call(lookup(lease)).await.unwrap().leases[0].keys, ["a"]);
        assert_needs(other.call(ListLeasesRequest { keys: 0, ..lookup(lease) }).await, "read state");
        assert_eq!(other.call(lookup(ended)).await.unwrap().leases, []);
    });
}
