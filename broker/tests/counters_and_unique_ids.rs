//! Counters, and the unique ids built on them. The cost per caller must not grow with the number of callers.

use std::{collections::BTreeSet, time::Duration};

use sequor_broker::testing::{SimulatedCluster, simulate};
use sequor_client::{
    CasResult, IdGenerator,
    protocol::{Rejection, Revision},
};
use tokio::{task::JoinSet, time::sleep};

const CALLERS: u64 = 200;

#[test]
fn add_rejects_non_integers_underflow_and_overflow() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        assert_eq!((kv.add("seats", 3).await.unwrap(), kv.add("seats", -2).await.unwrap()), (3, 1));
        kv.put("word", "many").await.unwrap();
        kv.put("full", u64::MAX.to_string()).await.unwrap();
        let revision = kv.put("long", (u64::MAX - 1).to_string()).await.unwrap();
        for (key, by, found) in [("seats", -2, Some(1)), ("word", 1, None), ("full", 1, Some(u64::MAX))] {
            let rejected = kv.add(key, by).await.unwrap_err();
            assert_eq!(rejected.rejection(), Some(&Rejection::InvalidCounter { key: key.into(), found }));
        }
        assert_eq!(kv.revision().await.unwrap().0, revision, "nothing was written");
        assert_eq!(kv.add("long", 1).await.unwrap(), u64::MAX, "this value is stored in the log, not inline");
    });
}

#[test]
fn key_keeps_its_ttl_through_every_write_except_put() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        let mut revision = Revision(0);
        for key in ["put", "cas", "add", "update"] {
            revision = kv.put_with_ttl(key, "1", Duration::from_secs(5)).await.unwrap();
        }
        kv.put("put", "2").await.unwrap();
        assert!(matches!(kv.cas("cas", Some("1".into()), "2").await, Ok(CasResult::Written { .. })));
        assert!(matches!(kv.update("update", "2", revision).await, Ok(CasResult::Written { .. })));
        assert_eq!(kv.add("add", 1).await.unwrap(), 2);
        sleep(Duration::from_secs(6)).await;
        for key in ["put", "cas", "add", "update"] {
            assert_eq!(kv.get(key).await.unwrap().is_some(), key == "put", "{key}");
        }
    });
}

/// Lets all callers allocate an id concurrently. Returns the log bytes written per caller.
async fn log_bytes_per_caller<F>(cluster: &SimulatedCluster, allocate: impl Fn(IdGenerator) -> F) -> u64
where
    F: Future<Output = u64> + Send + 'static,
{
    let (client, leader) = (cluster.client().await.unwrap(), cluster.leader().await.unwrap());
    let written = || cluster.status(leader).unwrap().counters.block_bytes;
    let before = written();
    let callers: JoinSet<_> = (0..CALLERS).map(|_| allocate(client.ids("order"))).collect();
    let ids: BTreeSet<_> = callers.join_all().await.into_iter().collect();
    assert_eq!(ids, (0..CALLERS).collect());
    (written() - before) / CALLERS
}

#[test]
fn concurrent_id_allocations_need_one_write_each() {
    let bytes = simulate(1, 1, async |cluster| {
        log_bytes_per_caller(&cluster, async |ids: IdGenerator| ids.take(1).await.unwrap().start).await
    });
    assert!(bytes < 200, "{bytes}");
}

#[test]
fn concurrent_id_reservations_back_off_under_contention() {
    let reserve = async |ids: IdGenerator| ids.reserve(1, Duration::from_secs(60)).await.unwrap().range.start;
    let bytes = simulate(1, 1, async |cluster| log_bytes_per_caller(&cluster, reserve).await);
    assert!(bytes < 3000, "{bytes}");
}
