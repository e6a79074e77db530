//! Staged transactions, oldest first.

use sequor_cli_common::{
    exit_codes::CliError,
    reports::transactions::{describe_owner, state_name},
};
use sequor_client::Client;
use serde_json::{Value, json};

use super::{Page, Query};

pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let transactions = client.transactions().list().await?;
    Ok(Page::new(&transactions, query.skip).to_json(|transaction| {
        json!({
            "id": transaction.id.to_string(),
            "owner": describe_owner(transaction),
            "state": state_name(transaction.failure),
            "age_ms": transaction.age_ms,
            "timeout_ms": transaction.timeout_ms,
            "records": transaction.records,
            "bytes": transaction.bytes,
            "topics": transaction.topics,
        })
    }))
}
