//! Generates random requests at the documented limits. IDs from earlier responses are reused in later requests.

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_protocol::{
    AnnotateRequest, Epoch, GetStatusRequest, IdempotencyKey, Instance, KeepAliveRequest, KeyRange,
    ListFencesRequest, ListGroupsRequest, ListLeasesRequest, ListProducersRequest, NOTE_BYTES_MAX, Op,
    OpenProducerRequest, OpenSessionRequest, ProducerId, RangeRequest, Request, Response, Revision,
    RevokeRequest, SessionPurpose,
    limits::{KV_BYTES_MAX, LIST_MAX, NAME_BYTES_MAX, RENEWALS_MAX, SESSION_TTL_MS_MIN},
    stored::kinds,
};

use super::{
    key_set_generator::KeySet,
    random_source::RandomChoices,
    transactions::{TransactionGenerator, padded_name, random_query},
};

/// Number of key sets that the generator reuses.
const KEY_SETS_MAX: usize = 6;

/// A randomly generated client request.
#[derive(Clone, Debug)]
pub(crate) enum GeneratedRequest {
    /// A transaction without records. The caller gives it an idempotency key.
    Transaction(Transaction),
    Request(Request),
}

impl GeneratedRequest {
    /// Converts this value to a protocol request. A transaction gets the idempotency key `key`.
    pub(crate) fn into_request(self, key: IdempotencyKey) -> Request {
        match self {
            Self::Transaction(transaction) => transaction.into_idempotent_request(key).into(),
            Self::Request(request) => request,
        }
    }
}

/// Generates random requests at the documented limits. It generates no appends, because the simulator's checker needs
/// to know the content of each record.
#[derive(Debug)]
pub(crate) struct RequestGenerator {
    key_sets: Vec<KeySet>,
    leases: Vec<ProducerId>,
    producers: Vec<ProducerId>,
    revision: Revision,
    /// A counter that makes names and instance IDs unique.
    name_counter: usize,
    burst_requests_max: usize,
}

impl RequestGenerator {
    /// Creates a generator whose bursts have at most `burst_requests_max` requests.
    pub(crate) fn new(burst_requests_max: usize) -> Self {
        Self {
            key_sets: Vec::new(),
            leases: Vec::new(),
            producers: Vec::new(),
            revision: Revision(1),
            name_counter: 0,
            burst_requests_max,
        }
    }

    /// Records the IDs and the revision in a response, for use in later requests.
    pub(crate) fn record_response(&mut self, response: &Response) {
        match response {
            Response::OpenSession(session) => self.leases.push(session.id),
            Response::OpenProducer(producer) => self.producers.push(producer.id),
            Response::Txn(done) => self.revision = self.revision.max(done.revision),
            _ => {}
        }
    }

    /// Generates one request, or a burst of similar requests that the client sends concurrently.
    pub(crate) fn generate_burst(&mut self, source: &mut RandomChoices<'_>) -> Vec<GeneratedRequest> {
        let requests = match source.number_below(24) {
            _ if self.leases.is_empty() => self.generate_session_opens(source, 2),
            0..=12 => return vec![GeneratedRequest::Transaction(self.generate_transaction(source))],
            13 => return self.generate_puts_and_deletes(source),
            14..=17 => vec![self.generate_range_request(source)],
            18 | 19 => vec![self.generate_list_request(source)],
            20 => self.generate_session_opens(source, self.burst_requests_max),
            21 => self.generate_producer_opens(source),
            _ => self.generate_renewals_or_revokes(source),
        };
        requests.into_iter().map(GeneratedRequest::Request).collect()
    }

    /// Picks a random selection of keys that earlier transactions have probably written.
    pub(crate) fn pick_key_range(&mut self, source: &mut RandomChoices<'_>) -> KeyRange {
        self.pick_key_set(source, 8).random_range_selector(source)(0)
    }

    /// Picks a random recent revision, or the one after the newest.
    pub(crate) fn revision(&self, source: &mut RandomChoices<'_>) -> Revision {
        Revision((self.revision.0 + 1).saturating_sub(source.random_size(64) as u64 - 1))
    }

    /// Returns a key set of earlier requests, or a new one with a probability of 1 in `draws`.
    fn pick_key_set(&mut self, source: &mut RandomChoices<'_>, draws: usize) -> KeySet {
        if let Some(known) = source.pick(&self.key_sets).filter(|_| !source.one_in(draws)) {
            return *known;
        }
        if self.key_sets.len() == KEY_SETS_MAX {
            self.key_sets.remove(0);
        }
        let new = KeySet::random(source);
        self.key_sets.push(new);
        new
    }

    /// Picks one of the newest leases, so that several transactions fill the same lease.
    fn pick_lease(&self, source: &mut RandomChoices<'_>) -> Option<ProducerId> {
        source.pick(&self.leases[self.leases.len().saturating_sub(3)..]).copied()
    }

    fn next_instance(&mut self) -> Instance {
        self.name_counter += 1;
        Instance((self.name_counter as u128).to_be_bytes())
    }

    fn generate_transaction(&mut self, random_source: &mut RandomChoices<'_>) -> Transaction {
        let read = self.pick_key_set(random_source, 16);
        let written = self.pick_key_set(random_source, 2);
        let lease = self.pick_lease(random_source);
        TransactionGenerator {
            random_source,
            write_keys: written,
            read_keys: read,
            lease,
            remaining_bytes: KV_BYTES_MAX,
        }
        .generate()
    }

    /// Generates alternating puts and deletes, which give one key a long history.
    fn generate_puts_and_deletes(&mut self, source: &mut RandomChoices<'_>) -> Vec<GeneratedRequest> {
        let key = self.pick_key_set(source, 2).nth_key(0);
        let ops = [Op::put(key.clone(), "v"), Op::delete(KeyRange::One(key))];
        let ops = ops.into_iter().cycle().take(source.random_size(self.burst_requests_max));
        ops.map(|op| GeneratedRequest::Transaction(Transaction::new().then(op))).collect()
    }

    fn generate_range_request(&mut self, source: &mut RandomChoices<'_>) -> Request {
        let keys = self.pick_key_range(source);
        let history = matches!(keys, KeyRange::One(_)) && source.one_in(2);
        let mut query = random_query(source, keys);
        query.at = source.one_in(3).then(|| self.revision(source));
        RangeRequest { query, history }.into()
    }

    fn generate_list_request(&mut self, source: &mut RandomChoices<'_>) -> Request {
        let limit = source.random_size(LIST_MAX) as u32;
        match source.number_below(5) {
            0 => GetStatusRequest.into(),
            1 => ListFencesRequest { from: None, limit }.into(),
            2 => ListGroupsRequest { keys: kinds::GROUP_OFFSET.all_keys() }.into(),
            3 => ListProducersRequest { from: String::new(), limit }.into(),
            _ => {
                let keys_from = source
                    .one_in(2)
                    .then(|| self.pick_key_set(source, 8).nth_key(source.random_size(30_000)));
                let keys_from = keys_from.unwrap_or_else(Bytes::new);
                let keys = source.random_size(LIST_MAX) as u32;
                ListLeasesRequest { from: ProducerId(0), limit, keys_from, keys }.into()
            }
        }
    }

    fn generate_session_opens(&mut self, source: &mut RandomChoices<'_>, count_max: usize) -> Vec<Request> {
        let purpose = SessionPurpose::ALL[source.number_below(SessionPurpose::ALL.len())];
        let ttl_ms = match source.number_below(4) {
            0 | 1 => 5_000 + source.random_size(20_000),
            2 => source.number_within_one_of(SESSION_TTL_MS_MIN as usize),
            _ => source.number_within_one_of(purpose.ttl_ms_max() as usize),
        } as u64;
        let open = |_| {
            OpenSessionRequest { instance: self.next_instance(), ttl_ms, purpose, requested_id: None }.into()
        };
        (0..source.random_size(count_max)).map(open).collect()
    }

    fn generate_producer_opens(&mut self, source: &mut RandomChoices<'_>) -> Vec<Request> {
        if !self.producers.is_empty() && source.one_in(2) {
            let note = padded_name(0, source.random_size(NOTE_BYTES_MAX));
            let annotate = |&producer| AnnotateRequest { producer, note: note.clone() }.into();
            return self.producers.iter().take(self.burst_requests_max).map(annotate).collect();
        }

        let name_bytes = source.random_size(NAME_BYTES_MAX);
        let count = source.random_size(self.burst_requests_max);
        let open = |_| {
            let instance = self.next_instance();
            OpenProducerRequest {
                name: padded_name(self.name_counter, name_bytes),
                instance,
                expected_epoch: Epoch(0),
            }
            .into()
        };
        (0..count).map(open).collect()
    }

    fn generate_renewals_or_revokes(&mut self, source: &mut RandomChoices<'_>) -> Vec<Request> {
        let newest = self.leases.iter().rev().copied();
        if source.one_in(2) {
            return vec![
                KeepAliveRequest {
                    sessions: newest.cycle().take(source.random_size(RENEWALS_MAX)).collect(),
                }
                .into(),
            ];
        }

        let revoked: Vec<_> = newest.take(source.random_size(self.burst_requests_max)).collect();
        self.leases.truncate(self.leases.len() - revoked.len());
        revoked.into_iter().map(|session| RevokeRequest { session }.into()).collect()
    }
}
