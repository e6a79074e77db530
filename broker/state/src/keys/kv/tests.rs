//! Tests the key-value view against a naive model that keeps a full copy of the view for each revision.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// For each revision, the live keys and their modification revisions.
type RevisionModel = BTreeMap<u64, BTreeMap<Bytes, Revision>>;

#[derive(Clone, Debug)]
enum TestAction {
    Put {
        from: u32,
        count: u32,
    },
    Delete(Vec<(u32, u32)>),
    /// Applies this many entries that change no key.
    Idle(usize),
    Compact,
}

fn actions() -> impl Strategy<Value = Vec<TestAction>> {
    let key = 0..4000u32;
    let step = prop_oneof![
        3 => (key.clone(), 1..3000u32).prop_map(|(from, count)| TestAction::Put { from, count }),
        3 => prop::collection::vec((key.clone(), key), 1..4).prop_map(TestAction::Delete),
        2 => (1..12usize).prop_map(TestAction::Idle),
        1 => Just(TestAction::Compact),
    ];
    prop::collection::vec(step, 1..14)
}

fn key(number: u32) -> Bytes {
    format!("key/{number:05}").into()
}

/// Collects the keys of a listing, without the entries that the view scanned but did not return.
fn collect_keys(listed: KeyIter<'_, Option<KeyVersion<'_>>>) -> Vec<(Bytes, Revision)> {
    listed.filter_map(|(key, version)| Some((key, version?.mod_revision))).collect()
}

fn assert_matches_model(kv: &KvView, model: &RevisionModel) {
    let StateHash(tally) = kv.state_hash;
    let rebuilt = kv.with_recomputed_hash_and_sizes();
    assert_eq!(tally, rebuilt.state_hash.0, "the incremental hash matches the recomputed hash");
    kv.history.check_invariants();
    assert_eq!(kv.usage, rebuilt.usage, "the incremental sizes match the recomputed sizes");

    let from = key(700);
    let until = key(3100);
    let some = KeyRange::between(from.clone(), until.clone());
    for (revision, live_keys) in model.range(kv.oldest_revision.0..) {
        let at = Revision(*revision);
        let expected: Vec<_> =
            live_keys.range(from.clone()..until.clone()).map(|(key, at)| (key.clone(), *at)).collect();
        assert_eq!(collect_keys(kv.scan_at_revision(&some, at, false)), expected, "at {revision}");

        let mut backwards = collect_keys(kv.scan_at_revision(&some, at, true));
        backwards.reverse();
        assert_eq!(backwards, expected);

        for number in (0..4000).step_by(371) {
            let found = kv.get(&key(number), at).map(|version| version.mod_revision);
            assert_eq!(found, live_keys.get(&key(number)).copied(), "{number} at {revision}");
        }

        if let Some(before) = model.get(&(revision - 1)).filter(|_| at > kv.oldest_revision) {
            let gone = before.range(from.clone()..until.clone()).map(|(key, _)| key);
            let gone: Vec<_> = gone.filter(|key| !live_keys.contains_key(*key)).cloned().collect();
            let actual =
                kv.scan_deleted_at(&some, at).filter(|(_, is_deleted)| *is_deleted).map(|(key, _)| key);
            assert_eq!(actual.collect::<Vec<_>>(), gone);
        }
    }

    let (_, now) = model.last_key_value().expect("the model has the first revision");
    assert_eq!(
        (kv.len(), kv.count_between(&from, Some(&until))),
        (now.len(), now.range(from..until).count())
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, ..ProptestConfig::default() })]
    #[test]
    fn every_revision_is_readable_after_bulk_deletions(steps in actions()) {
        let mut kv = KvView::default();
        let mut model = RevisionModel::from([(1, BTreeMap::new())]);
        let mut index = 0;
        for step in steps {
            index += 1;
            kv.compact_expired_versions(0);
            let mut now = model.last_key_value().expect("the model has the first revision").1.clone();
            let next = kv.revision.plus(1);
            let written: Vec<_> = match step {
                TestAction::Put { from, count } => (from..from + count).map(|number| {
                    let key = key(number);
                    now.insert(key.clone(), next);
                    let (created, version) = kv.next_version(&key);
                    KeyWrite::Put { key, bytes: number % 7, created, version, lease: None }
                }).collect(),
                TestAction::Delete(ranges) => ranges.into_iter().map(|(from, until)| {
                    let keys = KeyRange::between(key(from), key(until));
                    now.retain(|key, _| !keys.contains(key));
                    KeyWrite::Delete { keys, count: 0 }
                }).collect(),
                TestAction::Idle(entries) => {
                    (0..entries).for_each(|_| kv.compact_expired_versions(0));
                    assert_matches_model(&kv, &model);
                    continue;
                }
                TestAction::Compact => {
                    kv.compact(Revision(kv.revision.0.midpoint(kv.oldest_revision.0)));
                    assert_matches_model(&kv, &model);
                    continue;
                }
            };
            kv.apply(&written, PrincipalId(index % 3), &[0; 7 * 3000], index, 0);
            model.insert(kv.revision.0, now);
            assert_matches_model(&kv, &model);
            let (image, blocks) = kv.to_checkpoint();
            let rebuilt = KvView::from_checkpoint(image, blocks.concat().into()).unwrap();
            prop_assert_eq!(rebuilt.state_hash(), kv.state_hash());
            assert_matches_model(&rebuilt, &model);
        }
    }
}

/// Writes thousands of versions of one key and deletes it periodically. Each version is readable until it is compacted.
#[test]
fn hot_key_is_readable_at_every_revision() {
    let mut kv = KvView::default();
    let key = key(0);
    let is_deletion = |revision: u64| revision.is_multiple_of(1500);
    for revision in 2..=10_000 {
        kv.compact_expired_versions(0);
        let written = if is_deletion(revision) {
            KeyWrite::Delete { keys: KeyRange::One(key.clone()), count: 1 }
        } else {
            let (created, version) = kv.next_version(&key);
            KeyWrite::Put { key: key.clone(), bytes: 0, created, version, lease: None }
        };
        kv.apply(&[written], PrincipalId::ADMINISTRATOR, &[], 1, 0);
    }

    for oldest in [1, 4_000] {
        kv.compact(Revision(oldest));
        for revision in (oldest..=10_000).step_by(97) {
            let at = Revision(revision);
            let modified = kv.get(&key, at).map(|version| version.mod_revision);
            assert_eq!(modified, (revision > 1 && !is_deletion(revision)).then_some(at));
            let history = kv.history(&key, Some(at.plus(1)), 3);
            let actual: Vec<_> = history.iter().map(|(at, version)| (at.0, version.is_none())).collect();
            let known = (revision.saturating_sub(2).max(oldest).max(2)..=revision).rev();
            assert_eq!(actual, known.map(|revision| (revision, is_deletion(revision))).collect::<Vec<_>>());
        }
        (0..100).for_each(|_| kv.compact_expired_versions(0));
    }
    assert!(kv.old_version_count() < 6_100, "compacted versions are freed");
}

/// Ten revisions are retained, and each revision replaces a thousand versions.
#[test]
fn compaction_frees_versions_as_fast_as_they_are_written() {
    let mut kv = KvView::default();
    for _ in 0..200 {
        kv.compact_expired_versions(0);
        let written = (0..1000).map(key).map(|key| {
            let (created, version) = kv.next_version(&key);
            KeyWrite::Put { key, bytes: 0, created, version, lease: None }
        });
        let written: Vec<_> = written.collect();
        kv.apply(&written, PrincipalId::ADMINISTRATOR, &[], 1, 0);
        kv.compact(Revision(kv.revision.0.saturating_sub(10)));
    }
    assert!(kv.old_version_count() < 15_000, "{} old versions", kv.old_version_count());
}

#[test]
fn bulk_deleted_key_keeps_its_history() {
    let mut kv = KvView::default();
    let put = |kv: &mut KvView| {
        let keys = (0..2000).map(key).map(|key| {
            let (created, version) = kv.next_version(&key);
            KeyWrite::Put { key, bytes: 0, created, version, lease: Some(ProducerId(7)) }
        });
        let written: Vec<_> = keys.collect();
        kv.apply(&written, PrincipalId::ADMINISTRATOR, &[], 1, 0);
    };
    put(&mut kv);
    kv.apply(
        &[KeyWrite::Delete { keys: KeyRange::prefix("key/"), count: 2000 }],
        PrincipalId::ADMINISTRATOR,
        &[],
        2,
        0,
    );
    assert_eq!(kv.lease_keys(ProducerId(7), &[]).count(), 0);

    put(&mut kv);
    let load = 2000 * encoded_deletion_bytes_max(&key(0));
    for entries in [0, 3, 9] {
        (0..entries).for_each(|_| kv.compact_expired_versions(0));
        let history = |before, limit| -> Vec<_> {
            kv.history(&key(9), before, limit)
                .into_iter()
                .map(|(at, version)| (at.0, version.is_some()))
                .collect()
        };
        assert_eq!(history(None, 9), [(4, true), (3, false), (2, true)]);
        assert_eq!(
            (history(None, 2), history(Some(Revision(3)), 9)),
            (vec![(4, true), (3, false)], vec![(2, true)])
        );
        assert_eq!(
            (kv.lease_deletion_bytes_max(ProducerId(7)), kv.lease_keys(ProducerId(7), &[]).count()),
            (load, 2000)
        );
    }
    assert!(kv.bulk_deletions.is_empty(), "twelve entries have moved all deleted keys to the history");
}
