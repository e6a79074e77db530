//! Authorization through the gateway: each request is checked against the ACL of the bearer token's user.

use std::{
    fs,
    time::{Duration, Instant},
};

use axum::http::{Method, Request, request::Builder};
use futures_util::future::join_all;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{Client, KeyRange, Op, RangeQuery, Transaction, protocol::AclRule};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::gateway_harness::{Gateway, Http, producer_append, put, read_to_end, read_until};

const TOKENS: &str = "shop 0123456789abcdef0123\nops fedcba9876543210fedc\n";

/// The requests under test. Each entry is a method, a path, a body, the ACL rules that the request needs, and ACL rules
/// that are not sufficient. `N` stands for a unique number.
const REQUESTS: [(&str, &str, &str, &str, &str); 19] = [
    ("PUT", "stream/orders/new-N", "", "write stream:orders/*", "read stream:*"),
    ("PUT", "stream/orders/fork-N", "fork", "write stream:orders/*", "write stream:orders/fork-N"),
    ("POST", "stream/orders/all", "1", "write stream:orders/all", "write stream:orders"),
    ("POST", "stream/orders/all", "numbered", "write stream:orders/*", "read stream:*"),
    ("GET", "stream/orders/all", "", "read stream:orders/all", "write stream:other"),
    ("GET", "stream/orders/all?offset=-1&live=long-poll", "", "write stream:orders/all", "read stream:order"),
    ("GET", "stream/orders/all?offset=-1&live=sse", "", "read stream:orders/all", "read log"),
    ("HEAD", "stream/orders/all", "", "read stream:*", "read log"),
    ("DELETE", "stream/orders/old-N", "", "write stream:orders/*", "read stream:*"),
    ("GET", "log", "", "read log", "read stream:*"),
    ("GET", "log?offset=now&live=sse", "", "read log", "append log"),
    ("POST", "log", "1", "append log", "write stream:*"),
    ("POST", "log", "numbered", "append producer:p*", "append log"),
    ("POST", "log/a/b", "1", "append topic:a/b", "append log, append topic:a"),
    ("POST", "log/a/b", "numbered", "append producer:p*, append topic:a/*", "append producer:p*"),
    ("GET", "log/a/b", "", "read topic:a/b", "read topic:a, append topic:a/b"),
    ("GET", "log/a/b?offset=now&live=sse", "", "read topic:a/*", "read topic:b"),
    (
        "PUT",
        "stream/__ds/subscriptions/N",
        r#"{"type": "pull-wake", "pattern": "orders/*", "wake_stream": "wakes"}"#,
        "write keys:streams/subscriptions/, read stream:*, write stream:wakes",
        "write keys:streams/subscriptions/, read stream:*",
    ),
    ("DELETE", "stream/__ds/subscriptions/N", "", "write keys:streams/subscriptions/", "read stream:*"),
];

/// Starts a gateway that requires one of `tokens`. Returns it with an HTTP client and an admin client of the cluster.
pub(crate) async fn start_with_tokens(
    cluster: &Cluster,
    tokens: &str,
    args: &[&str],
) -> (Gateway, Http, Client) {
    // The gateway reads the file only at startup.
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, tokens).unwrap();
    let args = [args, &["--bearer-tokens", file.path().to_str().unwrap()]].concat();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    (Gateway::start_with(cluster, &args), Http::new(), admin)
}

pub(crate) fn rules(text: &str) -> Vec<AclRule> {
    text.split(", ").map(|rule| rule.parse().unwrap()).collect()
}

fn request(url: &str, method: &str, path: &str, body: &str, number: u64) -> Builder {
    let url = format!("{url}/v1/{}", path.replace('N', &number.to_string()));
    let request = match body {
        "numbered" => producer_append(&url, &format!("p{number}"), 0, 0),
        _ => Request::builder().uri(url).header("content-type", "application/json"),
    };
    let request = request.method(Method::from_bytes(method.as_bytes()).unwrap());
    if body == "fork" { request.header("stream-forked-from", "/v1/stream/orders/all") } else { request }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_requires_its_own_acl_rule() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = ["--context", context.to_str().unwrap()];
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &args).await;
    // This gateway has admin permissions and requires no token.
    let own = Gateway::start(&cluster);
    http.create(&format!("{}/v1/stream/orders/all", own.url)).await;

    let send = async |token: Option<&str>, (method, path, body): (&str, &str, &str), number| {
        let url = if token.is_some() { &gateway.url } else { &own.url };
        let mut request = request(url, method, path, body, number);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let body = match body {
            "numbered" => "1",
            "fork" => "",
            body => body,
        };
        let response = http.open(request, body).await.unwrap();
        let (status, mut body) = (response.status().as_u16(), response.into_body());
        (
            status,
            if status >= 400 && method != "HEAD" { read_until(&mut body, "\n").await } else { String::new() },
        )
    };
    let (shop, ops) = (Some("0123456789abcdef0123"), Some("fedcba9876543210fedc"));

    // The gateway may act only for users that it is allowed to impersonate.
    let (status, error_text) = send(shop, ("GET", "stream/orders/all", ""), 0).await;
    assert_eq!(status, 424, "{error_text}");
    assert!(error_text.contains("sequor access grant gateway 'impersonate shop'"), "{error_text}");
    admin.allow("gateway", &rules("impersonate *, write keys:streams/, lock streams/*")).await.unwrap();
    http.create(&format!("{}/v1/stream/wakes", own.url)).await;

    for (at, (method, path, body, required, insufficient)) in (0..).zip(REQUESTS) {
        let (case, number) = ((method, path, body), at);
        http.create(&format!("{}/v1/stream/orders/old-{number}", own.url)).await;
        let rejection = if body == "numbered" { 424 } else { 403 };
        let (required, insufficient) = (required.to_owned(), insufficient.replace('N', &number.to_string()));
        let (status, error_text) = send(shop, case, number).await;
        assert_eq!(status, rejection, "{case:?} without a rule: {error_text}");
        assert!(method == "HEAD" || error_text.contains("sequor access grant shop '"), "{error_text}");
        admin.allow("shop", &rules(&insufficient)).await.unwrap();
        let (status, error_text) = send(shop, case, number).await;
        assert_eq!(status, rejection, "{case:?} with `{insufficient}`: {error_text}");
        // Forking needs only read permission on the source stream.
        assert!(body != "fork" || error_text.contains("grant shop 'read stream:orders/all'"), "{error_text}");
        admin.disallow("shop", &rules(&insufficient)).await.unwrap();

        admin.allow("shop", &rules(&required)).await.unwrap();
        let (status, error_text) = send(shop, case, number).await;
        assert!((200..300).contains(&status), "{case:?} with `{required}`: {status} {error_text}");
        admin.disallow("shop", &rules(&required)).await.unwrap();
        assert_eq!(send(shop, case, number).await.0, rejection, "{case:?} after its rule was revoked");

        // A gateway never impersonates an administrator. A gateway with an admin certificate may do everything under
        // its own identity.
        admin.allow("ops", &rules(&format!("admin, {required}"))).await.unwrap();
        let (status, error_text) = send(ops, case, number).await;
        assert_eq!(status, rejection, "{case:?} by an administrator: {error_text}");
        admin.disallow("ops", &rules(&format!("admin, {required}"))).await.unwrap();
        http.create(&format!("{}/v1/stream/orders/old-{}", own.url, number + 100)).await;
        let (status, error_text) = send(None, case, number + 100).await;
        assert!((200..300).contains(&status), "{case:?} by the gateway itself: {status} {error_text}");
    }
    cluster.stop().await.unwrap();
}

/// A live reader receives nothing more once its permission is revoked, while other readers of the stream continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_permission_disconnects_a_live_reader() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    for name in ["shop", "ops"] {
        admin.allow(name, &rules("write stream:a, read log")).await.unwrap();
    }
    let send = |method: &str, path: &str, token: &str| {
        let request = Request::builder().method(method).uri(format!("{}/v1/{path}", gateway.url));
        request.header("authorization", format!("Bearer {token}")).header("content-type", "application/json")
    };
    let (shop, ops) = ("0123456789abcdef0123", "fedcba9876543210fedc");
    assert_eq!(http.send(send("PUT", "stream/a", shop), "").await.status, 201);
    let mut readers = Vec::new();
    for (path, token) in [("stream/a", shop), ("log", shop), ("stream/a", ops)] {
        let live = format!("{path}?offset=-1&live=sse");
        let mut reader = http.open(send("GET", &live, token), "").await.unwrap().into_body();
        read_until(&mut reader, "upToDate").await;
        readers.push(reader);
    }
    let mut last = readers.pop().unwrap();
    admin.disallow("shop", &rules("write stream:a, read log")).await.unwrap();
    assert_eq!(http.send(send("POST", "stream/a", ops), "\"news\"").await.status, 204);
    admin.append_once("lines", [sequor_client::Record::new("news")]).await.unwrap();
    for reader in &mut readers {
        let rest = read_to_end(reader).await;
        assert!(!rest.contains("news"), "{rest}");
    }
    assert!(read_until(&mut last, "news").await.contains("news"));
    cluster.stop().await.unwrap();
}

/// Streams are stored as keys, so their size counts against the writing user's key quota.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_size_counts_against_the_users_quota() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    admin.allow("shop", &rules("write stream:a, limit keys:20kB")).await.unwrap();
    let send = async |method: &str, body: &str| {
        let request = Request::builder().method(method).uri(format!("{}/v1/stream/a", gateway.url));
        let request = request.header("authorization", "Bearer 0123456789abcdef0123");
        http.send(request.header("content-type", "text/plain"), body).await
    };
    let half = "x".repeat(10_000);
    assert_eq!(send("PUT", "").await.status, 201);
    assert_eq!(send("POST", &half).await.status, 204);
    let rejected = send("POST", &half).await;
    assert_eq!(rejected.status, 413, "{}", rejected.body);
    assert!(rejected.body.contains("exceeds the quota `limit keys:20kB`"), "{}", rejected.body);
    assert_eq!(send("DELETE", "").await.status, 204);
    assert_eq!(send("PUT", &half).await.status, 201);
    cluster.stop().await.unwrap();
}

/// Several users that write to one stream concurrently.
struct Users {
    http: Http,
    url: String,
    /// Each user's next sequence number.
    next: [u64; Self::COUNT as usize],
}

impl Users {
    const COUNT: u64 = 8;

    fn tokens() -> String {
        (0..Self::COUNT).map(|id| format!("name{id} {}\n", Self::token(id))).collect()
    }

    fn token(id: u64) -> String {
        format!("0123456789abcdef{id:04}")
    }

    fn request(id: u64, request: Builder) -> Builder {
        request.header("authorization", format!("Bearer {}", Self::token(id)))
    }

    /// Has all users send 30 messages each, concurrently. Returns the statuses that each user received.
    async fn write(&mut self) -> Vec<Vec<u16>> {
        let (http, url) = (&self.http, &self.url);
        let write_one = async |(id, next): (u64, &mut u64)| {
            let mut statuses = Vec::new();
            for _ in 0..30 {
                let request = Self::request(id, producer_append(url, &format!("p{id}"), 0, *next));
                statuses.push(http.send(request, &format!("[{id}, {next}]")).await.status.as_u16());
                *next += u64::from(statuses.last() == Some(&200));
            }
            statuses
        };
        join_all((0..).zip(&mut self.next).map(write_one)).await
    }

    /// Returns each user's sequence numbers in the order in which they appear in the stream.
    async fn written(&self) -> Vec<Vec<u64>> {
        let all = self.http.send(Self::request(7, Request::get(&self.url)), "").await.body;
        let all: Vec<u64> = serde_json::from_str(&all).unwrap();
        let of = |id| all.chunks(2).filter(|pair| pair[0] == id).map(|pair| pair[1]).collect();
        (0..Self::COUNT).map(of).collect()
    }
}

/// Concurrent writers to one stream share transactions, but each is still subject to its own ACL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_users_share_transactions_but_keep_their_own_acls() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = ["--context", context.to_str().unwrap()];
    let (gateway, http, admin) = start_with_tokens(&cluster, &Users::tokens(), &args).await;
    admin.allow("gateway", &rules("impersonate *, write keys:streams/, lock streams/*")).await.unwrap();
    // The last user may only read.
    for id in 0..Users::COUNT {
        let rule = if id == 7 { "read stream:*" } else { "write stream:*" };
        admin.allow(&format!("name{id}"), &rules(rule)).await.unwrap();
    }
    let mut users = Users { http, url: format!("{}/v1/stream/a", gateway.url), next: Default::default() };
    let chunks = async || {
        let keys = RangeQuery::new(KeyRange::prefix("streams/data/a//")).keys_only();
        admin.kv().all(keys).await.unwrap().page.items.len()
    };
    let create = Users::request(0, put(&users.url)).header("content-type", "application/json");
    assert_eq!(users.http.send(create, "").await.status, 201);
    let all = |status: u16| vec![status; 30];
    let mut expected = vec![all(200); 7];
    expected.push(all(424));
    assert_eq!(users.write().await, expected);
    let shared = chunks().await;
    assert!(shared < 150, "210 messages are stored in {shared} chunks: the users do not share transactions");

    // Check three things: a revoked rule takes effect on the next request, the gateway does not write for an
    // administrator, and a quota is enforced.
    admin.disallow("name0", &rules("write stream:*")).await.unwrap();
    admin.allow("name1", &rules("admin")).await.unwrap();
    admin.allow("name2", &rules("limit requests:10/s")).await.unwrap();
    (expected[0], expected[1]) = (all(424), all(424));
    let started = Instant::now();
    assert_eq!(users.write().await, expected);
    assert!(started.elapsed() > Duration::from_secs(1), "30 requests, 10 a second: {:?}", started.elapsed());

    // Without its own write permission, the gateway uses a separate transaction for each user.
    admin.disallow("gateway", &rules("write keys:streams/")).await.unwrap();
    admin.disallow("name2", &rules("limit requests:10/s")).await.unwrap();
    let before = chunks().await;
    assert_eq!(users.write().await, expected);
    assert_eq!(chunks().await - before, 150);

    let written = users.written().await;
    assert!(written[..2].iter().all(|numbers| numbers.iter().copied().eq(0..30)), "{written:?}");
    assert!(written[2..7].iter().all(|numbers| numbers.iter().copied().eq(0..90)), "{written:?}");
    assert!(written[7].is_empty());
    cluster.stop().await.unwrap();
}

/// A stream's metadata names its lease. A writer that puts another client's lease there cannot make the gateway revoke
/// it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_stream_metadata_cannot_revoke_another_clients_lease() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let (http, admin) = (Http::new(), Client::connect(&cluster.client_config()).await.unwrap());
    let (url, metadata_key) = (format!("{}/v1/stream/a", gateway.url), "streams/about/a");
    let other_lease = admin.grant(Duration::from_secs(600)).await.unwrap();
    let put_other = Op::put("precious", "mine").with_lease(other_lease);
    admin.kv().transact(Transaction::new().then(put_other)).await.unwrap();
    for method in ["HEAD", "GET", "POST", "DELETE"] {
        assert_eq!(http.send(put(&url).header("stream-ttl", 600), "").await.status, 201);
        let written = admin.kv().get(metadata_key).await.unwrap().unwrap().value.unwrap();
        let mut written: serde_json::Value = serde_json::from_slice(&written).unwrap();
        written["expiry"]["lease"] = other_lease.0.into();
        admin.kv().put(metadata_key, written.to_string()).await.unwrap();
        let request = Request::builder().method(method).uri(&url);
        let response = http.send(request.header("content-type", "application/octet-stream"), "x").await;
        assert_eq!(response.status, 404, "{method}: {response:?}");
        assert!(admin.kv().get(metadata_key).await.unwrap().is_none(), "the stream is gone after {method}");
        assert!(admin.kv().get("precious").await.unwrap().is_some(), "{method}");
    }
    cluster.stop().await.unwrap();
}

/// A user that announces large bodies and never sends them exhausts only its own memory budget.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_sender_does_not_block_other_users() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    admin.allow("ops", &rules("write stream:a")).await.unwrap();
    let address = gateway.url.strip_prefix("http://").unwrap();
    let head = "POST /v1/stream/a HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 8388608\r\n\
                authorization: Bearer 0123456789abcdef0123\r\n\r\n";
    let mut slow = Vec::new();
    for _ in 0..80 {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(head.as_bytes()).await.unwrap();
        slow.push(socket);
    }
    // The gateway sends `100 Continue` once it has acquired memory for the body.
    for socket in &mut slow[..15] {
        socket.read_exact(&mut [0; 12]).await.unwrap();
    }
    let request = put(&format!("{}/v1/stream/a", gateway.url));
    let request = request.header("authorization", "Bearer fedcba9876543210fedc");
    let started = Instant::now();
    assert_eq!(http.send(request, "x").await.status, 201);
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    drop(slow);
    cluster.stop().await.unwrap();
}
