//! The checks of `sequor check` for the age of the last backup, and for an unfinished recovery.

use std::time::Duration;

use sequor_cli_common::{
    cluster_status::describe_lost_commits, exit_codes::CliError, terminal::humanize::format_coarse_ms,
};
use sequor_client::{Client, protocol::ClockStatus};

use super::finding::{Finding, Severity};

/// Returns an addition to the summary with the age of the last backup. Adds a warning if that exceeds `age_max`.
pub(super) async fn check_backup_age(
    client: &Client,
    age_max: Option<Duration>,
    findings: &mut Vec<Finding>,
) -> Result<String, CliError> {
    let last = client.cluster().last_backup().await?;
    let now_ms = client.estimated_cluster_time_ms().await?.unsigned_abs();
    let age_ms = last
        .filter(|last| last.started_ms <= now_ms + ClockStatus::SKEW_THRESHOLD_MS)
        .map(|last| now_ms.saturating_sub(last.started_ms));
    let message = match age_ms {
        Some(age_ms) => format!("the last backup is {} old", format_coarse_ms(age_ms)),
        None if last.is_some() => "the last backup has a time in the future, so its age is unknown".into(),
        None => "no backup is recorded".into(),
    };

    if age_max.is_some_and(|max| age_ms.is_none_or(|age_ms| Duration::from_millis(age_ms) > max)) {
        findings.push(Finding::new(
            Severity::Warning,
            &message,
            "run `sequor backup FILE`, and check its schedule",
        ));
    }
    Ok(format!("; {message}"))
}

pub(super) fn lost_commits_finding(holder: u64) -> Finding {
    Finding::new(
        Severity::Critical,
        describe_lost_commits(holder),
        "do not replace that broker or delete its directory: see docs/operations.md#lost-commits",
    )
}

/// Reports what is paused after a restore or lost commits.
pub(super) async fn check_recovery(client: &Client) -> Result<Vec<Finding>, CliError> {
    let finding = client.recovery().status().await?.map(|status| {
        if let Some(holder) = status.state.lost_commits_holder.filter(|_| status.state.is_paused()) {
            return lost_commits_finding(holder.0);
        }
        let (level, message) = if status.state.is_paused() {
            (Severity::Warning, "id sequences or tasks are paused after a restore")
        } else {
            (Severity::Ok, "the recovery is not finished")
        };
        Finding::new(level, message, "`sequor recovery status` shows the next command")
    });
    Ok(finding.into_iter().collect())
}
