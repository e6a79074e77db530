//! What people are told while a command works.

use sequor_cli_common::terminal::visible::visible;
use sequor_client::steps::Noted;
use sequor_jobs::MigrationEvent;

/// An event, as people read it.
pub(crate) fn line(noted: &Noted<MigrationEvent>) -> String {
    let (script, database) = noted.event.place();
    let what = match &noted.event {
        MigrationEvent::Begun { runner, .. } => format!("begun by {runner}"),
        MigrationEvent::Done { took_ms, .. } => format!("done in {took_ms} ms"),
        MigrationEvent::Failed { reason, .. } => format!("failed: {reason}"),
        MigrationEvent::Undone { how, .. } => how.clone(),
        MigrationEvent::Adopted { source, .. } => format!("was done before, says {source}"),
        MigrationEvent::Settled { found, .. } => found.clone(),
    };
    visible(&format!("{script}  {database}  {what}"))
}
