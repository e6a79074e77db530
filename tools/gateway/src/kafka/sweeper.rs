//! Removes what Kafka clients have left behind.
//!
//! | what | when | module |
//! |---|---|---|
//! | idle producers, near a limit of producer names | every few seconds | `produce/expiry.rs` |
//! | transactions that have timed out | every minute | `transactions/expiry.rs` |
//! | idle producers, transactional ids and groups, and the settings of deleted topics | daily, by one gateway | |
//!
//! The brokers know the offset of a producer's newest batch, but not its time. So one key holds *marks*: the end offset
//! of the log at some past times. The gateway that replaces the daily mark runs the daily sweep.

use std::time::Duration;

use sequor_client::{
    CallError, CasResult, Client, KvError, Offset, RangeQuery,
    protocol::GetStatusRequest,
    stored::{StoredValue, kinds},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{
    groups::{self, group_id::GroupId},
    produce::expiry::{RETRY_WINDOW_MS, delete_idle_producers, excess_name_count, has_producers},
    stored::{PRODUCER_SWEEP, TOPIC_CONFIG, TRANSACTION_STATE},
    topics, transactions,
};
use crate::server::error_response::format_error_chain;

/// Interval between two sweeps of a gateway.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a gateway checks whether a limit of producer names needs an earlier sweep.
const USAGE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two recent marks, in milliseconds. It delays an eviction.
const MARK_INTERVAL_MS: i64 = 4 * 60_000;
/// Minimum time between two daily sweeps, in milliseconds.
const DAY_MS: i64 = 24 * 3_600_000;

/// All records before `log_end` were written before the cluster time `at_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LogMark {
    at_ms: i64,
    log_end: Offset,
}

impl LogMark {
    async fn now(client: &Client) -> Result<Self, CallError> {
        let log_end = client.end().await?.end;
        Ok(Self { at_ms: client.time_ms().await?, log_end })
    }
}

/// The stored marks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogMarks {
    /// The mark of the last daily sweep.
    daily: LogMark,
    /// The marks of the retry window and the newest one before it, oldest first.
    recent: Vec<LogMark>,
}

impl StoredValue for LogMarks {
    const FORMAT: u8 = 1;
}

impl LogMarks {
    fn starting_at(now: LogMark) -> Self {
        Self { daily: now, recent: vec![now] }
    }

    /// Returns the newest mark before the retry window, with its position.
    fn before_retry_window(&self, now_ms: i64) -> Option<(usize, LogMark)> {
        self.recent.iter().copied().enumerate().rfind(|(_, mark)| now_ms - mark.at_ms >= RETRY_WINDOW_MS)
    }

    /// Returns the marks after a sweep at `now`.
    fn advanced_to(mut self, now: LogMark) -> Self {
        if now.at_ms - self.daily.at_ms >= DAY_MS {
            self.daily = now;
        }
        let is_outdated =
            |last: &LogMark| last.log_end < now.log_end && now.at_ms - last.at_ms >= MARK_INTERVAL_MS;
        if self.recent.last().is_none_or(is_outdated) {
            let unneeded_count = self.before_retry_window(now.at_ms).map_or(0, |(position, _)| position);
            self.recent.drain(..unneeded_count);
            self.recent.push(now);
        }
        self
    }

    #[cfg(test)]
    pub(super) fn sample() -> Self {
        Self::starting_at(LogMark { at_ms: 1000, log_end: Offset(300) })
    }
}

/// Sweeps periodically. Never returns.
pub(super) async fn run_sweeps(client: &Client) {
    let abort_transactions = async {
        loop {
            sleep(SWEEP_INTERVAL).await;
            log_failure("timed-out transactions", transactions::expiry::abort_timed_out(&client.kv()).await);
        }
    };
    let delete_idle_objects = async {
        let mut has_room = true;
        loop {
            if has_room {
                let _elapsed = timeout(SWEEP_INTERVAL, wait_until_near_limit(client)).await;
            } else {
                // An earlier sweep would list all producers again, and find none to evict.
                sleep(SWEEP_INTERVAL).await;
            }
            let swept = async { sweep(client, LogMark::now(client).await?).await };
            has_room = log_failure("idle producers", swept.await).unwrap_or(false);
        }
    };
    tokio::join!(abort_transactions, delete_idle_objects);
}

fn log_failure<T>(objects: &str, result: Result<T, impl Into<KvError>>) -> Option<T> {
    let log = |error: KvError| {
        tracing::warn!("cannot delete the {objects} of Kafka clients: {}", format_error_chain(&error));
    };
    result.map_err(Into::into).map_err(log).ok()
}

/// Logs the rejection of one object's cleanup and returns `None`, so that the sweep continues with the other objects.
pub(super) fn skip_if_rejected<T>(name: &str, result: Result<T, KvError>) -> Result<Option<T>, KvError> {
    match result {
        Err(error) if error.rejection().is_some() => {
            tracing::warn!("cannot clean up {name}: {}", format_error_chain(&error));
            Ok(None)
        }
        result => result.map(Some),
    }
}

async fn fetch_excess_name_count(client: &Client) -> Result<usize, CallError> {
    Ok(excess_name_count(&client.call(GetStatusRequest).await?.health.usage))
}

async fn wait_until_near_limit(client: &Client) {
    loop {
        sleep(USAGE_INTERVAL).await;
        if fetch_excess_name_count(client).await.is_ok_and(|count| count > 0) {
            return;
        }
    }
}

/// Updates the marks, runs the daily sweep if it is due, and evicts producers. Returns `false` if too few were idle.
async fn sweep(client: &Client, now: LogMark) -> Result<bool, KvError> {
    let kv = client.kv();
    let key = PRODUCER_SWEEP.key("last");
    let Some(stored) = kv.get(key.clone()).await? else {
        if has_kafka_objects(client).await? {
            kv.create(key, LogMarks::starting_at(now).encode()).await?;
        }
        return Ok(fetch_excess_name_count(client).await? == 0);
    };

    let last = match LogMarks::decode(&stored) {
        Ok(last) => last,
        // New marks only delay the deletions.
        Err(error) => {
            tracing::warn!("replacing the marks of the sweeps: {error}");
            kv.update(key, LogMarks::starting_at(now).encode(), stored.modified).await?;
            return Ok(false);
        }
    };
    let next = last.clone().advanced_to(now);
    if next != last
        && let CasResult::Written { .. } = kv.update(key, next.encode(), stored.modified).await?
        && next.daily != last.daily
    {
        log_failure("idle producers", delete_idle_producers(client, last.daily.log_end, usize::MAX).await);
        log_failure("idle transactional ids", transactions::expiry::delete_idle_ids(&kv, now.at_ms).await);
        log_failure("empty groups", groups::expiry::delete_expired_groups(&kv, now.at_ms).await);
        log_failure("unused topic settings", topics::config::delete_unused_configs(&kv).await);
    }

    let excess_count = fetch_excess_name_count(client).await?;
    let evicted_count = match last.before_retry_window(now.at_ms) {
        Some((_, mark)) if excess_count > 0 => {
            delete_idle_producers(client, mark.log_end, excess_count).await?
        }
        _ => 0,
    };
    Ok(evicted_count == excess_count)
}

/// Returns whether Kafka clients have stored anything. Until then, a sweep writes nothing.
async fn has_kafka_objects(client: &Client) -> Result<bool, KvError> {
    let offsets = GroupId::keys_of_all_groups(kinds::GROUP_OFFSET);
    for keys in [offsets, TRANSACTION_STATE.all_keys(), TOPIC_CONFIG.all_keys()] {
        if !client.kv().range(RangeQuery::new(keys).keys_only().limit(1)).await?.page.items.is_empty() {
            return Ok(true);
        }
    }
    Ok(has_producers(client).await?)
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;
    use kafka_protocol::ResponseError::{NotEnoughReplicas, PolicyViolation};
    use sequor_broker::testing::Cluster;
    use sequor_client::{AclRule, TopicRetention};

    use super::*;
    use crate::kafka::{produce::test_producer::TestProducer, topics::partition_name};

    const MINUTE_MS: i64 = 60_000;

    /// Starts a broker, and returns it with the clients of the gateway and of the user `shop`.
    async fn start(producers_max: u64) -> (Cluster, Client, Client) {
        let cluster = Cluster::builder().broker_count(1).producers_max(producers_max).start().await.unwrap();
        let gateway = Client::connect(&cluster.client_config()).await.unwrap();
        let rules = ["append log", "append topic:orders", "append producer:kafka/shop/*"];
        gateway.acls().grant("shop", &rules.map(|rule| rule.parse::<AclRule>().unwrap())).await.unwrap();
        let shop = Client::connect(&cluster.client_config().impersonating("shop")).await.unwrap();
        (cluster, gateway, shop)
    }

    async fn sweep_at(client: &Client, at_ms: i64) {
        sweep(client, LogMark { at_ms, ..LogMark::now(client).await.unwrap() }).await.unwrap();
    }

    async fn exists(client: &Client, name: String) -> bool {
        client.producers().get(name).await.unwrap().is_some()
    }

    #[tokio::test]
    async fn undecodable_values_only_delay_the_sweeps() {
        let (_cluster, gateway, shop) = &start(100).await;
        let idle = TestProducer::new(shop, 0);
        idle.send(None, 0).await.unwrap();
        for key in [PRODUCER_SWEEP.key("last"), kinds::GROUP_OFFSET.key("kafka/bad/orders#0")] {
            gateway.kv().put(key, "\x09").await.unwrap();
        }
        sweep_at(gateway, 0).await;
        sweep_at(gateway, DAY_MS).await;
        assert!(!exists(gateway, idle.name(None)).await);
    }

    #[tokio::test]
    async fn far_from_the_limit_only_kafka_producers_that_were_idle_for_a_day_are_deleted() {
        let (_cluster, gateway, shop) = &start(100).await;
        gateway.producer("kafka/native").open().await.unwrap();
        let busy = TestProducer::new(shop, 0);
        let idle = TestProducer::new(shop, 0);
        busy.send(None, 0).await.unwrap();
        idle.send(None, 0).await.unwrap();
        sweep_at(gateway, 0).await;

        busy.send(None, 1).await.unwrap();
        sweep_at(gateway, DAY_MS - 1).await;
        assert!(exists(gateway, idle.name(None)).await);
        sweep_at(gateway, DAY_MS).await;
        assert!(!exists(gateway, idle.name(None)).await);
        assert!(exists(gateway, busy.name(None)).await && exists(gateway, "kafka/native".into()).await);
    }

    /// The share of `shop` is 7 names, of which an eviction leaves 3.
    #[tokio::test]
    async fn a_retry_after_a_lost_response_is_deduplicated_until_the_eviction_and_the_producer_continues_after_it()
     {
        let (_cluster, gateway, shop) = &start(8).await;
        let mut producers: Vec<_> = (0..7).map(|_| TestProducer::new(shop, 0)).collect();
        for producer in &producers {
            producer.send(None, 0).await.unwrap();
        }
        let newcomer = TestProducer::new(shop, 0);
        sweep_at(gateway, 0).await;

        // The first producer has lost its response, and retries at the end of the window.
        sweep_at(gateway, RETRY_WINDOW_MS - 1).await;
        assert_eq!(newcomer.send(None, 0).await, Err(PolicyViolation));
        assert_eq!(producers[0].send(None, 0).await, Ok(Offset(0)));
        // The second producer loses a response just before the eviction.
        assert_eq!(producers[1].send(None, 1).await, Ok(Offset(7)));

        sweep_at(gateway, RETRY_WINDOW_MS).await;
        let mut kept = Vec::new();
        for producer in &producers {
            kept.push(exists(gateway, producer.name(None)).await);
        }
        assert_eq!(kept, [false, true, false, false, false, true, true]);
        assert_eq!(producers[1].send(None, 1).await, Ok(Offset(7)));
        assert_eq!(newcomer.send(None, 0).await, Ok(Offset(8)));

        // The first producer still runs. Its batch 2 overtakes batch 1, which was lost with a connection.
        let evicted = &mut producers[0];
        evicted.now_ms = RETRY_WINDOW_MS;
        for sequence in [2, 1, 2] {
            assert_eq!(evicted.send(None, sequence).await, Err(NotEnoughReplicas));
        }
        for _attempt in 0..2 {
            assert_eq!(evicted.send(None, 1).await, Ok(Offset(9)));
            assert_eq!(evicted.send(None, 2).await, Ok(Offset(10)));
        }
        assert_eq!(gateway.end().await.unwrap().end, Offset(11));
    }

    #[tokio::test]
    async fn a_rejected_producer_succeeds_after_the_20_minutes_that_the_error_names() {
        let (_cluster, gateway, shop) = &start(8).await;
        let first = TestProducer::new(shop, 0);
        first.send(None, 0).await.unwrap();
        sweep_at(gateway, 0).await;
        // The names fill up just after a mark, and the first producer stays busy.
        for _ in 0..6 {
            TestProducer::new(shop, 0).send(None, 0).await.unwrap();
        }
        assert_eq!(TestProducer::new(shop, 0).send(None, 0).await, Err(PolicyViolation));

        for minute in 1..=20 {
            first.send(None, minute).await.unwrap();
            sweep_at(gateway, i64::from(minute) * MINUTE_MS).await;
        }
        assert!(TestProducer::new(shop, 0).send(None, 0).await.is_ok());
        assert!(exists(gateway, first.name(None)).await);
    }

    /// With `SEQUOR_TEST_PARTITIONS=1000`, there are 2,000 producers, and the limit of names is the default.
    #[tokio::test(flavor = "multi_thread")]
    async fn short_lived_producers_over_a_day_are_never_rejected() {
        let partition_count: u32 =
            std::env::var("SEQUOR_TEST_PARTITIONS").map_or(16, |it| it.parse().unwrap());
        let producer_count = 2 * i64::from(partition_count);
        let (_cluster, gateway, shop) = &start(u64::from(partition_count).pow(2)).await;
        let count = partition_count.try_into().unwrap();
        gateway.topics().create_partitioned("orders", TopicRetention::Inherited, count).await.unwrap();
        let partitions: Vec<_> =
            (0..partition_count as i32).map(|index| partition_name("orders", index).unwrap()).collect();

        for number in 0..producer_count {
            let now_ms = number * DAY_MS / producer_count;
            let producer = TestProducer::new(shop, now_ms);
            let sent =
                try_join_all(partitions.iter().map(|partition| producer.send(Some(partition), 0))).await;
            assert_eq!(sent.err(), None, "producer {number}");
            sweep_at(gateway, now_ms).await;
        }
        assert_eq!(gateway.end().await.unwrap().end.0 as i64, producer_count * i64::from(partition_count));
        gateway.producer("native").open().await.unwrap();
    }
}
