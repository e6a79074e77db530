//! Catch-up reads, long polls and server-sent events.

use axum::http::Request;
use futures_util::future::join_all;
use sequor_broker::testing::Cluster;
use sequor_client::{Client, protocol::Offset};

use crate::gateway::gateway_harness::{
    Gateway, Http, create_topic, post, producer_append, read_to_end, read_until,
};

#[test]
async fn live_readers_get_each_message_once_from_any_gateway() {
    let cluster = Cluster::start(1).await.unwrap();
    let writing = Gateway::start(&cluster);
    let reading = Gateway::start(&cluster);
    let http = Http::new();
    let write = format!("{}/v1/log/chat", writing.url);
    let read = format!("{}/v1/log/chat", reading.url);
    create_topic(&cluster, "chat").await;
    let open = || http.send_streaming(Request::get(format!("{read}?offset=-1&live=sse")), "");
    let mut readers: Vec<_> =
        join_all((0..20).map(|_| open())).await.into_iter().map(|one| one.unwrap().into_body()).collect();
    for reader in &mut readers {
        read_until(reader, "upToDate").await;
    }
    for number in 0..10 {
        http.send(producer_append(&write, "p", 0, number), &format!("\"message {number}\"")).await;
    }
    for reader in &mut readers {
        let all = read_until(reader, "message 9").await;
        for number in 0..10 {
            assert_eq!(all.matches(&format!("message {number}\"")).count(), 1, "{all}");
        }
    }

    // Deleting a topic ends the responses of its live readers.
    Client::connect(&cluster.client_config()).await.unwrap().topics().delete("chat").await.unwrap();
    for reader in &mut readers {
        assert_eq!(read_to_end(reader).await, "");
    }
    assert_eq!(http.send(Request::get(format!("{read}?offset=-1&live=sse")), "").await.status, 404);
    cluster.stop().await.unwrap();
}

#[test]
async fn event_source_resumes_after_its_last_event_id() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log/chat", gateway.url);

    let mut last_id = String::new();
    for number in 0..3 {
        http.send(producer_append(&url, "p", 0, number), &number.to_string()).await;
        let request = Request::get(format!("{url}?offset=-1&live=sse")).header("last-event-id", last_id);
        let mut reader = http.send_streaming(request, "").await.unwrap().into_body();
        let events = read_until(&mut reader, "upToDate").await;
        assert!(events.starts_with(&format!("event: data\ndata:[{number}]\n")), "{events}");
        last_id = events.lines().find_map(|line| line.strip_prefix("id:")).unwrap().to_owned();
    }
    cluster.stop().await.unwrap();
}

#[test]
async fn http_and_native_clients_read_each_others_records() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log", gateway.url);
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.append_once("lines", ["a line", r#"{"id": 1}"#].map(sequor_client::Record::new)).await.unwrap();
    let mut reader =
        http.send_streaming(Request::get(format!("{url}?offset=-1&live=sse")), "").await.unwrap().into_body();
    read_until(&mut reader, "upToDate").await;

    for number in 0..150 {
        let stored = http.send(producer_append(&url, "shop", 0, number), &format!("[{number}, \"x\"]")).await;
        assert_eq!(stored.status, 200, "{stored:?}");
        let next = format!("{:016}_", 4 + 2 * number);
        assert!(stored.header("stream-next-offset").unwrap().starts_with(&next), "{stored:?}");
    }

    assert_eq!(http.send(producer_append(&url, "shop", 0, 134), "[134, \"x\"]").await.status, 204);
    let too_old = http.send(producer_append(&url, "shop", 0, 133), "[133, \"x\"]").await;
    assert_eq!((too_old.status.as_u16(), too_old.header("producer-expected-seq")), (409, Some("150")));
    assert_eq!(http.send(producer_append(&url, "shop", 0, 140), "4").await.status, 403);
    let read = http.read_messages(&url).await;
    assert_eq!(read.len(), 302);
    assert_eq!(read[..4], ["a line".into(), serde_json::json!({"id": 1}), 0.into(), "x".into()]);

    read_until(&mut reader, "[149,\"x\"]").await;
    let mut tail = client.tail(Offset(2)).await.unwrap();
    assert_eq!(tail.recv().await.unwrap().value.unwrap(), "0");
    cluster.stop().await.unwrap();
}

#[test]
async fn reads_report_the_end_a_cached_page_and_offsets_out_of_range() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start_with_args(&cluster, &["--long-poll", "50ms"]);
    let http = Http::new();
    let url = format!("{}/v1/log", gateway.url);
    let get = async |offset: &str| http.send(Request::get(format!("{url}?offset={offset}")), "").await;
    let written = http.send(post(&url), "[0,1,2]").await;
    let end = written.header("stream-next-offset").unwrap();

    let head = http.send(Request::head(&url), "").await;
    for (response, status, body) in
        [(head, 200, ""), (get("now").await, 200, "[]"), (get("now&live=long-poll").await, 204, "")]
    {
        assert_eq!((response.status.as_u16(), &*response.body), (status, body));
        assert_eq!(response.header("stream-next-offset"), Some(end));
    }

    let cached = Request::get(&url).header("if-none-match", get("-1").await.header("etag").unwrap());
    assert_eq!(http.send(cached, "").await.status, 304);

    Client::connect(&cluster.client_config()).await.unwrap().cluster().trim_log(Offset(2)).await.unwrap();
    assert_eq!(get("-1").await.body, "[2]");
    assert_eq!(get(&end.replace("3_", "1_")).await.status, 410);
    assert_eq!(get(&end.replace("3_", "4_")).await.status, 400);
    cluster.stop().await.unwrap();
}

#[test]
async fn pages_of_the_log_skip_only_what_was_removed_before_the_first() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let url = format!("{}/v1/log", gateway.url);
    let get = async |offset: &str| http.send(Request::get(format!("{url}?offset={offset}")), "").await;
    let producer = client.producer("p").open().await.unwrap();
    let half_page = "x".repeat(600_000);
    for (topic, value) in
        [("a", &*half_page), ("a", &*half_page), ("early", "1"), ("late", "2"), ("early", "3")]
    {
        producer.append(sequor_client::Record::new(value.to_owned()).with_topic(topic)).await.unwrap();
    }
    client.topics().delete("early").await.unwrap();

    let first = get("-1").await;
    let next = first.header("stream-next-offset").unwrap();
    let second = get(next).await;
    assert_eq!((&*second.body, second.header("stream-up-to-date")), ("[2]", Some("true")));
    assert_eq!(second.header("stream-next-offset"), get("now").await.header("stream-next-offset"));

    client.topics().delete("late").await.unwrap();
    assert_eq!(get(next).await.status, 410);
    cluster.stop().await.unwrap();
}
