//! Checks that the brokers' disks allow writes, backups and new members, and explains what uses their space.

use std::collections::BTreeMap;

use sequor_cli_common::cluster_status::BrokerStatusRow;
use sequor_client::protocol::{BrokerHealth, BrokerReadiness, LogPin, LogPinHolder};

use super::finding::{Finding, Severity};

/// Returns the name of a holder, and how an operator releases the segments that it pins.
pub(crate) fn pin_holder_name_and_advice(holder: LogPinHolder) -> (String, &'static str) {
    match holder {
        LogPinHolder::Records => ("records".into(), "`sequor trim` deletes the oldest ones"),
        LogPinHolder::KeyHistory => (
            "key history".into(),
            "`sequor kv compact REVISION` discards it, and `sequor kv retain` shortens it",
        ),
        LogPinHolder::Values => {
            ("the values of keys".into(), "`sequor kv del` and then `sequor kv compact` remove them")
        }
        LogPinHolder::Topics => (
            "topics with their own retention".into(),
            "`sequor topic list` shows their sizes, and `sequor topic trim` removes records",
        ),
        LogPinHolder::Transactions => (
            "open transactions".into(),
            "`sequor transaction list` shows them, and `sequor transaction abort` aborts one",
        ),
        LogPinHolder::Checkpoints => {
            ("its checkpoints".into(), "`sequor trim --before 0` makes it write new ones immediately")
        }
        LogPinHolder::Snapshot(broker) => (
            format!("the snapshot of broker {broker}"),
            "the pin ends with the transfer, whose progress `sequor member list` shows",
        ),
        LogPinHolder::Backup => ("a backup".into(), "the pin ends with the `sequor backup` command"),
    }
}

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
