//! Generates transactions at the limits: many ops, long keys, large values, full leases, and many fences, groups and
//! ACL rules.

use bytes::Bytes;
use sequor_client::core::Transaction;
use sequor_protocol::{
    AclRule, Compare, CompareOp, ConsumerGroupState, FenceScope, IdempotencyKey, KeyRange, Op, ProducerId,
    QuotaKind, RangeQuery, RecordFilter, Rejection,
    encoding::encoded_size,
    limits::{
        CLIENT_NAME_BYTES_MAX, FENCES_MAX, KEY_PREFIX_BYTES_MAX, KV_BYTES_MAX, LEASE_KEYS_BYTES_MAX,
        NAME_BYTES_MAX,
    },
    stored::{StoredValue as _, kinds},
};
use sequor_state::{keys::kv::encoded_deletion_bytes_max, ops::Operation};

use super::{key_set_generator::KeySet, random_source::RandomChoices};

/// Approximate number of bytes that each op adds to the size of a transaction, beyond its own encoding.
const OP_OVERHEAD_BYTES: usize = 24;
/// The key whose value pads a transaction to a given size.
const FILLER_KEY: &str = "E/filler";

/// Generates the compares and ops of one random transaction.
#[derive(Debug)]
pub(super) struct TransactionGenerator<'a, 'b> {
    pub(super) random_source: &'a mut RandomChoices<'b>,
    /// The keys that the transaction writes.
    pub(super) write_keys: KeySet,
    /// The keys that the transaction compares and reads.
    pub(super) read_keys: KeySet,
    pub(super) lease: Option<ProducerId>,
    /// The remaining size budget of the transaction, in bytes.
    pub(super) remaining_bytes: usize,
}

impl TransactionGenerator<'_, '_> {
    pub(super) fn generate(mut self) -> Transaction {
        let (compares, reads) = match self.random_source.number_below(6) {
            0..=2 => (Vec::new(), Vec::new()),
            3 => (self.generate_compares(), Vec::new()),
            _ => (Vec::new(), self.generate_reads()),
        };
        self.remaining_bytes = self.remaining_bytes.saturating_sub(encoded_size(&(&compares, &reads)));
        self.remaining_bytes = self.remaining_bytes.saturating_sub(reads.len() * OP_OVERHEAD_BYTES);

        let writes = match self.random_source.number_below(16) {
            0..=7 => self.generate_puts(),
            8..=10 => self.generate_deletes(),
            11 | 12 => vec![Op::add("E/counter", 1)],
            13 => self.generate_fence_ops(),
            14 => self.generate_group_ops(),
            _ => self.generate_acl_ops(),
        };

        let transaction = compares.into_iter().fold(Transaction::new(), Transaction::when);
        let transaction = writes.into_iter().chain(reads).fold(transaction, Transaction::then);
        if self.random_source.one_in(12) {
            pad_transaction(transaction, self.random_source.number_within_one_of(KV_BYTES_MAX))
        } else {
            transaction
        }
    }

    /// Generates up to `count_max` items, and no more than roughly fit in a transaction.
    fn generate_items<T: serde::Serialize>(&mut self, count_max: usize, item: impl Fn(usize) -> T) -> Vec<T> {
        let fitting = self.remaining_bytes / (encoded_size(&item(0)) + OP_OVERHEAD_BYTES);
        (0..self.random_source.random_size(fitting.min(count_max))).map(item).collect()
    }

    fn generate_puts(&mut self) -> Vec<Op> {
        let keys = self.write_keys;
        let lease = self.lease.map(Into::into).filter(|_| self.random_source.one_in(2));
        let first = if self.random_source.one_in(2) { self.random_source.random_size(30_000) } else { 0 };
        let value_bytes = if self.random_source.one_in(2) {
            self.random_source.random_size(self.remaining_bytes)
        } else {
            1
        };
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let previous = self.random_source.one_in(8);
        let count_max =
            lease.map_or(usize::MAX, |_| LEASE_KEYS_BYTES_MAX / encoded_deletion_bytes_max(&keys.nth_key(0)));
        self.generate_items(count_max, |number| {
            let key = keys.nth_key(first + number);
            let value = value.clone();
            Op::Put { key, value, previous, lease, keeps_lease: false }
        })
    }

    fn generate_deletes(&mut self) -> Vec<Op> {
        let keys = self.write_keys.random_range_selector(self.random_source);
        let previous = self.random_source.one_in(6);
        self.generate_items(usize::MAX, |number| Op::Delete { keys: keys(number), previous })
    }

    fn generate_reads(&mut self) -> Vec<Op> {
        let keys = self.read_keys.random_range_selector(self.random_source);
        let query = random_query(self.random_source, KeyRange::all());
        self.generate_items(usize::MAX, |number| Op::Get(RangeQuery { keys: keys(number), ..query }))
    }

    /// Generates compares that hold for most keys, so that the broker evaluates all of them.
    fn generate_compares(&mut self) -> Vec<Compare> {
        let keys = self.read_keys.random_range_selector(self.random_source);
        let on_values = self.random_source.one_in(2);
        let only = self.random_source.one_in(2).then_some(0);
        self.generate_items(usize::MAX, |number| {
            if on_values {
                Compare::Value(keys(only.unwrap_or(number)), CompareOp::Greater, Bytes::new())
            } else {
                Compare::Version(keys(only.unwrap_or(number)), CompareOp::Less, u64::MAX)
            }
        })
    }

    fn generate_fence_ops(&mut self) -> Vec<Op> {
        let keys = self.write_keys;
        let lease = self.lease.map(Into::into).filter(|_| !self.random_source.one_in(3));
        let first = self.random_source.random_size(30_000);
        let mut ops = self.generate_items(FENCES_MAX, |number| {
            let scope = FenceScope::Prefix(keys.nth_key(first + number));
            lease.map_or(Op::Unfence(scope.clone()), |lease| Op::Fence { scope, lease })
        });
        ops.push(Op::put("E/guards", "v"));
        ops
    }

    fn generate_group_ops(&mut self) -> Vec<Op> {
        if self.random_source.one_in(4) {
            return vec![Op::delete(kinds::GROUP_OFFSET.all_keys())];
        }

        let name_bytes = self.random_source.random_size(NAME_BYTES_MAX);
        let filter_bytes = self.random_source.random_size(KEY_PREFIX_BYTES_MAX);
        let filters = self.random_source.random_size(4096);
        self.generate_items(usize::MAX, |number| {
            let filter = RecordFilter {
                keys: Some(padded_name(number % filters, filter_bytes).into()),
                ..RecordFilter::default()
            };
            let group = ConsumerGroupState {
                name: padded_name(number, name_bytes),
                filter,
                ..ConsumerGroupState::default()
            };
            Op::put(group.storage_key(), group.encode())
        })
    }

    fn generate_acl_ops(&mut self) -> Vec<Op> {
        if self.random_source.one_in(4) {
            return vec![Op::delete(kinds::ACL_RULE.all_keys())];
        }

        let name_bytes = self.random_source.random_size(CLIENT_NAME_BYTES_MAX);
        let first = self.random_source.random_size(30_000);
        self.generate_items(usize::MAX, |number| {
            let rule = match number % 2 {
                0 => AclRule::Limit(QuotaKind::Keys, 1 << 20),
                _ => AclRule::Write(format!("A{number}")),
            };
            Op::put(rule.storage_key(&padded_name(first + number / 2, name_bytes)), "")
        })
    }
}

/// Generates a query for `keys` with random options.
pub(super) fn random_query(source: &mut RandomChoices<'_>, keys: KeyRange) -> RangeQuery {
    let limit = if source.one_in(3) { source.random_size(1 << 16) as u32 } else { 0 };
    let descending = source.one_in(3);
    let values = !source.one_in(3);
    let count = source.one_in(3);
    RangeQuery { keys, at: None, limit, descending, values, count }
}

/// Returns a name that ends with this number, and has at least `bytes` bytes.
pub(super) fn padded_name(number: usize, bytes: usize) -> String {
    let number = number.to_string();
    "n".repeat(bytes.saturating_sub(number.len())) + &number
}

/// Adds a put whose value brings the transaction to `bytes`, as the broker counts them.
fn pad_transaction(transaction: Transaction, bytes: usize) -> Transaction {
    let with = |value_bytes| transaction.clone().then(Op::put(FILLER_KEY, vec![b'v'; value_bytes]));
    let oversized = with(KV_BYTES_MAX).into_idempotent_request(IdempotencyKey { id: [0; 16], until_ms: 0 });
    match Operation::from_request(oversized.into()) {
        Err(Rejection::TooLarge { found, .. }) => with((KV_BYTES_MAX + bytes).saturating_sub(found as usize)),
        _ => transaction,
    }
}
