//! Describes the events of a migration set.

use sequor_migrate_state::{LoggedEvent, MigrationEvent};

use crate::terminal::sanitize::sanitize;

/// Formats a migration event for display.
pub fn format_event(entry: &LoggedEvent<MigrationEvent>) -> String {
    let (script, database) = entry.event.script_and_database();
    sanitize(&format!("{script}  {database}  {}", describe_event(&entry.event)))
}

/// Returns what happened, without the script and the database. The text may have control characters.
pub fn describe_event(event: &MigrationEvent) -> String {
    match event {
        MigrationEvent::Started { runner, .. } => format!("started by {runner}"),
        MigrationEvent::Done { took_ms, .. } => format!("done in {took_ms} ms"),
        MigrationEvent::Failed { reason, .. } => format!("failed: {reason}"),
        MigrationEvent::Undone { reason: how, .. } => how.clone(),
        MigrationEvent::Adopted { source, .. } => format!("already applied, according to {source}"),
        MigrationEvent::Resolved { finding: found, .. } => found.clone(),
    }
}
