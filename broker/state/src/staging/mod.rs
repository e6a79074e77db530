//! Staged transactions: batches that are in the log without offsets, until one entry commits them by reference.
//!
//! The state has no item for each batch. Like those of a topic, staged batches are chained in the log, and the state
//! has the end of each *run*: up to 256 batches or 256 KiB of one producer and topic.
//!
//! ```text
//!   log     batch ◄┄┄ batch ◄┄┄┄┄┄ batch      batch ◄┄┄┄ batch      │ Commit │ Placement │ Placement │ ChangeStaged │
//!                                    ▲                     ▲                       │           │
//!                                    └─────────────────────┼───────────────────────┘           │
//!                                                          └───────────────────────────────────┘
//! ```
//!
//! The commit has one [`Placement`](crate::ops::Placement) for each run, which gives the run its offsets. In the chains
//! of its topic and its producer, a placement stands for the batches of its run.
//!
//! | file | content |
//! |---|---|
//! | `table.rs` | the transactions, with their parts and runs |
//! | `filter_counts.rs` | what the commit adds to the lag of consumer groups |
//! | `actions.rs` | the evaluation of a transaction's ops that open, commit and abort |

mod actions;
pub(crate) mod filter_counts;
mod hashed_map;
pub mod table;
