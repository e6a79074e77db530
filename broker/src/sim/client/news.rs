//! Handles the news that a client gets from its library, and records all of it in the history.

use sequor_client::core::{
    Event as News, Failure, Fate, OpenFailure, Placed, ProducerKey, SubscriptionFailure,
};
use sequor_protocol::{Appended, Refusal, Response, Sequence};

use super::content;
use crate::sim::checks::judge::Violation;
use super::recorder::{Recorder, places};
use super::{BUSY_US, Client, Writer};
use crate::core::time::Time;
use crate::history::{Event, session_name};

impl Client {
    /// Handles one piece of news from the library.
    pub(in super::super) fn take(
        &mut self,
        now: Time,
        news: News,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        if self.limits.as_mut().is_some_and(|limits| limits.take(&news)) {
            return Ok(());
        }
        let Some(news) = self.hear_of_keys(now, news, recorder)? else { return Ok(()) };
        match news {
            News::Opened { producer, state } => {
                let (key, id, epoch) = (producer, state.id, state.epoch);
                let (from, question) = match self.writer {
                    Writer::Opening { from, question, .. } => (from, question),
                    _ => (None, None),
                };
                let next = from.unwrap_or(state.next);
                if let Some(id) = question {
                    recorder.record(&Event::Stands { id, next: state.next.0 })?;
                }
                if self.nameless {
                    self.name = session_name(id);
                }
                self.writer = Writer::Open { key, id, epoch, next, in_flight: 0, until: now };
            }
            News::OpenFailed { why, .. } => {
                self.reopen(now);
                if let OpenFailure::Refused(refusal @ Refusal::Retired) = &why {
                    self.fail(now, Some(refusal));
                }
            }
            News::Concluded { producer, first, count, fate } => {
                let id = self.sent.end(producer, first, count, recorder)?;
                self.ended(now, count);
                self.concluded(now, (producer, first, count), fate, id, recorder)?;
            }
            News::Answered { call, response: Response::Retired(_) | Response::Revoked(()) } => {
                let name = self.retiring.remove(&call).unwrap_or_default();
                if name == self.name {
                    self.rename(now);
                }
            }
            News::Records { batches, names, .. } => {
                self.names.extend(names);
                for placed in batches {
                    self.read(&placed, recorder)?;
                }
            }
            News::SubscriptionEnded {
                why: SubscriptionFailure::Refused(Refusal::OffsetOutOfRange { first, .. }),
                ..
            } => {
                self.subscription = self.session.subscribe(self.time(now), first);
                self.reader += 1;
                recorder.record(&Event::Subscribed { reader: self.reader, from: first.0 })?;
            }
            News::SubscriptionEnded { why, .. } => {
                return Err(Violation(format!("the subscription of {} ended: {why}", self.name)));
            }
            News::Rejected { why, .. } => {
                return Err(Violation(format!("{} rejects a broker's hello: {why}", self.name)));
            }
            // An entry that only the leader has is not a promise yet.
            News::Accepted { .. } => {}
            News::Changes { .. } => unreachable!("those are of keys"),
            News::Answered { .. } | News::CallUnknown { .. } | News::CallFailed { .. } => {
                self.questions.take(&news, recorder)?;
            }
            News::Connected { .. } => {}
        }
        Ok(())
    }

    /// Records what became of a batch, or of a part of one. `id` is its attempt.
    fn concluded(
        &mut self,
        now: Time,
        (producer, first, count): (ProducerKey, Sequence, u32),
        fate: Fate,
        id: u64,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        match fate {
            Fate::Written(Appended { first: offset, duplicate, rest, .. }) => {
                recorder.record(&Event::Written { id, places: places(count, offset, &rest), duplicate })?;
                self.certain = self.certain.max(first.plus(count.into()));
                let is_new = |begun: (ProducerKey, Sequence)| begun.0 == producer && begun.1 <= first;
                self.written_since_calm |= !duplicate && self.begun_since_calm.is_some_and(is_new);
            }
            Fate::Known => recorder.record(&Event::Known { id })?,
            Fate::Failed(why) => {
                recorder.record(&Event::Refused { id, why: format!("{why:?}") })?;
                let refusal = if let Failure::Refused(refusal) = &why { Some(refusal) } else { None };
                if let Some(refusal) = refusal.filter(|_| self.writes_as(producer)) {
                    recorder.sealed(&self.name, (first, count), refusal)?;
                }
                self.fail(now, refusal);
            }
            Fate::Unknown { last } => {
                recorder.record(&Event::Unknown { id, why: format!("{last:?}") })?;
                self.fail(now, last.as_ref());
            }
            Fate::Transacted(_) => unreachable!("those are of keys"),
        }
        Ok(())
    }

    /// Whether this is the current producer of the client, not one that it has given up.
    fn writes_as(&self, producer: ProducerKey) -> bool {
        matches!(self.writer, Writer::Open { key, .. } if key == producer)
    }

    fn ended(&mut self, now: Time, count: u32) {
        if let Writer::Open { in_flight, until, .. } = &mut self.writer {
            *in_flight = in_flight.saturating_sub(count.into());
            if !self.is_idle {
                *until = (*until).min(now + BUSY_US.1);
            }
        }
    }

    fn read(&self, placed: &Placed, recorder: &mut Recorder) -> Result<(), Violation> {
        let Placed { offset, batch, skip, .. } = placed;
        let session = session_name(batch.producer());
        let name = self.names.get(&batch.producer()).unwrap_or(&session);
        let run = content::run(name, *offset, batch, *skip)?;
        recorder.record(&Event::Read { reader: self.reader, run })
    }

    /// Handles a failed batch or a failed opening. As long as the producer is open, the client continues with
    /// it.
    fn fail(&mut self, now: Time, refusal: Option<&Refusal>) {
        match refusal {
            Some(Refusal::Fenced { .. }) if self.has_heir => self.writer = Writer::Retired,
            Some(Refusal::Fenced { .. } | Refusal::SessionExpired) => self.reopen(now),
            Some(Refusal::Retired) => self.rename(now),
            _ => {}
        }
    }
}
