//! A stream of watches. Each watch is a watcher of the cluster, which goes on through changes of leader.
//!
//! Invariants:
//!
//! 1. One answer has all events of a revision, unless the client has allowed fragments.
//! 2. The revision in an answer's header is one up to which the watch has told everything, and nothing later. Clients go
//!    on from there after a break.
//! 3. The same holds for an answer to a request for progress, and all watches of the stream. So while one is due, no
//!    watch tells anything behind its revision.

use std::{collections::BTreeMap, mem, time::Duration};

use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, Abortable, Aborted, BoxFuture, OptionFuture},
    stream::{self, FuturesUnordered},
};
use prost::Message as _;
use sequor_client::{
    Keys, Kv, Query, Watch, Watched, Watcher,
    protocol::{Changed, Refusal, Revision},
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, interval_at, sleep_until},
};
use tonic::{Code, Status};

use super::{
    Asker,
    errors::{Result, Told as _, compacted},
    messages::{Event, WatchCreateRequest, WatchRequest, WatchResponse},
    range::{self, keys},
    wire::Messages,
};

/// The id in an answer that belongs to no single watch.
const NO_WATCH: i64 = -1;
/// Values of an event's type, and of the filter that leaves it out.
const PUT: i32 = 0;
const DELETE: i32 = 1;
/// How often a quiet watch hears of its progress, if it has asked for that.
const NOTIFY_EVERY: Duration = Duration::from_secs(600);
/// An answer ends with the revision at which it is so large. A fragment is not larger, unless it has one event. Bytes.
const ANSWER_BYTES: usize = 1 << 20;
/// How long a request for progress waits for events that are on their way.
const HURRY_AFTER: Duration = Duration::from_millis(5);
/// With more watches that are behind, it rather waits. Count.
const HURRIED_MAX: usize = 16;
/// Watches of one stream. Count.
const WATCHES_MAX: usize = 10_000;

pub(super) fn serve(asker: Asker, requests: Messages<WatchRequest>) -> Messages<WatchResponse> {
    let (answers, mut told) = mpsc::channel(1);
    let watches = Watches {
        asker,
        answers: answers.clone(),
        known: BTreeMap::new(),
        waiting: FuturesUnordered::new(),
        next_id: 0,
        progress: None,
    };
    tokio::spawn(async move {
        tokio::select! {
            () = answers.closed() => {}
            Err(status) = watches.serve(requests) => drop(answers.send(Err(status)).await),
        }
    });
    stream::poll_fn(move |context| told.poll_recv(context)).boxed()
}

/// What the stream knows of a watch.
struct Known {
    request: WatchCreateRequest,
    /// It has told all up to this revision.
    until: Revision,
    /// Whether it has told nothing since the last round of notifications.
    is_quiet: bool,
    /// Ends its [`Source`].
    abort: AbortHandle,
    _permit: OwnedSemaphorePermit,
}

/// Where the events of a watch come from.
struct Source {
    id: i64,
    watcher: Watcher,
    /// Those that were read and not told.
    events: Vec<Event>,
    /// It has read all up to this revision.
    until: Revision,
}

/// A source that has read something. False if its next revision is compacted.
type Read = (Source, Result<bool>);

impl Source {
    async fn read(mut self, kv: Kv) -> Read {
        let mut bytes = 0;
        loop {
            match self.watcher.next().await.told() {
                Ok(Watched::Changed(mut changed)) => {
                    if let Err(status) = complete(&kv, &mut changed).await {
                        return (self, Err(status));
                    }
                    let (revision, event) = (changed.now.modified, event(changed));
                    let is_next = self.events.last().is_some_and(|last| revision_of(last) < revision);
                    let is_full = bytes >= ANSWER_BYTES && is_next;
                    bytes += event.encoded_len();
                    self.events.push(event);
                    if is_full {
                        self.until = Revision(revision.0 - 1);
                        return (self, Ok(true));
                    }
                }
                Ok(Watched::Until(until)) => return (Self { until, ..self }, Ok(true)),
                Ok(Watched::Begin) => return (self, Ok(false)),
                Err(status) => return (self, Err(status)),
            }
        }
    }
}

/// Reads the value before a change, if the two did not fit into one message of the brokers.
async fn complete(kv: &Kv, changed: &mut Changed) -> Result<()> {
    if changed.previous.as_ref().is_some_and(|previous| previous.value.is_none()) {
        let before = Query::new(Keys::One(changed.now.key.clone())).at(Revision(changed.now.modified.0 - 1));
        changed.previous = match kv.range(before).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::Compacted { .. })) => None,
            read => read.told()?.selection.items.pop(),
        };
    }
    Ok(())
}

fn event(Changed { now, previous }: Changed) -> Event {
    Event {
        kind: if now.version == 0 { DELETE } else { PUT },
        kv: Some(now.into()),
        prev_kv: previous.map(Into::into),
    }
}

fn revision_of(event: &Event) -> Revision {
    Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision.cast_unsigned()))
}

/// Requests for progress that wait for their answer.
struct Progress {
    revision: Revision,
    requests: usize,
    /// When to call [`Watches::hurry`].
    hurry_at: Option<Instant>,
    /// The sources that have read beyond the revision.
    ahead: Vec<Source>,
}

struct Watches {
    asker: Asker,
    answers: mpsc::Sender<Result<WatchResponse>>,
    known: BTreeMap<i64, Known>,
    waiting: FuturesUnordered<BoxFuture<'static, std::result::Result<Read, Aborted>>>,
    next_id: i64,
    progress: Option<Progress>,
}

impl Watches {
    /// Goes on when the client has sent its last request: in JSON that is its first one.
    async fn serve(mut self, requests: Messages<WatchRequest>) -> Result<()> {
        let (mut requests, mut rounds) =
            (requests.fuse(), interval_at(Instant::now() + NOTIFY_EVERY, NOTIFY_EVERY));
        loop {
            let hurry_at = self.progress.as_ref().and_then(|due| due.hurry_at);
            tokio::select! {
                Some(()) = OptionFuture::from(hurry_at.map(sleep_until)) => self.hurry().await?,
                Some(request) = requests.next() => self.obey(request?).await?,
                Some(read) = self.waiting.next() => match read {
                    Ok((source, Ok(true))) => self.tell(source).await?,
                    Ok((source, Ok(false))) => self.cancel_compacted(source.id).await?,
                    Ok((source, Err(status))) if status.code() == Code::PermissionDenied => {
                        self.cancel(source.id, reason(&status)).await?;
                    }
                    // The client goes on with another stream, perhaps at another gateway.
                    Ok((_, Err(status))) => return Err(status),
                    Err(Aborted) => {}
                },
                _ = rounds.tick() => self.notify().await?,
            }
            self.answer_progress().await?;
        }
    }

    async fn send(&mut self, answer: WatchResponse) -> Result<()> {
        self.answers.send(Ok(answer)).await.map_err(|_| Status::cancelled("the client is gone"))
    }

    fn about(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse { header: self.asker.header(revision), watch_id, ..WatchResponse::default() }
    }

    async fn obey(&mut self, request: WatchRequest) -> Result<()> {
        match request {
            WatchRequest { create_request: Some(create), .. } => match self.create(create).await {
                Ok(created) => {
                    self.send(created).await?;
                    // It may begin behind the revision that is due.
                    if self.progress.is_some() { self.ask_for_progress(0).await } else { Ok(()) }
                }
                Err(status) if status.code() == Code::Unavailable => Err(status),
                Err(status) => {
                    let (header, cancel_reason) =
                        (self.asker.header_now().await.unwrap_or_default(), reason(&status));
                    let refused = WatchResponse { created: true, canceled: true, ..WatchResponse::default() };
                    self.send(WatchResponse { header, watch_id: NO_WATCH, cancel_reason, ..refused }).await
                }
            },
            WatchRequest { cancel_request: Some(cancel), .. } => {
                self.cancel(cancel.watch_id, String::new()).await
            }
            WatchRequest { progress_request: Some(_), .. } => self.ask_for_progress(1).await,
            _ => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<WatchResponse> {
        if request.start_revision < 0 {
            return Err(compacted());
        }
        if !matches!(request.range_end[..], [] | [0]) && request.range_end <= request.key {
            return Err(Status::unknown("mvcc: watcher range is empty"));
        }
        if self.known.len() == WATCHES_MAX {
            return Err(Status::resource_exhausted(format!(
                "sequor: this stream has reached its limit of {WATCHES_MAX} watches. Cancel some, or open another one"
            )));
        }
        if request.watch_id != 0
            && (request.watch_id == NO_WATCH || self.known.contains_key(&request.watch_id))
        {
            return Err(Status::unknown("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        let _permit = self.asker.watches.acquire()?;
        // It also shows whether the client may read these keys.
        let first = Query::new(keys(&request.key, &request.range_end)).keys_only().limit(1);
        let newest = self.asker.kv.range(first).await.told()?.revision;
        let until = range::revision(request.start_revision).map_or(newest, |from| Revision(from.0 - 1));
        let id = if request.watch_id == 0 { self.free_id() } else { request.watch_id };
        let abort = AbortHandle::new_pair().0;
        self.known.insert(id, Known { request, until, is_quiet: true, abort, _permit });
        self.begin(id).await.inspect_err(|_| _ = self.forget(id))?;
        Ok(WatchResponse { created: true, ..self.about(id, newest) })
    }

    /// Gives a watch a new source, which goes on behind what it has told.
    async fn begin(&mut self, id: i64) -> Result<()> {
        let Known { request, until, abort, .. } = &self.known[&id];
        abort.abort();
        // The log does not say what a key had before a change.
        let (until, previous, replays) = (*until, request.prev_kv, !request.prev_kv);
        let watch = Watch::new(keys(&request.key, &request.range_end)).since(until.plus(1));
        let watcher = self.asker.kv.watch(Watch { previous, replays, ..watch }).await.told()?;
        self.wait_for(Source { id, watcher, events: Vec::new(), until });
        Ok(())
    }

    fn free_id(&mut self) -> i64 {
        let id = (self.next_id..).find(|id| !self.known.contains_key(id)).expect("few are in use");
        self.next_id = id + 1;
        id
    }

    fn wait_for(&mut self, source: Source) {
        if let Some(known) = self.known.get_mut(&source.id) {
            let (abort, registration) = AbortHandle::new_pair();
            known.abort = abort;
            self.waiting.push(Abortable::new(source.read(self.asker.kv.clone()), registration).boxed());
        }
    }

    /// Forgets a watch. Returns how far it has come.
    fn forget(&mut self, id: i64) -> Option<Revision> {
        let known = self.known.remove(&id)?;
        known.abort.abort();
        self.progress.iter_mut().for_each(|progress| progress.ahead.retain(|source| source.id != id));
        Some(known.until)
    }

    async fn cancel(&mut self, id: i64, cancel_reason: String) -> Result<()> {
        let Some(until) = self.forget(id) else { return Ok(()) };
        let header = self.asker.header_now().await.unwrap_or(self.asker.header(until));
        self.send(WatchResponse { header, canceled: true, cancel_reason, ..self.about(id, until) }).await
    }

    async fn cancel_compacted(&mut self, id: i64) -> Result<()> {
        let Some(until) = self.forget(id) else { return Ok(()) };
        // A watch from this revision has to get further than this one.
        let compact_revision = range::oldest(&self.asker).await?.max(until.plus(2)).0.cast_signed();
        self.send(WatchResponse { canceled: true, compact_revision, ..self.about(id, Revision(0)) }).await
    }

    /// Tells what a source has read, as far as it may.
    async fn tell(&mut self, mut source: Source) -> Result<()> {
        let held_at =
            self.progress.as_ref().map(|progress| progress.revision).filter(|at| *at < source.until);
        let until = held_at.unwrap_or(source.until);
        let about = self.about(source.id, until);
        let Some(known) = self.known.get_mut(&source.id) else { return Ok(()) };
        let later =
            source.events.split_off(source.events.partition_point(|event| revision_of(event) <= until));
        let mut events = mem::replace(&mut source.events, later);
        events.retain(|event| !known.request.filters.contains(&event.kind));
        (known.until, known.is_quiet) = (known.until.max(until), known.is_quiet && events.is_empty());
        let room = if known.request.fragment { ANSWER_BYTES } else { usize::MAX };
        while !events.is_empty() {
            let sizes =
                events.iter().scan(0, |sum, event| Some(mem::replace(sum, *sum + event.encoded_len())));
            let rest = events.split_off(sizes.take_while(|before| *before < room).count());
            let (events, fragment) = (mem::replace(&mut events, rest), !events.is_empty());
            self.send(WatchResponse { events, fragment, ..about.clone() }).await?;
        }
        match &mut self.progress {
            Some(progress) if held_at.is_some() => progress.ahead.push(source),
            _ => self.wait_for(source),
        }
        Ok(())
    }

    /// Takes so many more requests for progress. All are answered with the newest revision.
    async fn ask_for_progress(&mut self, more: usize) -> Result<()> {
        let revision = self.asker.kv.revision().await.told()?.0;
        let (requests, ahead) = self.progress.take().map_or((0, Vec::new()), |due| (due.requests, due.ahead));
        // As in etcd, there is no answer without a watch, nor while one waits for a future revision.
        let is_due = !self.known.is_empty() && self.known.values().all(|known| known.until <= revision);
        self.progress = is_due.then(|| Progress {
            revision,
            requests: requests + more,
            hurry_at: Some(Instant::now() + HURRY_AFTER),
            ahead: Vec::new(),
        });
        for source in ahead {
            self.tell(source).await?;
        }
        Ok(())
    }

    /// A quiet watcher hears of the newest revision only once a second, and a new one at once.
    async fn hurry(&mut self) -> Result<()> {
        let Some(due) = self.progress.as_mut().map(|due| {
            due.hurry_at = None;
            due.revision
        }) else {
            return Ok(());
        };
        let behind = self.known.iter().filter(|(_, known)| known.until < due).map(|(id, _)| *id);
        let behind: Vec<_> = behind.take(HURRIED_MAX + 1).collect();
        // An old watcher keeps its subscription until the stream polls it again.
        let Some(_overlap) = self.asker.watches.spare(behind.len()) else { return Ok(()) };
        // A new watcher cannot pass what is compacted.
        let oldest = range::oldest(&self.asker).await?;
        for id in behind.iter().filter(|_| behind.len() <= HURRIED_MAX) {
            if self.known[id].until >= oldest {
                self.begin(*id).await?;
            }
        }
        Ok(())
    }

    async fn answer_progress(&mut self) -> Result<()> {
        let is_reached = |due: &mut Progress| self.known.values().all(|known| known.until >= due.revision);
        let Some(Progress { revision, requests, ahead, .. }) = self.progress.take_if(is_reached) else {
            return Ok(());
        };
        for _ in 0..requests {
            self.send(self.about(NO_WATCH, revision)).await?;
        }
        for source in ahead {
            self.tell(source).await?;
        }
        Ok(())
    }

    async fn notify(&mut self) -> Result<()> {
        let quiet = self.known.iter_mut().filter_map(|(id, known)| {
            let is_future = known.until.0.cast_signed() < known.request.start_revision;
            let was_quiet = mem::replace(&mut known.is_quiet, true);
            (was_quiet && known.request.progress_notify && !is_future).then_some((*id, known.until))
        });
        for (id, until) in quiet.collect::<Vec<_>>() {
            self.send(self.about(id, until)).await?;
        }
        Ok(())
    }
}

/// Why a watch is cancelled. Go's client compares these texts.
fn reason(status: &Status) -> String {
    match status.code() {
        Code::PermissionDenied => format!("rpc error: code = PermissionDenied desc = {}", status.message()),
        _ => status.message().to_owned(),
    }
}
