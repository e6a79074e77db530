//! Progress messages for the user.

use sequor_cli_common::terminal::sanitize::sanitize;
use sequor_migrate_state::{LoggedEvent, MigrationEvent};

/// Formats a migration event for display.
pub(crate) fn format_event(entry: &LoggedEvent<MigrationEvent>) -> String {
    let (script, database) = entry.event.script_and_database();
    let what = match &entry.event {
        MigrationEvent::Started { runner, .. } => format!("started by {runner}"),
        MigrationEvent::Done { took_ms, .. } => format!("done in {took_ms} ms"),
        MigrationEvent::Failed { reason, .. } => format!("failed: {reason}"),
        MigrationEvent::Undone { reason: how, .. } => how.clone(),
        MigrationEvent::Adopted { source, .. } => format!("already applied, according to {source}"),
        MigrationEvent::Resolved { finding: found, .. } => found.clone(),
    };
    sanitize(&format!("{script}  {database}  {what}"))
}
