//! Every bound of the protocol, in one place, with its unit as the last word of its name.
//!
//! A length that arrives from the network is compared with its bound *before* anything is allocated for it.
//! The relations between the bounds are asserted at compile time at the end of the file.

use super::{Field, Refusal};

/// Largest Raft entry, and so the most that one pass of a leader's event loop can replicate. Bytes.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Largest batch a client may send: an entry, less room for its envelope. Bytes.
pub const BATCH_BYTES_MAX: usize = ENTRY_BYTES_MAX - (64 << 10);
/// Largest transaction, and the largest answer to a question about keys. Bytes.
pub const KV_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Largest control part (the part that is not a batch) of any other frame. Bytes.
pub const BODY_BYTES_MAX: usize = 96 << 10;
/// Most that the results of one transaction may take in its response, with the cursors of its reads. Bytes.
pub const TRANSACTION_RESULTS_BYTES_MAX: usize = KV_BYTES_MAX + (64 << 10);
/// The work budget of one transaction, in steps. To read a key takes one step, and one more for each 256 bytes of the
/// key and of a value that is compared. To delete a key of an interval takes 16, and one more for each 32 bytes.
pub const TRANSACTION_STEPS_MAX: usize = 1 << 18;
/// The deletion of an interval with more keys than this is a *bulk deletion*. It takes effect at once, and later
/// entries move its keys to the history. Count.
pub const BULK_DELETION_KEYS: usize = 1024;
/// Bulk deletions in one transaction, and pending ones in the cluster. Count.
pub const BULK_DELETIONS_MAX: usize = 128;
/// Largest run of batches in one frame of a subscription: one entry's worth, in their places. Bytes.
pub const DELIVERY_BYTES_MAX: usize = ENTRY_BYTES_MAX + (64 << 10);
/// Most records in one batch. Count.
pub const BATCH_RECORDS_MAX: usize = 65_536;
/// Longest key of a record. Bytes.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// Longest key of the key-value view. Bytes.
pub const KV_KEY_BYTES_MAX: usize = 4 << 10;
/// Most headers on one record. Count.
pub const HEADERS_MAX: usize = 64;
/// Longest name of a header. Bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 255;
/// Longest name of a producer. Bytes of UTF-8.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest name of a client. Bytes of UTF-8.
pub const CLIENT_NAME_BYTES_MAX: usize = 255;
/// Longest name of a client's software in its hello. Bytes of UTF-8.
pub const SOFTWARE_BYTES_MAX: usize = 255;
/// Most batches that one producer may have in flight, and the batches a broker remembers for it. Count.
pub const IN_FLIGHT_BATCHES_MAX: usize = 4096;
/// Newest remembered batches that the answer to an `open` or a lookup shows. Count.
pub const SHOWN_BATCHES_MAX: usize = 16;
/// Sealed intervals that do not touch, for one producer. Count.
pub const SEALS_MAX: usize = 65_536;
/// Numbers that one seal may give up: as many as a full window can hold. Count.
pub const SEAL_REACH_MAX: u64 = (IN_FLIGHT_BATCHES_MAX * BATCH_RECORDS_MAX) as u64;
/// Sealed intervals shown in the answer to an `open` or a lookup. Count.
pub const SHOWN_SEALS_MAX: usize = 256;
/// Shortest time that a session may ask to live without being kept alive. Milliseconds.
pub const SESSION_TTL_MS_MIN: u64 = 500;
/// Longest time that a lock or a writer may ask to live without being kept alive: somebody waits for its end, or for
/// its place. Milliseconds.
pub const SESSION_TTL_MS_MAX: u64 = 3_600_000;
/// The same for a lease of a user: ten years. Milliseconds.
pub const LEASE_TTL_MS_MAX: u64 = 315_576_000_000;
/// What the keys that end with one session may take together, with 8 bytes more for each: the entry that ends it lists
/// them all. Bytes.
pub const LEASE_KEYS_BYTES_MAX: usize = 256 << 10;
/// Leases that users can have granted at one time. Count.
pub const LEASES_MAX: usize = 200_000;
/// Clients that can hold locks or wait for them at one time. Count.
pub const LOCKS_MAX: usize = 100_000;
/// Clients that can write without a name at one time. Each command of a shell is one, for some seconds. Count.
pub const WRITERS_MAX: usize = 50_000;
/// Scopes that are guarded at one time. Count.
pub const GUARDS_MAX: usize = 4096;
/// Sessions that one request keeps alive. Count.
pub const RENEWALS_MAX: usize = 4096;
/// Items in one page of a list. Count.
pub const LIST_MAX: usize = 512;
/// Names in one page of a list: those of producers, keys or scopes. Bytes.
pub const LIST_NAMES_BYTES_MAX: usize = 32 << 10;
/// Clients whose quota for keys a status shows: those that are closest to their limit. Count.
pub const STATUS_QUOTAS_MAX: usize = 64;
/// Fencing tokens that one request may carry. Count.
pub const TOKENS_MAX: usize = 256;
/// Maximum number of fencing tokens that one client may carry without knowing their scopes. Each write has all of them.
pub const UNSCOPED_TOKENS_MAX: usize = 64;
/// Longest time a request may ask a broker to work on it. Milliseconds.
pub const DEADLINE_MS_MAX: u32 = 600_000;
/// Maximum number of watches and tails that one client has open. Each is a QUIC stream.
pub const SUBSCRIPTIONS_MAX: usize = 16_384;
/// Members that a hello may list. Count.
pub const MEMBERS_MAX: usize = 64;
/// Length of a member's address. Bytes.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Checks a size or count against its limit.
///
/// # Errors
/// Returns [`Refusal::TooLarge`] if `found` exceeds `limit`.
pub fn within(what: Field, found: usize, limit: usize) -> Result<(), Refusal> {
    if found > limit {
        return Err(Refusal::TooLarge { what, found: found as u64, limit: limit as u64 });
    }
    Ok(())
}

/// Names that begin with the byte 0 are reserved.
pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    within(Field::Name, name.len(), NAME_BYTES_MAX)?;
    if name.is_empty() || name.starts_with('\0') {
        return Err(Refusal::Malformed { what: Field::Name });
    }
    Ok(())
}

const _: () = assert!(BATCH_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(BATCH_RECORDS_MAX < BATCH_BYTES_MAX, "the smallest record takes a byte");
const _: () = assert!(KEY_BYTES_MAX < BATCH_BYTES_MAX);
const _: () =
    assert!(KV_BYTES_MAX + BODY_BYTES_MAX < DELIVERY_BYTES_MAX + BODY_BYTES_MAX, "any frame has room for it");
const _: () = assert!(LIST_NAMES_BYTES_MAX + LIST_MAX * 48 < BODY_BYTES_MAX, "a page of a list fits a frame");
const _: () =
    assert!(IN_FLIGHT_BATCHES_MAX * 23 < BODY_BYTES_MAX, "the places of a batch cut otherwise fit a frame");
const _: () = assert!(SHOWN_BATCHES_MAX <= IN_FLIGHT_BATCHES_MAX);
const _: () = assert!(
    TRANSACTION_RESULTS_BYTES_MAX + 64 < KV_BYTES_MAX + BODY_BYTES_MAX,
    "the results and the numbers of a transaction's response fit a frame"
);
