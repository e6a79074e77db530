//! `sequor check`: health checks for monitoring systems, which read the exit code and the first line.
//!
//! The exit codes follow the Nagios plugin convention, and so differ from those of the other commands: 0 is OK, 1
//! warning, 2 critical and 3 unknown.
//!
//! Every finding includes advice. A transient finding, such as an election, disappears by the next check.

mod backups;
mod certificates;
mod connections;
mod disk_space;
mod extensions;
mod finding;
mod groups;
mod id_sequences;
mod jobs;
mod memory;
mod path_mtu;
mod resources;
mod transactions;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use sequor_cli_common::{
    cluster_status::{self, BrokerStatusRow, KnownBrokers, timeout_plus_round_trips},
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_duration},
    terminal::{
        buffered_stdout,
        humanize::{describe_clock_skew, format_ungrouped_count},
        output_queue,
        sanitize::{sanitize, sanitize_lines},
    },
};
use sequor_client::{
    BrokerConnectionError, CarrierKind, Client, ConnectError, RelayRoute,
    protocol::{BrokerHealth, BrokerId, BrokerReadiness, Member, OperationPanicCount},
};
use serde::Serialize;
use tokio::{task::JoinSet, time::sleep};

use self::finding::{Finding, Severity};

/// The Nagios exit code for a check that could not determine the status.
pub(crate) const UNKNOWN: u8 = 3;
/// A broker counts as lagging if it has not applied a committed entry after this long.
const APPLY_LAG_MAX: Duration = Duration::from_secs(1);
pub(crate) const DAY_S: u64 = 86_400;
/// A certificate is due for renewal this many days before it expires.
pub(crate) const EXPIRY_WARNING_DAYS: u64 = 30;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes, following the Nagios convention (the other commands use different ones):
  0 ok    1 warning    2 critical    3 unknown

The first line is a summary. Each further line is a finding, with advice.

Examples:
  sequor --context demo/context.toml check
  sequor check --expiry-days 60 --disk-free 20
  sequor check -o json | jq -r '.findings[].message'")]
pub(crate) struct CheckArgs {
    /// Warn if a certificate expires within this many days.
    #[arg(long, value_name = "DAYS", default_value_t = EXPIRY_WARNING_DAYS)]
    expiry_days: u64,

    /// Warn if a broker's room for more retained data is less than this percentage of its disk.
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=100))]
    disk_free: u64,

    /// Warn if records have waited this long for a consumer group that has no members. For a group with members, the
    /// threshold is at least 5min.
    #[arg(long, value_name = "TIME", default_value = "5min", value_parser = parse_duration)]
    group_wait: Duration,

    /// Warn if a transaction has been open for this long.
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = parse_duration)]
    transaction_age: Duration,

    /// Warn if the last backup is older than this, or if there is none. Without it, the summary only shows the age.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    backup_age: Option<Duration>,

    /// Decode all values in reserved keys, instead of the first 1,000 of each type. The time grows with their number.
    #[arg(long)]
    all_values: bool,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The result of all checks. Also the JSON output.
#[derive(Debug, Serialize)]
struct CheckReport {
    level: Severity,
    summary: String,
    findings: Vec<Finding>,
}

pub(crate) async fn run(args: CheckArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let report = match run_checks(&args, global).await {
        Ok(report) => report,
        Err(CliError::Message { text, causes, .. }) => {
            let causes = causes.iter().map(|cause| format!("  because: {cause}\n")).collect::<String>();
            buffered_stdout::print(&sanitize_lines(&format!("UNKNOWN: {text}\n{causes}")))?;
            return Err(CliError::Code(UNKNOWN));
        }
        Err(other) => return Err(other),
    };

    let printed = buffered_stdout::print_best_effort(&match args.output {
        OutputFormat::Table => report.render_text(),
        OutputFormat::Json => serde_json::to_string(&report).expect("all map keys are strings") + "\n",
    });
    let printed = printed.and_then(|()| output_queue::flush_stdout_blocking());
    if let Err(failure @ CliError::Message { .. }) = printed {
        // Report the error, but do not use the usual exit code 1, which means "warning" to Nagios.
        let _reported = failure.print_to_stderr("sequor");
        return Err(CliError::Code(UNKNOWN));
    }

    match report.level {
        Severity::Ok => Ok(()),
        level => Err(CliError::Code(level as u8)),
    }
}

async fn run_checks(args: &CheckArgs, global: &GlobalArgs) -> Result<CheckReport, CliError> {
    let mut config = connection::load_client_config(global)?;
    let timeout = cluster_status::apply_status_timeouts(&mut config);
    let tls = config.tls.files().expect("a context file has the paths of its certificates");
    let mut findings = certificates::check_own(&tls.cert, &tls.ca, args.expiry_days);
    let summary = match Client::connect(&config).await {
        Ok(client) => {
            let members = KnownBrokers::discover(&client, timeout).await?;
            let rows = members.fetch_status_rows(&client, timeout).await;
            let healths = fetch_health(&client, &members.brokers, timeout).await;
            findings.extend(check_brokers(&rows));
            findings.extend(connections::check_duplicate_processes(&rows));
            findings.extend(rows.iter().filter_map(|row| connections::check_address(&client, row)));

            // A client falls back to TCP on a path that is too small, but the brokers cannot.
            let has_leader = cluster_status::find_quorum_leader(&rows).is_ok();
            let suspects = rows.iter().filter(|row| !has_leader || row.leader.is_none());
            findings.extend(path_mtu::check_path_mtus(suspects.map(|row| &row.address)).await);
            findings.extend(check_health_reports(&rows, &healths, client.wall_clock_ms(), args));
            findings.extend(certificates::check_clients(&healths, &tls.cert, args.expiry_days));

            if let Some(commit_index) = leader_commit_index(&rows)
                .filter(|commit_index| rows.iter().any(|row| is_behind_commit_index(row, *commit_index)))
            {
                sleep(APPLY_LAG_MAX).await;
                let mut later = members.fetch_status_rows(&client, timeout).await;
                let rejected = connections::check_rejected_peers(&rows, &healths);
                later.retain(|row| !rejected.contains_key(&row.id) && !row.is_quarantined);
                findings.extend(check_apply_lag(&later, commit_index));
            }

            // Stored state can only be read from a leader.
            let mut backup = String::new();
            if has_leader {
                let result = check_stored_state(&client, args, &mut findings).await;
                let age = backups::check_backup_age(&client, args.backup_age, &mut findings).await;
                findings.extend(disk_space::describe_usage(&client, &healths).await);
                // Any finding may explain the error, and is more useful.
                if findings.iter().all(|finding| finding.level == Severity::Ok) {
                    result?;
                    backup = age?;
                }
            }
            healthy_summary(&rows) + &describe_relays(&client.health().borrow().relays) + &backup
        }
        // Without valid credentials or a broker address, the cluster's status is unknown.
        Err(error @ (ConnectError::Tls(_) | ConnectError::NoBroker | ConnectError::Socket(_))) => {
            return Err(error.into());
        }
        Err(ConnectError::Unreachable { source: Some(cause), .. })
            if matches!(*cause, BrokerConnectionError::Busy { .. }) =>
        {
            let message =
                "the brokers have reached their connection limit and reject clients, including this one";
            findings.push(Finding::new(Severity::Critical, message, connections::ADVICE_CONNECTION_LIMIT));
            String::new()
        }
        Err(error) => {
            let no_response = cluster_status::describe_no_response(config.brokers.len());
            let message = format!("{no_response} ({})", CliError::from(error));
            findings.push(Finding::new(Severity::Critical, message, ADVICE_UNREACHABLE));
            findings
                .extend(path_mtu::check_path_mtus(config.brokers.iter().map(|broker| &broker.address)).await);
            String::new()
        }
    };
    Ok(CheckReport::new(summary, findings))
}

/// Checks stored values, jobs, consumer groups and extensions. If one check fails, the others still add findings.
async fn check_stored_state(
    client: &Client,
    args: &CheckArgs,
    findings: &mut Vec<Finding>,
) -> Result<(), CliError> {
    let results = tokio::join!(
        extensions::check_values_decodable(client, args.all_values),
        jobs::check_jobs_and_schedules(client),
        groups::check_groups(client, args.group_wait),
        id_sequences::check_id_sequences(client),
        transactions::check_transactions(client, args.transaction_age),
        extensions::check_extension_health(client),
        certificates::check_reported(client, args.expiry_days),
        backups::check_recovery(client),
    );

    let mut first_error = Ok(());
    for result in <[_; 8]>::from(results) {
        let found = match result {
            Ok(found) => found,
            // A value beyond the sample cannot be decoded.
            Err(CliError::Message { exit: CliExitCode::Precondition, text, .. }) => {
                vec![Finding::new(Severity::Critical, text, "`sequor check --all-values` finds others")]
            }
            Err(error) => {
                first_error = first_error.and(Err(error));
                continue;
            }
        };
        let mut known: BTreeSet<_> = findings.iter().map(|finding| finding.message.clone()).collect();
        findings.extend(found.into_iter().filter(|finding| known.insert(finding.message.clone())));
    }

    match first_error {
        // Replace the brokers' error, which names only the ACL rule that the first request lacks, with one that names
        // the rule for the whole check.
        Err(CliError::Message { exit: CliExitCode::NotAllowed, .. }) => Err(CliExitCode::NotAllowed.with_message(
            "this client may not read the status of jobs and groups. An administrator can allow it with `sequor \
             access grant NAME 'read state'`",
        )),
        result => result,
    }
}

const ADVICE_UNREACHABLE: &str = "on the broker's machine, check that `sequor serve` is running, whether its log \
     shows a repair in progress, and that its port is reachable from here (docs/networks.md). If its disk is lost, \
     see docs/operations.md";

impl CheckReport {
    fn new(summary: String, mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
        let level = findings.first().map_or(Severity::Ok, |worst| worst.level);
        let summary = match &findings[..findings.partition_point(|finding| finding.level > Severity::Ok)] {
            [] => summary,
            [only] => only.message.clone(),
            [worst, others @ ..] => format!("{}; and {} more", worst.message, others.len()),
        };
        Self { level, summary, findings }
    }

    fn render_text(&self) -> String {
        // Nagios treats everything after a `|` as performance data.
        let plain = |text: &str| sanitize(text).replace('|', "/");
        let mut text = format!("{}: {}\n", self.level.label(), plain(&self.summary));
        for Finding { level, message, advice } in &self.findings {
            text += &format!("{} {}: {}\n", level.label(), plain(message), plain(advice));
        }
        text
    }
}

/// Requests the health of all brokers concurrently. Brokers that do not respond are omitted.
pub(crate) async fn fetch_health(
    client: &Client,
    brokers: &[Member],
    timeout: Duration,
) -> BTreeMap<u64, BrokerHealth> {
    let mut requests = JoinSet::new();
    let timeout = timeout_plus_round_trips(client, timeout);
    for BrokerId(id) in brokers.iter().map(|broker| broker.id) {
        let client = client.clone();
        requests.spawn(async move {
            Some((id, client.cluster().status(BrokerId(id), timeout).await.ok()?.health))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Returns the summary for a healthy cluster.
fn healthy_summary(rows: &[BrokerStatusRow]) -> String {
    let leader = cluster_status::find_quorum_leader(rows)
        .map_or_else(|_| "no broker".to_owned(), |id| format!("broker {id}"));
    format!("{leader} is the leader, {}", format_ungrouped_count(rows.len() as u64, "broker") + " in total")
}

/// Returns an addition to the summary if this client has needed a relay, which works but is slower.
fn describe_relays(relays: &BTreeMap<BrokerId, RelayRoute>) -> String {
    if relays.is_empty() {
        return String::new();
    }
    let brokers = relays.keys().map(|id| format!("broker {id}")).collect::<Vec<_>>().join(", ");
    let uses_tcp = relays.values().any(|route| route.carrier == CarrierKind::Tcp);
    format!("; this client reaches {brokers} through a relay{}", if uses_tcp { " over TCP" } else { "" })
}

/// Checks that there is a leader, that all brokers respond, and that their state hashes match.
fn check_brokers(rows: &[BrokerStatusRow]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let unreachable_leader = cluster_status::unreachable_leader(rows).map(|row| row.id);
    match cluster_status::find_quorum_leader(rows) {
        Ok(_) => {}
        Err(error @ CliError::Message { exit: CliExitCode::Unreachable, .. }) => {
            findings.push(Finding::new(Severity::Critical, error.to_string(), ADVICE_UNREACHABLE));
            return findings;
        }
        Err(error) if unreachable_leader.is_some() => {
            let advice = "clients on this machine cannot write: check the firewalls and routes from here to that \
                 address; see docs/networks.md";
            findings.push(Finding::new(Severity::Critical, error.to_string(), advice));
        }
        Err(error) => {
            let voters = rows.iter().filter(|row| row.voter);
            let unreachable = voters.clone().filter(|row| !row.reachable).count();
            let all = voters.count();
            let advice = if unreachable > (all - 1) / 2 {
                "the cluster needs a majority to accept writes: start brokers until a majority is running, or \
                     check that they reach each other over UDP, and that this machine reaches them. If a majority is \
                     lost for good, see docs/operations.md#recover-from-quorum-loss"
            } else {
                "the cluster cannot accept writes, although a majority is running: check that the brokers can \
                     reach each other over UDP. If their addresses have changed, see \
                     docs/operations.md#change-all-addresses"
            };
            findings.push(Finding::new(Severity::Critical, error.to_string(), advice));
        }
    }

    for row in rows.iter().filter(|row| !row.reachable && Some(row.id) != unreachable_leader) {
        if let Some(progress) = row.snapshot {
            let message = format!("broker {} is receiving a snapshot ({progress})", row.id);
            let advice = if progress.is_disk_full {
                "the leader reclaims its garbage. If this lasts, enlarge the volume, or retain less data"
            } else {
                "it does not vote until the transfer is complete, so keep the other brokers running"
            };
            findings.push(Finding::new(Severity::Warning, message, advice));
            continue;
        }
        let message = format!("broker {} is unreachable at {}", row.id, row.address);
        findings.push(Finding::new(Severity::Warning, message, ADVICE_UNREACHABLE));
    }

    if let Err(error) = cluster_status::check_no_divergence(rows) {
        findings.push(Finding::new(
            Severity::Critical,
            error.to_string(),
            "see docs/operations.md#diverged-states",
        ));
    }
    findings
}

/// Checks the health that each broker reports: connections, readiness, disk space, certificates, clocks and limits.
fn check_health_reports(
    rows: &[BrokerStatusRow],
    healths: &BTreeMap<u64, BrokerHealth>,
    own_ms: i64,
    args: &CheckArgs,
) -> Vec<Finding> {
    let leader = cluster_status::find_quorum_leader(rows).ok();
    let rejected = connections::check_rejected_peers(rows, healths);
    let mut findings: Vec<_> = rejected.values().cloned().collect();
    findings.extend(leader.and_then(|leader| disk_space::check_write_quorum(rows, healths, leader)));
    let are_appends_rejected =
        leader.is_some_and(|leader| disk_space::are_appends_rejected(rows, healths, leader));
    for (id, health) in healths {
        findings.extend(disk_space::check_can_serve_snapshot(*id, health));
        findings.extend(connections::check_client_connections(*id, &health.connections));
        findings.extend(check_panics_and_checkpoint(*id, health));
        findings.extend(memory::check_memory(*id, &health.usage));
        findings.extend(health.starvation_delay_ms.map(|delay_ms| cpu_starvation_finding(*id, delay_ms)));
        let severity_for_broker = if leader == Some(*id) { Severity::Critical } else { Severity::Warning };
        // Skip brokers that are already reported as unreachable or as rejected by their peers.
        if !rows.iter().any(|row| row.id == *id && !row.reachable) && !rejected.contains_key(id) {
            findings.extend(check_readiness(*id, health.readiness, severity_for_broker, leader.is_some()));
        }

        let is_full = matches!(health.readiness, BrokerReadiness::Full(_));
        let low_space = disk_space::check_room(*id, health, args.disk_free, are_appends_rejected);
        findings.extend(disk_space::check_log_pins(*id, health, is_full || low_space.is_some()));
        findings.extend(low_space.filter(|_| !is_full));
        findings.extend(certificates::check_broker(*id, &health.certificates, args.expiry_days));
    }
    // All brokers have the same state, but the leader's is the most recent. The leader also defines the cluster's time.
    let reference = leader.and_then(|id| healths.get(&id)).or_else(|| healths.values().next());
    let own = reference.map(|health| ("this machine".to_owned(), own_ms - health.clock.now_ms));
    let clocks = healths.iter().map(|(id, health)| (format!("broker {id}"), health.clock.ahead_ms));
    findings.extend(clocks.chain(own).filter_map(|(subject, ahead_ms)| check_clock_skew(&subject, ahead_ms)));
    findings.extend(reference.into_iter().flat_map(|health| resources::check_resources(&health.usage)));

    findings
}

/// Reports the operations that panicked in a broker, and a failed checkpoint.
fn check_panics_and_checkpoint(id: u64, health: &BrokerHealth) -> impl Iterator<Item = Finding> {
    let panics = health.panics.iter().map(move |OperationPanicCount { operation, count }| {
        let message =
            format!("the operation {operation} has caused {} in broker {id}", format_ungrouped_count(*count, "panic"));
        let advice = "this is a bug in sequor, and the operation changed nothing. Please report it with the details \
             from the broker's log. Restarting the broker resets the count";
        Finding::new(Severity::Critical, message, advice)
    });

    let checkpoint = health.checkpoint_error.iter().map(move |error| {
        let advice = "until a checkpoint succeeds, the broker cannot free its log, and startup takes longer: see \
             docs/limits.md";
        Finding::new(Severity::Warning, format!("the last checkpoint of broker {id} failed: {error}"), advice)
    });
    panics.chain(checkpoint)
}

/// Reports a broker that is starved of CPU.
fn cpu_starvation_finding(id: u64, delay_ms: u64) -> Finding {
    let message = format!("broker {id} is starved of CPU: it repeatedly waits for about {delay_ms} ms");
    let advice = "raise its CPU limit, or move other programs off its machine; see docs/failures.md";
    Finding::new(Severity::Warning, message, advice)
}

/// Reports a clock that is far from the cluster's time.
fn check_clock_skew(subject: &str, ahead_ms: i64) -> Option<Finding> {
    let message = format!("the clock of {subject} is {} that of the brokers", describe_clock_skew(ahead_ms)?);
    let advice = "synchronize it, preferably with NTP; it has no effect as long as the clocks of a majority of the \
         brokers are correct";
    Some(Finding::new(Severity::Warning, message, advice))
}

fn check_readiness(
    id: u64,
    readiness: BrokerReadiness,
    level: Severity,
    has_leader: bool,
) -> Option<Finding> {
    let (message, advice) = match readiness {
        BrokerReadiness::Ready => return None,
        // The lack of a leader is already reported.
        BrokerReadiness::NoLeader if !has_leader => return None,
        BrokerReadiness::Quarantined => return Some(backups::lost_commits_finding(id)),
        BrokerReadiness::NoLeader => (
            format!("broker {id} has no leader"),
            "check that it can reach the other brokers over UDP".to_owned(),
        ),
        BrokerReadiness::CatchingUp => (
            format!("broker {id} is catching up with the log"),
            "wait, and do not restart another broker until it has caught up".to_owned(),
        ),
        BrokerReadiness::DiskStalled => {
            (format!("the disk of broker {id} is not responding"), "check its disk".to_owned())
        }
        BrokerReadiness::Preparing => (
            format!("broker {id} is preallocating its first segments"),
            "wait; this takes seconds".to_owned(),
        ),
        BrokerReadiness::Full(lacking) => (
            format!("the log of broker {id} cannot grow: {}", lacking.exhaustion_message()),
            "writes need a leader and a quorum with space: see docs/failures.md#full-disks-and-exhausted-resources"
                .to_owned(),
        ),
    };
    Some(Finding::new(level, message, advice))
}

fn leader_commit_index(rows: &[BrokerStatusRow]) -> Option<u64> {
    let leader = cluster_status::find_quorum_leader(rows).ok()?;
    rows.iter().find(|row| row.id == leader)?.commit
}

fn is_behind_commit_index(row: &BrokerStatusRow, commit_index: u64) -> bool {
    row.applied.is_some_and(|applied| applied < commit_index)
}

/// Reports the brokers that still have not applied `commit_index`, which was the leader's commit index
/// [`APPLY_LAG_MAX`] ago.
fn check_apply_lag(rows: &[BrokerStatusRow], commit_index: u64) -> Vec<Finding> {
    let behind = rows.iter().filter(|row| is_behind_commit_index(row, commit_index));
    let finding = |row: &BrokerStatusRow| {
        let applied = row.applied.unwrap_or_default();
        let message =
            format!("broker {} is behind: it is at entry {applied} of at least {commit_index}", row.id);
        let advice = "compare its disk and network with those of the other brokers; do not restart another broker \
             until it has caught up";
        Finding::new(Severity::Warning, message, advice)
    };
    behind.map(finding).collect()
}

/// Returns the current time in seconds since the Unix epoch.
pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{
        CertificateExpiry, CertificateKind, ClockStatus, ConnectionStats, DiskSpace, RaftRole,
        RetentionStatus, SegmentResourceKind, SpacePressure, SpaceStatus,
    };

    use super::*;

    const ARGS: CheckArgs = CheckArgs {
        all_values: false,
        expiry_days: 30,
        backup_age: None,
        disk_free: 10,
        group_wait: Duration::ZERO,
        transaction_age: Duration::ZERO,
        output: OutputFormat::Table,
    };

    /// Returns the rows of three brokers, with broker 1 as the leader. The brokers in `unreachable` are unreachable.
    fn three_broker_rows(unreachable: &[u64]) -> Vec<BrokerStatusRow> {
        let row = |id| {
            let is_reachable = !unreachable.contains(&id);
            BrokerStatusRow {
                duplicate_processes: Vec::new(),
                is_ready: true,
                is_quarantined: false,
                id,
                address: format!("10.0.0.{id}:7400"),
                version: None,
                snapshot: None,
                role: is_reachable.then_some(if id == 1 { RaftRole::Leader } else { RaftRole::Follower }),
                term: is_reachable.then_some(4),
                leader: is_reachable.then_some(1),
                last_index: is_reachable.then_some(90),
                commit: is_reachable.then_some(90),
                applied: is_reachable.then_some(90),
                end_offset: is_reachable.then_some(80),
                exhausted: None,
                reachable: is_reachable,
                voter: true,
                counters: None,
                hashes: Vec::new(),
                feature_levels: None,
                diverged_followers: Vec::new(),
            }
        };
        (1..=3).map(row).collect()
    }

    fn finding_messages(findings: Vec<Finding>) -> Vec<String> {
        findings.into_iter().map(|finding| format!("{} {}", finding.level.label(), finding.message)).collect()
    }

    #[test]
    fn unreachable_broker_is_a_warning_and_no_leader_is_critical() {
        assert_eq!(finding_messages(check_brokers(&three_broker_rows(&[]))), [""; 0]);
        assert_eq!(
            finding_messages(check_brokers(&three_broker_rows(&[3]))),
            ["WARNING broker 3 is unreachable at 10.0.0.3:7400"]
        );
        let lost = check_brokers(&three_broker_rows(&[2, 3]));
        assert_eq!(lost[0].level, Severity::Critical);
        assert!(lost[0].advice.contains("start brokers until a majority is running"), "{lost:?}");
        assert_eq!(
            finding_messages(check_brokers(&three_broker_rows(&[1, 2, 3]))),
            ["CRITICAL none of 3 brokers responds"]
        );

        let leaderless =
            three_broker_rows(&[1]).into_iter().map(|row| BrokerStatusRow { leader: None, ..row });
        let split = check_brokers(&leaderless.collect::<Vec<_>>());
        assert!(split[0].advice.contains("reach each other over UDP"), "a majority runs: {split:?}");
    }

    #[test]
    fn leader_that_only_its_followers_reach_is_the_only_finding() {
        let findings = check_brokers(&three_broker_rows(&[1]));
        assert!(findings[0].advice.contains("from here to that address"), "{findings:?}");
        assert_eq!(
            finding_messages(findings),
            [
                "CRITICAL broker 1 is the leader according to its followers, but this client cannot reach it at \
              10.0.0.1:7400"
            ]
        );
    }

    fn sample_health(readiness: BrokerReadiness, free: u64) -> BrokerHealth {
        BrokerHealth {
            readiness,
            disk_space: Some(DiskSpace { free, size: 1000 << 20 }),
            certificates: vec![CertificateExpiry {
                kind: CertificateKind::Broker,
                expires: now_s() + 10 * DAY_S + 60,
            }],
            usage: Vec::new(),
            panics: Vec::new(),
            checkpoint_error: None,
            starvation_delay_ms: None,
            retention: RetentionStatus {
                pins: Vec::new(),
                is_reclaiming: false,
                has_usable_checkpoint: true,
                space: None,
                relocated_bytes: 0,
            },
            clock: ClockStatus { now_ms: 0, ahead_ms: 0 },
            connections: ConnectionStats { clients_max: 1000, ..ConnectionStats::default() },
        }
    }

    /// Returns the health of a broker whose log fills 95 % of its disk.
    fn health_with_live_data(live_mib: u64, pressure: SpacePressure) -> BrokerHealth {
        let mut health = sample_health(BrokerReadiness::Ready, 50 << 20);
        health.certificates.clear();
        health.retention.space = Some(SpaceStatus {
            live_bytes: live_mib << 20,
            live_bytes_max: 750 << 20,
            growth_bytes_per_hour: 10 << 20,
            pressure,
        });
        health
    }

    #[test]
    fn space_pressure_is_critical_only_while_appends_are_rejected() {
        let level = |pressure, brokers: &[u64], down: &[u64]| {
            let healths = brokers.iter().map(|id| (*id, health_with_live_data(600, pressure))).collect();
            let findings = check_health_reports(&three_broker_rows(down), &healths, 0, &ARGS);
            findings.iter().map(|finding| finding.level).max()
        };
        assert_eq!(level(SpacePressure::Short, &[1, 2, 3], &[]), None);
        for pressure in [SpacePressure::Backpressure, SpacePressure::Full] {
            assert_eq!(level(pressure, &[2], &[]), Some(Severity::Warning));
            assert_eq!(level(pressure, &[1], &[]), Some(Severity::Critical));
            assert_eq!(level(pressure, &[2, 3], &[]), Some(Severity::Critical));
            assert_eq!(level(pressure, &[2], &[3]), Some(Severity::Critical));
        }
    }

    #[test]
    fn full_follower_is_critical_once_the_other_follower_is_down() {
        let full = sample_health(BrokerReadiness::Full(SegmentResourceKind::Disk), 0);
        let healths = BTreeMap::from([(1, sample_health(BrokerReadiness::Ready, 500 << 20)), (2, full)]);
        let found =
            |down| finding_messages(check_health_reports(&three_broker_rows(down), &healths, 0, &ARGS));
        assert_eq!(found(&[3])[0], "CRITICAL only 1 of 3 voters can write to the log, which is no quorum");
        assert!(found(&[]).iter().all(|finding| finding.starts_with("WARNING")));
    }

    #[test]
    fn broker_without_a_usable_checkpoint_is_critical() {
        let mut stuck = sample_health(BrokerReadiness::Ready, 500 << 20);
        stuck.retention.has_usable_checkpoint = false;
        let found = finding_messages(check_health_reports(
            &three_broker_rows(&[]),
            &BTreeMap::from([(2, stuck)]),
            0,
            &ARGS,
        ));
        assert!(found[0].starts_with("CRITICAL broker 2 cannot serve a backup"), "{found:?}");
    }

    #[test]
    fn full_disk_on_the_leader_is_critical_and_low_space_is_a_warning() {
        let full = BrokerReadiness::Full(SegmentResourceKind::Disk);
        let healths = BTreeMap::from([
            (1, sample_health(full, 0)),
            (2, sample_health(full, 0)),
            (3, health_with_live_data(660, SpacePressure::Short)),
        ]);
        let found = finding_messages(check_health_reports(&three_broker_rows(&[]), &healths, 0, &ARGS));
        let expires = |id| format!("WARNING the certificate of broker {id} expires in 10 days");
        assert_eq!(
            found,
            [
                "CRITICAL the log of broker 1 cannot grow: its disk is full".to_owned(),
                expires(1),
                "WARNING the log of broker 2 cannot grow: its disk is full".to_owned(),
                expires(2),
                "WARNING broker 3 is low on disk space: it retains 660.00 MiB of at most 750.00 MiB, and the rest \
                 lasts about 9 h if the recent growth of 10.00 MiB per hour continues".to_owned(),
            ]
        );
    }

    #[test]
    fn clock_skew_warning_names_the_broker() {
        let messages = |ahead_ms| check_clock_skew("broker 3", ahead_ms).map(|finding| finding.message);
        assert_eq!(
            messages(864_000_000).unwrap(),
            "the clock of broker 3 is 10days ahead of that of the brokers"
        );
        assert_eq!(messages(-900), None);
    }

    #[test]
    fn broker_that_has_not_applied_the_leaders_commit_is_behind() {
        let mut rows = three_broker_rows(&[3]);
        assert!(check_apply_lag(&rows, 90).is_empty());
        rows[1].applied = Some(40);
        assert_eq!(
            finding_messages(check_apply_lag(&rows, 90)),
            ["WARNING broker 2 is behind: it is at entry 40 of at least 90"]
        );
    }

    #[test]
    fn summary_shows_the_worst_finding_and_escapes_pipes() {
        let warning = Finding::new(Severity::Warning, "a | b", "c");
        let critical = Finding::new(Severity::Critical, "d", "e");
        let text = CheckReport::new(String::new(), vec![warning, critical]).render_text();
        assert_eq!(text, "CRITICAL: d; and 1 more\nCRITICAL d: e\nWARNING a / b: c\n");
        assert_eq!(CheckReport::new("well".to_owned(), Vec::new()).render_text(), "OK: well\n");
        let note = Finding::new(Severity::Ok, "f", "g");
        assert_eq!(CheckReport::new("well".to_owned(), vec![note]).render_text(), "OK: well\nOK f: g\n");
    }
}
