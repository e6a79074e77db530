//! Id sequences over HTTP (`/v1/ids/NAME`).

use axum::http::Request;
use sequor_broker::testing::Cluster;

use crate::gateway::gateway_harness::{Gateway, Http, post};

#[test]
async fn repeated_request_gets_the_same_ids_from_any_gateway_and_mistakes_allocate_nothing() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let http = Http::new();
    let urls = gateways.each_ref().map(|gateway| format!("{}/v1/ids/eu/order", gateway.url));
    for url in &urls {
        let request = post(&format!("{url}?count=10&start=9007199254740993")).header("idempotency-key", "k");
        let response = http.send(request, "").await;
        assert_eq!(response.body, r#"{"first":"9007199254740993","last":"9007199254741002","count":10}"#);
    }

    let [url, _] = &urls;
    for (request, body, status) in [
        (post(url).header("idempotency-key", "k"), "", 422),
        (post(&format!("{url}s?must_exist=true")), "", 404),
        (post(&format!("{url}?start=9223372036854775808")), "", 409),
        (post(&format!("{url}?range=10")), "", 400),
        (post(url), r#"{"count":10}"#, 400),
        (Request::get(url), "", 405),
    ] {
        let response = http.send(request, body).await;
        assert_eq!(response.status, status, "{response:?}");
    }
    assert!(http.send(post(url), "").await.body.contains(r#""first":"9007199254741003""#));
    let new_sequence = http.send(post(&format!("{url}s")), "").await;
    assert_eq!(new_sequence.body, r#"{"first":"1","last":"1","count":1}"#);
    cluster.stop().await.unwrap();
}
