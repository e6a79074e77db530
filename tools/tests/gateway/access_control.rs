//! Authorization through the gateway: each request is checked against the ACL of the bearer token's user.

use std::{
    fs,
    time::{Duration, Instant},
};

use axum::http::{Request, request::Builder};
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{Client, protocol::AclRule};
use sequor_test_support::require_open_files;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::gateway::gateway_harness::{
    Gateway, Http, create_topic, post, producer_append, read_to_end, read_until,
};

const TOKENS: &str = "shop 0123456789abcdef0123\nops fedcba9876543210fedc\n";

/// The requests under test. Each entry is a method, a path, a body, the ACL rules that the request needs, and ACL rules
/// that are not sufficient.
const REQUESTS: [(&str, &str, &str, &str, &str); 10] = [
    ("GET", "log", "", "read log", "read topic:a/*"),
    ("GET", "log?offset=now&live=sse", "", "read log", "append log"),
    ("POST", "log", "1", "append log", "append topic:a/*"),
    ("POST", "log", "numbered", "append producer:p*, append log", "append log"),
    ("POST", "log/a/b", "1", "append topic:a/b", "append log, append topic:a"),
    ("POST", "log/a/b", "numbered", "append producer:p*, append topic:a/*", "append producer:p*"),
    ("GET", "log/a/b", "", "read topic:a/b", "read topic:a, append topic:a/b"),
    ("GET", "log/a/b?offset=now&live=sse", "", "read topic:a/*", "read topic:b"),
    ("GET", "log/a/b?offset=now", "", "read topic:a/b", "append topic:a/b"),
    ("GET", "log/a/b?offset=-1&live=long-poll", "", "read topic:a/b", "append topic:a/b"),
];

/// Starts a gateway that requires one of `tokens`. Returns it with an HTTP client and an admin client of the cluster.
pub(crate) async fn start_with_tokens(
    cluster: &Cluster,
    tokens: &str,
    args: &[&str],
) -> (Gateway, Http, Client) {
    // The gateway keeps its tokens when the file is deleted.
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, tokens).unwrap();
    let args = [args, &["--bearer-tokens", file.path().to_str().unwrap()]].concat();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    (Gateway::start_with_args(cluster, &args), Http::new(), admin)
}

pub(crate) fn rules(text: &str) -> Vec<AclRule> {
    text.split(", ").map(|rule| rule.parse().unwrap()).collect()
}

fn request(url: &str, method: &str, path: &str, body: &str, number: u64) -> Builder {
    let url = format!("{url}/v1/{path}");
    let request = match body {
        "numbered" => producer_append(&url, &format!("p{number}"), 0, 0),
        _ => Request::builder().uri(url).header("content-type", "application/json"),
    };
    request.method(method)
}

#[test]
async fn each_request_requires_its_own_acl_rule() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let args = ["--context", context.to_str().unwrap()];
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &args).await;
    // This gateway has admin permissions and requires no token.
    let own = Gateway::start(&cluster);

    let send = async |token: Option<&str>, (method, path, body): (&str, &str, &str), number| {
        let url = if token.is_some() { &gateway.url } else { &own.url };
        let mut request = request(url, method, path, body, number);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        let body = match body {
            "numbered" => "1",
            body => body,
        };
        let response = http.send_streaming(request, body).await.unwrap();
        let status = response.status().as_u16();
        let mut body = response.into_body();
        (status, if status >= 400 { read_until(&mut body, "\n").await } else { String::new() })
    };
    let shop = Some("0123456789abcdef0123");
    let ops = Some("fedcba9876543210fedc");

    // The gateway may act only for users that it is allowed to impersonate.
    let (status, error_text) = send(shop, ("GET", "log", ""), 0).await;
    assert_eq!(status, 424, "{error_text}");
    assert!(error_text.contains("sequor access grant gateway 'impersonate shop'"), "{error_text}");
    admin.acls().grant("gateway", &rules("impersonate *, gateway *")).await.unwrap();

    for (number, (method, path, body, required, insufficient)) in (0..).zip(REQUESTS) {
        let case = (method, path, body);
        let rejection = if body == "numbered" { 424 } else { 403 };
        let (status, error_text) = send(shop, case, number).await;
        assert_eq!(status, rejection, "{case:?} without a rule: {error_text}");
        let advice = ["sequor access grant shop '", "shop has no ACL rules"];
        assert!(advice.iter().any(|advice| error_text.contains(advice)), "{error_text}");
        admin.acls().grant("shop", &rules(insufficient)).await.unwrap();
        let (status, error_text) = send(shop, case, number).await;
        assert_eq!(status, rejection, "{case:?} with `{insufficient}`: {error_text}");
        admin.acls().revoke("shop", &rules(insufficient)).await.unwrap();

        admin.acls().grant("shop", &rules(required)).await.unwrap();
        let (status, error_text) = send(shop, case, number).await;
        assert!((200..300).contains(&status), "{case:?} with `{required}`: {status} {error_text}");
        admin.acls().revoke("shop", &rules(required)).await.unwrap();
        assert_eq!(send(shop, case, number).await.0, rejection, "{case:?} after its rule was revoked");

        // A gateway never impersonates an administrator. A gateway with an admin certificate may do everything under
        // its own identity.
        admin.acls().grant("ops", &rules(&format!("admin, {required}"))).await.unwrap();
        let (status, error_text) = send(ops, case, number).await;
        assert_eq!(status, rejection, "{case:?} by an administrator: {error_text}");
        admin.acls().revoke("ops", &rules(&format!("admin, {required}"))).await.unwrap();
        let (status, error_text) = send(None, case, number + 100).await;
        assert!((200..300).contains(&status), "{case:?} by the gateway itself: {status} {error_text}");
    }
    cluster.stop().await.unwrap();
}

/// A live reader receives nothing more once its permission is revoked, while other readers of the topic continue.
#[test]
async fn revoking_permission_disconnects_a_live_reader() {
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    for name in ["shop", "ops"] {
        admin.acls().grant(name, &rules("append topic:a, read log")).await.unwrap();
    }

    let send = |method: &str, path: &str, token: &str| {
        let request = Request::builder().method(method).uri(format!("{}/v1/{path}", gateway.url));
        request.header("authorization", format!("Bearer {token}")).header("content-type", "application/json")
    };
    let shop = "0123456789abcdef0123";
    let ops = "fedcba9876543210fedc";
    create_topic(&cluster, "a").await;

    let mut readers = Vec::new();
    for (path, token) in [("log/a", shop), ("log", shop), ("log/a", ops)] {
        let live = format!("{path}?offset=-1&live=sse");
        let mut reader = http.send_streaming(send("GET", &live, token), "").await.unwrap().into_body();
        read_until(&mut reader, "upToDate").await;
        readers.push(reader);
    }

    let mut last = readers.pop().unwrap();
    admin.acls().revoke("shop", &rules("append topic:a, read log")).await.unwrap();
    assert_eq!(http.send(send("POST", "log/a", ops), "\"news\"").await.status, 204);

    admin.append_once("lines", [sequor_client::Record::new("news")]).await.unwrap();
    for reader in &mut readers {
        let rest = read_to_end(reader).await;
        assert!(!rest.contains("news"), "{rest}");
    }
    assert!(read_until(&mut last, "news").await.contains("news"));
    cluster.stop().await.unwrap();
}

/// A user that announces large bodies and never sends them exhausts only its own memory budget.
#[test]
async fn slow_sender_does_not_block_other_users() {
    require_open_files(700);
    let cluster = Cluster::start(1).await.unwrap();
    let (gateway, http, admin) = start_with_tokens(&cluster, TOKENS, &[]).await;
    admin.acls().grant("ops", &rules("append topic:a")).await.unwrap();

    let address = gateway.url.strip_prefix("http://").unwrap();
    let head = "POST /v1/log/a HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 786432\r\n\
                authorization: Bearer 0123456789abcdef0123\r\n\r\n";
    let mut slow = Vec::new();
    for _ in 0..700 {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(head.as_bytes()).await.unwrap();
        slow.push(socket);
    }

    // The gateway sends `100 Continue` once it has acquired memory for the body.
    for socket in &mut slow[..100] {
        socket.read_exact(&mut [0; 12]).await.unwrap();
    }

    let request = post(&format!("{}/v1/log/a", gateway.url));
    let request = request.header("authorization", "Bearer fedcba9876543210fedc");
    let started = Instant::now();
    assert_eq!(http.send(request, "1").await.status, 204);
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
    drop(slow);
    cluster.stop().await.unwrap();
}
