//! The disk of each broker, and what pins its log. The brokers report this without a leader, too.

use sequor_cli_common::{
    cluster_status::{KnownBrokers, STATUS_TIMEOUT},
    exit_codes::CliError,
    reports::log_pins::pin_holder_name_and_advice,
};
use sequor_client::{
    Client,
    protocol::{BrokerHealth, LimitedResourceKind, LogPin, LogPinHolder},
};
use serde_json::{Value, json};

/// Returns one row for each broker. The `disk` of an unreachable broker is null.
pub(super) async fn list_disks(client: &Client) -> Result<Value, CliError> {
    let members = KnownBrokers::discover(client, STATUS_TIMEOUT).await?;
    let reports = members.fetch_status_reports(client, STATUS_TIMEOUT).await;
    let disk = |id: u64| reports.get(&id).map(|report| describe_disk(&report.health));
    Ok(members.brokers.iter().map(|broker| json!({ "id": broker.id.0, "disk": disk(broker.id.0) })).collect())
}

fn describe_disk(health: &BrokerHealth) -> Value {
    let pins = health.retention.pins.iter().map(|pin| {
        let (holder, advice) = pin_holder_name_and_advice(pin.holder);
        json!({ "holder": holder, "advice": advice, "bytes": pin.bytes })
    });
    let checkpoint = health.usage.iter().find(|usage| usage.of == LimitedResourceKind::CheckpointBytes);
    json!({
        "space": health.disk_space,
        "retained": health.retention.space,
        "log_bytes": pinned_bytes(&health.retention.pins),
        "pins": pins.collect::<Vec<_>>(),
        "checkpoint_bytes": checkpoint.map(|usage| usage.count),
        "checkpoint_error": health.checkpoint_error,
        "is_reclaiming": health.retention.is_reclaiming,
    })
}

/// Returns the size of all pinned segments, each counted once. The pins of the state and of transfers all end where the
/// window starts. The pin of the checkpoints ends where the state's oldest one starts.
fn pinned_bytes(pins: &[LogPin]) -> u64 {
    let mut window = 0;
    let mut state = 0;
    let mut checkpoints = 0;
    let mut transfers = 0;
    for pin in pins {
        let largest = match pin.holder {
            LogPinHolder::Window => &mut window,
            LogPinHolder::KeyHistory
            | LogPinHolder::Values
            | LogPinHolder::Topics
            | LogPinHolder::Transactions => &mut state,
            LogPinHolder::Checkpoints => &mut checkpoints,
            LogPinHolder::Snapshot(_) | LogPinHolder::Backup => &mut transfers,
        };
        *largest = pin.bytes.max(*largest);
    }
    window + transfers.max(state + checkpoints)
}
