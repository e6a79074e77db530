//! The key-value workload: clients that compare, write and read keys, and one that watches them. The checker verifies
//! their results against the log.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::{Client, Config, KeyRange, Kv, KvError, RangeQuery, WatchEvent, WatchQuery};
use sequor_sim::consistency_check::{
    HistoryEvent, KEYS_PREFIX, KvHistoryEvent, KvHistoryRequest, to_key_value_pair,
};
use tokio::time::{sleep, timeout};

use super::writer_workload::WorkloadState;

/// Backoff before reconnecting.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum think time between two requests, in milliseconds.
const THINK_MS: u64 = 30;
/// How long to wait for a watch event before checking whether the run has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends random key-value requests until the rate limiter is stopped, and waits for the outcome of the last one.
pub(super) async fn run_client(seed: u64, config: Config, shared: Arc<WorkloadState>) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut seen = BTreeMap::new();
    while !shared.limiter.is_stopped() {
        let Ok(client) = Client::connect(&config).await else {
            sleep(RECONNECT_BACKOFF).await;
            continue;
        };
        let kv = client.kv();
        while !shared.limiter.is_stopped()
            && send_random_request(&kv, &shared, &mut random, &mut seen).await.is_ok()
        {
            sleep(Duration::from_millis(random.random_range(0..=THINK_MS))).await;
        }
        client.close_without_flush().await;
    }
}

/// Sends one random read or transaction. A definite failure is recorded in the history; an unknown outcome is not.
async fn send_random_request(
    kv: &Kv,
    shared: &WorkloadState,
    random: &mut ChaCha8Rng,
    seen: &mut BTreeMap<String, String>,
) -> Result<(), KvError> {
    let id = shared.recorder.next_operation_id();
    let record = |event| shared.recorder.record(&HistoryEvent::Keys(event));
    if random.random_ratio(1, 4) {
        record(KvHistoryEvent::Request { id, request: KvHistoryRequest::read_all(None) });
        let read = kv.range(RangeQuery::new(KeyRange::prefix(KEYS_PREFIX))).await?;
        *seen = read
            .page
            .items
            .iter()
            .map(to_key_value_pair)
            .filter_map(|(key, value)| Some((key, value?)))
            .collect();
        record(KvHistoryEvent::from_range_response(id, None, &read));
        return Ok(());
    }

    let request = KvHistoryRequest::random(id, seen, |per_mille| random.random_range(0..1000) < per_mille);
    record(KvHistoryEvent::Request { id, request: request.clone() });
    match kv.transact(request.to_transaction()).await {
        Ok(response) => record(KvHistoryEvent::from_txn_response(id, &response)),
        Err(error) if error.outcome().is_unknown() => return Err(error),
        Err(error) => {
            record(KvHistoryEvent::Rejected { id });
            return Err(error);
        }
    }
    Ok(())
}

/// Watches the workload's keys until the rate limiter is stopped.
pub(super) async fn run_watcher(config: Config, shared: Arc<WorkloadState>) {
    let record = |event| shared.recorder.record(&HistoryEvent::Keys(event));
    while !shared.limiter.is_stopped() {
        let Ok(client) = Client::connect(&config).await else {
            sleep(RECONNECT_BACKOFF).await;
            continue;
        };

        let watcher = shared.recorder.next_operation_id();
        record(KvHistoryEvent::WatchStarted { watcher, from: None });
        let keys = WatchQuery::new(KeyRange::prefix(KEYS_PREFIX)).with_snapshot();
        if let Ok(mut watching) = client.kv().watch(keys).await {
            while !shared.limiter.is_stopped() {
                match timeout(POLL_INTERVAL, watching.recv()).await {
                    Err(_) => {}
                    Ok(Ok(WatchEvent::Reset)) => record(KvHistoryEvent::WatchReset { watcher }),
                    Ok(Ok(WatchEvent::Changed(change))) => {
                        record(KvHistoryEvent::from_watched_change(watcher, &change.current));
                    }
                    Ok(Ok(WatchEvent::Progress(revision))) => {
                        record(KvHistoryEvent::WatchProgress { watcher, revision: revision.0 });
                    }
                    Ok(Err(_)) => break,
                }
            }
        }
        client.close_without_flush().await;
    }
}
