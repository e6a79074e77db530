//! `Carry` writes the values of some keys into the log again. No client sends it. The leader writes it when only a few
//! values keep the brokers from removing the oldest part of the log (`retention.rs`).
//!
//! No key changes: each keeps its value, its revision and its version. The state only notes the new place of the value.
//!
//! One without keys only makes an entry. Each broker can write one more checkpoint then.

use bytes::Bytes;
use sequor_protocol::{Refusal, Response, Revision};
use serde::{Deserialize, Serialize};

use super::{Change, Decision};
use crate::machine::Machine;

/// A key whose value is written again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    /// The key.
    pub key: Bytes,
    /// The revision that wrote the value.
    pub modified: Revision,
    /// Length of the value. Bytes.
    pub bytes: u32,
}

/// See the file's header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carry {
    /// The keys, ascending.
    pub keys: Vec<Carried>,
    /// All values were written again that keep the trimmed part of the log, and somebody waits for its disk space.
    pub frees: bool,
    /// Their values, one after the other.
    #[serde(skip)]
    pub values: Bytes,
    /// Where the values begin in the entry's data. Bytes.
    #[serde(skip)]
    pub values_at: usize,
}

impl Carry {
    /// One without keys.
    pub fn nothing(frees: bool) -> Self {
        Self { keys: Vec::new(), frees, values: Bytes::new(), values_at: 0 }
    }

    /// Its number in the log.
    pub(super) const NUMBER: u16 = 0x4003;

    /// Does what concerns no key.
    pub(crate) fn free(&self, state: &mut Machine) {
        if self.frees {
            (state.freed_at, state.is_space_wanted) = (state.index, true);
        }
    }

    /// The keys, each with its value and the position where the value begins in the entry's data.
    fn with_values(&self) -> impl Iterator<Item = (&Carried, &[u8], usize)> {
        let mut begin = 0;
        self.keys.iter().map(move |carried| {
            let value = begin..begin + carried.bytes as usize;
            begin = value.end;
            (carried, &self.values[value.clone()], self.values_at + value.start)
        })
    }
}

impl Change for Carry {
    type Stamp = ();

    fn decide(&self, state: &Machine) -> Result<Decision<()>, Refusal> {
        let fits =
            |(carried, value, _): (&Carried, &[u8], _)| state.kv.has(&carried.key, carried.modified, value);
        if self.with_values().all(fits) { Ok(Decision::Write(())) } else { Err(Refusal::Unavailable) }
    }

    fn apply(&self, (): (), state: &mut Machine) -> Response {
        for (Carried { key, .. }, value, at) in self.with_values() {
            state.kv.carry(key, value, state.index, at);
        }
        self.free(state);
        // Nobody waits for an answer.
        Response::Refused(Refusal::Unavailable)
    }

    fn tail(&self) -> &[u8] {
        &self.values
    }

    fn put_tail(&mut self, tail: Bytes, at: usize) -> bool {
        let fits = self.keys.iter().map(|carried| u64::from(carried.bytes)).sum::<u64>() == tail.len() as u64;
        (self.values, self.values_at) = (tail, at);
        fits
    }
}
