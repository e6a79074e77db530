//! `sequor check`: is the cluster well? For monitors, which read the exit code and the first line.
//!
//! Nagios and its relatives run a command now and then. It ends with 0 if all is well, 1 for a warning, 2 if something
//! is critical, and 3 if it cannot tell. So these codes are not those of the other commands.
//!
//! Every finding says what to do about it. One that needs no hand, such as an election, is gone at the next look.

mod callers;
mod captures;
mod finding;
mod groups;
mod jobs;

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use sequor_broker::io::tls::certificate::expires;
use sequor_client::{
    Client, Config, ConnectError, LinkError,
    protocol::{BrokerHealth, BrokerId, Certified, Member, OperationPanics, Readiness, Usage},
};
use serde::Serialize;
use tokio::{task::JoinSet, time::sleep};

use self::finding::{Finding, Level, level_of_use};
use sequor_cli_common::{global::{Global, Shape, duration}, exit::{Exit, Failure}, cluster_status::{self, ANSWER_TIMEOUT, Members, Row}, remote, terminal::{outlet, output, visible::{visible, visible_lines}, words::{clock_differs, plain_count}}};

/// The exit code of a monitor's command that could not find out how it is.
pub(crate) const UNKNOWN: u8 = 3;
/// A broker has applied what was committed this long ago.
const APPLIED_WITHIN: Duration = Duration::from_secs(1);
pub(crate) const DAY_S: u64 = 86_400;
/// So long before its end a certificate is to be renewed. Days.
pub(crate) const EXPIRY_DAYS: u64 = 30;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit codes, as monitors such as Nagios expect them. Those of the other commands differ:
  0 ok    1 warning    2 critical    3 unknown

The first line sums up. Each further line is a finding, with what to do about it.

Examples:
  sequor --context demo/context.toml check
  sequor check --expiry-days 60 --disk-free 20
  sequor check -o json | jq -r '.findings[].what'")]
pub(crate) struct CheckArgs {
    /// Warn if a certificate expires within this many days.
    #[arg(long, value_name = "DAYS", default_value_t = EXPIRY_DAYS)]
    expiry_days: u64,

    /// Warn if a broker's disk has less than this percentage free.
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u64).range(0..=100))]
    disk_free: u64,

    /// Warn if records have waited so long for a consumer group that nobody runs. A group that has a member
    /// gets this time, too, but at least 5min.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = duration)]
    group_wait: Duration,

    /// How to print the findings.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// What is found out, and said.
#[derive(Debug, Serialize)]
struct Report {
    level: Level,
    summary: String,
    findings: Vec<Finding>,
}

pub(crate) async fn run(args: CheckArgs, global: &Global) -> Result<(), Failure> {
    let report = match look(&args, global).await {
        Ok(report) => report,
        Err(Failure::Told { text, causes, .. }) => {
            let causes = causes.iter().map(|cause| format!("  because: {cause}\n")).collect::<String>();
            output::print(&visible_lines(&format!("UNKNOWN: {text}\n{causes}")))?;
            return Err(Failure::Code(UNKNOWN));
        }
        Err(other) => return Err(other),
    };
    let printed = output::tell(&match args.output {
        Shape::Table => report.text(),
        Shape::Json => serde_json::to_string(&report).expect("it has string keys") + "\n",
    });
    let printed = printed.and_then(|()| outlet::finish_stdout());
    if let Err(failure @ Failure::Told { .. }) = printed {
        // The usual code for that would be a warning.
        let _told = failure.report("sequor");
        return Err(Failure::Code(UNKNOWN));
    }
    match report.level {
        Level::Ok => Ok(()),
        level => Err(Failure::Code(level as u8)),
    }
}

async fn look(args: &CheckArgs, global: &Global) -> Result<Report, Failure> {
    let mut config = remote::config(global)?;
    config.deadline = config.deadline.min(ANSWER_TIMEOUT);
    let mut findings = own_certificates(&config, args.expiry_days);
    let summary = match Client::connect(&config).await {
        Ok(client) => {
            let members = Members::of(&client, config.deadline).await?;
            let rows = members.ask(&client, config.deadline).await;
            let healths = ask(&client, &members.brokers, config.deadline).await;
            findings.extend(judge_brokers(&rows));
            findings.extend(judge_healths(&rows, &healths, client.wall_clock_ms(), args));
            if let Some(goal) =
                commit_of_leader(&rows).filter(|goal| rows.iter().any(|row| is_below(row, *goal)))
            {
                sleep(APPLIED_WITHIN).await;
                let mut later = members.ask(&client, config.deadline).await;
                let turned_away = callers::judge_peers(&rows, &healths);
                later.retain(|row| !turned_away.contains_key(&row.id));
                findings.extend(judge_lag(&later, goal));
            }
            // Without a leader nobody can say how they are.
            if cluster_status::leader(&rows).is_ok() {
                match look_at_work(&client, args).await {
                    Ok(found) => findings.extend(found),
                    // What is wrong with the brokers is the cause.
                    Err(_) if !findings.is_empty() => {}
                    Err(error) => return Err(error),
                }
            }
            well(&rows)
        }
        // Without a certificate or a broker to ask there is nothing to say of the cluster.
        Err(error @ (ConnectError::Tls(_) | ConnectError::NoBroker | ConnectError::Socket(_))) => {
            return Err(error.into());
        }
        Err(ConnectError::Unreachable { source: Some(why), .. })
            if matches!(*why, LinkError::Busy { .. }) =>
        {
            let what = "the brokers turn clients away for want of a place, also this one";
            findings.push(Finding::new(Level::Critical, what, callers::ADVICE_NO_PLACE));
            String::new()
        }
        Err(error) => {
            let brokers = plain_count(config.brokers.len() as u64, "broker");
            let what = format!("of {brokers}, none answers ({})", Failure::from(error));
            findings.push(Finding::new(Level::Critical, what, ADVICE_UNREACHABLE));
            String::new()
        }
    };
    Ok(Report::new(summary, findings))
}

/// What is wrong with jobs, groups and captures.
async fn look_at_work(client: &Client, args: &CheckArgs) -> Result<Vec<Finding>, Failure> {
    let groups = groups::look(client, args.group_wait);
    match tokio::try_join!(jobs::look(client), groups, captures::look(client)) {
        Ok((jobs, groups, captures)) => Ok([jobs, groups, captures].concat()),
        // The brokers name the rule that the first question lacks, and not the one for all of them.
        Err(Failure::Told { exit: Exit::NotAllowed, .. }) => Err(Exit::NotAllowed.because(
            "this client may not see how jobs and groups are. An administrator can give it the rule for that: \
             `sequor access grant NAME 'read state'`",
        )),
        Err(error) => Err(error),
    }
}

const ADVICE_UNREACHABLE: &str = "look on its machine whether `sequor serve` runs, whether its log says that it \
     repairs itself, and whether UDP gets there from here";

impl Report {
    fn new(summary: String, mut findings: Vec<Finding>) -> Self {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
        let level = findings.first().map_or(Level::Ok, |worst| worst.level);
        let summary = match &*findings {
            [] => summary,
            [only] => only.what.clone(),
            [worst, others @ ..] => format!("{}; and {} more", worst.what, others.len()),
        };
        Self { level, summary, findings }
    }

    fn text(&self) -> String {
        // A monitor takes what follows a `|` for figures.
        let plain = |text: &str| visible(text).replace('|', "/");
        let mut text = format!("{}: {}\n", self.level.word(), plain(&self.summary));
        for Finding { level, what, advice } in &self.findings {
            text += &format!("{} {}: {}\n", level.word(), plain(what), plain(advice));
        }
        text
    }
}

/// Asks all brokers at the same time how they are. Who does not answer is missing.
pub(crate) async fn ask(
    client: &Client,
    brokers: &[Member],
    patience: Duration,
) -> BTreeMap<u64, BrokerHealth> {
    let mut asked = JoinSet::new();
    for BrokerId(id) in brokers.iter().map(|broker| broker.id) {
        let client = client.clone();
        asked.spawn(async move { Some((id, client.status(BrokerId(id), patience).await.ok()?.health)) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// What is said if nothing is wrong.
fn well(rows: &[Row]) -> String {
    let leader = cluster_status::leader(rows).map_or_else(|_| "nobody".to_owned(), |id| format!("broker {id}"));
    format!("{leader} leads, {}", plain_count(rows.len() as u64, "broker") + " in all")
}

/// Whether there is a leader, who is missing, and whether two states differ.
fn judge_brokers(rows: &[Row]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let silent: Vec<_> = rows.iter().filter(|row| !row.reachable).collect();
    match cluster_status::leader(rows) {
        Ok(_) => {}
        Err(error @ Failure::Told { exit: Exit::Unreachable, .. }) => {
            findings.push(Finding::new(Level::Critical, error.to_string(), ADVICE_UNREACHABLE));
            return findings;
        }
        Err(error) => {
            let voters = rows.iter().filter(|row| row.votes);
            let (silent, all) = (voters.clone().filter(|row| !row.reachable).count(), voters.count());
            let advice = match silent > (all - 1) / 2 {
                true => "nothing can be written: start brokers until a majority runs",
                false => {
                    "nothing can be written: a majority runs, so look whether UDP gets from each broker to the others"
                }
            };
            findings.push(Finding::new(Level::Critical, error.to_string(), advice));
        }
    }
    for row in &silent {
        let what = format!("broker {} does not answer at {}", row.id, row.address);
        findings.push(Finding::new(Level::Warning, what, ADVICE_UNREACHABLE));
    }
    if let Err(error) = cluster_status::compare(rows) {
        findings.push(Finding::new(Level::Critical, error.to_string(), "see docs/operations.md"));
    }
    findings
}

/// What brokers say of their disks and their certificates.
fn judge_healths(
    rows: &[Row],
    healths: &BTreeMap<u64, BrokerHealth>,
    own_ms: i64,
    args: &CheckArgs,
) -> Vec<Finding> {
    let leader = cluster_status::leader(rows).ok();
    let turned_away = callers::judge_peers(rows, healths);
    let mut findings: Vec<_> = turned_away.values().cloned().collect();
    for (id, health) in healths {
        findings.extend(callers::judge_clients(*id, &health.callers));
        findings.extend(judge_failures(*id, health));
        let of_leader = if leader == Some(*id) { Level::Critical } else { Level::Warning };
        // Of one that did not answer a moment ago, or is turned away, that is said already.
        if !rows.iter().any(|row| row.id == *id && !row.reachable) && !turned_away.contains_key(id) {
            findings.extend(judge_readiness(*id, health.readiness, of_leader, leader.is_some()));
        }
        if let Some(room) = health.room
            && u128::from(room.free) * 100 < u128::from(room.size) * u128::from(args.disk_free)
            && !matches!(health.readiness, Readiness::Full(_))
        {
            let free = u128::from(room.free) * 100 / u128::from(room.size.max(1));
            let what = format!("the disk of broker {id} has {free} % free ({} MiB)", room.free >> 20);
            let advice = "make room or enlarge it: a broker whose disk is full takes no writes";
            findings.push(Finding::new(Level::Warning, what, advice));
        }
        for certificate in &health.certificates {
            let (whose, advice) = match certificate.of {
                Certified::Broker => {
                    (format!("the certificate of broker {id}"), "`sequor certs renew` makes another one")
                }
                Certified::PeerAuthority => {
                    (format!("the authority of brokers that broker {id} trusts"), "see docs/access.md")
                }
                Certified::ClientAuthority => {
                    (format!("the authority of clients that broker {id} trusts"), "see docs/access.md")
                }
                Certified::Files => {
                    let what = format!(
                        "broker {id} cannot use the files of its certificates, and would not start again"
                    );
                    let advice = "each .pem needs its own .key; the log of the broker says what is wrong";
                    findings.push(Finding::new(Level::Critical, what, advice));
                    continue;
                }
            };
            findings.extend(judge_expiry(&whose, certificate.expires, now_s(), args.expiry_days, advice));
        }
    }
    // All brokers have the same state, and the leader knows it first. The others agree with its time.
    let known = leader.and_then(|id| healths.get(&id)).or_else(|| healths.values().next());
    let own = known.map(|health| ("this machine".to_owned(), own_ms - health.clock.now_ms));
    let clocks = healths.iter().map(|(id, health)| (format!("broker {id}"), health.clock.ahead_ms));
    findings.extend(clocks.chain(own).filter_map(|(whose, ahead_ms)| judge_clock(&whose, ahead_ms)));
    findings.extend(known.into_iter().flat_map(|health| &health.usage).filter_map(judge_usage));
    findings
}

/// The operations of a broker that have panicked, and a checkpoint that has failed.
fn judge_failures(id: u64, health: &BrokerHealth) -> impl Iterator<Item = Finding> {
    let panics = health.panics.iter().map(move |OperationPanics { operation, count }| {
        let what = format!("the operation {operation} has caused {} in broker {id}", plain_count(*count, "panic"));
        let advice = "this is a bug in sequor, and the operation has changed nothing. The log of the broker has the \
                      details: please report them. A restart of the broker resets the count";
        Finding::new(Level::Critical, what, advice)
    });
    let checkpoint = health.checkpoint_error.iter().map(move |error| {
        let advice = "until a checkpoint succeeds, the broker cannot free its log, and a start takes longer: see \
                      docs/limits.md";
        Finding::new(Level::Warning, format!("the last checkpoint of broker {id} has failed: {error}"), advice)
    });
    panics.chain(checkpoint)
}

/// Whether a clock is far from the one on which the brokers agree.
fn judge_clock(whose: &str, ahead_ms: i64) -> Option<Finding> {
    let what = format!("the clock of {whose} is {} that of the brokers", clock_differs(ahead_ms)?);
    let advice = "set it, best with NTP; as long as the clocks of most brokers are right, nothing goes by it";
    Some(Finding::new(Level::Warning, what, advice))
}

/// Whether the cluster can soon hold no more of something.
fn judge_usage(usage: &Usage) -> Option<Finding> {
    let Usage { of, ref client, count, limit } = *usage;
    let level = level_of_use(count, limit)?;
    let whose =
        client.as_ref().map_or_else(|| "the cluster".to_owned(), |client| format!("the client {client}"));
    Some(Finding::new(level, format!("{whose} has {count} {of}, and can have {limit}"), of.way_out()))
}

fn judge_readiness(id: u64, readiness: Readiness, level: Level, is_led: bool) -> Option<Finding> {
    let (what, advice) = match readiness {
        Readiness::Ready => return None,
        // That nobody leads is said already.
        Readiness::NoLeader if !is_led => return None,
        Readiness::NoLeader => (
            format!("broker {id} knows no leader"),
            "look whether UDP gets from it to the other brokers".to_owned(),
        ),
        Readiness::CatchingUp => (
            format!("broker {id} catches up with the log"),
            "wait; until then restart no other broker".to_owned(),
        ),
        Readiness::Hanging => {
            (format!("the disk of broker {id} does not answer"), "look at its disk".to_owned())
        }
        Readiness::Preparing => {
            (format!("broker {id} makes the first files of its log"), "wait; this takes seconds".to_owned())
        }
        Readiness::Full(lacking) => (
            format!("the log of broker {id} cannot grow: {}", lacking.shortage()),
            "as long as it leads, nothing can be written. `sequor trim` makes room, or see docs/operations.md".to_owned(),
        ),
    };
    Some(Finding::new(level, what, advice))
}

fn commit_of_leader(rows: &[Row]) -> Option<u64> {
    let leader = cluster_status::leader(rows).ok()?;
    rows.iter().find(|row| row.id == leader)?.commit
}

fn is_below(row: &Row, goal: u64) -> bool {
    row.applied.is_some_and(|applied| applied < goal)
}

/// Who has not applied `goal`, which was committed [`APPLIED_WITHIN`] ago.
fn judge_lag(rows: &[Row], goal: u64) -> Vec<Finding> {
    let behind = rows.iter().filter(|row| is_below(row, goal));
    let finding = |row: &Row| {
        let applied = row.applied.unwrap_or_default();
        let what = format!("broker {} is behind: it is at entry {applied} of at least {goal}", row.id);
        let advice =
            "compare its disk and its network with those of the others; until then restart no other broker";
        Finding::new(Level::Warning, what, advice)
    };
    behind.map(finding).collect()
}

/// The certificates that this client uses.
fn own_certificates(config: &Config, days: u64) -> Vec<Finding> {
    let files = [
        ("the certificate of this client", &config.tls.cert, "`sequor certs renew` makes another one"),
        ("the authority of brokers that this client trusts", &config.tls.ca, "see docs/access.md"),
    ];
    let judge = |(whose, path, advice)| {
        let certificates = CertificateDer::pem_file_iter(path).ok()?;
        // A file can hold an old authority beside its successor.
        let last = certificates.filter_map(|certificate| expires(&certificate.ok()?)).max()?;
        judge_expiry(whose, last, now_s(), days, advice)
    };
    files.into_iter().filter_map(judge).collect()
}

fn judge_expiry(whose: &str, expires_s: u64, now_s: u64, days: u64, advice: &str) -> Option<Finding> {
    match expires_s.checked_sub(now_s) {
        None => Some(Finding::new(Level::Critical, format!("{whose} has expired"), advice)),
        Some(left_s) if left_s < days * DAY_S => {
            let left = plain_count(left_s / DAY_S, "day");
            Some(Finding::new(Level::Warning, format!("{whose} expires in {left}"), advice))
        }
        Some(_) => None,
    }
}

/// Seconds since 1970.
pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{Callers, Certificate, Clock, Limited, LogKeeper, Resource, Role, Room};

    use super::*;

    const ARGS: CheckArgs =
        CheckArgs { expiry_days: 30, disk_free: 10, group_wait: Duration::ZERO, output: Shape::Table };

    /// Three brokers, of which the first leads. Those that are named do not answer.
    fn rows(silent: &[u64]) -> Vec<Row> {
        let row = |id| {
            let speaks = !silent.contains(&id);
            Row {
                id,
                address: format!("10.0.0.{id}:7400"),
                version: None,
                role: speaks.then_some(if id == 1 { Role::Leader } else { Role::Follower }),
                term: speaks.then_some(4),
                leader: speaks.then_some(1),
                last_index: speaks.then_some(90),
                commit: speaks.then_some(90),
                applied: speaks.then_some(90),
                end_offset: speaks.then_some(80),
                lacking: None,
                reachable: speaks,
                votes: true,
                counters: None,
                hashes: Vec::new(),
            }
        };
        (1..=3).map(row).collect()
    }

    fn said(findings: Vec<Finding>) -> Vec<String> {
        findings.into_iter().map(|finding| format!("{} {}", finding.level.word(), finding.what)).collect()
    }

    #[test]
    fn who_is_missing_is_a_warning_until_nobody_leads() {
        assert_eq!(said(judge_brokers(&rows(&[]))), [""; 0]);
        assert_eq!(said(judge_brokers(&rows(&[3]))), ["WARNING broker 3 does not answer at 10.0.0.3:7400"]);
        let lost = judge_brokers(&rows(&[2, 3]));
        assert_eq!(lost[0].level, Level::Critical);
        assert!(lost[0].advice.contains("start brokers until a majority runs"), "{lost:?}");
        assert_eq!(said(judge_brokers(&rows(&[1, 2, 3]))), ["CRITICAL of 3 brokers, none answers"]);
        let split = judge_brokers(&rows(&[1]));
        assert!(split[0].advice.contains("UDP"), "a majority runs: {split:?}");
    }

    #[test]
    fn a_full_leader_is_critical_and_a_fuller_disk_a_warning() {
        let health = |readiness, free| BrokerHealth {
            readiness,
            room: Some(Room { free, size: 1000 << 20 }),
            certificates: vec![Certificate { of: Certified::Broker, expires: now_s() + 10 * DAY_S + 60 }],
            usage: Vec::new(),
            panics: Vec::new(),
            checkpoint_error: None,
            log_kept_by: LogKeeper::Readers,
            clock: Clock { now_ms: 0, ahead_ms: 0 },
            callers: Callers { clients_max: 1000, ..Callers::default() },
        };
        let full = Readiness::Full(Resource::Disk);
        let healths = BTreeMap::from([
            (1, health(full, 0)),
            (2, health(full, 0)),
            (3, health(Readiness::Ready, 99 << 20)),
        ]);
        let found = said(judge_healths(&rows(&[]), &healths, 0, &ARGS));
        let expires = |id| format!("WARNING the certificate of broker {id} expires in 10 days");
        assert_eq!(
            found,
            [
                "CRITICAL the log of broker 1 cannot grow: its disk is full".to_owned(),
                expires(1),
                "WARNING the log of broker 2 cannot grow: its disk is full".to_owned(),
                expires(2),
                "WARNING the disk of broker 3 has 9 % free (99 MiB)".to_owned(),
                expires(3),
            ]
        );
    }

    #[test]
    fn a_clock_that_is_off_is_a_warning_that_says_whose() {
        let said = |ahead_ms| judge_clock("broker 3", ahead_ms).map(|finding| finding.what);
        assert_eq!(
            said(864_000_000).unwrap(),
            "the clock of broker 3 is 10days ahead of that of the brokers"
        );
        assert_eq!(said(-900), None);
    }

    #[test]
    fn a_limit_warns_from_80_percent_on_and_is_critical_when_it_is_reached() {
        let judged = |count| judge_usage(&Usage { of: Limited::Leases, client: None, count, limit: 1000 });
        assert_eq!(judged(799), None);
        let warned = judged(800).unwrap();
        assert_eq!(warned.what, "the cluster has 800 leases, and can have 1000");
        assert!(warned.advice.contains("sequor lease revoke"), "{warned:?}");
        assert_eq!((warned.level, judged(1000).unwrap().level), (Level::Warning, Level::Critical));

        let client = Some("billing".to_owned());
        let of_client = judge_usage(&Usage { of: Limited::KeyBytes, client, count: 99, limit: 100 }).unwrap();
        assert_eq!(of_client.what, "the client billing has 99 bytes of keys and values, and can have 100");
    }

    #[test]
    fn behind_is_who_has_not_applied_what_the_leader_had_committed() {
        let mut rows = rows(&[3]);
        assert!(judge_lag(&rows, 90).is_empty());
        rows[1].applied = Some(40);
        assert_eq!(
            said(judge_lag(&rows, 90)),
            ["WARNING broker 2 is behind: it is at entry 40 of at least 90"]
        );
    }

    #[test]
    fn a_certificate_warns_before_its_end() {
        let judged =
            |expires_s| judge_expiry("it", expires_s, 1_000_000_000, 30, "").map(|finding| finding.level);
        assert_eq!(judged(999_999_999), Some(Level::Critical));
        assert_eq!(judged(1_000_000_000 + 30 * DAY_S - 1), Some(Level::Warning));
        assert_eq!(judged(1_000_000_000 + 30 * DAY_S), None);
    }

    #[test]
    fn the_first_line_names_the_worst_and_holds_no_figures() {
        let warning = Finding::new(Level::Warning, "a | b", "c");
        let critical = Finding::new(Level::Critical, "d", "e");
        let text = Report::new(String::new(), vec![warning, critical]).text();
        assert_eq!(text, "CRITICAL: d; and 1 more\nCRITICAL d: e\nWARNING a / b: c\n");
        assert_eq!(Report::new("well".to_owned(), Vec::new()).text(), "OK: well\n");
    }
}
