//! Everything that is read at this broker: questions, which have one answer, and readers, who get whatever comes.
//!
//! [`Reads`] looks at the applied state and at the log up to there ([`Applied`]). It decides nothing, and can change
//! neither of them.
//!
//! | file | |
//! |---|---|
//! | `question.rs` | what can be asked, and where the answer comes from |
//! | `asked.rs` | the questions that may be answered now, and whose turn it is |
//! | `readers.rs` | those who follow the log or keys, and whose turn it is |
//! | `subscription.rs`, `watcher.rs` | what such a reader gets next |
//! | `time_search.rs`, `regrouped.rs` | answers for which the log is searched |
//! | `copying.rs` | backups |
//! | `cold.rs` | whoever waits for the disk |

mod asked;
mod cold;
mod copying;
mod interest;
mod question;
mod readers;
mod regrouped;
mod subscription;
mod time_search;
mod watcher;

use sequor_client::protocol::{Lineage, RequestId, Response};
use sequor_state::ops::KeysChange;
use sequor_wal::Fetch;

use super::Halt;
use super::applied::state::Applied;
use super::clients::Clients;
use super::leader::waiting::{Caller, StreamId};
use super::time::Time;
use asked::Asked;
use cold::Cold;
use copying::Copying;
use readers::Readers;
use watcher::Lately;

pub(super) use cold::{Aside, Tries};
pub(crate) use question::Question;

pub use cold::{Read, Reading};
pub use copying::{CopyDone, CopyJob};
pub use readers::DELIVERIES_AHEAD_MAX;
pub use subscription::Subscription;

/// See the file's header.
#[derive(Debug)]
pub(super) struct Reads {
    lineage: Lineage,
    asked: Asked,
    readers: Readers,
    cold: Cold,
    copying: Copying,
    lately: Option<Lately>,
}

/// What somebody who reads has come to.
#[derive(Debug)]
pub(super) enum Found {
    /// The answer, or the next delivery.
    Answer(Response),
    /// Nothing new for a reader, or an answer that another thread prepares.
    Nothing,
    /// These have to come from the disk first.
    Lacks(Vec<Fetch>),
}

impl Reads {
    pub(super) fn new(lineage: Lineage) -> Self {
        let (asked, readers, cold, copying) = Default::default();
        Self { lineage, asked, readers, cold, copying, lately: None }
    }

    /// True if nobody waits for an answer.
    pub(super) fn is_idle(&self) -> bool {
        self.asked.is_empty() && self.cold.is_empty()
    }

    /// Lets time pass.
    pub(super) fn tick(&mut self, now: Time) {
        self.readers.tick(now);
        self.copying.forget_old(now);
    }

    /// Takes a question that may be answered now.
    pub(super) fn ask(&mut self, caller: Caller, question: Question) {
        self.asked.push(caller, question, Tries::default());
    }

    /// The next question of a stream that has room for an answer.
    pub(super) fn next_question(
        &mut self,
        has_room: impl Fn(StreamId) -> bool,
    ) -> Option<(Caller, Question, Tries)> {
        self.asked.next(has_room)
    }

    /// Wakes those who watch keys that the entry `index` has changed.
    pub(super) fn note(&mut self, change: &KeysChange<'_>, index: sequor_wal::Index) {
        self.readers.note(change, index);
    }

    /// Sets somebody aside until these are in memory.
    pub(super) fn set_aside(&mut self, who: Aside, fetches: Vec<Fetch>) {
        self.cold.set_aside(who, fetches);
    }

    /// The next data to read from the disk.
    pub(super) fn next_reading(&mut self) -> Option<Reading> {
        self.cold.next_order()
    }

    /// Serves the question or the reader that waited for this. Returns anybody else.
    pub(super) fn handle_read(&mut self, read: &Read) -> Option<Aside> {
        match self.cold.take(read)? {
            Aside::Question(caller, question, tries) => self.asked.push(caller, *question, tries),
            Aside::Reader(reader) => self.readers.resume(reader),
            other => return Some(other),
        }
        None
    }

    /// The next delivery for a reader, of about `bytes_max`.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(super) fn next_delivery(
        &mut self,
        applied: Applied<'_>,
        clients: &Clients,
        bytes_max: usize,
    ) -> Result<Option<(Caller, Response)>, Halt> {
        self.readers.look(applied);
        while let Some(mut reader) = self.readers.take_next() {
            if let Some(asker) = clients.asker(reader.caller.client)
                && let Err(refusal) = applied.machine().check_access(asker, &[reader.need()])
            {
                return Ok(Some((reader.caller, Response::Refused(refusal))));
            }
            let found = match reader.lacks_next(applied) {
                Some(fetch) => Found::Lacks(vec![fetch]),
                None => reader.read(applied, bytes_max, self.readers.round, &mut self.lately)?,
            };
            match found {
                Found::Answer(response) => {
                    let caller = reader.caller;
                    if !matches!(response, Response::Refused(_)) {
                        self.readers.put_back(reader.served());
                    }
                    return Ok(Some((caller, response)));
                }
                Found::Nothing => self.readers.put_back(reader.idle()),
                Found::Lacks(fetches) => {
                    self.cold.set_aside(Aside::Reader(reader.key()), fetches);
                    self.readers.put_back(reader.aside());
                }
            }
        }
        Ok(None)
    }

    /// Takes out a reader, because this broker does not lead.
    pub(super) fn dismiss_one(&mut self) -> Option<Caller> {
        self.readers.dismiss_one()
    }

    /// Notes that a reader has taken a delivery, or the answer to its request.
    pub(super) fn handle_taken(&mut self, stream: StreamId, id: RequestId) {
        self.readers.handle_taken((stream, id));
    }

    /// Ends a subscription that its reader no longer wants.
    pub(super) fn handle_unsubscribed(&mut self, stream: StreamId, id: RequestId) {
        self.readers.remove((stream, id));
    }

    /// Forgets a stream on which nobody listens any more.
    pub(super) fn handle_left(&mut self, stream: StreamId) {
        self.asked.forget(stream);
        self.readers.forget(stream);
    }
}
