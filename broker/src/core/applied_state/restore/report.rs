//! What a restore has kept, dropped and undone.

use std::ops::Range;

use sequor_protocol::{
    Offset, UNNAMED_TOPIC,
    stored::{RecoveryState, kinds},
};
use sequor_state::{cluster::restore::EndedSessions, state_machine::StateMachine, topics::topic::Topic};

use super::SequenceRates;
use crate::core::CoreStartupState;

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct RestoreReport {
    /// The state of the old cluster at the restore point.
    pub point: StateMachine,
    /// Its state at the end of the source.
    pub latest: StateMachine,
    /// The first state of the new cluster.
    pub restored: CoreStartupState,
    /// What is paused in the new cluster.
    pub recovery: RecoveryState,
    /// The sessions that belonged to processes.
    pub ended_sessions: EndedSessions,
    /// `None` if the source has no write after the point.
    pub undone: Option<UndoneChanges>,
    /// How fast the id sequences have advanced.
    pub sequence_rates: SequenceRates,
}

/// The difference between the restore point and the end of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndoneChanges {
    /// The log offsets of the omitted records.
    pub omitted_records: Range<Offset>,
    /// Number of undone changes of keys.
    pub revision_count: u64,
    /// The records that were removed later, and are readable again: of the log, or of a topic with its own offsets.
    pub returned_records: Vec<(Option<String>, Range<Offset>)>,
    /// The ACL rules that were revoked later, and apply again, each as a principal and a rule.
    pub returned_rules: Vec<(String, String)>,
    /// The ACL rules that were granted later.
    pub dropped_rules: Vec<(String, String)>,
}

impl UndoneChanges {
    pub(super) fn between(point: &StateMachine, latest: &StateMachine) -> Self {
        let oldest = point.topics().get(UNNAMED_TOPIC).and_then(Topic::oldest_extent);
        let removed_end = latest.topics().removals().newest_of(UNNAMED_TOPIC).end.min(point.end_offset());
        let of_log = (None, oldest.map_or(removed_end, |oldest| oldest.first_log_offset)..removed_end);
        let of_topics = point.topics().iter_named().map(|(name, topic)| {
            let later = latest.topics().get(name).filter(|later| later.id() == topic.id());
            let end = later.map_or(topic.end_offset(), |later| later.first_offset().min(topic.end_offset()));
            (Some(name.to_string()), topic.first_offset()..end)
        });

        Self {
            omitted_records: point.end_offset()..latest.end_offset(),
            revision_count: latest.kv().revision().0 - point.kv().revision().0,
            returned_records: [of_log]
                .into_iter()
                .chain(of_topics)
                .filter(|(_, range)| !range.is_empty())
                .collect(),
            returned_rules: rules_only_in(point, latest),
            dropped_rules: rules_only_in(latest, point),
        }
    }
}

fn rules_only_in(state: &StateMachine, other: &StateMachine) -> Vec<(String, String)> {
    let keys = state.keys_of_kind(kinds::ACL_RULE).filter(|key| other.kv().mod_revision(key).is_none());
    keys.filter_map(|key| {
        let (principal, rule) = kinds::ACL_RULE.parse(&key)?;
        Some((principal.to_owned(), String::from_utf8_lossy(rule).into_owned()))
    })
    .collect()
}
