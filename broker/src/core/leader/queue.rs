//! The queue of a broker: decoded requests that it has not looked at yet. A pass takes all of them at once.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::{ProducerId, Reads, Refusal, Request, Token};
use sequor_state::ops::Operation;

use crate::core::clients::{Caller, StreamId};
use crate::core::reads::{Question, Tries};
use crate::core::time::Time;

/// Maximum size of all requests that wait for a pass. Bytes.
pub(in crate::core) const QUEUED_BYTES_MAX: usize = 64 << 20;
/// What a request takes in the queue, in addition to its data. Bytes.
const REQUEST_BYTES: usize = 256;

/// A decoded request that waits for a pass.
#[derive(Debug)]
pub(in crate::core) struct Arrived {
    pub(in crate::core) caller: Caller,
    pub(in crate::core) until: Time,
    pub(in crate::core) reads: Reads,
    pub(in crate::core) tokens: Vec<Token>,
    pub(in crate::core) tries: Tries,
    /// The client also wants an early answer, as soon as this broker's own disk has the write.
    pub(in crate::core) early: bool,
    /// The name of what is asked.
    pub(in crate::core) name: &'static str,
    pub(in crate::core) task: Task,
}

/// What a request asks for.
#[derive(Clone, Debug)]
pub(crate) enum Task {
    /// It may change the state.
    Change(Operation),
    /// It only reads.
    Ask(Question),
}

impl Task {
    /// Decodes a request.
    ///
    /// # Errors
    /// What is wrong with the request in any state.
    pub(crate) fn read(request: Request) -> Result<Self, Refusal> {
        Ok(Operation::read(request)?.map_or_else(|question| Self::Ask(question.into()), Self::Change))
    }

    /// Size of the task in the queue. Bytes.
    fn bytes(&self) -> usize {
        match self {
            // The entry of a revocation lists the keys of the lease, but the request does not.
            Self::Change(Operation::Revoke(_)) | Self::Ask(_) => REQUEST_BYTES,
            Self::Change(operation) => REQUEST_BYTES + operation.bytes_max(),
        }
    }

    /// The producer whose sequence numbers the task uses. The leader decides the tasks of one producer in order.
    pub(in crate::core) fn producer(&self) -> Option<ProducerId> {
        match self {
            Self::Change(Operation::Transact(transaction)) => Some(transaction.line()),
            Self::Change(Operation::Append(write)) => Some(write.batch.producer()),
            _ => None,
        }
    }
}

/// Requests that wait for a pass. Their total size is bounded.
///
/// A transaction may read a value that is not in memory, or its stream may have no room for an answer. The queue then
/// sets the transaction aside, and with it all later writes of the same producer. The other requests go on.
#[derive(Debug, Default)]
pub(in crate::core) struct Queue {
    arrived: VecDeque<Arrived>,
    aside: BTreeMap<ProducerId, VecDeque<Arrived>>,
    /// Who waits for room on a stream.
    without_room: Vec<(StreamId, ProducerId)>,
    /// Size of all requests, including those set aside.
    bytes: usize,
}

impl Queue {
    pub(in crate::core) fn push(&mut self, arrived: Arrived) -> Result<(), Refusal> {
        let bytes = arrived.task.bytes();
        if self.bytes + bytes > QUEUED_BYTES_MAX {
            return Err(Refusal::Busy { limit_bytes: QUEUED_BYTES_MAX as u64 });
        }
        self.bytes += bytes;
        self.arrived.push_back(arrived);
        Ok(())
    }

    pub(in crate::core) fn pop(&mut self) -> Option<Arrived> {
        let arrived = self.arrived.pop_front()?;
        self.bytes -= arrived.task.bytes();
        Some(arrived)
    }

    pub(in crate::core) fn is_empty(&self) -> bool {
        self.arrived.is_empty()
    }

    /// Sets a request of this producer aside until [`Queue::resume`]. Later writes of the producer wait behind it.
    pub(in crate::core) fn set_aside(&mut self, producer: ProducerId, arrived: Arrived) {
        self.bytes += arrived.task.bytes();
        self.aside.entry(producer).or_default().push_back(arrived);
    }

    /// Sets a request aside until its stream has room for an answer.
    pub(in crate::core) fn wait_for_room(&mut self, producer: ProducerId, arrived: Arrived) {
        self.without_room.push((arrived.caller.stream, producer));
        self.set_aside(producer, arrived);
    }

    /// Resumes the producers whose streams have room again.
    pub(in crate::core) fn resume_those(&mut self, has_room: impl Fn(StreamId) -> bool) {
        let waiting = std::mem::take(&mut self.without_room);
        for (stream, producer) in waiting {
            match has_room(stream) {
                true => self.resume(producer),
                false => self.without_room.push((stream, producer)),
            }
        }
    }

    pub(in crate::core) fn is_aside(&self, task: &Task) -> Option<ProducerId> {
        task.producer().filter(|producer| self.aside.contains_key(producer))
    }

    /// Puts the requests that were set aside for this producer back at the front of the queue.
    pub(in crate::core) fn resume(&mut self, producer: ProducerId) {
        for arrived in self.aside.remove(&producer).into_iter().flatten().rev() {
            self.arrived.push_front(arrived);
        }
    }

    /// Puts all requests that were set aside back into the queue, because this broker no longer decides them.
    pub(in crate::core) fn resume_all(&mut self) {
        while let Some((_, aside)) = self.aside.pop_first() {
            self.arrived.extend(aside);
        }
    }

    /// Whether the next task changes the members. That takes an entry of its own: raft treats it differently.
    pub(in crate::core) fn next_changes_members(&self) -> bool {
        matches!(self.arrived.front(), Some(Arrived { task: Task::Change(Operation::ChangeMember(_)), .. }))
    }

    pub(in crate::core) fn next_entry_bytes(&self) -> Option<usize> {
        self.arrived.front().map(|arrived| match &arrived.task {
            Task::Change(operation) => operation.bytes_max() + operation.notes_bytes_max(),
            Task::Ask(_) => 0,
        })
    }
}
