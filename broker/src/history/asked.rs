//! Random requests about keys. This file draws them, turns them into transactions of the client library, and turns
//! the answers into events.

use std::collections::BTreeMap;

use sequor_client::Transaction;
use sequor_protocol::{Compare, KeyValue, Keys, ProducerId, Query, Ranged, Relation, Step, StepResult, Transacted};

use super::{Asked, KeysEvent, Pair};

/// The beginning of all keys in these requests.
pub const KEYS_PREFIX: &str = "k/";
/// The keys that all clients share. There are few, so that clients often write the same one.
const KEYS: [&str; 6] = ["k/0", "k/1", "k/2", "k/3", "k/4", "k/5"];
/// Length of the padding in long values, which stay in the log. Bytes.
const LONG: usize = 80;

impl Asked {
    /// Draws a transaction. It may have the condition that some keys still have the values that were `seen` last.
    /// `chance(n)` returns true in `n` of a thousand cases.
    pub fn draw(id: u64, seen: &BTreeMap<String, String>, mut chance: impl FnMut(u64) -> bool) -> Self {
        let has_conditions = chance(600);
        let mut asked = Self::default();
        for key in KEYS {
            if has_conditions && chance(250) {
                asked.when.push((key.to_owned(), seen.get(key).cloned()));
            }
            if chance(200) {
                asked.read.push(key.to_owned());
            }
            // The transaction must write at least one value, because values say which request wrote them.
            let is_last = key == KEYS[KEYS.len() - 1];
            let is_needed = is_last && asked.write.iter().all(|(_, value)| value.is_none());
            if is_needed || chance(300) {
                let padding = if chance(400) { LONG } else { 0 };
                let value = format!("{id}/{key}/{:.<padding$}", "");
                asked.write.push((key.to_owned(), (is_needed || chance(700)).then_some(value)));
            }
        }
        asked
    }

    /// Reads all keys, at this revision or at the newest one.
    #[must_use]
    pub fn everything(at: Option<u64>) -> Self {
        Self { read: KEYS.map(str::to_owned).to_vec(), at, ..Self::default() }
    }

    /// The transaction for the client library. It reads the keys in both branches, whether it writes or not.
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        let mut transaction = Transaction::new();
        for (key, value) in &self.when {
            transaction = transaction.when(match value {
                Some(value) => Compare::Value(Keys::one(key.clone()), Relation::Equal, value.clone().into()),
                None => Compare::absent(key.clone()),
            });
        }
        for key in &self.read {
            let get = Step::get(Query::new(Keys::one(key.clone())));
            transaction = transaction.then(get.clone()).otherwise(get);
        }
        let put = |key: &String, value: &String| {
            let put = Step::put(key.clone(), value.clone());
            self.lease.map_or(put.clone(), |lease| put.with_lease(ProducerId(lease)))
        };
        for (key, value) in &self.write {
            transaction = transaction.then(match value {
                Some(value) => put(key, value),
                None => Step::delete(Keys::one(key.clone())),
            });
        }
        transaction
    }
}

impl KeysEvent {
    /// The event for the answer to a transaction.
    #[must_use]
    pub fn transacted(id: u64, transacted: &Transacted) -> Self {
        let read = transacted.results.iter().filter_map(|result| match result {
            StepResult::Got(selection) => Some(selection.items.first().and_then(|item| pair(item).1)),
            _ => None,
        });
        let token = transacted.results.iter().find_map(|result| match result {
            StepResult::Guarded { token } => Some(token.0),
            _ => None,
        });
        let (revision, done) = (transacted.revision.0, transacted.unmet.is_none());
        let read = (!transacted.results.contains(&StepResult::Forgotten)).then(|| read.collect());
        Self::Told { id, revision, done, read, token }
    }

    /// The event for the answer to [`Asked::everything`].
    #[must_use]
    pub fn read(id: u64, at: Option<u64>, ranged: &Ranged) -> Self {
        let of = |key: &str| ranged.selection.items.iter().map(pair).find(|(found, _)| found == key);
        let read = KEYS.iter().map(|key| of(key).and_then(|(_, value)| value)).collect();
        Self::Told {
            id,
            revision: at.unwrap_or(ranged.revision.0),
            done: true,
            read: Some(read),
            token: None,
        }
    }

    /// The event for a change that a watcher has received.
    #[must_use]
    pub fn changed(watcher: u64, now: &KeyValue) -> Self {
        Self::Changed { watcher, revision: now.modified.0, pair: pair(now) }
    }
}

/// A key and its value, as text.
#[must_use]
pub fn pair(item: &KeyValue) -> Pair {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&item.key), item.value.as_ref().map(|value| text(value)))
}
