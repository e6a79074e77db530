//! `sequor ids` against real brokers, with `check` and the metrics.

use crate::{
    cluster::{CHECK, Cluster, wait_for},
    monitoring::{get, monitored_cluster, monitoring_address},
    topics::{assert_fails, run_ok},
};

fn ids(cluster: &Cluster, command: &str) -> String {
    run_ok(cluster, &format!("ids {command}"), "").trim_end().to_owned()
}

fn ids_fails(cluster: &Cluster, command: &str, code: i32, expected: &str) {
    assert_fails(cluster, (&format!("ids {command}"), ""), code, expected);
}

#[test]
fn ids_are_allocated_reserved_and_confirmed() {
    let cluster = Cluster::start_single();
    assert_eq!(ids(&cluster, "allocate n"), "1");
    assert_eq!(ids(&cluster, "allocate n --range 10"), "2 11");
    assert_eq!(ids(&cluster, "allocate n --range 1"), "12 12", "`seq 12` would print twelve IDs");
    assert_eq!(ids(&cluster, "allocate n --start 5000 --range 1000"), "5000 5999");
    for _repetition in 0..2 {
        assert_eq!(
            ids(&cluster, "allocate n --start 5000 --range 1000 --idempotency-key k -o json"),
            r#"{"first":6000,"last":6999,"count":1000,"reservation":null}"#
        );
    }
    assert!(ids(&cluster, "describe n --audit").ends_with("5 ranges in the key history: no overlaps"));

    let reserve = || ids(&cluster, "allocate d --gapless --start 42").strip_prefix("42 ").unwrap().to_owned();
    let released = reserve();
    ids(&cluster, &format!("release d {released}"));
    ids_fails(&cluster, &format!("confirm d {released}"), 3, "released");
    assert!(
        ids(&cluster, "describe d -o json")
            .contains(r#""reserved":[],"free":[{"first":42,"last":42,"count":1}]"#)
    );
    ids(&cluster, &format!("confirm d {}", reserve()));

    ids_fails(&cluster, "confirm d 42", 2, "FIRST-LAST/LEASE");
    ids_fails(&cluster, "allocate d --range 0", 2, "a range has 1 to");
    ids_fails(&cluster, "allocate d --gapless --ttl 2h", 2, "TTL");
    ids_fails(&cluster, "allocate d --ttl 1s", 2, "--gapless");
}

#[test]
fn sequence_is_managed_as_its_errors_advise() {
    let cluster = monitored_cluster();
    let check = || cluster.run_with_input(CHECK, b"").1;
    ids_fails(&cluster, "allocate n --must-exist", 3, "sequor ids create");
    assert_eq!(ids(&cluster, "list -o json"), "");
    ids(&cluster, "create n --start 1 --max 100");
    assert!(!check().contains("id sequence"));

    assert_eq!(ids(&cluster, "allocate n --must-exist --range 90"), "1 90");
    ids(&cluster, "create n --start 1 --max 100");
    ids_fails(&cluster, "create n --max 1000", 3, "sequor ids alter");
    ids_fails(&cluster, "allocate n --range 11", 3, "--max");
    assert!(check().contains("the id sequence n has 10 IDs left"), "{}", check());
    ids(&cluster, "alter n --max 1000");
    assert!(!check().contains("id sequence"));

    ids(&cluster, "allocate large --start 9223372036854775800");
    wait_for("the sequences in the leader's metrics", || {
        let (_, metrics) = get(monitoring_address(&cluster, cluster.wait_for_leader()), "/metrics");
        let expected =
            [r#"next_id{sequence="n"} 91"#, r#"ids{sequence="n"} 910"#, r#"ids{sequence="large"} 7"#];
        expected.iter().all(|sample| metrics.contains(sample)).then_some(())
    });

    ids_fails(&cluster, "delete n", 2, "--yes");
    ids(&cluster, "delete n --yes");
    assert_eq!(ids(&cluster, "list n -o json"), "");
    assert!(ids(&cluster, "list n --deleted").ends_with("n (deleted)"));
    ids_fails(&cluster, "create n --start 1", 3, "--allow-reuse");
    ids(&cluster, "create n --start 1 --allow-reuse");
    assert_eq!(ids(&cluster, "allocate n"), "1");
}
