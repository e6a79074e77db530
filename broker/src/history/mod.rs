//! A history, and the check that it is consistent. A history says what clients were told, what readers received, and
//! what the brokers' logs hold.
//!
//! ```text
//!   clients ─ Invoked, Written, Refused, Unknown … ─┐
//!   readers ─ Read ─────────────────────────────────┼─► Checker ─► Verdict: what was seen, and what was broken
//!   logs    ─ Held, GaveUp, Ended ──────────────────┘
//! ```
//!
//! | file | content |
//! |---|---|
//! | `event.rs` | one thing that happened |
//! | `digest.rs` | the content of records, as numbers that can be added |
//! | `attempts.rs` | the batches that clients sent under one producer's name, and what became of them |
//! | `asked.rs` | random requests about keys |
//! | `keys.rs` | the check of requests about keys, against a simple model |
//! | `keys_broken.rs` | broken promises about keys |
//! | `held.rs` | the log of the first broker |
//! | `recipes.rs` | small versions of locks, groups and unique numbers |
//! | `reading.rs` | turns a broker's log into events |
//! | `violation.rs` | a broken promise |
//! | `checker.rs` | the checker, which compares all of this |
//! | `checker/judgement.rs` | the final check, at the end of a history |
//!
//! Nothing here does I/O, reads a clock, or asks a broker. So a history gets the same verdict during a test, years
//! later from a file, or from a simulator. The checker keeps facts about batches, and none about single records. So
//! ten million records in a million requests need only a few hundred megabytes.
//!
//! # What has to hold
//!
//! 1. Every acknowledged batch lies in every log, at the offsets that its client was told. That client has written
//!    it: there are as many records as clients that were told so.
//! 2. Each (producer, number) is in the log at most once. The numbers of a producer lie there in order. None is left
//!    out, except those that an entry of the log gives up.
//! 3. A client has sent every record in the log, under the epoch that the record carries. The client was not told
//!    that the record will never be written. No record of an old epoch lies behind the opening that gave its name to
//!    a later epoch. Each opening gives a higher epoch.
//! 4. Every batch has the content that was sent under its numbers.
//! 5. Offsets start at 0 and have no gaps. All logs are equal.
//! 6. Each reader received the log, from where it began, without gaps or repeats.
//! 7. The log respects time. Take a record that was acknowledged or read, or an end of the log that a client was
//!    told. Every batch that a client sends later lies behind it. Every later answer about the end of the log is not
//!    before it. The log reaches each end that a client was told. When a client is told that a number is open, nobody
//!    knew before the question that it was used up.
//! 8. If a client was told that a number is sealed, an entry of the log gives it up. If a client was told that a
//!    number is committed, all logs have it.
//! 9. Every request about keys happens atomically, at the revision that the client was told, between the question and
//!    the answer. A watcher receives each change once, in order.
//! 10. Each token is higher than all before it. Only the holder of a lock writes what the lock guards. The positions
//!     of a group form one chain. So do the ranges of unique numbers: no two of them overlap.
//!
//! A batch with an unknown outcome may be in the log once, or not at all.

mod asked;
mod attempts;
mod checker;
mod digest;
mod event;
mod held;
mod keys;
mod keys_broken;
mod reading;
mod recipes;
#[cfg(test)]
mod tests;
mod violation;

pub use self::{
    asked::{KEYS_PREFIX, pair},
    checker::{Checker, Seen, Verdict},
    digest::Digest,
    event::{Asked, Event, KeysEvent, Pair, Place, Run},
    keys_broken::KeysBroken,
    reading::{Events, Reading, session_name},
    recipes::{HELD, IDS, POSITION},
    violation::Violation,
};
