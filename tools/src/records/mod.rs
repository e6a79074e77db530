//! The commands for records: `append`, `tail`, `producer` and `trim`.
//!
//! | file | noun |
//! |---|---|
//! | `append.rs`, `append/`, `confirmation.rs` | `append`: the lines of a file, each exactly once, and what became of them |
//! | `input_check.rs`, `past.rs` | whether the input is the same as before |
//! | `form.rs`, `pieces.rs` | how records lie in a stream of bytes, and how they are read from one |
//! | `tail.rs`, `content.rs` | `tail`: the log, as bytes or as JSON |
//! | `producer.rs`, `trim.rs` | names and numbers, listed and closed; the oldest records, forgotten |

pub(crate) mod append;
pub(crate) mod confirmation;
pub(crate) mod form;
pub(crate) mod input_check;
pub(crate) mod past;
pub(crate) mod pieces;
pub(crate) mod producer;
pub mod tail;
pub(crate) mod trim;
