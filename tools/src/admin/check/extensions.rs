//! The checks of `sequor check` that apply to every extension: its health reports, and its stored values.

use sequor_cli_common::{exit_codes::CliError, terminal::shell_quoting::quote_word};
use sequor_client::{
    Client,
    stored::{
        self, DecodeError, DecodeErrorKind,
        health::{self, HealthReport},
        kinds,
    },
};
use serde_json::json;

use super::finding::{Finding, Severity};

/// Number of values of each type that are decoded without `--all-values`.
const SAMPLED_VALUES_MAX: u32 = 1000;
/// Maximum number of undecodable keys that another check reports.
const REPORTED_KEYS_MAX: usize = 5;

/// Reports the problems that extensions have published.
pub(super) async fn check_extension_health(client: &Client) -> Result<Vec<Finding>, CliError> {
    Ok(health::read(client, None).await?.into_values().map(to_finding).collect())
}

/// Reports the first value of each known type that cannot be decoded.
pub(super) async fn check_values_decodable(
    client: &Client,
    reads_all: bool,
) -> Result<Vec<Finding>, CliError> {
    let types =
        [stored::STORED_TYPES, sequor_jobs::STORED_TYPES, sequor_migrate_state::STORED_TYPES].concat();
    let errors =
        stored::find_undecodable_values(&client.kv(), &types, (!reads_all).then_some(SAMPLED_VALUES_MAX))
            .await?;
    Ok(errors.iter().map(undecodable_value_finding).collect())
}

/// Reports the first few keys that another check had to leave out.
pub(super) fn undecodable_value_findings(errors: &[DecodeError]) -> impl Iterator<Item = Finding> {
    errors.iter().take(REPORTED_KEYS_MAX).map(undecodable_value_finding)
}

fn undecodable_value_finding(error: &DecodeError) -> Finding {
    let mut report = HealthReport::from(error.clone());
    if let Some((group, [])) = kinds::GROUP_OFFSET.parse(&error.key) {
        let group = quote_word(group);
        report.advice =
            format!("trims do not protect this group. `sequor consumer delete {group} --yes` deletes it");
    } else if let Ok(key) = str::from_utf8(&error.key)
        && error.kind == DecodeErrorKind::MissingLease
    {
        // The text output of `check` replaces this character.
        let delete = json!({ "then": [["del", key]] }).to_string().replace('|', "\\u007c");
        report.advice = format!("it keeps its lock closed. To delete it, pass `{delete}` to `sequor kv txn`");
    }
    to_finding(report)
}

fn to_finding(HealthReport { message, advice }: HealthReport) -> Finding {
    Finding::new(Severity::Critical, message, advice)
}
