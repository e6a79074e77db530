//! Draws requests at the limits, and learns the ids that later requests need from the responses.

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_protocol::limits::{KV_BYTES_MAX, LIST_MAX, NAME_BYTES_MAX, RENEWALS_MAX, SESSION_TTL_MS_MIN};
use sequor_protocol::{Annotate, Epoch, GetStatus, IdempotencyKey, Instance, KeepAlive, Keys, ListGroups, ListGuards, ListLeases, ListProducers, NOTE_BYTES_MAX, Open, OpenSession, POSITIONS, ProducerId, Purpose, Range, Request, Response, Revision, Revoke, Step};

use super::key_set::KeySet;
use super::source::Source;
use super::transactions::{TransactionDraw, name, query};

/// Number of key sets that the generator reuses.
const KEY_SETS_MAX: usize = 6;

/// What a client sends.
#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// A transaction without records. The caller gives it an idempotency key.
    Transaction(Transaction),
    Request(Request),
}

impl Input {
    /// The request. A transaction gets this idempotency key.
    pub(crate) fn into_request(self, key: IdempotencyKey) -> Request {
        match self {
            Self::Transaction(transaction) => transaction.once(key).into(),
            Self::Request(request) => request,
        }
    }
}

/// Draws requests. It appends no records: the simulator's checker needs to know the content of each record.
#[derive(Debug)]
pub(crate) struct Generator {
    key_sets: Vec<KeySet>,
    leases: Vec<ProducerId>,
    producers: Vec<ProducerId>,
    revision: Revision,
    /// The last number that a name or an instance has used.
    serial: usize,
    burst_max: usize,
}

impl Generator {
    /// A generator whose bursts have at most `burst_max` requests.
    pub(crate) fn new(burst_max: usize) -> Self {
        Self {
            key_sets: Vec::new(),
            leases: Vec::new(),
            producers: Vec::new(),
            revision: Revision(1),
            serial: 0,
            burst_max,
        }
    }

    /// Remembers the ids and the revision in a response.
    pub(crate) fn observe(&mut self, response: &Response) {
        match response {
            Response::SessionOpened(session) => self.leases.push(session.id),
            Response::Opened(producer) => self.producers.push(producer.id),
            Response::Transacted(done) => self.revision = self.revision.max(done.revision),
            _ => {}
        }
    }

    /// Draws one request, or a burst of similar requests that the client sends concurrently.
    pub(crate) fn draw(&mut self, source: &mut Source<'_>) -> Vec<Input> {
        let requests = match source.below(24) {
            _ if self.leases.is_empty() => self.open_sessions(source, 2),
            0..=12 => return vec![Input::Transaction(self.transaction(source))],
            13 => return self.put_and_delete(source),
            14..=17 => vec![self.range(source)],
            18 | 19 => vec![self.list(source)],
            20 => self.open_sessions(source, self.burst_max),
            21 => self.open_producers(source),
            _ => self.renew_or_revoke(source),
        };
        requests.into_iter().map(Input::Request).collect()
    }

    /// Keys that earlier transactions have probably written.
    pub(crate) fn keys(&mut self, source: &mut Source<'_>) -> Keys {
        self.key_set(source, 8).selector(source)(0)
    }

    /// A revision that exists, or the one after the newest.
    pub(crate) fn revision(&self, source: &mut Source<'_>) -> Revision {
        Revision((self.revision.0 + 1).saturating_sub(source.size(64) as u64 - 1))
    }

    /// A key set of earlier requests, or a new one in one of `draws` calls.
    fn key_set(&mut self, source: &mut Source<'_>, draws: usize) -> KeySet {
        if let Some(known) = source.pick(&self.key_sets).filter(|_| !source.one_in(draws)) {
            return *known;
        }
        if self.key_sets.len() == KEY_SETS_MAX {
            self.key_sets.remove(0);
        }
        let new = KeySet::draw(source);
        self.key_sets.push(new);
        new
    }

    /// One of the newest leases, so that several transactions fill the same one.
    fn lease(&self, source: &mut Source<'_>) -> Option<ProducerId> {
        source.pick(&self.leases[self.leases.len().saturating_sub(3)..]).copied()
    }

    fn instance(&mut self) -> Instance {
        self.serial += 1;
        Instance((self.serial as u128).to_be_bytes())
    }

    fn transaction(&mut self, source: &mut Source<'_>) -> Transaction {
        let (read, written) = (self.key_set(source, 16), self.key_set(source, 2));
        let lease = self.lease(source);
        TransactionDraw { source, written, read, lease, bytes_max: KV_BYTES_MAX }.draw()
    }

    /// Gives one key a long history.
    fn put_and_delete(&mut self, source: &mut Source<'_>) -> Vec<Input> {
        let key = self.key_set(source, 2).key(0);
        let steps = [Step::put(key.clone(), "v"), Step::delete(Keys::One(key))];
        let steps = steps.into_iter().cycle().take(source.size(self.burst_max));
        steps.map(|step| Input::Transaction(Transaction::new().then(step))).collect()
    }

    fn range(&mut self, source: &mut Source<'_>) -> Request {
        let keys = self.keys(source);
        let history = matches!(keys, Keys::One(_)) && source.one_in(2);
        let mut query = query(source, keys);
        query.at = source.one_in(3).then(|| self.revision(source));
        Range { query, history }.into()
    }

    fn list(&mut self, source: &mut Source<'_>) -> Request {
        let limit = source.size(LIST_MAX) as u32;
        match source.below(5) {
            0 => GetStatus.into(),
            1 => ListGuards { from: None, limit }.into(),
            2 => ListGroups { keys: Keys::prefix(POSITIONS) }.into(),
            3 => ListProducers { from: String::new(), limit }.into(),
            _ => {
                let keys_from = source.one_in(2).then(|| self.key_set(source, 8).key(source.size(30_000)));
                let (keys_from, keys) = (keys_from.unwrap_or_else(Bytes::new), source.size(LIST_MAX) as u32);
                ListLeases { from: ProducerId(0), limit, keys_from, keys }.into()
            }
        }
    }

    fn open_sessions(&mut self, source: &mut Source<'_>, count_max: usize) -> Vec<Request> {
        let purpose = Purpose::ALL[source.below(Purpose::ALL.len())];
        let ttl_ms = match source.below(4) {
            0 | 1 => 5_000 + source.size(20_000),
            2 => source.near(SESSION_TTL_MS_MIN as usize),
            _ => source.near(purpose.ttl_ms_max() as usize),
        } as u64;
        let open = |_| OpenSession { instance: self.instance(), ttl_ms, purpose, chosen: None }.into();
        (0..source.size(count_max)).map(open).collect()
    }

    fn open_producers(&mut self, source: &mut Source<'_>) -> Vec<Request> {
        if !self.producers.is_empty() && source.one_in(2) {
            let note = name(0, source.size(NOTE_BYTES_MAX));
            let annotate = |&producer| Annotate { producer, note: note.clone() }.into();
            return self.producers.iter().take(self.burst_max).map(annotate).collect();
        }
        let name_bytes = source.size(NAME_BYTES_MAX);
        let count = source.size(self.burst_max);
        let open = |_| {
            let instance = self.instance();
            Open { name: name(self.serial, name_bytes), instance, expected_epoch: Epoch(0) }.into()
        };
        (0..count).map(open).collect()
    }

    fn renew_or_revoke(&mut self, source: &mut Source<'_>) -> Vec<Request> {
        let newest = self.leases.iter().rev().copied();
        if source.one_in(2) {
            return vec![
                KeepAlive { sessions: newest.cycle().take(source.size(RENEWALS_MAX)).collect() }.into(),
            ];
        }
        let revoked: Vec<_> = newest.take(source.size(self.burst_max)).collect();
        self.leases.truncate(self.leases.len() - revoked.len());
        revoked.into_iter().map(|session| Revoke { session }.into()).collect()
    }
}
