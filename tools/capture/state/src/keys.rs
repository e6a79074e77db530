//! The keys of captures.

use sequor_client::stored::{KeyKind, Namespace, StoredType};

use crate::{CdcState, CdcTable};

/// The namespace of captures.
pub const NAMESPACE: Namespace = Namespace::new("capture");

/// A [`CdcState`], written in each transaction that appends the capture's records.
pub(crate) const STATE: KeyKind = NAMESPACE.kind("state");
/// A [`CdcTable`], written together with the records that announce a change of the table. The suffix is its OID.
pub(crate) const TABLE: KeyKind = NAMESPACE.kind("table");

/// The types that captures store.
pub const STORED_TYPES: &[StoredType] =
    &[StoredType::new::<CdcState>(STATE), StoredType::new::<CdcTable>(TABLE)];

#[cfg(test)]
mod tests {
    use sequor_client::stored::GoldenSamples;

    use crate::*;

    #[test]
    fn stored_values_match_their_golden_bytes() {
        let last = LastCapturedTransaction { commit: 7, time_us: 8, records: 9 };
        let state = CdcState {
            name: "orders".into(),
            source: CdcSource::Tables(vec!["orders".into()]),
            exclusion_aliases: vec![ExclusionAlias {
                argument: "card".into(),
                pattern: "public.orders.pan".into(),
            }],
            position: Some(SourceWalPosition {
                timeline: 1,
                end: 300,
                last: Some(last),
                ..Default::default()
            }),
            backfill: BackfillProgress::InWal { xid: 2, snapshot: "2:2:".into(), until: 3, records: 4 },
            gap: Some(CdcGap { description: "the slot was dropped".into(), is_undecodable: true }),
            ..Default::default()
        };
        let column =
            CdcColumn { id: 1, name: "id".into(), type_id: 23, type_modifier: -1, ..Default::default() };
        let table = CdcTable {
            given_name: "orders".into(),
            schema: CdcSchema { id: 5, name: "public.orders".into(), topic: None, columns: vec![column] },
            files: [(5, 6)].into(),
            ..Default::default()
        };

        let samples = GoldenSamples::default().with(&state).with(&table);
        samples.assert_matches_file(STORED_TYPES, concat!(env!("CARGO_MANIFEST_DIR"), "/stored-values.txt"));
    }
}
