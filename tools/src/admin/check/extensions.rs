//! The checks of `sequor check` that apply to every extension: its health reports, and its stored values.

use sequor_cli_common::exit_codes::CliError;
use sequor_client::{
    Client,
    stored::{
        self,
        health::{self, HealthReport},
    },
};

use super::finding::{Finding, Severity};

/// Number of values of each type that are decoded without `--all-values`.
const SAMPLED_VALUES_MAX: u32 = 1000;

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
    Ok(errors.into_iter().map(HealthReport::from).map(to_finding).collect())
}

fn to_finding(HealthReport { message, advice }: HealthReport) -> Finding {
    Finding::new(Severity::Critical, message, advice)
}
