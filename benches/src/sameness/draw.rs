//! The operations: drawn at random, on few keys, so that most of them find something.

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::{
    Compare, Keys, Query, Relation, Step,
    protocol::{KeyValue, Revision, StepResult},
};

/// The keys. Some are prefixes of others.
const KEYS: [&str; 9] = ["a", "a/", "a/1", "a/2", "b", "b\u{0}", "b/1", "c/1/2", "d"];
/// How far back reads and compactions go. Revisions.
const BACK_MAX: u64 = 30;

/// Something to ask.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    Read(Query),
    Transact { when: Vec<Compare>, then: Vec<Step>, otherwise: Vec<Step> },
    Compact(Revision),
}

/// An answer in a form that both have. Fields that only one of them knows are left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Keys that were read.
    Read { items: Vec<KeyValue>, more: bool, revision: Revision },
    /// The result of a transaction.
    Done { conditions_held: bool, results: Vec<StepResult>, revision: Revision },
    /// The revision is compacted.
    Compacted,
    /// The revision does not exist yet.
    Future,
    /// The transaction would write a key twice.
    KeyTwice,
    /// The compaction is done.
    Forgotten,
}

/// See the file's header.
pub(crate) struct Draw {
    random: ChaCha8Rng,
    newest: u64,
    /// Values of earlier answers, so that conditions on values can hold.
    values: Vec<String>,
    written: u64,
}

impl Draw {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            newest: 1,
            values: vec!["none".to_owned()],
            written: 0,
        }
    }

    /// Learns from an answer.
    pub(crate) fn hear(&mut self, answer: &Answer) {
        let (Answer::Read { revision, .. } | Answer::Done { revision, .. }) = answer else { return };
        self.newest = self.newest.max(revision.0);
        let mut seen = Vec::new();
        if let Answer::Read { items, .. } = answer {
            seen.extend(items.iter().filter_map(|item| item.value.clone()));
        }
        if let Answer::Done { results, .. } = answer {
            for result in results {
                if let StepResult::Put { previous: Some(item) } = result {
                    seen.extend(item.value.clone());
                }
            }
        }
        self.values.extend(seen.iter().map(|value| String::from_utf8_lossy(value).into_owned()));
        let extra = self.values.len().saturating_sub(20);
        self.values.drain(..extra);
    }

    pub(crate) fn next(&mut self) -> Operation {
        match self.random.random_range(0..100) {
            0..30 => Operation::Read(self.query(true)),
            30..32 => {
                let back = self.random.random_range(0..BACK_MAX);
                Operation::Compact(Revision(self.newest.saturating_sub(back).max(1)))
            }
            _ => Operation::Transact {
                when: self.some(3).map(|()| self.compare()).collect(),
                then: self.some(4).map(|()| self.step()).collect(),
                otherwise: self.some(3).map(|()| self.step()).collect(),
            },
        }
    }

    fn some(&mut self, most: usize) -> std::vec::IntoIter<()> {
        vec![(); self.random.random_range(0..most)].into_iter()
    }

    fn key(&mut self) -> String {
        (*KEYS.choose(&mut self.random).expect("there are keys")).to_owned()
    }

    fn keys(&mut self) -> Keys {
        match self.random.random_range(0..10) {
            0..6 => Keys::one(self.key()),
            6 => Keys::all(),
            7 => Keys::prefix(self.key()),
            8 => Keys::Between { from: self.key().into(), until: None },
            _ => {
                let (one, other) = (self.key(), self.key());
                Keys::between(one.clone().min(other.clone()), one.max(other))
            }
        }
    }

    /// Keys with an end. If a deleted interval has no end, etcd does not notice a put into it: see `mod.rs`.
    fn bounded_keys(&mut self) -> Keys {
        loop {
            let keys = self.keys();
            if !matches!(keys, Keys::Between { until: None, .. }) {
                return keys;
            }
        }
    }

    fn query(&mut self, may_be_old: bool) -> Query {
        let mut query = Query::new(self.keys());
        query.limit = [0, 0, 1, 2, 5][self.random.random_range(0..5)];
        query.descending = self.random.random_bool(0.3);
        query.values = self.random.random_bool(0.8);
        if may_be_old && self.random.random_bool(0.4) {
            // Sometimes there is no such revision, yet or any more.
            let back = self.random.random_range(0..BACK_MAX);
            query.at = Some(Revision((self.newest + 2).saturating_sub(back).max(1)));
        }
        query
    }

    fn compare(&mut self) -> Compare {
        let relations = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater];
        let (keys, relation) = (self.keys(), relations[self.random.random_range(0..4)]);
        let revision = Revision(self.newest.saturating_sub(self.random.random_range(0..10)));
        match self.random.random_range(0..4) {
            0 => {
                let value = self.values.choose(&mut self.random).expect("there is always one").clone();
                Compare::Value(keys, relation, value.into())
            }
            1 => Compare::Version(keys, relation, self.random.random_range(0..4)),
            2 => Compare::Created(keys, relation, revision),
            _ => Compare::Modified(keys, relation, revision),
        }
    }

    fn step(&mut self) -> Step {
        let with_previous = self.random.random_bool(0.5);
        let step = match self.random.random_range(0..10) {
            0..6 => {
                self.written += 1;
                let padding = if self.random.random_bool(0.5) { 40 } else { 0 };
                Step::put(self.key(), format!("{}{:.<padding$}", self.written, ""))
            }
            6..8 => Step::delete(self.bounded_keys()),
            _ => Step::get(self.query(false)),
        };
        if with_previous { step.with_previous() } else { step }
    }
}
