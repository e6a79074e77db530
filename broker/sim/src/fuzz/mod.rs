//! Fuzzes a broker with valid requests at the documented limits, with checkpoints, trims, backups and restarts in
//! between.
//!
//! The input is a sequence of choices for the generator in `boundary_values`. These invariants must hold:
//!
//! 1. Nothing panics, and the broker does not halt.
//! 2. Each request gets exactly one response, and each response fits its frame.
//! 3. The broker stores the writes that it has acknowledged, and no others. It accepts the pagination cursors that it
//!    returns.
//! 4. A retried transaction is not written again.
//! 5. A follower, a checkpoint and a backup have the leader's state.
//! 6. The CPU cost of each event-loop iteration is bounded.
//! 7. A staged batch can be committed and read after any trims and restarts.

mod in_memory_broker;
mod kv_model;

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_protocol::{
    AppendRequest, IdempotencyKey, KeyRange, Op, OpResult, ProducerId, ProducerInfo, RangeQuery,
    RangeRequest, RecordFilter, RemovalId, Request, Response, RetainRequest, Sequence, StageRequest,
    StageTarget, StagedAction, SubscribeRequest, TransactionOwner, TrimRequest, WatchQuery,
    batch::{BatchBuilder, Record},
    limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, LIST_MAX, TOKENS_MAX, TRANSACTION_TIMEOUT_MS_MAX},
};

use self::{in_memory_broker::SingleNodeBroker, kv_model::KeyLeaseModel};
use crate::boundary_values::{RandomChoices, RequestGenerator};

/// Maximum number of actions for one input.
const ACTIONS_MAX: usize = 48;
/// How long the broker remembers an idempotency key, in milliseconds.
const IDEMPOTENCY_MS: u64 = 60_000;

/// Runs the input as a sequence of valid requests at the limits, mixed with checkpoints, trims, backups and restarts.
/// Panics if the broker's state diverges from a model, or an iteration exceeds its CPU budget.
pub fn limits(data: &[u8]) {
    let broker = SingleNodeBroker::new();
    let generator = RequestGenerator::new(LIST_MAX + 88);
    let mut harness = LimitsHarness {
        broker,
        generator,
        model: KeyLeaseModel::default(),
        producers: Vec::new(),
        staged: Vec::new(),
        transaction_count: 0,
    };

    let mut source = RandomChoices::new(data);
    for _ in 0..ACTIONS_MAX {
        if source.is_exhausted() {
            break;
        }
        harness.run_random_action(&mut source);
    }

    harness.broker.write_checkpoint();
    harness.broker.restart();
    harness.commit_staged_batches();
    harness.check_keys_match_model(data.len().is_multiple_of(2));
}

#[derive(Debug)]
struct LimitsHarness {
    broker: SingleNodeBroker,
    generator: RequestGenerator,
    model: KeyLeaseModel,
    /// The named producers, each with its next sequence number.
    producers: Vec<ProducerInfo>,
    /// The producers that have an open transaction, each with its number of records.
    staged: Vec<(ProducerId, u64)>,
    /// Number of idempotency keys that were used.
    transaction_count: u128,
}

impl LimitsHarness {
    fn run_random_action(&mut self, source: &mut RandomChoices<'_>) {
        match source.number_below(32) {
            0..=20 => self.send_random_requests(source),
            21 => self.append_random_batches(source),
            22 => self.read_stream(source),
            23 | 24 => self.broker.advance_ticks(source.random_size(256)),
            25 | 26 => self.broker.write_checkpoint(),
            27 | 28 => self.trim_and_compact_all(source),
            29 => self.broker.restart(),
            30 => self.broker.check_backup_restores(),
            _ => self.check_keys_match_model(source.one_in(2)),
        }

        let sessions = self.broker.core.state().sessions();
        self.model.delete_expired_lease_keys(|lease| sessions.is_alive(lease));
    }

    fn send_random_requests(&mut self, source: &mut RandomChoices<'_>) {
        let until_ms = self.broker.log_time_ms() + IDEMPOTENCY_MS;
        let requests = self.generator.generate_burst(source).into_iter().map(|input| {
            self.transaction_count += 1;
            input.into_request(IdempotencyKey { id: self.transaction_count.to_be_bytes(), until_ms })
        });
        let requests: Vec<_> = requests.collect();
        let responses = self.broker.call_concurrently(&requests);
        for (request, response) in requests.iter().zip(&responses) {
            self.generator.record_response(response);
            self.model.apply(request, response);
            self.record_response(response);
        }

        if let ([request], [Response::Txn(first)]) = (&requests[..], &responses[..])
            && source.one_in(4)
        {
            let Response::Txn(retried) = self.broker.call_with_retries(request.clone()) else {
                panic!("the retry of a committed transaction is rejected");
            };
            assert!(retried.duplicate && retried.revision == first.revision, "a retry is written again");
        }
    }

    fn record_response(&mut self, response: &Response) {
        match response {
            Response::OpenProducer(producer) => self.producers.push(producer.clone()),
            Response::Txn(done) => {
                if let Some(OpResult::Fenced { token }) = done.results.first() {
                    self.broker.fencing_tokens.insert(0, *token);
                    self.broker.fencing_tokens.truncate(TOKENS_MAX);
                }
            }
            _ => {}
        }
    }

    /// Appends one large batch, or a small one for each producer. Stages them instead if their size is odd.
    fn append_random_batches(&mut self, source: &mut RandomChoices<'_>) {
        self.commit_staged_batches();
        let producers = if source.one_in(2) { self.producers.len() } else { 1 };
        let mut record = Record::new(vec![b'v'; source.random_size(BATCH_BYTES_MAX / producers.max(1))]);
        if producers == 1 {
            record.key = source.one_in(2).then(|| vec![b'n'; source.random_size(64 << 10)].into());
            let name = Bytes::from(vec![b'h'; source.random_size(300)]);
            let headers = if source.one_in(3) { source.random_size(300) } else { 0 };
            record = (0..headers).fold(record, |record, _| record.with_header(name.clone(), ""));
        }

        let mut batch = BatchBuilder::new();
        let records = if producers == 1 { source.random_size(BATCH_RECORDS_MAX) } else { 1 };
        while batch.record_count() < records && batch.push(&record).is_ok() {}
        if batch.is_empty() {
            return;
        }

        let append = |producer: &mut ProducerInfo| {
            let sealed = batch.clone().seal(producer.id, producer.epoch, producer.next);
            producer.next = producer.next.plus(batch.record_count() as u64);
            let append = AppendRequest::new(sealed, Sequence(0));
            if batch.uncompressed_bytes().is_multiple_of(2) {
                return Request::from(append);
            }
            self.staged.push((producer.id, batch.record_count() as u64));
            StageRequest { target: StageTarget::Begin { timeout_ms: TRANSACTION_TIMEOUT_MS_MAX }, append }
                .into()
        };
        let requests: Vec<_> = self.producers.iter_mut().take(producers).map(append).collect();
        for response in self.broker.call_concurrently(&requests) {
            assert!(
                matches!(response, Response::Append(_) | Response::Stage(_)),
                "a valid batch is rejected: {response:?}"
            );
        }
    }

    fn commit_staged_batches(&mut self) {
        for (producer, record_count) in std::mem::take(&mut self.staged) {
            self.transaction_count += 1;
            let until_ms = self.broker.log_time_ms() + IDEMPOTENCY_MS;
            let key = IdempotencyKey { id: self.transaction_count.to_be_bytes(), until_ms };
            let commit = Transaction::new()
                .then(Op::Staged(TransactionOwner::Producer(producer), StagedAction::Commit));
            let first = self.broker.core.end_offset();
            let response = self.broker.call_with_retries(commit.into_idempotent_request(key));

            let deliveries = self.broker.read_stream(SubscribeRequest::all(first));
            assert!(
                matches!(deliveries.last(), Some(Response::Delivery(last)) if last.next == first.plus(record_count)),
                "the staged records are not readable after {response:?}"
            );
        }
    }

    fn read_stream(&mut self, source: &mut RandomChoices<'_>) {
        if source.one_in(3) {
            let filter = RecordFilter::default().skipping_removals_up_to(RemovalId::ALL);
            self.broker.read_stream(SubscribeRequest::filtered(self.broker.core.first_offset(), filter));
            return;
        }

        let keys = self.generator.pick_key_range(source);
        let from = Some(self.generator.revision(source));
        let snapshot = source.one_in(3);
        let previous = source.one_in(2);
        let replays = source.one_in(3);
        self.broker.read_stream(WatchQuery { keys, from, snapshot, previous, replay_from_log: replays });
    }

    /// Trims the records without a topic, compacts all old revisions, and lets the broker delete the segments.
    fn trim_and_compact_all(&mut self, source: &mut RandomChoices<'_>) {
        let state = self.broker.core.state();
        let before = state.end_offset();
        let oldest = Some(state.kv().revision());
        self.broker.call_with_retries(RetainRequest { oldest, history_ms: None, history_bytes: None });
        for _ in 0..source.random_size(4) {
            self.broker.call_with_retries(TrimRequest { before, reclaim_now: true });
            self.broker.write_checkpoint();
            self.broker.advance_ticks(12);
        }
    }

    /// Lists all keys page by page, and compares them with the model.
    fn check_keys_match_model(&mut self, descending: bool) {
        let sessions = self.broker.core.state().sessions();
        self.model.delete_expired_lease_keys(|lease| sessions.is_alive(lease));
        let mut listed = Vec::new();
        let mut next = Some(RangeQuery { descending, ..RangeQuery::new(KeyRange::all()) });
        while let Some(query) = next {
            let page =
                match self.broker.call_with_retries(RangeRequest { query: query.clone(), history: false }) {
                    Response::Range(page) => page,
                    other => panic!("a page of the keys is rejected: {other:?}"),
                };
            next = query.next_page(&page);
            assert!(next.is_none() || !page.page.items.is_empty(), "a list makes no progress");
            listed.extend(page.page.items.into_iter().map(|item| (item.key, item.lease.map(Into::into))));
        }

        if descending {
            listed.reverse();
        }
        let expected = self.model.0.iter().map(|(key, lease)| (key.clone(), *lease));
        assert!(expected.eq(listed), "the broker does not hold exactly the acknowledged writes");
    }
}
