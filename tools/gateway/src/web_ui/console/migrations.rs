//! Migration sets, as their runners have recorded them. The gateway never connects to a database.

use std::{cmp::Reverse, collections::HashMap};

use futures_util::future::join_all;
use sequor_cli_common::{exit_codes::CliError, reports::migrations::describe_event};
use sequor_client::{Client, KvError, Listing};
use sequor_migrate_state::{LoggedEvent, MigrationEvent, Migrator};
use serde::Serialize;
use serde_json::{Value, json};

use super::{Page, Query, with_decode_errors};

/// Number of events that a set's page shows.
const EVENTS_MAX: usize = 10;

/// The state of one script in one database. Several states are summarized by their maximum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum ScriptState {
    Applied,
    #[default]
    Pending,
    /// The script is running, or its runner was killed before it recorded the outcome.
    Started,
    Failed,
}

pub(super) async fn list(client: &Client, query: &Query) -> Result<Value, CliError> {
    let names = Migrator::list_names(client, &query.prefix).await?;
    let page = Page::new(&names, query.skip);
    let mut rows = Listing::default();
    for summary in join_all(page.items.iter().map(|name| summarize_set(Migrator::new(client, name)))).await {
        rows.push(summary.map(Some))?;
    }
    Ok(with_decode_errors(page.json_with_rows(&rows.items), &rows.decode_errors))
}

async fn summarize_set(migrator: Migrator) -> Result<Value, KvError> {
    let scripts = migrator.migrations().await?;
    let databases = migrator.registered_databases().await?;
    let runner = migrator.current_runner_name().await?;
    let events = migrator.events().await?;

    let states = replay(&events);
    let database_state = |id: &str| {
        scripts.iter().map(|it| states.get(&(&it.script.name, id)).copied().unwrap_or_default()).max()
    };
    let state = databases.iter().filter_map(|(database, _)| database_state(&database.hex_id())).max();
    Ok(json!({
        "name": migrator.name(),
        "state": state.unwrap_or_default(),
        "scripts": scripts.len(),
        "newest": scripts.iter().max_by_key(|it| it.rank).map(|it| &it.script.name),
        "databases": databases.len(),
        "runner": runner,
    }))
}

/// Returns one page of a set's scripts in reverse order, the databases that most need attention, and the newest events.
pub(super) async fn describe(client: &Client, query: &Query) -> Result<Value, CliError> {
    let migrator = Migrator::new(client, &query.name);
    let migrations = migrator.migrations().await?;
    let events = migrator.events().await?;
    if migrations.is_empty() && events.is_empty() {
        return Ok(Value::Null);
    }
    let registered = migrator.registered_databases().await?;
    let runner = migrator.current_runner_name().await?;

    let states = replay(&events);
    let state = |script: &str, id: &str| states.get(&(script, id)).copied().unwrap_or_default();
    let scripts: Vec<_> = migrations.iter().rev().map(|it| it.script.name.as_str()).collect();
    let mut databases = Vec::new();
    for (database, _) in &registered {
        let id = database.hex_id();
        let progress = Progress::new(scripts.iter().map(|script| state(script, &id)));
        databases.push((id, &database.address, progress));
    }
    databases.sort_by_key(|(_, address, progress)| (Reverse(progress.state), *address));

    let scripts = Page::new(&scripts, query.skip).to_json(|script| {
        let progress = Progress::new(databases.iter().map(|(id, ..)| state(script, id)));
        json!({ "name": script, "progress": progress })
    });
    let databases = Page::new(&databases, 0)
        .to_json(|(id, address, progress)| json!({ "id": id, "address": address, "progress": progress }));
    let events: Vec<_> = events.iter().rev().take(EVENTS_MAX).map(event_json).collect();
    Ok(json!({ "scripts": scripts, "databases": databases, "events": events, "runner": runner }))
}

/// The summary of one script in all databases, or of all scripts in one database.
#[derive(Debug, Serialize)]
struct Progress {
    state: ScriptState,
    applied: usize,
}

impl Progress {
    fn new(states: impl Iterator<Item = ScriptState> + Clone) -> Self {
        let applied = states.clone().filter(|state| *state == ScriptState::Applied).count();
        Self { state: states.max().unwrap_or_default(), applied }
    }
}

/// Returns the states after the events, by script name and database id.
fn replay(events: &[LoggedEvent<MigrationEvent>]) -> HashMap<(&str, &str), ScriptState> {
    let mut states = HashMap::<_, ScriptState>::new();
    for LoggedEvent { event, .. } in events {
        let (script, database) = event.script_and_database();
        let state = states.entry((script, split_address_and_id(database).1)).or_default();
        *state = match event {
            MigrationEvent::Done { .. } | MigrationEvent::Adopted { .. } => ScriptState::Applied,
            MigrationEvent::Started { .. } | MigrationEvent::Resolved { .. } => ScriptState::Started,
            MigrationEvent::Failed { .. } => ScriptState::Failed,
            // A runner records the rollback of a failed script as a second event.
            MigrationEvent::Undone { .. } if *state == ScriptState::Failed => ScriptState::Failed,
            MigrationEvent::Undone { .. } => ScriptState::Pending,
        };
    }
    states
}

/// Splits an event's `ADDRESS (ID)`. Only the id identifies a database, because its address can change.
fn split_address_and_id(database: &str) -> (&str, &str) {
    database.strip_suffix(')').and_then(|rest| rest.rsplit_once(" (")).unwrap_or((database, ""))
}

fn event_json(LoggedEvent { at_ms, event, .. }: &LoggedEvent<MigrationEvent>) -> Value {
    let (script, database) = event.script_and_database();
    json!({
        "at_ms": at_ms,
        "script": script,
        "address": split_address_and_id(database).0,
        "text": describe_event(event),
        "is_failure": matches!(event, MigrationEvent::Failed { .. }),
    })
}
