//! Records that a consumer group could not process. The group has gone on without them, and keeps a copy of each,
//! which stays when the log is trimmed.
//!
//! A record can fill a whole request, and its copy needs more. So a large one has two keys, and two transactions write
//! them: first its rest, which means nothing alone, and then its beginning, with the group's position.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    client::Client,
    core::Transaction,
    keys::kv::{Kv, KvError},
    protocol::{
        Compare, Epoch, KeyValue, Keys, Offset, ProducerId, Query, Relation, Step,
        batch::{Batch, BatchBuilder, PushError},
    },
    recipe::reserved,
    records::tail::TailRecord,
};

/// What the first key of a record holds of it, at most. Bytes.
const BEGINNING_BYTES_MAX: usize = 512 << 10;
/// The kinds of keys that a record can have.
const KINDS: [&str; 3] = ["set-aside", "set-aside-rest", "retry"];

/// A record that a group has set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAside {
    /// The record.
    pub record: TailRecord,
    /// Why it could not be processed.
    pub reason: String,
    /// When it was set aside. Milliseconds since 1970.
    pub at_ms: i64,
    /// Whether the group will process it again: see [`Client::retry`].
    pub is_retried: bool,
}

/// The value of its key.
#[derive(Serialize, Deserialize)]
struct Kept {
    reason: String,
    at_ms: i64,
    producer: String,
    /// The record, as a batch of its own, or the beginning of that.
    batch: Bytes,
    /// Whether another key has the rest of the batch.
    has_rest: bool,
}

/// The key of a record of a group, of one of the [`KINDS`].
fn key(kind: &str, group: &str, offset: Offset) -> Bytes {
    [&reserved(kind, group)[..], format!("{:020}", offset.0).as_bytes()].concat().into()
}

fn offset(key: &[u8]) -> Option<Offset> {
    std::str::from_utf8(key.get(key.len().checked_sub(20)?..)?).ok()?.parse().ok().map(Offset)
}

impl SetAside {
    /// The record that has this key of a group. None if somebody has dropped it meanwhile.
    async fn read(kv: &Kv, group: &str, item: &KeyValue) -> Result<Option<Self>, KvError> {
        let unreadable = || KvError::Unreadable { key: item.key.clone() };
        let kept = postcard::from_bytes::<Kept>(item.value.as_deref().unwrap_or_default()).ok();
        let (mut kept, offset) = kept.zip(offset(&item.key)).ok_or_else(unreadable)?;
        if kept.has_rest {
            let Some(rest) = kv.get(key("set-aside-rest", group, offset)).await? else { return Ok(None) };
            kept.batch = [kept.batch, rest.value.unwrap_or_default()].concat().into();
        }
        Self::of(kept, offset).map(Some).ok_or_else(unreadable)
    }

    fn of(Kept { reason, at_ms, producer, batch, .. }: Kept, offset: Offset) -> Option<Self> {
        let batch = Batch::parse(batch).ok()?;
        let (sequence, record) = (batch.first_sequence(), batch.records().next()?.ok()?);
        let record = TailRecord { offset, producer: producer.into(), sequence, record };
        Some(Self { record, reason, at_ms, is_retried: false })
    }

    /// The step that keeps its rest, if it is large, and those that keep it. The group does not process it again by
    /// itself.
    pub(crate) fn steps(self, group: &str) -> Result<(Option<Step>, [Step; 2]), PushError> {
        let TailRecord { offset, producer, sequence, record } = self.record;
        let mut batch = BatchBuilder::new();
        batch.push(&record)?;
        let mut batch = batch.seal(ProducerId(0), Epoch(0), sequence);
        let rest = batch.split_off(batch.len().min(BEGINNING_BYTES_MAX));
        let has_rest = !rest.is_empty();
        let kept =
            Kept { reason: self.reason, at_ms: self.at_ms, producer: producer.to_string(), batch, has_rest };
        let kept = postcard::to_stdvec(&kept).expect("it has a postcard form");
        let retry = Step::delete(Keys::One(key("retry", group, offset)));
        let rest = has_rest.then(|| Step::put(key("set-aside-rest", group, offset), rest));
        Ok((rest, [Step::put(key("set-aside", group, offset), kept), retry]))
    }
}

/// The keys of a kind for the records of a group from an offset on.
fn keys_from(kind: &str, group: &str, offset: Offset) -> Keys {
    Keys::between(key(kind, group, offset), [&reserved(kind, group)[..], b"~"].concat())
}

/// The steps that forget all records of a group from an offset on.
pub(crate) fn forgetting_from(group: &str, offset: Offset) -> [Step; 3] {
    KINDS.map(|kind| Step::delete(keys_from(kind, group, offset)))
}

/// The step that forgets the rests of records from a group's position on. None of these records is set aside.
pub(crate) fn forgetting_rests(group: &str, position: Offset) -> Step {
    Step::delete(keys_from("set-aside-rest", group, position))
}

/// The steps that forget a record of a group.
pub(crate) fn forgetting(group: &str, offset: Offset) -> [Step; 3] {
    KINDS.map(|kind| Step::delete(Keys::One(key(kind, group, offset))))
}

/// The first record that a group has to process again, from an offset on.
pub(crate) async fn first_retried(kv: &Kv, group: &str, from: Offset) -> Result<Option<TailRecord>, KvError> {
    loop {
        let first = Query::new(keys_from("retry", group, from)).limit(1);
        let Some(first) = kv.range(first).await?.selection.items.pop() else { return Ok(None) };
        let set_aside = match offset(&first.key) {
            Some(offset) => kv.get(key("set-aside", group, offset)).await?,
            None => None,
        };
        if let Some(item) = &set_aside
            && let Some(set_aside) = SetAside::read(kv, group, item).await?
        {
            return Ok(Some(set_aside.record));
        }
        // Somebody has dropped it.
        kv.delete(Keys::One(first.key)).await?;
    }
}

impl Client {
    /// The records that a group has set aside, from an offset on: as many as one answer holds. None after the last
    /// one.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn set_aside(&self, group: &str, from: Offset) -> Result<Vec<SetAside>, KvError> {
        let kv = self.kv();
        let retried = kv.all(Query::new(keys_from("retry", group, from)).keys_only()).await?.selection.items;
        let is_retried = |record: &TailRecord| {
            let key = key("retry", group, record.offset);
            retried.binary_search_by(|item| item.key.cmp(&key)).is_ok()
        };
        let mut query = Query::new(keys_from("set-aside", group, from));
        loop {
            let page = kv.range(query.clone()).await?;
            let mut all = Vec::new();
            for item in &page.selection.items {
                let aside = SetAside::read(&kv, group, item).await?;
                all.extend(aside.map(|aside| SetAside { is_retried: is_retried(&aside.record), ..aside }));
            }
            match query.following(&page) {
                Some(next) if all.is_empty() => query = next,
                _ => return Ok(all),
            }
        }
    }

    /// Has a group process a record again that it has set aside. Its active member takes it within a few seconds, or
    /// else the next one. False if the group has set aside no record with this offset.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn retry(&self, group: &str, offset: Offset) -> Result<bool, KvError> {
        let there = Keys::One(key("set-aside", group, offset));
        let there = Compare::Version(there, Relation::Greater, 0);
        let retry = Transaction::new().when(there).then(Step::put(key("retry", group, offset), ""));
        Ok(self.kv().transact(retry).await?.unmet.is_none())
    }

    /// Forgets a record that a group has set aside. False if there was none with this offset.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn drop_set_aside(&self, group: &str, offset: Offset) -> Result<bool, KvError> {
        let there = Keys::One(key("set-aside", group, offset));
        let there = Compare::Version(there, Relation::Greater, 0);
        let drop =
            forgetting(group, offset).into_iter().fold(Transaction::new().when(there), Transaction::then);
        Ok(self.kv().transact(drop).await?.unmet.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Sequence, batch::Record};

    #[test]
    fn a_record_comes_back_as_it_was_set_aside() {
        let record = Record::new("order").with_key("eu").with_header("by", "me").with_timestamp(5);
        let record = TailRecord { offset: Offset(7), producer: "p".into(), sequence: Sequence(3), record };
        let aside = SetAside { record, reason: "exit code 1".to_owned(), at_ms: 9, is_retried: false };
        let (None, [Step::Put { value, .. }, _]) = aside.clone().steps("g").unwrap() else {
            panic!("it is put")
        };
        assert_eq!(SetAside::of(postcard::from_bytes(&value).unwrap(), Offset(7)), Some(aside));
    }
}
