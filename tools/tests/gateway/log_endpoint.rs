//! The log over HTTP (`/v1/log`), which shares producers, fences and fencing tokens with native clients.

use axum::http::Request;
use sequor_broker::testing::Cluster;
use sequor_client::{
    Client, Record,
    protocol::{FenceScope, Offset},
};

use crate::gateway::gateway_harness::{Gateway, Http, producer_append, read_until};

#[test]
async fn http_and_native_producers_share_one_name_and_the_native_one_fences() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let urls: Vec<_> = gateways.iter().map(|gateway| format!("{}/v1/log", gateway.url)).collect();
    let http = Http::new();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let send = async |at: usize, epoch, number, body: &str| {
        let response = http.send(producer_append(&urls[at], "shop/eu", epoch, number), body).await;
        (response.status.as_u16(), response.header("producer-epoch").map(str::to_owned))
    };
    let current = |epoch: u64| Some(epoch.to_string());
    // Gateways do not fence each other. Send enough requests to reopen the producer.
    for number in 0..150 {
        assert_eq!(send(number as usize % 2, 0, number, "\"http\"").await, (200, current(0)), "{number}");
    }
    // A sequence gap is rejected, even for an unknown producer.
    assert_eq!(http.send(producer_append(&urls[0], "new", 0, 1), "1").await.status, 409);
    assert!(client.producers().get("new").await.unwrap().is_none());

    // A native client that opens the same producer continues after these records, and fences the HTTP producer.
    let own = client.producer("shop/eu").open().await.unwrap();
    own.append(Record::new("cluster")).await.unwrap();
    for (at, epoch, number) in [(0, 0, 150), (1, 0, 149), (0, 0, 0), (1, 1_800_000_000_000, 0)] {
        assert_eq!(send(at, epoch, number, "\"http\"").await, (403, current(epoch)), "{number}");
    }
    own.append(Record::new("still open")).await.unwrap();

    let mut tail = client.tail(Offset(0)).await.unwrap();
    let mut values = Vec::new();
    for _ in 0..152 {
        let read = tail.recv().await.unwrap();
        assert_eq!(&*read.producer, "shop/eu");
        values.push(String::from_utf8(read.value.unwrap().to_vec()).unwrap());
    }
    assert!(values[..150].iter().all(|value| value == "\"http\""));
    assert_eq!(values[150..], ["cluster", "still open"]);
    assert_eq!(client.end().await.unwrap().end, Offset(152));

    let shop = client.producers().get("shop/eu").await.unwrap().unwrap();
    client.producers().retire(shop.id, shop.epoch).await.unwrap();
    assert_eq!(send(0, 0, 150, "1").await.0, 410);

    // After the producer is deleted, the same request counts as a new write.
    assert!(client.producers().delete("shop/eu").await.unwrap());
    assert_eq!(send(0, 1, 0, "\"back\"").await, (200, current(1)));
    assert_eq!(send(1, 1, 0, "\"back\"").await, (204, current(1)));
    cluster.stop().await.unwrap();
}

#[test]
async fn fenced_log_requires_the_current_fencing_token() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log", gateway.url);
    let client = Client::connect(&cluster.client_config()).await.unwrap();

    for scope in [FenceScope::Log, FenceScope::Producer("shop".to_owned())] {
        let is_for_all = scope == FenceScope::Log;
        let first = client.lock("deploy").fence(scope.clone()).acquire().await.unwrap();
        let send = async |token: Option<u64>, producer: Option<&str>, number: u64| {
            let mut request = match producer {
                Some(producer) => producer_append(&url, producer, u64::from(!is_for_all), number),
                None => Request::post(&url).header("content-type", "application/json"),
            };
            if let Some(token) = token {
                request = request.header("fencing-token", token);
            }
            http.send(request, "1").await.status.as_u16()
        };

        // Enough requests to reopen the producer, which needs the fencing token too.
        for number in 0..100 {
            let token = first.token().0;
            assert_eq!(send(None, Some("shop"), number).await, 423, "{scope} {number}");
            assert_eq!(send(Some(token), Some("shop"), number).await, 200, "{scope} {number}");
        }

        assert_eq!(send(None, None, 0).await, if is_for_all { 423 } else { 204 });
        assert_eq!(send(Some(first.token().0), None, 0).await, 204);
        let old = first.token().0;
        first.release().await.unwrap();
        let second = client.lock("deploy").fence(scope.clone()).acquire().await.unwrap();
        assert_eq!(send(Some(old), Some("shop"), 100).await, 423, "the lock has a new holder");
        assert_eq!(send(Some(second.token().0), Some("shop"), 100).await, 200);
        second.release().await.unwrap();
        client.fences().remove(scope).await.unwrap();
    }
    cluster.stop().await.unwrap();
}

#[test]
async fn records_get_their_keys_from_a_header_or_from_a_field() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log", gateway.url);
    let send = async |number, (name, value): (&str, &str), body: &str| {
        http.send(producer_append(&url, "shop", 0, number).header(name, value), body).await.status.as_u16()
    };
    let by_field = ("record-key-field", "customer");
    assert_eq!(send(0, ("record-key", "eu"), "[1,2]").await, 200);
    assert_eq!(send(0, ("record-key", "eu"), "[1,2]").await, 204, "a retry is a duplicate");
    assert_eq!(
        send(0, ("record-key", "us"), "[1,2]").await,
        403,
        "a different key makes it a different request"
    );
    assert_eq!(send(1, by_field, r#"[{"customer":"a"},{"id":1}]"#).await, 400);
    assert_eq!(send(1, by_field, r#"[{"customer":"ä"},{"customer":12345678901234567890123}]"#).await, 200);

    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let mut tail = client.tail(Offset(0)).await.unwrap();
    for key in ["eu", "eu", "ä", "12345678901234567890123"] {
        assert_eq!(tail.recv().await.unwrap().key.unwrap(), key);
    }
    cluster.stop().await.unwrap();
}

#[test]
async fn record_readers_and_value_readers_can_read_concurrently() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log?offset=-1", gateway.url);
    let live = async |more: &str| {
        http.send_streaming(Request::get(format!("{url}&live=sse{more}")), "").await.unwrap().into_body()
    };
    let mut values = live("").await;
    let mut records = live("&show=records").await;
    read_until(&mut values, "upToDate").await;
    read_until(&mut records, "upToDate").await;

    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let record = Record::new("7").with_key("k").with_header("op", "i").with_timestamp(5);
    client.producer("shop").open().await.unwrap().append(record).await.unwrap();
    let whole = r#"[{"offset":0,"producer":"shop","sequence":0,"timestamp":5,"key":"k","value":"7","headers":{"op":"i"}}]"#;
    read_until(&mut values, "[7]").await;
    read_until(&mut records, whole).await;
    assert_eq!(http.send(Request::get(format!("{url}&show=records")), "").await.body, whole);
    cluster.stop().await.unwrap();
}
