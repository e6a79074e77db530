//! Describes what a restore has kept, undone, dropped and paused, and what the operator does next.

use std::path::PathBuf;

use sequor_broker::{
    core::applied_state::restore::{SequenceRates, UndoneChanges},
    setup::{ClusterDir, RestorePoint, RestoreReport},
};
use sequor_cli_common::terminal::{
    humanize::{
        describe_record_range, format_coarse_ms, format_count_with_noun, format_thousands, format_timestamp,
    },
    sanitize::{sanitize, sanitize_path},
    shell_quoting::quote_path,
};
use sequor_client::stored::{ReservedKey, StoredReservation, kinds};
use sequor_jobs::TASK_RECORDS;

use crate::admin::{backup::describe_log_range, certs::describe_brokers};

pub(super) fn describe_restore(report: &RestoreReport, until: Option<RestorePoint>) -> String {
    let RestoreReport { point, latest, restored, recovery, ended_sessions, undone, sequence_rates } = report;
    let count = |number: usize, noun| format_count_with_noun(number as u64, noun);
    let mut text = describe_log_range(point.first_offset(), point.end_offset());
    if point.entry_wall_ms() > 0 {
        text += &format!(
            "; the newest entry was written at {}",
            format_timestamp(point.entry_wall_ms().cast_signed())
        );
    }
    if !point.topics().is_empty() {
        text += &format!(
            "\n{} with {}. The retention rules are restored with them.",
            count(point.topics().len(), "topic"),
            format_count_with_noun(point.topics().record_count(), "record")
        );
    }
    text += &format!(
        "\nThe keys are those of revision {}. Revisions and fencing tokens continue at {}.\n",
        point.kv().revision(),
        restored.state().kv().revision()
    );
    match (until, undone) {
        (Some(until), Some(undone)) => text += &describe_undone_changes(undone, until),
        (Some(until), None) => {
            text += &format!("Nothing was omitted: the backup has no write at or after {until}.\n");
        }
        (None, _) => {}
    }

    text += &list(
        "Tasks that were deleted and called again, and keep their later state. Resolve those that were done",
        recreated_tasks(report),
    );

    let mut dropped =
        vec!["the history of keys, the members of groups, and the settings of each broker".into()];
    if ended_sessions.count > 0 {
        let sessions = count(ended_sessions.count, "session");
        let keys = count(ended_sessions.deleted_key_count, "attached key");
        dropped.push(format!("{sessions} of writers and locks, with {keys}"));
    }
    for open in point.staging().open_transactions() {
        let records = format_count_with_noun(open.record_count, "record");
        dropped.push(format!("the open transaction {}, with {records}", open.id));
    }
    for key in latest.keys_of_kind(kinds::ID_RESERVATION) {
        let Some((name, first)) = kinds::ID_RESERVATION.parse(&key) else { continue };
        let first: u64 = String::from_utf8_lossy(first).parse().unwrap_or_default();
        let last = latest
            .inline_value(&key)
            .map(|StoredReservation { end, .. }| format!(" to {}", end.saturating_sub(1)));
        dropped.push(format!(
            "the unconfirmed ids of the sequence {name} from {first}{}",
            last.unwrap_or_default()
        ));
    }
    text += &list("Dropped", dropped);

    let paused =
        ["all id sequences", "the tasks of `once` and `run` that are not recorded as done", "all schedules"]
            .map(String::from);
    let known_until = format_timestamp(recovery.known_until_ms.cast_signed());
    text += &list(&format!("Paused, because what happened after {known_until} is unknown"), paused);
    text + "Records that were removed after that time are back, and so are revoked ACL rules.\n"
        + &describe_sequence_rates(sequence_rates)
}

fn describe_sequence_rates(rates: &SequenceRates) -> String {
    let heading = format!(
        "To choose `recovery resume-ids --skip COUNT`: in the last {} of the log, the sequences advanced by at least",
        format_coarse_ms(rates.period_ms)
    );
    let rows = rates.advanced().map(|(name, rate)| {
        let total = format_count_with_noun(rate.total_ids, "id");
        format!("{name}: {total}, and {} in the busiest hour", format_thousands(rate.peak_hour_ids))
    });
    list(&heading, rows)
}

pub(super) fn describe_used_files(files: &[PathBuf]) -> String {
    list("Restored from", files.iter().map(|file| file.display().to_string()))
}

fn recreated_tasks(RestoreReport { point, latest, .. }: &RestoreReport) -> impl Iterator<Item = String> {
    let keys = TASK_RECORDS.into_iter().flat_map(|kind| point.keys_of_kind(kind));
    keys.filter(|key| latest.create_revision(key) > point.create_revision(key)).filter_map(|key| {
        let ReservedKey { namespace, name, .. } = ReservedKey::parse(&key)?;
        Some(format!("{namespace} {name}"))
    })
}

fn describe_undone_changes(undone: &UndoneChanges, until: RestorePoint) -> String {
    let first = undone.omitted_records.start;
    let mut text = match until {
        RestorePoint::Offset(until) if first < until => format!(
            "The records from offset {first} to {} are also omitted: they were written in the same request as the \
             record at {until}.\n",
            until.0 - 1
        ),
        _ => String::new(),
    };

    let rule = |(principal, rule): &(String, String)| format!("the ACL rule `{rule}` of {principal}");
    let records = (!undone.omitted_records.is_empty())
        .then(|| describe_record_range(first, undone.omitted_records.end));
    let keys = (undone.revision_count > 0).then(|| {
        format!(
            "{} of keys, except for allocated ids and tasks",
            format_count_with_noun(undone.revision_count, "revision")
        )
    });
    text += &list("Reverted", records.into_iter().chain(keys).chain(undone.dropped_rules.iter().map(rule)));

    let records = undone.returned_records.iter().map(|(topic, offsets)| {
        let owner = topic.as_ref().map_or("the log".into(), |name| format!("the topic {name}"));
        format!("{owner}: {}", describe_record_range(offsets.start, offsets.end))
    });
    text + &list(
        "Removed or revoked later, and now back",
        records.chain(undone.returned_rules.iter().map(rule)),
    )
}

/// Returns a heading with indented items, or nothing if there are no items.
fn list(heading: &str, items: impl IntoIterator<Item = String>) -> String {
    let lines: String = items.into_iter().map(|item| format!("  {}\n", sanitize(&item))).collect();
    if lines.is_empty() { lines } else { format!("\n{heading}:\n{lines}") }
}

/// Returns the commands that start the cluster. With `planned_backups`, each machine has to restore those files first.
pub(super) fn describe_next_steps(cluster: &ClusterDir, planned_backups: Option<&[PathBuf]>) -> String {
    let mut text = describe_brokers(cluster);
    text += "Next, stop the old cluster for good, unless you only inspect this one. For a broker on another machine, \
         move its files (broker-N*) there, with copies of ca-peers.pem and ca-clients.pem. Start each broker:\n\n";
    for (id, _) in cluster.brokers() {
        if let Some(backups) = planned_backups {
            let files: Vec<_> = backups.iter().map(|file| quote_path(file)).collect();
            let dir = quote_path(&cluster.path().join(format!("broker-{id}")));
            text += &format!("  sequor restore {} {dir} --plan {dir}\n", files.join(" "));
        }
        text += &format!("  sequor serve --config {}\n", quote_path(&cluster.config_path(*id)));
    }

    text + &format!(
        "\nClients need new credentials from `sequor certs add-client {} NAME`. To resume what is paused, start \
         with:\n\n  sequor --context {} recovery status\n",
        sanitize_path(cluster.path()),
        quote_path(&cluster.context_path())
    )
}
