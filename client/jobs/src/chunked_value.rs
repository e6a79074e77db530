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
use sequor_client::{
    KeyRange, KeyValue, Kv, KvError, Op, Transaction,
    stored::{DecodeError, StoredValue},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// Maximum size in bytes of a script or a step result. All brokers keep these in memory.
pub const CHUNKED_VALUE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a chunk in bytes. One response holds three chunks.
const CHUNK_BYTES: usize = 256 << 10;

/// The value of a main key or a chunk key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValuePart {
    /// The entire value.
    Inline(Bytes),
    /// The XXH3-128 digest of a chunked value.
    Chunked(u128),
    /// One chunk of a value.
    Chunk(Bytes),
}

impl StoredValue for ValuePart {
    const FORMAT: u8 = 1;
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
pub async fn write_chunks(
    kv: &Kv,
    conditions: &Transaction,
    key: &Bytes,
    value: &[u8],
) -> Result<Option<Vec<Op>>, KvError> {
    let first = [key, &b"\0"[..]].concat();
    let last = [key, &b"\x01"[..]].concat();
    if value.len() <= CHUNK_BYTES {
        let inline = ValuePart::Inline(Bytes::copy_from_slice(value));
        return Ok(Some(vec![
            Op::delete(KeyRange::between(first, last)),
            Op::put(key.clone(), inline.encode()),
        ]));
    }

    let digest = xxh3_128(value);
    let prefix = chunk_prefix(key, digest);
    for (number, chunk) in value.chunks(CHUNK_BYTES).enumerate() {
        let chunk_key = [&prefix[..], format!("{number:08x}").as_bytes()].concat();
        let put = Op::put(chunk_key, ValuePart::Chunk(Bytes::copy_from_slice(chunk)).encode());
        if kv.transact(conditions.clone().then(put)).await?.failed_compare.is_some() {
            return Ok(None);
        }
    }

    // Delete the chunks of the previous value, and those left by a crashed writer.
    let after = [&prefix[..], b"g"].concat();
    let others = [KeyRange::between(first, prefix), KeyRange::between(after, last)].map(Op::delete);
    Ok(Some(others.into_iter().chain([Op::put(key.clone(), ValuePart::Chunked(digest).encode())]).collect()))
}

/// Reassembles the values from the keys that a query returned.
///
/// # Errors
///
/// Returns [`KvError::Decode`] if a value cannot be decoded, or if its chunks do not match its digest.
pub fn reassemble(items: Vec<KeyValue>) -> Result<Vec<(KeyValue, Bytes)>, KvError> {
    let mut all = Vec::new();
    let mut items = items.into_iter().peekable();
    while let Some(item) = items.next() {
        let value = match ValuePart::decode(&item)? {
            ValuePart::Inline(value) => value,
            ValuePart::Chunk(_) => continue,
            ValuePart::Chunked(digest) => {
                let prefix = chunk_prefix(&item.key, digest);
                let mut value = Vec::new();
                while let Some(chunk) = items.next_if(|next| next.key.starts_with(&item.key)) {
                    if let ValuePart::Chunk(part) = ValuePart::decode(&chunk)?
                        && chunk.key.starts_with(&prefix)
                    {
                        value.extend_from_slice(&part);
                    }
                }

                if xxh3_128(&value) != digest {
                    return Err(DecodeError::malformed(&item.key).into());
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

    fn item(key: &str, part: &ValuePart) -> KeyValue {
        let key = key.to_owned().into();
        let value = part.encode();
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
            item("a", &ValuePart::Chunked(digest)),
            item(&chunk(0, 0), &ValuePart::Chunk("of a writer who died".into())),
            item(&chunk(digest, 0), &ValuePart::Chunk("one ".into())),
            item(&chunk(digest, 1), &ValuePart::Chunk("two".into())),
            item("b", &ValuePart::Inline("three".into())),
        ];
        assert_eq!(read(all.to_vec()).unwrap(), ["one two", "three"]);
        assert_eq!(read(all[1..].to_vec()).unwrap(), ["three"], "the main key is not written yet");
        let incomplete = [&all[..3], &all[4..]].concat();
        assert!(matches!(read(incomplete), Err(KvError::Decode(_))));
    }
}
