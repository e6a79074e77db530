//! The check of `sequor check` for id sequences that are running out.

use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{humanize::format_count_with_noun, sanitize::sanitize, shell_quoting::quote_word},
};
use sequor_client::{Client, IdSequenceInfo};

use super::finding::{Finding, usage_severity};

/// Reports the sequences that have used most of the ids between their start value and their maximum.
pub(super) async fn check_id_sequences(client: &Client) -> Result<Vec<Finding>, CliError> {
    let sequences = client.id_sequences("").await?;
    Ok(sequences.iter().filter(|sequence| !sequence.is_deleted).filter_map(exhaustion_finding).collect())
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
