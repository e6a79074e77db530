//! A database that has lost something, or a slot that has: the capture stops, says so, and goes on when it is told to.

use rustix::process::Signal;

use super::{ORDERS, Shop, TABLE, wait_for};

const ACCEPT: [&str; 3] = ["--table", "orders", "--accept-new-history"];
const NEW_HISTORY: &str = "new-history - {";
/// WAL that has nothing for the capture.
const NOISE: &str = "CREATE TABLE noise AS SELECT generate_series(1, 20000);";

impl Shop {
    /// Has a capture read what this SQL does, so that the log has so many records.
    fn read(&self, sql: &str, count: usize) {
        let running = self.run(&TABLE);
        self.sql(sql);
        self.records(count);
        running.end();
    }

    /// Copies the server's disk. The slot there has not heard of order 1, which is in the table.
    fn with_copy() -> Option<Self> {
        let mut shop = Self::open(ORDERS)?;
        shop.run(&TABLE).end();
        shop.sql("INSERT INTO orders VALUES (1)");
        shop.stop(Signal::QUIT);
        shop.shell("cp -a data copy");
        shop.start();
        Some(shop)
    }

    fn put_copy_back(&mut self, as_standby: bool) {
        self.stop(Signal::QUIT);
        self.shell(&format!("rm -r data; mv copy data; ! {as_standby} || touch data/standby.signal"));
        self.start();
    }
}

#[test]
fn a_disk_that_was_put_back_is_noticed_at_once() {
    let Some(mut shop) = Shop::with_copy() else { return };
    shop.read(&format!("{NOISE} INSERT INTO orders VALUES (2)"), 2);
    shop.put_copy_back(false);
    shop.spawn(&TABLE).stops("the database has another history: its WAL ends at");
    shop.sql(&format!("INSERT INTO orders VALUES (3); {NOISE} INSERT INTO noise SELECT * FROM noise"));
    shop.spawn(&TABLE).stops("its WAL ends at");
    let _running = shop.run(&ACCEPT);
    shop.expect(&["i public.orders/1", "i public.orders/2", NEW_HISTORY, "i public.orders/3"]);
}

#[test]
fn a_disk_that_was_put_back_is_noticed_after_its_wal_has_grown_again() {
    let Some(mut shop) = Shop::with_copy() else { return };
    shop.read("INSERT INTO orders VALUES (2)", 2);
    shop.put_copy_back(false);
    // It takes the LSN of order 2.
    shop.sql(&format!("INSERT INTO orders VALUES (3); {NOISE} INSERT INTO orders VALUES (4)"));
    shop.spawn(&TABLE).stops("its WAL has something else in that place");
    let running = shop.run(&ACCEPT);
    shop.expect(&[
        "i public.orders/1",
        "i public.orders/2",
        NEW_HISTORY,
        "i public.orders/3",
        "i public.orders/4",
    ]);
    // The consent was for that one event.
    shop.sql("ALTER PUBLICATION sequor_shop DROP TABLE orders");
    running.stops("the publication sequor_shop was altered");
}

#[test]
fn a_fail_over_goes_on_if_the_standby_has_all_that_the_log_has() {
    let Some(mut shop) = Shop::with_copy() else { return };
    shop.read(NOISE, 1);
    shop.put_copy_back(true);
    let mut running = shop.spawn(&TABLE);
    running.hear("this server is a standby");
    shop.sql("SELECT pg_promote(); INSERT INTO orders VALUES (2)");
    shop.expect(&["i public.orders/1", "i public.orders/2"]);
    assert_eq!(shop.standing().capture.position.unwrap().timeline, 2);
}

#[test]
fn a_fail_over_to_a_standby_that_was_behind_stops_the_capture() {
    let Some(mut shop) = Shop::with_copy() else { return };
    shop.read("INSERT INTO orders VALUES (2)", 2);
    shop.put_copy_back(true);
    shop.sql("SELECT pg_promote(); INSERT INTO orders VALUES (3)");
    shop.spawn(&TABLE).stops("it has left the timeline 1 at");
    let _running = shop.run(&ACCEPT);
    shop.expect(&["i public.orders/1", "i public.orders/2", NEW_HISTORY, "i public.orders/3"]);
}

#[test]
fn a_slot_that_lacks_changes_stops_the_capture() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    shop.read("INSERT INTO orders VALUES (0)", 1);
    let lose = "ALTER SYSTEM SET max_slot_wal_keep_size = 0; SELECT pg_reload_conf(); CREATE TABLE a (); \
                SELECT pg_switch_wal(); CREATE TABLE b (); SELECT pg_switch_wal(); CHECKPOINT; CHECKPOINT";
    let harms = [
        // That is how a log looks that was restored from a backup.
        ("SELECT pg_replication_slot_advance('sequor_shop', pg_current_wal_lsn())", "is ahead of the log"),
        ("SELECT pg_drop_replication_slot('sequor_shop')", "is gone"),
        (lose, "has given the slot sequor_shop up"),
    ];
    let mut expected = vec!["i public.orders/0".to_owned()];
    for (id, (harm, told)) in (1..).zip(harms) {
        wait_for("a free slot", || {
            (shop.sql("SELECT active FROM pg_replication_slots") == "f").then_some(())
        });
        shop.sql(&format!("INSERT INTO orders VALUES (-{id}); {harm}"));
        shop.spawn(&TABLE).stops(told);
        assert!(shop.standing().capture.gap.unwrap().what.contains("(the last one in the log is of 20"));
        let running = shop.run(&ACCEPT);
        shop.sql(&format!("INSERT INTO orders VALUES ({id})"));
        expected.extend([NEW_HISTORY.to_owned(), format!("i public.orders/{id}")]);
        shop.expect(&expected.iter().map(String::as_str).collect::<Vec<_>>());
        running.end();
    }
}

#[test]
fn a_publication_that_was_made_anew_stops_the_capture() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    shop.run(&TABLE).end();
    shop.sql(
        "INSERT INTO orders VALUES (1); DROP PUBLICATION sequor_shop; INSERT INTO orders VALUES (2);
         CREATE PUBLICATION sequor_shop FOR TABLE orders",
    );
    shop.spawn(&TABLE).stops("was altered or made anew");
    let mut expected = vec![NEW_HISTORY, "i public.orders/1", "i public.orders/3"];
    if shop.version() < 18 {
        shop.spawn(&ACCEPT).stops("cannot be read beyond it");
        expected.insert(2, NEW_HISTORY);
    }
    let _running = shop.run(&ACCEPT);
    shop.sql("INSERT INTO orders VALUES (3)");
    shop.expect(&expected);
}

#[test]
fn a_table_that_takes_the_name_of_another_one_stops_the_capture() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    let running = shop.run(&TABLE);
    shop.sql(&format!(
        "BEGIN; INSERT INTO orders VALUES (1); ALTER TABLE orders RENAME TO old; {ORDERS} COMMIT"
    ));
    running.stops("another table has taken the name");
    let _running = shop.run(&ACCEPT);
    shop.sql("INSERT INTO old VALUES (9); INSERT INTO orders VALUES (2)");
    let ids: Vec<_> = shop.records(3).iter().filter_map(|record| record.key.clone()).collect();
    assert_eq!(ids, ["public.orders/1", "public.orders/2"]);
}

#[test]
fn what_the_stream_would_lack_or_cannot_say_stops_the_capture() {
    let Some(shop) = Shop::open(ORDERS) else { return };
    shop.read("INSERT INTO orders VALUES (1)", 1);
    shop.sql("CREATE TABLE heir () INHERITS (orders)");
    shop.spawn(&TABLE).stops("a part that is unlogged or inherits");
    shop.spawn(&ACCEPT).stops("other tables inherit from public.orders");
    shop.sql("DROP TABLE heir");
    let running = shop.run(&ACCEPT);
    shop.sql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()");
    running.stops("commits would count the capture as a standby");
    shop.sql("ALTER SYSTEM RESET synchronous_standby_names; SELECT pg_reload_conf()");

    // That is how a cluster looks whose backup is older than the capture.
    super::ok(&mut shop.capture(&["delete", "shop", "--without-database"]));
    shop.spawn(&TABLE).stops("somebody has read the slot sequor_shop before");
    let _running = shop.run(&ACCEPT);
    assert_eq!(shop.records(3).iter().filter(|it| super::header(it, "op") == "new-history").count(), 2);
}
