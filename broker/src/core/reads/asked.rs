//! The questions that this broker may answer now.
//!
//! A question of a few bytes can have an answer of a megabyte, and a client may ask thousands of them at once. So the
//! core looks for an answer only when the driver takes it. The streams of clients take turns. One that has not taken
//! its last answers waits, and no other stream waits for it.

use std::collections::{BTreeMap, VecDeque};

use super::found::Tries;
use super::question::Question;
use crate::core::clients::{Caller, StreamId};

/// A question, who asks it, and how often it was set aside for the disk.
type Item = (Caller, Question, Tries);

/// See the file's header.
///
/// Invariant: `turns` holds each stream that has questions once.
#[derive(Debug, Default)]
pub(super) struct Asked {
    questions: BTreeMap<StreamId, VecDeque<Item>>,
    turns: VecDeque<StreamId>,
}

impl Asked {
    pub(super) fn is_empty(&self) -> bool {
        self.questions.is_empty()
    }

    pub(super) fn push(&mut self, caller: Caller, question: Question, tries: Tries) {
        let of_stream = self.questions.entry(caller.stream).or_insert_with(|| {
            self.turns.push_back(caller.stream);
            VecDeque::new()
        });
        of_stream.push_back((caller, question, tries));
    }

    /// The next question of a stream that has room for an answer.
    pub(super) fn next(&mut self, has_room: impl Fn(StreamId) -> bool) -> Option<Item> {
        let at = self.turns.iter().position(|stream| has_room(*stream))?;
        let stream = self.turns.remove(at)?;
        let of_stream = self.questions.get_mut(&stream)?;
        let next = of_stream.pop_front();
        match of_stream.is_empty() {
            true => _ = self.questions.remove(&stream),
            false => self.turns.push_back(stream),
        }
        next
    }

    /// Forgets the questions of a stream on which nobody listens any more.
    pub(super) fn forget(&mut self, stream: StreamId) {
        if self.questions.remove(&stream).is_some() {
            self.turns.retain(|other| *other != stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{GetEnd, RequestId};

    use super::*;

    #[test]
    fn streams_take_turns_and_one_without_room_delays_nobody() {
        let mut asked = Asked::default();
        let ask = |asked: &mut Asked, stream, id| {
            let caller = Caller { stream: StreamId(stream), id: RequestId(id), ..Caller::default() };
            asked.push(caller, Question::Asked(GetEnd::now().into()), Tries::default());
        };
        [(1, 1), (1, 2), (1, 3), (2, 4), (3, 5)]
            .into_iter()
            .for_each(|(stream, id)| ask(&mut asked, stream, id));
        let next = |asked: &mut Asked, full: u64| {
            let item = asked.next(|stream| stream != StreamId(full));
            item.map(|(caller, ..)| caller.id.0)
        };
        assert_eq!([next(&mut asked, 0), next(&mut asked, 2)], [Some(1), Some(5)]);
        assert_eq!([next(&mut asked, 0), next(&mut asked, 1)], [Some(4), None]);
        ask(&mut asked, 2, 6);
        asked.forget(StreamId(2));
        assert_eq!([next(&mut asked, 0), next(&mut asked, 0), next(&mut asked, 0)], [Some(2), Some(3), None]);
        assert!(asked.is_empty());
    }
}
