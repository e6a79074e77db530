//! All limits of the protocol. The name of each limit includes its unit.
//!
//! A length from the network is checked against its limit *before* any memory is allocated for it. The relations
//! between the limits are asserted at compile time, at the end of this file.

use super::{InvalidRequestPart, Rejection};

/// Maximum size of a Raft entry in bytes. It is also the most that a leader replicates per event-loop iteration.
pub const ENTRY_BYTES_MAX: usize = 1152 << 10;
/// Maximum size of a batch in bytes: the entry limit minus space for the headers. It exceeds the 1 MiB up to which
/// Kafka's clients fill a batch by default.
pub const BATCH_BYTES_MAX: usize = ENTRY_BYTES_MAX - (64 << 10);
/// Maximum size of a compressed batch in bytes after decompression, which takes a broker a few milliseconds.
pub const DECOMPRESSED_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a transaction, and of the response to a key read, in bytes.
pub const KV_BYTES_MAX: usize = 960 << 10;
/// Maximum size in bytes of a frame's body, unless the frame kind has a higher limit. A batch does not count towards
/// the body.
pub const BODY_BYTES_MAX: usize = 96 << 10;
/// Maximum size in bytes of the results in a transaction's response, including the cursors of its reads.
pub const TRANSACTION_RESULTS_BYTES_MAX: usize = KV_BYTES_MAX + (64 << 10);
/// The CPU budget of one transaction, in work units. Reading a key costs one unit, plus one for each 256 bytes of the
/// key and of a compared value. Deleting a key in a range costs 16 units, plus one for each 32 bytes.
pub const TRANSACTION_WORK_UNITS_MAX: usize = 1 << 18;
/// A range deletion of more than this many keys is a *bulk deletion*. It takes effect immediately, but the deleted keys
/// are moved to the MVCC history incrementally, by later Raft entries.
pub const BULK_DELETION_KEYS: usize = 1024;
/// Maximum number of bulk deletions in one transaction, and of pending bulk deletions in the cluster.
pub const BULK_DELETIONS_MAX: usize = 128;
/// Maximum payload of one subscription frame in bytes: the batches of one entry, with their offsets.
pub const DELIVERY_BYTES_MAX: usize = ENTRY_BYTES_MAX + (64 << 10);
/// Maximum number of records in one batch.
pub const BATCH_RECORDS_MAX: usize = 65_536;
/// Maximum length in bytes of the key prefix in a filter. A record's key is limited only by the size of a batch.
pub const KEY_PREFIX_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a key in the key-value view, in bytes.
pub const KV_KEY_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a producer name in bytes of UTF-8.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a topic name in bytes of UTF-8.
pub const TOPIC_NAME_BYTES_MAX: usize = 255;
/// Maximum number of subtopics of one topic. One entry creates, alters or deletes all of them.
pub const SUBTOPICS_MAX: usize = 1023;
/// Maximum number of retention rules, including the cluster's default. One response lists all of them.
pub const RETENTION_RULES_MAX: usize = 200;
/// Maximum number of batches in one branch of a transaction. Each change of the topic starts a new batch.
pub const TRANSACTION_BATCHES_MAX: usize = 1024;
/// Maximum number of runs in a staged transaction. A *run* is up to 256 batches or 256 KiB of one producer and topic.
/// The entry that commits the transaction has one placement for each run.
pub const STAGED_RUNS_MAX: usize = 4096;
/// Maximum size in bytes of a transaction that commits staged records. The rest of its entry holds their placements.
pub const STAGED_COMMIT_BYTES_MAX: usize = 512 << 10;
/// Maximum number of staged transactions in the cluster, including those that have failed and are not aborted yet.
pub const STAGED_TRANSACTIONS_MAX: usize = 100_000;
/// Maximum number of ops on staged transactions in one branch of a transaction.
pub const STAGED_OPS_MAX: usize = 256;
/// Maximum timeout of a staged transaction in milliseconds: two hours.
pub const TRANSACTION_TIMEOUT_MS_MAX: u64 = 7_200_000;
/// Maximum number of topics that are reported for a staged transaction.
pub const REPORTED_TOPICS_MAX: usize = 128;
/// Maximum length of a client name in bytes of UTF-8.
pub const CLIENT_NAME_BYTES_MAX: usize = 255;
/// Maximum length of the software name in a client hello, in bytes of UTF-8.
pub const SOFTWARE_BYTES_MAX: usize = 255;
/// Maximum number of batches that one producer may have in flight. For deduplication, a broker remembers the same
/// number of recent batches per producer.
pub const IN_FLIGHT_BATCHES_MAX: usize = 4096;
/// Maximum number of recent batches in the response to a producer open or lookup.
pub const REPORTED_BATCHES_MAX: usize = 16;
/// Maximum number of disjoint ranges of aborted sequence numbers per producer.
pub const ABORTED_RANGES_MAX: usize = 65_536;
/// Maximum number of sequence numbers that one request can abort: as many as can be in flight.
pub const ABORT_SEQUENCES_MAX: u64 = (IN_FLIGHT_BATCHES_MAX * BATCH_RECORDS_MAX) as u64;
/// Maximum number of aborted ranges in the response to a producer open or lookup.
pub const REPORTED_ABORTS_MAX: usize = 256;
/// Maximum number of topics in which the brokers count the records of a named producer. The feature level fixes it.
pub const COUNTED_TOPICS_MAX: usize = 16;
/// Minimum TTL of a session in milliseconds.
pub const SESSION_TTL_MS_MIN: u64 = 500;
/// Maximum TTL in milliseconds of the session of a lock or an anonymous producer. It is short because other clients may
/// wait for such a session to expire.
pub const SESSION_TTL_MS_MAX: u64 = 3_600_000;
/// Maximum TTL of a user's lease in milliseconds: ten years.
pub const LEASE_TTL_MS_MAX: u64 = 315_576_000_000;
/// Maximum total size in bytes of the keys attached to one session, counting 8 extra bytes per key. The entry that ends
/// the session lists all of them.
pub const LEASE_KEYS_BYTES_MAX: usize = 256 << 10;
/// Maximum number of live leases granted by users.
pub const LEASES_MAX: usize = 200_000;
/// Maximum number of lock holders and waiters.
pub const LOCKS_MAX: usize = 100_000;
/// Maximum number of slots of a semaphore. The client enforces it.
pub const LOCK_SLOTS_MAX: usize = 10_000;
/// Maximum number of anonymous producer sessions. Each shell command that writes uses one for a few seconds.
pub const WRITERS_MAX: usize = 50_000;
/// Maximum number of fenced scopes other than producer names, which have the limit of those names.
pub const FENCES_MAX: usize = 4096;
/// Maximum number of sessions in one keep-alive request.
pub const RENEWALS_MAX: usize = 4096;
/// Maximum number of items in one page of a list.
pub const LIST_MAX: usize = 512;
/// Maximum total size in bytes of the producer names, keys or scopes in one page of a list.
pub const LIST_NAMES_BYTES_MAX: usize = 32 << 10;
/// Maximum number of quotas and shares in a status response. It reports those that are closest to their limit.
pub const STATUS_QUOTAS_MAX: usize = 64;
/// Maximum number of certificates in a broker's status.
pub const STATUS_CERTIFICATES_MAX: usize = 32;
/// Maximum number of fencing tokens in one request.
pub const TOKENS_MAX: usize = 256;
/// Maximum number of fencing tokens that one client may hold without knowing their scopes. Every write includes all of
/// them.
pub const UNSCOPED_TOKENS_MAX: usize = 64;
/// Maximum timeout of a request in milliseconds.
pub const DEADLINE_MS_MAX: u32 = 600_000;
/// Maximum number of watches and tails that one client has open. Each is a QUIC stream.
pub const SUBSCRIPTIONS_MAX: usize = 16_384;
/// Maximum number of members in a hello.
pub const MEMBERS_MAX: usize = 64;
/// Maximum length of a member's address in bytes.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Returns how much of a shared limit one principal may hold: 7/8 of what the other principals leave.
///
/// One principal can therefore use most of the limit, but never all of it. This is the dynamic threshold of Choudhury
/// and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches" (1998), with a factor of 7.
#[must_use]
pub fn principal_share(limit: u64, held_by_others: u64) -> u64 {
    let left = limit.saturating_sub(held_by_others);
    left - left.div_ceil(8)
}

/// Checks a size or count against its limit.
///
/// # Errors
/// Returns [`Rejection::TooLarge`] if `found` exceeds `limit`.
pub fn check_limit(what: InvalidRequestPart, found: usize, limit: usize) -> Result<(), Rejection> {
    if found > limit {
        return Err(Rejection::TooLarge { what, found: found as u64, limit: limit as u64 });
    }
    Ok(())
}

/// Validates a producer name. Names that start with a zero byte are reserved.
pub(super) fn check_producer_name(name: &str) -> Result<(), Rejection> {
    check_limit(InvalidRequestPart::Name, name.len(), NAME_BYTES_MAX)?;
    if name.is_empty() || name.starts_with('\0') {
        return Err(Rejection::Malformed { what: InvalidRequestPart::Name });
    }
    Ok(())
}

const _: () = assert!(KV_BYTES_MAX <= BATCH_BYTES_MAX && BATCH_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(BATCH_RECORDS_MAX < BATCH_BYTES_MAX, "the smallest record takes a byte");
const _: () = assert!(KEY_PREFIX_BYTES_MAX < BODY_BYTES_MAX, "a filter fits a frame");
const _: () = assert!(
    KV_BYTES_MAX + BODY_BYTES_MAX < DELIVERY_BYTES_MAX + BODY_BYTES_MAX,
    "a key-value body fits in the largest frame"
);
const _: () =
    assert!(RETENTION_RULES_MAX * (TOPIC_NAME_BYTES_MAX + 25) < BODY_BYTES_MAX, "all rules fit a frame");
const _: () = assert!(LIST_NAMES_BYTES_MAX + LIST_MAX * 48 < BODY_BYTES_MAX, "a page of a list fits a frame");
// A span takes at most 23 bytes while offsets are below 2^49 and epochs below 2^35.
const _: () =
    assert!(IN_FLIGHT_BATCHES_MAX * 23 < BODY_BYTES_MAX, "the spans of a rebatched append fit in a frame");
const _: () = assert!(REPORTED_BATCHES_MAX <= IN_FLIGHT_BATCHES_MAX);
const _: () = assert!(
    TRANSACTION_RESULTS_BYTES_MAX + 10 * TRANSACTION_BATCHES_MAX + 64 < KV_BYTES_MAX + BODY_BYTES_MAX,
    "the results and the fixed fields of a transaction's response fit in a frame"
);
