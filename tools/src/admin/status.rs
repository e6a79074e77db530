//! `sequor status`: the status that each broker reports.
//!
//! The command queries all brokers directly and concurrently, so it also works without a leader, when it is needed
//! most.

use std::time::Duration;

use sequor_cli_common::{
    cluster_status::{
        BrokerStatusRow, KnownBrokers, apply_status_timeouts, check_no_divergence, check_no_lost_commits,
        describe_resource_shortage, duplicate_processes, find_quorum_leader, raft_role_name,
    },
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_duration},
    terminal::{
        buffered_stdout,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, ConnectError, protocol::RaftRole};
use serde::Serialize;
use tokio::time::{Instant, sleep};

/// Interval between the queries of `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The level is the feature level of the cluster, and the highest one that the broker supports.

Exit code 4: no broker responds. 5: no leader with a quorum responds, or the states of two brokers differ.

Examples:
  sequor --context demo/context.toml status
  sequor status -o json | jq '.brokers[] | select(.role == \"leader\")'")]
pub(crate) struct StatusArgs {
    /// Wait up to this long until every broker is ready, and fail otherwise. Use it before you stop the next broker.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

/// The JSON output of `sequor status`.
#[derive(Debug, Serialize)]
struct StatusJson<'a> {
    brokers: &'a [BrokerStatusRow],
}

pub(crate) async fn run(args: StatusArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let started = Instant::now();
    loop {
        let (rows, connect_error) = fetch_rows(global).await?;
        let mut health = check_no_lost_commits(&rows)
            .and_then(|()| find_quorum_leader(&rows))
            .and_then(|_| check_no_divergence(&rows));
        if let Some(wait) = args.wait {
            health = health.and_then(|()| check_all_ready(&rows));
            if health.is_err() && started.elapsed() < wait {
                sleep(POLL_INTERVAL).await;
                continue;
            }
        }

        buffered_stdout::print(&match args.output {
            OutputFormat::Table => render(&rows),
            OutputFormat::Json => {
                serde_json::to_string(&StatusJson { brokers: &rows }).expect("rows have string keys") + "\n"
            }
        })?;
        // If connecting failed, add that error as the cause.
        return health.map_err(|failure| {
            connect_error.iter().fold(failure, |failure, cause| failure.caused_by(cause))
        });
    }
}

/// Returns the status of each broker, and the reason if none could be reached.
async fn fetch_rows(global: &GlobalArgs) -> Result<(Vec<BrokerStatusRow>, Option<ConnectError>), CliError> {
    let mut config = connection::load_client_config(global)?;
    let timeout = apply_status_timeouts(&mut config);
    match Client::connect(&config).await {
        // Query the brokers in the context file, and any others that they know of.
        Ok(client) => {
            let members = KnownBrokers::discover(&client, timeout).await?;
            Ok((members.fetch_status_rows(&client, timeout).await, None))
        }
        Err(error @ (ConnectError::Tls(_) | ConnectError::NoBroker | ConnectError::Socket(_))) => {
            Err(error.into())
        }
        Err(error) => Ok((
            config.brokers.iter().map(|broker| BrokerStatusRow::new(broker, None)).collect(),
            Some(error),
        )),
    }
}

fn check_all_ready(rows: &[BrokerStatusRow]) -> Result<(), CliError> {
    rows.iter().find(|row| !row.is_ready).map_or(Ok(()), |row| {
        Err(CliExitCode::Unhealthy
            .with_message(format!("broker {} is not ready: `sequor check` says why", row.id)))
    })
}

fn render(rows: &[BrokerStatusRow]) -> String {
    let mut table = Table::new([
        "id",
        "address",
        "version",
        "level",
        "role",
        "term",
        "leader",
        "last index",
        "commit",
        "applied",
        "end offset",
        "resources",
    ]);

    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    for row in rows {
        let style = match row.role {
            Some(RaftRole::Leader) => RowStyle::Good,
            Some(_) => RowStyle::Plain,
            None => RowStyle::Bad,
        };

        let cells = [
            row.id.to_string(),
            sanitize(&row.address),
            sanitize(row.version.as_deref().unwrap_or("-")),
            row.feature_levels.map_or_else(|| "-".to_owned(), |it| format!("{}/{}", it.active, it.supported)),
            match row.role {
                _ if row.is_quarantined => "quarantined",
                Some(role) => raft_role_name(role),
                None if row.snapshot.is_some() => "receiving a snapshot",
                None => "unreachable",
            }
            .to_owned(),
            number(row.term),
            number(row.leader),
            number(row.last_index),
            number(row.commit),
            number(row.applied),
            number(row.end_offset),
            if row.reachable { describe_resource_shortage(row.exhausted) } else { "-" }.to_owned(),
        ];
        table.add_row(style, cells);
    }

    let mut text = table.render_text(5..11);
    for duplicate in duplicate_processes(rows) {
        text += &format!("{}: run `sequor check`\n", sanitize(&duplicate.to_string()));
    }
    text
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{BrokerCounters, BrokerId, BrokerStatus, Member, Offset, StateHash};

    use super::*;

    fn sample_member(id: u64) -> Member {
        Member { id: BrokerId(id), address: format!("127.0.0.1:740{id}") }
    }

    fn status_row(id: u64, role: RaftRole, term: u64, leader: Option<u64>) -> BrokerStatusRow {
        let status = BrokerStatus {
            id: BrokerId(id),
            role,
            term,
            leader: leader.map(BrokerId),
            last_index: 12,
            commit: 11,
            applied: 10,
            end: Offset(9),
            exhausted: None,
            counters: BrokerCounters::default(),
        };
        BrokerStatusRow::new(&sample_member(id), Some(&status))
    }

    fn unreachable_row(id: u64) -> BrokerStatusRow {
        BrokerStatusRow::new(&sample_member(id), None)
    }

    #[test]
    fn leader_needs_a_quorum_of_followers_in_its_term() {
        let leads = status_row(1, RaftRole::Leader, 2, Some(1));
        let follows = status_row(2, RaftRole::Follower, 2, Some(1));
        let failure = |rows: &[BrokerStatusRow]| match find_quorum_leader(rows) {
            Err(CliError::Message { exit, text, .. }) => (exit, text),
            other => panic!("{other:?}"),
        };
        let no_leader = "there is no leader that a majority of the 3 brokers follows";
        let none = |rows: &[BrokerStatusRow]| failure(rows) == (CliExitCode::Unhealthy, no_leader.to_owned());
        assert_eq!(find_quorum_leader(&[leads.clone(), follows.clone(), unreachable_row(3)]).unwrap(), 1);

        let learner = BrokerStatusRow { voter: false, ..unreachable_row(4) };
        assert_eq!(find_quorum_leader(&[leads.clone(), follows, unreachable_row(3), learner]).unwrap(), 1);
        assert!(
            none(&[leads.clone(), unreachable_row(2), unreachable_row(3)]),
            "the leader has no followers"
        );

        let later = status_row(2, RaftRole::Follower, 3, Some(1));
        assert!(none(&[leads, later, unreachable_row(3)]), "a leader of another term");
        let unreachable = failure(&[unreachable_row(1), unreachable_row(2), unreachable_row(3)]);
        assert_eq!(unreachable, (CliExitCode::Unreachable, "none of 3 brokers responds".to_owned()));
    }

    #[test]
    fn error_names_a_leader_that_only_its_followers_reach() {
        let error = |other| {
            let rows = [unreachable_row(1), status_row(2, RaftRole::Follower, 2, Some(1)), other];
            find_quorum_leader(&rows).unwrap_err().to_string()
        };
        assert_eq!(
            error(unreachable_row(3)),
            "broker 1 is the leader according to its followers, but this client cannot reach it at 127.0.0.1:7401"
        );
        let after_its_term = error(status_row(3, RaftRole::Candidate, 3, None));
        assert!(after_its_term.starts_with("there is no leader"), "{after_its_term}");
    }

    #[test]
    fn json_has_the_documented_fields() {
        let json = serde_json::to_value(StatusJson {
            brokers: &[status_row(1, RaftRole::Leader, 2, Some(1)), unreachable_row(2)],
        })
        .unwrap();

        let expected = serde_json::json!({ "brokers": [
            { "id": 1, "address": "127.0.0.1:7401", "version": null,
              "role": "leader", "term": 2, "leader": 1, "last_index": 12,
              "commit": 11, "applied": 10, "end_offset": 9, "exhausted": null, "reachable": true, "voter": true,
              "counters": {
                  "log_syncs": 0, "vote_syncs": 0, "blocks": 0, "block_bytes": 0, "removed_bytes": 0,
                  "proposals": 0, "batches": 0, "records": 0, "duplicates": 0, "elections_won": 0, "sends": 0, "datagrams_sent": 0, "bytes_sent": 0,
                  "receives": 0, "datagrams_received": 0, "bytes_received": 0,
              }, "hashes": [], "feature_levels": null, "diverged_followers": [] },
            { "id": 2, "address": "127.0.0.1:7402", "version": null,
              "role": null, "term": null, "leader": null, "last_index": null,
              "commit": null, "applied": null, "end_offset": null, "exhausted": null, "reachable": false, "voter": true,
              "counters": null, "hashes": [], "feature_levels": null, "diverged_followers": [] },
        ]});
        assert_eq!(json, expected);
    }

    #[test]
    fn state_hash_is_serialized_as_a_hex_string() {
        let row = BrokerStatusRow {
            hashes: vec![StateHash { index: 1000, hash: u64::MAX - 1 }],
            ..unreachable_row(1)
        };
        let expected = serde_json::json!([{ "index": 1000, "hash": "fffffffffffffffe" }]);
        assert_eq!(serde_json::to_value(row).unwrap()["hashes"], expected);
    }

    #[test]
    fn the_table_has_a_line_for_each_broker() {
        let table = render(&[status_row(1, RaftRole::Leader, 2, Some(1)), unreachable_row(2)]);
        assert_eq!(table.lines().count(), 3);
        assert!(table.contains("leader") && table.contains("unreachable"), "{table}");
    }
}
