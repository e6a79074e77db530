//! Scheduled runs that have no outcome yet, and what they wait for.

use sequor_client::Client;
use sequor_jobs::{Due, Refused, Schedules};
use serde::Serialize;

use super::outcome::no_room;
use crate::exit::Failure;

/// A due time without an outcome, as JSON.
#[derive(Debug, Serialize)]
pub struct Open {
    /// The fire time, in milliseconds since 1970.
    pub due_ms: i64,
    /// Where the run executes, or what it waits for.
    pub state: String,
}

/// What is known of due times that have no outcome yet.
#[derive(Debug)]
pub struct Waiting {
    open: Vec<Due>,
    refusals: Vec<Refused>,
    /// Whether some worker runs: one of them decides what is due.
    pub is_served: bool,
}

impl Waiting {
    /// Reads the pending runs of all schedules.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, or the client may not read the schedules.
    pub async fn look(client: &Client) -> Result<Self, Failure> {
        let schedules = Schedules::new(client);
        let (open, refusals) = (schedules.open().await?, schedules.refusals().await?);
        Ok(Self { open, refusals, is_served: is_served(client).await? })
    }

    /// The due times of a schedule that have no outcome yet, the oldest first, and why.
    pub fn of(&self, name: &str) -> Vec<Open> {
        let open = self.open.iter().filter(|due| due.name == name);
        open.map(|due| Open { due_ms: due.due_ms, state: self.state(due) }).collect()
    }

    /// How the oldest of them stands, or why none will run.
    pub fn now(&self, name: &str) -> Option<String> {
        let first = self.of(name).into_iter().next().map(|first| first.state);
        first.or_else(|| (!self.is_served).then(|| NOBODY.to_owned()))
    }

    fn state(&self, due: &Due) -> String {
        let of_due = self.refusals.iter().filter(|it| it.name == due.name && it.due_ms == due.due_ms);
        let workers = |is_full| -> Vec<_> {
            of_due.clone().filter(|it| it.is_full == is_full).map(|it| it.worker.clone()).collect()
        };
        let (full, refused) = (workers(true), workers(false));
        match &due.worker {
            Some(worker) => format!("runs on {worker}"),
            None if !self.is_served => NOBODY.to_owned(),
            None if !full.is_empty() => format!("waits: {}", no_room(&full)),
            None if refused.is_empty() => {
                let is_earlier = |other: &Due| other.name == due.name && other.due_ms < due.due_ms;
                let waits_for = if self.open.iter().any(is_earlier) { "the one before" } else { "a worker" };
                format!("waits for {waits_for}")
            }
            None => format!("waits: the command is not allowed on {}", refused.join("; ")),
        }
    }
}

/// Whether some worker runs.
pub async fn is_served(client: &Client) -> Result<bool, Failure> {
    Ok(!client.holders("cron").await?.is_empty())
}

/// Why nothing happens at all.
const NOBODY: &str = "waits: no `sequor cron run` runs";

