//! The open questions of a client: where the log ends, and what became of one of its sequence numbers.

use std::collections::BTreeMap;

use sequor_client::core::{Call, Event as News};
use sequor_protocol::{Resolved, Response, Sequence};

use crate::sim::checks::judge::Violation;
use super::recorder::Recorder;
use crate::history::Event;

/// Most questions without an answer. Count.
const QUESTIONS_MAX: usize = 4;

/// The open questions, each with its number in the history.
#[derive(Debug, Default)]
pub(in crate::sim) struct Questions {
    ends: BTreeMap<Call, u64>,
    numbers: BTreeMap<Call, (u64, String, Sequence)>,
}

impl Questions {
    /// Whether the client may ask another question.
    pub(in crate::sim) fn has_room(&self) -> bool {
        self.ends.len() + self.numbers.len() < QUESTIONS_MAX
    }

    /// Notes a question for the end of the log.
    pub(in crate::sim) fn ask_end(&mut self, call: Call, recorder: &mut Recorder) -> Result<(), Violation> {
        let id = recorder.id();
        self.ends.insert(call, id);
        recorder.record(&Event::Asked { id })
    }

    /// Notes a question for the fate of a sequence number.
    pub(in crate::sim) fn ask_number(
        &mut self,
        call: Call,
        producer: &str,
        sequence: Sequence,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        let (id, producer) = (recorder.id(), producer.to_owned());
        self.numbers.insert(call, (id, producer.clone(), sequence));
        recorder.record(&Event::Inquired { id, producer })
    }

    /// Handles the news if it answers an open question.
    pub(in crate::sim) fn take(&mut self, news: &News, recorder: &mut Recorder) -> Result<(), Violation> {
        match news {
            News::Answered { call, response: Response::End(end) } => match self.ends.remove(call) {
                Some(id) => recorder.record(&Event::Answered { id, end: end.end.0 }),
                None => Ok(()),
            },
            News::Answered { call, response: Response::Resolved(resolved) } => {
                let Some((id, producer, Sequence(sequence))) = self.numbers.remove(call) else {
                    return Ok(());
                };
                recorder.record(&match resolved {
                    Resolved::Committed { offset, epoch } => {
                        let (offset, epoch) = (offset.map(|offset| offset.0), epoch.map(|epoch| epoch.0));
                        Event::Committed { producer, sequence, offset, epoch }
                    }
                    Resolved::Sealed => Event::Sealed { producer, sequence },
                    Resolved::Open => Event::Open { id, sequence },
                })
            }
            News::CallUnknown { call, .. } | News::CallFailed { call, .. } => {
                self.ends.remove(call);
                self.numbers.remove(call);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Forgets all questions, because nobody waits for the answers.
    pub(in crate::sim) fn forget(&mut self) {
        *self = Self::default();
    }
}
