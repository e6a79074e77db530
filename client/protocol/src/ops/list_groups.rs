//! Which consumer groups there are, and how far each is behind.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Op;
use crate::{Group, Keys, Offset, Refusal, Revision, StreamKind};

/// How far are these consumer groups behind? The answer is a page of them. The brokers read no record for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListGroups {
    /// The [keys](Group::key) of the groups. A divided group is left out: its partitions stand for it.
    pub keys: Keys,
}

impl Op for ListGroups {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        Ok(())
    }
}

/// A page of the consumer groups, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Groups {
    /// The groups.
    pub lags: Vec<Lag>,
    /// The key with which the next page begins. None if this is the last page.
    pub next: Option<Bytes>,
}

/// A group, and the records that it still has to process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// The group.
    pub group: Group,
    /// How many records it still has to process, with the trimmed ones. Count.
    pub records: u64,
    /// If not, `records` is an upper bound: it holds all records from the position up to `since`, also those of others.
    pub is_counted: bool,
    /// None of these records lies before this offset. The end of the log if there is none.
    pub open: Offset,
    /// None of these records lies at or behind this offset.
    pub until: Offset,
    /// The first offset of the log that can be read.
    pub first: Offset,
    /// For how long records have waited, and the group has processed none. Milliseconds of log time.
    pub waiting_ms: u64,
    /// How many members are active or stand by. For a partition, those of its group. Count.
    pub members: u64,
    /// How many records it has set aside. Count.
    pub set_aside: u64,
    /// The revision at which the group began, or was moved.
    pub placed: Revision,
    /// Where the log ended then. The brokers have counted the records from there on.
    pub since: Offset,
}

impl Lag {
    /// Whether records may be trimmed that the group has not processed. If not, that is certain.
    #[must_use]
    pub fn may_have_missed(&self) -> bool {
        self.records > 0 && self.open < self.first
    }
}
