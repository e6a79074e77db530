//! Invalid values in reserved keys: the brokers reject those of locks, groups and id sequences, and no such value
//! stops the administration of other objects.

use std::{num::NonZeroU32, time::Duration};

use bytes::Bytes;
use sequor_client::{
    Client, Config, ConsumerGroupState, KeyRange, LeaseId, Offset, Op, RecordFilter, Rejection, Transaction,
    protocol::{
        HashPartition,
        stored::{StoredLockEntry, VALIDATED_TYPES},
    },
    stored::{self, Counter, KeyKind, Namespace, StoredReservation, StoredValue as _, kinds},
};
use sequor_jobs::{JobsExt as _, ScheduleClient};
use tokio::runtime::Runtime;

use crate::{
    cluster::{CHECK, Cluster, run_advised_command},
    extension::connect,
};

/// A value with a format version that no release has.
const NEWER_VALUE: &str = "\x09fields";
const MINUTE: Duration = Duration::from_secs(60);

fn connect_admin(cluster: &Cluster, runtime: &Runtime) -> Client {
    runtime.block_on(Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap())).unwrap()
}

/// Returns a key of the object `bad` for each stored type. No client can write the audit log.
fn key_of_each_type() -> Vec<Bytes> {
    let types =
        [stored::STORED_TYPES, sequor_jobs::STORED_TYPES, sequor_migrate_state::STORED_TYPES].concat();
    let all = types.iter().map(|stored| stored.kind).filter(|kind| kind.namespace() != Namespace::AUDIT);
    let is_global = |kind| [kinds::RECOVERY_STATE, kinds::LAST_BACKUP].contains(&kind);
    all.map(|kind| kind.key(if is_global(kind) { kinds::CLUSTER } else { "bad" })).collect()
}

fn numbered_key(kind: KeyKind, name: &str, number: u64) -> Bytes {
    kind.key_with_suffix(name, format!("{number:020}"))
}

fn released_reservation(first: u64, end: u64) -> Op {
    let value = StoredReservation { end, lease: LeaseId(0) }.encode();
    Op::put(numbered_key(kinds::ID_RESERVATION, "v", first), value)
}

fn held_lock_entry(suffix: &str) -> Op {
    let value = StoredLockEntry { is_held: true, value: Bytes::new() }.encode();
    Op::put(kinds::LOCK_ENTRY.key_with_suffix("v", suffix), value)
}

fn put_group(group: &ConsumerGroupState) -> Op {
    Op::put(group.storage_key(), group.encode())
}

/// Returns whether the brokers reject the op because of its value.
async fn is_invalid(client: &Client, op: &Op) -> bool {
    let Err(error) = client.kv().transact(Transaction::new().then(op.clone())).await else { return false };
    assert!(matches!(error.rejection(), Some(Rejection::InvalidStoredValue { .. })), "{op:?}: {error:?}");
    true
}

fn run(cluster: &Cluster, command: &str) -> (i32, String, String) {
    cluster.run_with_input(&command.split(' ').collect::<Vec<_>>(), b"")
}

#[test]
fn brokers_reject_invalid_values_of_locks_groups_and_sequences() {
    let cluster = Cluster::start_single();
    let (runtime, client) = connect(&cluster, "lock v, manage group v, manage ids v, read log");
    let admin = connect_admin(&cluster, &runtime);
    runtime.block_on(async {
        let lease = client.leases().grant(MINUTE).await.unwrap();
        let group = ConsumerGroupState { name: "v".into(), ..ConsumerGroupState::default() };
        let unnamed_producer = RecordFilter { producer: Some(String::new()), ..RecordFilter::default() };
        let never_valid = [
            Op::put(kinds::GROUP_OFFSET.key("v/other"), group.encode()),
            Op::add(group.storage_key(), 1),
            put_group(&group).with_lease(lease),
            put_group(&ConsumerGroupState { filter: unnamed_producer, ..group.clone() }),
            Op::put(kinds::ID_START.key_with_suffix("v", "x"), Counter(1).encode()),
            Op::put(kinds::ID_RESERVATION_LEASE.key_with_suffix("v", "7"), "").with_lease(lease),
            released_reservation(5, 5),
            held_lock_entry("1").with_lease(lease),
            held_lock_entry("000000000000000000000001").with_lease(lease),
        ];
        for op in &never_valid {
            assert!(is_invalid(&client, op).await && is_invalid(&admin, op).await, "{op:?}");
        }

        for stored_type in VALIDATED_TYPES {
            let key = stored_type.kind.key("v");
            for value in ["", "x", "\x01"] {
                assert!(is_invalid(&admin, &Op::put(key.clone(), value)).await, "{key:?} {value:?}");
            }
            if ![kinds::ID_COUNTER, kinds::ID_RESUMED].contains(&stored_type.kind) {
                assert!(is_invalid(&client, &Op::put(key.clone(), NEWER_VALUE)).await, "{key:?}");
            }
        }
        assert!(is_invalid(&client, &held_lock_entry("000000010000000000000001")).await);
        assert!(is_invalid(&client, &Op::put(numbered_key(kinds::ID_RESERVATION_LEASE, "v", 1), "")).await);

        // The library's reservations pass: new ones, released ones, and parts of those.
        let ids = client.ids("v");
        assert_eq!(ids.take_once(10, "key").await.unwrap(), 1..11);
        ids.release(&ids.reserve(10, MINUTE).await.unwrap()).await.unwrap();
        assert_eq!(client.ids("v").start_at(13).reserve(2, MINUTE).await.unwrap().range, 13..15);
        ids.audit().await.unwrap();
        for (first, end) in [(1, 2), (10, 12), (15, 22), (21, 22)] {
            assert!(is_invalid(&client, &released_reservation(first, end)).await, "{first}..{end}");
        }
    });
}

#[test]
fn check_and_audit_find_a_lock_without_a_lease_and_a_reservation_of_used_ids_and_their_advice_works() {
    let cluster = Cluster::start_single();
    let runtime = Runtime::new().unwrap();
    let admin = connect_admin(&cluster, &runtime);
    let plant = |op: Op| assert!(!runtime.block_on(is_invalid(&admin, &op)));
    let check = || cluster.run_with_input(CHECK, b"");
    runtime.block_on(admin.ids("v").take(10)).unwrap();

    plant(held_lock_entry("000000010000000000000001"));
    let (code, report, _) = check();
    assert!(code == 2 && report.contains("is not attached to a lease"), "{report}");
    let deletion = report.split('`').find(|text| text.starts_with('{')).unwrap();
    assert_eq!(cluster.run_with_input(&["kv", "txn"], deletion.as_bytes()).0, 0);
    runtime
        .block_on(async { admin.lock("v").wait(Duration::ZERO).acquire().await.unwrap().release().await })
        .unwrap();

    // The ids are used, or not allocated yet.
    for (first, end, reservation) in [(1, 3, "1-2/0"), (11, 12, "11-11/0")] {
        plant(released_reservation(first, end));
        let (code, _, stderr) = run(&cluster, "ids describe v --audit");
        assert!(code == 3 && stderr.contains(&format!("`sequor ids confirm v {reservation}`")), "{stderr}");
        let (code, report, _) = check();
        assert_eq!(code, 2, "{report}");
        assert!(run_advised_command(&cluster, &report, reservation).status.success());
    }
    assert_ne!(check().0, 2);
    assert_eq!(runtime.block_on(admin.ids("v").reserve(1, MINUTE)).unwrap().range, 11..12);

    // The audit also finds such ids after an honest client has reserved them.
    plant(released_reservation(1, 3));
    assert_eq!(runtime.block_on(admin.ids("v").reserve(1, MINUTE)).unwrap().range, 1..2);
    assert!(run(&cluster, "ids describe v --audit").2.contains("the reservation 1-1/"));
}

#[test]
fn commands_succeed_and_warn_with_an_undecodable_value_of_every_type() {
    let cluster = Cluster::start_single();
    let runtime = Runtime::new().unwrap();
    let admin = connect_admin(&cluster, &runtime);
    cluster.run_with_input(&["append", "--producer", "p", "--topic", "t"], b"a\nb\n");
    let filter = RecordFilter::topic("t");
    let group = ConsumerGroupState { name: "good".into(), filter, position: Offset(2), ..Default::default() };
    runtime.block_on(admin.kv().transact(Transaction::new().then(put_group(&group)))).unwrap();
    for command in ["ids allocate good", "once good -- true"] {
        assert_eq!(run(&cluster, command).0, 0, "{command}");
    }
    cluster.run_ok(&["cron", "add", "good", "0 0 * * *", "--", "true"]);
    cluster.run_ok(&["access", "grant", "good", "read log"]);

    let keys = key_of_each_type();
    let puts = keys.iter().map(|key| Op::put(key.clone(), NEWER_VALUE));
    let unknown_rule = Op::put(kinds::ACL_RULE.key_with_suffix("bad", "read future"), "");
    let plant = puts.chain([unknown_rule]).fold(Transaction::new(), Transaction::then);
    runtime.block_on(admin.kv().transact(plant)).unwrap();

    let (code, report, _) = cluster.run_with_input(CHECK, b"");
    assert_eq!(code, 2, "{report}");
    for key in &keys {
        let finding = format!("{}: its value has the unknown format version 9", key.escape_ascii());
        assert_eq!(
            report.lines().skip(1).filter(|line| line.contains(&finding)).count(),
            1,
            "{finding}: {report}"
        );
    }

    // Each row has a command, a part of its output, and whether it warns of the object `bad`.
    for (command, output, warns) in [
        ("access list", "good", true),
        ("access history", "good", false),
        ("access revoke good --all", "", false),
        ("consumer list", "good", true),
        ("ids list", "good", true),
        ("once --list", "good", true),
        ("cron list", "good", true),
        ("run history", "", true),
        ("transaction list", "", false),
        ("lock good --show", "no holders", false),
        ("trim --before 1 --no-wait", "1", true),
        ("topic trim t --before 1", "1", true),
        ("consumer delete good --yes", "", false),
        ("ids delete good --yes", "", false),
        ("topic delete t --yes", "", true),
        ("producer retire p --delete --yes", "deleted", true),
    ] {
        let (code, stdout, stderr) = run(&cluster, command);
        assert!(code == 0 && stdout.contains(output), "{command}: {stdout}{stderr}");
        assert_eq!(stderr.contains(r"\x00bad\x00"), warns, "{command}: {stderr}");
    }

    assert!(run_advised_command(&cluster, &report, "consumer delete bad --yes").status.success());
    runtime.block_on(admin.kv().delete(kinds::RECOVERY_STATE.all_keys())).unwrap();
    for (delete, list) in [
        ("ids delete bad --yes", "ids list"),
        ("once bad --delete", "once --list"),
        ("cron remove bad", "cron list"),
        ("access revoke bad --all", "access list"),
    ] {
        let (code, _, stderr) = run(&cluster, delete);
        assert_eq!(code, 0, "{delete}: {stderr}");
        assert_eq!(run(&cluster, list).2, "", "{list}");
    }
    assert_eq!(run(&cluster, "consumer list").2, "");
    assert!(
        run(&cluster, "ids allocate bad").2.contains("is not a number"),
        "the high-water mark is unknown"
    );
}

/// One undecodable key at a time, because the first error of an object hides its others.
#[test]
fn lists_and_deletions_work_with_each_single_undecodable_value() {
    let cluster = Cluster::start_single();
    let runtime = Runtime::new().unwrap();
    let client = &connect_admin(&cluster, &runtime);
    runtime.block_on(async {
        for key in key_of_each_type() {
            let group = ConsumerGroupState { name: "bad".into(), ..ConsumerGroupState::default() };
            client.kv().transact(Transaction::new().then(put_group(&group))).await.unwrap();
            let last_id = client.ids("bad").take(1).await.unwrap().start;
            client.kv().put(key.clone(), NEWER_VALUE).await.unwrap();

            let reported = [
                client.groups().list().await.unwrap().decode_errors,
                client.groups().lags().await.unwrap().decode_errors,
                client.locks().list().await.unwrap().decode_errors,
                client.id_sequences("").await.unwrap().decode_errors,
                sequor_jobs::list_runs(client, None).await.unwrap().decode_errors,
                sequor_jobs::list_tasks(client, "").await.unwrap().decode_errors,
                sequor_jobs::unknown_tasks(client, "").await.unwrap().decode_errors,
                ScheduleClient::new(client).statuses().await.unwrap().decode_errors,
            ];
            assert!(reported.concat().iter().all(|error| error.key == key), "{key:?}: {reported:?}");
            sequor_jobs::delete_tasks(client, "b").await.unwrap();
            sequor_jobs::purge_runs(client, "bad", 0).await.unwrap();
            assert!(client.groups().delete("bad").await.unwrap(), "{key:?}");
            client.ids("bad").delete().await.unwrap();
            if sequor_jobs::TASK_RECORDS[0].contains(&key) {
                client.once("bad").delete().await.unwrap();
            }

            // The deletion keeps an undecodable counter, and replaces the definition.
            if kinds::ID_COUNTER.contains(&key) {
                client.kv().put(key, Counter(last_id + 1).encode()).await.unwrap();
            } else if !kinds::ID_DEFINITION.contains(&key) {
                let is_owned = key.starts_with(b"\0group\0") || key.starts_with(b"\0ids\0");
                let left_count = client.kv().delete(KeyRange::One(key.clone())).await.unwrap();
                assert!(!is_owned || left_count == 0, "{key:?}");
            }
            assert_eq!(client.ids("bad").take(1).await.unwrap().start, last_id + 1);
        }
    });
}

#[test]
fn group_without_partitions_and_partition_without_group_can_be_deleted() {
    let cluster = Cluster::start_single();
    let runtime = Runtime::new().unwrap();
    let client = connect_admin(&cluster, &runtime);
    let of = NonZeroU32::new(4).unwrap();
    let filter = RecordFilter { partition: Some(HashPartition { number: 0, of }), ..RecordFilter::default() };
    for stored in [
        ConsumerGroupState { name: "g".into(), partitions: Some(of), ..Default::default() },
        ConsumerGroupState { name: "g/0".into(), filter, ..Default::default() },
    ] {
        runtime.block_on(client.kv().put(stored.storage_key(), stored.encode())).unwrap();
        assert_eq!(run(&cluster, "consumer delete g --yes").0, 0, "{stored:?}");
        assert!(runtime.block_on(client.kv().get(stored.storage_key())).unwrap().is_none());
        assert!(run(&cluster, "consumer delete g --yes").2.contains("there is no group g"));
    }
}

#[test]
fn undecodable_partition_is_deleted_only_with_its_group_and_other_names_below_it_stay() {
    let cluster = Cluster::start_single();
    let runtime = Runtime::new().unwrap();
    let client = connect_admin(&cluster, &runtime);
    let parent =
        ConsumerGroupState { name: "g".into(), partitions: NonZeroU32::new(1), ..Default::default() };
    let plant = |name| Op::put(kinds::GROUP_OFFSET.key(name), NEWER_VALUE);
    let transaction = Transaction::new().then(put_group(&parent)).then(plant("g/0")).then(plant("g/other"));
    runtime.block_on(client.kv().transact(transaction)).unwrap();

    let (code, _, stderr) = run(&cluster, "consumer delete g/0 --yes");
    assert!(code == 3 && stderr.contains("`sequor consumer delete g`"), "{stderr}");
    assert_eq!(run(&cluster, "consumer delete g --yes").0, 0);
    let left = runtime.block_on(client.groups().list()).unwrap().undecodable_names();
    assert_eq!(Vec::from_iter(left), ["g/other"]);
}
