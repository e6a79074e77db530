//! What became of a due time: in words for people, and as JSON.

use std::time::Duration;

use sequor_jobs::{Outcome, Past};
use serde::Serialize;

use crate::terminal::{
    table::Tone,
    words::{plain_count, time},
};

/// What became of a due time, as JSON.
#[derive(Debug, Default, Serialize)]
pub struct Ended {
    /// The fire time, in milliseconds since 1970.
    pub due_ms: i64,
    /// One of a few words, with a reason behind some of them.
    pub outcome: String,
    /// The worker that started the command, if one did.
    pub worker: Option<String>,
    /// The exit code, if the command exited.
    pub code: Option<i32>,
    /// How long the command ran, in milliseconds.
    pub took_ms: Option<u64>,
    /// The last line that a failed command has printed.
    pub last_line: Option<String>,
    /// How often it was begun before by a worker that was gone then.
    pub interruptions: u32,
}

impl Ended {
    /// Describes a finished run.
    pub fn new(past: &Past) -> Self {
        let ended =
            |outcome: &str| Self { due_ms: past.due_ms, outcome: outcome.to_owned(), ..Self::default() };
        match &past.outcome {
            Outcome::Ran { worker, code, took_ms, last_line, interruptions } => Self {
                worker: Some(worker.clone()),
                code: Some(*code),
                took_ms: Some(*took_ms),
                last_line: (!last_line.is_empty()).then(|| last_line.clone()),
                interruptions: *interruptions,
                ..ended("ran")
            },
            Outcome::Stopped { worker, reason, took_ms } => {
                let (worker, took_ms) = (Some(worker.clone()), Some(*took_ms));
                Self { worker, took_ms, ..ended(&format!("stopped: {reason}")) }
            }
            Outcome::Interrupted { worker } => Self { worker: Some(worker.clone()), ..ended("interrupted") },
            Outcome::Overlapped => ended("skipped: the one before still ran or waited"),
            Outcome::Late => ended("skipped: no worker ran"),
            Outcome::Untaken { full } if full.is_empty() => ended("skipped: no worker took it in time"),
            Outcome::Untaken { full } => ended(&format!("skipped: {}", no_room(full))),
            Outcome::Paused => ended("skipped: paused"),
            Outcome::Expired { refused_by } => {
                ended(&format!("expired: the command is not allowed on {}", refused_by.join("; ")))
            }
        }
    }

    /// The same for people.
    pub fn words(&self) -> String {
        let mut words = self.outcome.clone();
        if let Some(code) = self.code.filter(|code| *code != 0) {
            words += &format!(", exit code {code}");
        }
        if self.interruptions > 0 {
            words += &format!(", after {}", plain_count(self.interruptions.into(), "interruption"));
        }
        words
    }

    /// What it is to who reads it.
    pub fn tone(&self) -> Tone {
        match self.code {
            Some(0) => Tone::Plain,
            None if self.outcome.starts_with("skipped") => Tone::Faint,
            _ => Tone::Bad,
        }
    }

    /// How long it took; nothing if that is not known.
    pub fn took(&self) -> String {
        self.took_ms.map(|took| time(Duration::from_millis(took))).unwrap_or_default()
    }
}

/// Why these workers do not take a due time.
pub(super) fn no_room(workers: &[String]) -> String {
    format!("other commands take all places (--max-commands) on {}", workers.join("; "))
}
