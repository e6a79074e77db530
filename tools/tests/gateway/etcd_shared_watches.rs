//! Tests that etcd watches which share a watch on the brokers cost little, and do not affect each other.

use std::collections::BTreeMap;

use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::protocol::{AclRule, GetStatusRequest};
use serde_json::{Value, json};

use crate::gateway::{
    access_control::start_with_tokens,
    etcd::{Etcd, Lines, broker_counters, from_base64, number, prefix_request, start, to_base64},
};

/// Opens one stream with a watch for each of `requests`, and waits until all are created. Their IDs count from 0.
async fn watch_all(etcd: &Etcd, requests: impl IntoIterator<Item = Value>) -> Lines {
    let requests: Vec<_> =
        requests.into_iter().map(|it| json!({ "create_request": it }).to_string()).collect();
    let mut lines = etcd.stream("watch", &requests.concat()).await;
    for _ in requests {
        let response = lines.next_line().await;
        assert!(response["created"] == true && response["canceled"].is_null(), "{response}");
    }
    lines
}

fn key_request(key: &str) -> Value {
    json!({ "key": to_base64(key) })
}

fn events(response: &Value) -> impl Iterator<Item = &Value> {
    response["events"].as_array().into_iter().flatten()
}

#[test]
async fn thousands_of_watches_cost_the_brokers_little_and_receive_only_their_keys() {
    let (cluster, _gateway, etcd, client) = start(1).await;
    let before = broker_counters(&cluster);
    let mut lines = watch_all(&etcd, (0..2000).map(|at| key_request(&format!("w/{at}")))).await;
    let datagrams = broker_counters(&cluster).datagrams_received - before.datagrams_received;
    assert!(datagrams < 1000, "{datagrams}");

    // The gateway does not receive the writes outside the common prefix.
    let before = broker_counters(&cluster);
    client.kv().put("other", vec![0; 500_000]).await.unwrap();
    for id in [3, 1999, 19] {
        etcd.put(&format!("w/{id}x"), "").await;
        let revision = etcd.put(&format!("w/{id}"), "").await;
        let response = lines.next_line().await;
        let revisions: Vec<_> = events(&response).map(|event| number(&event["kv"]["mod_revision"])).collect();
        assert_eq!((number(&response["watch_id"]), revisions), (id, vec![revision]));
    }
    let sent = broker_counters(&cluster).bytes_sent - before.bytes_sent;
    assert!(sent < 100_000, "{sent}");

    // A new watch of the shared range starts after the user's last write, and reports progress on request.
    let revision = etcd.put("w/new", "").await;
    let requests = [json!({ "create_request": key_request("w/new") }), json!({ "progress_request": {} })];
    let mut lines = etcd.stream("watch", &format!("{}{}", requests[0], requests[1])).await;
    assert!(number(&lines.next_line().await["header"]["revision"]) >= revision);
    assert_eq!(lines.next_line().await["watch_id"], "-1");
}

#[test]
async fn watches_from_the_past_have_no_gap_or_repeat_while_their_feeds_merge_and_split() {
    const KEYS: usize = 24;
    const ROUNDS: usize = 6;

    let (_cluster, _gateway, etcd, _) = start(1).await;
    let first = etcd.put("start", "").await;
    let write = async |rounds: std::ops::Range<usize>| {
        for (round, key) in rounds.flat_map(|round| (0..KEYS).map(move |key| (round, key))) {
            etcd.put(&format!("k/{key}"), &round.to_string()).await;
        }
    };

    let check = async |lines: &mut Lines, rounds: std::ops::Range<usize>| {
        let mut seen = Vec::new();
        while seen.len() < rounds.len() {
            let response = lines.next_line().await;
            assert!(response["canceled"].is_null(), "{response}");
            seen.extend(
                events(&response)
                    .map(|it| (from_base64(&it["prev_kv"]["value"]), from_base64(&it["kv"]["value"]))),
            );
        }
        let previous = |round: usize| round.checked_sub(1).map(|it| it.to_string()).unwrap_or_default();
        assert_eq!(seen, rounds.map(|round| (previous(round), round.to_string())).collect::<Vec<_>>());
    };

    let create = async {
        let mut streams = Vec::new();
        for key in 0..KEYS {
            let request =
                json!({ "key": to_base64(&format!("k/{key}")), "start_revision": first, "prev_kv": true });
            streams.push(watch_all(&etcd, [request]).await);
        }
        streams
    };
    let ((), mut streams) = tokio::join!(write(0..ROUNDS), create);
    for lines in &mut streams {
        check(lines, 0..ROUNDS).await;
    }

    // The remaining watches leave the shared feed. They have missed nothing, so the compaction does not cancel them.
    let last = etcd.put("end", "").await;
    etcd.put("end", "").await;
    etcd.call("kv/compaction", json!({ "revision": last + 1 })).await.unwrap();
    streams.truncate(2);
    write(ROUNDS..ROUNDS + 2).await;
    for lines in &mut streams {
        check(lines, ROUNDS..ROUNDS + 2).await;
    }
}

#[test]
async fn a_client_that_does_not_read_delays_no_other_and_misses_nothing() {
    let (_cluster, _gateway, etcd, client) = start(1).await;
    let mut slow = watch_all(&etcd, [prefix_request("a", json!({}))]).await;
    let mut fast = watch_all(&etcd, [key_request("a/small")]).await;
    // The values exceed the socket buffers and the queue of the slow watch.
    let mut written = Vec::new();
    for _ in 0..24 {
        client.kv().put("a/large", vec![0; 500_000]).await.unwrap();
        let revision = etcd.put("a/small", "").await;
        assert_eq!(fast.read_events(1).await, ["a/small="]);
        written.push(revision);
    }

    let mut received = Vec::new();
    while received.len() < 2 * written.len() {
        received.extend(events(&slow.next_line().await).map(|event| number(&event["kv"]["mod_revision"])));
    }
    assert!(received.is_sorted_by(|one, next| one < next), "{received:?}");
    assert_eq!(received.into_iter().skip(1).step_by(2).collect::<Vec<_>>(), written);
}

#[test]
async fn shared_watches_follow_the_acl_of_their_user() {
    const SHOP: &str = "0123456789abcdef0123";
    const OPS: &str = "fedcba9876543210fedc";
    // More prefixes than a user can have feeds.
    const PREFIXES: i64 = 52;
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = ["--context", context.to_str().unwrap()];
    let (gateway, _, admin) = start_with_tokens(&cluster, &format!("shop {SHOP}\nops {OPS}\n"), &args).await;
    let rule = |rule: &str| rule.parse::<AclRule>().unwrap();
    let narrow: Vec<_> = (0..PREFIXES).map(|at| rule(&format!("read keys:/{at}/"))).collect();
    admin.acls().grant("gateway", &[rule("impersonate *")]).await.unwrap();
    admin.acls().grant("ops", &narrow).await.unwrap();
    admin.acls().grant("shop", &[rule("read keys:/"), rule("read keys:/1/")]).await.unwrap();
    let [shop, ops] = [SHOP, OPS].map(|token| Etcd { token, ..Etcd::for_gateway(&gateway) });
    let requests = |count| (0..count).map(|at| key_request(&format!("/{at}/key")));
    let mut of_shop = watch_all(&shop, requests(20)).await;
    let mut of_ops = watch_all(&ops, requests(PREFIXES)).await;

    // The feed of another user does not admit a watch.
    let rejected = ops.watch(key_request("/secret")).await.next_line().await;
    assert!(rejected["cancel_reason"].as_str().unwrap().contains("PermissionDenied"), "{rejected}");

    admin.acls().revoke("shop", &[rule("read keys:/")]).await.unwrap();
    for id in [1, 2, PREFIXES - 1] {
        admin.kv().put(format!("/{id}/key"), "").await.unwrap();
        let response = of_ops.next_line().await;
        assert_eq!((number(&response["watch_id"]), events(&response).count()), (id, 1), "{response}");
    }
    let mut responses = BTreeMap::new();
    for _ in 0..20 {
        let response = of_shop.next_line().await;
        let is_denied = response["cancel_reason"].as_str().is_some_and(|it| it.contains("PermissionDenied"));
        responses.insert(number(&response["watch_id"]), (is_denied, events(&response).count()));
    }
    assert_eq!(responses, (0..20).map(|id| (id, (id != 1, usize::from(id == 1)))).collect());
}

#[test]
async fn progress_requests_share_their_reads_and_cancellations_need_none() {
    const COUNT: usize = 200;

    let (_cluster, _gateway, etcd, client) = start(1).await;
    let reads = async || client.call(GetStatusRequest).await.unwrap().activity.reads;
    let _feed = watch_all(&etcd, [prefix_request("w/", json!({}))]).await;
    let before = reads().await;
    let creates = (0..=COUNT).map(|at| json!({ "create_request": key_request(&format!("w/{at}")) }));
    let cancels = (0..COUNT).map(|id| json!({ "cancel_request": { "watch_id": id } }));
    let requests = creates.chain(cancels).chain(vec![json!({ "progress_request": {} }); COUNT]);
    let mut lines = etcd.stream("watch", &requests.map(|it| it.to_string()).collect::<String>()).await;
    let mut progress_responses = 0;
    while progress_responses < COUNT {
        progress_responses += usize::from(lines.next_line().await["watch_id"] == "-1");
    }
    let reads = reads().await - before;
    assert!(reads < COUNT as u64, "{reads}");
}
