//! Tests of the capture sources (outboxes, messages and tables): how changes map to records, and what is rejected.

use super::{CaptureEnv, ORDERS, combined_output, header, run_and_assert_success, value, wait_for};

#[test]
fn existing_outbox_rows_come_first_and_have_the_same_format() {
    let row = |id| {
        format!(
            "INSERT INTO \"Events\" VALUES ({id}, true, 'NaN', 1.50, E'{{\"a\":\\n1}}', '2026-01-02 03:04+01', \
             '\\xff', '10.0.0.1', 'ä \"', NULL);"
        )
    };

    let tables = "CREATE TABLE \"Events\" (id int PRIMARY KEY, b bool, f float, n numeric, j json, t timestamptz, y bytea, \
                  i inet, c char(4), z text, g int GENERATED ALWAYS AS (id) STORED);
                  ALTER DATABASE postgres SET DateStyle = German; ALTER DATABASE postgres SET TimeZone = \
'Asia/Tokyo';";
    let shop = CaptureEnv::open(&[tables, &row(2), &row(1)].concat());
    let mut running = shop.start_capture(&["--outbox", "\"Events\""]);
    running.wait_for_output("appended the existing outbox rows: 2 rows");
    shop.run_sql(&format!(
        "BEGIN; {} ROLLBACK; BEGIN; {} DELETE FROM \"Events\"; COMMIT; {}",
        row(3),
        row(4),
        row(5)
    ));

    let rest = r#""b":true,"f":"NaN","n":1.50,"j":{"a": 1},"t":"2026-01-02 02:04:00+00","y":"\\xff","i":"10.0.0.1","c":"ä \" ","z":null}"#;
    let expected = [1, 2, 4, 5].map(|id| format!("i public.Events/{id} {{\"id\":{id},{rest}"));
    shop.assert_records(&expected.each_ref().map(String::as_str));
    let [first, .., last] = &shop.wait_for_records(4)[..] else { panic!() };
    assert_eq!([header(first, "at"), header(last, "table")], ["0/0/1", "public.Events"]);
    assert!((shop.client.wall_clock_ms() - last.timestamp).abs() < 600_000, "the time is that of the commit");
}

#[test]
fn existing_slot_and_publication_are_used_and_each_row_appears_once() {
    let tables = "CREATE TABLE events (topic text, payload bytea); CREATE ROLE app LOGIN; INSERT INTO events VALUES ('a', \
         'old')";
    let mut shop = CaptureEnv::open(tables);
    shop.role = "app";
    let args = ["--outbox", "events", "--key", "topic", "--value", "payload"];
    shop.spawn_capture(&args).assert_stops_with("An administrator can run: ALTER ROLE app REPLICATION;");
    let check = shop.capture_command(&["check", "shop"]).args(args).output().unwrap();
    assert_eq!(check.status.code(), Some(3), "{}", combined_output(&check));
    shop.run_sql(str::from_utf8(&check.stdout).unwrap());
    assert!(
        run_and_assert_success(shop.capture_command(&["check", "shop"]).args(args)).contains("is ready for")
    );

    // Without a primary key, identical rows exist from both before and after the slot's creation.
    shop.run_sql(
        "SELECT pg_create_logical_replication_slot('theirs', 'pgoutput');
         INSERT INTO events VALUES ('b', 'gone'); DELETE FROM events WHERE topic = 'b';
         BEGIN; SAVEPOINT inner_one; INSERT INTO events VALUES ('a', 'old'), ('c', 'new'); COMMIT",
    );
    let running = shop.start_capture(&[&args[..], &["--slot", "theirs"]].concat());
    shop.run_sql("INSERT INTO events VALUES ('a', 'old'), (NULL, NULL)");
    shop.assert_records(&["i a old", "i b gone", "i a old", "i c new", "i a old", "i - -"]);
    running.terminate();
    assert!(
        combined_output(&shop.capture_command(&["delete", "shop"]).output().unwrap())
            .contains("An administrator can run: DROP PUBLICATION")
    );
}

#[test]
fn only_committed_transactional_messages_are_captured() {
    let shop = CaptureEnv::open("");
    let mut running = shop.start_capture(&["--messages", "--prefix", "order"]);
    shop.run_sql(
        "BEGIN; SELECT pg_logical_emit_message(true, 'orders', 'rolled back'); ROLLBACK;
         SELECT pg_logical_emit_message(false, 'orders', 'outside'), pg_logical_emit_message(true, 'heartbeat', '');
         SELECT pg_logical_emit_message(true, 'orders', 'one'), pg_logical_emit_message(true, 'order-paid', 'two')",
    );
    shop.assert_records(&["m orders one", "m order-paid two"]);
    running.wait_for_output("skipping non-transactional messages");
}

#[test]
fn table_changes_are_captured_across_schema_changes() {
    let tables =
        "CREATE TABLE orders (id int, region text, note text, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
                  CREATE TABLE north PARTITION OF orders FOR VALUES IN ('n/w'); CREATE TABLE rest PARTITION OF \
orders DEFAULT;
                  CREATE TABLE notes (id int PRIMARY KEY, long text, n int); ALTER TABLE notes ALTER long SET \
STORAGE EXTERNAL;
                  INSERT INTO notes VALUES (1, repeat('x', 9000))";
    let shop = CaptureEnv::open(tables);

    let args = ["--table", "orders", "--table", "notes"];
    shop.start_capture(&args).terminate();
    shop.run_sql(
        "INSERT INTO orders VALUES (1, 's', 'a'); UPDATE orders SET id = 2; UPDATE orders SET region = 'n/w';
         ALTER TABLE orders RENAME note TO memo; UPDATE orders SET memo = 'b'; DELETE FROM orders;
         UPDATE notes SET n = 1; ALTER TABLE notes REPLICA IDENTITY FULL; UPDATE notes SET n = 2;
         ALTER TABLE notes RENAME id TO number; TRUNCATE notes",
    );

    let _running = shop.start_capture(&args);
    shop.assert_records(&[
        r#"i public.orders/1/s {"id":1,"region":"s","note":"a"}"#,
        "d public.orders/1/s -",
        "u public.orders/2/s",
        "d public.orders/2/s -",
        "i public.orders/2/n%2Fw",
        r#"u public.orders/2/n%2Fw {"id":2,"region":"n/w","memo":"b"}"#,
        "d public.orders/2/n%2Fw -",
        r#"u public.notes/1 {"id":1,"n":1}"#,
        r#"u public.notes/1 {"id":1,"long":"xxxxx"#,
        "t public.notes -",
        // A new file and an altered column look like a rewrite.
        "gap public.notes",
    ]);
    assert_eq!(header(&shop.wait_for_records(10)[7], "unchanged"), "long");
}

#[test]
fn records_identify_their_row_and_the_end_of_their_transaction() {
    let tables = "CREATE DOMAIN amount AS bigint; CREATE DOMAIN price AS amount;
                  CREATE TABLE orders (id int PRIMARY KEY, customer text, total price);
                  CREATE TABLE links (customer text); CREATE TABLE ignored (id int);
                  ALTER TABLE orders REPLICA IDENTITY FULL; ALTER TABLE links REPLICA IDENTITY FULL";
    let shop = CaptureEnv::open(tables);
    let _running = shop.start_capture(&["--table", "orders", "--table", "links", "--key", "customer"]);
    shop.run_sql(
        "BEGIN; INSERT INTO orders VALUES (1, 'a', 5); UPDATE orders SET id = 2; INSERT INTO ignored VALUES (1); COMMIT;
         UPDATE orders SET customer = NULL; DELETE FROM orders; INSERT INTO links VALUES ('b')",
    );

    let headers = |record| ["op", "txn", "pk", "moved", "old"].map(|name| header(record, name)).join(" ");
    let records = shop.wait_for_records(6);
    let expected = [
        r#"i more {"id":1}  "#,
        r#"u end {"id":2}  {"id":1,"customer":"a","total":5}"#,
        r#"d more {"id":2} true "#,
        r#"u end {"id":2}  {"id":2,"customer":"a","total":5}"#,
        r#"d end {"id":2}  {"id":2,"customer":null,"total":5}"#,
        "i end {}  ",
    ];
    assert_eq!(records.iter().map(headers).collect::<Vec<_>>(), expected);
}

#[test]
fn table_is_rejected_before_its_publication_could_break_the_application() {
    let tables = "CREATE TABLE bare (id int UNIQUE); CREATE TABLE late (id int PRIMARY KEY DEFERRABLE);
                  CREATE UNLOGGED TABLE quick (id int PRIMARY KEY); CREATE TABLE none (id int PRIMARY KEY);
                  ALTER TABLE none REPLICA IDENTITY NOTHING;
                  CREATE TABLE made (n int, id int GENERATED ALWAYS AS (n) STORED PRIMARY KEY);";
    let shop = CaptureEnv::open(&[ORDERS, tables].concat());

    for (args, message) in [
        ("--table orders --table bare", "bare has no primary key"),
        ("--table late", "only a deferrable one"),
        ("--outbox quick", "it or one of its partitions is unlogged"),
        ("--table none", "ALTER TABLE \"none\" REPLICA IDENTITY DEFAULT"),
        ("--outbox made --key id", "have no column id, only n"),
        ("--table orders --key note", "ALTER TABLE orders REPLICA IDENTITY FULL"),
        ("--outbox orders --value body", "have no column body, only id, note"),
        ("--outbox Missing", "the database has no table Missing"),
    ] {
        shop.spawn_capture(&args.split(' ').collect::<Vec<_>>()).assert_stops_with(message);
    }

    assert_eq!(
        shop.run_sql("SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication"),
        ""
    );
    assert_eq!(run_and_assert_success(&mut shop.capture_command(&["list", "-o", "json"])), "");
}

#[test]
fn unmappable_change_stops_the_capture_mid_transaction() {
    let shop = CaptureEnv::open(ORDERS);
    let running = shop.start_capture(&["--outbox", "orders", "--value", "note"]);
    shop.run_sql(
        "INSERT INTO orders VALUES (1, repeat('a', 940000)), (2, repeat('b', 940000)), (3, repeat('c', 2000000)), \
         (4, 'd');
         ALTER TABLE orders RENAME note TO memo; INSERT INTO orders VALUES (5, 'e')",
    );
    running.assert_stops_with("with the key public.orders/3, does not fit into the log");
    assert!(shop.wait_for_records(1).iter().all(|record| header(record, "txn") == "more"));

    shop.spawn_capture(&["--outbox", "orders", "--value", "note", "--skip-unfit"])
        .assert_stops_with("public.orders has no column note");
    assert_eq!(value(&shop.wait_for_records(4)[2])["row"], serde_json::json!({ "id": 3 }));

    shop.run_sql("ALTER TABLE orders RENAME TO sales");
    shop.spawn_capture(&["--outbox", "sales"])
        .assert_stops_with("the capture has so far run with `--outbox orders --value note`");
    let _running = shop.start_capture(&["--outbox", "sales", "--value", "memo", "--change-columns"]);
    shop.assert_records(&[
        "i public.orders/1 aaa",
        "i public.orders/2 bbb",
        "unfit public.orders/3",
        "i public.orders/4 d",
        "i public.orders/5 e",
    ]);
}

#[test]
fn outbox_rewritten_during_startup_keeps_its_rows() {
    let setup = "INSERT INTO orders VALUES (1); CREATE PUBLICATION sequor_shop FOR ALL TABLES;
                SELECT pg_create_logical_replication_slot('sequor_shop', 'pgoutput')";
    let shop = CaptureEnv::open(&[ORDERS, setup].concat());
    // PostgreSQL 18 locks each table before it lists a publication. So start the transaction that rewrites the table
    // while the capture is waiting for an older transaction.
    let older = shop.hold_transaction("SELECT pg_current_xact_id()");
    let waits = "SELECT pg_snapshot_xmin%";
    let _running = shop.spawn_capture(&["--outbox", "orders"]);
    let wait_for_activity = |what: &str| {
        let query = format!("SELECT count(*) > 0 FROM pg_stat_activity WHERE {what}");
        wait_for(what, || (shop.run_sql(&query) == "t").then_some(()));
    };
    wait_for_activity(&format!("query LIKE '{waits}'"));

    let rewriting = shop.hold_transaction("ALTER TABLE orders ALTER id TYPE bigint");
    drop(older);
    wait_for_activity("wait_event = 'relation'");
    drop(rewriting);
    shop.assert_records(&["i public.orders/1"]);
}

#[test]
fn lock_on_another_table_does_not_block_the_capture() {
    let setup = "CREATE TABLE other (); CREATE PUBLICATION sequor_shop FOR ALL TABLES";
    let shop = CaptureEnv::open(&[ORDERS, setup].concat());
    shop.start_capture(&["--table", "orders"]).terminate();
    let _locking = shop.hold_transaction("LOCK other");
    let _running = shop.start_capture(&["--table", "orders"]);
    shop.run_sql("INSERT INTO orders VALUES (1)");
    shop.assert_records(&["i public.orders/1"]);
}
