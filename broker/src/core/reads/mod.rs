//! Everything that is read at this broker: questions, which have one answer, and readers, who get whatever comes.
//!
//! [`Reads`] looks at the applied state and at the log up to there ([`Applied`]). It decides nothing, and can change
//! neither of them.
//!
//! | file | |
//! |---|---|
//! | `question.rs` | what can be asked |
//! | `asked.rs` | the questions that may be answered now, and whose turn it is |
//! | `readers.rs` | those who follow the log or keys, and whose turn it is |
//! | `subscription.rs`, `watcher.rs` | what such a reader gets next |
//! | `time_search.rs`, `regrouped.rs` | answers for which the log is searched |
//! | `copying.rs` | backups |
//! | `found.rs`, `cold.rs` | whoever waits for the disk |

mod asked;
mod cold;
mod copying;
mod found;
mod interest;
mod question;
mod readers;
mod regrouped;
mod subscription;
mod time_search;
mod watcher;

use sequor_protocol::{GetEnd, Lineage, Moment, Request, RequestId, Response, Subscribe};
use sequor_state::ops::{self, KeysChange, View};
use sequor_state::panics::catch;
use sequor_wal::{Fetch, Wait};

use super::Halt;
use super::applied::state::Applied;
use super::clients::{Caller, Clients, StreamId};
use super::panics::Panics;
use super::time::Time;
use asked::Asked;
use cold::Cold;
use copying::Copying;
use readers::{Readers, Source};
use watcher::{Lately, Watcher};

pub(super) use cold::Aside;
pub(super) use found::{Found, Tries};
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

    /// Answers a question. A granted subscription or watch begins here. `None` if something has to come from the disk
    /// first: the answer comes later then.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(super) fn answer(
        &mut self,
        (now, log_time_ms): (Time, u64),
        applied: Applied<'_>,
        (caller, mut question, tries): (Caller, Question, Tries),
    ) -> Result<Option<Response>, Halt> {
        let (wait, mut tries) = (tries.wait(), tries.more());
        let found = match &mut question {
            Question::Asked(Request::GetEnd(GetEnd { at: Moment::Offset(offset) })) => {
                applied.end_at(*offset, self.lineage, wait)?
            }
            Question::Asked(Request::CopyPiece(asked)) => {
                self.copying.piece(now, applied, self.lineage, caller, *asked)
            }
            Question::Asked(request) => self.look_up(log_time_ms, applied, caller, request, wait)?,
            Question::Search(search) => {
                let before = search.clone();
                let found = search.go_on(applied, self.lineage, wait)?;
                tries = if *search == before { tries } else { Tries::default() };
                found
            }
            Question::Regrouped(batch) => Found::Answer(applied.compare(batch)?),
        };
        Ok(match found {
            Found::Answer(response) => Some(response),
            Found::Nothing => None,
            Found::Lacks(fetches) => {
                self.cold.set_aside(Aside::Question(caller, question.into(), tries), fetches);
                None
            }
        })
    }

    /// Answers from the state alone.
    fn look_up(
        &mut self,
        log_time_ms: u64,
        applied: Applied<'_>,
        caller: Caller,
        request: &Request,
        wait: Wait,
    ) -> Result<Found, Halt> {
        let values = applied.values(wait);
        let view = View { state: applied.machine(), lineage: self.lineage, log_time_ms, values: &values };
        let answer = ops::answer(request, view);
        let lacking = values.into_lacking()?;
        if !lacking.is_empty() {
            return Ok(Found::Lacks(lacking));
        }
        let source = match request {
            Request::Subscribe(Subscribe { from, filter }) => {
                Some(Source::Log(Subscription::filtered(*from, filter.clone())))
            }
            Request::Watch(watch) => {
                Some(Source::Keys(Watcher::new(watch.clone(), applied.machine()).into()))
            }
            _ => None,
        };
        if let Some(source) = source.filter(|_| answer.is_ok()) {
            self.readers.add(caller, source);
        }
        Ok(Found::Answer(answer.unwrap_or_else(Response::Refused)))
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

    /// The next piece to read for a backup.
    pub(super) fn next_copy_job(&mut self) -> Option<CopyJob> {
        self.copying.next_job()
    }

    /// See [`Copying::handle_job`].
    pub(super) fn handle_copy_job(&mut self, now: Time, done: CopyDone) -> Result<(Caller, Response), Halt> {
        self.copying.handle_job(now, done, &mut self.asked)
    }

    /// The next delivery for a reader, of about `bytes_max`.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(super) fn next_delivery(
        &mut self,
        applied: Applied<'_>,
        clients: &Clients,
        panics: &mut Panics,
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
                None => match catch(|| reader.read(applied, bytes_max, self.readers.round, &mut self.lately))
                {
                    Ok(found) => found?,
                    Err(panic) => Found::Answer(Response::Refused(panics.fail_request("Delivery", panic))),
                },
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
