//! One task for each stream that is written to. It decides about requests in order, and writes all that wait as one
//! chunk.
//!
//! ```text
//!   requests ──► judged against what is known ──► one transaction: nobody has written since, and the stream lives
//!                          ▲                          │ held: all are answered
//!                          └── read what is new ◄─────┘ did not hold
//! ```
//!
//! What is known is a cache: the transaction proves it, and with it each refusal that was decided beside it. So there
//! can be any number of gateways, and each can die at any moment.

use std::{
    collections::VecDeque,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use sequor_client::{Compare, protocol::Token};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    chunk::Numbered,
    known::{Known, Written},
    name::Name,
    offset::Offset,
    parts::PART_BYTES_MAX,
    refusal::Refusal,
    rights::Rights,
    streams::Streams,
};

/// Largest body of a request. The official producers join messages up to a MiB. Bytes.
pub(crate) const BODY_BYTES_MAX: usize = 8 << 20;
/// Requests that wait for one stream. Others wait for a place. Count.
const WAITING_MAX: usize = 4096;
/// What a chunk has of each request beside its data and its producer, at most. Bytes.
const REQUEST_BYTES: usize = 64;
/// How long a writer stays when nobody writes.
const IDLE: Duration = Duration::from_secs(30);

/// What somebody wants to add to a stream.
#[derive(Clone, Debug)]
pub(crate) struct Append {
    /// JSON messages are joined by commas.
    pub(crate) data: Bytes,
    /// Messages, or bytes.
    pub(crate) count: u64,
    /// Without data, none is needed.
    pub(crate) content_type: Option<String>,
    /// `Stream-Seq`.
    pub(crate) seq: Option<String>,
    pub(crate) numbered: Option<Numbered>,
    pub(crate) closes: bool,
    /// `Fencing-Token`.
    pub(crate) tokens: Vec<Token>,
    /// It goes to the log.
    pub(crate) is_record: bool,
    /// The key of each record, or nothing.
    pub(crate) keys: Vec<Bytes>,
}

impl Append {
    /// The size of its data and its keys. Bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.data.len() + self.keys.iter().map(Bytes::len).sum::<usize>()
    }
}

/// An append that is in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Appended {
    /// The place behind it.
    pub(crate) next: Offset,
    pub(crate) is_closed: bool,
    /// It was there before.
    pub(crate) is_repeated: bool,
    /// The epoch and the last number of its producer.
    pub(crate) producer: Option<(u64, u64)>,
}

pub(crate) type Answer = Result<Appended, Refusal>;

/// An append, and who waits for its outcome. Small, because each queue has room for some before any has come.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) append: Box<Append>,
    /// The streams, as the sender may use them.
    streams: Streams,
    reply: oneshot::Sender<Answer>,
}

impl Asked {
    /// Whether both can be written at once. Records have one author, and each of them has only its own tokens.
    fn goes_with(&self, other: &Self, rights: &Rights) -> bool {
        let epoch = |asked: &Self| asked.append.numbered.as_ref().map(|one| one.epoch);
        let can_share = |asked: &Self| rights.can_share(asked.streams.caller());
        match self.append.is_record {
            true => {
                self.is_of(other) && self.append.tokens == other.append.tokens && epoch(self) == epoch(other)
            }
            false => self.is_of(other) || can_share(self) && can_share(other),
        }
    }

    /// Whether both are of one name.
    fn is_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.streams.shared, &other.streams.shared)
    }

    fn bytes(&self) -> usize {
        let producer = self.append.numbered.as_ref().map_or(0, |one| one.producer.len());
        self.append.bytes() + producer + REQUEST_BYTES
    }
}

impl Streams {
    /// Adds to a stream, together with all others who do at this moment.
    ///
    /// # Errors
    /// Why it was not added, or why that is not known.
    pub(crate) async fn append(&self, name: &Name, append: Append) -> Answer {
        let (reply, answer) = oneshot::channel();
        let mut asked = Asked { append: Box::new(append), streams: self.clone(), reply };
        // A writer that has just ended gives the request back.
        while let Err(returned) = self.writer(name).send(asked).await {
            asked = returned.0;
        }
        answer.await.unwrap_or_else(|_| {
            Err(Refusal::new(503, "this gateway stops: ask again").with("retry-after", 1))
        })
    }

    /// All callers share the writer of a stream, so that they do not hold each other up.
    fn writer(&self, name: &Name) -> mpsc::Sender<Asked> {
        let keeper = self.keeper();
        let mut writers = keeper.shared.writers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(writer) = writers.get(name).filter(|writer| !writer.is_closed()) {
            return writer.clone();
        }
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        writers.insert(name.clone(), sender.clone());
        let (keeper, name, rights) = (keeper.clone(), name.clone(), Rights::default());
        let writer = Writer { keeper, name, known: None, rights };
        tokio::spawn(writer.run(queue));
        sender
    }
}

/// Writes to one stream.
#[derive(Debug)]
struct Writer {
    keeper: Streams,
    name: Name,
    known: Option<Known>,
    rights: Rights,
}

impl Writer {
    async fn run(mut self, mut queue: mpsc::Receiver<Asked>) {
        let mut waiting = VecDeque::new();
        loop {
            if waiting.is_empty() {
                match timeout(IDLE, queue.recv()).await {
                    Ok(Some(first)) => waiting.push_back(first),
                    Ok(None) => break,
                    Err(_) => {
                        // Who has got the sender before gets the request back, or it is still answered here.
                        queue.close();
                        continue;
                    }
                }
            }
            while waiting.len() < WAITING_MAX
                && let Ok(asked) = queue.try_recv()
            {
                waiting.push_back(asked);
            }
            // On the heap, so that a writer takes little room while it waits.
            Box::pin(self.serve(&mut waiting)).await;
        }
        let mut writers = self.keeper.shared.writers.lock().unwrap_or_else(PoisonError::into_inner);
        if writers.get(&self.name).is_some_and(mpsc::Sender::is_closed) {
            writers.remove(&self.name);
        }
    }

    /// Writes what can be written together, and answers it.
    async fn serve(&mut self, waiting: &mut VecDeque<Asked>) {
        let names = || waiting.iter().filter_map(|asked| asked.streams.caller());
        if !self.name.is_log() && waiting.iter().any(|asked| !asked.is_of(&waiting[0])) {
            self.rights.learn(&self.keeper, &self.name, names()).await;
        }
        let together = next_together(waiting, &self.rights);
        let is_shared = together.iter().any(|asked| !asked.is_of(&together[0]));
        let (streams, rights) = match is_shared {
            true => {
                let names = together.iter().filter_map(|asked| asked.streams.caller());
                (self.keeper.clone(), self.rights.conditions(names))
            }
            false => (together[0].streams.clone(), Vec::new()),
        };
        let answers = match self.write(&streams, &rights, &together).await {
            Ok(Some(answers)) => answers,
            Ok(None) => {
                self.rights.forget();
                return together.into_iter().rev().for_each(|asked| waiting.push_front(asked));
            }
            Err(refusal) if is_shared && refusal.is_for_want_of_a_rule() => {
                self.rights.separate();
                return together.into_iter().rev().for_each(|asked| waiting.push_front(asked));
            }
            Err(mut refusal) => {
                if !refusal.is_for_want_of_a_rule() {
                    self.known = None;
                } else if let Err(exact) = streams.look(&self.name).await {
                    // Who has no rule at all cannot even open a session, and is told of a rule for that.
                    refusal = exact;
                }
                vec![Err(refusal); together.len()]
            }
        };
        for (asked, answer) in together.into_iter().zip(answers) {
            // Who has gone away needs no answer.
            let _gone = asked.reply.send(answer);
        }
    }

    /// None: one of the names may not write any more, and nothing was written.
    async fn write(
        &mut self,
        streams: &Streams,
        rights: &[Compare],
        asked: &[Asked],
    ) -> Result<Option<Vec<Answer>>, Refusal> {
        loop {
            let known = match &mut self.known {
                Some(known) => known,
                none => none.insert(Known::load(streams, &self.name).await?),
            };
            if !streams.renew(&known.found).await? {
                return Err(streams.expired(&known.found).await);
            }
            known.sum_up(streams, &asked[0].append.tokens).await?;
            known.read_producers(streams, asked).await?;
            let mut plan = known.plan(streams, rights, asked).await?;
            match known.write(streams, &mut plan).await? {
                Written::Done => return Ok(Some(known.take(plan))),
                Written::Changed => {}
                Written::NotAllowed => return Ok(None),
                Written::Gone => {
                    self.known = None;
                    if !self.name.is_log() {
                        streams.find_living(&self.name).await?;
                    }
                }
            }
        }
    }
}

/// Takes the first request that waits, and all that can be written with it. Requests of a producer stay in order.
fn next_together(waiting: &mut VecDeque<Asked>, rights: &Rights) -> Vec<Asked> {
    let (mut next, mut others, mut bytes) = (Vec::new(), VecDeque::new(), 0);
    for asked in waiting.drain(..) {
        let fits = next.first().is_none_or(|first| bytes <= PART_BYTES_MAX && asked.goes_with(first, rights));
        if fits {
            bytes += asked.bytes() + rights.bytes(asked.streams.caller());
        }
        if fits && (next.is_empty() || bytes <= PART_BYTES_MAX) {
            next.push(asked);
        } else {
            others.push_back(asked);
        }
    }
    *waiting = others;
    next
}
