//! Each protocol of a gateway can be switched off.

use axum::http::Request;
use sequor_broker::testing::Cluster;
use sequor_client::Client;

use crate::gateway::gateway_harness::{Gateway, Http};

/// A request of each protocol, with the switch that its error names.
const REQUESTS: [(&str, &str, &str); 6] = [
    ("GET", "/v1/log", "without --no-http"),
    ("POST", "/v1/ids/a", "without --no-http"),
    ("GET", "/", "without --no-web-ui"),
    ("GET", "/page/console?list=topics", "without --no-web-ui"),
    ("GET", "/version", "with --etcd"),
    ("POST", "/v3/lease/leases", "with --etcd"),
];

#[test]
async fn a_disabled_protocol_names_its_switch_and_affects_no_other() {
    let cluster = Cluster::start(1).await.unwrap();
    let http = Http::new();
    for (args, disabled) in [
        (&[][..], "with --etcd"),
        (&["--etcd", "--no-http"], "without --no-http"),
        (&["--etcd", "--no-web-ui"], "without --no-web-ui"),
    ] {
        let gateway = Gateway::start_with_exact_args(&cluster, args);
        for (method, path, switch) in REQUESTS {
            let response =
                http.send(Request::builder().method(method).uri(gateway.url.clone() + path), "").await;
            let names_switch = response.status == 501 && response.body.contains(switch);
            assert_eq!(names_switch, switch == disabled, "{args:?} {path}: {response:?}");
        }
        for path in ["/health", "/livez", "/readyz", "/metrics"] {
            assert_eq!(
                http.send(Request::get(gateway.url.clone() + path), "").await.status,
                200,
                "{args:?} {path}"
            );
        }
    }
}

#[test]
async fn by_default_a_gateway_is_no_etcd_member_and_rejects_grpc() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_exact_args(&cluster, &[]);
    let call = Request::post(format!("{}/etcdserverpb.KV/Range", gateway.url));
    let response = Http::new().send(call.header("content-type", "application/grpc"), "").await;
    assert_eq!(response.header("grpc-status"), Some("12"));
    assert!(response.header("grpc-message").unwrap().contains("--etcd"), "{response:?}");

    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    assert!(admin.locks().holders("@gateway/etcd").await.unwrap().is_empty());
}
