//! Tests of conditions that arise while a capture is running, and that must neither end it nor cost its backlog.

use super::{CaptureEnv, ORDERS, TABLE, combined_output, header, run_and_assert_success, value, wait_for};

#[test]
fn capture_waits_while_it_would_count_as_a_standby_or_may_not_log_in() {
    let mut shop = CaptureEnv::open(&[ORDERS, "CREATE ROLE app SUPERUSER LOGIN"].concat());

    shop.role = "app";
    let mut running = shop.start_capture(&TABLE);
    shop.run_sql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()");
    let is_set = || (shop.run_sql("SHOW synchronous_standby_names") == "*").then_some(());
    wait_for("the setting", is_set);

    std::thread::scope(|scope| {
        let commit = scope.spawn(|| shop.run_sql("INSERT INTO orders VALUES (1)"));
        running.wait_for_output("retrying: synchronous_standby_names contains a *");
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        wait_for("the commit to wait for a real standby", || (shop.run_sql(waiting) == "1").then_some(()));
        shop.run_sql("SET synchronous_commit = local; ALTER ROLE app NOLOGIN");
        running.wait_for_output("retrying: cannot connect");
        shop.run_sql(
            "ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf(); ALTER ROLE app LOGIN",
        );
        commit.join().unwrap();
    });
    shop.run_sql("INSERT INTO orders VALUES (2)");
    shop.assert_records(&["i public.orders/1", "i public.orders/2"]);
}

#[test]
fn lock_holder_continues_after_its_producer_is_fenced() {
    let shop = CaptureEnv::open(ORDERS);
    let mut running = shop.start_capture(&TABLE);
    // A former holder does this if it resumes after a pause, before it notices that its lock has expired.
    let _zombie = shop.runtime.block_on(shop.client.producer("capture/shop").open()).unwrap();
    shop.run_sql("INSERT INTO orders VALUES (1)");
    running.wait_for_output("retrying: another process has taken over");
    shop.run_sql("INSERT INTO orders VALUES (2)");
    shop.assert_records(&["i public.orders/1", "i public.orders/2"]);
}

#[test]
fn migration_that_breaks_the_application_is_reported() {
    let shop = CaptureEnv::open(&[ORDERS, "ALTER TABLE orders REPLICA IDENTITY FULL"].concat());
    let mut running = shop.start_capture(&TABLE);
    shop.run_sql(
        "INSERT INTO orders VALUES (1); ALTER TABLE orders ADD g int GENERATED ALWAYS AS (id) STORED",
    );
    shop.run_sql("UPDATE orders SET note = 'works on every version'");
    let check = run_and_assert_success(&mut shop.capture_command(&["check", "shop", "--table", "orders"]));
    assert_eq!(check.contains("its UPDATEs fail after an upgrade"), shop.postgres_version() < 18, "{check}");

    shop.run_sql("ALTER TABLE orders REPLICA IDENTITY DEFAULT, DROP CONSTRAINT orders_pkey, ADD UNIQUE (id)");
    running.wait_for_output("warning: orders has no primary key");
    let warning = wait_for("the warning", || shop.status().capture.warnings.pop());
    assert!(run_and_assert_success(&mut shop.capture_command(&["list"])).contains(&warning));
    assert!(shop.try_run_sql("DELETE FROM orders").is_err());
    assert!(warning.ends_with("USING INDEX orders_id_key;"), "{warning}");
    shop.run_sql(warning.split_once("can run: ").unwrap().1);
    shop.run_sql("DELETE FROM orders");
    // Adding the column has rewritten the table. The place of that gap depends on when the capture read the catalog.
    let mut ops: Vec<_> = shop.wait_for_records(4).iter().map(|record| header(record, "op")).collect();
    ops.retain(|op| op != "gap");
    assert_eq!(ops, ["i", "u", "d"]);
}

#[test]
fn invalid_text_affects_only_its_own_row() {
    let mut shop = CaptureEnv::open("");
    // The bytes of the valid text are an ä in each encoding.
    for (encoding, valid) in [("sql_ascii", r"\xc3\xa4"), ("win1252", r"\xe4")] {
        shop.database = "postgres";
        shop.run_sql(&format!("CREATE DATABASE {encoding} ENCODING {encoding} TEMPLATE template0"));
        shop.database = encoding;
        let before = shop.wait_for_records(0).len();
        shop.run_sql(&format!(r"{ORDERS} INSERT INTO orders VALUES (1, E'{valid}')"));

        let run = |flags: &[&str]| shop.spawn_named(encoding, &[&["--outbox", "orders"], flags].concat());
        let running = run(&[]);
        shop.wait_for_records(before + 1);
        shop.run_sql(&format!(
            r"INSERT INTO orders VALUES (2, E'\x81'), (3, E'{valid}'); DELETE FROM orders"
        ));
        running.assert_stops_with(
            "the text in note is invalid in its encoding. Nothing is lost. Pass --skip-unfit",
        );

        let _running = run(&["--skip-unfit"]);
        let values: Vec<_> = shop.wait_for_records(before + 3)[before..].iter().map(value).collect();
        assert_eq!([&values[0]["note"], &values[1]["invalid"]["note"], &values[2]["note"]], ["ä", "81", "ä"]);
        assert_eq!(values[1]["row"]["id"], 2);
    }
}

#[test]
fn outbox_whose_rows_can_move_is_refused() {
    let tables = "CREATE TABLE events (day int) PARTITION BY LIST (day); CREATE TABLE rest PARTITION OF events DEFAULT";
    let shop = CaptureEnv::open(tables);
    let check = |flags: &[&str]| {
        combined_output(&shop.capture_command(&["check", "--outbox", "events"]).args(flags).output().unwrap())
    };
    assert!(check(&["--allow-partitioned-outbox"]).contains("has the default partition rest"));
    shop.run_sql("DROP TABLE rest");
    assert!(check(&[]).contains("pass --allow-partitioned-outbox"));
    assert!(check(&["--allow-partitioned-outbox"]).contains("is ready for"));
}
