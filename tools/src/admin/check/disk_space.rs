//! Checks that the brokers' disks allow writes, backups and new members, and explains what uses their space.

use std::collections::BTreeMap;

use sequor_cli_common::{cluster_status::BrokerStatusRow, reports::log_pins::pin_holder_name_and_advice};
use sequor_client::protocol::{BrokerHealth, BrokerReadiness, LogPin, LogPinHolder};

use super::finding::{Finding, Severity};

/// Reports that the voters that can write are no quorum, although the leader is one of them.
pub(super) fn check_write_quorum(
    rows: &[BrokerStatusRow],
    healths: &BTreeMap<u64, BrokerHealth>,
    leader: u64,
) -> Option<Finding> {
    let has_failing_disk = |id| {
        healths
            .get(&id)
            .is_some_and(|it| matches!(it.readiness, BrokerReadiness::Full(_) | BrokerReadiness::DiskStalled))
    };
    let voters: Vec<_> = rows.iter().filter(|row| row.voter).collect();
    let writable = voters.iter().filter(|row| row.reachable && !has_failing_disk(row.id)).count();

    // A voter that only this client cannot reach still counts for the leader.
    let is_disk_involved = voters.iter().any(|row| has_failing_disk(row.id));
    (2 * writable <= voters.len() && is_disk_involved && !has_failing_disk(leader)).then(|| {
        let message =
            format!("only {writable} of {} voters can write to the log, which is no quorum", voters.len());
        Finding::new(
            Severity::Critical,
            message,
            "writes stop: start the stopped brokers, or fix the disks named below",
        )
    })
}

/// Reports a broker that cannot be the source of a transfer.
pub(super) fn check_can_serve_snapshot(id: u64, health: &BrokerHealth) -> Option<Finding> {
    let message =
        format!("broker {id} cannot serve a backup or seed a member, because it has no usable checkpoint");
    let advice = "it writes a new one after the next log entry, which `sequor trim --before 0` creates";
    (!health.retention.has_usable_checkpoint).then(|| Finding::new(Severity::Critical, message, advice))
}

/// Reports what pins a broker's log. While the broker has enough space, only lasting pins on trimmed segments are of
/// interest, and they need no action.
pub(super) fn check_log_pins(
    id: u64,
    health: &BrokerHealth,
    lacks_space: bool,
) -> impl Iterator<Item = Finding> {
    let is_reported = move |pin: &&LogPin| match pin.holder {
        LogPinHolder::Records | LogPinHolder::Checkpoints => lacks_space,
        LogPinHolder::Snapshot(_) | LogPinHolder::Backup => true,
        LogPinHolder::KeyHistory
        | LogPinHolder::Values
        | LogPinHolder::Topics
        | LogPinHolder::Transactions => lacks_space || !health.retention.is_reclaiming,
    };
    health.retention.pins.iter().filter(is_reported).map(move |pin| {
        let (holder, advice) = pin_holder_name_and_advice(pin.holder);
        Finding::new(
            Severity::Ok,
            format!("broker {id} keeps {} MiB of log for {holder}", pin.bytes >> 20),
            advice,
        )
    })
}
