//! Encodes the state machine as the sections of a checkpoint, and decodes it.
//!
//! ```text
//! section          content (postcard)
//! 1  members       the initial members, as in the initial configuration
//! 2  settings      as in the initial configuration
//! 3  counters      Counters: log and wall-clock time, offsets of the log, newest fencing token, state hash
//! 4  producers     each with its window and its aborted ranges; those that are idle as blocks; their index
//! 5  sessions      each with its deadline, and whether it is tracked
//! 7  keys          the key-value view, followed by its blocks; values of more than a few bytes stay in the log
//! 8  fences        scopes, and the fencing token that a client needs to write there
//! 9  roles         the current members, each with its role
//! 10 idempotency   idempotency keys of transactions that may still be retried
//! 12 groups        consumer groups, and the records that were counted for them
//! 13 topics        the newest topic id, the retention rules and the removals; then each topic with its extents
//! 16 staging       the staged transactions, with their runs
//! 19 principals    the names of the owners of items
//! ```
//!
//! The state before the first entry has only sections 1 and 2, and the feature level (`sections.rs`).
//!
//! The state maintains a hash of itself, which every change updates incrementally. Decoding a checkpoint recomputes the
//! hash from the items and compares the two. This detects both a corrupt section and a change that failed to update the
//! hash. A broker reads each checkpoint back before it relies on it.

use bytes::Bytes;
use sequor_protocol::{Offset, Token};
use sequor_wal::FileSection;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{state_hash::StateHash, state_machine::StateMachine};
use crate::{
    append::{consumer_group_lag::ConsumerGroupTable, producer_table::ProducerTable},
    catch_panic::{self, CaughtPanic},
    cluster::{initial_state::InitialClusterConfig, ownership::PrincipalTable},
    keys::{fences::FenceTable, kv::KvView},
    leases::{sessions::SessionTable, txn_deduplication::IdempotencyKeys},
    ops::WindowStart,
    sections::{Section, SectionError, SectionReader},
    staging::table::StagingTable,
    topics::topic_table::TopicTable,
};

const COUNTERS: Section = Section::new(3, &[]);
const PRODUCERS: Section = Section::new(4, &[]);
const SESSIONS: Section = Section::new(5, &[]);
// The broker uses the ids 6, 11, 14 and 17, in `core/applied_state/initial_state.rs`.
const KEYS: Section = Section::new(7, &[]);
const FENCES: Section = Section::new(8, &[]);
const ROLES: Section = Section::new(9, &[]);
const IDEMPOTENCY_KEYS: Section = Section::new(10, &[]);
const GROUPS: Section = Section::new(12, &[]);
const TOPICS: Section = Section::new(13, &[]);
const STAGING: Section = Section::new(16, &[]);
const PRINCIPALS: Section = Section::new(19, &[]);

#[derive(Debug, Serialize, Deserialize)]
struct CheckpointCounters {
    log_time_ms: u64,
    entry_wall_ms: u64,
    window_start: WindowStart,
    end_offset: Offset,
    trim_target: Offset,
    id_counter: Token,
    state_hash: u64,
}

/// An error from decoding the state machine from a checkpoint.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum StateDecodeError {
    /// A section is missing, unknown, malformed, or of a newer version.
    #[error(transparent)]
    Section(#[from] SectionError),
    /// The recomputed hash differs from the stored one.
    #[error(
        "the state machine does not match its stored hash: expected {expected:#018x}, computed {found:#018x}"
    )]
    HashMismatch {
        /// The hash that the state maintained, or that the checkpoint stores.
        expected: u64,
        /// The hash that was recomputed from the items.
        found: u64,
    },
    /// Decoding panicked.
    #[error(transparent)]
    Panic(#[from] CaughtPanic),
}

impl StateDecodeError {
    /// Returns whether the checkpoint is intact, but needs another version of sequor.
    #[must_use]
    pub fn needs_other_version(&self) -> bool {
        matches!(self, Self::Section(SectionError::UnsupportedLevel(_) | SectionError::Unreleased))
    }
}

impl StateMachine {
    /// Encodes the state as checkpoint sections. The blocks of keys and producers, which can total hundreds of
    /// megabytes, are shared and not copied.
    #[must_use]
    pub fn encode(&self) -> Vec<FileSection> {
        let level = self.feature_level;
        let (topics_header, topics) = self.topics.to_checkpoint();
        let counters = CheckpointCounters {
            log_time_ms: self.log_time_ms,
            entry_wall_ms: self.entry_wall_ms,
            window_start: self.window_start,
            end_offset: self.end_offset,
            trim_target: self.trim_target,
            id_counter: self.id_counter,
            state_hash: self.hash(),
        };

        let mut sections = self.initial_config.to_sections(level);
        sections.extend([
            COUNTERS.encode(level, &counters),
            PRODUCERS.encode_with_blocks(level, self.producers.to_checkpoint()),
            SESSIONS.encode(level, &self.sessions.to_checkpoint()),
            KEYS.encode_with_blocks(level, self.kv.to_checkpoint()),
            FENCES.encode(level, &self.fences.to_checkpoint()),
            ROLES.encode(level, &*self.members),
            IDEMPOTENCY_KEYS.encode(level, &self.idempotency_keys.to_checkpoint()),
            GROUPS.encode(level, &self.groups.to_checkpoint()),
            TOPICS.encode_with_blocks(level, (topics_header, vec![topics])),
            STAGING.encode(level, &self.staging.to_checkpoint()),
            PRINCIPALS.encode(level, &self.principals.to_checkpoint()),
        ]);
        sections
    }

    /// Decodes a state from checkpoint sections. The sections of an initial configuration decode to the state before
    /// the first entry.
    ///
    /// # Errors
    /// Returns [`StateDecodeError::Section`] if a section is missing, unknown, malformed or of a newer version,
    /// [`StateDecodeError::HashMismatch`] if the content does not match the stored hash, and
    /// [`StateDecodeError::Panic`] if decoding panics.
    pub fn decode(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, StateDecodeError> {
        let mut reader = SectionReader::new(sections)?;
        let state = Self::take_sections(&mut reader)?;
        reader.finish()?;
        Ok(state)
    }

    /// Like [`StateMachine::decode`], but leaves other sections in `reader`.
    ///
    /// # Errors
    /// Fails like [`StateMachine::decode`], except for unknown sections.
    pub fn take_sections(reader: &mut SectionReader) -> Result<Self, StateDecodeError> {
        catch_panic::catch(|| Self::from_sections(reader))?
    }

    fn from_sections(reader: &mut SectionReader) -> Result<Self, StateDecodeError> {
        let mut initial = Self::new(&InitialClusterConfig::from_sections(reader)?);
        let Some(counters) = reader.take_optional::<CheckpointCounters>(COUNTERS)? else {
            return Ok(initial);
        };
        initial.set_members(reader.take(ROLES)?);

        let state = Self {
            feature_level: reader.level(),
            log_time_ms: counters.log_time_ms,
            entry_wall_ms: counters.entry_wall_ms,
            window_start: counters.window_start,
            end_offset: counters.end_offset,
            trim_target: counters.trim_target,
            id_counter: counters.id_counter,
            producers: reader.take_with_blocks(PRODUCERS, ProducerTable::from_checkpoint)?,
            topics: reader
                .take_with_blocks(TOPICS, |header, topics| TopicTable::from_checkpoint(header, &topics))?,
            sessions: SessionTable::from_checkpoint(reader.take(SESSIONS)?),
            kv: reader.take_with_blocks(KEYS, KvView::from_checkpoint)?,
            fences: FenceTable::from_checkpoint(reader.take(FENCES)?),
            groups: ConsumerGroupTable::from_checkpoint(reader.take(GROUPS)?),
            idempotency_keys: IdempotencyKeys::from_checkpoint(reader.take(IDEMPOTENCY_KEYS)?),
            staging: StagingTable::from_checkpoint(reader.take(STAGING)?),
            principals: PrincipalTable::from_checkpoint(&reader.take::<Vec<String>>(PRINCIPALS)?),
            ..initial
        };

        let expected = counters.state_hash;
        let found = state.hash();
        if found == expected { Ok(state) } else { Err(StateDecodeError::HashMismatch { expected, found }) }
    }

    /// Returns the hash of the whole state. Two brokers that have applied the same entries have equal hashes.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let StateHash(producers) = self.producers.state_hash();
        let StateHash(sessions) = self.sessions.state_hash();
        let StateHash(keys) = self.kv.state_hash();
        let StateHash(fences) = self.fences.state_hash();
        let StateHash(initial) = self.initial_config_hash;
        let StateHash(members) = self.members_hash;
        let StateHash(idempotency_keys) = self.idempotency_keys.state_hash();
        let numbers = [
            self.log_time_ms,
            self.window_start.index,
            self.window_start.offset.0,
            self.end_offset.0,
            self.trim_target.0,
            self.id_counter.0,
            self.feature_level.into(),
        ];

        let StateHash(log) = StateHash::of_numbers(numbers);
        let StateHash(topics) = self.topics.state_hash();
        StateHash::of_numbers([
            initial,
            members,
            log,
            producers,
            topics,
            sessions,
            keys,
            fences,
            idempotency_keys,
        ])
        .0
        .wrapping_add(self.groups.state_hash().0)
        .wrapping_add(self.staging.state_hash().0)
        .wrapping_add(self.principals.state_hash().0)
    }
}
