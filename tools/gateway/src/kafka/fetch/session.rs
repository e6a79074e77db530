//! The partitions that a connection reads, and its fetch session (KIP-227).
//!
//! In a session, a request names only the partitions that have changed, and a response only those with news. A session
//! belongs to one connection. After a reconnect, the client is told that it is unknown, and starts another one.

use std::{collections::BTreeMap, convert::Infallible, future::pending, time::Duration};

use kafka_protocol::{
    ResponseError,
    messages::{FetchRequest, TopicName},
};
use rand::{Rng, RngExt as _};
use sequor_client::protocol::limits::TOPIC_NAME_BYTES_MAX;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};
use uuid::Uuid;

use super::{cursor::Cursor, last_positions::LastPositions};

/// The epochs of a request that starts a session, and of one without a session.
const INITIAL_EPOCH: i32 = 0;
const SESSIONLESS_EPOCH: i32 = -1;
/// Maximum number of partitions of a connection. A request cannot name more either.
const PARTITIONS_MAX: usize = 100_000;
/// Time after which a cursor that no request uses is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);

/// A partition as a request names it. Up to version 12 the id is nil, and from then on the name is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PartitionKey {
    pub(super) topic: TopicName,
    pub(super) topic_id: Uuid,
    pub(super) index: i32,
}

/// A copy does not keep the whole request in memory. An overlong name is cut, and stays invalid.
fn copy_name(topic: &str) -> TopicName {
    TopicName(topic[..topic.ceil_char_boundary(TOPIC_NAME_BYTES_MAX + 1)].to_owned().into())
}

/// What the client wants from a partition, and what it knows about it.
#[derive(Debug, Default)]
pub(super) struct PartitionState {
    /// The order in which partitions fill a response. `None` if the client does not want the partition at the moment.
    pub(super) rank: Option<u64>,
    pub(super) offset: i64,
    pub(super) bytes_max: usize,
    /// The first and the end offset that the session has last reported.
    pub(super) reported_bounds: Option<(i64, i64)>,
    pub(super) cursor: Option<Box<Cursor>>,
    last_used_at: Option<Instant>,
}

/// The state of a connection between two fetch requests.
#[derive(Debug, Default)]
pub(in crate::kafka) struct FetchSession {
    /// The id of the session, or 0 if the client has none.
    pub(super) id: i32,
    next_epoch: i32,
    next_rank: u64,
    last_used_at: Option<Instant>,
    pub(super) partitions: BTreeMap<PartitionKey, PartitionState>,
    pub(super) last_positions: LastPositions,
}

impl FetchSession {
    /// Updates the wanted partitions. A partition that the request names moves to the end of the order. In a session,
    /// those are the partitions that have just had records, so that each gets its turn.
    pub(super) fn apply_request(
        &mut self,
        request: &FetchRequest,
        random: &mut impl Rng,
    ) -> Result<(), ResponseError> {
        let epoch = request.session_epoch;
        if [INITIAL_EPOCH, SESSIONLESS_EPOCH].contains(&epoch) {
            self.id = if epoch == INITIAL_EPOCH { random.random_range(1..=i32::MAX) } else { 0 };
            self.partitions.values_mut().for_each(|state| state.rank = None);
        } else if self.id == 0 || request.session_id != self.id || self.partitions.len() > PARTITIONS_MAX {
            return Err(ResponseError::FetchSessionIdNotFound);
        } else if epoch != self.next_epoch {
            return Err(ResponseError::InvalidFetchSessionEpoch);
        }
        self.next_epoch = epoch.checked_add(1).unwrap_or(1);

        for forgotten in &request.forgotten_topics_data {
            for &index in &forgotten.partitions {
                let key =
                    PartitionKey { topic: copy_name(&forgotten.topic), topic_id: forgotten.topic_id, index };
                self.partitions.entry(key).and_modify(|state| state.rank = None);
            }
        }
        for wanted in &request.topics {
            let topic = copy_name(&wanted.topic);
            for partition in &wanted.partitions {
                let key = PartitionKey {
                    topic: topic.clone(),
                    topic_id: wanted.topic_id,
                    index: partition.partition,
                };
                let state = self.partitions.entry(key).or_default();
                if state.rank.replace(self.next_rank).is_none() {
                    state.reported_bounds = None;
                }
                state.offset = partition.fetch_offset;
                state.bytes_max = usize::try_from(partition.partition_max_bytes).unwrap_or(0);
                self.next_rank += 1;
            }
        }
        Ok(())
    }

    /// Removes the partitions that the client has not wanted for a while. Clients omit a partition while they process
    /// its records, and then continue at the same cursor.
    pub(super) fn remove_unused_partitions(&mut self) {
        let now = Instant::now();
        self.last_used_at = Some(now);
        self.partitions.retain(|_, state| {
            if state.rank.is_some() {
                state.last_used_at = Some(now);
                return true;
            }
            state.cursor.is_some() && state.last_used_at.is_some_and(|at| now < at + UNUSED_TIMEOUT)
        });
    }

    /// Closes all cursors after a timeout. The connection cancels this when a request arrives.
    pub(in crate::kafka) async fn close_cursors_when_idle(session: &Mutex<Self>) -> Infallible {
        let last_used_at = session.lock().await.last_used_at;
        if let Some(at) = last_used_at {
            sleep_until(at + UNUSED_TIMEOUT).await;
            let mut session = session.lock().await;
            session.last_used_at = None;
            session.partitions.values_mut().for_each(|state| state.cursor = None);
        }
        pending().await
    }
}
