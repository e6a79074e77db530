//! Dead letters: records that a consumer group skipped because it could not process them. The group keeps a copy of
//! each, which survives a trim of the log.
//!
//! A record can fill an entire request, so its copy may not fit into one. A large record is therefore split over two
//! keys and two transactions: first the overflow key, which is ignored on its own, and then the main key together with
//! the group's position.

use bytes::Bytes;

use crate::{
    client::Client,
    core::Transaction,
    keys::kv::{Kv, KvError},
    protocol::{
        Compare, CompareOp, Epoch, KeyRange, KeyValue, Offset, Op, ProducerId, RangeQuery,
        batch::{Batch, BatchBuilder, BatchPushError},
    },
    records::tail_record::{RecordTopic, TailRecord},
    stored::{
        DecodeError, KeyKind, StoredValue as _,
        groups::{DEAD_LETTER_OVERFLOW, DEAD_LETTER_RETRY, DeadLetterOverflow, StoredDeadLetter},
        kinds::DEAD_LETTER,
    },
};

/// Maximum number of bytes of the record that the main key holds.
const MAIN_KEY_BYTES_MAX: usize = 512 << 10;
/// The kinds of keys that a dead letter can have: main, overflow and retry marker.
const DEAD_LETTER_KEY_KINDS: [KeyKind; 3] = [DEAD_LETTER, DEAD_LETTER_OVERFLOW, DEAD_LETTER_RETRY];

/// A record that a consumer group skipped because it could not process it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// A copy of the record that could not be processed.
    pub record: TailRecord,
    /// Why the record could not be processed.
    pub reason: String,
    /// When the record became a dead letter, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// Whether the record is queued for retry: see [`DeadLetters::retry`].
    pub is_retry_pending: bool,
}

/// Returns the key of the given kind (one of [`DEAD_LETTER_KEY_KINDS`]) for the dead letter at `offset`.
fn dead_letter_key(kind: KeyKind, group: &str, offset: Offset) -> Bytes {
    kind.key_with_suffix(group, format!("{:020}", offset.0))
}

fn offset_from_key(key: &[u8]) -> Option<Offset> {
    std::str::from_utf8(key.get(key.len().checked_sub(20)?..)?).ok()?.parse().ok().map(Offset)
}

impl DeadLetter {
    /// Reads the dead letter whose main key is `item`. Returns `None` if it was deleted in the meantime.
    async fn read(kv: &Kv, group: &str, item: &KeyValue) -> Result<Option<Self>, KvError> {
        let malformed = || KvError::from(DecodeError::malformed(&item.key));
        let offset = offset_from_key(&item.key).ok_or_else(malformed)?;
        let mut stored = StoredDeadLetter::decode(item)?;
        if stored.has_overflow {
            let Some(rest) = kv.get(dead_letter_key(DEAD_LETTER_OVERFLOW, group, offset)).await? else {
                return Ok(None);
            };
            stored.batch = [stored.batch, DeadLetterOverflow::decode(&rest)?.0].concat().into();
        }
        Self::from_stored(stored, offset).map(Some).ok_or_else(malformed)
    }

    fn from_stored(
        StoredDeadLetter { reason, at_ms, producer, topic, batch, .. }: StoredDeadLetter,
        offset: Offset,
    ) -> Option<Self> {
        let batch = Batch::parse(batch).ok()?;
        let sequence = batch.first_sequence();
        let record = batch.records().next()?.ok()?;
        let topic =
            topic.map(|(name, offset, log_offset)| RecordTopic { name: name.into(), offset, log_offset });
        let record = TailRecord { topic, ..TailRecord::new(offset, producer.into(), sequence, record) };
        Some(Self { record, reason, at_ms, is_retry_pending: false })
    }

    /// Returns the op that writes the overflow key (for a large record), and the ops that write the main key and clear
    /// the retry marker.
    pub(crate) fn into_write_ops(self, group: &str) -> Result<(Option<Op>, [Op; 2]), BatchPushError> {
        let offset = self.record.offset;
        let producer = self.record.producer.clone();
        let sequence = self.record.sequence;
        let topic =
            self.record.topic.as_ref().map(|topic| (topic.name.to_string(), topic.offset, topic.log_offset));
        let mut batch = BatchBuilder::new();
        batch.push(&self.record.into())?;

        let mut batch = batch.seal(ProducerId(0), Epoch(0), sequence);
        let rest = batch.split_off(batch.len().min(MAIN_KEY_BYTES_MAX));
        let has_overflow = !rest.is_empty();
        let stored = StoredDeadLetter {
            reason: self.reason,
            at_ms: self.at_ms,
            producer: producer.to_string(),
            topic,
            batch,
            has_overflow,
        };

        let retry = Op::delete(KeyRange::One(dead_letter_key(DEAD_LETTER_RETRY, group, offset)));
        let rest = has_overflow.then(|| {
            Op::put(dead_letter_key(DEAD_LETTER_OVERFLOW, group, offset), DeadLetterOverflow(rest).encode())
        });
        Ok((rest, [Op::put(dead_letter_key(DEAD_LETTER, group, offset), stored.encode()), retry]))
    }
}

/// Returns the range of a group's keys of one kind, starting at `offset`.
fn dead_letter_keys_from(kind: KeyKind, group: &str, offset: Offset) -> KeyRange {
    KeyRange::between(dead_letter_key(kind, group, offset), kind.key_with_suffix(group, "~"))
}

/// Returns the ops that delete a group's dead letters from `offset` on.
pub(crate) fn delete_dead_letters_from(group: &str, offset: Offset) -> [Op; 3] {
    DEAD_LETTER_KEY_KINDS.map(|kind| Op::delete(dead_letter_keys_from(kind, group, offset)))
}

/// Returns the op that deletes orphaned overflow keys: those at or after the group's position, where no dead letter can
/// exist.
pub(crate) fn delete_orphaned_overflow_op(group: &str, position: Offset) -> Op {
    Op::delete(dead_letter_keys_from(DEAD_LETTER_OVERFLOW, group, position))
}

/// Returns the ops that delete one dead letter.
pub(crate) fn delete_dead_letter_ops(group: &str, offset: Offset) -> [Op; 3] {
    DEAD_LETTER_KEY_KINDS.map(|kind| Op::delete(KeyRange::One(dead_letter_key(kind, group, offset))))
}

/// Returns a compare that holds while a dead letter is queued for retry, so it fails after its deletion.
pub(crate) fn retry_is_pending(group: &str, offset: Offset) -> Compare {
    Compare::Version(KeyRange::One(dead_letter_key(DEAD_LETTER_RETRY, group, offset)), CompareOp::Greater, 0)
}

/// Returns the first dead letter at or after `from` that is queued for retry.
pub(crate) async fn first_pending_retry(
    kv: &Kv,
    group: &str,
    from: Offset,
) -> Result<Option<TailRecord>, KvError> {
    loop {
        let first = RangeQuery::new(dead_letter_keys_from(DEAD_LETTER_RETRY, group, from)).limit(1);
        let Some(first) = kv.range(first).await?.page.items.pop() else { return Ok(None) };
        let dead_letter = match offset_from_key(&first.key) {
            Some(offset) => kv.get(dead_letter_key(DEAD_LETTER, group, offset)).await?,
            None => None,
        };
        if let Some(item) = &dead_letter
            && let Some(dead_letter) = DeadLetter::read(kv, group, item).await?
        {
            return Ok(Some(dead_letter.record));
        }

        // The dead letter was deleted; remove its retry marker.
        kv.delete(KeyRange::One(first.key)).await?;
    }
}

/// Manages the dead letters of consumer groups. Created by [`Client::dead_letters`].
#[derive(Clone, Copy, Debug)]
pub struct DeadLetters<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages the dead letters of consumer groups.
    #[must_use]
    pub fn dead_letters(&self) -> DeadLetters<'_> {
        DeadLetters { client: self }
    }
}

impl DeadLetters<'_> {
    /// Returns one page of a group's dead letters, starting at the offset `from`. The result is empty after the last
    /// dead letter.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. Returns
    /// [`KvError::Decode`] if a dead letter cannot be decoded.
    pub async fn list(self, group: &str, from: Offset) -> Result<Vec<DeadLetter>, KvError> {
        let kv = self.client.kv();
        let retried = kv
            .all(RangeQuery::new(dead_letter_keys_from(DEAD_LETTER_RETRY, group, from)).keys_only())
            .await?
            .page
            .items;
        let is_retried = |record: &TailRecord| {
            let key = dead_letter_key(DEAD_LETTER_RETRY, group, record.offset);
            retried.binary_search_by(|item| item.key.cmp(&key)).is_ok()
        };

        let mut query = RangeQuery::new(dead_letter_keys_from(DEAD_LETTER, group, from));
        loop {
            let page = kv.range(query.clone()).await?;
            let mut all = Vec::new();
            for item in &page.page.items {
                let letter = DeadLetter::read(&kv, group, item).await?;
                all.extend(
                    letter
                        .map(|letter| DeadLetter { is_retry_pending: is_retried(&letter.record), ..letter }),
                );
            }

            match query.next_page(&page) {
                Some(next) if all.is_empty() => query = next,
                _ => return Ok(all),
            }
        }
    }

    /// Queues a dead letter for retry. The group's [`HandlerLoop`](crate::HandlerLoop) picks it up within a few
    /// seconds, or when it next runs. Returns `false` if the group has no dead letter at this offset.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn retry(self, group: &str, offset: Offset) -> Result<bool, KvError> {
        let exists = KeyRange::One(dead_letter_key(DEAD_LETTER, group, offset));
        let exists = Compare::Version(exists, CompareOp::Greater, 0);
        let retry = Transaction::new()
            .when(exists)
            .then(Op::put(dead_letter_key(DEAD_LETTER_RETRY, group, offset), ""));
        Ok(self.client.kv().transact(retry).await?.failed_compare.is_none())
    }

    /// Deletes a dead letter. Returns `false` if the group has no dead letter at this offset.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
    /// reports whether the write may have been applied.
    pub async fn delete(self, group: &str, offset: Offset) -> Result<bool, KvError> {
        let exists = KeyRange::One(dead_letter_key(DEAD_LETTER, group, offset));
        let exists = Compare::Version(exists, CompareOp::Greater, 0);
        let drop = delete_dead_letter_ops(group, offset)
            .into_iter()
            .fold(Transaction::new().when(exists), Transaction::then);
        Ok(self.client.kv().transact(drop).await?.failed_compare.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Sequence, batch::Record};

    #[test]
    fn dead_letter_round_trips() {
        let record = Record::new("order").with_key("eu").with_header("by", "me").with_timestamp(5);
        let record = TailRecord::new(Offset(7), "p".into(), Sequence(3), record);
        let letter =
            DeadLetter { record, reason: "exit code 1".to_owned(), at_ms: 9, is_retry_pending: false };
        let (None, [Op::Put { value, .. }, _]) = letter.clone().into_write_ops("g").unwrap() else {
            panic!("expected a put")
        };
        assert_eq!(
            DeadLetter::from_stored(StoredDeadLetter::from_bytes(&value).unwrap(), Offset(7)),
            Some(letter)
        );
    }
}
