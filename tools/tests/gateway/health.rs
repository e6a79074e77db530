//! Tests of the gateway's health endpoints: a gateway is ready only while it can reach a leader that has a quorum,
//! and has an ACL rule.

use std::time::Duration;

use axum::http::Request;
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::Client;
use tokio::time::timeout;

use crate::gateway::{
    access_control::rules,
    gateway_harness::{Gateway, Http, HttpResponse},
};

async fn get(gateway: &Gateway, path: &str) -> HttpResponse {
    Http::new().send(Request::get(format!("{}{path}", gateway.url)), "").await
}

/// Waits until `/readyz` responds with `text`.
async fn wait_for_readiness(gateway: &Gateway, text: &str) {
    let responds = async { while get(gateway, "/readyz").await.body.trim_end() != text {} };
    timeout(Duration::from_secs(60), responds).await.unwrap_or_else(|_| panic!("/readyz never said {text}"));
}

#[test]
async fn gateway_without_acl_rules_warns_and_is_not_ready_until_it_has_some() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = cluster.dir().add_client("gateway", CertificateValidity::default()).unwrap();
    let mut gateway = Gateway::start_with_exact_args(&cluster, &["--context", context.to_str().unwrap()]);
    gateway.wait_for_log("sequor access grant gateway 'impersonate USER, gateway *'");
    let response = get(&gateway, "/readyz").await;
    assert_eq!((response.status.as_u16(), response.body.trim_end()), (503, "NO ACL RULES"));

    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    admin.acls().grant("gateway", &rules("impersonate shop, gateway *")).await.unwrap();
    assert_eq!(get(&gateway, "/readyz").await.status, 200);
}

#[test]
async fn gateway_that_reaches_only_followers_is_alive_but_not_ready() {
    let cluster = Cluster::start(3).await.unwrap();
    let leader = cluster.ready().await.unwrap();
    cluster.drop_replies(leader, true).unwrap();
    let gateway = Gateway::start(&cluster);

    wait_for_readiness(&gateway, "LEADER UNREACHABLE").await;
    let (health, ready, live) =
        tokio::join!(get(&gateway, "/health"), get(&gateway, "/readyz"), get(&gateway, "/livez"));
    assert_eq!([health.status, ready.status, live.status], [503, 503, 200], "{health:?}");

    cluster.drop_replies(leader, false).unwrap();
    wait_for_readiness(&gateway, "ok").await;
    assert_eq!(get(&gateway, "/health").await.status, 200);

    for follower in cluster.brokers().into_iter().filter(|broker| *broker != leader) {
        cluster.kill(follower).await.unwrap();
    }
    wait_for_readiness(&gateway, "RAFT NO LEADER").await;
}
