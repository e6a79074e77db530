//! Keys and what became of them, for people and for programs.
//!
//! ```json
//! {"key":"a","value":"text","created":2,"modified":3,"version":2}
//! {"key":"a","value":null,"created":4,"modified":4,"version":0}
//! ```
//!
//! The second one says that the key was deleted. What is not text is in base64, and marked, as `tail` does it.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

use sequor_client::{
    KeyValue, Watched,
    protocol::{Changed, Revision, StepResult, Transacted},
};

use sequor_cli_common::{content::Content, terminal::visible::visible};

/// A key and what it has, as JSON.
#[derive(Debug, Serialize)]
pub(super) struct Item<'a> {
    #[serde(flatten)]
    content: Content<'a>,
    created: u64,
    modified: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<u64>,
    /// The newest revision at the time of the answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    newest: Option<u64>,
}

impl<'a> Item<'a> {
    pub(super) fn new(item: &'a KeyValue) -> Self {
        let KeyValue { key, value, created, modified, version, lease } = item;
        let content = Content::of(Some(key), value.as_ref());
        Self {
            content,
            created: created.0,
            modified: modified.0,
            version: *version,
            lease: lease.map(|lease| lease.0),
            newest: None,
        }
    }

    /// The same, with the newest revision at the time of the answer.
    pub(super) fn read_at(item: &'a KeyValue, newest: Option<Revision>) -> Self {
        Self { newest: newest.map(|newest| newest.0), ..Self::new(item) }
    }
}

/// What a watcher says, as JSON.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Event<'a> {
    Begin {
        begin: bool,
    },
    Changed {
        #[serde(flatten)]
        now: Item<'a>,
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Box<Item<'a>>>,
    },
    Until {
        until: u64,
    },
}

impl<'a> Event<'a> {
    pub(super) fn new(event: &'a Watched) -> Self {
        match event {
            Watched::Begin => Self::Begin { begin: true },
            Watched::Changed(Changed { now, previous }) => Self::Changed {
                now: Item::new(now),
                previous: previous.as_ref().map(|previous| Item::new(previous).into()),
            },
            Watched::Until(revision) => Self::Until { until: revision.0 },
        }
    }
}

/// Bytes of others, as people can read them.
pub(super) fn told(bytes: &Bytes) -> String {
    visible(&String::from_utf8_lossy(bytes))
}

/// Longest value in a message, in characters. `-o json` has all of it.
const TOLD_MAX: usize = 100;

/// A text that is not longer than a message may be.
pub(super) fn short(text: &str) -> String {
    match text.char_indices().nth(TOLD_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// The beginning of a value, in quotes.
fn quoted(value: &Bytes) -> String {
    // A character has at most four bytes.
    let begin = value.slice(..value.len().min(4 * TOLD_MAX + 4));
    format!("\"{}\"", short(&told(&begin)))
}

/// What was found instead of what was expected; `nothing` if no key was.
pub(super) fn line_of(found: Option<&KeyValue>, nothing: &str) -> String {
    match found {
        None => nothing.to_owned(),
        Some(KeyValue { key, value, modified, .. }) => {
            let value = value.as_ref().map_or_else(|| "a value".to_owned(), quoted);
            format!("{} has {value} since revision {modified}", told(key))
        }
    }
}

/// A change of a key.
pub(super) fn line_of_change(Changed { now, .. }: &Changed) -> String {
    match &now.value {
        Some(value) => format!("{} put {} {}", now.modified, told(&now.key), told(value)),
        None => format!("{} del {}", now.modified, told(&now.key)),
    }
}

/// What came of a transaction: as JSON, and as lines for people.
#[derive(Debug, Serialize)]
pub(super) struct Outcome<'a> {
    /// Whether all conditions held.
    done: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    unmet: Option<Unmet<'a>>,
    revision: u64,
    /// Of the first record that it appended.
    offset: Option<u64>,
    end: u64,
    results: Vec<Answer<'a>>,
}

#[derive(Debug, Serialize)]
struct Unmet<'a> {
    /// Counted from 1.
    condition: u32,
    found: Option<Item<'a>>,
}

/// What came of a step: `{"put":true}`, `{"deleted":2}`, `{"got":[…],"more":false}`. Appended records are no step.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Answer<'a> {
    Put { put: bool },
    Added { sum: u64 },
    Deleted { deleted: u64 },
    // An earlier attempt has done it, and the brokers have forgotten its result.
    Forgotten { forgotten: bool },
    Guarded { token: u64 },
    Unguarded { unguarded: bool },
    // `more`: there are more keys than the answer had room for.
    Got { got: Vec<Item<'a>>, more: bool },
}

impl<'a> Outcome<'a> {
    pub(super) fn new(done: &'a Transacted) -> Self {
        let answer = |result: &'a StepResult| match result {
            StepResult::Put { .. } => Answer::Put { put: true },
            StepResult::Deleted { count, .. } => Answer::Deleted { deleted: *count },
            StepResult::Added { sum } => Answer::Added { sum: *sum },
            StepResult::Forgotten => Answer::Forgotten { forgotten: true },
            StepResult::Guarded { token } => Answer::Guarded { token: token.0 },
            StepResult::Unguarded => Answer::Unguarded { unguarded: true },
            StepResult::Got(selection) => Answer::Got {
                got: selection.items.iter().map(Item::new).collect(),
                more: selection.rest.is_some(),
            },
        };
        let unmet = |unmet: &'a sequor_client::protocol::Unmet| Unmet {
            condition: unmet.compare + 1,
            found: unmet.found.as_ref().map(Item::new),
        };
        Self {
            done: done.unmet.is_none(),
            unmet: done.unmet.as_ref().map(unmet),
            revision: done.revision.0,
            offset: done.offset.map(|offset| offset.0),
            end: done.end.0,
            results: done.results.iter().map(answer).collect(),
        }
    }
}

impl fmt::Display for Outcome<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for answer in &self.results {
            match answer {
                Answer::Put { .. } | Answer::Unguarded { .. } => {}
                Answer::Added { sum } => writeln!(f, "sum {sum}")?,
                Answer::Forgotten { .. } => {
                    writeln!(f, "done; the answer was lost, and the brokers have forgotten it")?;
                }
                Answer::Guarded { token } => writeln!(f, "token {token}")?,
                Answer::Deleted { deleted } => writeln!(f, "deleted {deleted}")?,
                Answer::Got { got, more } => {
                    got.iter().try_for_each(|item| writeln!(f, "{}", item.content))?;
                    if *more {
                        writeln!(
                            f,
                            "and more, for which the answer has no room: `sequor kv range` lists all"
                        )?;
                    }
                }
            }
        }
        if let Some(offset) = self.offset {
            writeln!(f, "appended at offset {offset}")?;
        }
        let has_written = self.results.iter().any(|answer| match answer {
            Answer::Put { .. } | Answer::Added { .. } => true,
            Answer::Deleted { deleted } => *deleted > 0,
            Answer::Guarded { .. }
            | Answer::Unguarded { .. }
            | Answer::Got { .. }
            | Answer::Forgotten { .. } => false,
        });
        if has_written { writeln!(f, "revision {}", self.revision) } else { Ok(()) }
    }
}
