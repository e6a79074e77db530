//! Checks that the brokers' disks allow writes, backups and new members, and explains what uses their space.

use std::collections::BTreeMap;

use sequor_cli_common::{
    cluster_status::{BrokerStatusRow, lacks_space_for_appends},
    reports::{
        largest_topics::{describe_topic_size, fetch_topics_by_size},
        log_pins::{REMOVE_RECORDS_ADVICE, pin_holder_name_and_advice},
        topics::TopicSummary,
    },
    terminal::humanize::{format_bytes, format_coarse_ms, format_count_with_noun},
};
use sequor_client::{
    Client,
    protocol::{BrokerHealth, BrokerReadiness, LogPin, LogPinHolder, SpacePressure, SpaceStatus},
};

use super::finding::{Finding, Severity};

/// Less retained data than this is not worth a line.
const REPORTED_BYTES_MIN: u64 = 1 << 20;
/// Number of topics that are listed by name.
const NAMED_TOPICS_MAX: usize = 5;
const HOUR_MS: u64 = 3_600_000;
const YEAR_MS: u64 = 365 * 24 * HOUR_MS;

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
    let advice = "it writes a new one after the next log entry, which any write creates";
    (!health.retention.has_usable_checkpoint).then(|| Finding::new(Severity::Critical, message, advice))
}

/// Returns whether the leader lacks the space for appends, or the reachable voters with space are no quorum.
pub(super) fn are_appends_rejected(
    rows: &[BrokerStatusRow],
    healths: &BTreeMap<u64, BrokerHealth>,
    leader: u64,
) -> bool {
    let lacks_space = |id| {
        healths
            .get(&id)
            .is_some_and(|it| lacks_space_for_appends(it) || matches!(it.readiness, BrokerReadiness::Full(_)))
    };
    let voters = || rows.iter().filter(|row| row.voter);
    let with_space = voters().filter(|row| row.reachable && !lacks_space(row.id)).count();
    lacks_space(leader) || 2 * with_space <= voters().count()
}

/// Reports a broker that has no space for appends, or room for less than `room_percent_min` of its disk.
///
/// Neither the free space nor the growth causes a warning. Garbage may fill most of a healthy volume, and a topic grows
/// only until its retention removes records.
pub(super) fn check_room(
    id: u64,
    health: &BrokerHealth,
    room_percent_min: u64,
    are_appends_rejected: bool,
) -> Option<Finding> {
    let space = health.retention.space?;
    let advice = "enlarge the volume, delete other files on it, or retain less data";
    if !lacks_space_for_appends(health) {
        let room_percent = room_bytes(space).saturating_mul(100) / health.disk_space?.size.max(1);
        let message = format!("broker {id} is low on disk space: it {}", describe_space(space));
        return (room_percent < room_percent_min).then(|| Finding::new(Severity::Warning, message, advice));
    }

    let (cause, advice) = if space.pressure == SpacePressure::Full {
        (format!("the volume of broker {id} is full: it {}", describe_space(space)), advice.to_owned())
    } else {
        (
            format!("broker {id} must first reclaim disk space"),
            format!("if this lasts or recurs, write more slowly, {advice}"),
        )
    };
    Some(if are_appends_rejected {
        Finding::new(Severity::Critical, format!("appends are rejected, because {cause}"), advice)
    } else {
        Finding::new(Severity::Warning, cause, advice)
    })
}

/// Says how long the space of the fullest broker will last, and what uses it.
pub(super) async fn describe_usage(
    client: &Client,
    healths: &BTreeMap<u64, BrokerHealth>,
) -> Option<Finding> {
    let spaces = healths.iter().filter_map(|(id, health)| Some((id, health.retention.space?)));
    let (id, space) = spaces.min_by_key(|(_, space)| room_bytes(*space))?;
    if space.live_bytes < REPORTED_BYTES_MIN {
        return None;
    }

    // The other checks of the stored state report a missing permission or leader.
    let topics = fetch_topics_by_size(client).await.ok()?;
    let total_bytes = |topics: &[TopicSummary]| topics.iter().map(TopicSummary::bytes).sum::<u64>();
    let topics = &topics[..topics.partition_point(|topic| topic.bytes() > 0)];
    let (largest, others) = topics.split_at(topics.len().min(NAMED_TOPICS_MAX));
    let mut parts: Vec<_> = largest.iter().map(describe_topic_size).collect();
    if !others.is_empty() {
        let count = format_count_with_noun(others.len() as u64, "other topic");
        parts.push(format!("{} in {count}", format_bytes(total_bytes(others))));
    }

    let record_bytes = total_bytes(topics);
    let other_bytes = space.live_bytes.saturating_sub(record_bytes);
    if other_bytes >= REPORTED_BYTES_MIN {
        parts.push(format!("{} in keys, their history and open transactions", format_bytes(other_bytes)));
    }
    let advice = if other_bytes > record_bytes {
        "`sequor kv del`, `sequor kv compact` and `sequor transaction abort` remove such data"
    } else {
        REMOVE_RECORDS_ADVICE
    };
    let message = format!("broker {id} {}. It has {}", describe_space(space), parts.join(", "));
    let level = if space.pressure == SpacePressure::Full { Severity::Warning } else { Severity::Ok };
    Some(Finding::new(level, message, advice))
}

fn room_bytes(space: SpaceStatus) -> u64 {
    space.live_bytes_max.saturating_sub(space.live_bytes)
}

/// Returns the predicate of a sentence about a broker: how much it retains, and how long the rest will last.
fn describe_space(space: SpaceStatus) -> String {
    let left_ms =
        (u128::from(room_bytes(space)) * u128::from(HOUR_MS)).checked_div(space.growth_bytes_per_hour.into());
    let forecast = match left_ms.map(u64::try_from) {
        _ if room_bytes(space) == 0 => String::new(),
        None => ", and its data is not growing".to_owned(),
        Some(Ok(ms @ ..YEAR_MS)) => format!(
            ", and the rest lasts about {} if the recent growth of {} per hour continues",
            format_coarse_ms(ms),
            format_bytes(space.growth_bytes_per_hour)
        ),
        Some(_) => ", and the rest lasts more than a year at the recent growth".to_owned(),
    };
    format!(
        "retains {} of at most {}{forecast}",
        format_bytes(space.live_bytes),
        format_bytes(space.live_bytes_max)
    )
}

/// Reports what pins a broker's log. While the broker has enough space, only the holds of transfers are unusual.
pub(super) fn check_log_pins(
    id: u64,
    health: &BrokerHealth,
    lacks_space: bool,
) -> impl Iterator<Item = Finding> {
    let is_reported = move |pin: &&LogPin| match pin.holder {
        // An operator cannot release the window, and `describe_usage` lists the topics.
        LogPinHolder::Window | LogPinHolder::Topics => false,
        LogPinHolder::Snapshot(_) | LogPinHolder::Backup => true,
        LogPinHolder::KeyHistory
        | LogPinHolder::Values
        | LogPinHolder::Checkpoints
        | LogPinHolder::Transactions => lacks_space,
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
