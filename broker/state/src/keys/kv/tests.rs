//! The view against a naive model, which keeps the whole view of each revision.

use std::collections::BTreeMap;

use proptest::prelude::*;
use sequor_protocol::Rule;

use super::*;

/// What each revision had: the key, and the revision that wrote it.
type Model = BTreeMap<u64, BTreeMap<Bytes, Revision>>;

#[derive(Clone, Debug)]
enum Step {
    Put {
        from: u32,
        count: u32,
    },
    Delete(Vec<(u32, u32)>),
    /// So many entries that change no key.
    Pass(usize),
    Compact,
    /// A client may write the keys that begin like this, and another one those below that.
    Limit(u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..4000u32;
    let step = prop_oneof![
        3 => (key.clone(), 1..3000u32).prop_map(|(from, count)| Step::Put { from, count }),
        3 => prop::collection::vec((key.clone(), key), 1..4).prop_map(Step::Delete),
        2 => (1..12usize).prop_map(Step::Pass),
        1 => Just(Step::Compact),
        2 => (0..40u32).prop_map(Step::Limit),
    ];
    prop::collection::vec(step, 1..14)
}

fn key(number: u32) -> Bytes {
    format!("key/{number:05}").into()
}

/// The keys of a list, without what the view only had to look at.
fn found(listed: Source<'_, Option<Version<'_>>>) -> Vec<(Bytes, Revision)> {
    listed.filter_map(|(key, version)| Some((key, version?.modified))).collect()
}

fn check(kv: &Kv, model: &Model) {
    let Tally(tally) = kv.tally;
    let again = kv.counted_again();
    assert_eq!(tally, again.tally.0, "the hash is that of the items");
    assert_eq!(kv.past.tally(), kv.past.counted_again().tally());
    assert_eq!(kv.sizes, again.sizes, "the sizes are those of the keys");
    let (from, until) = (key(700), key(3100));
    let some = Keys::between(from.clone(), until.clone());
    for (revision, had) in model.range(kv.oldest.0..) {
        let at = Revision(*revision);
        let expected: Vec<_> =
            had.range(from.clone()..until.clone()).map(|(key, at)| (key.clone(), *at)).collect();
        assert_eq!(found(kv.select(&some, at, false)), expected, "at {revision}");
        let mut backwards = found(kv.select(&some, at, true));
        backwards.reverse();
        assert_eq!(backwards, expected);
        for number in (0..4000).step_by(371) {
            let found = kv.get(&key(number), at).map(|version| version.modified);
            assert_eq!(found, had.get(&key(number)).copied(), "{number} at {revision}");
        }
        if let Some(before) = model.get(&(revision - 1)).filter(|_| at > kv.oldest) {
            let gone = before.range(from.clone()..until.clone()).map(|(key, _)| key);
            let gone: Vec<_> = gone.filter(|key| !had.contains_key(*key)).cloned().collect();
            let told = kv.deleted_at(&some, at).filter(|(_, is_deleted)| *is_deleted).map(|(key, _)| key);
            assert_eq!(told.collect::<Vec<_>>(), gone);
        }
    }
    let (_, now) = model.last_key_value().expect("it has the first revision");
    assert_eq!((kv.len(), kv.count(&from, Some(&until))), (now.len(), now.range(from..until).count()));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    #[test]
    fn each_revision_can_be_read_however_much_was_deleted_at_once(steps in steps()) {
        let (mut kv, mut model, mut index) = (Kv::default(), Model::from([(1, BTreeMap::new())]), 0);
        for step in steps {
            index += 1;
            kv.age(0);
            let mut now = model.last_key_value().expect("it has the first revision").1.clone();
            let next = kv.revision.plus(1);
            let written: Vec<_> = match step {
                Step::Put { from, count } => (from..from + count).map(|number| {
                    let key = key(number);
                    now.insert(key.clone(), next);
                    let (created, version) = kv.next_version(&key);
                    Written::Put { key, bytes: number % 7, created, version, lease: None }
                }).collect(),
                Step::Limit(number) => {
                    let (all, below) = (format!("write keys:key/{number:02}"), format!("write keys:key/{number:02}7"));
                    let rules = [("a", &all[..]), ("a", "limit keys:1B"), ("b", &below), ("b", "limit keys:1B")];
                    rules.into_iter().map(|(client, rule)| {
                        let key = rule.parse::<Rule>().unwrap().key(client);
                        now.insert(key.clone(), next);
                        let (created, version) = kv.next_version(&key);
                        Written::Put { key, bytes: 0, created, version, lease: None }
                    }).collect()
                }
                Step::Delete(ranges) => ranges.into_iter().map(|(from, until)| {
                    let keys = Keys::between(key(from), key(until));
                    now.retain(|key, _| !keys.contains(key));
                    Written::Delete { keys, count: 0 }
                }).collect(),
                Step::Pass(entries) => {
                    (0..entries).for_each(|_| kv.age(0));
                    check(&kv, &model);
                    continue;
                }
                Step::Compact => {
                    kv.compact(Revision(kv.revision.0.midpoint(kv.oldest.0)));
                    check(&kv, &model);
                    continue;
                }
            };
            kv.absorb(&written, &[0; 7 * 3000], index, 0);
            model.insert(kv.revision.0, now);
            check(&kv, &model);
            let (image, blocks) = kv.image();
            let again = Kv::from_image(image, blocks.concat().into()).unwrap();
            prop_assert_eq!(again.tally(), kv.tally());
            check(&again, &model);
        }
    }
}

/// Thousands of versions of one key, which is deleted now and then. Each can be read until it is compacted.
#[test]
fn a_busy_key_can_be_read_at_any_revision() {
    let (mut kv, key) = (Kv::default(), key(0));
    let is_deletion = |revision: u64| revision.is_multiple_of(1500);
    for revision in 2..=10_000 {
        kv.age(0);
        let written = match is_deletion(revision) {
            true => Written::Delete { keys: Keys::One(key.clone()), count: 1 },
            false => {
                let (created, version) = kv.next_version(&key);
                Written::Put { key: key.clone(), bytes: 0, created, version, lease: None }
            }
        };
        kv.absorb(&[written], &[], 1, 0);
    }
    for oldest in [1, 4_000] {
        kv.compact(Revision(oldest));
        for revision in (oldest..=10_000).step_by(97) {
            let at = Revision(revision);
            let modified = kv.get(&key, at).map(|version| version.modified);
            assert_eq!(modified, (revision > 1 && !is_deletion(revision)).then_some(at));
            let history = kv.history(&key, Some(at.plus(1)), 3);
            let told: Vec<_> = history.iter().map(|(at, version)| (at.0, version.is_none())).collect();
            let known = (revision.saturating_sub(2).max(oldest).max(2)..=revision).rev();
            assert_eq!(told, known.map(|revision| (revision, is_deletion(revision))).collect::<Vec<_>>());
        }
        (0..100).for_each(|_| kv.age(0));
    }
    assert!(kv.past_len() < 6_100, "the memory of compacted versions is free");
}

/// Clients can read ten revisions, and each one replaces a thousand versions.
#[test]
fn memory_is_freed_as_fast_as_versions_come() {
    let mut kv = Kv::default();
    for _ in 0..200 {
        kv.age(0);
        let written = (0..1000).map(key).map(|key| {
            let (created, version) = kv.next_version(&key);
            Written::Put { key, bytes: 0, created, version, lease: None }
        });
        let written: Vec<_> = written.collect();
        kv.absorb(&written, &[], 1, 0);
        kv.compact(Revision(kv.revision.0.saturating_sub(10)));
    }
    assert!(kv.past_len() < 15_000, "{} old versions", kv.past_len());
}

#[test]
fn a_key_that_was_deleted_among_many_has_its_history() {
    let mut kv = Kv::default();
    let put = |kv: &mut Kv| {
        let keys = (0..2000).map(key).map(|key| {
            let (created, version) = kv.next_version(&key);
            Written::Put { key, bytes: 0, created, version, lease: Some(ProducerId(7)) }
        });
        let written: Vec<_> = keys.collect();
        kv.absorb(&written, &[], 1, 0);
    };
    put(&mut kv);
    kv.absorb(&[Written::Delete { keys: Keys::prefix("key/"), count: 2000 }], &[], 2, 0);
    assert_eq!(kv.attached_to(ProducerId(7), &[]).count(), 0);
    put(&mut kv);
    let load = 2000 * load_of(&key(0));
    for entries in [0, 3, 9] {
        (0..entries).for_each(|_| kv.age(0));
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
        assert_eq!((kv.load_max(ProducerId(7)), kv.attached_to(ProducerId(7), &[]).count()), (load, 2000));
    }
    assert!(kv.erased.is_empty(), "twelve entries have moved all of them");
}
