//! Id sequences. Ids are strings, because JavaScript rounds numbers above 2^53.

use sequor_cli_common::exit_codes::CliError;
use sequor_client::{Client, IdSequenceError, IdSequenceInfo, KvError, Listing};
use serde_json::{Value, json};

use super::{Page, Query, with_decode_errors};

pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let Listing { items: mut sequences, mut decode_errors } = client.id_sequences(&query.prefix).await?;
    sequences.retain(|sequence| !sequence.is_deleted);
    let mut page = Page::new(&sequences, query.skip).to_json(to_json);
    match are_ids_paused(client).await {
        Err(KvError::Decode(error)) => decode_errors.push(error),
        is_paused => page["are_ids_paused"] = is_paused?.into(),
    }
    Ok(with_decode_errors(page, &decode_errors))
}

/// Returns a sequence, and one page of its unconfirmed ranges.
pub(super) async fn describe(client: &Client, query: &Query) -> Result<Value, CliError> {
    let status = match client.ids(&query.name).describe().await {
        Err(IdSequenceError::NotFound { .. }) => return Ok(Value::Null),
        described => described?,
    };
    let reserved = status.reserved.iter().map(|ids| (ids, "reserved"));
    let ranges: Vec<_> = reserved.chain(status.free.iter().map(|ids| (ids, "free"))).collect();
    let ranges = Page::new(&ranges, query.skip).to_json(|(ids, state)| {
        json!({ "first": ids.start.to_string(), "last": (ids.end - 1).to_string(), "state": state })
    });
    let is_paused = are_ids_paused(client).await?;
    Ok(json!({ "sequence": to_json(&status.info), "ranges": ranges, "are_ids_paused": is_paused }))
}

async fn are_ids_paused(client: &Client) -> Result<bool, KvError> {
    Ok(client.recovery().status().await?.is_some_and(|status| status.state.are_ids_paused))
}

fn to_json(sequence: &IdSequenceInfo) -> Value {
    json!({
        "name": sequence.name,
        "start": sequence.start.to_string(),
        "next": sequence.next.to_string(),
        "max": sequence.max.to_string(),
        "remaining": sequence.remaining.to_string(),
    })
}
