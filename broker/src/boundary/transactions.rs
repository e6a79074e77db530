//! Transactions at the limits: many steps, long keys, large values, full leases, and many guards, groups and rules.

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_protocol::encoding::size_of;
use sequor_protocol::limits::{CLIENT_NAME_BYTES_MAX, GUARDS_MAX, KEY_BYTES_MAX, KV_BYTES_MAX, LEASE_KEYS_BYTES_MAX, NAME_BYTES_MAX};
use sequor_protocol::{Compare, Filter, Group, IdempotencyKey, Keys, POSITIONS, ProducerId, Query, Quota, RULES, Refusal, Relation, Rule, Scope, Step};
use sequor_state::keys::kv::load_of;
use sequor_state::ops::Operation;

use super::key_set::KeySet;
use super::source::Source;

/// About how many bytes each step adds to the size of a transaction, beyond its own encoding.
const STEP_OVERHEAD_BYTES: usize = 24;
/// The key that receives the padding of the largest transaction, and that transactions with guards put.
const FILLER_KEY: &str = "E/filler";

/// Draws the parts of one transaction.
#[derive(Debug)]
pub(super) struct TransactionDraw<'a, 'b> {
    pub(super) source: &'a mut Source<'b>,
    /// The keys that it writes.
    pub(super) written: KeySet,
    /// The keys that it compares and reads.
    pub(super) read: KeySet,
    pub(super) lease: Option<ProducerId>,
    /// The size up to which it draws counts, in bytes.
    pub(super) bytes_max: usize,
}

impl TransactionDraw<'_, '_> {
    pub(super) fn draw(mut self) -> Transaction {
        let (compares, reads) = match self.source.below(6) {
            0..=2 => (Vec::new(), Vec::new()),
            3 => (self.compares(), Vec::new()),
            _ => (Vec::new(), self.reads()),
        };
        self.bytes_max = self.bytes_max.saturating_sub(size_of(&(&compares, &reads)));
        self.bytes_max = self.bytes_max.saturating_sub(reads.len() * STEP_OVERHEAD_BYTES);
        let writes = match self.source.below(16) {
            0..=7 => self.puts(),
            8..=10 => self.deletes(),
            11 | 12 => vec![Step::add("E/counter", 1)],
            13 => self.guards(),
            14 => self.groups(),
            _ => self.rules(),
        };
        let transaction = compares.into_iter().fold(Transaction::new(), Transaction::when);
        let transaction = writes.into_iter().chain(reads).fold(transaction, Transaction::then);
        if self.source.one_in(12) { pad(transaction, self.source.near(KV_BYTES_MAX)) } else { transaction }
    }

    /// Repeats an item up to `count_max` times, and about as often as fits a transaction.
    fn repeat<T: serde::Serialize>(&mut self, count_max: usize, item: impl Fn(usize) -> T) -> Vec<T> {
        let fitting = self.bytes_max / (size_of(&item(0)) + STEP_OVERHEAD_BYTES);
        (0..self.source.size(fitting.min(count_max))).map(item).collect()
    }

    fn puts(&mut self) -> Vec<Step> {
        let (keys, lease) = (self.written, self.lease.filter(|_| self.source.one_in(2)));
        let first = if self.source.one_in(2) { self.source.size(30_000) } else { 0 };
        let value_bytes = if self.source.one_in(2) { self.source.size(self.bytes_max) } else { 1 };
        let (value, previous) = (Bytes::from(vec![b'v'; value_bytes]), self.source.one_in(8));
        let count_max = lease.map_or(usize::MAX, |_| LEASE_KEYS_BYTES_MAX / load_of(&keys.key(0)));
        self.repeat(count_max, |number| {
            let (key, value) = (keys.key(first + number), value.clone());
            Step::Put { key, value, previous, lease, keeps_lease: false }
        })
    }

    fn deletes(&mut self) -> Vec<Step> {
        let (keys, previous) = (self.written.selector(self.source), self.source.one_in(6));
        self.repeat(usize::MAX, |number| Step::Delete { keys: keys(number), previous })
    }

    fn reads(&mut self) -> Vec<Step> {
        let keys = self.read.selector(self.source);
        let query = query(self.source, Keys::all());
        self.repeat(usize::MAX, |number| Step::Get(Query { keys: keys(number), ..query }))
    }

    /// Conditions that hold for most keys, so that the broker evaluates all of them.
    fn compares(&mut self) -> Vec<Compare> {
        let (keys, on_values) = (self.read.selector(self.source), self.source.one_in(2));
        let only = self.source.one_in(2).then_some(0);
        self.repeat(usize::MAX, |number| match on_values {
            true => Compare::Value(keys(only.unwrap_or(number)), Relation::Greater, Bytes::new()),
            false => Compare::Version(keys(only.unwrap_or(number)), Relation::Less, u64::MAX),
        })
    }

    fn guards(&mut self) -> Vec<Step> {
        let (keys, lease) = (self.written, self.lease.filter(|_| !self.source.one_in(3)));
        let first = self.source.size(30_000);
        let mut steps = self.repeat(GUARDS_MAX, |number| {
            let scope = Scope::Prefix(keys.key(first + number));
            lease.map_or(Step::Unguard(scope.clone()), |lease| Step::Guard { scope, lease })
        });
        steps.push(Step::put("E/guards", "v"));
        steps
    }

    fn groups(&mut self) -> Vec<Step> {
        if self.source.one_in(4) {
            return vec![Step::delete(Keys::prefix(POSITIONS))];
        }
        let name_bytes = self.source.size(NAME_BYTES_MAX);
        let (filter_bytes, filters) = (self.source.size(KEY_BYTES_MAX), self.source.size(4096));
        self.repeat(usize::MAX, |number| {
            let filter =
                Filter { keys: Some(name(number % filters, filter_bytes).into()), ..Filter::default() };
            let group = Group { name: name(number, name_bytes), filter, ..Group::default() };
            Step::put(group.key(), postcard::to_stdvec(&group).expect("a group has a postcard form"))
        })
    }

    fn rules(&mut self) -> Vec<Step> {
        if self.source.one_in(4) {
            return vec![Step::delete(Keys::prefix(RULES))];
        }
        let name_bytes = self.source.size(CLIENT_NAME_BYTES_MAX);
        let first = self.source.size(30_000);
        self.repeat(usize::MAX, |number| {
            let rule = match number % 2 {
                0 => Rule::Limit(Quota::Keys, 1 << 20),
                _ => Rule::Write(format!("A{number}")),
            };
            Step::put(rule.key(&name(first + number / 2, name_bytes)), "")
        })
    }
}

/// Draws the options of a query.
pub(super) fn query(source: &mut Source<'_>, keys: Keys) -> Query {
    let limit = if source.one_in(3) { source.size(1 << 16) as u32 } else { 0 };
    let (descending, values, count) = (source.one_in(3), !source.one_in(3), source.one_in(3));
    Query { keys, at: None, limit, descending, values, count }
}

/// A name that ends with this number, and has at least `bytes` bytes.
pub(super) fn name(number: usize, bytes: usize) -> String {
    let number = number.to_string();
    "n".repeat(bytes.saturating_sub(number.len())) + &number
}

/// Adds a put whose value brings the transaction to `bytes`, as the broker counts them.
fn pad(transaction: Transaction, bytes: usize) -> Transaction {
    let with = |value_bytes| transaction.clone().then(Step::put(FILLER_KEY, vec![b'v'; value_bytes]));
    let oversized = with(KV_BYTES_MAX).once(IdempotencyKey { id: [0; 16], until_ms: 0 });
    match Operation::read(oversized.into()) {
        Err(Refusal::TooLarge { found, .. }) => with((KV_BYTES_MAX + bytes).saturating_sub(found as usize)),
        _ => transaction,
    }
}
