//! Tests in which tables are added, altered and dropped while the capture is running, or while it has a backlog.

use serde_json::{Value, json};

use super::{CaptureEnv, ORDERS, TABLE, header, value};

const COUPONS: &str = "CREATE TABLE coupons (id int PRIMARY KEY);";
const BOTH: [&str; 4] = ["--table", "orders", "--table", "coupons"];

impl CaptureEnv {
    /// Returns the values of the `schema` records that are in the log.
    fn schemas(&self) -> Vec<Value> {
        self.all_records().iter().filter(|record| header(record, "op") == "schema").map(value).collect()
    }
}

#[test]
fn tables_come_and_go_without_losing_the_backlog() {
    let shop = CaptureEnv::open(&[ORDERS, COUPONS].concat());
    shop.start_capture(&TABLE).terminate();
    shop.run_sql("INSERT INTO orders VALUES (1)");
    shop.start_capture(&BOTH).terminate();
    shop.run_sql(
        "INSERT INTO coupons VALUES (1); ALTER TABLE coupons ADD n int DEFAULT 5; DELETE FROM coupons;
         DROP TABLE coupons; INSERT INTO orders VALUES (2)",
    );
    let mut running = shop.start_capture(&BOTH);
    let mut expected = vec![
        "i public.orders/1",
        "i public.coupons/1",
        "d public.coupons/1",
        "i public.orders/2",
        "removed public.coupons",
    ];
    shop.assert_records(&expected);
    assert_eq!(shop.schemas().iter().filter(|it| it["columns"][1]["uncertain"] == true).count(), 1);

    shop.run_sql(COUPONS);
    running.wait_for_output("ADD TABLE public.coupons");
    shop.run_sql("INSERT INTO coupons VALUES (2)");
    expected.extend(["gap public.coupons", "i public.coupons/2"]);
    shop.assert_records(&expected);
    running.terminate();

    shop.run_sql("INSERT INTO coupons VALUES (3)");
    shop.spawn_capture(&TABLE).assert_stops_with("To stop capturing public.coupons, pass --remove-tables");
    shop.start_capture(&["--table", "orders", "--remove-tables"])
        .wait_for_output("DROP TABLE public.coupons");
    expected.extend(["i public.coupons/3", "removed public.coupons"]);
    shop.assert_records(&expected);
}

#[test]
fn recreated_table_of_a_published_database_keeps_its_rows() {
    let publication = "CREATE PUBLICATION sequor_shop FOR ALL TABLES";
    let shop = CaptureEnv::open(&[ORDERS, publication].concat());
    shop.start_capture(&TABLE).terminate();
    let recreate = |id| format!("INSERT INTO orders VALUES ({id}); DROP TABLE orders; {ORDERS}");
    shop.run_sql(&format!("{} {} INSERT INTO orders VALUES (3)", recreate(1), recreate(2)));

    let _running = shop.start_capture(&TABLE);
    let removed = "removed public.orders";
    let gap = "gap public.orders";
    shop.assert_records(&[
        "i public.orders/1",
        removed,
        gap,
        "i public.orders/2",
        removed,
        gap,
        "i public.orders/3",
    ]);
}

#[test]
fn added_outbox_gets_its_existing_rows_once() {
    let shop = CaptureEnv::open(&[ORDERS, COUPONS].concat());
    shop.start_capture(&["--outbox", "orders"]).terminate();
    shop.run_sql("INSERT INTO coupons VALUES (1); INSERT INTO orders VALUES (1)");
    let _running = shop.start_capture(&["--outbox", "orders", "--outbox", "coupons"]);
    shop.run_sql("INSERT INTO coupons VALUES (2)");
    shop.assert_records(&["i public.coupons/1", "i public.orders/1", "i public.coupons/2"]);
}

#[test]
fn change_has_the_key_and_the_columns_of_its_time() {
    let table = "CREATE TABLE orders (id int PRIMARY KEY, code text, a int, b int);
                 ALTER TABLE orders REPLICA IDENTITY FULL";
    let shop = CaptureEnv::open(table);
    shop.start_capture(&TABLE).terminate();
    shop.run_sql(
        "INSERT INTO orders VALUES (1, 'x'), (2, 'x'); DELETE FROM orders WHERE id = 2;
         ALTER TABLE orders DROP CONSTRAINT orders_pkey, ADD PRIMARY KEY (code); UPDATE orders SET id = 3;
         ALTER TABLE orders RENAME a TO c; ALTER TABLE orders DROP b, ADD b int DEFAULT 7; DELETE FROM orders",
    );

    let _running = shop.start_capture(&TABLE);
    shop.assert_records(&[
        "i public.orders/1",
        "i public.orders/2",
        "d public.orders/2",
        "u public.orders/x",
        "d public.orders/x",
    ]);

    let schemas = shop.schemas();
    let keys: Vec<_> = schemas.iter().map(|schema| schema["key"][0].as_str().unwrap()).collect();
    assert_eq!(keys, ["id", "code", "code"]);
    assert_eq!(schemas[1]["columns"][3], json!({ "id": 4, "name": "b", "type": "integer" }));
    assert_eq!(schemas[2]["columns"][2], json!({ "id": 3, "name": "c", "type": "integer" }));
    assert_eq!(schemas[2]["columns"][3], json!({ "id": 5, "name": "b", "type": "integer", "default": 7 }));
}

#[test]
fn changes_that_the_stream_omits_leave_a_record() {
    let tables = "CREATE TABLE prices (id int PRIMARY KEY, price int); INSERT INTO prices VALUES (1, 12);
                  CREATE TABLE days (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE filled (LIKE days);
                  CREATE TABLE weeks (id int PRIMARY KEY) PARTITION BY LIST (id);";
    let shop = CaptureEnv::open(&[tables, ORDERS].concat());

    let args = ["--table", "prices", "--table", "days", "--table", "weeks", "--table", "orders"];
    let running = shop.start_capture(&args);
    super::wait_for("the first schemas", || (shop.schemas().len() == 4).then_some(()));
    running.terminate();
    shop.run_sql(
        "ALTER TABLE prices ALTER price TYPE int USING price * 100; ALTER TABLE days ATTACH PARTITION filled DEFAULT;
         CREATE TABLE empty PARTITION OF weeks DEFAULT; VACUUM FULL orders; ALTER TABLE orders RENAME TO sales",
    );

    let _running = shop.start_capture(&args);
    shop.run_sql("INSERT INTO sales VALUES (1)");
    shop.assert_records(&["gap public.prices", "gap public.days", "i public.sales/1"]);
    assert_eq!(shop.schemas()[4]["table"], "public.sales");
}

#[test]
fn excluded_column_stays_out_of_the_log_under_any_name() {
    let shop = CaptureEnv::open(&[ORDERS, "ALTER TABLE orders REPLICA IDENTITY FULL"].concat());

    shop.spawn_capture(&["--table", "orders", "--exclude-column", "nose"])
        .assert_stops_with("matches no column");
    let args = ["--table", "orders", "--exclude-column", "orders.note"];
    shop.start_capture(&args).terminate();
    shop.run_sql(
        "INSERT INTO orders VALUES (1, repeat('secret', 200000)); ALTER TABLE orders RENAME note TO memo;
         UPDATE orders SET memo = 'secret'; ALTER TABLE orders RENAME memo TO text; DELETE FROM orders",
    );
    shop.spawn_capture(&TABLE).assert_stops_with("pass --change-columns");

    let _running = shop.start_capture(&args);
    shop.assert_records(&[
        r#"i public.orders/1 {"id":1}"#,
        r#"u public.orders/1 {"id":1}"#,
        "d public.orders/1",
    ]);
    assert!(!format!("{:?}", shop.all_records()).contains("secret"));
}

#[test]
fn exclusion_follows_its_column_through_migrations_and_stops_at_the_key() {
    let users = "CREATE TABLE users (id int PRIMARY KEY, age int, city text, password text NOT NULL)";
    let shop = CaptureEnv::open(users);
    let mut running = shop.start_capture(&["--table", "users", "--exclude-column", "password"]);
    shop.run_sql(
        "INSERT INTO users VALUES (1, 30, 'Oslo', 'secret');
         BEGIN; ALTER TABLE users ADD wide bigint; UPDATE users SET wide = age; ALTER TABLE users DROP age;
         ALTER TABLE users RENAME wide TO age; COMMIT;
         ALTER TABLE users RENAME password TO hash; INSERT INTO users VALUES (2, 'Rome', 'secret', 40)",
    );
    assert_eq!(value(&shop.wait_for_records(3)[2]), json!({ "id": 2, "city": "Rome", "age": 40 }));

    shop.run_sql(
        "BEGIN; CREATE TABLE staging (LIKE users INCLUDING ALL); DROP TABLE users;
         ALTER TABLE staging RENAME TO users; COMMIT",
    );
    running.wait_for_output("another table has taken this name");
    shop.run_sql(
        "INSERT INTO users VALUES (3, 'Bern', 'secret', 50); CREATE UNIQUE INDEX by_hash ON users (hash);
         ALTER TABLE users REPLICA IDENTITY USING INDEX by_hash; DELETE FROM users",
    );
    running.assert_stops_with("--change-columns and without its --exclude-column");
    assert!(!format!("{:?}", shop.all_records()).contains("secret"));
    let _running = shop.start_capture(&["--table", "users", "--change-columns"]);
    assert_eq!(header(&shop.wait_for_records(7)[6], "pk"), r#"{"hash":"secret"}"#);
}

#[test]
fn partitions_cannot_hide_changes_or_lose_their_key() {
    let tables = "CREATE TABLE days (id int PRIMARY KEY, code int NOT NULL) PARTITION BY LIST (id);
                  CREATE TABLE rest PARTITION OF days DEFAULT; CREATE UNIQUE INDEX by_code ON rest (code);
                  ALTER TABLE rest REPLICA IDENTITY USING INDEX by_code";
    let shop = CaptureEnv::open(tables);
    shop.spawn_capture(&["--table", "days"]).assert_stops_with("ALTER TABLE rest REPLICA IDENTITY FULL");
    shop.run_sql("ALTER TABLE rest REPLICA IDENTITY FULL");

    let running = shop.start_capture(&["--table", "days"]);
    super::wait_for("the first schema", || shop.schemas().pop());
    running.terminate();
    shop.run_sql(
        "ALTER TABLE days DETACH PARTITION rest; INSERT INTO rest VALUES (1, 1);
         ALTER TABLE days ATTACH PARTITION rest DEFAULT",
    );
    let _running = shop.start_capture(&["--table", "days"]);
    shop.assert_records(&["gap public.days"]);
}

#[test]
fn exclusion_survives_a_rename_followed_by_a_recreation() {
    let shop = CaptureEnv::open(ORDERS);
    let args = ["--table", "orders", "--exclude-column", "orders.note"];
    let mut running = shop.start_capture(&args);
    shop.run_sql(
        "ALTER TABLE orders DROP note; INSERT INTO orders VALUES (1); ALTER TABLE orders RENAME TO sales;
         INSERT INTO sales VALUES (2)",
    );
    running.wait_for_output("the table orders is now public.sales. Restart the capture with the new name");
    running.wait_for_output("--exclude-column orders.note matches no column any more");
    shop.run_sql(
        "ALTER TABLE sales ADD note text DEFAULT 'secret'; INSERT INTO sales VALUES (3);
         ALTER TABLE sales RENAME note TO memo; INSERT INTO sales VALUES (4)",
    );
    shop.wait_for_records(4);
    running.terminate();
    let mut running = shop.start_capture(&["--table", "sales", "--exclude-column", "orders.note"]);
    assert_eq!(shop.status().capture.source.table_names(), ["sales"]);

    shop.run_sql("DROP TABLE sales");
    running.wait_for_output("no longer capturing public.sales");
    shop.run_sql("CREATE TABLE sales (id int PRIMARY KEY, memo text DEFAULT 'secret')");
    running.wait_for_output("ADD TABLE public.sales");
    shop.run_sql("INSERT INTO sales VALUES (5)");
    assert_eq!(value(&shop.wait_for_records(7)[6]), json!({ "id": 5 }));
    assert!(!format!("{:?}", shop.all_records()).contains("secret"));
}

#[test]
fn partition_that_is_truncated_unlogged_or_short_lived_leaves_a_gap() {
    let names = ["emptied", "unlogged", "brief", "whole"];
    let create = |name| {
        format!(
            "CREATE TABLE {name} (id int PRIMARY KEY) PARTITION BY LIST (id);
             CREATE TABLE {name}_1 PARTITION OF {name} FOR VALUES IN (1);"
        )
    };
    let shop = CaptureEnv::open(&names.map(create).concat());

    let args = names.map(|name| ["--table", name]).concat();
    let running = shop.start_capture(&args);
    super::wait_for("the first schemas", || (shop.schemas().len() == names.len()).then_some(()));
    running.terminate();
    shop.run_sql(
        "TRUNCATE emptied_1; TRUNCATE whole;
         ALTER TABLE unlogged_1 SET UNLOGGED; INSERT INTO unlogged VALUES (1); ALTER TABLE unlogged_1 SET LOGGED;
         CREATE TABLE brief_2 PARTITION OF brief DEFAULT; INSERT INTO brief VALUES (2); DROP TABLE brief_2",
    );

    let _running = shop.start_capture(&args);
    shop.run_sql("INSERT INTO whole VALUES (1)");
    let gaps = ["gap public.emptied", "gap public.unlogged", "gap public.brief"];
    shop.assert_records(
        &[&["t public.whole", "i public.brief/2"], &gaps[..], &["i public.whole/1"]].concat(),
    );
}

#[test]
fn last_column_that_one_transaction_replaces_keeps_its_id_or_leaves_a_gap() {
    let shop = CaptureEnv::open(ORDERS);
    let running = shop.start_capture(&TABLE);
    shop.run_sql("INSERT INTO orders VALUES (1, '7')");
    shop.wait_for_records(1);
    shop.run_sql(
        "BEGIN; ALTER TABLE orders ADD number int; UPDATE orders SET number = note::int;
         ALTER TABLE orders DROP note; ALTER TABLE orders RENAME number TO note; COMMIT;
         INSERT INTO orders VALUES (2, 8)",
    );
    shop.wait_for_records(3);
    running.terminate();
    let ids =
        |schema: &Value| schema["columns"].as_array().unwrap().iter().map(|it| it["id"].clone()).collect();
    assert_eq!(
        shop.schemas().iter().map(ids).collect::<Vec<Value>>(),
        [json!([1, 2]), json!([1, 2, 3]), json!([1, 3])]
    );

    shop.run_sql(
        "BEGIN; INSERT INTO orders VALUES (3, 9); ALTER TABLE orders DROP note, ADD note int; COMMIT",
    );
    let _running = shop.start_capture(&TABLE);
    assert_eq!(header(&shop.wait_for_records(5)[3], "op"), "gap");
}

#[test]
fn removed_outbox_does_not_repeat_its_rows_when_it_returns() {
    let shop = CaptureEnv::open(&[ORDERS, COUPONS, "INSERT INTO coupons VALUES (1)"].concat());

    let both = ["--outbox", "orders", "--outbox", "coupons"];
    let mut running = shop.start_capture(&both);
    shop.run_sql("INSERT INTO coupons VALUES (2)");
    shop.wait_for_records(2);
    running.terminate();
    running = shop.start_capture(&["--outbox", "orders", "--remove-tables"]);
    running.wait_for_output("DROP TABLE public.coupons");
    running.terminate();
    shop.spawn_capture(&both).assert_stops_with("may already contain its rows. Pass --from-now");
    let _running = shop.start_capture(&[&both[..], &["--from-now"]].concat());
    shop.run_sql("INSERT INTO coupons VALUES (3)");
    shop.assert_records(&["i public.coupons/1", "i public.coupons/2", "removed", "i public.coupons/3"]);
}

#[test]
fn table_that_leaves_a_published_schema_and_returns_stops_the_capture() {
    let shop = CaptureEnv::open(ORDERS);
    if shop.postgres_version() < 15 {
        return sequor_test_support::mark_skipped("publishing a schema needs PostgreSQL 15");
    }
    shop.run_sql("CREATE SCHEMA other; CREATE PUBLICATION sequor_shop FOR TABLES IN SCHEMA public");
    shop.start_capture(&TABLE).terminate();
    shop.run_sql(
        "ALTER TABLE orders SET SCHEMA other; INSERT INTO other.orders VALUES (1);
         ALTER TABLE other.orders SET SCHEMA public",
    );
    shop.spawn_capture(&TABLE).assert_stops_with("--accept-new-history");
}

#[test]
fn unchanged_value_in_a_partition_without_the_full_identity_is_not_null() {
    let table = "CREATE TABLE days (id int PRIMARY KEY, note text) PARTITION BY LIST (id);
                 ALTER TABLE days ALTER note SET STORAGE EXTERNAL, REPLICA IDENTITY FULL";
    let shop = CaptureEnv::open(table);
    let _running = shop.start_capture(&["--table", "days"]);
    shop.run_sql(
        "CREATE TABLE rest PARTITION OF days DEFAULT; INSERT INTO days VALUES (1, repeat('x', 5000));
         UPDATE days SET id = 2",
    );
    let updated =
        super::wait_for("the update", || shop.all_records().into_iter().find(|it| header(it, "op") == "u"));
    assert_eq!((value(&updated), header(&updated, "unchanged")), (json!({ "id": 2 }), "note".to_owned()));
}

#[test]
fn table_without_a_key_is_neither_published_nor_advised_to_be() {
    let shop = CaptureEnv::open(ORDERS);
    let mut running = shop.start_capture(&TABLE);
    shop.run_sql("DROP TABLE orders; CREATE TABLE orders (id int)");
    running.wait_for_output("public.orders cannot be published yet");
    assert!(!running.stderr_text().contains("ADD TABLE"), "{}", running.stderr_text());
    shop.run_sql("ALTER TABLE orders REPLICA IDENTITY FULL");
    running.wait_for_output("executed: ALTER PUBLICATION");
}
