//! A snapshot of etcd, as `etcdctl snapshot save` writes it: a database of bbolt, and the SHA-256 of that.
//!
//! ```text
//!   page      | id u64 | kind u16 | count u16 | further pages u32 | elements …
//!   meta      | magic u32 | version u32 | page size u32 | flags u32 | root u64 | … | transaction u64 | checksum u64 |
//!   element   of a branch  | key at u32 | key size u32 | page u64 |
//!             of a leaf    | flags u32 | key at u32 | key size u32 | value size u32 |     the value follows its key
//!   bucket    | root u64 | sequence u64 | its only page, if root is 0
//! ```
//!
//! Pages 0 and 1 are metas. All numbers are little-endian, and "at" counts from the element. Source: bbolt 1.4, format 2.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision, big-endian; `_`; the place in its transaction; `t` for a deletion | the key, as in etcd's API |
//! | `lease` | its id | id and time to live |
//! | `meta` | `scheduledCompactRev`, and others | a revision |

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use sequor_broker::core::applied::import::Import;
use sequor_client::protocol::{KeyValue, OpenSession, ProducerId, Revision};

const MAGIC: u64 = 0xED0C_DAED;
const FORMAT: u64 = 2;
/// Kinds of pages.
const BRANCH: u64 = 1;
const LEAF: u64 = 2;
/// Of the header of a page, an element, and the header of a bucket. Bytes.
const HEADER_BYTES: usize = 16;
/// The key of a revision that is no deletion. Bytes.
const REVISION_BYTES: usize = 17;

#[derive(Message)]
struct Stored {
    #[prost(bytes = "bytes", tag = 1)]
    key: Bytes,
    #[prost(uint64, tag = 2)]
    created: u64,
    #[prost(uint64, tag = 3)]
    modified: u64,
    #[prost(uint64, tag = 4)]
    version: u64,
    #[prost(bytes = "bytes", tag = 5)]
    value: Bytes,
    #[prost(uint64, tag = 6)]
    lease: u64,
}

#[derive(Message)]
struct Lease {
    #[prost(uint64, tag = 1)]
    id: u64,
    #[prost(uint64, tag = 2)]
    ttl_s: u64,
}

/// What a snapshot holds.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) import: Import,
    /// How many users etcd had. Count.
    pub(super) users: usize,
}

/// Reads a snapshot. The error says what is wrong with it.
pub(super) fn read(file: &Bytes) -> Result<Snapshot, &'static str> {
    let database = file.slice(..file.len().saturating_sub(SHA256_OUTPUT_LEN));
    if number(file, HEADER_BYTES, 4) != Some(MAGIC) {
        return Err("it is no snapshot of etcd");
    }
    if digest(&SHA256, &database).as_ref() != &file[database.len()..] {
        return Err(
            "it is damaged or cut off, or is a copy of `member/snap/db`, which lacks the newest writes. Make another one \
             with `etcdctl snapshot save`",
        );
    }
    Database::open(database)
        .and_then(|database| database.snapshot())
        .ok_or("it has a form that this version does not know")
}

/// A number of so many bytes.
fn number(bytes: &[u8], at: usize, size: usize) -> Option<u64> {
    Some(
        bytes
            .get(at..at.checked_add(size)?)?
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | u64::from(*byte)),
    )
}

fn size(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    number(bytes, at, size)?.try_into().ok()
}

fn revision(key: &[u8]) -> Option<Revision> {
    Some(Revision(u64::from_be_bytes(*key.first_chunk()?)))
}

/// The number that the gateway makes of a lease's id. None for a negative id: that lease is missing then.
fn lease(id: u64) -> Option<ProducerId> {
    OpenSession::CHOSEN.start.0.checked_add(id).map(ProducerId).filter(|id| OpenSession::CHOSEN.contains(id))
}

struct Database {
    file: Bytes,
    page_bytes: usize,
    /// The page with the names of the buckets.
    root: usize,
}

impl Database {
    fn open(file: Bytes) -> Option<Self> {
        let page_bytes = size(&file, HEADER_BYTES + 8, 4).filter(|bytes| *bytes >= 512)?;
        let metas = [HEADER_BYTES, page_bytes + HEADER_BYTES].into_iter();
        let newest = metas.max_by_key(|meta| number(&file, meta + 48, 8))?;
        let root = size(&file, newest + 16, 8)?;
        (number(&file, newest + 4, 4)? == FORMAT).then_some(Self { file, page_bytes, root })
    }

    /// A page, and all behind it.
    fn page(&self, id: usize) -> Option<Bytes> {
        id.checked_mul(self.page_bytes).filter(|at| *at < self.file.len()).map(|at| self.file.slice(at..))
    }

    /// The keys and values below a page, in their order.
    fn pairs(&self, root: Bytes) -> Option<Vec<(Bytes, Bytes)>> {
        let (mut pairs, mut pages) = (Vec::new(), vec![root]);
        // A tree has no more pages than its file.
        for _ in 0..=self.file.len() / self.page_bytes {
            let Some(page) = pages.pop() else { return Some(pairs) };
            let elements = (1..=size(&page, 10, 2)?).map(|at| at * HEADER_BYTES);
            match number(&page, 8, 2)? {
                BRANCH => {
                    let below = elements.rev().map(|element| self.page(size(&page, element + 8, 8)?));
                    pages.extend(below.collect::<Option<Vec<_>>>()?);
                }
                LEAF => {
                    for element in elements {
                        let key = element + size(&page, element + 4, 4)?;
                        let value = key + size(&page, element + 8, 4)?;
                        let end =
                            Some(value + size(&page, element + 12, 4)?).filter(|end| *end <= page.len())?;
                        pairs.push((page.slice(key..value), page.slice(value..end)));
                    }
                }
                _ => return None,
            }
        }
        None
    }

    fn bucket(&self, name: &str) -> Option<Vec<(Bytes, Bytes)>> {
        let (_, bucket) = self.pairs(self.page(self.root)?)?.into_iter().find(|(key, _)| key == name)?;
        match size(&bucket, 0, 8)? {
            0 => self.pairs(bucket.slice(HEADER_BYTES.min(bucket.len())..)),
            root => self.pairs(self.page(root)?),
        }
    }

    fn snapshot(&self) -> Option<Snapshot> {
        // A compaction may have removed the newest revision, if that was a deletion.
        let compacted = self.bucket("meta")?.into_iter().filter(|(name, _)| name.ends_with(b"CompactRev"));
        let mut newest = compacted.filter_map(|(_, at)| revision(&at)).max().unwrap_or_default();
        let mut keys = BTreeMap::new();
        for (at, stored) in self.bucket("key")? {
            newest = newest.max(revision(&at)?);
            let Stored { key, created, modified, version, value, lease: id } = Stored::decode(stored).ok()?;
            if at.len() > REVISION_BYTES {
                keys.remove(&key);
                continue;
            }
            let (created, modified) = (Revision(created), Revision(modified));
            let lease = (id != 0).then(|| lease(id).unwrap_or_default());
            keys.insert(key.clone(), KeyValue { key, value: Some(value), created, modified, version, lease });
        }
        let mut leases = BTreeMap::new();
        for (_, stored) in self.bucket("lease")? {
            let Lease { id, ttl_s } = Lease::decode(stored).ok()?;
            leases.extend(lease(id).map(|id| (id, ttl_s.saturating_mul(1000))));
        }
        let import = Import { revision: newest, keys: keys.into_values().collect(), leases };
        Some(Snapshot { import, users: self.bucket("authUsers").map_or(0, |users| users.len()) })
    }
}
