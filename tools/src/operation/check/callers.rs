//! What `check` finds at the doors of the brokers: too many clients, and clients or brokers that are turned away.

use std::collections::BTreeMap;

use sequor_client::protocol::{BrokerHealth, Callers, ClientsTurnedAway, Obstacle};

use super::finding::{Finding, Level, level_of_use};
use sequor_cli_common::{cluster_status::Row, terminal::words::plain_count};

/// What helps when a broker has no place for a client.
pub(super) const ADVICE_NO_PLACE: &str =
    "raise `connections_max` in the configuration of the brokers, or look who opens so many connections";

/// Whether a broker has no place for more clients soon, and whom it has turned away.
pub(super) fn judge_clients(id: u64, callers: &Callers) -> Vec<Finding> {
    // One of them is this command.
    let (count, limit) = (callers.clients.saturating_sub(1), callers.clients_max);
    // A broker that has only just started has not looked yet.
    let used = level_of_use(count, limit).filter(|_| limit > 0).map(|level| {
        let what = format!("broker {id} has {}, and has places for {limit}", plain_count(count, "client"));
        Finding::new(level, what, ADVICE_NO_PLACE)
    });
    let turned_away = callers.clients_turned_away.iter().map(|ClientsTurnedAway { by, times, last }| {
        let (why, advice) = match by {
            Obstacle::NoPlace => ("for want of a place", ADVICE_NO_PLACE),
            Obstacle::Limit => ("at their limit of connections", "`sequor access list` shows the limits"),
            Obstacle::Certificate => ("for their certificates", "see docs/access.md"),
        };
        let times = plain_count(*times, "time");
        let what = format!("broker {id} has turned clients away {why}: {times}, in the last minute {last}");
        Finding::new(Level::Warning, what, advice)
    });
    used.into_iter().chain(turned_away).collect()
}

/// The members that other brokers turn away, each with the finding that says why.
pub(super) fn judge_peers(rows: &[Row], healths: &BTreeMap<u64, BrokerHealth>) -> BTreeMap<u64, Finding> {
    let mut refused = BTreeMap::<u64, Vec<(u64, &str)>>::new();
    for (id, health) in healths {
        for turned_away in &health.callers.peers_turned_away {
            refused.entry(turned_away.peer.0).or_default().push((*id, &turned_away.why));
        }
    }
    let refusals = |id: &u64| refused.get(id).map_or(0, Vec::len);
    let finding = |row: &Row| {
        // A stranger turns all others away, too. They are not what is wrong.
        let by = refused.get(&row.id)?.iter().filter(|(id, _)| refusals(id) <= refusals(&row.id));
        let (ids, whys): (Vec<_>, Vec<_>) = by.map(|(id, why)| (format!("broker {id}"), *why)).unzip();
        let what = format!("broker {} is turned away by {}", row.id, ids.join(" and "));
        Some((row.id, Finding::new(Level::Warning, what, format!("{} says: {}", ids.first()?, whys[0]))))
    };
    rows.iter().filter_map(finding).collect()
}
