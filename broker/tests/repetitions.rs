//! A write that was done is never told as an error, however little the brokers can still read when it comes again.

use std::time::Duration;

use sequor_broker::testing::{SimulatedCluster, simulate};
use sequor_client::{
    Client, Compare, Keys, Query, Record, Step, Swap, Transaction,
    protocol::{Offset, Revision, StepResult},
};
use tokio::time::sleep;

/// Does a write whose first answer is lost. Before it comes again, another client calls `meanwhile`.
async fn repeated<T>(
    cluster: &SimulatedCluster,
    write: impl AsyncFnOnce(Client) -> T,
    meanwhile: impl AsyncFnOnce(&Client),
) -> T {
    let (process, other) = (cluster.process(), cluster.client().await.unwrap());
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
fn a_repetition_tells_what_was_done_after_its_revision_is_compacted() {
    simulate(1, 1, async |cluster| {
        let create = async |client: Client| client.kv().create("job", "mine").await.unwrap();
        assert_eq!(repeated(&cluster, create, compact).await, Swap::Done { revision: Revision(2) });
        let Swap::Unmet { found: Some(found) } = repeated(&cluster, create, compact).await else { panic!() };
        assert_eq!(found.value.unwrap(), "mine");

        let take = async |client: Client| client.ids("order").take(10).await.unwrap();
        assert_eq!(repeated(&cluster, take, compact).await, 0..10);

        let transact = async |client: Client| {
            let read = Step::get(Query::new(Keys::one("job")));
            let all = Transaction::new().when(Compare::absent("other")).then(read).then(Step::add("n", 7));
            client.kv().transact(all).await.unwrap()
        };
        let done = repeated(&cluster, transact, compact).await;
        assert_eq!((done.unmet, done.duplicate), (None, true));
        assert_eq!(done.results, [StepResult::Forgotten, StepResult::Added { sum: 7 }]);
    });
}

/// To count keys at an old revision takes longer than a request may.
#[test]
fn a_repeated_deletion_of_many_keys_tells_their_number() {
    const KEYS: u64 = 40_000;
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        for first in (0..KEYS).step_by(5_000) {
            let puts = (first..first + 5_000).map(|number| Step::put(format!("q/{number}"), ""));
            kv.transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();
        }
        let delete = async |client: Client| client.kv().delete(Keys::prefix("q/")).await.unwrap();
        assert_eq!(repeated(&cluster, delete, async |_| ()).await, KEYS);
    });
}

#[test]
fn records_that_were_appended_once_are_there_after_a_trim() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let orders = |count| (0..count).map(|number| Record::new(format!("order {number}")));
        client.append_once("orders", orders(5)).await.unwrap();
        client.trim(Offset(5)).await.unwrap();
        let again = client.append_once("orders", orders(6)).await.unwrap();
        assert_eq!((again.already, again.new, client.end().await.unwrap().end), (5, 1, Offset(6)));
    });
}
