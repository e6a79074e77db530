//! Requests that ask for much: thousands of keys in one transaction, a deletion of all of them, a list of how they
//! were, and large values.
//!
//! These keys are not in the history of the others. But every answer about them is compared with the log
//! (`answers.rs`).

use sequor_client::core::Whom;
use sequor_protocol::{Keys, Query, Range, Revision, Step};

use super::super::chance::{chance, within};
use super::{Client, DEADLINE_US};
use crate::core::time::Time;

/// How many transactions, and reads, ask for much. Per thousand.
const MUCH_PER_MILLE: u64 = 25;
/// The beginning of these keys.
const PREFIX: &str = "much/";
/// Keys that are written at once. Count.
const PUTS: (u64, u64) = (1, 4_000);
/// There are so many of these keys at most. Count.
const KEYS: u64 = 10_000;
/// Size of a large value. Bytes.
const VALUE_BYTES: (u64, u64) = (1, 500_000);

impl Client {
    /// More steps for a transaction: mostly none.
    pub(super) fn much(&mut self) -> Vec<Step> {
        if !self.wants_much() {
            return Vec::new();
        }
        match within(&mut self.random, (0, 9)) {
            0..=5 => {
                let first = within(&mut self.random, (0, KEYS));
                let keys = (first..first + within(&mut self.random, PUTS)).map(|number| number % KEYS);
                keys.map(|number| Step::put(format!("{PREFIX}{number:04}"), "x")).collect()
            }
            6 | 7 => {
                let bytes = within(&mut self.random, VALUE_BYTES);
                vec![Step::put(format!("{PREFIX}large"), vec![b'x'; bytes as usize])]
            }
            8 => vec![Step::delete(Keys::prefix(format!("{PREFIX}1")))],
            _ => vec![Step::delete(Keys::prefix(PREFIX))],
        }
    }

    /// Sometimes asks for all these keys, now or at an earlier revision.
    pub(super) fn read_much(&mut self, now: Time) {
        if !self.wants_much() {
            return;
        }
        let at = chance(&mut self.random, 500).then(|| self.keeper.revision(&mut self.random));
        let query = Query { at: at.map(Revision), ..Query::new(Keys::prefix(PREFIX)) };
        let query = if chance(&mut self.random, 300) { query.counted() } else { query };
        let deadline = self.deadline(now, DEADLINE_US);
        self.session.ask_of(self.time(now), Whom::Leader, Range { query, history: false }, deadline);
    }

    fn wants_much(&mut self) -> bool {
        self.asks_for_much && !self.stopping && chance(&mut self.random, MUCH_PER_MILLE)
    }
}
