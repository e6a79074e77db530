//! Topics over HTTP (`/v1/log/NAME`).

use axum::http::Request;
use futures_util::future::join_all;
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use sequor_test_support::require_open_files;

use crate::gateway::gateway_harness::{Gateway, Http, post, producer_append, read_to_end, read_until};

#[test]
async fn concurrent_appends_and_retries_through_two_gateways_are_stored_once() {
    require_open_files(300);
    let cluster = Cluster::start(1).await.unwrap();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let http = Http::new();
    let topic = format!("a/{}", "x".repeat(253));
    let urls = gateways.each_ref().map(|gateway| format!("{}/v1/log/{topic}", gateway.url));
    let anonymous =
        (0..300).map(async |number| http.send(post(&urls[number % 2]), &number.to_string()).await.status);
    assert!(join_all(anonymous).await.iter().all(|status| *status == 204));

    let mut end = 300;
    for sequence in 0..40 {
        let values: Vec<u64> = (end..=end + sequence % 3).collect();
        end += values.len() as u64;
        let body = format!("{values:?}");
        let both =
            join_all(urls.iter().map(|url| http.send(producer_append(url, "shop", 0, sequence), &body)))
                .await;
        assert_eq!(both.iter().filter(|response| response.status == 200).count(), 1, "{both:?}");
        for response in both {
            assert!(response.header("stream-next-offset").unwrap().starts_with(&format!("{end:016}_")));
        }
    }

    let mut read: Vec<_> =
        http.read_messages(&urls[0]).await.iter().map(|value| value.as_u64().unwrap()).collect();
    read[..300].sort_unstable();
    assert!(read.into_iter().eq(0..end));
    cluster.stop().await.unwrap();
}

#[test]
async fn reader_gets_topic_offsets_and_an_error_once_the_topic_is_deleted() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let log = format!("{}/v1/log", gateway.url);
    let url = format!("{}/v1/log/orders", gateway.url);
    let get = async |url: &str| http.send(Request::get(url), "").await;
    assert_eq!(get(&url).await.status, 404);
    for name in ["", "a%20b", "a*", "%ff", &"x".repeat(256)] {
        assert_eq!(http.send(post(&format!("{log}/{name}")), "1").await.status, 400, "{name}");
    }

    http.send(post(&log), "0").await;
    let written = http.send(post(&url), "1").await;
    assert!(
        get(&format!("{log}?show=records"))
            .await
            .body
            .contains(r#""topic":"orders","topic_offset":0,"log_offset":1"#)
    );

    let resume = format!("{url}?offset={}", written.header("stream-next-offset").unwrap());
    let mut live =
        http.send_streaming(Request::get(format!("{resume}&live=sse")), "").await.unwrap().into_body();
    http.send(post(&url), "2").await;
    read_until(&mut live, "[2]").await;
    assert_eq!(get(&resume).await.body, "[2]");

    Client::connect(&cluster.client_config()).await.unwrap().topics().delete("orders").await.unwrap();
    assert_eq!(get(&resume).await.status, 410);
    http.send(post(&url), r#"["new","new","new"]"#).await;
    assert_eq!(get(&resume).await.status, 410);
    assert!(!read_to_end(&mut live).await.contains("new"));
    cluster.stop().await.unwrap();
}

#[test]
async fn a_topic_with_several_partitions_is_read_only_by_partition() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.topics().create_partitioned("t", Default::default(), 2.try_into().unwrap()).await.unwrap();
    let http = Http::new();
    for (name, read, append) in
        [("t", 400, 204), ("t%230", 200, 204), ("t%231", 200, 204), ("t%232", 404, 404)]
    {
        let url = format!("{}/v1/log/{name}", gateway.url);
        assert_eq!(http.send(Request::get(&url), "").await.status, read, "{name}");
        assert_eq!(http.send(post(&url), "1").await.status, append, "{name}");
    }
}
