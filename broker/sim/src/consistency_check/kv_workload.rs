//! Generates random key-value requests, converts them to transactions of the client library, and converts the responses
//! to events.

use std::collections::BTreeMap;

use sequor_client::Transaction;
use sequor_protocol::{
    Compare, CompareOp, KeyRange, KeyValue, LeaseId, Op, OpResult, RangeQuery, RangeResult, TransactionResult,
};

use super::{KeyValuePair, KvHistoryEvent, KvHistoryRequest};

/// The prefix of all keys in the generated requests.
pub const KEYS_PREFIX: &str = "k/";
/// The keys that all clients share. There are few, so that clients often write the same one.
const KEYS: [&str; 6] = ["k/0", "k/1", "k/2", "k/3", "k/4", "k/5"];
/// Length of the padding in long values, in bytes. Such values are read from the log instead of being kept in memory.
const LONG_PADDING_BYTES: usize = 80;

impl KvHistoryRequest {
    /// Generates a random transaction. Its compares, if any, expect the values in `seen`: the last value that the
    /// client saw for each key. `chance(n)` must return true with a probability of `n` per thousand.
    pub fn random(id: u64, seen: &BTreeMap<String, String>, mut chance: impl FnMut(u64) -> bool) -> Self {
        let has_conditions = chance(600);
        let mut request = Self::default();
        for key in KEYS {
            if has_conditions && chance(250) {
                request.when.push((key.to_owned(), seen.get(key).cloned()));
            }
            if chance(200) {
                request.read.push(key.to_owned());
            }

            // The transaction must write at least one value, because values identify the request that wrote them.
            let is_last = key == KEYS[KEYS.len() - 1];
            let is_needed = is_last && request.write.iter().all(|(_, value)| value.is_none());
            if is_needed || chance(300) {
                let padding = if chance(400) { LONG_PADDING_BYTES } else { 0 };
                let value = format!("{id}/{key}/{:.<padding$}", "");
                request.write.push((key.to_owned(), (is_needed || chance(700)).then_some(value)));
            }
        }
        request
    }

    /// Returns a request that reads all keys, at this revision or at the newest one.
    #[must_use]
    pub fn read_all(at: Option<u64>) -> Self {
        Self { read: KEYS.map(str::to_owned).to_vec(), at, ..Self::default() }
    }

    /// Converts the request to a transaction of the client library. The reads run whether or not the compares succeed.
    #[must_use]
    pub fn to_transaction(&self) -> Transaction {
        let mut transaction = Transaction::new();
        for (key, value) in &self.when {
            transaction = transaction.when(match value {
                Some(value) => {
                    Compare::Value(KeyRange::one(key.clone()), CompareOp::Equal, value.clone().into())
                }
                None => Compare::absent(key.clone()),
            });
        }

        for key in &self.read {
            let get = Op::get(RangeQuery::new(KeyRange::one(key.clone())));
            transaction = transaction.then(get.clone()).otherwise(get);
        }

        let put = |key: &String, value: &String| {
            let put = Op::put(key.clone(), value.clone());
            self.lease.map_or(put.clone(), |lease| put.with_lease(LeaseId(lease)))
        };
        for (key, value) in &self.write {
            transaction = transaction.then(match value {
                Some(value) => put(key, value),
                None => Op::delete(KeyRange::one(key.clone())),
            });
        }
        transaction
    }
}

impl KvHistoryEvent {
    /// Returns the event for the response to a transaction.
    #[must_use]
    pub fn from_txn_response(id: u64, transacted: &TransactionResult) -> Self {
        let read = transacted.results.iter().filter_map(|result| match result {
            OpResult::Get(selection) => {
                Some(selection.items.first().and_then(|item| to_key_value_pair(item).1))
            }
            _ => None,
        });

        let token = transacted.results.iter().find_map(|result| match result {
            OpResult::Fenced { token } => Some(token.0),
            _ => None,
        });
        let revision = transacted.revision.0;
        let done = transacted.failed_compare.is_none();
        let read = (!transacted.results.contains(&OpResult::Unavailable)).then(|| read.collect());
        Self::Response { id, revision, succeeded: done, read, token }
    }

    /// Returns the event for the response to [`KvHistoryRequest::read_all`].
    #[must_use]
    pub fn from_range_response(id: u64, at: Option<u64>, response: &RangeResult) -> Self {
        let of =
            |key: &str| response.page.items.iter().map(to_key_value_pair).find(|(found, _)| found == key);
        let read = KEYS.iter().map(|key| of(key).and_then(|(_, value)| value)).collect();
        Self::Response {
            id,
            revision: at.unwrap_or(response.revision.0),
            succeeded: true,
            read: Some(read),
            token: None,
        }
    }

    /// Returns the event for a change that a watcher has received.
    #[must_use]
    pub fn from_watched_change(watcher: u64, now: &KeyValue) -> Self {
        Self::WatchChange { watcher, revision: now.modified.0, pair: to_key_value_pair(now) }
    }
}

/// Converts a key and its value to text.
#[must_use]
pub fn to_key_value_pair(item: &KeyValue) -> KeyValuePair {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&item.key), item.value.as_ref().map(|value| text(value)))
}
