//! The monitoring API of the client library: the rates of a broker, and the state of all locks.

use std::time::Duration;

use sequor_broker::testing::Cluster;
use sequor_client::{Client, LockChangeKind, Record, protocol::FenceScope};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn lock_watcher_sees_acquire_wait_timeout_and_release() {
    simulate(1, 1, async |cluster| {
        let first = cluster.client().await.unwrap();
        let second = cluster.client().await.unwrap();
        let mut watcher = first.locks().watch_all().await.unwrap();
        let held = first.lock("deploy").value("first").acquire().await.unwrap();
        let waiting = second.lock("deploy").value("second").wait(2 * SECOND).acquire();
        let (rejected, locks) = tokio::join!(waiting, async {
            sleep(SECOND).await;
            std::collections::BTreeMap::from_iter(first.locks().list().await.unwrap().items)
        });
        rejected.unwrap_err();
        let tokens: Vec<_> = locks["deploy"].iter().map(|entry| entry.token).collect();
        assert_eq!(tokens, [Some(held.token()), None]);

        held.release().await.unwrap();
        for (who, kind) in [
            ("first", LockChangeKind::Acquired),
            ("second", LockChangeKind::Enqueued),
            ("second", LockChangeKind::Cancelled),
            ("first", LockChangeKind::Released),
        ] {
            let change = watcher.next().await.unwrap();
            assert_eq!((&*change.lock, change.entry.value, change.kind), ("deploy", who.into(), kind));
        }
        assert!(first.locks().list().await.unwrap().items.is_empty());
    });
}

#[tokio::test]
async fn two_status_reports_give_rates_but_not_across_a_restart() {
    let cluster = Cluster::start(1).await.unwrap();
    let id = cluster.ready().await.unwrap();
    let config = cluster.client_config();
    let client = Client::connect(&config).await.unwrap();
    let other = Client::connect(&config).await.unwrap();
    let report = async || client.cluster().status(id, 60 * SECOND).await.unwrap();
    let _held = client.lock("a").fence(FenceScope::Prefix("a/".into())).acquire().await.unwrap();
    let producer = client.producer("p").open().await.unwrap();
    let before = report().await;

    for _ in 0..5 {
        producer.append(Record::new("r")).await.unwrap();
        client.end().await.unwrap();
    }
    other.kv().put("a/b", "no token").await.unwrap_err();

    // The broker publishes its latency metrics ten times per second.
    let timed = async {
        loop {
            let now = report().await;
            if now.activity.commits.count >= before.activity.commits.count + 5 {
                return now;
            }
            sleep(SECOND / 50).await;
        }
    };

    let after = timeout(60 * SECOND, timed).await.unwrap();
    let rates = after.rates_since(&before).unwrap();
    let seconds = (after.activity.uptime_ms - before.activity.uptime_ms) as f64 / 1000.0;
    assert_eq!((rates.records_per_s * seconds).round(), 5.0);
    assert!(
        rates.writes_per_s > rates.records_per_s && rates.reads_per_s >= rates.records_per_s,
        "{rates:?}"
    );
    assert!(rates.mean_fsync_latency.is_some() && rates.mean_commit_latency.is_some(), "{rates:?}");
    assert_eq!((before.activity.fenced, after.activity.fenced), (0, 1));
    assert_eq!(after.activity.version, env!("CARGO_PKG_VERSION"));

    cluster.terminate(id).await.unwrap();
    cluster.restart(id).await.unwrap();
    assert_eq!(report().await.rates_since(&after), None);
}

#[tokio::test]
async fn member_is_described_by_its_host_and_process_by_default() {
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let _member = client.consumer("g").join().await.unwrap();

    let host = std::process::Command::new("uname").arg("-n").output().unwrap().stdout;
    let expected = format!("{}, process {}", String::from_utf8_lossy(&host).trim(), std::process::id());
    assert_eq!(client.locks().holders("@group/g").await.unwrap()[0].value, expected);
}
