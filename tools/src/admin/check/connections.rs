//! The connection checks of `sequor check`: wrong addresses, too many clients, and rejected clients or peers.

use std::collections::BTreeMap;

use sequor_cli_common::{
    cluster_status::{BrokerStatusRow, duplicate_processes},
    terminal::humanize::format_ungrouped_count,
};
use sequor_client::{
    BrokerConnectionError, Client,
    protocol::{BrokerHealth, BrokerId, ConnectionRejectReason, ConnectionStats, RejectedClientStats},
};

use super::finding::{Finding, Severity, usage_severity};

/// Advice for a broker that has reached its connection limit.
pub(super) const ADVICE_CONNECTION_LIMIT: &str = "raise `connections_max` in the brokers' configuration, or find the \
    client that opens so many connections";

/// Reports an unreachable broker whose address leads to another broker.
pub(super) fn check_address(client: &Client, row: &BrokerStatusRow) -> Option<Finding> {
    let is_other_broker = match client.health().borrow().link_error(BrokerId(row.id))? {
        BrokerConnectionError::WrongBroker { address, .. } => *address == row.address,
        BrokerConnectionError::RelayRejected { address, relay, broker, .. } => {
            *address == row.address && relay != broker
        }
        _ => false,
    };
    // A single address, such as that of a load balancer, may lead to any broker.
    (is_other_broker && !row.reachable && client.config().sole_bootstrap_address().is_none()).then(|| {
        let message = format!("another broker responds at {}, the address of broker {}", row.address, row.id);
        let advice = "check that the machine has the right broker's files, and that the name resolves to it";
        Finding::new(Severity::Warning, message, advice)
    })
}

/// Reports each process that has the identity of a member, but does not respond at its registered address.
pub(super) fn check_duplicate_processes(rows: &[BrokerStatusRow]) -> impl Iterator<Item = Finding> {
    duplicate_processes(rows)
        .map(|duplicate| Finding::new(Severity::Critical, duplicate.to_string(), duplicate.advice()))
}

/// Reports a broker that is close to its connection limit, and the clients that it has rejected.
pub(super) fn check_client_connections(id: u64, connections: &ConnectionStats) -> Vec<Finding> {
    // Do not count the connection of this command.
    let count = connections.clients.saturating_sub(1);
    let limit = connections.clients_max;
    // A broker that has just started reports a limit of 0.
    let used = usage_severity(count, limit).filter(|_| limit > 0).map(|level| {
        let message =
            format!("broker {id} has {}; the limit is {limit}", format_ungrouped_count(count, "client"));
        Finding::new(level, message, ADVICE_CONNECTION_LIMIT)
    });

    let rejected =
        connections.clients_rejected.iter().map(|RejectedClientStats { reason: by, count: times, last }| {
            let (reason, advice) = match by {
                ConnectionRejectReason::TooManyClients => {
                    ("because of its connection limit", ADVICE_CONNECTION_LIMIT)
                }
                ConnectionRejectReason::QuotaExceeded => {
                    ("because of their connection quota", "`sequor access list` shows the quotas")
                }
                ConnectionRejectReason::Certificate => {
                    ("because of their certificates", "see docs/access.md")
                }
            };

            let times = format_ungrouped_count(*times, "time");
            let message = format!("broker {id} has rejected clients {reason}: {times}, most recently {last}");
            Finding::new(Severity::Warning, message, advice)
        });
    used.into_iter().chain(rejected).collect()
}

/// Returns a finding for each member that other brokers reject, by broker id.
pub(super) fn check_rejected_peers(
    rows: &[BrokerStatusRow],
    healths: &BTreeMap<u64, BrokerHealth>,
) -> BTreeMap<u64, Finding> {
    let mut rejected_by = BTreeMap::<u64, Vec<(u64, &str)>>::new();
    for (id, health) in healths {
        for rejected in &health.connections.peers_rejected {
            rejected_by.entry(rejected.peer.0).or_default().push((*id, &rejected.reason));
        }
    }

    let rejection_count = |id: &u64| rejected_by.get(id).map_or(0, Vec::len);
    let finding = |row: &BrokerStatusRow| {
        // A broker from another cluster also rejects all the others. Report only the broker with the most rejections.
        let by = rejected_by
            .get(&row.id)?
            .iter()
            .filter(|(id, _)| rejection_count(id) <= rejection_count(&row.id));
        let (ids, reasons): (Vec<_>, Vec<_>) =
            by.map(|(id, reason)| (format!("broker {id}"), *reason)).unzip();
        let message = format!("broker {} is rejected by {}", row.id, ids.join(" and "));
        Some((
            row.id,
            Finding::new(Severity::Warning, message, format!("{} reports: {}", ids.first()?, reasons[0])),
        ))
    };
    rows.iter().filter_map(finding).collect()
}
