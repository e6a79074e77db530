//! The data that the web UI receives, and access control for its buttons. Rendering is tested in
//! `tools/gateway/browser`.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use axum::http::{Request, request::Builder};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sequor_broker::testing::Cluster;
use sequor_cli_common::free_ports::reserve_free_addresses;
use sequor_client::{Client, Record};
use serde_json::Value;
use tokio::time::timeout;

use crate::gateway::{
    access_control::start_with_tokens,
    dev_cluster::run_dev,
    gateway_harness::{Gateway, Http},
};

/// A client of the web UI's live update stream.
struct LiveFeed {
    body: Incoming,
    unparsed_bytes: Vec<u8>,
}

impl LiveFeed {
    async fn open(http: &Http, request: Builder) -> Self {
        let response = http.send_streaming(request, "").await.unwrap();
        assert_eq!(response.status(), 200);
        Self { body: response.into_body(), unparsed_bytes: Vec::new() }
    }

    /// Reads lines until the value at a JSON pointer satisfies `is_wanted`, and returns that value.
    async fn read_until(&mut self, pointer: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        let reading = async {
            loop {
                let Some(end) = self.unparsed_bytes.iter().position(|byte| *byte == b'\n') else {
                    self.unparsed_bytes
                        .extend(self.body.frame().await.unwrap().unwrap().into_data().unwrap());
                    continue;
                };

                let line: Value =
                    serde_json::from_slice(self.unparsed_bytes.drain(..=end).as_slice()).unwrap();
                let Some(part) = line.pointer(pointer) else { continue };
                last = part.clone();
                if is_wanted(part) {
                    return;
                }
            }
        };
        assert!(timeout(Duration::from_secs(60), reading).await.is_ok(), "{pointer} is still {last}");
        last
    }
}

fn shows_permission_error(list: &Value) -> bool {
    list["error"].as_str().is_some_and(|error| error.contains("sequor access grant"))
}

#[test]
async fn web_ui_shows_only_what_the_users_current_acl_allows() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) =
        start_with_tokens(&cluster, "shop 0123456789abcdef\nops fedcba9876543210\n", &[]).await;
    let get = |path: &str| Request::get(format!("{}{path}", gateway.url));
    let index = http.send(get("/"), "").await;
    assert!(
        index.status == 200 && index.header("content-security-policy").unwrap().contains("script-src 'self'")
    );
    let stranger = http.send(get("/page/live"), "").await;
    assert!(
        stranger.status == 401 && stranger.header("content-security-policy").unwrap().contains("sandbox")
    );

    let rules = ["read state", "read log", "read keys:"].map(|rule| rule.parse().unwrap());
    admin.acls().grant("ops", &rules).await.unwrap();
    admin.acls().grant("shop", &["read topic:a".parse().unwrap()]).await.unwrap();
    admin.kv().put("secret", "value").await.unwrap();
    let _held = admin.lock("secret").acquire().await.unwrap();
    admin.producer("orders").open().await.unwrap().append(Record::new("secret")).await.unwrap();
    let live = |token: &str| get("/page/live").header("authorization", format!("Bearer {token}"));
    let has_secret = |part: &Value| part.to_string().contains("secret");
    // Data that was read for one user is not shown to another.
    let mut ops = LiveFeed::open(&http, live("fedcba9876543210")).await;
    ops.read_until("/overview/locks", has_secret).await;
    let rejected = async || {
        for pointer in ["/log", "/keys", "/overview/locks", "/overview/groups", "/overview/schedules"] {
            let part = LiveFeed::open(&http, live("0123456789abcdef"))
                .await
                .read_until(pointer, shows_permission_error)
                .await;
            assert!(!has_secret(&part), "{part}");
        }
        // "c2VjcmV0" is the `id` of the key "secret".
        for path in ["/page/console?view=record&offset=0", "/page/value?key=c2VjcmV0&revision=1"] {
            let request = get(path).header("authorization", "Bearer 0123456789abcdef");
            assert_eq!(http.send(request, "").await.status, 403, "{path}");
        }
    };
    // This connection stays open, so later ones receive the cached feed.
    let _shop = LiveFeed::open(&http, live("0123456789abcdef")).await;
    rejected().await;
    admin.acls().grant("shop", &rules).await.unwrap();
    for pointer in ["/log", "/keys", "/overview/locks"] {
        LiveFeed::open(&http, live("0123456789abcdef")).await.read_until(pointer, has_secret).await;
    }
    admin.acls().revoke("shop", &rules).await.unwrap();
    rejected().await;
}

#[test]
async fn web_ui_shows_the_latest_records_and_a_filter_finds_older_ones() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let rare = client.producer("rare/1").open().await.unwrap();
    let busy = client.producer("busy").open().await.unwrap();
    rare.append(Record { timestamp: 7, ..Record::new("a\u{1b}b").with_key("k") }).await.unwrap();
    for number in 1..=300 {
        drop(busy.send(Record::new(number.to_string())).await.unwrap());
    }
    busy.flush().await.unwrap();
    let live = |query: &str| Request::get(format!("{}/page/live{query}", gateway.url));
    let offsets = |records: &Value| -> Vec<_> {
        records.as_array().unwrap().iter().map(|record| record["offset"].as_u64().unwrap()).collect()
    };
    let mut all = LiveFeed::open(&http, live("")).await;
    let mut some = LiveFeed::open(&http, live("?producer=rare%2F")).await;
    let latest = all.read_until("/log/records", |_| true).await;
    assert_eq!(offsets(&latest), Vec::from_iter(251..=300));
    assert_eq!([&latest[0]["sequence"], &latest[49]["sequence"]], [250, 299]);
    let expected = serde_json::json!([
        { "offset": 0, "timestamp_ms": 7, "topic": null,
            "producer": "rare/1", "sequence": 0, "key": "k", "value": "a\\u{1b}b" }
    ]);
    assert_eq!(some.read_until("/log/records", |_| true).await, expected);
    rare.append(Record::new("again")).await.unwrap();
    all.read_until("/log/records", |records| offsets(records) == Vec::from_iter(252..=301)).await;
    some.read_until("/log/records", |records| offsets(records) == [0, 301]).await;

    let press = Request::post(format!("{}/page/press", gateway.url)).header("origin", &gateway.url);
    assert_eq!(
        http.send(press, r#"{"press": "look"}"#).await.status,
        404,
        "the gateway was not started by `sequor dev`"
    );
}

#[test]
async fn web_ui_lists_the_keys_with_a_prefix() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let kv = Client::connect(&cluster.client_config()).await.unwrap().kv();
    for key in ["a", "b/1", "b0"] {
        kv.put(key, "").await.unwrap();
    }

    let keys = async |prefix: &str| -> Vec<_> {
        let request = Request::get(format!("{}/page/live?prefix={prefix}", gateway.url));
        let rows = LiveFeed::open(&http, request).await.read_until("/keys/rows", |_| true).await;
        rows.as_array().unwrap().iter().map(|row| row["key"].clone()).collect()
    };
    assert_eq!(keys("").await, ["a", "b/1", "b0"]);
    assert_eq!(keys("b/").await, ["b/1"]);
}

#[test]
async fn web_ui_serves_the_whole_value_of_each_revision_of_a_key() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let long = "x".repeat(5000);
    for value in ["first".to_owned(), format!("{long}\n\u{1b}")] {
        client.kv().put("k", value).await.unwrap();
    }

    let get =
        async |query: &str| http.send(Request::get(format!("{}/page/value?{query}", gateway.url)), "").await;
    let history = client.kv().history("k", None, 0).await.unwrap().page.items;
    let [new, old] = [0, 1].map(|at| format!("key=aw&revision={}", history[at].modified.0));
    let escaped = format!("{long}\n\\u{{1b}}");
    for (query, value) in [(&old, "first"), (&new, &escaped)] {
        assert_eq!(get(query).await.body, value, "{query}");
    }

    for (query, status) in [("key=aw&revision=999999", 404), ("revision=1", 400), ("key=aw", 400)] {
        assert_eq!(get(query).await.status, status, "{query}");
    }
}

#[test]
async fn buttons_require_same_origin_and_the_dev_socket_is_owner_only() {
    /// Stops the cluster on drop, even if the test fails.
    struct StopOnDrop<F: FnMut()>(F);
    impl<F: FnMut()> Drop for StopOnDrop<F> {
        fn drop(&mut self) {
            self.0();
        }
    }
    let top = tempfile::tempdir().unwrap();
    let addresses = reserve_free_addresses(2).unwrap();
    // Use a long directory name, so that the socket's path exceeds what a Unix socket address can hold.
    let here = top.path().join("deep".repeat(30));
    let listen = addresses[0].to_string();
    let gateway = addresses[1];
    fs::create_dir(&here).unwrap();
    let started = run_dev(&here, gateway, &["--detach", "--brokers", "1", "--listen", &listen]);
    let running = StopOnDrop(|| drop(run_dev(&here, gateway, &["--stop"])));
    let own = format!("http://{gateway}");
    let http = Http::new();
    let socket = here.join("sequor-dev/dev.sock");
    assert!(
        String::from_utf8_lossy(&started.stderr).contains(&format!("the web UI is at {own}/\n")),
        "{started:?}"
    );
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o600);

    let press = async |headers: &[(&str, &str)], body: &str| {
        let request = Request::post(format!("{own}/page/press"));
        http.send(headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)), body)
            .await
    };
    let stop = r#"{"press": "stop", "broker": 1}"#;
    let rebound = format!("evil.example:{}", gateway.port());
    let rejected: [(&[_], _); 6] = [
        (&[], 403),
        (&[("origin", "http://127.0.0.1:1")], 403),
        (&[("origin", "null")], 403),
        (&[("origin", "https://evil.example")], 403),
        (&[("origin", &*own), ("sec-fetch-site", "same-site")], 403),
        (&[("origin", &format!("http://{rebound}")), ("host", &rebound)], 421),
    ];
    for (headers, status) in rejected {
        assert_eq!(press(headers, stop).await.status, status, "{headers:?}");
    }
    let pressed =
        async |body| -> Value { serde_json::from_str(&press(&[("origin", &own)], body).await.body).unwrap() };
    assert_eq!(pressed(r#"{"press": "look"}"#).await["panel"]["halted"], serde_json::json!({}));
    assert_eq!(pressed(stop).await["panel"]["halted"]["1"], "stopped");
    assert!(pressed(r#"{"press": "stop", "broker": 7}"#).await["message"]["Err"].is_string());
    assert_eq!(pressed(r#"{"press": "start", "broker": 1}"#).await["panel"]["halted"], serde_json::json!({}));
    assert_eq!(pressed(r#"{"press": "freeze", "broker": 1}"#).await["panel"]["halted"]["1"], "frozen");
    drop(running);
    assert!(!socket.exists(), "`dev` must exit even with a frozen broker, and remove its socket");
}
