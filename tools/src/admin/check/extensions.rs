//! The checks of `sequor check` that apply to every extension: its health reports, and its stored values.

use sequor_cli_common::{exit_codes::CliError, terminal::humanize::format_timestamp};
use sequor_client::{
    Client,
    stored::{
        self,
        health::{self, ObjectHealth, Problem},
    },
};

use super::finding::{Finding, Severity};

/// Number of values of each type that are decoded without `--all-values`.
const SAMPLED_VALUES_MAX: u32 = 1000;

/// Reports the problems that extensions have published, and their objects that are not running.
pub(super) async fn check_extension_health(client: &Client) -> Result<Vec<Finding>, CliError> {
    let objects = health::read(client, None).await?;
    let problems = objects.into_iter().flat_map(|object| [liveness_problem(&object), object.report.problem]);
    Ok(problems.flatten().map(to_finding).collect())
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
    Ok(errors.into_iter().map(Problem::from).map(to_finding).collect())
}

fn liveness_problem(object: &ObjectHealth) -> Option<Problem> {
    let ObjectHealth { namespace, name, .. } = object;
    let liveness = object.report.liveness.as_ref()?;
    let (state, advice) = match &object.lock_holder {
        None => ("has not been running", liveness.start_advice.clone()),
        Some(holder) if object.heartbeat_age_s >= liveness.timeout_s => {
            ("has made no progress", format!("check the output of {holder}"))
        }
        Some(_) => return None,
    };

    let since = format_timestamp(object.last_heartbeat_unix_ms);
    Some(Problem::warning(
        format!("the {namespace} {name} {state} since {since}. {}", liveness.impact),
        advice,
    ))
}

fn to_finding(Problem { is_critical, message, advice }: Problem) -> Finding {
    Finding::new(if is_critical { Severity::Critical } else { Severity::Warning }, message, advice)
}
