//! Counters, and unique numbers on top of them: what one caller costs does not grow with the number of all.

use std::{collections::BTreeSet, time::Duration};

use sequor_broker::testing::{SimulatedCluster, simulate};
use sequor_client::{
    Ids, Swap,
    protocol::{Refusal, Revision},
};
use tokio::{task::JoinSet, time::sleep};

const CALLERS: u64 = 200;

#[test]
fn a_counter_stays_a_whole_number() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        assert_eq!((kv.add("seats", 3).await.unwrap(), kv.add("seats", -2).await.unwrap()), (3, 1));
        kv.put("word", "many").await.unwrap();
        kv.put("full", u64::MAX.to_string()).await.unwrap();
        let revision = kv.put("long", (u64::MAX - 1).to_string()).await.unwrap();
        for (key, by, found) in [("seats", -2, Some(1)), ("word", 1, None), ("full", 1, Some(u64::MAX))] {
            let refused = kv.add(key, by).await.unwrap_err();
            assert_eq!(refused.refusal(), Some(&Refusal::NoCounter { key: key.into(), found }));
        }
        assert_eq!(kv.revision().await.unwrap().0, revision, "nothing was written");
        assert_eq!(kv.add("long", 1).await.unwrap(), u64::MAX, "its value lies in the log");
    });
}

#[test]
fn a_key_keeps_its_time_to_live_through_each_write_but_a_put() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        let mut revision = Revision(0);
        for key in ["put", "cas", "add", "update"] {
            revision = kv.put_for(key, "1", Duration::from_secs(5)).await.unwrap();
        }
        kv.put("put", "2").await.unwrap();
        assert!(matches!(kv.cas("cas", Some("1".into()), "2").await, Ok(Swap::Done { .. })));
        assert!(matches!(kv.update("update", "2", revision).await, Ok(Swap::Done { .. })));
        assert_eq!(kv.add("add", 1).await.unwrap(), 2);
        sleep(Duration::from_secs(6)).await;
        for key in ["put", "cas", "add", "update"] {
            assert_eq!(kv.get(key).await.unwrap().is_some(), key == "put", "{key}");
        }
    });
}

/// Lets all callers get a number at once. Returns how many bytes of the log that took for each.
async fn crowd<F>(cluster: &SimulatedCluster, number: impl Fn(Ids) -> F) -> u64
where
    F: Future<Output = u64> + Send + 'static,
{
    let (client, leader) = (cluster.client().await.unwrap(), cluster.leader().await.unwrap());
    let written = || cluster.status(leader).unwrap().counters.block_bytes;
    let before = written();
    let callers: JoinSet<_> = (0..CALLERS).map(|_| number(client.ids("order"))).collect();
    let numbers: BTreeSet<_> = callers.join_all().await.into_iter().collect();
    assert_eq!(numbers, (0..CALLERS).collect());
    (written() - before) / CALLERS
}

#[test]
fn callers_that_take_numbers_at_once_write_once_each() {
    let bytes = simulate(1, 1, async |cluster| {
        crowd(&cluster, async |ids: Ids| ids.take(1).await.unwrap().start).await
    });
    assert!(bytes < 200, "{bytes}");
}

#[test]
fn callers_that_reserve_numbers_at_once_make_way_for_each_other() {
    let reserve = async |ids: Ids| ids.reserve(1, Duration::from_secs(60)).await.unwrap().range.start;
    let bytes = simulate(1, 1, async |cluster| crowd(&cluster, reserve).await);
    assert!(bytes < 3000, "{bytes}");
}
