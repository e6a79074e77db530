//! Encodes the state machine as the sections of a checkpoint, and decodes it.
//!
//! ```text
//! section          content (postcard)
//! 1  members       the initial members, as in the initial configuration
//! 2  settings      as in the initial configuration
//! 3  counters      Counters: feature level, log time, offsets of the log, newest fencing token, state hash
//! 4  producers     each with its window and its aborted ranges; those that are idle as blocks; their index
//! 5  sessions      each with its deadline, and whether it is tracked
//! 7  keys          the key-value view, followed by its blocks; values of more than a few bytes stay in the log
//! 8  fences        scopes, and the fencing token that a client needs to write there
//! 9  roles         the current members, each with its role
//! 10 idempotency   idempotency keys of transactions that may still be retried
//! 12 groups        consumer groups, and the records that were counted for them; only if there is a group
//! 13 topics        the newest topic id, followed by each topic with its extents
//! ```
//!
//! The state before the first entry has only sections 1 and 2.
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
    cluster::{
        initial_state::{
            InitialClusterConfig, InitialConfigError, MEMBERS, SETTINGS, decode_section,
            decode_section_prefix, encode_section,
        },
        members::ClusterMembership,
    },
    keys::{fences::FenceTable, kv::KvView},
    leases::{sessions::SessionTable, txn_deduplication::IdempotencyKeys},
    topics::topic_table::TopicTable,
};

const COUNTERS: u32 = 3;
const PRODUCERS: u32 = 4;
const SESSIONS: u32 = 5;
/// The id of the key-value section. The broker uses the ids 6, 11 and 14, in `core/applied_state/initial_state.rs`.
const KEYS: u32 = 7;
const FENCES: u32 = 8;
const ROLES: u32 = 9;
const IDEMPOTENCY_KEYS: u32 = 10;
const GROUPS: u32 = 12;
const TOPICS: u32 = 13;

#[derive(Debug, Serialize, Deserialize)]
struct CheckpointCounters {
    feature_level: u16,
    log_time_ms: u64,
    first_offset: Offset,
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
    Section(#[from] InitialConfigError),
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

impl StateMachine {
    /// Encodes the state as checkpoint sections. The blocks of keys and producers, which can total hundreds of
    /// megabytes, are shared and not copied.
    #[must_use]
    pub fn encode(&self) -> Vec<FileSection> {
        let (producers, producer_blocks) = self.producers.to_checkpoint();
        let sessions = self.sessions.to_checkpoint();
        let (keys, blocks) = self.kv.to_checkpoint();
        let fences = self.fences.to_checkpoint();
        let idempotency_keys = self.idempotency_keys.to_checkpoint();
        let (newest_topic, topics) = self.topics.to_checkpoint();

        let Self { feature_level, log_time_ms, first_offset, end_offset, trim_target, id_counter, .. } =
            *self;
        let counters = CheckpointCounters {
            feature_level,
            log_time_ms,
            first_offset,
            end_offset,
            trim_target,
            id_counter,
            state_hash: self.hash(),
        };

        let sections = [
            (MEMBERS, encode_section(&self.initial_config.members())),
            (SETTINGS, encode_section(self.initial_config.settings())),
            (COUNTERS, encode_section(&counters)),
            (PRODUCERS, encode_section(&producers)),
            (SESSIONS, encode_section(&sessions)),
            (KEYS, encode_section(&keys)),
            (FENCES, encode_section(&fences)),
            (ROLES, encode_section(&*self.members)),
            (IDEMPOTENCY_KEYS, encode_section(&idempotency_keys)),
            (TOPICS, encode_section(&newest_topic)),
        ];

        let mut sections = sections.map(|(id, content)| FileSection::new(id, content)).to_vec();
        for (id, blocks) in [(PRODUCERS, producer_blocks), (KEYS, blocks), (TOPICS, vec![topics])] {
            let section = sections.iter_mut().find(|section| section.id == id);
            section.expect("the section was just added").chunks.extend(blocks);
        }

        sections.extend(
            (!self.groups.is_empty())
                .then(|| FileSection::new(GROUPS, encode_section(&self.groups.to_checkpoint()))),
        );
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
        catch_panic::catch(|| Self::from_sections(sections))?
    }

    fn from_sections(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, StateDecodeError> {
        let mut initial = Vec::new();
        let mut counters = None;
        let mut roles = None;
        let mut idempotency_keys = None;
        let mut producers = None;
        let mut sessions = None;
        let mut keys = None;
        let mut fences = None;
        let mut groups = ConsumerGroupTable::default();
        let mut topics = TopicTable::default();
        for (id, content) in sections {
            match id {
                COUNTERS => counters = Some(decode_section::<CheckpointCounters>(id, &content)?),
                PRODUCERS => {
                    let (checkpoint, blocks) = decode_section_prefix(id, &content)?;
                    let table = ProducerTable::from_checkpoint(checkpoint, content.slice_ref(blocks));
                    producers = Some(table.ok_or(InitialConfigError::Malformed { id })?);
                }
                SESSIONS => sessions = Some(decode_section(id, &content)?),
                KEYS => {
                    let (checkpoint, blocks) = decode_section_prefix(id, &content)?;
                    let kv = KvView::from_checkpoint(checkpoint, content.slice_ref(blocks));
                    keys = Some(kv.ok_or(InitialConfigError::Malformed { id })?);
                }
                FENCES => fences = Some(decode_section(id, &content)?),
                ROLES => roles = Some(decode_section::<ClusterMembership>(id, &content)?),
                IDEMPOTENCY_KEYS => idempotency_keys = Some(decode_section(id, &content)?),
                GROUPS => groups = ConsumerGroupTable::from_checkpoint(decode_section(id, &content)?),
                TOPICS => {
                    let (newest_id, rest) = decode_section_prefix(id, &content)?;
                    topics = TopicTable::from_checkpoint(newest_id, rest)
                        .ok_or(InitialConfigError::Malformed { id })?;
                }
                _ => initial.push((id, content)),
            }
        }

        let mut initial = Self::new(&InitialClusterConfig::decode(initial)?);
        let Some(counters) = counters else { return Ok(initial) };
        let CheckpointCounters {
            feature_level,
            log_time_ms,
            first_offset,
            end_offset,
            trim_target,
            id_counter,
            state_hash,
        } = counters;
        initial.set_members(roles.ok_or(InitialConfigError::Missing { id: ROLES })?);

        let producers = producers.ok_or(InitialConfigError::Missing { id: PRODUCERS })?;
        let sessions = sessions.ok_or(InitialConfigError::Missing { id: SESSIONS })?;
        let kv = keys.ok_or(InitialConfigError::Missing { id: KEYS })?;
        let fences = FenceTable::from_checkpoint(fences.ok_or(InitialConfigError::Missing { id: FENCES })?);
        let sessions = SessionTable::from_checkpoint(sessions);
        let idempotency_keys = IdempotencyKeys::from_checkpoint(
            idempotency_keys.ok_or(InitialConfigError::Missing { id: IDEMPOTENCY_KEYS })?,
        );
        let state = Self {
            feature_level,
            log_time_ms,
            first_offset,
            end_offset,
            trim_target,
            id_counter,
            producers,
            topics,
            sessions,
            kv,
            fences,
            groups,
            idempotency_keys,
            ..initial
        };

        let found = state.hash();
        if found == state_hash {
            Ok(state)
        } else {
            Err(StateDecodeError::HashMismatch { expected: state_hash, found })
        }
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
            self.first_offset.0,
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
    }
}
