//! Generates random operations. They use few keys, so that most operations match an existing key.

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::{
    Compare, CompareOp, KeyRange, Op, RangeQuery,
    protocol::{KeyValue, OpResult, Revision},
};

/// The keys that the generated operations use. Some are prefixes of others.
const KEYS: [&str; 9] = ["a", "a/", "a/1", "a/2", "b", "b\u{0}", "b/1", "c/1/2", "d"];
/// The maximum number of revisions that a read or a compaction goes back.
const REVISIONS_BACK_MAX: u64 = 30;

/// A request that is sent to both systems.
#[derive(Clone, Debug)]
pub(crate) enum KvRequest {
    Read(RangeQuery),
    Txn { when: Vec<Compare>, then: Vec<Op>, otherwise: Vec<Op> },
    Compact(Revision),
}

/// A response, reduced to the fields that both systems have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NormalizedResponse {
    /// The result of a range read.
    Read { items: Vec<KeyValue>, has_more: bool, revision: Revision },
    /// The result of a transaction.
    Txn { succeeded: bool, results: Vec<OpResult>, revision: Revision },
    /// The revision is compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The transaction would write a key twice.
    DuplicateKey,
    /// The compaction succeeded.
    CompactionDone,
}

/// A seeded generator of random operations.
pub(crate) struct KvRequestGenerator {
    random: ChaCha8Rng,
    revision: u64,
    /// Values from earlier responses, so that compares on values can succeed.
    values: Vec<String>,
    put_count: u64,
}

impl KvRequestGenerator {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            revision: 1,
            values: vec!["none".to_owned()],
            put_count: 0,
        }
    }

    /// Records the revision and the values of a response, for use in later operations.
    pub(crate) fn observe(&mut self, response: &NormalizedResponse) {
        let (NormalizedResponse::Read { revision, .. } | NormalizedResponse::Txn { revision, .. }) = response
        else {
            return;
        };
        self.revision = self.revision.max(revision.0);
        let mut seen = Vec::new();
        if let NormalizedResponse::Read { items, .. } = response {
            seen.extend(items.iter().filter_map(|item| item.value.clone()));
        }
        if let NormalizedResponse::Txn { results, .. } = response {
            for result in results {
                if let OpResult::Put { previous: Some(item) } = result {
                    seen.extend(item.value.clone());
                }
            }
        }
        self.values.extend(seen.iter().map(|value| String::from_utf8_lossy(value).into_owned()));
        let extra = self.values.len().saturating_sub(20);
        self.values.drain(..extra);
    }

    pub(crate) fn next(&mut self) -> KvRequest {
        match self.random.random_range(0..100) {
            0..30 => KvRequest::Read(self.query(true)),
            30..32 => {
                let back = self.random.random_range(0..REVISIONS_BACK_MAX);
                KvRequest::Compact(Revision(self.revision.saturating_sub(back).max(1)))
            }
            _ => KvRequest::Txn {
                when: self.random_repeats(3).map(|()| self.compare()).collect(),
                then: self.random_repeats(4).map(|()| self.op()).collect(),
                otherwise: self.random_repeats(3).map(|()| self.op()).collect(),
            },
        }
    }

    fn random_repeats(&mut self, bound: usize) -> std::vec::IntoIter<()> {
        vec![(); self.random.random_range(0..bound)].into_iter()
    }

    fn key(&mut self) -> String {
        (*KEYS.choose(&mut self.random).expect("KEYS is not empty")).to_owned()
    }

    fn keys(&mut self) -> KeyRange {
        match self.random.random_range(0..10) {
            0..6 => KeyRange::one(self.key()),
            6 => KeyRange::all(),
            7 => KeyRange::prefix(self.key()),
            8 => KeyRange::Between { from: self.key().into(), until: None },
            _ => {
                let (one, other) = (self.key(), self.key());
                KeyRange::between(one.clone().min(other.clone()), one.max(other))
            }
        }
    }

    /// Returns a key range with an upper bound. etcd does not reject a transaction that deletes an unbounded range and
    /// also puts a key in it: see `mod.rs`.
    fn bounded_keys(&mut self) -> KeyRange {
        loop {
            let keys = self.keys();
            if !matches!(keys, KeyRange::Between { until: None, .. }) {
                return keys;
            }
        }
    }

    fn query(&mut self, may_be_historical: bool) -> RangeQuery {
        let mut query = RangeQuery::new(self.keys());
        query.limit = [0, 0, 1, 2, 5][self.random.random_range(0..5)];
        query.descending = self.random.random_bool(0.3);
        query.values = self.random.random_bool(0.8);
        if may_be_historical && self.random.random_bool(0.4) {
            // The revision may be in the future, or compacted.
            let back = self.random.random_range(0..REVISIONS_BACK_MAX);
            query.at = Some(Revision((self.revision + 2).saturating_sub(back).max(1)));
        }
        query
    }

    fn compare(&mut self) -> Compare {
        let compare_ops = [CompareOp::Equal, CompareOp::NotEqual, CompareOp::Less, CompareOp::Greater];
        let (keys, compare_op) = (self.keys(), compare_ops[self.random.random_range(0..4)]);
        let revision = Revision(self.revision.saturating_sub(self.random.random_range(0..10)));
        match self.random.random_range(0..4) {
            0 => {
                let value = self.values.choose(&mut self.random).expect("values is never empty").clone();
                Compare::Value(keys, compare_op, value.into())
            }
            1 => Compare::Version(keys, compare_op, self.random.random_range(0..4)),
            2 => Compare::Created(keys, compare_op, revision),
            _ => Compare::Modified(keys, compare_op, revision),
        }
    }

    fn op(&mut self) -> Op {
        let with_previous = self.random.random_bool(0.5);
        let op = match self.random.random_range(0..10) {
            0..6 => {
                self.put_count += 1;
                let padding = if self.random.random_bool(0.5) { 40 } else { 0 };
                Op::put(self.key(), format!("{}{:.<padding$}", self.put_count, ""))
            }
            6..8 => Op::delete(self.bounded_keys()),
            _ => Op::get(self.query(false)),
        };
        if with_previous { op.with_previous() } else { op }
    }
}
