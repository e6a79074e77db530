//! The queue of decoded requests that wait to be evaluated in the next event-loop iteration.

use std::collections::{BTreeMap, VecDeque};

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ProducerId, ReadConsistency, Rejection, Request, Token};
use sequor_state::{
    ops::{Operation, SetPrincipal},
    state_machine::StateMachine,
};

use super::fair_queue::FairQueue;
use crate::core::{
    client_principals::{RequestOrigin, StreamId},
    reads::{DiskReadRetries, ReadRequest},
    time::MonotonicTime,
};

/// Maximum total size of the queued requests in bytes.
pub(in crate::core) const QUEUED_BYTES_MAX: usize = 64 << 20;
/// Bytes that each request counts towards the queue's size in addition to its data.
const REQUEST_OVERHEAD_BYTES: usize = 256;
/// Bytes of small requests that may exceed a full commit window, so that they do not wait for a large entry to commit
/// before they are even proposed.
const OVERDRAFT_BYTES_MAX: usize = 32 << 10;

/// A decoded request that waits to be evaluated.
#[derive(Debug)]
pub(in crate::core) struct QueuedRequest {
    pub(in crate::core) caller: RequestOrigin,
    pub(in crate::core) deadline: MonotonicTime,
    pub(in crate::core) read_consistency: ReadConsistency,
    pub(in crate::core) fencing_tokens: Vec<Token>,
    pub(in crate::core) disk_read_retries: DiskReadRetries,
    /// Whether the client also wants an early acknowledgement, as soon as the write is durable on the leader.
    pub(in crate::core) wants_leader_only_ack: bool,
    /// The name of the request type.
    pub(in crate::core) type_name: &'static str,
    pub(in crate::core) request: DecodedRequest,
}

/// A decoded request, classified as a write or a read.
#[derive(Clone, Debug)]
pub(in crate::core) enum DecodedRequest {
    /// A request that may change the state.
    Write(Operation),
    /// A read-only request.
    Read(ReadRequest),
}

impl DecodedRequest {
    /// Decodes a request.
    ///
    /// # Errors
    ///
    /// Returns a [`Rejection`] if the request is invalid regardless of the state.
    pub(in crate::core) fn decode(request: Request) -> Result<Self, Rejection> {
        Ok(Operation::from_request(request)?.map_or_else(|read| Self::Read(read.into()), Self::Write))
    }

    /// Returns the number of bytes that the request counts towards the queue's size.
    fn queued_bytes(&self) -> usize {
        REQUEST_OVERHEAD_BYTES + self.data_bytes()
    }

    /// Returns the size of the data that the request writes, which counts towards the commit window.
    fn data_bytes(&self) -> usize {
        match self {
            // A lease revocation has no data: its entry lists the lease's keys, but its request does not.
            Self::Write(Operation::Revoke(_)) | Self::Read(_) => 0,
            Self::Write(operation) => operation.encoded_bytes_max(),
        }
    }

    /// Returns the producer whose sequence numbers the request uses. The leader evaluates each producer's requests in
    /// order.
    pub(in crate::core) fn producer(&self) -> Option<ProducerId> {
        match self {
            Self::Write(Operation::Txn(transaction)) => Some(transaction.ordering_id()),
            Self::Write(Operation::Append(write)) => Some(write.batch.producer()),
            Self::Write(Operation::Stage(stage)) => Some(stage.append.batch.producer()),
            _ => None,
        }
    }
}

/// The requests that wait to be evaluated. Their total size is bounded.
///
/// A request is *ready* if the commit window has room for it. Otherwise it is *throttled*, and so are the later
/// requests of its stream. Throttled streams share the window equally. A keep-alive is never throttled or rejected.
///
/// A transaction may need a value that is not in memory, or its stream may have no capacity for a response. The queue
/// then *parks* the transaction and all later writes of the same producer. Other requests proceed.
#[derive(Debug, Default)]
pub(in crate::core) struct RequestQueue {
    ready: VecDeque<QueuedRequest>,
    /// Total size of the data of the ready requests, in bytes.
    ready_bytes: usize,
    throttled: FairQueue<QueuedRequest>,
    /// Bytes that became ready in excess of the commit window since it last had room.
    bytes_over_commit_window: usize,
    parked_by_producer: BTreeMap<ProducerId, VecDeque<QueuedRequest>>,
    /// The producers that are parked until a stream has capacity.
    backpressured_producers: Vec<(StreamId, ProducerId)>,
    /// Total size of all requests in bytes, including throttled and parked ones.
    total_bytes: usize,
}

impl RequestQueue {
    /// Queues a request. `window_bytes` are free in the commit window.
    pub(in crate::core) fn push(
        &mut self,
        mut request: QueuedRequest,
        window_bytes: usize,
    ) -> Result<(), Rejection> {
        let bytes = request.request.queued_bytes();
        let is_keep_alive = matches!(request.request, DecodedRequest::Write(Operation::KeepAlive(_)));
        if self.total_bytes + bytes > QUEUED_BYTES_MAX && !is_keep_alive {
            return Err(Rejection::Busy { limit_bytes: QUEUED_BYTES_MAX as u64 });
        }

        self.total_bytes += bytes;
        let stream = request.caller.stream;
        let data_bytes = request.request.data_bytes();
        let has_room = self.throttled.is_empty() && self.ready_bytes < window_bytes;
        if has_room || is_keep_alive {
            self.push_ready(request);
        } else if !self.throttled.contains_stream(stream)
            && self.bytes_over_commit_window + data_bytes <= OVERDRAFT_BYTES_MAX
        {
            self.bytes_over_commit_window += data_bytes;
            self.push_ready(request);
        } else {
            // A producer restarts the timeout of a batch whenever an earlier one is acknowledged. If the batch expired
            // here, the producer would send its whole window again.
            if matches!(request.request, DecodedRequest::Write(Operation::Append(_) | Operation::Stage(_))) {
                request.deadline = MonotonicTime(u64::MAX);
            }
            self.throttled.push(stream, data_bytes, request);
        }
        Ok(())
    }

    /// Drops the throttled requests of a stream that has closed. Otherwise they could follow the client's retries.
    pub(in crate::core) fn handle_stream_closed(&mut self, stream: StreamId) {
        for dropped in self.throttled.remove_stream(stream) {
            self.total_bytes -= dropped.request.queued_bytes();
        }
    }

    fn push_ready(&mut self, request: QueuedRequest) {
        self.ready_bytes += request.request.data_bytes();
        self.ready.push_back(request);
    }

    /// Makes throttled requests ready until the ready ones fill the `window_bytes` that are free in the commit window.
    pub(in crate::core) fn release_throttled(&mut self, window_bytes: usize) {
        while self.ready_bytes < window_bytes {
            self.bytes_over_commit_window = 0;
            let Some(request) = self.throttled.pop() else { break };
            self.push_ready(request);
        }
    }

    /// Removes the next ready request.
    pub(in crate::core) fn pop(&mut self) -> Option<QueuedRequest> {
        let request = self.ready.pop_front()?;
        self.total_bytes -= request.request.queued_bytes();
        inject_bug!(QueueSizeLeaks, self.total_bytes += 1);
        self.ready_bytes -= request.request.data_bytes();
        Some(request)
    }

    pub(in crate::core) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.throttled.is_empty()
    }

    /// Parks a request until [`RequestQueue::resume_producer`] is called for its producer. The producer's later writes
    /// wait behind it.
    pub(in crate::core) fn park(&mut self, producer: ProducerId, request: QueuedRequest) {
        self.total_bytes += request.request.queued_bytes();
        self.parked_by_producer.entry(producer).or_default().push_back(request);
    }

    /// Parks a request until its stream has capacity for a response.
    pub(in crate::core) fn park_until_capacity(&mut self, producer: ProducerId, request: QueuedRequest) {
        self.backpressured_producers.push((request.caller.stream, producer));
        self.park(producer, request);
    }

    /// Resumes the producers whose streams have capacity again.
    pub(in crate::core) fn resume_unblocked_producers(&mut self, has_capacity: impl Fn(StreamId) -> bool) {
        let waiting = std::mem::take(&mut self.backpressured_producers);
        for (stream, producer) in waiting {
            if has_capacity(stream) {
                self.resume_producer(producer);
            } else {
                self.backpressured_producers.push((stream, producer));
            }
        }
    }

    pub(in crate::core) fn parked_producer(&self, task: &DecodedRequest) -> Option<ProducerId> {
        task.producer().filter(|producer| self.parked_by_producer.contains_key(producer))
    }

    /// Moves a producer's parked requests back to the front of the queue.
    pub(in crate::core) fn resume_producer(&mut self, producer: ProducerId) {
        for request in self.parked_by_producer.remove(&producer).into_iter().flatten().rev() {
            self.ready_bytes += request.request.data_bytes();
            self.ready.push_front(request);
        }
    }

    /// Makes all parked and throttled requests ready, because this broker is no longer the leader.
    pub(in crate::core) fn resume_all(&mut self) {
        while let Some((_, parked)) = self.parked_by_producer.pop_first() {
            parked.into_iter().for_each(|request| self.push_ready(request));
        }
        self.release_throttled(usize::MAX);
    }

    /// Returns whether the next request is a membership change. That needs its own entry, because Raft treats it
    /// specially.
    pub(in crate::core) fn next_is_membership_change(&self) -> bool {
        matches!(
            self.ready.front(),
            Some(QueuedRequest { request: DecodedRequest::Write(Operation::ChangeMember(_)), .. })
        )
    }

    pub(in crate::core) fn has_ready_request(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns how many bytes the next request can add to an entry that follows `state`.
    pub(in crate::core) fn next_request_bytes_max(&self, state: &StateMachine) -> Option<usize> {
        self.ready.front().map(|request| match &request.request {
            DecodedRequest::Write(operation) => {
                operation.encoded_bytes_max()
                    + operation.audit_bytes_max()
                    + SetPrincipal::BYTES_MAX
                    + state.placement_bytes_max(operation)
            }
            DecodedRequest::Read(_) => 0,
        })
    }

    /// Recomputes the sizes of the queue.
    pub(in crate::core) fn check_invariants(&self) {
        self.throttled.check_invariants();
        let ready_bytes: usize = self.ready.iter().map(|it| it.request.data_bytes()).sum();
        assert_eq!(self.ready_bytes, ready_bytes, "the size of the ready requests");
        let all =
            self.ready.iter().chain(self.throttled.iter()).chain(self.parked_by_producer.values().flatten());
        let total_bytes: usize = all.map(|it| it.request.queued_bytes()).sum();
        assert_eq!(self.total_bytes, total_bytes, "the size of the queued requests");
    }
}
