//! The keys of a migration set, and their small values. `README.md` specifies them.

use sequor_client::{
    protocol::{ClusterId, Token},
    stored::{Counter, KeyKind, Namespace, StoredType, StoredValue, kinds},
};
use sequor_jobs::chunked_value::ValuePart;
use serde::{Deserialize, Serialize};

/// The namespace of migration sets.
pub const NAMESPACE: Namespace = SCRIPT.namespace();

pub(crate) const CLUSTERS: KeyKind = NAMESPACE.kind("clusters");
pub(crate) const NEXT_RANK: KeyKind = NAMESPACE.kind("next-rank");
pub(crate) const SCRIPT: KeyKind = kinds::MIGRATION_SCRIPT;
pub(crate) const DATABASE: KeyKind = NAMESPACE.kind("database");
pub(crate) const APPLIED: KeyKind = NAMESPACE.kind("applied");
pub(crate) const STARTED: KeyKind = NAMESPACE.kind("started");
pub(crate) const EVENT: KeyKind = NAMESPACE.kind("event");
pub(crate) const MIN_VERSION: KeyKind = NAMESPACE.kind("min-version");
pub(crate) const INSTANCE: KeyKind = NAMESPACE.kind("instance");

/// The types that migration sets store.
pub const STORED_TYPES: &[StoredType] = &[
    StoredType::new::<ClusterLineage>(CLUSTERS),
    StoredType::new::<Counter>(NEXT_RANK),
    StoredType::new::<ValuePart>(SCRIPT),
    StoredType::new::<StoredDatabase>(DATABASE),
    StoredType::new::<ValuePart>(EVENT),
    StoredType::new::<MinVersion>(MIN_VERSION),
];

/// The clusters that have run a migration set, oldest first. Each was restored from a backup of its predecessor.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterLineage(pub(crate) Vec<ClusterId>);

impl StoredValue for ClusterLineage {
    const FORMAT: u8 = 1;
}

/// What the last runner of a database has recorded.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredDatabase {
    pub(crate) address: String,
    pub(crate) runner_token: Token,
}

impl StoredValue for StoredDatabase {
    const FORMAT: u8 = 1;
}

/// The oldest application version that works with a database after a script.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MinVersion(pub(crate) u64);

impl StoredValue for MinVersion {
    const FORMAT: u8 = 1;
}

#[cfg(test)]
mod tests {
    use sequor_client::stored::GoldenSamples;

    use super::*;
    use crate::{MigrationEvent, MigrationScript, event_log::TimedEvent};

    #[test]
    fn stored_values_match_their_golden_bytes() {
        let script = MigrationScript { name: "1_users".into(), up: "SELECT 1".into(), down: None };
        let event =
            MigrationEvent::Done { script: "1_users".into(), database: "db/shop".into(), took_ms: 300 };
        GoldenSamples::default()
            .with(&ClusterLineage(vec![ClusterId([7; 16])]))
            .with(&Counter(12))
            .with(&script)
            .with(&ValuePart::Inline(script.encode()))
            .with(&StoredDatabase { address: "db/shop".into(), runner_token: Token(9) })
            .with(&event)
            .with(&TimedEvent { at_ms: 1000, event: event.encode() })
            .with(&MinVersion(300))
            .assert_matches_file(STORED_TYPES, concat!(env!("CARGO_MANIFEST_DIR"), "/stored-values.txt"));
    }
}
