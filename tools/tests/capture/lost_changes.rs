//! Tests in which the database or the slot has lost changes: the capture stops, reports the gap, and resumes once it is
//! accepted.

use rustix::process::Signal;

use super::{CaptureEnv, ORDERS, TABLE, wait_for};

const ACCEPT: [&str; 3] = ["--table", "orders", "--accept-new-history"];
const NEW_HISTORY: &str = "new-history - {";
/// SQL that generates WAL which is irrelevant to the capture.
const NOISE: &str = "CREATE TABLE noise AS SELECT generate_series(1, 20000);";

impl CaptureEnv {
    /// Runs a capture while `sql` executes, until the log has `count` records.
    fn capture_sql(&self, sql: &str, count: usize) {
        let running = self.start_capture(&TABLE);
        self.run_sql(sql);
        self.wait_for_records(count);
        running.terminate();
    }

    /// Creates an environment with a copy of the server's data directory. In the copy, order 1 is in the table, but the
    /// slot has not consumed it.
    fn with_data_dir_copy() -> Self {
        let mut shop = Self::open(ORDERS);
        shop.start_capture(&TABLE).terminate();
        shop.run_sql("INSERT INTO orders VALUES (1)");
        shop.stop_postgres(Signal::QUIT);
        shop.run_shell("cp -a data copy");
        shop.start_postgres();
        shop
    }

    pub(super) fn restore_data_dir_copy(&mut self, as_standby: bool) {
        self.stop_postgres(Signal::QUIT);
        self.run_shell(&format!("rm -r data; mv copy data; ! {as_standby} || touch data/standby.signal"));
        self.start_postgres();
    }
}

#[test]
fn restored_disk_is_detected_immediately() {
    let mut shop = CaptureEnv::with_data_dir_copy();
    shop.capture_sql(&format!("{NOISE} INSERT INTO orders VALUES (2)"), 2);
    shop.restore_data_dir_copy(false);
    shop.spawn_capture(&TABLE).assert_stops_with("the database's history has diverged: its WAL ends at");
    shop.run_sql(&format!("INSERT INTO orders VALUES (3); {NOISE} INSERT INTO noise SELECT * FROM noise"));
    shop.spawn_capture(&TABLE).assert_stops_with("its WAL ends at");
    let _running = shop.start_capture(&ACCEPT);
    shop.assert_records(&["i public.orders/1", "i public.orders/2", NEW_HISTORY, "i public.orders/3"]);
}

#[test]
fn restored_disk_is_detected_after_its_wal_has_grown_again() {
    let mut shop = CaptureEnv::with_data_dir_copy();
    shop.capture_sql("INSERT INTO orders VALUES (2)", 2);
    shop.restore_data_dir_copy(false);

    // Order 3 reuses the LSN of order 2.
    shop.run_sql(&format!("INSERT INTO orders VALUES (3); {NOISE} INSERT INTO orders VALUES (4)"));
    shop.spawn_capture(&TABLE).assert_stops_with("its WAL has different content at that position");
    let running = shop.start_capture(&ACCEPT);
    shop.assert_records(&[
        "i public.orders/1",
        "i public.orders/2",
        NEW_HISTORY,
        "i public.orders/3",
        "i public.orders/4",
    ]);

    // `--accept-new-history` applied only to the first gap.
    shop.run_sql("ALTER PUBLICATION sequor_shop DROP TABLE orders");
    running.assert_stops_with("the publication sequor_shop was altered");
}

#[test]
fn capture_continues_after_failover_to_an_up_to_date_standby() {
    let mut shop = CaptureEnv::with_data_dir_copy();
    shop.capture_sql(NOISE, 1);
    shop.restore_data_dir_copy(true);
    let mut running = shop.spawn_capture(&TABLE);
    running.wait_for_output("this server is a standby");
    shop.run_sql("SELECT pg_promote(); INSERT INTO orders VALUES (2)");
    shop.assert_records(&["i public.orders/1", "i public.orders/2"]);
    assert_eq!(shop.status().capture.position.unwrap().timeline, 2);
}

#[test]
fn failover_to_a_lagging_standby_stops_the_capture() {
    let mut shop = CaptureEnv::with_data_dir_copy();
    shop.capture_sql("INSERT INTO orders VALUES (2)", 2);
    shop.restore_data_dir_copy(true);
    shop.run_sql("SELECT pg_promote(); INSERT INTO orders VALUES (3)");
    shop.spawn_capture(&TABLE).assert_stops_with("it switched away from timeline 1 at");
    let _running = shop.start_capture(&ACCEPT);
    shop.assert_records(&["i public.orders/1", "i public.orders/2", NEW_HISTORY, "i public.orders/3"]);
}

#[test]
fn a_slot_that_lacks_changes_stops_the_capture() {
    let shop = CaptureEnv::open(ORDERS);
    shop.capture_sql("INSERT INTO orders VALUES (0)", 1);
    let invalidate = "ALTER SYSTEM SET max_slot_wal_keep_size = 0; SELECT pg_reload_conf(); CREATE TABLE a (); \
                SELECT pg_switch_wal(); CREATE TABLE b (); SELECT pg_switch_wal(); CHECKPOINT; CHECKPOINT";
    let faults = [
        // To the capture, an advanced slot looks the same as a log that was restored from a backup.
        ("SELECT pg_replication_slot_advance('sequor_shop', pg_current_wal_lsn())", "is ahead of the log"),
        ("SELECT pg_drop_replication_slot('sequor_shop')", "no longer exists"),
        (invalidate, "invalidated the slot sequor_shop"),
    ];

    let mut expected = vec!["i public.orders/0".to_owned()];
    for (id, (fault, message)) in (1..).zip(faults) {
        wait_for("a free slot", || {
            (shop.run_sql("SELECT active FROM pg_replication_slots") == "f").then_some(())
        });
        shop.run_sql(&format!("INSERT INTO orders VALUES (-{id}); {fault}"));
        shop.spawn_capture(&TABLE).assert_stops_with(message);
        assert!(
            shop.status()
                .capture
                .gap
                .unwrap()
                .description
                .contains("(the last change in the log was committed 20")
        );

        let running = shop.start_capture(&ACCEPT);
        shop.run_sql(&format!("INSERT INTO orders VALUES ({id})"));
        expected.extend([NEW_HISTORY.to_owned(), format!("i public.orders/{id}")]);
        shop.assert_records(&expected.iter().map(String::as_str).collect::<Vec<_>>());
        running.terminate();
    }
}

#[test]
fn recreated_publication_costs_only_the_changes_in_between() {
    let shop = CaptureEnv::open(ORDERS);
    shop.start_capture(&TABLE).terminate();
    shop.run_sql(
        "INSERT INTO orders VALUES (1); DROP PUBLICATION sequor_shop; INSERT INTO orders VALUES (2);
         CREATE PUBLICATION sequor_shop FOR TABLE orders; INSERT INTO orders VALUES (3)",
    );
    shop.spawn_capture(&TABLE).assert_stops_with("was altered or recreated");

    let mut expected = vec![NEW_HISTORY, "i public.orders/1", "i public.orders/3"];
    if shop.postgres_version() < 18 {
        shop.spawn_capture(&ACCEPT).assert_stops_with("which PostgreSQL cannot decode");
        expected.insert(2, NEW_HISTORY);
    }
    let _running = shop.start_capture(&ACCEPT);
    shop.assert_records(&expected);
}

#[test]
fn replacing_a_table_with_one_of_the_same_name_marks_a_gap() {
    let shop = CaptureEnv::open(ORDERS);
    shop.start_capture(&TABLE).terminate();
    shop.run_sql(&format!(
        "BEGIN; INSERT INTO orders VALUES (1); ALTER TABLE orders RENAME TO old; {ORDERS} COMMIT"
    ));

    let _running = shop.start_capture(&TABLE);
    shop.run_sql("INSERT INTO old VALUES (9); INSERT INTO orders VALUES (2)");
    shop.assert_records(&[
        "i public.orders/1",
        "removed public.orders",
        "gap public.orders",
        "i public.orders/2",
    ]);
}

#[test]
fn child_table_or_used_slot_stops_the_capture() {
    let shop = CaptureEnv::open(ORDERS);
    shop.capture_sql("INSERT INTO orders VALUES (1)", 1);
    shop.run_sql("CREATE TABLE heir () INHERITS (orders)");
    shop.spawn_capture(&TABLE).assert_stops_with("an unlogged partition or an inheriting table");
    shop.spawn_capture(&ACCEPT).assert_stops_with("other tables inherit from public.orders");
    shop.run_sql("DROP TABLE heir");
    shop.start_capture(&ACCEPT).terminate();

    // Deleting only the cluster's state simulates a cluster that was restored from a backup older than the capture.
    super::run_and_assert_success(&mut shop.capture_command(&["delete", "shop", "--without-database"]));
    shop.spawn_capture(&TABLE).assert_stops_with("the slot sequor_shop has been read before");
    let _running = shop.start_capture(&ACCEPT);
    assert_eq!(
        shop.wait_for_records(3).iter().filter(|it| super::header(it, "op") == "new-history").count(),
        2
    );
}
