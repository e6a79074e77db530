//! Reads an etcd snapshot, as written by `etcdctl snapshot save`: a bbolt database followed by its SHA-256.
//!
//! ```text
//!   page      | id u64 | kind u16 | count u16 | overflow pages u32 | elements …
//!   meta      | magic u32 | version u32 | page size u32 | flags u32 | root u64 | … | transaction u64 | checksum u64 |
//!   element   of a branch  | key offset u32 | key size u32 | page u64 |
//!             of a leaf    | flags u32 | key offset u32 | key size u32 | value size u32 |  the value follows its key
//!   bucket    | root u64 | sequence u64 | its only page, if root is 0
//! ```
//!
//! Pages 0 and 1 are meta pages. All integers are little-endian, and a key offset is relative to the start of its
//! element. Source: bbolt 1.4, format 2.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision, big-endian; `_`; position in its transaction; `t` for a tombstone | an etcd `KeyValue` |
//! | `lease` | lease id | id and TTL |
//! | `meta` | `scheduledCompactRev`, and others | a revision |

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use sequor_broker::core::applied_state::restore::ImportedKvData;
use sequor_client::protocol::{KeyValue, OpenSessionRequest, ProducerId, Revision};

const MAGIC: u64 = 0xED0C_DAED;
const FORMAT: u64 = 2;
/// The type of a branch page.
const BRANCH_PAGE: u64 = 1;
const LEAF_PAGE: u64 = 2;
/// Size in bytes of a page header. An element and a bucket header have the same size.
const HEADER_BYTES: usize = 16;
/// Size in bytes of a revision key that is not a tombstone.
const REVISION_BYTES: usize = 17;

/// A lease as etcd stores it. This message is not part of its API.
#[derive(Message)]
struct EtcdLease {
    #[prost(uint64, tag = 1)]
    id: u64,
    #[prost(uint64, tag = 2)]
    ttl_s: u64,
}

/// The contents of an etcd snapshot.
#[derive(Debug)]
pub(super) struct EtcdSnapshot {
    pub(super) kv_data: ImportedKvData,
    /// Number of etcd users in the snapshot.
    pub(super) user_count: usize,
}

/// Parses a snapshot. The error describes why it is invalid.
pub(super) fn parse_snapshot(file: &Bytes) -> Result<EtcdSnapshot, &'static str> {
    let database = file.slice(..file.len().saturating_sub(SHA256_OUTPUT_LEN));
    if read_uint(file, HEADER_BYTES, 4) != Some(MAGIC) {
        return Err("it is not an etcd snapshot");
    }
    if digest(&SHA256, &database).as_ref() != &file[database.len()..] {
        return Err(
            "it is corrupt or truncated, or is a copy of `member/snap/db`, which lacks the newest writes. Create a \
             new one with `etcdctl snapshot save`",
        );
    }

    BoltDb::open(database)
        .and_then(|database| database.to_etcd_snapshot())
        .ok_or("its format is not supported by this version")
}

/// Reads a little-endian integer of `size` bytes at offset `at`.
fn read_uint(bytes: &[u8], at: usize, size: usize) -> Option<u64> {
    Some(
        bytes
            .get(at..at.checked_add(size)?)?
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | u64::from(*byte)),
    )
}

fn read_usize(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    read_uint(bytes, at, size)?.try_into().ok()
}

fn parse_revision_key(key: &[u8]) -> Option<Revision> {
    Some(Revision(u64::from_be_bytes(*key.first_chunk()?)))
}

/// Maps an etcd lease id to a session id, as the gateway does. Returns `None` for a negative id, whose lease is not
/// imported.
fn lease_to_session_id(id: u64) -> Option<ProducerId> {
    OpenSessionRequest::CLIENT_CHOSEN_IDS
        .start
        .0
        .checked_add(id)
        .map(ProducerId)
        .filter(|id| OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(id))
}

struct BoltDb {
    file: Bytes,
    page_bytes: usize,
    /// Id of the root page, which lists the buckets.
    root_page_id: usize,
}

impl BoltDb {
    fn open(file: Bytes) -> Option<Self> {
        let page_bytes = read_usize(&file, HEADER_BYTES + 8, 4).filter(|bytes| *bytes >= 512)?;
        let metas = [HEADER_BYTES, page_bytes + HEADER_BYTES].into_iter();
        let newest = metas.max_by_key(|meta| read_uint(&file, meta + 48, 8))?;
        let root_page_id = read_usize(&file, newest + 16, 8)?;
        (read_uint(&file, newest + 4, 4)? == FORMAT).then_some(Self { file, page_bytes, root_page_id })
    }

    /// Returns the bytes from the start of page `id` to the end of the file.
    fn page(&self, id: usize) -> Option<Bytes> {
        id.checked_mul(self.page_bytes).filter(|at| *at < self.file.len()).map(|at| self.file.slice(at..))
    }

    /// Returns the keys and values of the tree at `root`, in order.
    fn tree_entries(&self, root: Bytes) -> Option<Vec<(Bytes, Bytes)>> {
        let mut pairs = Vec::new();
        let mut pages = vec![root];
        // Bound the traversal: a valid tree has no more pages than the file.
        for _ in 0..=self.file.len() / self.page_bytes {
            let Some(page) = pages.pop() else { return Some(pairs) };
            let elements = (1..=read_usize(&page, 10, 2)?).map(|at| at * HEADER_BYTES);
            match read_uint(&page, 8, 2)? {
                BRANCH_PAGE => {
                    let below = elements.rev().map(|element| self.page(read_usize(&page, element + 8, 8)?));
                    pages.extend(below.collect::<Option<Vec<_>>>()?);
                }
                LEAF_PAGE => {
                    for element in elements {
                        let key = element + read_usize(&page, element + 4, 4)?;
                        let value = key + read_usize(&page, element + 8, 4)?;
                        let end = Some(value + read_usize(&page, element + 12, 4)?)
                            .filter(|end| *end <= page.len())?;
                        pairs.push((page.slice(key..value), page.slice(value..end)));
                    }
                }
                _ => return None,
            }
        }
        None
    }

    fn bucket_entries(&self, name: &str) -> Option<Vec<(Bytes, Bytes)>> {
        let (_, bucket) =
            self.tree_entries(self.page(self.root_page_id)?)?.into_iter().find(|(key, _)| key == name)?;
        match read_usize(&bucket, 0, 8)? {
            0 => self.tree_entries(bucket.slice(HEADER_BYTES.min(bucket.len())..)),
            root => self.tree_entries(self.page(root)?),
        }
    }

    fn to_etcd_snapshot(&self) -> Option<EtcdSnapshot> {
        // Start from the compacted revision: if the newest revision was a deletion, a compaction may have removed its
        // tombstone.
        let compacted =
            self.bucket_entries("meta")?.into_iter().filter(|(name, _)| name.ends_with(b"CompactRev"));
        let mut newest = compacted.filter_map(|(_, at)| parse_revision_key(&at)).max().unwrap_or_default();
        let mut keys = BTreeMap::new();
        for (at, stored) in self.bucket_entries("key")? {
            newest = newest.max(parse_revision_key(&at)?);
            let stored = sequor_etcd_messages::KeyValue::decode(stored).ok()?;
            if at.len() > REVISION_BYTES {
                keys.remove(&stored.key);
                continue;
            }

            let item = KeyValue {
                key: stored.key.clone(),
                value: Some(stored.value),
                created: Revision(stored.create_revision.cast_unsigned()),
                modified: Revision(stored.mod_revision.cast_unsigned()),
                version: stored.version.cast_unsigned(),
                lease: (stored.lease != 0)
                    .then(|| lease_to_session_id(stored.lease.cast_unsigned()).unwrap_or_default().into()),
            };
            keys.insert(stored.key, item);
        }

        let mut lease_ttls_ms = BTreeMap::new();
        for (_, stored) in self.bucket_entries("lease")? {
            let EtcdLease { id, ttl_s } = EtcdLease::decode(stored).ok()?;
            lease_ttls_ms.extend(lease_to_session_id(id).map(|id| (id, ttl_s.saturating_mul(1000))));
        }

        let kv_data = ImportedKvData { revision: newest, keys: keys.into_values().collect(), lease_ttls_ms };
        Some(EtcdSnapshot {
            kv_data,
            user_count: self.bucket_entries("authUsers").map_or(0, |users| users.len()),
        })
    }
}
