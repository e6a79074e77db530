//! What is printed: stdout, stderr and the log, and words and tables for people.

pub mod logging;
pub mod outlet;
pub mod output;
pub mod shell;
pub mod stderr;
pub mod table;
pub mod visible;
pub mod waiting;
pub mod words;
