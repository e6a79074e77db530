//! What a gateway knows of a stream that it writes to: its end, and who has written last.
//!
//! The producers' numbers are in the chunks. So that nobody has to read them all, a gateway sums them up from time to
//! time, in a key for each producer. To know a stream means to read those keys, and the few chunks behind the summary.

mod summary;

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_client::{
    Compare, Keys, Query, Record, Relation, Step, Transaction,
    protocol::{KeyValue, Revision, StepResult, Token, Transacted, encoding::size_of},
};
use serde_json::value::RawValue;

use crate::{streams::{storage::{about::essence, chunk::{Chunk, Header, IN_LOG, Numbered, Request}, keys::{self, Place}, producer::{Block, Producer, Verdict}}, write::{append::{Answer, Append, Appended, Asked}, group::Draft}, name::Name, offset::Offset, Found, Streams, postcard_value}, log::author::Author, server::refusal::{Refusal, causes}};

/// Writes that go alone after another gateway was faster. Count.
const CONTESTED: u32 = 64;
/// Keys that are read at the same time. Count.
const READS: usize = 64;

/// A block of digests: whose, of which epoch, which one.
type BlockId = (String, u64, u64);

/// What is known of a stream.
#[derive(Clone, Debug)]
pub(crate) struct Known {
    pub(crate) found: Found,
    end: u64,
    /// Who has closed it, if it is closed.
    closed: Option<Option<Numbered>>,
    /// The highest `Stream-Seq`.
    seq: Option<String>,
    /// Up to here, the producers' own keys know all.
    summed_up: u64,
    /// Chunks behind that, and their bytes.
    chunks: (usize, usize),
    /// None: it has written nothing.
    producers: HashMap<String, Option<Producer>>,
    /// Whose keys are older than what is known.
    changed: HashMap<String, Change>,
    /// Full blocks that are in no key yet.
    blocks: HashMap<BlockId, Block>,
    /// Another gateway writes here, too. So many writes go alone, and not with those of other streams.
    contested: u32,
    /// Who writes the records, if this is the log, and for which `Producer-Epoch`.
    author: Option<(Option<u64>, Author)>,
}

/// What the key of a producer does not know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Change {
    /// It has a new epoch: the blocks of the older ones can go.
    has_new_epoch: bool,
}

/// What comes of the requests that wait, if nobody else has written.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    requests: Vec<Request>,
    data: Vec<Bytes>,
    /// For each of `data`: the keys of its records.
    keys: Vec<Vec<Bytes>>,
    end: u64,
    closed: Option<Option<Numbered>>,
    seq: Option<String>,
    /// Epoch and last number of the producers that have a request here.
    newest: HashMap<String, (u64, u64)>,
    answers: Vec<Answer>,
    /// What all requests have as `Fencing-Token`.
    tokens: Vec<Token>,
    /// What has to hold so that the names that write together may do so. Empty if it is one name: it writes itself.
    rights: Vec<Compare>,
}

impl Plan {
    /// Adds a request behind the others. What it is answered, if the plan is written.
    fn add(&mut self, append: &Append, line: u64) -> Appended {
        let numbered = append.numbered.as_ref();
        self.end += append.count;
        self.requests.push(Request {
            count: append.count,
            bytes: u32::try_from(append.data.len()).expect("a body is bounded"),
            numbered: numbered.cloned(),
        });
        if !append.data.is_empty() {
            self.data.push(append.data.clone());
            self.keys.push(append.keys.clone());
        }
        self.seq = append.seq.clone().or(self.seq.take());
        if append.closes {
            self.closed = Some(numbered.cloned());
        }
        if let Some(one) = numbered {
            self.newest.insert(one.producer.clone(), (one.epoch, one.number));
        }
        let producer = numbered.map(|one| (one.epoch, one.number));
        let next = Offset { position: self.end, line };
        Appended { next, is_closed: append.closes, is_repeated: false, producer }
    }
}

/// How a transaction has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    Done,
    /// Somebody else has written. What he wrote is known.
    Changed,
    /// The stream is deleted, or has expired.
    Gone,
    /// One of the names that write together has another rule.
    NotAllowed,
}

impl Known {
    /// Reads what there is to know of a stream.
    ///
    /// # Errors
    /// 404, 410, or if the cluster does not answer.
    pub(crate) async fn load(streams: &Streams, name: &Name) -> Result<Self, Refusal> {
        let found = match streams.find(name).await {
            Err(refusal) if refusal.status() == 404 && name.is_log() => streams.new_numbers(name),
            found => found?,
        };
        let (mut end, mut summed_up) = (found.about.begin(), found.about.begin());
        let last = Query::new(found.place.data()).descending().limit(1);
        let last = streams.kv().range(last).await.map_err(Refusal::unread)?.selection.items.pop();
        if let Some(last) = last.filter(|last| found.place.end(&last.key).is_some()) {
            summed_up = found.chunk(&last)?.header.summed_up;
            end = summed_up;
        }
        let mut known = Self {
            found,
            end,
            closed: None,
            seq: None,
            summed_up,
            chunks: (0, 0),
            producers: HashMap::new(),
            changed: HashMap::new(),
            blocks: HashMap::new(),
            contested: 0,
            author: None,
        };
        let items = known.news(streams).await?;
        known.replay(streams, &items).await?;
        Ok(known)
    }

    /// Takes the chunks that others have written.
    async fn replay(&mut self, streams: &Streams, items: &[KeyValue]) -> Result<(), Refusal> {
        let chunks = items.iter().map(|item| self.found.chunk(item)).collect::<Result<Vec<_>, _>>()?;
        let numbered =
            |chunk: &Chunk| chunk.header.requests.iter().filter_map(|one| one.numbered.clone()).collect();
        let sent: Vec<Vec<Numbered>> = chunks.iter().map(numbered).collect();
        self.read_keys(streams, sent.iter().flatten().map(|one| &*one.producer)).await?;
        for (item, (chunk, sent)) in items.iter().zip(chunks.into_iter().zip(sent)) {
            let Some((end, closes)) = self.found.place.end(&item.key) else { continue };
            for one in &sent {
                self.note(one);
            }
            if closes {
                self.closed = Some(sent.into_iter().next());
            }
            self.end = end;
            self.seq = chunk.header.seq;
            self.summed_up = self.summed_up.max(chunk.header.summed_up);
            self.chunks = (self.chunks.0 + 1, self.chunks.1 + item.value.as_ref().map_or(0, Bytes::len));
        }
        Ok(())
    }

    /// Takes a request that is in the stream. The producer's key may know it.
    fn note(&mut self, Numbered { producer, epoch, number, digest }: &Numbered) {
        let state = self.producers.entry(producer.clone()).or_default();
        if state.as_ref().is_some_and(|state| (state.epoch, state.last) >= (*epoch, *number)) {
            return;
        }
        let has_new_epoch = state.as_ref().is_some_and(|state| state.epoch < *epoch);
        if let Some((block, digests)) = Producer::take(state, *epoch, *number, *digest) {
            self.blocks.insert((producer.clone(), *epoch, block), digests);
        }
        self.changed.entry(producer.clone()).or_default().has_new_epoch |= has_new_epoch;
    }

    /// Reads the states of the producers that want to write.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn read_producers(&mut self, streams: &Streams, asked: &[Asked]) -> Result<(), Refusal> {
        let producers = asked.iter().filter_map(|one| Some(&*one.append.numbered.as_ref()?.producer));
        self.read_keys(streams, producers).await
    }

    async fn read_keys(
        &mut self,
        streams: &Streams,
        producers: impl Iterator<Item = &str>,
    ) -> Result<(), Refusal> {
        let mut unknown: Vec<&str> = producers.filter(|one| !self.producers.contains_key(*one)).collect();
        unknown.sort_unstable();
        unknown.dedup();
        if unknown.is_empty() {
            return Ok(());
        }
        let read_one = |one: &str| read_producer(streams.clone(), self.found.place.clone(), one.to_owned());
        let reads: Vec<_> = unknown.into_iter().map(read_one).collect();
        let read: Vec<_> = stream::iter(reads).buffer_unordered(READS).try_collect().await?;
        self.producers.extend(read);
        Ok(())
    }

    /// Decides about requests, and what is written for them.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn plan(
        &self,
        streams: &Streams,
        rights: &[Compare],
        asked: &[Asked],
    ) -> Result<Plan, Refusal> {
        let mut plan = Plan {
            end: self.end,
            closed: self.closed.clone(),
            seq: self.seq.clone(),
            tokens: asked.first().map(|one| one.append.tokens.clone()).unwrap_or_default(),
            rights: rights.to_vec(),
            ..Plan::default()
        };
        // All of them wait at the same time, so any order is right. In this one, no request of a producer finds a gap
        // because it has overtaken another.
        let mut order: Vec<usize> = (0..asked.len()).collect();
        order.sort_by_key(|at| {
            let append = &asked[*at].append;
            let number = append.numbered.as_ref().map(|one| (one.epoch, one.number));
            (append.closes && number.is_none(), number)
        });
        let mut answers: Vec<Option<Answer>> = vec![None; asked.len()];
        for at in order {
            answers[at] = Some(self.decide(streams, &mut plan, &asked[at].append).await?);
        }
        plan.answers = answers.into_iter().map(|answer| answer.expect("each was decided")).collect();
        Ok(plan)
    }

    async fn decide(&self, streams: &Streams, plan: &mut Plan, append: &Append) -> Result<Answer, Refusal> {
        let numbered = append.numbered.as_ref();
        let known = numbered.and_then(|one| self.producers.get(&one.producer)?.as_ref());
        let planned = numbered.and_then(|one| plan.newest.get(&one.producer).copied());
        let newest = planned.or(known.map(|known| (known.epoch, known.last)));
        let verdict = match numbered {
            None => Verdict::Next,
            Some(one) => match Producer::order(newest, one.epoch, one.number) {
                Some(verdict) => verdict,
                None => self.compare(streams, plan, known, one).await?,
            },
        };
        let line = self.found.about.line;
        let next = Offset { position: plan.end, line };
        let is_closed = plan.closed.is_some();
        let repeated = Ok(Appended { next, is_closed, is_repeated: true, producer: newest });
        // Who closes a stream again may do it with another last message: the first one counts.
        let closer = plan.closed.iter().flatten().next();
        let has_closed =
            append.closes && numbered.zip(closer).is_some_and(|(one, closer)| one.has_number_of(closer));
        if verdict == Verdict::Repeated || has_closed {
            return Ok(repeated);
        }
        let epoch = newest.map_or(0, |(epoch, _)| epoch);
        if verdict == Verdict::Stale {
            let text =
                format!("epoch {epoch} has taken over this Producer-Id: another program writes with it");
            return Ok(Err(Refusal::new(403, text).with("producer-epoch", epoch)));
        }
        if is_closed {
            if append.closes && append.data.is_empty() && numbered.is_none() {
                return Ok(repeated);
            }
            let refusal = Refusal::conflict("this stream is closed");
            return Ok(Err(numbered
                .map_or(refusal.clone(), |one| gap(refusal, one.number, one.number))
                .with("stream-closed", true)
                .with("stream-next-offset", next)));
        }
        let refusal = self.mismatch(append, plan).or_else(|| out_of_order(verdict, numbered?.number, epoch));
        Ok(refusal.map_or_else(|| Ok(plan.add(append, line)), Err))
    }

    /// Whether data of this type, with this `Stream-Seq`, does not belong behind what is there.
    fn mismatch(&self, append: &Append, plan: &Plan) -> Option<Refusal> {
        let wanted = &self.found.about.content_type;
        if let Some(content_type) = append.content_type.as_ref().filter(|_| !append.data.is_empty())
            && essence(content_type) != essence(wanted)
        {
            return Some(Refusal::conflict(format!("this stream is {wanted}, and not {content_type}")));
        }
        match (&append.seq, &plan.seq) {
            (Some(seq), Some(last)) if seq <= last => Some(Refusal::conflict(format!(
                "Stream-Seq {seq} does not come after {last}, which this stream has: they are compared as text"
            ))),
            _ => None,
        }
    }

    /// Compares a request with the one that had its number before.
    async fn compare(
        &self,
        streams: &Streams,
        plan: &Plan,
        known: Option<&Producer>,
        one: &Numbered,
    ) -> Result<Verdict, Refusal> {
        let Numbered { producer, epoch, number, digest } = one;
        let is_same = |other: &&Numbered| one.has_number_of(other);
        if let Some(first) = plan.requests.iter().filter_map(|one| one.numbered.as_ref()).find(is_same) {
            return Ok(if first.digest == *digest { Verdict::Repeated } else { Verdict::Reused });
        }
        let block = match Producer::judge(known, *epoch, *number, *digest) {
            Verdict::Older { block } => block,
            verdict => return Ok(verdict),
        };
        if let Some(digests) = self.blocks.get(&(producer.clone(), *epoch, block)) {
            return Ok(Producer::compare(digests, *number, *digest));
        }
        let key = self.found.place.numbers(producer, *epoch, block);
        let digests = streams.kv().get(key).await.map_err(Refusal::unread)?;
        let digests: Block = digests.map(|item| postcard_value(&item)).transpose()?.unwrap_or_default();
        Ok(Producer::compare(&digests, *number, *digest))
    }

    /// Writes what was planned, if nobody else has written since.
    ///
    /// # Errors
    /// If nothing was written, or if that is not known.
    pub(crate) async fn write(&mut self, streams: &Streams, plan: &mut Plan) -> Result<Written, Refusal> {
        match self.try_to_write(streams, plan).await {
            // It is the gateway that lacks the rule, and not who asks.
            Err(refusal) if !plan.rights.is_empty() && refusal.is_for_want_of_a_rule() => Err(refusal),
            // What was written before stays so, whatever is refused now.
            Err(refusal) if refusal.status() < 500 && plan.answers.len() > plan.requests.len() => {
                self.refuse(plan, &refusal);
                self.try_to_write(streams, plan).await
            }
            written => written,
        }
    }

    /// Takes back what was planned.
    fn refuse(&self, plan: &mut Plan, refusal: &Refusal) {
        for answer in &mut plan.answers {
            match answer {
                Ok(appended) if appended.is_repeated => {
                    appended.next.position = appended.next.position.min(self.end);
                }
                Ok(_) => *answer = Err(refusal.clone()),
                Err(_) => {}
            }
        }
        plan.requests.clear();
        plan.data.clear();
        plan.keys.clear();
        (plan.end, plan.closed, plan.seq) = (self.end, self.closed.clone(), self.seq.clone());
    }

    async fn try_to_write(&mut self, streams: &Streams, plan: &mut Plan) -> Result<Written, Refusal> {
        if plan.requests.is_empty() && plan.rights.is_empty() {
            // Nothing but repetitions and refusals. What they were decided on may be old.
            return self.confirm(streams).await;
        }
        let tag = rand::random();
        let is_log = self.found.place.is_log();
        let parts = match &plan.data[..] {
            _ if is_log => IN_LOG,
            // A large one is alone.
            [data] => streams.put_parts(&self.found.place, tag, data, true).await?,
            _ => 0,
        };
        let draft = self.draft(plan, tag, parts);
        if !is_log && self.contested == 0 && streams.shared.group.write(draft.clone()).await? {
            return Ok(Written::Done);
        }
        self.contested = self.contested.saturating_sub(1);
        let mut transaction = draft.alone().otherwise(Step::get(Query::new(self.behind())));
        for (data, keys) in plan.data.iter().zip(&plan.keys).filter(|_| is_log) {
            transaction = with_records(transaction, data, keys, streams.shared.client.wall_clock_ms())?;
        }
        let done = match is_log {
            true => self.write_records(streams, plan, transaction).await?,
            false => Some(streams.transact(transaction).await?),
        };
        if let Some(done) = done.as_ref().filter(|done| done.unmet.is_none() && !self.is_there()) {
            self.found.modified = done.revision;
        }
        // Whoever appends to the log wants to know the place there.
        let (before, new_ones) = (self.end, plan.answers.iter_mut().flatten().filter(|one| !one.is_repeated));
        match done.as_ref().map(|done| (&done.unmet, done.offset)) {
            Some((None, first)) => {
                if let Some(first) = first {
                    new_ones.for_each(|one| one.next.position = one.next.position - before + first.0);
                }
                return Ok(Written::Done);
            }
            Some((Some(unmet), _)) if unmet.compare == 0 => return Ok(Written::Gone),
            Some((Some(unmet), _)) if unmet.compare as usize >= self.unchanged().len() => {
                return Ok(Written::NotAllowed);
            }
            _ => {}
        }
        let new = match done.and_then(|done| done.results.into_iter().next()) {
            Some(StepResult::Got(new)) if new.rest.is_none() => new.items,
            _ => self.news(streams).await?,
        };
        // It may be the chunk itself, if it was sent twice.
        let first = new.first().map(|item| self.found.chunk(item)).transpose()?;
        if first.is_some_and(|first| first.header.tag == tag) {
            if is_log {
                let end = streams.log().await?.1.end.0;
                new_ones.for_each(|one| one.next.position = end);
            }
            return Ok(Written::Done);
        }
        self.contested = CONTESTED;
        self.replay(streams, &new).await.map(|()| Written::Changed)
    }

    /// Looks whether what is known is still the newest, and writes nothing.
    async fn confirm(&mut self, streams: &Streams) -> Result<Written, Refusal> {
        if !self.is_there() {
            let there = streams.look(&self.found.place.name).await?;
            return Ok(if there.is_some() { Written::Gone } else { Written::Done });
        }
        let (alive, new) = tokio::join!(streams.kv().get(self.found.place.alive()), self.news(streams));
        let new = new?;
        match alive.map_err(Refusal::unread)? {
            None => Ok(Written::Gone),
            Some(_) if new.is_empty() => Ok(Written::Done),
            Some(_) => self.replay(streams, &new).await.map(|()| Written::Changed),
        }
    }

    /// Carries out a transaction with records, in the name of their producer. None: look at what is new, and decide
    /// again.
    async fn write_records(
        &mut self,
        streams: &Streams,
        plan: &Plan,
        transaction: Transaction,
    ) -> Result<Option<Transacted>, Refusal> {
        let (client, tokens) = (&streams.shared.client, plan.tokens.clone());
        let request = plan.requests.iter().find_map(|one| one.numbered.as_ref());
        let epoch = request.map(|one| one.epoch);
        let mut author = match self.author.take().filter(|(of, _)| *of == epoch) {
            Some((_, author)) => author,
            None => {
                let known = request.and_then(|one| self.producers.get(&one.producer)?.as_ref());
                let is_new = known.map(|known| known.epoch) != epoch;
                let author =
                    Author::of(client, request, is_new, tokens.clone()).await.map_err(Refusal::uncalled)?;
                author.ok_or_else(|| {
                    let text = "somebody else has opened the producer of this name, as `sequor append` does: the next \
                                Producer-Epoch takes it back";
                    Refusal::new(403, text).with("producer-epoch", epoch.unwrap_or_default())
                })?
            }
        };
        let done = author.write(client, transaction, tokens).await.map_err(Refusal::uncalled)?;
        self.author = done.is_some().then_some((epoch, author));
        Ok(done)
    }

    /// What others have written since.
    async fn news(&self, streams: &Streams) -> Result<Vec<KeyValue>, Refusal> {
        streams.all(self.behind()).await
    }

    /// The keys that others would write.
    fn behind(&self) -> Keys {
        let place = &self.found.place;
        if self.closed.is_some() { place.behind_closing(self.end) } else { place.after(self.end) }
    }

    /// Whether the stream exists. One with the numbers of a producer of the log begins with the first request.
    fn is_there(&self) -> bool {
        self.found.modified > Revision(0)
    }

    /// The conditions that what is known is the newest.
    fn unchanged(&self) -> Vec<Compare> {
        if !self.is_there() {
            return vec![Compare::absent(keys::about(&self.found.place.name))];
        }
        let alive = Keys::One(self.found.place.alive());
        vec![
            Compare::Version(alive, Relation::Greater, 0),
            Compare::Version(self.behind(), Relation::Equal, 0),
        ]
    }

    fn draft(&self, plan: &Plan, tag: u64, parts: u32) -> Draft {
        let place = &self.found.place;
        let header = |first, requests, parts| Header {
            first,
            summed_up: self.summed_up,
            seq: plan.seq.clone(),
            tag,
            parts,
            requests,
        };
        let mut then = Vec::new();
        if !self.is_there() {
            let about = serde_json::to_vec(&*self.found.about).expect("it has string keys");
            then.push(Step::put(keys::about(&place.name), about));
            then.push(Step::put(place.alive(), ""));
        }
        let mut bytes = 0;
        if !plan.data.is_empty() {
            let requests = plan.requests.iter().filter(|one| one.count > 0).cloned().collect();
            let data = plan.data.iter().filter(|_| parts == 0).map(|data| &data[..]);
            let data: Vec<&[u8]> = data.collect();
            let chunk = header(self.end, requests, parts).encode(&data, self.found.about.is_json());
            bytes += chunk.len();
            then.push(Step::put(place.chunk(plan.end), chunk));
        }
        if let Some(closer) = plan.closed.as_ref().filter(|_| !plan.requests.is_empty()) {
            let requests = vec![Request { count: 0, bytes: 0, numbered: closer.clone() }];
            let closing = header(plan.end, requests, 0).encode(&[], false);
            bytes += closing.len();
            then.push(Step::put(place.closing(plan.end), closing));
        }
        // Each key is there up to five times, in conditions and steps.
        bytes += 5 * place.alive().len();
        bytes += plan.rights.iter().map(size_of).sum::<usize>();
        let when = self.unchanged().into_iter().chain(plan.rights.iter().cloned()).collect();
        Draft { when, then, bytes }
    }

    /// Takes what was written. The answers to the requests.
    pub(crate) fn take(&mut self, plan: Plan) -> Vec<Answer> {
        if !plan.requests.is_empty() {
            let bytes = plan.data.iter().map(Bytes::len).sum::<usize>() + plan.requests.len() * 64;
            self.chunks = (self.chunks.0 + 1, self.chunks.1 + bytes);
        }
        for one in plan.requests.iter().filter_map(|one| one.numbered.as_ref()) {
            self.note(one);
        }
        (self.end, self.closed, self.seq) = (plan.end, plan.closed, plan.seq);
        plan.answers
    }
}

async fn read_producer(
    streams: Streams,
    place: Place,
    producer: String,
) -> Result<(String, Option<Producer>), Refusal> {
    let state = streams.kv().get(place.producer(&producer)).await.map_err(Refusal::unread)?;
    Ok((producer, state.map(|item| postcard_value(&item)).transpose()?))
}

/// Adds the messages of a request to a transaction, as records.
///
/// # Errors
/// If they do not fit.
fn with_records(
    mut transaction: Transaction,
    messages: &Bytes,
    keys: &[Bytes],
    timestamp: i64,
) -> Result<Transaction, Refusal> {
    let array = [b"[", &messages[..], b"]"].concat();
    let parsed: Vec<&RawValue> = serde_json::from_slice(&array).expect("it was parsed before");
    for (at, message) in parsed.into_iter().enumerate() {
        let record =
            Record { timestamp, key: keys.get(at).cloned(), ..Record::new(message.get().to_owned()) };
        let larger = transaction.append(&record);
        transaction =
            larger.map_err(|error| Refusal::new(413, format!("this does not fit: {}", causes(&error))))?;
    }
    Ok(transaction)
}

/// The refusal of a request whose number is not the next one. `epoch` is the newest one of its producer.
fn out_of_order(verdict: Verdict, number: u64, epoch: u64) -> Option<Refusal> {
    match verdict {
        Verdict::Reused => {
            let text = format!(
                "Producer-Seq {number} of this epoch was used for another message. If this is the same work again, it \
                 is stored already: do nothing. A program that has begun again with other work takes the next \
                 Producer-Epoch, and so does a second one"
            );
            Some(Refusal::new(403, text).with("producer-epoch", epoch))
        }
        Verdict::BadBeginning => Some(Refusal::malformed("a new Producer-Epoch begins with Producer-Seq 0")),
        Verdict::Gap { expected } => {
            let text = format!("Producer-Seq {expected} is missing before {number}");
            Some(gap(Refusal::conflict(text), expected, number))
        }
        _ => None,
    }
}

/// Adds what a client needs to see that its number was not taken.
fn gap(refusal: Refusal, expected: u64, received: u64) -> Refusal {
    refusal.with("producer-expected-seq", expected).with("producer-received-seq", received)
}
