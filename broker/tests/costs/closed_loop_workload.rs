//! Runs a closed-loop workload deterministically, and counts its entries, syncs, messages, bytes and allocations.

use std::collections::VecDeque;

use allocation_counter::measure as count_allocations;
use bytes::Bytes;
use sequor_broker::core::{BrokerCore, PeerMessage, RequestOrigin, StreamId, time::MonotonicTime};
use sequor_client::protocol::{
    AppendRequest, BrokerCounters, BrokerId, Epoch, IdempotencyKey, Op, ProducerId, Request, RequestId,
    RequestMetadata, Response, Sequence, TxnBranch, TxnRequest, batch::BatchBuilder, frame,
};
use sequor_wal::WriteTask;

use crate::manual_cluster::{ManualCluster, TICK_US};

/// Minimum and maximum number of measured cycles.
const CYCLES: (usize, usize) = (40, 400);
/// Target payload of the measured cycles, in bytes. It is small, because the disks are in memory.
const PAYLOAD_BYTES: usize = 16 << 20;
/// Virtual time per cycle, in microseconds.
const CYCLE_US: u64 = 500;
const BROKERS: usize = 3;

const _: () = assert!(CYCLE_US < TICK_US, "no cycle skips a tick");

/// Number of keys that are written round-robin.
const KEYS: u64 = 10_000;

/// The parameters of a closed-loop workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// Number of records per append, or `None` for a workload of puts.
    pub(crate) records_per_append: Option<usize>,
    /// Number of requests in flight.
    pub(crate) requests_in_flight: usize,
    /// Size of a value in bytes.
    pub(crate) value_bytes: usize,
}

/// The costs per cycle, per payload byte and per request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Costs {
    /// Raft entries per workload cycle.
    pub(crate) entries_per_cycle: f64,
    /// The leader's disk syncs per workload cycle.
    pub(crate) leader_syncs_per_cycle: f64,
    pub(crate) follower_syncs_per_cycle: f64,
    /// Blocks per cycle on the leader.
    pub(crate) blocks_per_cycle: f64,
    /// Messages per cycle to both followers together, including heartbeats.
    pub(crate) messages_from_leader: f64,
    /// Messages per cycle from both followers together.
    pub(crate) messages_from_followers: f64,
    /// Bytes that the leader writes to its log, per payload byte.
    pub(crate) log_bytes_per_byte: f64,
    /// Bytes that the brokers send each other, per payload byte.
    pub(crate) peer_bytes_per_byte: f64,
    /// Allocations of the core per request.
    pub(crate) leader_allocations: f64,
    pub(crate) follower_allocations: f64,
}

impl Costs {
    pub(crate) fn named_values(&self) -> [(&'static str, f64); 10] {
        [
            ("entries per cycle", self.entries_per_cycle),
            ("syncs of the leader per cycle", self.leader_syncs_per_cycle),
            ("syncs of a follower per cycle", self.follower_syncs_per_cycle),
            ("blocks per cycle", self.blocks_per_cycle),
            ("messages of the leader per cycle", self.messages_from_leader),
            ("messages of the followers per cycle", self.messages_from_followers),
            ("log bytes per payload byte", self.log_bytes_per_byte),
            ("peer bytes per payload byte", self.peer_bytes_per_byte),
            ("allocations of the leader per request", self.leader_allocations),
            ("allocations of a follower per request", self.follower_allocations),
        ]
    }
}

impl Load {
    /// Returns the payload of one request, in bytes.
    fn request_payload_bytes(&self) -> usize {
        self.records_per_append.unwrap_or(1) * self.value_bytes
    }

    /// Returns the number of cycles to measure.
    fn measured_cycles(&self) -> usize {
        (PAYLOAD_BYTES / (self.requests_in_flight * self.request_payload_bytes())).clamp(CYCLES.0, CYCLES.1)
    }
}

/// Runs a workload until it is steady, and then measures it.
pub(crate) fn measure(load: Load) -> Costs {
    measure_after_warm_up(load, load.measured_cycles() / 2)
}

/// Runs `warm_up` cycles of a workload, and then measures it.
pub(crate) fn measure_after_warm_up(load: Load, warm_up: usize) -> Costs {
    let mut closed_loop = ClosedLoop::start(load);
    (0..warm_up).for_each(|_| closed_loop.run_cycle());
    let before = closed_loop.counters();
    closed_loop.totals = Totals::default();
    (0..load.measured_cycles()).for_each(|_| closed_loop.run_cycle());
    closed_loop.costs_since(&before)
}

/// Cost counters, summed over the workload cycles so far.
#[derive(Default)]
struct Totals {
    allocations: [u64; BROKERS],
    messages: [u64; BROKERS],
    peer_bytes: u64,
}

/// Three brokers under load. Broker 1 is the leader. A broker's id is its index plus one.
struct ClosedLoop {
    load: Load,
    now: MonotonicTime,
    cores: Vec<BrokerCore>,
    write_tasks: Vec<Option<WriteTask>>,
    /// The messages in flight: sender, receiver, message.
    messages: VecDeque<(usize, usize, PeerMessage)>,
    producer: ProducerId,
    next_sequence: u64,
    last_request_id: u64,
    response_count: usize,
    /// The encoded responses, as a stream's writer would buffer them.
    encoded_responses: frame::WriteBuffer,
    totals: Totals,
}

impl ClosedLoop {
    fn start(load: Load) -> Self {
        let mut cluster = ManualCluster::with_leader();
        let producer = cluster.open_producer("load");
        let ManualCluster { now, cores, write_tasks, .. } = cluster;
        let totals = Totals::default();
        Self {
            load,
            now,
            cores,
            write_tasks,
            messages: VecDeque::new(),
            producer,
            next_sequence: 0,
            last_request_id: 1000,
            response_count: 0,
            encoded_responses: frame::WriteBuffer::default(),
            totals,
        }
    }

    fn counters(&self) -> Vec<BrokerCounters> {
        self.cores.iter().map(|core| core.status().counters).collect()
    }

    /// Sends one round of requests, and runs the cluster until all responses have arrived.
    fn run_cycle(&mut self) {
        self.now = self.now + CYCLE_US;
        let requests = self.next_requests();
        let now = self.now;
        self.with_core_and_iterate(0, |core| {
            for (id, request) in requests {
                let context = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
                core.handle_request(
                    now,
                    RequestOrigin { stream: StreamId(1), id, ..RequestOrigin::default() },
                    &context,
                    request,
                );
            }
        });

        self.response_count = 0;
        while self.response_count < self.load.requests_in_flight {
            assert!(self.step(), "the loop is stuck after {} responses", self.response_count);
        }
        while self.step() {}

        for broker in 0..BROKERS {
            let due = self.cores[broker].next_timeout() <= now;
            if due {
                self.with_core_and_iterate(broker, |core| core.handle_tick(now));
            }
        }
        while self.step() {}
    }

    /// Delivers the messages in flight and runs the write tasks, once. Returns `false` if there was nothing to do.
    fn step(&mut self) -> bool {
        let in_flight_messages = std::mem::take(&mut self.messages);
        let write_tasks: Vec<_> = self.write_tasks.iter_mut().map(Option::take).collect();
        let is_idle = in_flight_messages.is_empty() && write_tasks.iter().all(Option::is_none);
        let now = self.now;
        for (from, to, message) in in_flight_messages {
            self.with_core(to, |core| core.handle_peer_message(now, BrokerId(from as u64 + 1), message));
        }

        for (broker, write_task) in write_tasks.into_iter().enumerate() {
            if let Some(write_task) = write_task {
                let done = write_task.run().unwrap();
                self.with_core(broker, |core| core.handle_write_completion(now, done));
            }
        }

        (0..BROKERS).for_each(|broker| self.with_core_and_iterate(broker, |_| {}));
        !is_idle
    }

    /// Builds the next requests, outside the allocation count.
    fn next_requests(&mut self) -> Vec<(RequestId, Request)> {
        let Load { records_per_append, requests_in_flight, value_bytes } = self.load;
        let value = vec![0x5a; value_bytes];
        let settled = Sequence(self.next_sequence);
        let make = |_| {
            self.last_request_id += 1;
            let request = match records_per_append {
                Some(records_per_append) => self.append_request(records_per_append, &value, settled),
                None => put_request(self.last_request_id, value.clone().into()),
            };
            (RequestId(self.last_request_id), request)
        };
        (0..requests_in_flight).map(make).collect()
    }

    fn append_request(&mut self, batch: usize, value: &[u8], settled: Sequence) -> Request {
        let mut builder = BatchBuilder::new();
        (0..batch).for_each(|_| builder.push_value(None, value, 1).unwrap());
        let batch_bytes: Bytes = builder.seal(self.producer, Epoch(1), Sequence(self.next_sequence));
        self.next_sequence += batch as u64;
        // The first clone can allocate. A broker gets a part of a buffer that is already shared.
        AppendRequest::new(batch_bytes.slice(..), settled).into()
    }

    /// Calls the closure `work` on a broker's core, and counts its allocations.
    fn with_core(&mut self, broker: usize, work: impl FnOnce(&mut BrokerCore)) {
        let core = &mut self.cores[broker];
        self.totals.allocations[broker] += count_allocations(|| work(core)).count_total;
    }

    /// Like `with_core`, but then runs the event loop and collects its output.
    fn with_core_and_iterate(&mut self, broker: usize, work: impl FnOnce(&mut BrokerCore)) {
        let now = self.now;
        self.with_core(broker, |core| {
            work(core);
            core.run_iteration(now, 0);
            while core.needs_iteration() {
                core.run_iteration(now, 0);
            }
        });
        let core = &mut self.cores[broker];
        assert!(core.halt_reason().is_none(), "{:?}", core.halt_reason());

        let mut output = (Vec::with_capacity(16), Vec::with_capacity(self.load.requests_in_flight));
        let messages = &mut output.0;
        let responses = &mut output.1;
        // Encode the output, as the broker's event loop does.
        let encoding = count_allocations(|| {
            while let Some((to, message)) = core.poll_peer_message() {
                messages.push((to, message.encode(), message));
            }
            while let Some(reply) = core.poll_response() {
                frame::put_response(&mut self.encoded_responses, reply.caller.id, &reply.response).unwrap();
                responses.push(reply.response);
            }
        });
        self.totals.allocations[broker] += encoding.count_total;

        for (to, chunks, message) in output.0 {
            self.totals.messages[broker] += 1;
            self.totals.peer_bytes += chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            self.messages.push_back((broker, usize::try_from(to.0).unwrap() - 1, message));
        }

        for response in output.1 {
            assert!(matches!(response, Response::Append(_) | Response::Txn(_)), "{response:?}");
            self.response_count += 1;
        }

        self.encoded_responses.take_chunks();
        while let Some(task) = core.poll_preallocate_task(now) {
            core.handle_segment_preallocated(now, task.run().unwrap());
        }

        let mut write_task = None;
        self.totals.allocations[broker] +=
            count_allocations(|| write_task = core.poll_write_task(now)).count_total;
        if write_task.is_some() {
            self.write_tasks[broker] = write_task;
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    fn costs_since(&self, before: &[BrokerCounters]) -> Costs {
        let after = self.counters();
        let grown =
            |broker: usize, of: fn(&BrokerCounters) -> u64| (of(&after[broker]) - of(&before[broker])) as f64;
        let cycles = self.load.measured_cycles() as f64;
        let requests = cycles * self.load.requests_in_flight as f64;
        let payload = requests * self.load.request_payload_bytes() as f64;
        let Totals { allocations, messages, peer_bytes } = &self.totals;
        let followers = |of: &[u64; BROKERS]| of[1..].iter().sum::<u64>() as f64;
        let syncs = |broker| grown(broker, |counters| counters.log_syncs + counters.vote_syncs) / cycles;
        Costs {
            entries_per_cycle: grown(0, |counters| counters.proposals) / cycles,
            leader_syncs_per_cycle: syncs(0),
            follower_syncs_per_cycle: f64::midpoint(syncs(1), syncs(2)),
            blocks_per_cycle: grown(0, |counters| counters.blocks) / cycles,
            messages_from_leader: messages[0] as f64 / cycles,
            messages_from_followers: followers(messages) / cycles,
            log_bytes_per_byte: grown(0, |counters| counters.block_bytes) / payload,
            peer_bytes_per_byte: *peer_bytes as f64 / payload,
            leader_allocations: allocations[0] as f64 / requests,
            follower_allocations: followers(allocations) / 2.0 / requests,
        }
    }
}

/// Returns a single put, as `Kv::put` sends it.
fn put_request(number: u64, value: Bytes) -> Request {
    let key = format!("key/{:08}", number % KEYS);
    let mut id = [0; 16];
    id[..8].copy_from_slice(&number.to_le_bytes());

    let write = Op::put(key, value);
    TxnRequest {
        producer: ProducerId(0),
        epoch: Epoch(0),
        first: Sequence(0),
        count: 1,
        first_unacked: Sequence(0),
        idempotency_key: Some(IdempotencyKey { id, until_ms: 60_000 }),
        when: Vec::new(),
        then: TxnBranch { ops: vec![write], batches: Vec::new() },
        otherwise: TxnBranch::default(),
    }
    .into()
}
