//! Stores values that may be too large for one transaction, in chunks.
//!
//! ```text
//!   KEY                    the value, or the digest of a chunked value
//!   KEY \0 DIGEST INDEX    a chunk; 32 and 8 hexadecimal digits
//! ```
//!
//! The chunks are written first. The main key is written last, in the caller's transaction, so a reader never sees a
//! partial value. The chunk keys contain the value's digest, so concurrent writers do not mix their chunks. Chunks left
//! by a crashed writer are ignored, and are deleted with the next write of the key.

use bytes::Bytes;
use sequor_client::{KeyRange, KeyValue, Kv, KvError, Op, Transaction};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// Maximum size in bytes of a script or a step result. All brokers keep these in memory.
pub const CHUNKED_VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a chunk in bytes. One response holds three chunks.
const CHUNK_BYTES: usize = 256 << 10;

/// The value of a main key or a chunk key.
#[derive(Serialize, Deserialize)]
enum StoredValue<'a> {
    /// The entire value.
    Inline(&'a [u8]),
    /// The digest of a chunked value.
    Chunked(u128),
    /// One chunk of a value.
    Chunk(&'a [u8]),
}

impl StoredValue<'_> {
    fn put(&self, key: impl Into<Bytes>) -> Op {
        Op::put(key, postcard::to_stdvec(self).expect("a value serializes with postcard"))
    }
}

/// Returns the key prefix of a value's chunks.
fn chunk_prefix(key: &[u8], digest: u128) -> Vec<u8> {
    [key, b"\0", format!("{digest:032x}").as_bytes()].concat()
}

/// Writes the chunks of a value, each in a transaction with the compares of `conditions`. Returns the ops that the
/// caller must add to its own transaction to publish the value, or `None` if a compare failed.
///
/// # Errors
///
/// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. [`KvError::outcome`]
/// reports whether the write may have been applied.
pub async fn put(
    kv: &Kv,
    conditions: &Transaction,
    key: &Bytes,
    value: &[u8],
) -> Result<Option<Vec<Op>>, KvError> {
    let (first, last) = ([key, &b"\0"[..]].concat(), [key, &b"\x01"[..]].concat());
    if value.len() <= CHUNK_BYTES {
        return Ok(Some(vec![
            Op::delete(KeyRange::between(first, last)),
            StoredValue::Inline(value).put(key.clone()),
        ]));
    }
    let digest = xxh3_128(value);
    let prefix = chunk_prefix(key, digest);
    for (number, part) in value.chunks(CHUNK_BYTES).enumerate() {
        let chunk = [&prefix[..], format!("{number:08x}").as_bytes()].concat();
        if kv
            .transact(conditions.clone().then(StoredValue::Chunk(part).put(chunk)))
            .await?
            .failed_compare
            .is_some()
        {
            return Ok(None);
        }
    }
    // Delete the chunks of the previous value, and those left by a crashed writer.
    let after = [&prefix[..], b"g"].concat();
    let others = [KeyRange::between(first, prefix), KeyRange::between(after, last)].map(Op::delete);
    Ok(Some(others.into_iter().chain([StoredValue::Chunked(digest).put(key.clone())]).collect()))
}

/// Reassembles the values from the keys that a query returned.
///
/// # Errors
///
/// Returns [`KvError::Unreadable`] if a value cannot be decoded, or if its chunks do not match its digest.
pub fn reassemble(items: Vec<KeyValue>) -> Result<Vec<(KeyValue, Bytes)>, KvError> {
    let (mut all, mut items) = (Vec::new(), items.into_iter().peekable());
    while let Some(item) = items.next() {
        let unreadable = || KvError::Unreadable { key: item.key.clone() };
        let stored = item.value.as_deref().and_then(|value| postcard::from_bytes(value).ok());
        let value = match stored.ok_or_else(unreadable)? {
            StoredValue::Inline(value) => Bytes::copy_from_slice(value),
            StoredValue::Chunk(_) => continue,
            StoredValue::Chunked(digest) => {
                let (prefix, mut value) = (chunk_prefix(&item.key, digest), Vec::new());
                while let Some(chunk) = items.next_if(|next| next.key.starts_with(&item.key)) {
                    if let Some(Ok(StoredValue::Chunk(part))) =
                        chunk.value.as_deref().map(postcard::from_bytes)
                        && chunk.key.starts_with(&prefix)
                    {
                        value.extend_from_slice(part);
                    }
                }
                if xxh3_128(&value) != digest {
                    return Err(unreadable());
                }
                value.into()
            }
        };
        all.push((item, value));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sequor_client::protocol::Revision;

    fn item(key: &str, stored: &StoredValue<'_>) -> KeyValue {
        let Op::Put { key, value, .. } = stored.put(key.to_owned()) else { panic!("expected a put") };
        let revision = Revision(1);
        KeyValue { key, value: Some(value), created: revision, modified: revision, version: 1, lease: None }
    }

    fn read(items: Vec<KeyValue>) -> Result<Vec<Bytes>, KvError> {
        Ok(reassemble(items)?.into_iter().map(|(_, value)| value).collect())
    }

    #[test]
    fn chunked_value_is_read_completely_or_not_at_all() {
        let digest = xxh3_128(b"one two");
        let chunk = |digest: u128, number: u32| format!("a\0{digest:032x}{number:08x}");
        let all = [
            item("a", &StoredValue::Chunked(digest)),
            item(&chunk(0, 0), &StoredValue::Chunk(b"of a writer who died")),
            item(&chunk(digest, 0), &StoredValue::Chunk(b"one ")),
            item(&chunk(digest, 1), &StoredValue::Chunk(b"two")),
            item("b", &StoredValue::Inline(b"three")),
        ];
        assert_eq!(read(all.to_vec()).unwrap(), ["one two", "three"]);
        assert_eq!(read(all[1..].to_vec()).unwrap(), ["three"], "the main key is not written yet");
        let incomplete = [&all[..3], &all[4..]].concat();
        assert!(matches!(read(incomplete), Err(KvError::Unreadable { .. })));
    }
}
