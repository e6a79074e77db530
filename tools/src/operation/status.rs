//! `sequor status`: what each broker reports about itself.
//!
//! The command asks every broker directly and at the same time. So it also works without a leader, when it is needed
//! most.

use serde::Serialize;

use sequor_cli_common::cluster_status::{ANSWER_TIMEOUT, Members, Row, compare, leader, role, room};
use sequor_client::{Client, ConnectError, protocol::Role};

use sequor_cli_common::{global::{Global, Shape}, exit::Failure, remote, terminal::{output, table::{Table, Tone}, visible::visible}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 4: no broker answers. 5: no leader has a majority, or the states of two brokers differ.

Examples:
  sequor --context demo/context.toml status
  sequor status -o json | jq '.brokers[] | select(.role == \"leader\")'")]
pub(crate) struct StatusArgs {
    /// How to print the brokers.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

/// All brokers.
#[derive(Debug, Serialize)]
struct Brokers<'a> {
    brokers: &'a [Row],
}

pub(crate) async fn run(args: StatusArgs, global: &Global) -> Result<(), Failure> {
    let mut config = remote::config(global)?;
    config.deadline = config.deadline.min(ANSWER_TIMEOUT);
    let brokers = config.brokers.clone();
    let (rows, trouble) = match Client::connect(&config).await {
        // Those that the context names, at the addresses that it gives, and those that they know.
        Ok(client) => {
            let members = Members::of(&client, config.deadline).await?;
            (members.ask(&client, config.deadline).await, None)
        }
        Err(error @ (ConnectError::Tls(_) | ConnectError::NoBroker | ConnectError::Socket(_))) => {
            return Err(error.into());
        }
        Err(error) => (brokers.iter().map(|broker| Row::new(broker, None)).collect(), Some(error)),
    };
    output::print(&match args.output {
        Shape::Table => render(&rows),
        Shape::Json => {
            serde_json::to_string(&Brokers { brokers: &rows }).expect("rows have string keys") + "\n"
        }
    })?;
    match leader(&rows).and_then(|_| compare(&rows)) {
        Ok(()) => Ok(()),
        // No connection came about at all.
        Err(failure) => Err(trouble.iter().fold(failure, |failure, cause| failure.caused_by(cause))),
    }
}

fn render(rows: &[Row]) -> String {
    let mut table = Table::new([
        "id",
        "address",
        "version",
        "role",
        "term",
        "leader",
        "last index",
        "commit",
        "applied",
        "end offset",
        "room",
    ]);
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    for row in rows {
        let tone = match row.role {
            Some(Role::Leader) => Tone::Good,
            Some(_) => Tone::Plain,
            None => Tone::Bad,
        };
        let cells = [
            row.id.to_string(),
            visible(&row.address),
            visible(row.version.as_deref().unwrap_or("-")),
            row.role.map_or("unreachable", role).to_owned(),
            number(row.term),
            number(row.leader),
            number(row.last_index),
            number(row.commit),
            number(row.applied),
            number(row.end_offset),
            if row.reachable { room(row.lacking) } else { "-" }.to_owned(),
        ];
        table.row(tone, cells);
    }
    table.text(4..10)
}

#[cfg(test)]
mod tests {
    use sequor_cli_common::exit::Exit;
    use sequor_client::protocol::{BrokerId, Counters, Member, Offset, StateHash, Status};

    use super::*;

    fn broker(id: u64) -> Member {
        Member { id: BrokerId(id), address: format!("127.0.0.1:740{id}") }
    }

    fn row(id: u64, role: Role, term: u64, leader: Option<u64>) -> Row {
        let status = Status {
            id: BrokerId(id),
            role,
            term,
            leader: leader.map(BrokerId),
            last_index: 12,
            commit: 11,
            applied: 10,
            end: Offset(9),
            lacking: None,
            counters: Counters::default(),
        };
        Row::new(&broker(id), Some(&status))
    }

    #[test]
    fn states_are_compared_after_the_newest_entry_that_both_know() {
        let with = |id, hashes: &[(u64, u64)]| {
            let hashes = hashes.iter().map(|&(index, hash)| StateHash { index, hash }).collect();
            Row { hashes, ..row(id, Role::Follower, 1, Some(1)) }
        };
        let one = with(1, &[(1000, 5), (2000, 6), (3000, 7)]);
        assert!(compare(&[one.clone(), silent(2), with(3, &[(1000, 9), (2000, 6)])]).is_ok());
        assert!(compare(&[one.clone(), with(2, &[(4000, 1)])]).is_ok(), "nothing to compare");
        let differs = compare(&[one, with(2, &[(2000, 6), (3000, 8)])]).unwrap_err();
        assert!(differs.to_string().contains("brokers 1 and 2 differ after entry 3000"), "{differs}");
    }

    fn silent(id: u64) -> Row {
        Row::new(&broker(id), None)
    }

    #[test]
    fn a_leader_is_whom_a_majority_follows() {
        let (leads, follows) = (row(1, Role::Leader, 2, Some(1)), row(2, Role::Follower, 2, Some(1)));
        let no_leader = Exit::Unhealthy.because("no leader that a majority of the 3 brokers follows");
        let none = |rows: &[Row]| leader(rows) == Err(no_leader.clone());
        assert_eq!(leader(&[leads.clone(), follows.clone(), silent(3)]).unwrap(), 1);
        let newcomer = Row { votes: false, ..silent(4) };
        assert_eq!(leader(&[leads.clone(), follows.clone(), silent(3), newcomer]).unwrap(), 1);
        assert!(none(&[leads.clone(), silent(2), silent(3)]), "nobody follows");
        assert!(none(&[silent(1), follows, silent(3)]), "the leader does not answer");
        let later = row(2, Role::Follower, 3, Some(1));
        assert!(none(&[leads, later, silent(3)]), "a leader of another term");
        let unreachable = leader(&[silent(1), silent(2), silent(3)]);
        assert_eq!(unreachable, Err(Exit::Unreachable.because("of 3 brokers, none answers")));
    }

    #[test]
    fn json_has_the_promised_fields() {
        let json = serde_json::to_value(Brokers { brokers: &[row(1, Role::Leader, 2, Some(1)), silent(2)] })
            .unwrap();
        let expected = serde_json::json!({ "brokers": [
            { "id": 1, "address": "127.0.0.1:7401", "version": null,
              "role": "leader", "term": 2, "leader": 1, "last_index": 12,
              "commit": 11, "applied": 10, "end_offset": 9, "lacking": null, "reachable": true, "votes": true,
              "counters": {
                  "log_syncs": 0, "vote_syncs": 0, "blocks": 0, "block_bytes": 0, "removed_bytes": 0,
                  "proposals": 0, "batches": 0, "records": 0, "duplicates": 0, "elections_won": 0, "sends": 0, "datagrams_sent": 0, "bytes_sent": 0,
                  "receives": 0, "datagrams_received": 0, "bytes_received": 0,
              }, "hashes": [] },
            { "id": 2, "address": "127.0.0.1:7402", "version": null,
              "role": null, "term": null, "leader": null, "last_index": null,
              "commit": null, "applied": null, "end_offset": null, "lacking": null, "reachable": false, "votes": true,
              "counters": null, "hashes": [] },
        ]});
        assert_eq!(json, expected);
    }

    #[test]
    fn a_hash_is_text() {
        let row = Row { hashes: vec![StateHash { index: 1000, hash: u64::MAX - 1 }], ..silent(1) };
        let expected = serde_json::json!([{ "index": 1000, "hash": "fffffffffffffffe" }]);
        assert_eq!(serde_json::to_value(row).unwrap()["hashes"], expected);
    }

    #[test]
    fn the_table_has_a_line_for_each_broker() {
        let table = render(&[row(1, Role::Leader, 2, Some(1)), silent(2)]);
        assert_eq!(table.lines().count(), 3);
        assert!(table.contains("leader") && table.contains("unreachable"), "{table}");
    }
}
