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
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sequor_client::Compare;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{streams::{write::{append::{Answer, Append, Asked, next_together}, known::{Known, Written}, rights::Rights}, name::Name, Streams}, server::refusal::Refusal};

/// Requests that wait for one stream. Others wait for a place. Count.
const WAITING_MAX: usize = 4096;
/// How long a writer stays when nobody writes.
const IDLE: Duration = Duration::from_secs(30);

/// The writers of the streams that are written to now. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writers(Arc<Mutex<HashMap<Name, mpsc::Sender<Asked>>>>);

impl Writers {
    /// Adds to a stream, together with all others who do at this moment.
    ///
    /// # Errors
    /// Why it was not added, or why that is not known.
    pub(crate) async fn append(&self, streams: &Streams, name: &Name, append: Append) -> Answer {
        let (reply, answer) = oneshot::channel();
        let mut asked = Asked { append: Box::new(append), streams: streams.clone(), reply };
        // A writer that has just ended gives the request back.
        while let Err(returned) = self.writer(streams.keeper(), name).send(asked).await {
            asked = returned.0;
        }
        answer.await.unwrap_or_else(|_| Err(Refusal::later("this gateway stops: ask again")))
    }

    /// All callers share the writer of a stream, so that they do not hold each other up.
    fn writer(&self, keeper: &Streams, name: &Name) -> mpsc::Sender<Asked> {
        let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(writer) = writers.get(name).filter(|writer| !writer.is_closed()) {
            return writer.clone();
        }
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        writers.insert(name.clone(), sender.clone());
        let (keeper, name, rights) = (keeper.clone(), name.clone(), Rights::default());
        tokio::spawn(Writer { keeper, name, known: None, rights }.run(queue, self.clone()));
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
    async fn run(mut self, mut queue: mpsc::Receiver<Asked>, all: Writers) {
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
        let mut writers = all.0.lock().unwrap_or_else(PoisonError::into_inner);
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
