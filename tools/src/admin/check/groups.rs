//! The consumer group checks of `sequor check`: trimmed records, dead letters and stalled groups.

use std::{collections::BTreeMap, time::Duration};

use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{humanize::format_ungrouped_count, sanitize::sanitize, shell_quoting},
};
use sequor_client::Client;

use super::{
    extensions::undecodable_value_findings,
    finding::{Finding, Severity},
};
use crate::consumer::{GroupStatus, fetch_group_statuses, format_ms_as_seconds};

/// A group with members counts as stalled if it has pending records and processes none for this long.
const STALL_THRESHOLD: Duration = Duration::from_mins(5);

/// Checks all consumer groups. `wait` is how long records may stay unprocessed in a group that has no members.
pub(super) async fn check_groups(client: &Client, wait: Duration) -> Result<Vec<Finding>, CliError> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let lags = client.groups().lags().await?;
    for status in fetch_group_statuses(client, lags.items).await? {
        groups.entry(status.lag.group.parent_or_own_name().to_owned()).or_default().push(status);
    }
    let findings =
        groups.iter().flat_map(|(group_name, partitions)| check_group(group_name, partitions, wait));
    Ok(findings.chain(undecodable_value_findings(&lags.decode_errors)).collect())
}

/// Checks one group, given the status of each of its partitions.
fn check_group(group_name: &str, all: &[GroupStatus], wait: Duration) -> Vec<Finding> {
    let name = sanitize(group_name);
    let quoted = shell_quoting::quote_path(group_name.as_ref());
    let mut findings = Vec::new();
    let mut report = |level, message: String, advice: String| {
        findings.push(Finding::new(level, format!("the consumer group {name} {message}"), advice));
    };
    let records = |count: fn(&GroupStatus) -> u64, is_counted: fn(&GroupStatus) -> bool| {
        let bound = if all.iter().all(|it| count(it) == 0 || is_counted(it)) { "" } else { "up to " };
        let sum = all.iter().map(count).sum();
        (sum > 0).then(|| format!("{bound}{}", format_ungrouped_count(sum, "record")))
    };

    let missed = records(|it| it.missed_record_count, |it| it.is_missed_count_exact);
    if let Some(missed) = &missed {
        let topic = all[0].lag.group.filter.topic.as_deref();
        let source =
            topic.map_or_else(|| "the log".to_owned(), |topic| format!("the topic {}", sanitize(topic)));
        let message = format!("has lost {missed}: {source} removed them before the group processed them");
        let advice = format!("`sequor consumer seek {quoted} --skip-trimmed` continues without them");
        report(Severity::Critical, message, advice);
    }

    if let Some(dead_letters) = records(|it| it.lag.dead_letters, |_| true) {
        let advice =
            format!("`sequor consumer dead-letters {quoted}` shows the reasons, and --retry retries them");
        report(Severity::Warning, format!("has dead-lettered {dead_letters}"), advice);
    }

    let lags = || all.iter().map(|status| &status.lag);
    let has_members = lags().any(|lag| lag.members > 0);
    let delete = format!("`sequor consumer delete {quoted}` removes a group that is no longer needed");
    let waiting_ms = lags().map(|lag| lag.waiting_ms).max().unwrap_or_default();
    let waits = Duration::from_millis(waiting_ms);
    let waited = format_ms_as_seconds(waiting_ms);
    if let Some(group) = lags().map(|lag| &lag.group).find(|it| it.last_error.is_some() || it.failures > 0) {
        let cause = match &group.last_error {
            Some(fault) => sanitize(fault),
            None => {
                format!(
                    "its next record has failed {}",
                    format_ungrouped_count(group.failures.into(), "time")
                )
            }
        };

        let advice = if has_members {
            "check the output of its command. Its member retries automatically".to_owned()
        } else {
            format!("check the output of its command, and run the group again after fixing it; {delete}")
        };
        report(Severity::Warning, format!("is stuck at offset {}: {cause}", group.position), advice);
    } else if let Some(pending) =
        records(|it| it.lag.records, |it| it.lag.is_exact).filter(|_| missed.is_none())
    {
        if !has_members && waits >= wait {
            let member = if crate::consumer::is_kafka_group(&all[0].lag.group) {
                "Kafka consumer"
            } else {
                "`sequor consumer run`"
            };
            let advice = format!(
                "start its {member}; use `sequor check --group-wait 25h` for groups that run once a day; {delete}"
            );
            let message = format!("has had {pending} to process for {waited}, and has no members");
            report(Severity::Warning, message, advice);
        } else if has_members && waits >= wait.max(STALL_THRESHOLD) {
            let advice = "`sequor consumer list` shows its member. With --timeout, the member kills a command that \
                hangs";
            let message = format!("has {pending} to process, and has been stalled for {waited}");
            report(Severity::Warning, message, advice.into());
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use sequor_client::GroupLag;

    use super::*;

    #[test]
    fn pending_records_warn_only_after_the_wait_threshold() {
        let messages = |members: u64, waiting_s: u64, wait_s: u64| {
            let lag = GroupLag {
                records: 2,
                is_exact: true,
                members,
                waiting_ms: waiting_s * 1000,
                ..GroupLag::default()
            };
            let partitions = [lag.clone(), lag].map(|lag| GroupStatus { lag, ..GroupStatus::default() });
            let findings = check_group("g", &partitions, Duration::from_secs(wait_s));
            findings.into_iter().map(|finding| finding.message).collect::<Vec<_>>()
        };
        assert_eq!(
            messages(0, 3, 0),
            ["the consumer group g has had 4 records to process for 3s, and has no members"]
        );
        assert_eq!(
            messages(1, 300, 0),
            ["the consumer group g has 4 records to process, and has been stalled for 5m"]
        );
        for (members, waiting_s, wait_s) in [(0, 59, 60), (1, 299, 0), (1, 599, 600)] {
            assert_eq!(messages(members, waiting_s, wait_s), [""; 0]);
        }
    }
}
