//! The state as bytes: the sections of a checkpoint.
//!
//! ```text
//! section          content (postcard)
//! 1  members       the first ones, as in the genesis
//! 2  settings      as in the genesis
//! 3  counters      Counters: feature level, log time, first and end of the log, newest token, hash of the whole state
//! 4  producers     each with its window and its sealed intervals
//! 5  sessions      each with its deadline
//! 7  keys          the key-value view, and behind it its blocks; values of more than a few bytes stay in the log
//! 8  guards        scopes, and the token that a client needs to write there
//! 9  seats         the present members, each with its part
//! 10 once          transactions without a producer that may still be repeated
//! 12 groups        consumer groups, and the records that were counted for them; only if there is a group
//! ```
//!
//! The state before the first entry has only the sections 1 and 2.
//!
//! The state keeps a hash of itself, which every change updates. The reader of a checkpoint computes the hash again
//! from the items, and compares the two. This finds a change that forgot to update the hash, and it finds a damaged
//! section. A broker reads each checkpoint back before it relies on it.

use bytes::Bytes;
use sequor_protocol::{Offset, Token};
use sequor_wal::Section;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::machine::Machine;
use super::tally::Tally;
use crate::append::groups::Groups;
use crate::append::producers::Producers;
use crate::cluster::genesis::{Genesis, GenesisError, MEMBERS, SETTINGS, read, read_first, section};
use crate::cluster::members::Members;
use crate::keys::guards::Guards;
use crate::keys::kv::Kv;
use crate::leases::idempotency::IdempotencyKeys;
use crate::leases::sessions::Sessions;
use crate::panics::{self, Panic};

const COUNTERS: u32 = 3;
const PRODUCERS: u32 = 4;
const SESSIONS: u32 = 5;
/// `start.rs` uses the numbers 6 and 11.
const KEYS: u32 = 7;
const GUARDS: u32 = 8;
const SEATS: u32 = 9;
const ONCE: u32 = 10;
const GROUPS: u32 = 12;

#[derive(Debug, Serialize, Deserialize)]
struct Counters {
    level: u16,
    log_time_ms: u64,
    first: Offset,
    end: Offset,
    tokens: Token,
    hash: u64,
}

/// Why a state cannot be read.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum StateError {
    /// A section is missing, unknown, malformed, or of a newer version.
    #[error(transparent)]
    Section(#[from] GenesisError),
    /// The hash of the items is not the expected one.
    #[error("the state has the hash {expected:#018x}, and its items give {found:#018x}")]
    Hash {
        /// The hash that the state kept, or that the checkpoint holds.
        expected: u64,
        /// The hash of the items.
        found: u64,
    },
    /// The code that builds the state has panicked.
    #[error(transparent)]
    Panic(#[from] Panic),
}

impl Machine {
    /// The sections of this state. The blocks of the keys are not copied: together they can have hundreds of megabytes.
    #[must_use]
    pub fn encode(&self) -> Vec<Section> {
        let (producers, sessions) = (self.producers.images(), self.sessions.images());
        let ((keys, blocks), guards, once) = (self.kv.image(), self.guards.images(), self.once.images());
        let Self { level, log_time_ms, first, end, tokens, .. } = *self;
        let counters = Counters { level, log_time_ms, first, end, tokens, hash: self.hash() };
        let sections = [
            (MEMBERS, section(&self.genesis.members())),
            (SETTINGS, section(self.genesis.settings())),
            (COUNTERS, section(&counters)),
            (PRODUCERS, section(&producers)),
            (SESSIONS, section(&sessions)),
            (KEYS, section(&keys)),
            (GUARDS, section(&guards)),
            (SEATS, section(&*self.members)),
            (ONCE, section(&once)),
        ];
        let mut sections = sections.map(|(id, content)| Section::new(id, content)).to_vec();
        let keys = sections.iter_mut().find(|section| section.id == KEYS).expect("it is one of these");
        keys.pieces.extend(blocks);
        sections
            .extend((!self.groups.is_empty()).then(|| Section::new(GROUPS, section(&self.groups.image()))));
        sections
    }

    /// Reads a state. The sections of a genesis give the state before the first entry.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn decode(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, StateError> {
        panics::catch(|| Self::from_sections(sections))?
    }

    fn from_sections(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, StateError> {
        let (mut genesis, mut counters, mut seats, mut once) = (Vec::new(), None, None, None);
        let (mut producers, mut sessions, mut keys, mut guards) = (None, None, None, None);
        let mut groups = Groups::default();
        for (id, content) in sections {
            match id {
                COUNTERS => counters = Some(read::<Counters>(id, &content)?),
                PRODUCERS => producers = Some(read(id, &content)?),
                SESSIONS => sessions = Some(read(id, &content)?),
                KEYS => {
                    let (image, blocks) = read_first(id, &content)?;
                    let kv = Kv::from_image(image, content.slice_ref(blocks));
                    keys = Some(kv.ok_or(GenesisError::Malformed { id })?);
                }
                GUARDS => guards = Some(read(id, &content)?),
                SEATS => seats = Some(read::<Members>(id, &content)?),
                ONCE => once = Some(read(id, &content)?),
                GROUPS => groups = Groups::from_image(read(id, &content)?),
                _ => genesis.push((id, content)),
            }
        }
        let mut genesis = Self::new(&Genesis::decode(genesis)?);
        let Some(counters) = counters else { return Ok(genesis) };
        let Counters { level, log_time_ms, first, end, tokens, hash } = counters;
        genesis.set_members(seats.ok_or(GenesisError::Missing { id: SEATS })?);
        let producers = producers.ok_or(GenesisError::Missing { id: PRODUCERS })?;
        let sessions = sessions.ok_or(GenesisError::Missing { id: SESSIONS })?;
        let kv = keys.ok_or(GenesisError::Missing { id: KEYS })?;
        let guards = Guards::from_images(guards.ok_or(GenesisError::Missing { id: GUARDS })?);
        let (producers, sessions) = (Producers::from_images(producers), Sessions::from_images(sessions));
        let once = IdempotencyKeys::from_images(once.ok_or(GenesisError::Missing { id: ONCE })?);
        let state = Self {
            level,
            log_time_ms,
            first,
            end,
            tokens,
            producers,
            sessions,
            kv,
            guards,
            groups,
            once,
            ..genesis
        };
        let found = state.hash();
        if found == hash { Ok(state) } else { Err(StateError::Hash { expected: hash, found }) }
    }

    /// The hash of the whole state. Two brokers that have applied the same entries have equal hashes.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let Tally(producers) = self.producers.tally();
        let Tally(sessions) = self.sessions.tally();
        let (Tally(keys), Tally(guards)) = (self.kv.tally(), self.guards.tally());
        let (Tally(genesis), Tally(members)) = (self.genesis_tally, self.members_tally);
        let Tally(once) = self.once.tally();
        let numbers = [self.log_time_ms, self.first.0, self.end.0, self.tokens.0, self.level.into()];
        let Tally(log) = Tally::of(numbers);
        Tally::of([genesis, members, log, producers, sessions, keys, guards, once])
            .0
            .wrapping_add(self.groups.tally().0)
    }
}
