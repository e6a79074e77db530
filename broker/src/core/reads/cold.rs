//! Requests and readers that wait for the disk.
//!
//! The values of keys lie in the log. The operating system may have dropped an old value from memory, and then the
//! disk has to be read. The core's thread must not wait for the disk, because it also sends the heartbeats of the
//! cluster. So the core sets the request or the reader aside, and another thread reads:
//!
//! ```text
//!   request or reader ──► not in memory ──► set aside ──► Reading ──► another thread
//!          ▲                                                                │
//!          └──────────────── is tried again ◄── handle_read ◄───────────────┘
//! ```
//!
//! The system can drop the data again before the core retries. After `TRIES_MAX` attempts the core waits for the
//! disk itself.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::ProducerId;
use sequor_wal::Fetch;

use super::interest::Key;
use super::{Question, Tries};
use crate::core::clients::Caller;
use crate::core::replica::Wanted;

/// Data to read from the disk into memory. Any thread can run it. The driver then calls
/// [`Core::handle_read`](crate::core::Core::handle_read).
#[derive(Debug)]
pub struct Reading {
    number: u64,
    fetches: Vec<Fetch>,
}

/// A [`Reading`] that is done.
#[derive(Debug)]
pub struct Read {
    number: u64,
}

impl Reading {
    /// Reads the data. Blocks until the disk has answered.
    #[must_use]
    pub fn run(&self) -> Read {
        self.fetches.iter().for_each(Fetch::run);
        Read { number: self.number }
    }
}

/// A request or a reader that waits for the disk.
#[derive(Debug)]
pub(in crate::core) enum Aside {
    Question(Caller, Box<Question>, Tries),
    /// The requests of a producer that were set aside, in their order: see [`Queue`](super::queue::Queue).
    Producer(ProducerId),
    Reader(Key),
    /// The leader writes old values again.
    Carrying,
    /// Entries that raft sends to a follower.
    Entries(Wanted),
    /// Nobody: the core looks again later.
    Nobody,
}

/// All requests and readers that wait for the disk.
#[derive(Debug, Default)]
pub(super) struct Cold {
    aside: BTreeMap<u64, Aside>,
    orders: VecDeque<Reading>,
    next: u64,
}

impl Cold {
    /// True if nothing waits for the disk.
    pub(super) fn is_empty(&self) -> bool {
        self.aside.is_empty()
    }

    pub(super) fn set_aside(&mut self, who: Aside, fetches: Vec<Fetch>) {
        self.next += 1;
        self.aside.insert(self.next, who);
        self.orders.push_back(Reading { number: self.next, fetches });
    }

    /// The next data to read from the disk.
    pub(super) fn next_order(&mut self) -> Option<Reading> {
        self.orders.pop_front()
    }

    /// Who waited for this reading.
    pub(super) fn take(&mut self, read: &Read) -> Option<Aside> {
        self.aside.remove(&read.number)
    }
}
