//! The key-value API of the client library, against an in-process cluster.

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use sequor_client::{
    AppendError, BrokerConnectionError, CallError, CasResult, Client, Compare, CompareOp, KeyRange, KeyValue,
    Kv, KvError, Op, RangeQuery, Record, Transaction, WatchEvent, WatchQuery, Watcher,
    protocol::{BrokerId, KeyChange, Offset, OpResult, ReadConsistency, Rejection, Revision},
};
use tokio::time::timeout;

use crate::harness::with_cluster;

/// Timeout for an event that is expected to arrive.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

fn value(found: &KeyValue) -> String {
    String::from_utf8(found.value.clone().unwrap().to_vec()).unwrap()
}

/// Returns the keys and values as strings.
fn pairs(items: &[KeyValue]) -> Vec<(String, String)> {
    items.iter().map(|item| (String::from_utf8(item.key.to_vec()).unwrap(), value(item))).collect()
}

async fn get(kv: &Kv, key: &'static str) -> Option<String> {
    kv.get(key).await.unwrap().as_ref().map(value)
}

#[test]
fn put_values_can_be_read_and_each_write_has_a_revision() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        assert_eq!(kv.revision().await.unwrap(), (Revision(1), Offset(0)));
        assert_eq!(get(&kv, "a").await, None);
        // The first value is stored inline in the state machine, the second only in the log.
        for text in ["short", "long enough to stay where it is, in the log"] {
            kv.put("a", text).await.unwrap();
            assert_eq!(get(&kv, "a").await.as_deref(), Some(text));
        }
        let KeyValue { created, modified, version, .. } = kv.get("a").await.unwrap().unwrap();
        assert_eq!((created, modified, version), (Revision(2), Revision(3), 2));
        assert_eq!(kv.delete(KeyRange::one("a")).await.unwrap(), 1);
        assert_eq!(kv.delete(KeyRange::one("a")).await.unwrap(), 0, "the key is already deleted");
        assert_eq!(kv.revision().await.unwrap().0, Revision(4), "deleting nothing creates no revision");
        kv.put("a", "again").await.unwrap();
        assert_eq!(kv.get("a").await.unwrap().unwrap().version, 1);

        let past = kv.range(RangeQuery::new(KeyRange::one("a")).at(Revision(2))).await.unwrap();
        assert_eq!(pairs(&past.page.items), [("a".to_owned(), "short".to_owned())]);
        let history = kv.history("a", None, 0).await.unwrap().page.items;
        let history: Vec<_> = history.iter().map(|item| (item.modified.0, item.version)).collect();
        assert_eq!(history, [(5, 1), (4, 0), (3, 2), (2, 1)]);

        assert_eq!(kv.compact(Revision(4)).await.unwrap(), Revision(4));
        assert_eq!(kv.compact(Revision(4)).await.unwrap(), Revision(4), "compaction is idempotent");
        let read = |at| kv.range(RangeQuery::new(KeyRange::one("a")).at(Revision(at)));
        assert!(read(4).await.unwrap().page.items.is_empty(), "it was deleted in that revision");
        let rejection = |error| match error {
            KvError::Read(CallError::Rejected(rejection)) => rejection,
            other => panic!("{other}"),
        };
        let requested = Revision(3);
        let oldest = Revision(4);
        let newest = Revision(5);
        assert_eq!(rejection(read(3).await.unwrap_err()), Rejection::Compacted { requested, oldest });
        let requested = Revision(6);
        assert_eq!(rejection(read(6).await.unwrap_err()), Rejection::FutureRevision { requested, newest });
    });
}

#[test]
fn conditional_write_succeeds_or_returns_the_current_value() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        assert_eq!(kv.create("a", "1").await.unwrap(), CasResult::Written { revision: Revision(2) });
        let CasResult::Conflict { current: Some(found) } = kv.create("a", "2").await.unwrap() else {
            panic!("the key exists")
        };
        assert_eq!((value(&found).as_str(), found.modified), ("1", Revision(2)));
        assert!(matches!(kv.update("a", "3", found.modified).await.unwrap(), CasResult::Written { .. }));
        assert!(matches!(kv.update("a", "4", found.modified).await.unwrap(), CasResult::Conflict { .. }));

        assert!(matches!(kv.cas("a", Some("3".into()), "5").await.unwrap(), CasResult::Written { .. }));
        let CasResult::Conflict { current: Some(found) } = kv.cas("a", Some("3".into()), "6").await.unwrap()
        else {
            panic!("the key has another value");
        };
        assert_eq!(value(&found), "5");
        assert!(matches!(kv.cas("b", None, "7").await.unwrap(), CasResult::Written { .. }));
        assert!(matches!(kv.cas("b", None, "8").await.unwrap(), CasResult::Conflict { current: Some(_) }));
        let missing = kv.cas("c", Some("9".into()), "10").await.unwrap_err();
        assert!(matches!(missing, KvError::NoSuchKey { .. }), "{missing}");
    });
}

#[test]
fn transaction_compares_reads_writes_and_appends_atomically() {
    with_cluster(3, |_cluster, client| async move {
        let kv = client.kv();
        let long = "a value that is long enough to stay in the log";
        let position = || KeyRange::one("position");
        let take = |from: &'static str, to: &'static str| {
            let is_from = match from {
                "" => Compare::absent("position"),
                _ => Compare::Value(position(), CompareOp::Equal, from.into()),
            };
            let result = Record::new(format!("{from} to {to}"));
            Transaction::new()
                .when(is_from)
                .then(Op::put("position", to).with_previous())
                .then(Op::put("note", long))
                .then(Op::get(RangeQuery::new(KeyRange::all()).with_count()))
                .append(&result)
                .unwrap()
                .otherwise(Op::get(RangeQuery::new(position())))
        };
        let first = kv.transact(take("", "10")).await.unwrap();
        assert_eq!((first.offset, first.end, first.failed_compare), (Some(Offset(0)), Offset(1), None));
        let [OpResult::Put { previous: None }, OpResult::Put { .. }, OpResult::Get(seen)] =
            &first.results[..]
        else {
            panic!("{:?}", first.results)
        };
        let expected = [("note".to_owned(), long.to_owned()), ("position".to_owned(), "10".to_owned())];
        assert_eq!(
            (pairs(&seen.items), seen.count),
            (expected.to_vec(), Some(2)),
            "a transaction reads its own writes"
        );

        // Another client attempts the same transaction.
        let second = client.kv().transact(take("", "10")).await.unwrap();
        let failed_compare = second.failed_compare.unwrap();
        assert_eq!((failed_compare.compare, value(&failed_compare.found.unwrap()).as_str()), (0, "10"));
        assert_eq!((second.offset, second.revision), (None, first.revision), "nothing was written");
        let third = kv.transact(take("10", "20")).await.unwrap();
        assert_eq!((third.offset, third.revision), (Some(Offset(1)), first.revision.plus(1)));
        let [OpResult::Put { previous: Some(previous) }, ..] = &third.results[..] else { panic!() };
        assert_eq!(value(previous), "10");

        // Records that were appended by transactions are records like any other.
        let mut tail = client.tail(Offset(0)).await.unwrap();
        for expected in [" to 10", "10 to 20"] {
            assert_eq!(tail.recv().await.unwrap().value.unwrap(), expected);
        }
        let at_end = |end| {
            Transaction::new().when(Compare::End(CompareOp::Equal, Offset(end))).append(&Record::new("x"))
        };
        assert!(kv.transact(at_end(1).unwrap()).await.unwrap().failed_compare.is_some());
        assert_eq!(kv.transact(at_end(2).unwrap()).await.unwrap().offset, Some(Offset(2)));
    });
}

#[test]
fn invalid_transaction_is_rejected_and_the_next_one_succeeds() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let rejected = |error| match error {
            KvError::Write(AppendError::Rejected(rejection)) => format!("{rejection:?}"),
            other => panic!("{other:?}"),
        };

        let twice = Transaction::new().then(Op::put("a", "1")).then(Op::delete(KeyRange::prefix("a")));
        let error = rejected(kv.transact(twice).await.unwrap_err());
        assert!(error.contains("DuplicateKey"), "{error}");
        let large = kv.put("a", vec![0; 1 << 20]).await.unwrap_err();
        assert!(rejected(large).contains("TooLarge"));

        let long = kv.put(vec![b'a'; 5000], "1").await.unwrap_err();
        assert!(rejected(long).contains("TooLarge"));
        assert!(rejected(kv.put("", "1").await.unwrap_err()).contains("Malformed"));
        kv.put("a", "1").await.unwrap();
        assert_eq!(get(&kv, "a").await.as_deref(), Some("1"));
    });
}

#[test]
fn many_keys_are_read_in_pages_of_one_revision() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let value = Bytes::from(vec![b'x'; 100_000]);
        for n in 0..30 {
            kv.put(format!("k/{n:02}"), value.clone()).await.unwrap();
        }

        let query = RangeQuery::new(KeyRange::prefix("k/")).with_count();
        let page = kv.range(query.clone()).await.unwrap().page;
        assert!(page.rest.is_some() && page.items.len() < 15 && page.count == Some(30));
        let all = kv.all(query.clone()).await.unwrap().page;
        assert_eq!((all.items.len(), all.rest), (30, None));
        assert!(all.items.iter().all(|item| item.value.as_ref() == Some(&value)));

        let last = kv.all(query.clone().descending().limit(20)).await.unwrap().page;
        assert_eq!((last.items.len(), last.rest.is_some()), (20, true));
        assert_eq!((&last.items[0].key[..], &last.items[19].key[..]), (&b"k/29"[..], &b"k/10"[..]));
        let keys = kv.range(query.keys_only()).await.unwrap().page;
        assert!(keys.items.len() == 30 && keys.items.iter().all(|item| item.value.is_none()));
    });
}

#[test]
fn concurrent_cas_increments_are_exact_despite_leader_crashes() {
    with_cluster(3, |cluster, client| async move {
        let counting = (0..4).map(|_| {
            let kv = client.kv();
            tokio::spawn(async move {
                for _ in 0..50 {
                    loop {
                        let found = kv.get("n").await.unwrap();
                        let next = found.as_ref().map_or(1, |found| value(found).parse::<u64>().unwrap() + 1);
                        let expected = found.and_then(|found| found.value);
                        match kv.cas("n", expected, next.to_string()).await {
                            Ok(CasResult::Written { .. }) => break,
                            Ok(CasResult::Conflict { .. }) => {}
                            Err(error) => panic!("{error:?}"),
                        }
                    }
                }
            })
        });
        let counting: Vec<_> = counting.collect();

        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let leader = cluster.leader().await.unwrap();
            cluster.kill(leader).await.unwrap();
            cluster.restart(leader).await.unwrap();
        }

        for count in counting {
            count.await.unwrap();
        }
        assert_eq!(get(&client.kv(), "n").await.as_deref(), Some("200"));
        let _any: BrokerId = cluster.leader().await.unwrap();
    });
}

/// A watcher, and the keys that result from its events so far.
struct WatchMirror {
    watcher: Watcher,
    keys: BTreeMap<Bytes, Bytes>,
    applied_revision: Revision,
}

impl WatchMirror {
    async fn new(kv: &Kv, watch: WatchQuery) -> Self {
        let watcher = kv.watch(watch).await.unwrap();
        Self { watcher, keys: BTreeMap::new(), applied_revision: Revision(0) }
    }

    /// Applies the watcher's events up to revision `until`. Returns the new events as text.
    async fn catch_up(&mut self, until: Revision) -> Vec<String> {
        let mut events = Vec::new();
        while self.applied_revision < until {
            match timeout(EVENT_TIMEOUT, self.watcher.recv()).await.expect("no watch event arrived").unwrap()
            {
                WatchEvent::Reset => {
                    self.keys.clear();
                    events.push("begin".to_owned());
                }
                WatchEvent::Changed(changed) => events.push(self.apply(changed)),
                WatchEvent::Progress(revision) => self.applied_revision = revision,
            }
        }
        events
    }

    fn apply(&mut self, KeyChange { current: now, previous }: KeyChange) -> String {
        let before = previous.map(|previous| format!("{} -> ", value(&previous))).unwrap_or_default();
        let after = if now.value.is_some() { value(&now) } else { "gone".to_owned() };
        let text = format!("{}: {before}{after}", String::from_utf8_lossy(&now.key));
        match now.value {
            Some(value) => self.keys.insert(now.key, value),
            None => self.keys.remove(&now.key),
        };
        text
    }
}

#[test]
fn watcher_receives_each_change_in_order() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        kv.put("a/1", "one").await.unwrap();
        kv.put("b", "not watched").await.unwrap();
        let watch = WatchQuery::new(KeyRange::prefix("a/")).with_previous();
        let mut all = WatchMirror::new(&kv, watch.clone().with_snapshot()).await;
        assert_eq!(all.catch_up(Revision(3)).await, ["begin", "a/1: one"]);
        let several = Transaction::new()
            .then(Op::put("a/3", "three"))
            .then(Op::put("a/2", "two"))
            .then(Op::put("b", "other"))
            .then(Op::delete(KeyRange::one("a/1")));
        let done = kv.transact(several).await.unwrap().revision;
        assert_eq!(all.catch_up(done).await, ["a/3: three", "a/2: two", "a/1: one -> gone"]);
        kv.put("a/2", "zwei").await.unwrap();
        kv.delete(KeyRange::prefix("a/")).await.unwrap();
        let expected = ["a/2: two -> zwei", "a/2: zwei -> gone", "a/3: three -> gone"];
        assert_eq!(all.catch_up(Revision(6)).await, expected);
        assert!(all.keys.is_empty());

        // A watch can start at any revision down to the oldest. Below that, it starts with a snapshot.
        let mut past = WatchMirror::new(&kv, watch.clone().since(Revision(5))).await;
        assert_eq!(past.catch_up(Revision(6)).await, expected);
        kv.put("a/4", "four").await.unwrap();
        kv.compact(Revision(6)).await.unwrap();
        let mut oldest = WatchMirror::new(&kv, watch.clone().since(Revision(6))).await;
        let events = oldest.catch_up(Revision(7)).await;
        assert_eq!(events, ["a/2: gone", "a/3: gone", "a/4: four"], "the previous values are compacted");
        let mut compacted = WatchMirror::new(&kv, watch.since(Revision(5))).await;
        assert_eq!(compacted.catch_up(Revision(7)).await, ["begin", "a/4: four"]);

        // A watch from the current revision misses no write that follows its creation.
        for n in 0..20 {
            let mut now = WatchMirror::new(&kv, WatchQuery::new(KeyRange::one("now"))).await;
            kv.put("now", n.to_string()).await.unwrap();
            assert_eq!(now.catch_up(Revision(8 + n)).await, [format!("now: {n}")]);
        }
    });
}

#[test]
fn watcher_receives_previous_values_for_a_range_delete() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let puts = (0..400).map(|n| Op::put(format!("k/{n}"), vec![b'x'; 2000]));
        kv.transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();
        kv.put("large", vec![b'x'; 400_000]).await.unwrap();
        let mut watcher = WatchMirror::new(&kv, WatchQuery::new(KeyRange::all()).with_previous()).await;
        kv.delete(KeyRange::prefix("k/")).await.unwrap();
        kv.put("large", "small").await.unwrap();
        let events = watcher.catch_up(Revision(5)).await;
        assert_eq!(events.len(), 401);
        assert!(events.iter().all(|change| change.contains("xx -> ")), "each change has a previous value");
    });
}

#[test]
fn watcher_receives_an_event_for_each_key_of_a_large_range_delete() {
    with_cluster(3, |_cluster, client| async move {
        let kv = client.kv();
        let puts = || (0..9000).map(|n| Op::put(format!("k/{n:04}"), "v"));
        for _ in 0..2 {
            kv.transact(puts().fold(Transaction::new(), Transaction::then)).await.unwrap();
        }

        let mut watcher = WatchMirror::new(&kv, WatchQuery::new(KeyRange::between("k/1", "k/8"))).await;
        let both = [KeyRange::between("k/0", "k/5"), KeyRange::between("k/2", "k/9")];
        let delete = both.map(Op::delete).into_iter().fold(Transaction::new(), Transaction::then);
        let done =
            kv.transact(delete.then(Op::get(RangeQuery::new(KeyRange::all()).with_count()))).await.unwrap();
        let counts: Vec<_> = done
            .results
            .iter()
            .map(|result| match result {
                OpResult::Deleted { count, .. } => *count,
                OpResult::Get(left) => left.count.unwrap(),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(counts, [5000, 4000, 0]);
        assert_eq!(watcher.catch_up(done.revision).await.len(), 7000);
        let before = RangeQuery::new(KeyRange::prefix("k/")).at(Revision(done.revision.0 - 1)).keys_only();
        assert_eq!(kv.all(before).await.unwrap().page.items.len(), 9000);
    });
}

#[test]
fn transaction_limits_the_keys_deleted_by_many_small_ranges() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let all = |ops: &mut dyn Iterator<Item = Op>| ops.fold(Transaction::new(), Transaction::then);
        for half in [0..9, 9..18] {
            let keys = half.flat_map(|part| (0..1000).map(move |n| format!("{part:02}/{n}")));
            kv.transact(all(&mut keys.map(|key| Op::put(key, "")))).await.unwrap();
        }

        let parts = |count: u32| (0..count).map(|part| Op::delete(KeyRange::prefix(format!("{part:02}/"))));
        let rejected = format!("{:?}", kv.transact(all(&mut parts(18))).await.unwrap_err());
        assert!(rejected.contains("what: WorkUnits"), "{rejected}");
        kv.transact(all(&mut parts(9))).await.unwrap();

        // A single range may delete any number of keys.
        kv.transact(Transaction::new().then(Op::delete(KeyRange::all()))).await.unwrap();
    });
}

#[test]
fn watcher_finds_the_next_change_after_many_records() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let producer = client.producer("p").open().await.unwrap();
        kv.put("k", "before").await.unwrap();
        // Write more data than the broker scans in one pass.
        for _ in 0..20 {
            producer.append(Record::new(vec![b'x'; 500_000])).await.unwrap();
        }
        kv.put("k", "behind").await.unwrap();
        let mut watcher = WatchMirror::new(&kv, WatchQuery::new(KeyRange::one("k")).since(Revision(3))).await;
        let events = timeout(EVENT_TIMEOUT, watcher.catch_up(Revision(3))).await;
        assert_eq!(events.expect("the watch makes no progress"), ["k: behind"]);
    });
}

#[test]
fn watcher_misses_nothing_despite_leader_crashes() {
    with_cluster(3, |cluster, client| async move {
        let kv = client.kv();
        let mut watcher = WatchMirror::new(&kv, WatchQuery::new(KeyRange::all()).with_snapshot()).await;
        assert_eq!(
            watcher.catch_up(Revision(1)).await,
            ["begin"],
            "later writes are not part of the snapshot"
        );

        let writer = kv.clone();
        let writing = tokio::spawn(async move {
            let mut last = Revision(0);
            let mut changes = 0;
            for n in 0..300 {
                let several = (0..n % 5).fold(Transaction::new(), |several, key| {
                    several.then(Op::put(format!("k{key}"), format!("{n}, in a value that stays in the log")))
                });
                let gone = Op::delete(KeyRange::one(format!("k{}", n % 5)));
                let done = writer.transact(several.then(gone)).await.unwrap();
                last = done.revision;
                changes += done.results.iter().fold(0, |changes, result| match result {
                    OpResult::Deleted { count, .. } => changes + count,
                    _ => changes + 1,
                });
            }
            (last, changes)
        });

        let mut seen = 0;
        for kill in 1..=3 {
            let leader = cluster.leader().await.unwrap();
            cluster.kill(leader).await.unwrap();
            cluster.restart(leader).await.unwrap();
            seen += watcher.catch_up(Revision(kill * 30)).await.len() as u64;
        }

        let (end, changes) = writing.await.unwrap();
        seen += watcher.catch_up(end).await.len() as u64;
        let all = kv.all(RangeQuery::new(KeyRange::all())).await.unwrap().page.items;
        let all: BTreeMap<_, _> = all.into_iter().map(|item| (item.key, item.value.unwrap())).collect();
        assert_eq!(watcher.keys, all);
        assert_eq!(seen, changes, "each change is delivered once");
    });
}

/// Followers serve reads too: linearizable ones, or stale ones from their local state.
#[test]
fn followers_serve_reads_and_the_last_broker_serves_only_stale_reads() {
    with_cluster(3, |cluster, client| async move {
        let kv = client.kv();
        for round in 0..50 {
            kv.put("round", round.to_string()).await.unwrap();
            for reads in [ReadConsistency::Any, ReadConsistency::Stale] {
                assert_eq!(get(&kv.with_reads(reads), "round").await, Some(round.to_string()), "{reads:?}");
            }
        }

        // Wait until each broker has applied everything, and the client has contacted it.
        client.producer("last").open().await.unwrap().append(Record::new("last")).await.unwrap();
        let brokers = cluster.brokers();
        for broker in &brokers {
            while client.cluster().status(*broker, EVENT_TIMEOUT).await.unwrap().status.end < Offset(1) {
                tokio::task::yield_now().await;
            }
        }

        for broker in &brokers[1..] {
            cluster.kill(*broker).await.unwrap();
        }
        let left = kv.with_reads(ReadConsistency::Stale);
        assert_eq!(get(&left, "round").await, Some("49".to_owned()));

        let short_timeout = cluster.client_config().with_request_timeout(Duration::from_secs(1));
        let other = Client::connect(&short_timeout).await.unwrap().kv();
        assert_eq!(get(&other.with_reads(ReadConsistency::Stale), "round").await, Some("49".to_owned()));

        other
            .with_reads(ReadConsistency::Any)
            .get("round")
            .await
            .expect_err("a linearizable read needs a quorum");
    });
}

#[test]
fn revision_at_offset_includes_a_small_write_after_a_large_one() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let producer = client.producer("p").open().await.unwrap();
        kv.put("large", "x".repeat(200_000)).await.unwrap();
        kv.put("small", "x").await.unwrap();
        let offset = producer.append(Record::new("x")).await.unwrap().first_offset;
        assert_eq!(kv.revision_at(offset).await.unwrap(), kv.revision().await.unwrap().0);
    });
}

#[test]
fn revision_at_returns_the_revision_of_each_records_offset() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        let producer = client.producer("p").open().await.unwrap();
        let mut expected = Vec::new();
        for round in 0_u32..600 {
            // Alternate long runs of puts, of appends, and of transactions with both.
            let padding = "x".repeat(2000);
            match round / 40 % 4 {
                0 => _ = kv.put("a", padding).await.unwrap(),
                1 | 2 => {
                    producer.append(Record::new(padding)).await.unwrap();
                    expected.push(kv.revision().await.unwrap().0);
                }
                _ => {
                    let both = Transaction::new().then(Op::put("a", "both")).append(&Record::new("both"));
                    expected.push(kv.transact(both.unwrap()).await.unwrap().revision);
                }
            }
        }

        for (offset, revision) in (0..).map(Offset).zip(&expected) {
            assert_eq!(kv.revision_at(offset).await.unwrap(), *revision, "at offset {offset}");
        }
        let (newest, end) = kv.revision().await.unwrap();
        assert_eq!(kv.revision_at(end).await.unwrap(), newest);

        let KvError::Read(CallError::Rejected(rejection)) = kv.revision_at(end.plus(1)).await.unwrap_err()
        else {
            panic!("expected a rejection");
        };
        assert_eq!(
            rejection,
            Rejection::OffsetOutOfRange { requested: end.plus(1), first: Offset(0), end, topic: None }
        );
    });
}

#[test]
fn old_revisions_are_kept_for_the_configured_retention() {
    with_cluster(1, |_cluster, client| async move {
        let kv = client.kv();
        assert_eq!(kv.retention().await.unwrap(), Duration::from_secs(3600));
        let old = kv.put("a", "1").await.unwrap();
        kv.put("a", "2").await.unwrap();
        let is_readable = async || kv.range(RangeQuery::new(KeyRange::one("a")).at(old)).await.is_ok();
        assert!(is_readable().await);
        kv.set_retention(Duration::ZERO).await.unwrap();
        assert_eq!(kv.retention().await.unwrap(), Duration::ZERO);

        // Each log entry compacts the revisions that are too old.
        for _ in 0..3 {
            kv.put("b", "").await.unwrap();
        }
        assert!(!is_readable().await);
        kv.set_retention(Duration::from_secs(u64::MAX / 1000)).await.expect_err("more than ten years");
    });
}

#[test]
fn every_error_includes_the_cause_of_an_unreachable_cluster() {
    with_cluster(1, |cluster, client| async move {
        let config = client.config().clone().with_request_timeout(Duration::from_secs(3));
        let client = Client::connect(&config).await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        cluster.terminate(BrokerId(1)).await.unwrap();
        client.health().wait_for(|health| health.most_serious_link_error().is_some()).await.unwrap();

        let kv = client.kv();
        let (append, open, get, put, grant) = tokio::join!(
            producer.append(Record::new("a")),
            client.producer("q").open(),
            kv.get("a"),
            kv.put("a", "1"),
            client.leases().grant(Duration::from_secs(10)),
        );

        let errors: [Box<dyn Error>; 5] = [
            append.unwrap_err().into(),
            open.unwrap_err().into(),
            get.unwrap_err().into(),
            put.unwrap_err().into(),
            grant.unwrap_err().into(),
        ];
        for error in errors {
            let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
            assert!(causes.any(<dyn Error>::is::<Arc<BrokerConnectionError>>), "{error:?}");
        }
    });
}
