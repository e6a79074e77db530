//! The checks of `sequor check` for id sequences that are running out, or whose reservations could repeat ids.

use std::collections::BTreeSet;

use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{humanize::format_count_with_noun, sanitize::sanitize, shell_quoting::quote_word},
};
use sequor_client::{
    Client, IdSequenceError, IdSequenceInfo, KvError, RangeQuery,
    stored::{is_valid_object_name, kinds::ID_RESERVATION},
};

use super::{
    extensions::undecodable_value_findings,
    finding::{Finding, Severity, usage_severity},
};
use crate::id_sequences::invalid_reservation_advice;

/// Reports the sequences that have used most of the ids between their start value and their maximum, and invalid
/// reservations.
pub(super) async fn check_id_sequences(client: &Client) -> Result<Vec<Finding>, CliError> {
    let sequences = client.id_sequences("").await?;
    let live = sequences.items.iter().filter(|sequence| !sequence.is_deleted);
    let mut findings: Vec<_> = live.filter_map(exhaustion_finding).collect();
    findings.extend(undecodable_value_findings(&sequences.decode_errors));

    let keys = client.kv().all(RangeQuery::new(ID_RESERVATION.all_keys()).keys_only()).await?.page.items;
    let names: BTreeSet<_> =
        keys.iter().filter_map(|item| Some(ID_RESERVATION.parse(&item.key)?.0)).collect();
    for name in names.into_iter().filter(|name| is_valid_object_name(name)) {
        match client.ids(name).audit_reservations().await {
            Err(ref error @ IdSequenceError::InvalidStoredReservation { ref reservation, .. }) => {
                let advice = invalid_reservation_advice(name, reservation);
                findings.push(Finding::new(Severity::Critical, error.to_string(), advice));
            }
            Err(IdSequenceError::Kv(KvError::Decode(error))) => {
                findings.extend(undecodable_value_findings(&[error]));
            }
            // The list has reported the counter.
            Err(IdSequenceError::CorruptCounter { .. }) => {}
            audited => audited?,
        }
    }
    Ok(findings)
}

fn exhaustion_finding(
    IdSequenceInfo { name, start, next, max, remaining, .. }: &IdSequenceInfo,
) -> Option<Finding> {
    let used = next.saturating_sub(*start);
    Some(Finding::new(
        usage_severity(used, used + remaining)?,
        format!(
            "the id sequence {} has {} left up to its maximum {max}",
            sanitize(name),
            format_count_with_noun(*remaining, "ID")
        ),
        format!(
            "widen the columns that store its IDs, and then run `sequor ids alter {} --max ID`",
            quote_word(name)
        ),
    ))
}
