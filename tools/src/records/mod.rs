//! The commands for records: `append`, `tail`, `topic`, `retention`, `producer`, `transaction` and `trim`.
//!
//! | file | contents |
//! |---|---|
//! | `append/`, `acks.rs` | `append`: writes each line of a file exactly once, and reports the outcome |
//! | `changed_input_check.rs`, `producer_history.rs` | check that the input matches what the producer wrote before |
//! | `framing.rs`, `input_reader.rs` | the framing of records in a byte stream, and the reader that splits an input |
//! | `tail.rs`, `record_table.rs` | `tail`: prints the log as a table, as bytes or as JSON |
//! | `topic.rs`, `producer.rs`, `trim.rs` | manage topics; inspect and retire producers; delete the oldest records |
//! | `retention.rs` | lists, previews and changes retentions |
//! | `transaction.rs` | lists and aborts staged transactions |

pub(crate) mod acks;
pub(crate) mod append;
pub(crate) mod changed_input_check;
pub(crate) mod framing;
pub(crate) mod input_reader;
pub(crate) mod producer;
pub(crate) mod producer_history;
pub(crate) mod record_table;
pub(crate) mod retention;
pub mod tail;
pub(crate) mod topic;
mod topic_report;
pub(crate) mod transaction;
pub(crate) mod trim;

use sequor_cli_common::reports::decode_errors;
use sequor_client::{Client, stored::DecodeError};

/// Warns of the consumer groups that cannot be decoded, because the brokers do not know which records they need.
fn warn_of_unprotected_groups(errors: &[DecodeError]) {
    decode_errors::warn("a consumer group may have needed what was deleted", errors);
}

/// Like [`warn_of_unprotected_groups`], after a deletion. Ignores a failure: a deletion does not need the right to list
/// groups.
async fn find_and_warn_of_unprotected_groups(client: &Client) {
    if let Ok(lags) = client.groups().lags().await {
        warn_of_unprotected_groups(&lags.decode_errors);
    }
}
