//! Terminal output: stdout, stderr, logging, tables and human-readable formatting.

pub mod buffered_stdout;
pub mod cluster_wait_notice;
pub mod humanize;
pub mod logging;
pub mod output_queue;
pub mod sanitize;
pub mod shell_quoting;
pub mod stderr;
pub mod table;
