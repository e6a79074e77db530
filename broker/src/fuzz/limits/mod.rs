//! Valid requests at the documented limits, with checkpoints, trims, backups and restarts in between.
//!
//! The input is a sequence of decisions for the [generator](crate::boundary). These invariants must hold:
//!
//! 1. Nothing panics, and the broker does not halt.
//! 2. Each request gets exactly one response, and each response fits its frame.
//! 3. The broker holds the writes that it has acknowledged, and no others. It accepts its own cursors.
//! 4. A retried transaction is not written again.
//! 5. A follower, a checkpoint and a backup have the leader's state.
//! 6. No pass of the event loop does more than a bounded amount of work.

mod broker;
mod model;

use bytes::Bytes;
use sequor_protocol::batch::{BatchBuilder, Record};
use sequor_protocol::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, HEADER_NAME_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, LIST_MAX, TOKENS_MAX};
use sequor_protocol::{Acks, Append, IdempotencyKey, Keys, Producer, Query, Range, Request, Response, Retain, Sequence, StepResult, Subscribe, Trim, Watch};

use self::broker::Broker;
use self::model::Model;
use crate::boundary::{Generator, Source};

/// Most actions for one input.
const ACTIONS_MAX: usize = 48;
/// How long the broker remembers an idempotency key, in milliseconds.
const IDEMPOTENCY_MS: u64 = 60_000;

/// Runs one input. See the module's header.
pub fn limits(data: &[u8]) {
    let (broker, generator) = (Broker::new(), Generator::new(LIST_MAX + 88));
    let mut run = Run { broker, generator, model: Model::default(), producers: Vec::new(), transactions: 0 };
    let mut source = Source::new(data);
    for _ in 0..ACTIONS_MAX {
        if source.is_exhausted() {
            break;
        }
        run.act(&mut source);
    }
    run.broker.checkpoint();
    run.broker.restart();
    run.check_keys(data.len().is_multiple_of(2));
}

#[derive(Debug)]
struct Run {
    broker: Broker,
    generator: Generator,
    model: Model,
    /// The named producers, each with its next sequence number.
    producers: Vec<Producer>,
    /// Number of idempotency keys that were used.
    transactions: u128,
}

impl Run {
    fn act(&mut self, source: &mut Source<'_>) {
        match source.below(32) {
            0..=20 => self.send(source),
            21 => self.append(source),
            22 => self.read_stream(source),
            23 | 24 => self.broker.wait(source.size(256)),
            25 | 26 => self.broker.checkpoint(),
            27 | 28 => self.trim(source),
            29 => self.broker.restart(),
            30 => self.broker.restore_backup(),
            _ => self.check_keys(source.one_in(2)),
        }
        let sessions = self.broker.core.state().sessions();
        self.model.expire(|lease| sessions.lives(lease));
    }

    fn send(&mut self, source: &mut Source<'_>) {
        let until_ms = self.broker.log_time_ms() + IDEMPOTENCY_MS;
        let requests = self.generator.draw(source).into_iter().map(|input| {
            self.transactions += 1;
            input.into_request(IdempotencyKey { id: self.transactions.to_be_bytes(), until_ms })
        });
        let requests: Vec<_> = requests.collect();
        let responses = self.broker.call_all(&requests);
        for (request, response) in requests.iter().zip(&responses) {
            self.generator.observe(response);
            self.model.apply(request, response);
            self.observe(response);
        }
        if let ([request], [Response::Transacted(first)]) = (&requests[..], &responses[..])
            && source.one_in(4)
        {
            let Response::Transacted(retried) = self.broker.call(request.clone()) else {
                panic!("the retry of a committed transaction is rejected");
            };
            assert!(retried.duplicate && retried.revision == first.revision, "a retry is written again");
        }
    }

    fn observe(&mut self, response: &Response) {
        match response {
            Response::Opened(producer) => self.producers.push(producer.clone()),
            Response::Transacted(done) => {
                if let Some(StepResult::Guarded { token }) = done.results.first() {
                    self.broker.tokens.insert(0, *token);
                    self.broker.tokens.truncate(TOKENS_MAX);
                }
            }
            _ => {}
        }
    }

    /// Appends one large batch, or a small one for each producer.
    fn append(&mut self, source: &mut Source<'_>) {
        let producers = if source.one_in(2) { self.producers.len() } else { 1 };
        let mut record = Record::new(vec![b'v'; source.size(BATCH_BYTES_MAX / producers.max(1))]);
        if producers == 1 {
            record.key = source.one_in(2).then(|| vec![b'n'; source.size(KEY_BYTES_MAX)].into());
            let name = Bytes::from(vec![b'h'; source.size(HEADER_NAME_BYTES_MAX)]);
            let headers = if source.one_in(3) { source.size(HEADERS_MAX) } else { 0 };
            record = (0..headers).fold(record, |record, _| record.with_header(name.clone(), ""));
        }
        let mut batch = BatchBuilder::new();
        let records = if producers == 1 { source.size(BATCH_RECORDS_MAX) } else { 1 };
        while batch.count() < records && batch.push(&record).is_ok() {}
        if batch.is_empty() {
            return;
        }
        let append = |producer: &mut Producer| {
            let sealed = batch.clone().seal(producer.id, producer.epoch, producer.next);
            producer.next = producer.next.plus(batch.count() as u64);
            Request::from(Append { acks: Acks::Quorum, settled: Sequence(0), batch: sealed })
        };
        let requests: Vec<_> = self.producers.iter_mut().take(producers).map(append).collect();
        for response in self.broker.call_all(&requests) {
            assert!(matches!(response, Response::Appended(_)), "a valid batch is rejected: {response:?}");
        }
    }

    fn read_stream(&mut self, source: &mut Source<'_>) {
        if source.one_in(3) {
            self.broker.read_stream(Subscribe::all(self.broker.core.first_offset()));
            return;
        }
        let (keys, from) = (self.generator.keys(source), Some(self.generator.revision(source)));
        let (snapshot, previous, replays) = (source.one_in(3), source.one_in(2), source.one_in(3));
        self.broker.read_stream(Watch { keys, from, snapshot, previous, replays });
    }

    /// Trims all records and old versions, and lets the broker free the log.
    fn trim(&mut self, source: &mut Source<'_>) {
        let state = self.broker.core.state();
        let (before, oldest) = (state.end(), Some(state.kv().revision()));
        self.broker.call(Retain { oldest, history_ms: None });
        for _ in 0..source.size(4) {
            self.broker.call(Trim { before, at_once: true });
            self.broker.checkpoint();
            self.broker.wait(12);
        }
    }

    /// Lists all keys page by page, and compares them with the model.
    fn check_keys(&mut self, descending: bool) {
        let sessions = self.broker.core.state().sessions();
        self.model.expire(|lease| sessions.lives(lease));
        let mut listed = Vec::new();
        let mut next = Some(Query { descending, ..Query::new(Keys::all()) });
        while let Some(query) = next {
            let page = match self.broker.call(Range { query: query.clone(), history: false }) {
                Response::Ranged(page) => page,
                other => panic!("a page of the keys is rejected: {other:?}"),
            };
            next = query.following(&page);
            assert!(next.is_none() || !page.selection.items.is_empty(), "a list makes no progress");
            listed.extend(page.selection.items.into_iter().map(|item| (item.key, item.lease)));
        }
        if descending {
            listed.reverse();
        }
        let expected = self.model.0.iter().map(|(key, lease)| (key.clone(), *lease));
        assert!(expected.eq(listed), "the broker does not hold exactly the acknowledged writes");
    }
}
