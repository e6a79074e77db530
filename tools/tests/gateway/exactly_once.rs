//! Each message is stored exactly once, even when gateways or brokers are killed.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use sequor_broker::testing::Cluster;
use tokio::time::sleep;

use crate::gateway::gateway_harness::{Gateway, Http, HttpResponse, producer_append};

/// Backoff before a retry.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Sends messages sequentially, round-robin across gateways, and retries each until it is stored, as a load balancer
/// would.
async fn produce(http: Http, urls: Vec<String>, producer: String, messages: u64) {
    for number in 0..messages {
        let body = format!(r#"{{"producer":"{producer}","number":{number}}}"#);
        for attempt in number as usize.. {
            let url = &urls[attempt % urls.len()];
            match http.try_send(producer_append(url, &producer, 0, number), &body).await {
                Some(HttpResponse { status, .. }) if status.is_success() => break,
                Some(response) if !response.status.is_server_error() => {
                    panic!("{producer} {number}: {response:?}")
                }
                _ => sleep(RETRY_BACKOFF).await,
            }
        }
    }
}

/// Asserts that each producer's messages appear exactly once and in order. `sent` yields pairs of producer index and
/// message count; index 0 is `p0`.
pub(crate) fn assert_exactly_once(all: &[serde_json::Value], sent: impl Iterator<Item = (usize, u64)>) {
    let mut next: HashMap<&str, u64> = HashMap::new();
    for message in all {
        let expected = next.entry(message["producer"].as_str().unwrap()).or_default();
        assert_eq!(message["number"].as_u64(), Some(*expected), "{message}");
        *expected += 1;
    }
    let sent = sent.map(|(id, sent)| (format!("p{id}"), sent));
    let next = next.into_iter().map(|(producer, next)| (producer.to_owned(), next));
    assert_eq!(next.collect::<BTreeMap<_, _>>(), sent.collect());
}

#[test]
async fn two_gateways_write_to_one_topic_concurrently() {
    let cluster = Cluster::start(1).await.unwrap();
    let gateways = [Gateway::start(&cluster), Gateway::start(&cluster)];
    let urls: Vec<_> = gateways.iter().map(|gateway| format!("{}/v1/log/orders", gateway.url)).collect();
    let http = Http::new();
    let producers = (0..8).map(|id| tokio::spawn(produce(http.clone(), urls.clone(), format!("p{id}"), 150)));
    for producer in producers.collect::<Vec<_>>() {
        producer.await.unwrap();
    }
    assert_exactly_once(&http.read_messages(&urls[1]).await, (0..8).map(|id| (id, 150)));

    // A gateway that has never seen the producer recognizes its last 16 requests and their bodies.
    let third = Gateway::start(&cluster);
    let url = format!("{}/v1/log/orders", third.url);
    for number in [134, 143, 144, 149] {
        let body = format!(r#"{{"producer":"p3","number":{number}}}"#);
        let duplicate = http.send(producer_append(&url, "p3", 0, number), &body).await;
        assert_eq!(
            (duplicate.status.as_u16(), duplicate.header("producer-seq")),
            (204, Some("149")),
            "{number}"
        );
        let reused = http.send(producer_append(&url, "p3", 0, number), r#""another""#).await;
        assert_eq!((reused.status.as_u16(), reused.header("producer-epoch")), (403, Some("0")), "{number}");
    }
    let gap = http.send(producer_append(&url, "p3", 0, 151), "1").await;
    let numbers = (gap.header("producer-expected-seq"), gap.header("producer-received-seq"));
    assert_eq!((gap.status.as_u16(), numbers), (409, (Some("150"), Some("151"))));
    // A new epoch restarts at sequence number 0, and fences the old epoch.
    assert_eq!(http.send(producer_append(&url, "p3", 1, 1), "1").await.status, 400);
    assert_eq!(http.send(producer_append(&url, "p3", 1, 0), "1").await.status, 200);
    assert_eq!(http.send(producer_append(&urls[0], "p3", 0, 150), "1").await.status, 403);
    cluster.stop().await.unwrap();
}

#[test]
async fn messages_are_stored_once_when_leaders_and_gateways_are_killed() {
    let cluster = Cluster::start(3).await.unwrap();
    let mut first = Gateway::start(&cluster);
    let second = Gateway::start(&cluster);
    let url = |gateway: &Gateway| format!("{}/v1/log/orders", gateway.url);
    let http = Http::new();
    let urls = vec![url(&first), url(&second)];
    let logs: Vec<_> = [&first, &second].map(|gateway| format!("{}/v1/log", gateway.url)).into();
    let spawn_producer = |id: usize| {
        let urls = if id.is_multiple_of(2) { &urls } else { &logs };
        tokio::spawn(produce(http.clone(), urls.clone(), format!("p{id}"), 300))
    };
    let producers: Vec<_> = (0..8).map(spawn_producer).collect();

    for round in 0..3 {
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).await.unwrap();
        if round == 1 {
            first.kill();
        }
        cluster.leader().await.unwrap();
        cluster.restart(leader).await.unwrap();
    }

    for producer in producers {
        producer.await.unwrap();
    }
    assert_exactly_once(&http.read_messages(&urls[1]).await, (0..8).step_by(2).map(|id| (id, 300)));
    assert_exactly_once(&http.read_messages(&logs[1]).await, (0..8).map(|id| (id, 300)));
    cluster.stop().await.unwrap();
}

/// The official clients never retry, so an error during an election would be fatal for them.
#[test]
async fn an_append_waits_for_a_leader() {
    let cluster = Cluster::start(3).await.unwrap();
    let gateway = Gateway::start(&cluster);
    let http = Http::new();
    let url = format!("{}/v1/log/orders", gateway.url);
    for number in 0..3 {
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).await.unwrap();
        let stored = http.send(producer_append(&url, "shop", 0, number), &number.to_string()).await;
        assert_eq!(stored.status, 200, "{stored:?}");
        cluster.restart(leader).await.unwrap();
    }

    assert_eq!(http.read_messages(&url).await, [0, 1, 2]);
    cluster.stop().await.unwrap();
}
