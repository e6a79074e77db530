//! The recorder: turns everything that clients and readers are told into a history. The same checker also
//! judges the histories of real processes.
//!
//! [`history`](crate::history) lists the rules. Some rules are checked at once: if a client is told something
//! that contradicts earlier answers, the run ends there, and its seed can be shrunk. The other rules are
//! checked at the end, when the cluster is at rest and the recorder has read the logs of the brokers.
//!
//! The client library may cut a batch if a part of it turns out to be written already. Each part then has its
//! own outcome. [`Sent`] finds the attempt that an outcome belongs to.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_client::core::ProducerKey;
use sequor_protocol::{Offset, Refusal, Sequence, Span};
use sequor_state::effect::{Effects, EntryError};

use super::content::run;
use crate::sim::coverage::Reached;
use crate::sim::checks::judge::Violation;
use crate::core::Core;
use crate::history::{Checker, Event, KEYS_PREFIX, KeysEvent, Place, Reading, Seen, Violation as Broken};

/// The recorder. See the file's header.
#[derive(Debug, Default)]
pub(in crate::sim) struct Recorder {
    checker: Checker,
    ids: u64,
    /// Number of batches that the library has cut.
    cuts: u64,
}

impl Recorder {
    /// A new unique number.
    pub(in crate::sim) fn id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Records the next event.
    ///
    /// # Errors
    /// The first promise that the recorded events break.
    pub(in crate::sim) fn record(&mut self, event: &Event) -> Result<(), Violation> {
        self.checker.push(event);
        self.checker.violation().map_or(Ok(()), |broken| Err(broken.into()))
    }

    /// If a batch was refused because some of its sequence numbers are sealed, records those numbers as
    /// sealed.
    pub(in crate::sim) fn sealed(
        &mut self,
        producer: &str,
        batch: (Sequence, u32),
        refusal: &Refusal,
    ) -> Result<(), Violation> {
        let Refusal::Sealed { first, end } = refusal else { return Ok(()) };
        let (begin, count) = batch;
        let numbers = first.max(&begin).0..end.0.min(begin.0 + u64::from(count));
        for sequence in numbers {
            self.record(&Event::Sealed { producer: producer.to_owned(), sequence })?;
        }
        Ok(())
    }

    /// The final check, when all brokers are at rest.
    pub(in crate::sim) fn conclude(
        mut self,
        cores: &[&Core],
        archive: &[Bytes],
        reached: &mut Reached,
    ) -> Result<Seen, Violation> {
        if self.cuts > 0 {
            reached.note("cut by the library");
        }
        self.record(&Event::Began { brokers: cores.len() as u64 })?;
        for core in cores {
            self.read(core, archive, reached)?;
        }
        let verdict = self.checker.finish();
        verdict.violations.first().map_or(Ok(verdict.seen), |broken| Err(broken.into()))
    }

    /// Reads the log of a broker, and notes the effects in it.
    fn read(&mut self, core: &Core, archive: &[Bytes], reached: &mut Reached) -> Result<(), Violation> {
        let unreadable = |cause: EntryError| Violation(format!("an entry cannot be read: {cause}"));
        let mut reading = Reading::new(core.status().id.0);
        for data in entries(core, archive).filter(|data| !data.as_ref().is_ok_and(Bytes::is_empty)) {
            for effect in Effects::open(data?).map_err(unreadable)? {
                let effect = effect.map_err(unreadable)?;
                reached.note_effect(&effect);
                for mut event in reading.take(&effect, |name, offset, batch| run(name, offset, batch, 0))? {
                    if let Event::Keys(KeysEvent::Held { write, .. }) = &mut event {
                        // The others belong to no request of the history (`client/much.rs`).
                        write.retain(|(key, _)| key.starts_with(KEYS_PREFIX));
                    }
                    self.record(&event)?;
                }
            }
        }
        self.record(&reading.end())
    }
}

/// The data of the entries that a broker has applied. What its log no longer has comes from the archive, which holds
/// all entries from index 1 on.
pub(in crate::sim) fn entries<'a>(
    core: &'a Core,
    archive: &'a [Bytes],
) -> impl Iterator<Item = Result<Bytes, Violation>> + 'a {
    let unreadable = |index, cause| Violation(format!("entry {index} cannot be read: {cause}"));
    let first = core.log().first_index();
    let gone = archive.iter().zip(1..first).map(|(data, _)| Ok(data.clone()));
    gone.chain((first..=core.applied_index()).map(move |index| match core.log().entry(index) {
        Ok(entry) => Ok(entry.data),
        Err(cause) => Err(unreadable(index, cause)),
    }))
}

impl From<&Broken> for Violation {
    fn from(broken: &Broken) -> Self {
        Self(broken.to_string())
    }
}

/// The places of a batch's records in the log, in their order.
pub(in crate::sim) fn places(count: u32, offset: Offset, rest: &[Span]) -> Vec<Place> {
    let scattered: u32 = rest.iter().map(|span| span.count).sum();
    let start = Place { offset: offset.0, count: count - scattered };
    let others = rest.iter().map(|span| Place { offset: span.offset.0, count: span.count });
    [start].into_iter().chain(others).collect()
}

/// The batches that a client has sent and that have no outcome yet. A restarted client begins with an empty
/// list.
#[derive(Debug, Default)]
pub(in crate::sim) struct Sent(BTreeMap<(ProducerKey, Sequence), Attempt>);

#[derive(Clone, Copy, Debug)]
struct Attempt {
    id: u64,
    count: u32,
}

impl Sent {
    /// Notes a new attempt.
    pub(in crate::sim) fn begin(&mut self, producer: ProducerKey, first: Sequence, id: u64, count: u32) {
        self.0.insert((producer, first), Attempt { id, count });
    }

    /// Returns the attempt that an outcome belongs to. Cuts it out of a larger attempt if necessary.
    ///
    /// # Errors
    /// If no such batch was sent.
    pub(in crate::sim) fn end(
        &mut self,
        producer: ProducerKey,
        first: Sequence,
        count: u32,
        recorder: &mut Recorder,
    ) -> Result<u64, Violation> {
        let nothing =
            || Violation(format!("{count} records from {first} on have an outcome, and were not sent"));
        let (&(owner, begin), _) = self.0.range(..=(producer, first)).next_back().ok_or_else(nothing)?;
        if owner == producer && begin < first {
            self.cut(producer, begin, first.0 - begin.0, recorder)?;
        }
        self.cut(producer, first, count.into(), recorder)?;
        let whole = self.0.remove(&(producer, first)).filter(|attempt| attempt.count == count);
        whole.map(|attempt| attempt.id).ok_or_else(nothing)
    }

    /// Cuts an attempt after this many records, if it has more.
    fn cut(
        &mut self,
        producer: ProducerKey,
        first: Sequence,
        keep: u64,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        let Some(attempt) = self.0.get_mut(&(producer, first)).filter(|it| u64::from(it.count) > keep) else {
            return Ok(());
        };
        let count = u32::try_from(keep).expect("less than the attempt has");
        let (id, rest) = (attempt.id, Attempt { id: recorder.id(), count: attempt.count - count });
        attempt.count = count;
        self.begin(producer, first.plus(keep), rest.id, rest.count);
        recorder.cuts += 1;
        recorder.record(&Event::Cut { id, count, rest: rest.id })
    }

    /// Forgets all attempts, because the client has died and nobody learns their outcomes.
    pub(in crate::sim) fn forget(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::core::{Config, ProducerOptions, Session, Time};
    use sequor_protocol::{BrokerId, Member};

    use crate::sim::brokers::machine::CLUSTER;
    use super::*;
    use crate::history::Digest;

    #[test]
    fn numbers_that_a_refusal_calls_sealed_have_to_be() {
        let mut recorder = Recorder::default();
        let refusal = Refusal::Sealed { first: Sequence(2), end: Sequence(9) };
        recorder.sealed("a", (Sequence(0), 4), &refusal).unwrap();
        let told = Event::Open { id: 1, sequence: 3 };
        recorder.record(&Event::Inquired { id: 1, producer: "a".into() }).unwrap();
        assert!(recorder.record(&told).is_err(), "3 was called sealed before");
    }

    #[test]
    fn what_contradicts_what_was_told_before_is_seen_at_once() {
        let mut recorder = Recorder::default();
        let member = Member { id: BrokerId(1), address: "broker-1:7400".into() };
        let mut session = Session::new(Config::new(CLUSTER, vec![member]), 1, Time(0));
        let key = session.open_producer(Time(0), "a", ProducerOptions::default(), Time(1));
        let digest = Digest(1);
        let invoked =
            |id, first| Event::Invoked { id, producer: "a".into(), epoch: 1, first, count: 6, digest };
        recorder.record(&invoked(7, 0)).unwrap();
        let mut sent = Sent::default();
        sent.begin(key, Sequence(0), 7, 6);
        // The outcome of the middle part comes first, so the attempt is cut in three.
        let told = [(2, 3), (0, 2), (5, 1)];
        for (first, count) in told {
            let id = sent.end(key, Sequence(first), count, &mut recorder).unwrap();
            let places = vec![Place { offset: 10 + first, count }];
            recorder.record(&Event::Written { id, places, duplicate: false }).unwrap();
        }
        assert!(sent.end(key, Sequence(5), 1, &mut recorder).is_err(), "it has its outcome");
        recorder.record(&Event::Asked { id: 1 }).unwrap();
        assert!(recorder.record(&Event::Answered { id: 1, end: 15 }).is_err(), "it was at 16 before");
    }
}
