//! Outboxes, messages and tables: what becomes which record, and what is refused.

use super::{ORDERS, Shop, header, ok, said, wait_for};

#[test]
fn the_rows_that_lay_in_an_outbox_come_first_and_look_like_later_ones() {
    let row = |id| {
        format!(
            "INSERT INTO \"Events\" VALUES ({id}, true, 'NaN', 1.50, E'{{\"a\":\\n1}}', '2026-01-02 03:04+01', '\\xff', \
             '10.0.0.1', 'ä \"', NULL);"
        )
    };
    let tables = "CREATE TABLE \"Events\" (id int PRIMARY KEY, b bool, f float, n numeric, j json, t timestamptz, y bytea, \
                  i inet, c char(4), z text, g int GENERATED ALWAYS AS (id) STORED);
                  ALTER DATABASE postgres SET DateStyle = German; ALTER DATABASE postgres SET TimeZone = 'Asia/Tokyo';";
    let Some(shop) = Shop::open(&[tables, &row(2), &row(1)].concat()) else { return };
    let mut running = shop.run(&["--outbox", "\"Events\""]);
    running.hear("has appended what was in the outbox already: 2 rows");
    shop.sql(&format!(
        "BEGIN; {} ROLLBACK; BEGIN; {} DELETE FROM \"Events\"; COMMIT; {}",
        row(3),
        row(4),
        row(5)
    ));
    let rest = r#""b":true,"f":"NaN","n":1.50,"j":{"a": 1},"t":"2026-01-02 02:04:00+00","y":"\\xff","i":"10.0.0.1","c":"ä \" ","z":null}"#;
    let expected = [1, 2, 4, 5].map(|id| format!("i public.Events/{id} {{\"id\":{id},{rest}"));
    shop.expect(&expected.each_ref().map(String::as_str));
    let [first, .., last] = &shop.records(4)[..] else { panic!() };
    assert_eq!([header(first, "at"), header(last, "table")], ["0/0/1", "public.Events"]);
    assert!((shop.client.wall_clock_ms() - last.timestamp).abs() < 600_000, "the time is that of the commit");
}

#[test]
fn what_an_administrator_has_made_is_used_and_each_row_comes_once() {
    let tables = "CREATE TABLE events (topic text, payload bytea); CREATE ROLE app LOGIN; INSERT INTO events VALUES ('a', 'old')";
    let Some(mut shop) = Shop::open(tables) else { return };
    shop.role = "app";
    let words = ["--outbox", "events", "--key", "topic", "--value", "payload"];
    shop.spawn(&words).stops("An administrator can run: ALTER ROLE app REPLICATION;");
    let lacking = shop.capture(&["check", "shop"]).args(words).output().unwrap();
    assert_eq!(lacking.status.code(), Some(3), "{}", said(&lacking));
    shop.sql(str::from_utf8(&lacking.stdout).unwrap());
    assert!(ok(shop.capture(&["check", "shop"]).args(words)).contains("is ready for"));

    // Without a primary key, the same row is there from before the slot and from after it.
    shop.sql(
        "SELECT pg_create_logical_replication_slot('theirs', 'pgoutput');
         INSERT INTO events VALUES ('b', 'gone'); DELETE FROM events WHERE topic = 'b';
         BEGIN; SAVEPOINT inner_one; INSERT INTO events VALUES ('a', 'old'), ('c', 'new'); COMMIT",
    );
    let running = shop.run(&[&words[..], &["--slot", "theirs"]].concat());
    shop.sql("INSERT INTO events VALUES ('a', 'old'), (NULL, NULL)");
    shop.expect(&["i a old", "i b gone", "i a old", "i c new", "i a old", "i - -"]);
    running.end();
    assert!(
        said(&shop.capture(&["delete", "shop"]).output().unwrap())
            .contains("An administrator can run: DROP PUBLICATION")
    );
}

#[test]
fn messages_come_with_their_transaction() {
    let Some(shop) = Shop::open("") else { return };
    let mut running = shop.run(&["--messages", "--prefix", "order"]);
    shop.sql(
        "BEGIN; SELECT pg_logical_emit_message(true, 'orders', 'rolled back'); ROLLBACK;
         SELECT pg_logical_emit_message(false, 'orders', 'outside'), pg_logical_emit_message(true, 'heartbeat', '');
         SELECT pg_logical_emit_message(true, 'orders', 'one'), pg_logical_emit_message(true, 'order-paid', 'two')",
    );
    shop.expect(&["m orders one", "m order-paid two"]);
    running.hear("leaves out messages that are no part of a transaction");
}

#[test]
fn each_change_of_a_table_has_its_records_whatever_is_altered() {
    let tables = "CREATE TABLE orders (id int, region text, note text, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
                  CREATE TABLE north PARTITION OF orders FOR VALUES IN ('n/w'); CREATE TABLE rest PARTITION OF orders DEFAULT;
                  CREATE TABLE notes (id int PRIMARY KEY, long text, n int); ALTER TABLE notes ALTER long SET STORAGE EXTERNAL;
                  INSERT INTO notes VALUES (1, repeat('x', 9000))";
    let Some(shop) = Shop::open(tables) else { return };
    let words = ["--table", "orders", "--table", "notes"];
    shop.run(&words).end();
    shop.sql(
        "INSERT INTO orders VALUES (1, 's', 'a'); UPDATE orders SET id = 2; UPDATE orders SET region = 'n/w';
         ALTER TABLE orders RENAME note TO memo; UPDATE orders SET memo = 'b'; DELETE FROM orders;
         UPDATE notes SET n = 1; ALTER TABLE notes REPLICA IDENTITY FULL; UPDATE notes SET n = 2;
         ALTER TABLE notes RENAME id TO number; TRUNCATE notes",
    );
    let _running = shop.run(&words);
    shop.expect(&[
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
    ]);
    assert_eq!(header(&shop.records(10)[7], "unchanged"), "long");
}

#[test]
fn a_table_is_refused_before_its_publication_could_harm_the_application() {
    let tables = "CREATE TABLE bare (id int UNIQUE); CREATE TABLE late (id int PRIMARY KEY DEFERRABLE);
                  ALTER TABLE late REPLICA IDENTITY FULL;
                  CREATE UNLOGGED TABLE quick (id int PRIMARY KEY); CREATE TABLE none (id int PRIMARY KEY);
                  ALTER TABLE none REPLICA IDENTITY NOTHING;
                  CREATE TABLE made (n int, id int GENERATED ALWAYS AS (n) STORED PRIMARY KEY);";
    let Some(shop) = Shop::open(&[ORDERS, tables].concat()) else { return };
    for (words, told) in [
        ("--table orders --table bare", "bare has no primary key"),
        ("--table late", "one that is deferrable"),
        ("--outbox quick", "it is unlogged"),
        ("--table none", "ALTER TABLE \"none\" REPLICA IDENTITY DEFAULT"),
        ("--table made", "needs a generated column"),
        ("--table orders --key note", "ALTER TABLE orders REPLICA IDENTITY FULL"),
        ("--outbox orders --value body", "have no column body, only id, note"),
        ("--outbox Missing", "the database has no table Missing"),
    ] {
        shop.spawn(&words.split(' ').collect::<Vec<_>>()).stops(told);
    }
    assert_eq!(
        shop.sql("SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication"),
        ""
    );
    assert_eq!(ok(&mut shop.capture(&["list", "-o", "json"])), "");
}

#[test]
fn a_change_without_a_record_stops_the_capture_in_the_middle_of_its_transaction() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    let running = shop.run(&["--outbox", "orders", "--value", "note"]);
    shop.sql(
        "INSERT INTO orders VALUES (1, repeat('a', 940000)), (2, repeat('b', 940000)), (3, repeat('c', 2000000)), (4, 'd');
         ALTER TABLE orders RENAME note TO memo; INSERT INTO orders VALUES (5, 'e')",
    );
    running.stops("with the key public.orders/3, does not fit into the log");
    shop.spawn(&["--outbox", "orders", "--value", "note", "--skip-unfit"])
        .stops("public.orders has no column note");
    shop.sql("ALTER TABLE orders RENAME TO sales");
    shop.spawn(&["--outbox", "orders"]).stops("If it was renamed, start the capture with the new name");
    shop.spawn(&["--outbox", "sales"])
        .stops("until now the capture has run with `--outbox orders --value note`");
    let _running = shop.run(&["--outbox", "sales", "--value", "memo", "--change-columns"]);
    shop.expect(&[
        "i public.orders/1 aaa",
        "i public.orders/2 bbb",
        "unfit public.orders/3",
        "i public.orders/4 d",
        "i public.orders/5 e",
    ]);
}

#[test]
fn an_outbox_that_is_rewritten_while_the_capture_starts_keeps_its_rows() {
    let made = "INSERT INTO orders VALUES (1); CREATE PUBLICATION sequor_shop FOR ALL TABLES;
                SELECT pg_create_logical_replication_slot('sequor_shop', 'pgoutput')";
    let Some(shop) = Shop::open(&[ORDERS, made].concat()) else { return };
    // Version 18 asks for a lock on each table before it lists a publication. So the other transaction begins while the
    // capture waits for an older one.
    let (older, waits) = (shop.hold("SELECT pg_current_xact_id()"), "SELECT pg_snapshot_xmin%");
    let _running = shop.spawn(&["--outbox", "orders"]);
    let sees = |what: &str| {
        let some = format!("SELECT count(*) > 0 FROM pg_stat_activity WHERE {what}");
        wait_for(what, || (shop.sql(&some) == "t").then_some(()));
    };
    sees(&format!("query LIKE '{waits}'"));
    let rewriting = shop.hold("ALTER TABLE orders ALTER id TYPE bigint");
    drop(older);
    sees("wait_event = 'relation'");
    drop(rewriting);
    shop.expect(&["i public.orders/1"]);
}

#[test]
fn a_lock_on_another_table_holds_nothing_up() {
    let made = "CREATE TABLE other (); CREATE PUBLICATION sequor_shop FOR ALL TABLES";
    let Some(shop) = Shop::open(&[ORDERS, made].concat()) else { return };
    shop.run(&["--table", "orders"]).end();
    let _locking = shop.hold("LOCK other");
    let _running = shop.run(&["--table", "orders"]);
    shop.sql("INSERT INTO orders VALUES (1)");
    shop.expect(&["i public.orders/1"]);
}
