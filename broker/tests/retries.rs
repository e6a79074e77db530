//! The retry of an applied write never fails, even if compaction or trimming has removed the data for its original
//! response.

use std::time::Duration;

use sequor_client::{
    CasResult, Client, Compare, KeyRange, Op, RangeQuery, Record, Transaction,
    protocol::{Offset, OpResult, Revision},
};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::time::sleep;

/// Runs `write` and drops its first response. Another client runs `meanwhile` before the retry arrives.
async fn with_lost_response<T>(
    cluster: &SimulatedCluster,
    write: impl AsyncFnOnce(Client) -> T,
    meanwhile: impl AsyncFnOnce(&Client),
) -> T {
    let process = cluster.process();
    let other = cluster.client().await.unwrap();
    let client = process.client().await.unwrap();
    client.end().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    cluster.drop_replies(leader, true).unwrap();

    let losing = async {
        sleep(Duration::from_millis(100)).await;
        process.cut_off();
        cluster.drop_replies(leader, false).unwrap();
        meanwhile(&other).await;
        process.reconnect();
    };
    tokio::join!(write(client), losing).0
}

async fn compact(client: &Client) {
    let kv = client.kv();
    kv.compact(kv.put("later", "").await.unwrap()).await.unwrap();
}

#[test]
fn retry_returns_the_original_result_after_its_revision_is_compacted() {
    simulate(1, 1, async |cluster| {
        let create = async |client: Client| client.kv().create("job", "mine").await.unwrap();
        assert_eq!(
            with_lost_response(&cluster, create, compact).await,
            CasResult::Written { revision: Revision(2) }
        );
        let CasResult::Conflict { current: Some(found) } =
            with_lost_response(&cluster, create, compact).await
        else {
            panic!()
        };
        assert_eq!(found.value.unwrap(), "mine");

        let take = async |client: Client| client.ids("order").take(10).await.unwrap();
        assert_eq!(with_lost_response(&cluster, take, compact).await, 1..11);

        let transact = async |client: Client| {
            let read = Op::get(RangeQuery::new(KeyRange::one("job")));
            let all = Transaction::new().when(Compare::absent("other")).then(read).then(Op::add("n", 7));
            client.kv().transact(all).await.unwrap()
        };
        let done = with_lost_response(&cluster, transact, compact).await;
        assert_eq!((done.failed_compare, done.duplicate), (None, true));
        assert_eq!(done.results, [OpResult::Unavailable, OpResult::Added { sum: 7 }]);
    });
}

#[test]
fn retried_allocation_returns_its_ids_after_only_the_history_of_counters_is_compacted() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.kv().set_retention_bytes(2000).await.unwrap();
        client.ids("order").take(100).await.unwrap();

        let take = async |client: Client| client.ids("order").take(10).await.unwrap();
        let take_more = async |client: &Client| {
            for _ in 0..10 {
                client.ids("order").take(1).await.unwrap();
            }
        };
        assert_eq!(with_lost_response(&cluster, take, take_more).await, 101..111);
    });
}

/// The retry must not recount the deleted keys at the old revision, which would exceed the request's CPU budget.
#[test]
fn retried_range_delete_returns_the_number_of_deleted_keys() {
    const KEYS: u64 = 40_000;
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        for first in (0..KEYS).step_by(5_000) {
            let puts = (first..first + 5_000).map(|number| Op::put(format!("q/{number}"), ""));
            kv.transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();
        }
        let delete = async |client: Client| client.kv().delete(KeyRange::prefix("q/")).await.unwrap();
        assert_eq!(with_lost_response(&cluster, delete, async |_| ()).await, KEYS);
    });
}

#[test]
fn append_once_recognises_records_that_were_trimmed() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let orders = |count| (0..count).map(|number| Record::new(format!("order {number}")));
        client.append_once("orders", orders(5)).await.unwrap();
        client.cluster().trim_log(Offset(5)).await.unwrap();
        let again = client.append_once("orders", orders(6)).await.unwrap();
        assert_eq!((again.already, again.new, client.end().await.unwrap().end), (5, 1, Offset(6)));
    });
}
