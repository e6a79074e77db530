//! What `check` says of consumer groups: records without a result, and groups that do not get on.

use std::{collections::BTreeMap, time::Duration};

use sequor_client::Client;

use super::finding::{Finding, Level};
use crate::consumer::{Standing, all_lags, standings, time};
use sequor_cli_common::{exit::Failure, terminal::{shell, visible::visible, words::plain_count}};

/// How long a member may have records and process none.
const HANGS_AFTER: Duration = Duration::from_mins(5);

/// What is wrong with the groups of a cluster. Records may `wait` so long for a group that nobody runs.
pub(super) async fn look(client: &Client, wait: Duration) -> Result<Vec<Finding>, Failure> {
    let mut families = BTreeMap::<_, Vec<_>>::new();
    for standing in standings(client, all_lags(client).await?).await? {
        families.entry(standing.lag.group.family().to_owned()).or_default().push(standing);
    }
    Ok(families.iter().flat_map(|(family, partitions)| judge(family, partitions, wait)).collect())
}

/// What is wrong with a group, or with all partitions of one.
fn judge(family: &str, all: &[Standing], wait: Duration) -> Vec<Finding> {
    let (name, word) = (visible(family), shell::word(family.as_ref()));
    let mut findings = Vec::new();
    let mut find = |level, what: String, advice: String| {
        findings.push(Finding::new(level, format!("the consumer group {name} {what}"), advice));
    };
    let records = |count: fn(&Standing) -> u64, is_counted: fn(&Standing) -> bool| {
        let most = if all.iter().all(|it| count(it) == 0 || is_counted(it)) { "" } else { "up to " };
        let sum = all.iter().map(count).sum();
        (sum > 0).then(|| format!("{most}{}", plain_count(sum, "record")))
    };
    let missed = records(|it| it.missed, |it| it.is_missed_counted);
    if let Some(missed) = &missed {
        let what = format!("has lost {missed}: the log was trimmed before the group had processed them");
        let advice = format!("`sequor consumer seek {word} --skip-trimmed` lets it go on without them");
        find(Level::Critical, what, advice);
    }
    if let Some(aside) = records(|it| it.lag.set_aside, |_| true) {
        let advice = format!("`sequor consumer set-aside {word}` says why, and --retry has them tried again");
        find(Level::Warning, format!("has set aside {aside}, without a result"), advice);
    }
    let lags = || all.iter().map(|standing| &standing.lag);
    let has_members = lags().any(|lag| lag.members > 0);
    let delete = format!("`sequor consumer delete {word}` removes a group that nobody needs");
    let waiting_ms = lags().map(|lag| lag.waiting_ms).max().unwrap_or_default();
    let (waits, waited) = (Duration::from_millis(waiting_ms), time(waiting_ms));
    if let Some(group) = lags().map(|lag| &lag.group).find(|it| it.fault.is_some() || it.failures > 0) {
        let why = match &group.fault {
            Some(fault) => visible(fault),
            None => format!("its record has failed {}", plain_count(group.failures.into(), "time")),
        };
        let advice = match has_members {
            true => "see what its command says. Its member tries again by itself".to_owned(),
            false => {
                format!("see what its command says, and run the group again when that is mended; {delete}")
            }
        };
        find(Level::Warning, format!("stands at offset {}: {why}", group.position), advice);
    } else if let Some(open) =
        records(|it| it.lag.records, |it| it.lag.is_counted).filter(|_| missed.is_none())
    {
        if !has_members && waits >= wait {
            let advice = format!(
                "start its `sequor consumer run`; `sequor check --group-wait 25h` has patience with groups that run \
                 once a day; {delete}"
            );
            let what = format!("has had {open} to process for {waited}, and nobody runs it");
            find(Level::Warning, what, advice);
        } else if has_members && waits >= wait.max(HANGS_AFTER) {
            let advice =
                "`sequor consumer list` names its member. With --timeout, it ends a command that hangs";
            let what = format!("has {open} to process, and has stood still for {waited}");
            find(Level::Warning, what, advice.into());
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use sequor_client::Lag;

    use super::*;

    #[test]
    fn records_may_wait_for_a_while() {
        let said = |members: u64, waiting_s: u64, wait_s: u64| {
            let lag =
                Lag { records: 2, is_counted: true, members, waiting_ms: waiting_s * 1000, ..Lag::default() };
            let partitions = [lag.clone(), lag].map(|lag| Standing { lag, ..Standing::default() });
            let findings = judge("g", &partitions, Duration::from_secs(wait_s));
            findings.into_iter().map(|finding| finding.what).collect::<Vec<_>>()
        };
        assert_eq!(
            said(0, 3, 0),
            ["the consumer group g has had 4 records to process for 3s, and nobody runs it"]
        );
        assert_eq!(
            said(1, 300, 0),
            ["the consumer group g has 4 records to process, and has stood still for 5m"]
        );
        for (members, waiting_s, wait_s) in [(0, 59, 60), (1, 299, 0), (1, 599, 600)] {
            assert_eq!(said(members, waiting_s, wait_s), [""; 0]);
        }
    }
}
