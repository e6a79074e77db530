//! Consumer groups: each record is processed once.

mod commit_limits;
pub(crate) mod consumer;
pub(crate) mod consumer_builder;
pub(crate) mod consumer_terms;
pub(crate) mod consumer_transaction;
pub(crate) mod dead_letter;
pub(crate) mod error;
pub(crate) mod group;
pub(crate) mod handler_loop;
pub(crate) mod lag;
mod member_tail;
pub(crate) mod membership;
mod partition_buffer;
mod partition_tasks;
pub(crate) mod partitions;
pub(crate) mod provenance_headers;
mod shared_reads;
mod term_options;
pub(crate) mod trim;
mod trim_recovery;
mod uncommitted_records;
