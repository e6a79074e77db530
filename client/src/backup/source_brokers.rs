//! Fetches the chunks of a backup from one broker at a time, and fails over to the next.
//!
//! The client stays with a broker for as long as it delivers, so the broker reads its log sequentially. Committed
//! entries are the same on all brokers, so another broker continues at the same index. Checkpoints differ between
//! brokers, so another broker starts with the first chunk of its own.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{BackupError, read_ahead::ReadAhead};
use crate::{
    client::Client,
    core::TargetBroker,
    error::CallError,
    protocol::{BackupChunkRequest, BackupChunkResponse, BrokerId, LogChunk},
};

/// Interval between two liveness probes of a broker whose chunk has not arrived yet.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after all brokers have failed, before the first one is tried again.
const ROUND_BACKOFF: Duration = Duration::from_millis(100);

/// Returns how long a broker that is up may take to accept a connection and respond from its memory.
pub(super) fn liveness_timeout(client: &Client) -> Duration {
    Duration::from_secs(1) + 4 * client.max_round_trip_time()
}

/// The chunks of one broker's checkpoint.
#[derive(Debug)]
pub(super) struct FetchedCheckpoint {
    broker: BrokerId,
    id: u64,
    pub(super) first_needed_index: u64,
    pub(super) total_bytes: u64,
    pub(super) chunks: Vec<Bytes>,
}

impl FetchedCheckpoint {
    fn fetched_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }
}

/// The brokers from which a backup can be copied.
#[derive(Debug)]
pub(super) struct SourceBrokers {
    client: Client,
    /// The current source, followed by the other brokers in failover order. Never empty.
    failover_order: VecDeque<BrokerId>,
    read_ahead: ReadAhead,
    /// The broker that was the leader at the start.
    initial_leader: Option<BrokerId>,
    /// Doubles each time that no broker responds, because the cause may be a congested link.
    probe_timeout: Duration,
    /// Why each broker has failed in the current round of attempts.
    failures: Vec<BackupError>,
    /// The time of the first failure since the last chunk.
    failing_since: Option<Instant>,
}

impl SourceBrokers {
    /// Starts with the broker whose log starts latest: all others have the entries that its checkpoint needs.
    pub(super) fn new(
        client: &Client,
        mut brokers: Vec<BrokerId>,
        initial_leader: Option<BrokerId>,
        first_indexes: &BTreeMap<BrokerId, u64>,
    ) -> Self {
        brokers.sort_by_key(|broker| (Reverse(first_indexes.get(broker)), initial_leader == Some(*broker)));
        Self {
            client: client.clone(),
            read_ahead: ReadAhead::new(client, brokers[0]),
            failover_order: brokers.into(),
            initial_leader,
            probe_timeout: liveness_timeout(client),
            failures: Vec::new(),
            failing_since: None,
        }
    }

    pub(super) fn current(&self) -> BrokerId {
        self.failover_order[0]
    }

    /// Moves on from the leader, which has more load than a follower.
    pub(super) fn prefer_follower(&mut self) {
        if self.initial_leader == Some(self.current()) {
            self.switch_to_next();
        }
    }

    /// Fetches a whole checkpoint. After an interruption, the transfer resumes unless another broker responds first.
    pub(super) async fn fetch_checkpoint(&mut self) -> Result<FetchedCheckpoint, BackupError> {
        let mut partial: Option<FetchedCheckpoint> = None;
        let mut most_bytes = 0;
        loop {
            let broker = self.current();
            let resumed = partial.as_ref().filter(|partial| partial.broker == broker);
            let id = resumed.map(|partial| partial.id);
            let at = resumed.map_or(0, FetchedCheckpoint::fetched_bytes);
            let request = BackupChunkRequest::Checkpoint { id, at };
            let timeout = self.client.config().request_timeout;
            let response = self.client.call_with_timeout(request, TargetBroker::Broker(broker), timeout);

            match await_while_broker_alive(&self.client, broker, self.probe_timeout, response).await {
                Ok(BackupChunkResponse::Checkpoint(chunk)) if !chunk.bytes.is_empty() => {
                    let mut checkpoint = partial.filter(|_| at > 0).unwrap_or(FetchedCheckpoint {
                        broker,
                        id: chunk.id,
                        first_needed_index: chunk.first_needed_index,
                        total_bytes: chunk.total,
                        chunks: Vec::new(),
                    });
                    checkpoint.chunks.push(chunk.bytes);
                    if checkpoint.fetched_bytes() >= checkpoint.total_bytes {
                        self.record_progress();
                        return Ok(checkpoint);
                    }

                    // A transfer that only starts over again and again must time out.
                    if checkpoint.fetched_bytes() > most_bytes {
                        most_bytes = checkpoint.fetched_bytes();
                        self.record_progress();
                    }
                    partial = Some(checkpoint);
                }
                Ok(_) => {
                    partial.take_if(|partial| partial.broker == broker);
                    self.fail_over(BackupError::SourceUnavailable).await?;
                }
                Err(error) => self.fail_over(error.into()).await?,
            }
        }
    }

    /// Fetches the first entries of `from..=until`: at least one, unless the range is empty.
    pub(super) async fn fetch_log(&mut self, from: u64, until: u64) -> Result<LogChunk, BackupError> {
        loop {
            let broker = self.current();
            let started = Instant::now();
            let response = self.read_ahead.fetch_entries(from, until);
            let failure =
                match await_while_broker_alive(&self.client, broker, self.probe_timeout, response).await {
                    Ok(BackupChunkResponse::Log(chunk)) if chunk.first > from => {
                        BackupError::LogTrimmed { index: from }
                    }
                    Ok(BackupChunkResponse::Log(chunk)) if chunk.next > from.min(until) => {
                        self.record_progress();
                        self.read_ahead.adjust_prefetch(from, &chunk, started.elapsed());
                        return Ok(chunk);
                    }
                    // The broker lags behind.
                    Ok(_) => BackupError::SourceUnavailable,
                    Err(error) => error.into(),
                };
            self.fail_over(failure).await?;
        }
    }

    fn switch_to_next(&mut self) {
        self.failover_order.rotate_left(1);
        self.read_ahead = ReadAhead::new(&self.client, self.current());
    }

    fn record_progress(&mut self) {
        self.failures.clear();
        self.failing_since = None;
    }

    /// Moves to the next broker. Fails if a retry cannot help, or if all brokers have failed for the request timeout.
    async fn fail_over(&mut self, failure: BackupError) -> Result<(), BackupError> {
        if matches!(failure, BackupError::Call(CallError::Rejected(_) | CallError::Closed)) {
            return Err(failure);
        }

        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        self.failures.push(failure);
        self.switch_to_next();
        if self.failures.len() < self.failover_order.len() {
            return Ok(());
        }

        let failures = std::mem::take(&mut self.failures);
        let is_trimmed = |failure: &BackupError| matches!(failure, BackupError::LogTrimmed { .. });
        let is_unreachable = |failure: &BackupError| matches!(failure, BackupError::Call(_));
        let timeout = self.client.config().request_timeout;
        if failures.iter().all(is_trimmed) || failing_since.elapsed() >= timeout {
            let cause =
                failures.into_iter().max_by_key(|failure| (is_trimmed(failure), !is_unreachable(failure)));
            return Err(cause.expect("a round has at least one failure"));
        }

        if failures.iter().all(is_unreachable) {
            self.probe_timeout = self.probe_timeout.max((2 * self.probe_timeout).min(timeout / 4));
        }
        sleep(ROUND_BACKOFF).await;
        Ok(())
    }
}

/// Waits for a response for as long as its broker is up. A chunk may take long on a slow link or disk, so probes, which
/// overtake the chunk, detect a broker that is down.
async fn await_while_broker_alive(
    client: &Client,
    broker: BrokerId,
    probe_timeout: Duration,
    response: impl Future<Output = Result<BackupChunkResponse, CallError>>,
) -> Result<BackupChunkResponse, CallError> {
    let failed_probe = async {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(error) = client.cluster().status(broker, probe_timeout).await {
                return error;
            }
        }
    };
    tokio::select! {
        biased;
        response = response => response,
        error = failed_probe => Err(error),
    }
}
