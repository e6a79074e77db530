//! What is printed: stdout, stderr and the log, and words and tables for people.

pub(crate) mod logging;
pub(crate) mod outlet;
pub mod output;
pub(crate) mod shell;
pub(crate) mod stderr;
pub mod table;
pub mod visible;
pub(crate) mod waiting;
pub mod words;
