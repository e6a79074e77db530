//! Micro-benchmarks for the individual stages of an append.
//!
//! ```text
//!   cargo bench -p sequor-lab -F micro                     run all (several minutes)
//!   cargo bench -p sequor-lab -F micro -- wal              run those whose names contain `wal`
//!   cargo bench -p sequor-lab -F micro -- --quick          a quick, less precise run
//! ```
//!
//! | file | what is measured |
//! |---|---|
//! | `record_batch.rs` | building a batch, and validating it on arrival |
//! | `block_encoding.rs` | staging entries in the log, and encoding them into a block |
//! | `leader_append_evaluation.rs` | evaluating an append and applying it to the leader's speculative state |
//! | `apply_entry.rs` | applying a committed entry to the state machine |
//! | `wal_write.rs` | writing and syncing a block on a real disk, with each write method |
//! | `shared_workload.rs` | the workload that all of them share |

#![allow(
    missing_docs,
    reason = "a program, not a library; `criterion_group!` makes functions without documentation"
)]

mod apply_entry;
mod block_encoding;
mod leader_append_evaluation;
mod record_batch;
mod shared_workload;
mod wal_write;

use criterion::{criterion_group, criterion_main};

criterion_group!(
    benches,
    record_batch::bench,
    block_encoding::bench,
    leader_append_evaluation::bench,
    apply_entry::bench,
    wal_write::bench
);
criterion_main!(benches);
