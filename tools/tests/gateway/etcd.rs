//! Tests of the etcd API where it meets sequor's own features: internal keys, fences, ACLs, the log, and multiple
//! gateways. `benches/system/compat/etcd-differential.sh` compares the responses with etcd's, and
//! `benches/system/compat/etcd-programs` runs real clients.

use std::{collections::BTreeSet, time::Duration};

use axum::http::Request;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use rustix::process::Signal;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{
    Client, KeyRange, Op, Transaction,
    protocol::{AclRule, BrokerCounters, BrokerId, FenceScope},
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::gateway::{
    access_control::start_with_tokens,
    gateway_harness::{Gateway, Http, create_topic, producer_append, read_until},
    restore_from_backup::{restore, take_backup},
};

/// A client of etcd's JSON API.
pub(crate) struct Etcd {
    pub(crate) http: Http,
    pub(crate) url: String,
    pub(crate) token: &'static str,
}

pub(crate) fn to_base64(text: &str) -> String {
    STANDARD.encode(text)
}

pub(crate) fn from_base64(value: &Value) -> String {
    String::from_utf8(STANDARD.decode(value.as_str().unwrap_or_default()).unwrap()).unwrap()
}

pub(crate) fn number(value: &Value) -> i64 {
    value.as_str().map_or(0, |digits| digits.parse().unwrap())
}

/// Returns a request for the keys with the prefix `NAME/`, plus the fields in `more`.
pub(crate) fn prefix_request(name: &str, mut more: Value) -> Value {
    more["key"] = to_base64(&format!("{name}/")).into();
    more["range_end"] = to_base64(&format!("{name}0")).into();
    more
}

fn keys(kvs: &Value) -> Vec<String> {
    kvs.as_array().into_iter().flatten().map(|kv| from_base64(&kv["key"])).collect()
}

impl Etcd {
    pub(crate) fn for_gateway(gateway: &Gateway) -> Self {
        Self { http: Http::new(), url: gateway.url.clone(), token: "" }
    }

    fn request(&self, path: &str) -> axum::http::request::Builder {
        let request = Request::post(format!("{}/v3/{path}", self.url));
        if self.token.is_empty() { request } else { request.header("authorization", self.token) }
    }

    /// Calls an endpoint. Returns the response, or the error message.
    pub(crate) async fn call(&self, path: &str, request: Value) -> Result<Value, String> {
        let response = self.http.send(self.request(path), &request.to_string()).await;
        let body: Value = serde_json::from_str(&response.body).unwrap();
        if response.status == 200 { Ok(body) } else { Err(body["message"].as_str().unwrap().to_owned()) }
    }

    /// Puts a key and returns the revision.
    pub(crate) async fn put(&self, key: &str, value: &str) -> i64 {
        let put = self.call("kv/put", json!({ "key": to_base64(key), "value": to_base64(value) })).await;
        number(&put.unwrap()["header"]["revision"])
    }

    pub(crate) async fn watch(&self, create: Value) -> Lines {
        self.stream("watch", &json!({ "create_request": create }).to_string()).await
    }

    pub(crate) async fn stream(&self, path: &str, body: &str) -> Lines {
        let request = self.request(path).header("grpc-metadata-hasleader", "true");
        Lines(self.http.send_streaming(request, body).await.unwrap().into_body())
    }
}

pub(crate) struct Lines(Incoming);

impl Lines {
    /// Reads the next message, and asserts that it is exactly one chunk and one line.
    pub(crate) async fn next(&mut self) -> Value {
        let chunk =
            timeout(Duration::from_secs(60), self.0.frame()).await.expect("a message arrives in time");
        let chunk = chunk.unwrap().unwrap().into_data().unwrap();
        assert!(chunk.ends_with(b"}\n"), "{chunk:?}");
        let mut message: Value = serde_json::from_slice(&chunk).unwrap();
        if message["result"].is_object() { message["result"].take() } else { message }
    }

    /// Reads the next message, which may be too large to arrive in one piece.
    pub(crate) async fn next_line(&mut self) -> Value {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let frame =
                timeout(Duration::from_secs(60), self.0.frame()).await.expect("a message arrives in time");
            line.extend_from_slice(&frame.unwrap().unwrap().into_data().unwrap());
        }
        serde_json::from_slice::<Value>(&line).unwrap()["result"].take()
    }

    /// Reads the next `count` events, formatted like `a/1=one`.
    pub(crate) async fn read_events(&mut self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        while all.len() < count {
            let message = self.next().await;
            assert!(message["canceled"].is_null() && message["error"].is_null(), "{message}");
            all.extend(message["events"].as_array().into_iter().flatten().map(|event| {
                match event["type"].as_str() {
                    Some(kind) => format!("{} {kind}", from_base64(&event["kv"]["key"])),
                    None => {
                        format!("{}={}", from_base64(&event["kv"]["key"]), from_base64(&event["kv"]["value"]))
                    }
                }
            }));
        }
        all
    }
}

pub(crate) async fn start(brokers: u64) -> (Cluster, Gateway, Etcd, Client) {
    let cluster = Cluster::start(brokers).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let etcd = Etcd::for_gateway(&gateway);
    (cluster, gateway, etcd, client)
}

/// Returns the counters of a cluster's only broker.
pub(crate) fn broker_counters(cluster: &Cluster) -> BrokerCounters {
    cluster.status(BrokerId(1)).unwrap().counters
}

#[test]
async fn etcd_api_shares_keys_and_fences_and_hides_internal_keys() {
    let (_cluster, _gateway, etcd, client) = start(1).await;
    let revision = etcd.put("a", "one").await;
    assert_eq!(client.kv().get("a").await.unwrap().unwrap().modified.0.cast_signed(), revision);
    let lock = client.lock("deploy").fence(FenceScope::Prefix("deploy/".into())).acquire().await.unwrap();
    let rejected = etcd.call("kv/put", json!({ "key": to_base64("deploy/x") })).await.unwrap_err();
    assert!(rejected.starts_with("sequor: "), "{rejected}");
    lock.kv().put("deploy/x", "1").await.unwrap();

    let all = json!({ "key": "AA==", "rangeEnd": "AA==", "limit": 0, "sort_order": "NONE", "unknown": null });
    assert_eq!(keys(&etcd.call("kv/range", all).await.unwrap()["kvs"]), ["a", "deploy/x"]);
    let deleted =
        etcd.call("kv/deleterange", json!({ "key": "AA==", "range_end": to_base64("b") })).await.unwrap();
    assert_eq!((number(&deleted["deleted"]), client.locks().holders("deploy").await.unwrap().len()), (1, 1));
    for (path, request, error) in [
        ("kv/put", json!({ "key": to_base64("\0lock") }), "reserved"),
        (
            "kv/put",
            json!({ "key": "YQ==", "value": to_base64(&"x".repeat(1 << 20)) }),
            "etcdserver: request is too large",
        ),
        (
            "kv/put",
            json!({ "key": to_base64(&"x".repeat(4097)) }),
            "key is 4097 bytes, but the limit is 4096",
        ),
        ("kv/txn", json!({ "failure": [{ "request_txn": {} }] }), "etcdserver: not capable"),
        ("kv/range", json!({ "key": "YQ==", "sort_target": 9 }), "etcdserver: invalid sort option"),
        ("kv/range", json!({ "key": 7 }), "wrong type"),
        ("maintenance/snapshot", json!({}), "sequor backup"),
    ] {
        let rejected = etcd.call(path, request).await.unwrap_err();
        assert!(rejected.contains(error), "{rejected}");
    }
    let foreign =
        etcd.http.send(etcd.request("kv/range").header("origin", "https://shop.example"), "{}").await;
    assert_eq!(foreign.status, 403);
}

#[test]
async fn responses_larger_than_a_broker_message_are_complete() {
    let (_cluster, _gateway, etcd, client) = start(1).await;
    for key in ["a/1", "a/2", "a/3", "a/4"] {
        etcd.put(key, &"x".repeat(400_000)).await;
    }
    let ops = json!([
        { "request_put": { "key": to_base64("a/0") } },
        { "request_delete_range": { "key": to_base64("a/4") } },
        { "request_range": prefix_request("a", json!({ "sort_target": "CREATE", "sort_order": "DESCEND" })) },
        { "request_put": { "key": to_base64("a/5") } },
        { "request_delete_range": { "key": to_base64("a/1"), "range_end": to_base64("a/5"), "prev_kv": true } },
    ]);
    let done = etcd.call("kv/txn", json!({ "success": ops })).await.unwrap();
    assert_eq!(keys(&done["responses"][2]["response_range"]["kvs"]), ["a/0", "a/3", "a/2", "a/1"]);
    assert_eq!(keys(&done["responses"][4]["response_delete_range"]["prev_kvs"]), ["a/1", "a/2", "a/3"]);

    // At an old revision, the brokers count only up to a few thousand keys.
    let many = (0..9000).map(|at| Op::put(format!("b/{at}"), "")).fold(Transaction::new(), Transaction::then);
    let revision = client.kv().transact(many).await.unwrap().revision.0;
    client.kv().delete(KeyRange::one("b/7")).await.unwrap();
    let page = etcd
        .call("kv/range", prefix_request("b", json!({ "limit": 2, "revision": revision })))
        .await
        .unwrap();
    assert_eq!(
        (number(&page["count"]), page["more"].as_bool(), keys(&page["kvs"]).len()),
        (9000, Some(true), 2)
    );
}

#[test]
async fn paging_at_an_old_revision_counts_the_keys_once_per_gateway() {
    const KEYS: i64 = 16_000;
    const PAGE: i64 = 500;
    let (cluster, _gateway, etcd, client) = start(1).await;
    let second = Gateway::start(&cluster);
    let gateways = [etcd, Etcd::for_gateway(&second)];
    let key = |at: i64| format!("k/{at:05}");
    let mut revision = 0;
    for first in (0..KEYS).step_by(4000) {
        let puts = (first..first + 4000).map(|at| Op::put(key(at), ""));
        revision =
            client.kv().transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap().revision.0;
    }
    client.kv().delete(KeyRange::one(key(8000))).await.unwrap();
    let count = async |etcd: &Etcd, from: &str, until: &str, order: &str, revision: u64| {
        let range = json!({
            "key": to_base64(from), "range_end": to_base64(until), "limit": PAGE,
            "sort_order": order, "revision": revision
        });
        number(&etcd.call("kv/range", range).await.unwrap()["count"])
    };

    for (order, gateways) in [("ASCEND", &gateways[..1]), ("DESCEND", &gateways[..])] {
        let before = broker_counters(&cluster).bytes_sent;
        for (done, etcd) in (0..KEYS).step_by(PAGE as usize).zip(gateways.iter().cycle()) {
            let (from, until) = match order {
                "ASCEND" if done > 0 => (key(done - 1) + "\0", key(KEYS)),
                _ => (key(0), key(KEYS - done)),
            };
            assert_eq!(count(etcd, &from, &until, order, revision).await, KEYS - done, "{order}");
        }
        // One pass over the keys takes about 16 bytes per key.
        let sent = broker_counters(&cluster).bytes_sent - before;
        assert!(sent < 5 * 16 * KEYS.cast_unsigned(), "{order}: {sent}");
    }
    assert_eq!(count(&gateways[0], &key(700), &key(KEYS), "ASCEND", revision).await, KEYS - 700);
    assert_eq!(count(&gateways[0], &key(700), &key(KEYS), "ASCEND", revision + 1).await, KEYS - 701);
}

#[test]
async fn oversized_txn_response_reports_the_limit_and_the_commit() {
    let (_cluster, _gateway, etcd, client) = start(1).await;
    client.kv().put("large", vec![0; 950_000]).await.unwrap();
    let mut ops = vec![json!({ "request_range": { "key": to_base64("large") } }); 300];
    ops.push(json!({ "request_put": { "key": to_base64("mark") } }));
    let error = etcd.call("kv/txn", json!({ "success": ops })).await.map(drop).unwrap_err();
    let revision = client.kv().get("mark").await.unwrap().unwrap().modified;
    assert!(error.contains(&format!("committed at revision {revision},")), "{error}");
    assert!(error.contains("limit of 268435456 bytes"), "{error}");
}

#[test]
async fn watch_from_a_compacted_revision_replays_from_the_log_where_possible() {
    let (_cluster, _gateway, etcd, _) = start(1).await;
    let first = etcd.put("a/1", "one").await;
    etcd.put("a/1", "two").await;
    etcd.call("kv/deleterange", json!({ "key": to_base64("a/1") })).await.unwrap();
    etcd.put("b/1", "one").await;
    etcd.call("kv/deleterange", prefix_request("b", json!({}))).await.unwrap();
    let last = etcd.put("a/2", "three").await;
    etcd.call("kv/compaction", json!({ "revision": last })).await.unwrap();

    let mut whole = etcd.watch(prefix_request("a", json!({ "start_revision": 1 }))).await;
    assert_eq!(whole.read_events(4).await, ["a/1=one", "a/1=two", "a/1 DELETE", "a/2=three"]);
    let mut cut = etcd.watch(prefix_request("b", json!({ "start_revision": first }))).await;
    assert_eq!(cut.read_events(1).await, ["b/1=one"]);
    let mut with_previous =
        etcd.watch(prefix_request("a", json!({ "start_revision": first, "prev_kv": true }))).await;
    assert_eq!(with_previous.next().await["created"], true);
    for ended in [cut.next().await, with_previous.next().await] {
        assert_eq!(
            (ended["canceled"].as_bool(), number(&ended["compact_revision"])),
            (Some(true), last),
            "{ended}"
        );
    }
}

#[test]
async fn watch_from_a_revision_of_the_old_cluster_is_cancelled_after_a_restore() {
    let (cluster, _gateway, etcd, _) = start(1).await;
    let kept = etcd.put("a/1", "kept").await;
    let backup = take_backup(&cluster).await;
    let lost = etcd.put("a/1", "lost").await;

    let dir = tempfile::tempdir().unwrap();
    let restored = restore(&backup, &dir.path().join("made")).await;
    let gateway = Gateway::start(&restored);
    let etcd = Etcd::for_gateway(&gateway);
    etcd.put("a/2", "new").await;
    for revision in [kept, lost, lost + 1] {
        let mut watch = etcd.watch(prefix_request("a", json!({ "start_revision": revision }))).await;
        assert_eq!(watch.next().await["created"], true);
        let ended = watch.next().await;
        assert!(ended["canceled"] == true && number(&ended["compact_revision"]) > lost + 1, "{ended}");
    }
}

#[test]
async fn progress_response_follows_all_earlier_events_and_precedes_later_ones() {
    let (_cluster, _gateway, etcd, _) = start(1).await;
    let first = etcd.put("busy/1", "").await;
    let create = |name| json!({ "create_request": prefix_request(name, json!({ "start_revision": first })) });
    let requests = format!("{}{}{}", create("busy"), create("quiet"), json!({ "progress_request": {} }));
    let mut lines = etcd.stream("watch", &requests).await;
    let mut revisions = Vec::new();
    let mut progress = None;
    while progress.is_none_or(|progress| revisions.last() <= Some(&progress)) {
        etcd.put("busy/1", "").await;
        // No message arrives until the idle watch has caught up to the revision.
        let message = lines.next().await;
        revisions.extend(
            message["events"].as_array().into_iter().flatten().map(|it| number(&it["kv"]["mod_revision"])),
        );
        if message["watch_id"] == "-1" {
            progress = Some(number(&message["header"]["revision"]));
            assert_eq!(revisions.last().copied(), progress);
        }
    }
    assert!(revisions.iter().copied().eq(first..first + revisions.len() as i64), "{revisions:?}");
}

#[test]
async fn locks_and_watches_survive_leader_and_gateway_failures() {
    let (cluster, mut first, one, _) = start(3).await;
    let second = Gateway::start(&cluster);
    let other = Etcd::for_gateway(&second);
    let members = one.call("cluster/member/list", json!({})).await.unwrap();
    let urls =
        members["members"].as_array().unwrap().iter().map(|member| member["clientURLs"][0].as_str().unwrap());
    assert_eq!(urls.collect::<BTreeSet<_>>(), [&*first.url, &second.url].into());

    for id in [77, 78] {
        one.call("lease/grant", json!({ "TTL": 600, "ID": id })).await.unwrap();
    }
    let again = other.call("lease/grant", json!({ "TTL": 600, "ID": 77 })).await;
    assert_eq!(again.unwrap_err(), "etcdserver: lease already exists");
    let mut queue = other.watch(prefix_request("l", json!({}))).await;
    assert_eq!(queue.next().await["created"], true);
    let take = |lease| json!({ "name": to_base64("l"), "lease": lease });
    assert_eq!(from_base64(&one.call("lock/lock", take(77)).await.unwrap()["key"]), "l/4d");
    // A waiter that disconnects is removed from the queue.
    tokio::select! {
        taken = one.call("lock/lock", take(78)) => panic!("{taken:?}"),
        events = queue.read_events(2) => assert_eq!(events, ["l/4d=", "l/4e="]),
    }
    assert_eq!(queue.read_events(1).await, ["l/4e DELETE"]);

    let meanwhile = async {
        assert_eq!(queue.read_events(1).await, ["l/4e="]);
        first.kill();
        cluster.kill(cluster.leader().await.unwrap()).await.unwrap();
        other.call("lease/revoke", json!({ "ID": "77" })).await.unwrap();
        number(&queue.next().await["events"][0]["kv"]["mod_revision"])
    };
    let (taken, freed) = tokio::join!(other.call("lock/lock", take(78)), meanwhile);
    assert!(number(&taken.unwrap()["header"]["revision"]) >= freed);

    for broker in cluster.brokers().into_iter().filter(|broker: &BrokerId| cluster.status(*broker).is_some())
    {
        cluster.kill(broker).await.unwrap();
    }
    assert_eq!(queue.next().await["error"]["message"], "etcdserver: no leader");
    assert_eq!(other.http.send(Request::get(format!("{}/health", other.url)), "").await.status, 503);
}

#[test]
async fn observer_gets_each_leader_and_each_of_its_values() {
    let (_cluster, _gateway, etcd, client) = start(1).await;
    etcd.put("e/1", "first").await;
    let mut observer = etcd.stream("election/observe", &json!({ "name": to_base64("e") }).to_string()).await;
    assert_eq!(from_base64(&observer.next().await["kv"]["value"]), "first");

    for (key, value) in [("e/2", "waiting"), ("e/1", "proclaimed"), ("e/2", "second")] {
        etcd.put(key, value).await;
    }
    for key in ["e/1", "e/2"] {
        client.kv().delete(KeyRange::one(key)).await.unwrap();
    }
    etcd.put("e/0", "third").await;
    for value in ["proclaimed", "second", "third"] {
        assert_eq!(from_base64(&observer.next().await["kv"]["value"]), value);
    }
}

#[test]
async fn watch_limit_rejects_only_requests_that_need_a_new_watch() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &["--max-watches", "2"]);
    let etcd = Etcd::for_gateway(&gateway);
    let http = Http::new();
    let url = |path: &str| format!("{}/v1/{path}", gateway.url);
    let live = |name: &str, kind: &str| Request::get(url(&format!("log/{name}?offset=now&live={kind}")));
    create_topic(&cluster, "followed").await;
    create_topic(&cluster, "other").await;
    let mut watch = etcd.watch(prefix_request("l", json!({}))).await;
    assert_eq!(watch.next().await["created"], true);
    let first_reader = http.send_streaming(live("followed", "sse"), "").await.unwrap();

    // A free lock needs no watch, and all readers of a topic share one.
    let lock = json!({ "name": to_base64("l") });
    etcd.call("lock/lock", lock.clone()).await.unwrap();
    let mut second_reader = http.send_streaming(live("followed", "sse"), "").await.unwrap().into_body();
    let rejected = etcd.watch(prefix_request("l", json!({}))).await.next().await;
    assert_eq!(rejected["canceled"], true);
    let mut errors = vec![
        rejected["cancel_reason"].to_string(),
        etcd.stream("election/observe", &lock.to_string()).await.next().await["error"].to_string(),
        etcd.call("lock/lock", lock.clone()).await.unwrap_err(),
        etcd.call("election/campaign", lock).await.unwrap_err(),
    ];
    for kind in ["sse", "long-poll"] {
        let rejected = http.send(live("other", kind), "").await;
        assert_eq!(rejected.status, 503);
        errors.push(rejected.body);
    }
    assert!(errors.iter().all(|error| error.contains("limit of 2 watches")), "{errors:#?}");
    let queue = watch.read_events(5).await;
    assert_eq!(queue.iter().filter(|event| event.ends_with("DELETE")).count(), 2, "rejected waiters leave");

    assert_eq!(http.send(producer_append(&url("log/followed"), "p", 0, 0), "\"news\"").await.status, 200);
    for path in ["log/followed", "log"] {
        assert_eq!(http.read_messages(&url(path)).await, ["news"]);
    }
    read_until(&mut second_reader, "news").await;
    drop((first_reader, second_reader));
    // The gateway frees the permit when it notices that the readers have left.
    let accepted =
        async { while etcd.watch(prefix_request("l", json!({}))).await.next().await["canceled"] == true {} };
    timeout(Duration::from_secs(60), accepted).await.unwrap();
}

#[test]
async fn a_write_that_fails_with_no_leader_is_never_committed() {
    let (cluster, _gateway, etcd, client) = start(1).await;
    cluster.kill(BrokerId(1)).await.unwrap();

    // The first write usually arrives before the gateway notices the outage. The second write always arrives after the
    // gateway has noticed it.
    let mut rejected = Vec::new();
    for key in ["first", "second"] {
        let request = etcd.request("kv/put").header("grpc-metadata-hasleader", "true");
        let error = etcd.http.send(request, &json!({ "key": to_base64(key) }).to_string()).await.body;
        if !error.contains("request timed out") {
            assert!(error.contains("etcdserver: no leader"), "{error}");
            rejected.push(key);
        }
    }

    assert!(rejected.contains(&"second"));
    cluster.restart(BrokerId(1)).await.unwrap();

    // The writes of a gateway keep their order.
    etcd.put("last", "").await;
    for key in rejected {
        assert_eq!(client.kv().get(key).await.unwrap(), None);
    }
}

#[test]
async fn acls_apply_to_every_key_including_keys_attached_to_a_lease() {
    const SHOP: &str = "0123456789abcdef0123";
    const OPS: &str = "fedcba9876543210fedc";
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = ["--context", context.to_str().unwrap()];
    let (gateway, _, admin) = start_with_tokens(&cluster, &format!("shop {SHOP}\nops {OPS}\n"), &args).await;
    for (name, rule) in
        [("gateway", "impersonate *"), ("shop", "write keys:shop/"), ("ops", "write keys:ops/")]
    {
        admin.acls().grant(name, &[rule.parse::<AclRule>().unwrap()]).await.unwrap();
    }
    let [anonymous, wrong, shop, ops] =
        ["", "no token of anybody", SHOP, OPS].map(|token| Etcd { token, ..Etcd::for_gateway(&gateway) });
    let read = || json!({ "key": to_base64("shop/1") });
    assert_eq!(anonymous.call("kv/range", read()).await.unwrap_err(), "etcdserver: user name is empty");
    assert_eq!(wrong.call("kv/range", read()).await.unwrap_err(), "etcdserver: invalid auth token");
    let log_in = |name| anonymous.call("auth/authenticate", json!({ "name": name, "password": SHOP }));
    assert!(log_in("ops").await.unwrap_err().contains("authentication failed"));
    assert_eq!(log_in("shop").await.unwrap()["token"], SHOP);

    let lease = json!({ "ID": shop.call("lease/grant", json!({ "TTL": 600 })).await.unwrap()["ID"] });
    shop.call("kv/put", json!({ "key": to_base64("shop/1"), "lease": lease["ID"] })).await.unwrap();
    for (path, request) in [
        ("kv/range", read()),
        ("kv/txn", json!({ "compare": [read()] })),
        ("kv/txn", json!({ "failure": [{ "request_delete_range": read() }] })),
        ("lease/revoke", lease.clone()),
        ("lease/timetolive", lease.clone()),
        ("lease/timetolive", json!({ "ID": lease["ID"], "keys": true })),
        ("kv/compaction", json!({ "revision": 2 })),
    ] {
        assert_eq!(ops.call(path, request).await.unwrap_err(), "etcdserver: permission denied", "{path}");
    }
    let rejected = ops.watch(read()).await.next().await;
    assert!(rejected["cancel_reason"].as_str().unwrap().contains("code = PermissionDenied"), "{rejected}");
    assert_eq!(shop.call("lease/timetolive", lease.clone()).await.unwrap()["grantedTTL"], "600");
    admin.acls().grant("ops", &[AclRule::Compact]).await.unwrap();
    ops.call("kv/compaction", json!({ "revision": 2 })).await.unwrap();
    shop.call("lease/revoke", lease.clone()).await.unwrap();
    assert_eq!(shop.call("lease/revoke", lease).await.unwrap_err(), "etcdserver: requested lease not found");
}

#[test]
async fn stopping_gateway_does_not_tell_its_watchers_that_there_is_no_leader() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let etcd = Etcd::for_gateway(&gateway);
    let mut watches = Vec::new();
    for _ in 0..120 {
        let mut watch = etcd.watch(json!({ "key": to_base64("a") })).await;
        assert_eq!(watch.next().await["created"], true);
        watches.push(watch);
    }

    gateway.signal(Signal::TERM);
    for Lines(mut body) in watches {
        while let Some(Ok(frame)) = body.frame().await {
            assert!(!format!("{frame:?}").contains("no leader"), "{frame:?}");
        }
    }
}
