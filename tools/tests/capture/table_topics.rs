//! Tests of `--topic-prefix`, from the view of a reader that reads only the topic of one table.

use rustix::process::Signal;
use sequor_client::{Offset, Record, TopicRetention};

use super::{CaptureEnv, ORDERS, TABLE, header, run_and_assert_success, value, wait_for};

const ITEMS: &str = "CREATE TABLE items (id int PRIMARY KEY, note text);";
const BOTH: [&str; 6] = ["--table", "orders", "--table", "items", "--topic-prefix", "shop"];

/// Returns SQL for one transaction that inserts the rows `first..=last` alternately into `orders` and `items`.
fn alternating_inserts_sql(first: usize, last: usize, note_bytes: usize) -> String {
    let row = format!("VALUES (n, repeat('x', {note_bytes}))");
    format!(
        "DO $$ BEGIN FOR n IN {first}..{last} LOOP INSERT INTO orders {row}; INSERT INTO items {row}; END LOOP; END $$;"
    )
}

impl CaptureEnv {
    /// Waits until a topic has at least `count` records, and returns all of them.
    fn topic_records(&self, topic: &str, count: usize) -> Vec<Record> {
        let bounds = || self.runtime.block_on(self.client.bounds(Some(topic))).unwrap();
        let end = wait_for(topic, || Some(bounds().end).filter(|end| end.0 >= count as u64));
        self.runtime.block_on(async {
            let mut tail = self.client.tail_topic(topic, Offset(0)).await.unwrap();
            let mut all = Vec::new();
            while let Some(found) = tail.next_before(end).await.unwrap() {
                all.push(found.into());
            }
            all
        })
    }

    /// Asserts that a topic has exactly these records, each given as its `op` and the `id` of its row, if any.
    #[track_caller]
    fn assert_topic(&self, topic: &str, expected: &[impl AsRef<str>]) {
        let line =
            |it: &Record| header(it, "op") + &header(it, "pk").replace("{\"id\":", " ").replace('}', "");
        let found: Vec<_> = self.topic_records(topic, expected.len()).iter().map(line).collect();
        assert_eq!(found, expected.iter().map(AsRef::as_ref).collect::<Vec<_>>(), "{topic}");
    }
}

#[test]
fn each_topic_has_all_records_of_its_table_and_the_log_keeps_the_commit_order() {
    let shop = CaptureEnv::open(&[ORDERS, ITEMS].concat());
    let _running = shop.start_capture(&BOTH);
    shop.run_sql(&format!(
        "BEGIN; {} ROLLBACK; {}",
        alternating_inserts_sql(9, 9, 1),
        alternating_inserts_sql(1, 2, 1)
    ));
    shop.run_sql(
        "UPDATE orders SET id = 3 WHERE id = 1; DELETE FROM items WHERE id = 2; TRUNCATE orders, items",
    );
    shop.assert_topic("shop.public.orders", &["schema", "i 1", "i 2", "d 1", "u 3", "t"]);

    shop.run_sql("DROP TABLE items");
    shop.assert_topic("shop.public.items", &["schema", "i 1", "i 2", "d 2", "t", "removed"]);
    let place = |it: &Record| format!("{} {}", header(it, "table"), header(it, "txn"));
    assert_eq!(
        shop.wait_for_records(4)[..4].iter().map(place).collect::<Vec<_>>(),
        ["public.orders more", "public.items more", "public.orders more", "public.items end"]
    );
}

#[test]
fn capture_that_is_killed_within_a_transaction_writes_each_change_to_its_topic_once() {
    const ROWS: usize = 8000;

    let mut shop = CaptureEnv::open(&[ORDERS, ITEMS].concat());
    shop.start_capture(&BOTH).terminate();

    // The short rows reach the limit for the batches of a log transaction, and the long rows that for its size.
    shop.run_sql(&format!(
        "BEGIN; {} {} COMMIT",
        alternating_inserts_sql(1, ROWS - 1000, 1),
        alternating_inserts_sql(ROWS - 999, ROWS, 900)
    ));

    for count in [1000, 3000] {
        let running = shop.spawn_capture(&BOTH);
        shop.topic_records("shop.public.items", count);
        drop(running);
        shop.stop_postgres(Signal::QUIT);
        shop.start_postgres();
    }

    let _running = shop.start_capture(&BOTH);
    shop.run_sql(&alternating_inserts_sql(ROWS + 1, ROWS + 1, 1));
    let inserts = (1..=ROWS + 1).map(|id| format!("i {id}"));
    let expected: Vec<_> = ["schema".to_owned()].into_iter().chain(inserts).collect();
    shop.assert_topic("shop.public.orders", &expected);
    shop.assert_topic("shop.public.items", &expected);
}

#[test]
fn renamed_table_leaves_a_record_that_names_its_new_topic() {
    let shop = CaptureEnv::open(&[ORDERS, ITEMS].concat());
    shop.start_capture(&BOTH).terminate();
    shop.run_sql(
        r#"INSERT INTO orders VALUES (1); CREATE SCHEMA "v.2"; ALTER TABLE orders RENAME TO "all *";
           INSERT INTO "all *" VALUES (2); ALTER TABLE "all *" SET SCHEMA "v.2""#,
    );
    let _running = shop.start_capture(&BOTH);

    // The stream reports the first new name, and only the catalog reports the second.
    shop.assert_topic("shop.v%2E2.all%20%2A", &["schema"]);
    shop.assert_topic("shop.public.all%20%2A", &["schema", "i 2", "renamed"]);
    shop.assert_topic("shop.public.orders", &["schema", "i 1", "renamed"]);
    let renamed = value(&shop.topic_records("shop.public.orders", 3)[2]);
    assert_eq!([&renamed["to"], &renamed["topic"]], ["public.all *", "shop.public.all%20%2A"]);
}

#[test]
fn topic_of_an_outbox_has_the_existing_rows_first_and_reports_a_rename() {
    let shop = CaptureEnv::open(&[ORDERS, ITEMS, &alternating_inserts_sql(1, 2, 1)].concat());

    let _running = shop.start_capture(&[
        "--outbox",
        "orders",
        "--outbox",
        "items",
        "--value",
        "note",
        "--topic-prefix",
        "shop",
    ]);

    shop.run_sql(
        &(alternating_inserts_sql(3, 3, 1)
            + "ALTER TABLE items RENAME TO parts; INSERT INTO parts VALUES (4)"),
    );
    shop.assert_topic("shop.public.parts", &["i 4"]);
    shop.assert_topic("shop.public.orders", &["i 1", "i 2", "i 3"]);
    shop.assert_topic("shop.public.items", &["i 1", "i 2", "i 3", "renamed"]);
}

#[test]
fn new_history_is_marked_in_each_topic_and_repeats_no_change_that_only_a_topic_keeps() {
    let mut shop = CaptureEnv::open(&[ORDERS, ITEMS].concat());
    let topics = ["shop.public.orders", "shop.public.items"];
    for topic in topics {
        shop.runtime.block_on(shop.client.topics().create(topic, TopicRetention::FOREVER)).unwrap();
    }
    shop.start_capture(&BOTH).terminate();
    shop.run_sql(&alternating_inserts_sql(1, 2, 1));
    shop.stop_postgres(Signal::QUIT);
    shop.run_shell("cp -a data copy");
    shop.start_postgres();
    let running = shop.start_capture(&BOTH);
    shop.run_sql(&alternating_inserts_sql(3, 3, 1));
    shop.wait_for_records(6);
    running.terminate();
    shop.runtime.block_on(async {
        shop.client.cluster().trim_log(shop.client.end().await.unwrap().end).await.unwrap()
    });

    // The slot of the copy sends the rows 1 and 2 again.
    shop.restore_data_dir_copy(false);
    shop.run_sql(&alternating_inserts_sql(4, 4, 1));
    shop.spawn_capture(&BOTH).assert_stops_with("the database's history has diverged");
    let _running = shop.start_capture(&[&BOTH[..], &["--accept-new-history"]].concat());
    for topic in topics {
        shop.assert_topic(topic, &["schema", "i 1", "i 2", "i 3", "new-history", "i 4"]);
    }
}

#[test]
fn prefix_can_neither_change_nor_be_shared() {
    let shop = CaptureEnv::open(&[ORDERS, ITEMS].concat());
    let running = shop.start_capture(&BOTH);
    shop.run_sql(&alternating_inserts_sql(1, 1, 1));
    shop.wait_for_records(2);
    running.terminate();
    shop.spawn_capture(&BOTH[..4])
        .assert_stops_with("has so far run with `--table orders --table items --topic-prefix shop`");
    shop.spawn_named("other", &BOTH).assert_stops_with("the capture shop already has the prefix shop");
    run_and_assert_success(&mut shop.capture_command(&["delete", "shop"]));
    shop.spawn_named("other", &BOTH).assert_stops_with("the topic shop.public.orders already has records");
    let _running = shop.start_capture(&BOTH);
    shop.assert_topic("shop.public.items", &["schema", "i 1", "new-history", "schema"]);
}

#[test]
fn capture_without_a_prefix_creates_no_topic() {
    let shop = CaptureEnv::open(ORDERS);
    let _running = shop.start_capture(&TABLE);
    shop.run_sql(
        "INSERT INTO orders VALUES (1); ALTER TABLE orders RENAME TO sales; INSERT INTO sales VALUES (2)",
    );
    shop.assert_records(&["i public.orders/1", "i public.sales/2"]);
    assert_eq!(shop.runtime.block_on(shop.client.topics().list("")).unwrap(), []);
}
