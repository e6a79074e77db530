//! Tests of migration scripts in the cluster: their order, when they may change, and their events. Also tests values
//! that exceed the transaction size limit.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use sequor_client::{KeyRange, RangeQuery};
use sequor_jobs::CHUNKED_VALUE_BYTES_MAX;
use sequor_migrate_state::{MigrationEvent, MigrationScript, Migrator, MigratorError, RegisteredDatabase};
use sequor_sim::simulate;
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(10);

fn script(number: usize, up: &str) -> MigrationScript {
    MigrationScript { name: format!("{number:04}"), up: up.to_owned(), down: None }
}

fn database(id: u64) -> RegisteredDatabase {
    RegisteredDatabase { id, address: "db/shop".to_owned() }
}

#[test]
fn event_reader_returns_each_event_once() {
    simulate(1, 1, |cluster| async move {
        let migrator = Migrator::new(&cluster.client().await.unwrap(), "shop");
        let mut run = migrator.acquire_runner("host", TTL).await.unwrap();
        let done = |took_ms| MigrationEvent::Done { script: "a".into(), database: "b".into(), took_ms };
        run.record_event(done(1)).await.unwrap();
        let mut reader = migrator.event_reader().await.unwrap();
        for took_ms in [2, 3] {
            assert_eq!(reader.read_new_events().await.unwrap(), []);
            run.record_event(done(took_ms)).await.unwrap();
            let read = reader.read_new_events().await.unwrap();
            assert!(read.into_iter().map(|noted| noted.event).eq([done(took_ms)]));
        }
    });
}

#[test]
fn each_new_script_costs_one_transaction() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let kv = client.kv();
        let count = 100;
        let started = Instant::now();
        for number in 0..count {
            kv.put(format!("{number}"), "SELECT 1").await.unwrap();
        }

        let puts = started.elapsed();
        let started = Instant::now();
        let scripts: Vec<_> = (0..count).map(|number| script(number, "SELECT 1")).collect();
        assert_eq!(Migrator::new(&client, "shop").publish(&scripts).await.unwrap(), count);
        let took = started.elapsed();
        assert!(took < puts * 3 / 2, "{count} scripts took {took:?}, and as many keys {puts:?}");
    });
}

#[test]
fn events_are_timestamped_with_the_simulated_clock() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let migrator = Migrator::new(&client, "shop");
        sleep(Duration::from_secs(86_400)).await;
        let before_ms = client.wall_clock_ms();
        let mut run = migrator.acquire_runner("host", TTL).await.unwrap();
        run.record_event(MigrationEvent::Undone {
            script: "a".into(),
            database: "b".into(),
            reason: "c".into(),
        })
        .await
        .unwrap();
        let noted = migrator.events().await.unwrap();
        assert!((before_ms..=client.wall_clock_ms()).contains(&noted[0].at_ms), "{noted:?}");
    });
}

#[test]
fn started_script_can_change_only_after_a_correctable_failure() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let migrator = Migrator::new(&client, "shop");
        migrator.publish(&[script(1, "SELEKT 1")]).await.unwrap();
        let mut run = migrator.acquire_runner("host", TTL).await.unwrap();
        let migration = migrator.migrations().await.unwrap().remove(0);
        let corrected = [script(1, "SELECT 1")];

        run.record_script_started(&migration, &database(1), None).await.unwrap();
        run.record_script_failed(&migration, &database(1), "nobody knows".into(), false).await.unwrap();
        let rejected = migrator.publish(&corrected).await.unwrap_err();
        assert!(matches!(rejected, MigratorError::Changed { .. }), "{rejected}");

        run.record_in_doubt_resolution(&migration, &database(1), "it was not done".into(), true)
            .await
            .unwrap();
        assert_eq!(migrator.publish(&corrected).await.unwrap(), 0);
        assert_eq!(migrator.migrations().await.unwrap()[0].script, corrected[0]);
    });
}

#[test]
fn script_can_change_after_it_is_reverted_in_all_databases() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let migrator = Migrator::new(&client, "shop");
        migrator.publish(&[script(1, "SELECT 1")]).await.unwrap();

        let mut run = migrator.acquire_runner("host", TTL).await.unwrap();
        let migration = migrator.migrations().await.unwrap().remove(0);
        for database in [database(1), database(2)] {
            run.record_script_started(&migration, &database, None).await.unwrap();
            let script = "0001".to_owned();
            let database = database.to_string();
            run.record_event(MigrationEvent::Done { script, database, took_ms: 1 }).await.unwrap();
        }

        let changed = [script(1, "SELECT 2")];
        run.record_script_reverted(&migration, &database(1), "reverted").await.unwrap();
        let rejected = migrator.publish(&changed).await.unwrap_err().to_string();
        assert!(
            rejected.ends_with("changed after it had been run in db/shop (0000000000000002)"),
            "{rejected}"
        );

        run.record_script_reverted(&migration, &database(2), "the database is gone").await.unwrap();
        assert_eq!(migrator.publish(&changed).await.unwrap(), 0);
        assert_eq!(migrator.migrations().await.unwrap()[0].script, changed[0]);
    });
}

#[test]
fn script_can_exceed_the_transaction_size_limit() {
    simulate(1, 3, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let migrator = Migrator::new(&client, "shop");
        let keys = async || {
            let all = client
                .kv()
                .all(RangeQuery::new(KeyRange::prefix("\0migrate\0script\0shop\0")).keys_only())
                .await;
            all.unwrap().page.items.len()
        };
        let long = |fill: &str| fill.repeat(3 << 20);
        for up in [&*long("a"), &*long("b"), "SELECT 1"] {
            let scripts = [script(1, up), script(2, "SELECT 2")];
            migrator.publish(&scripts).await.unwrap();
            let read = migrator.migrations().await.unwrap().into_iter().map(|migration| migration.script);
            assert!(read.eq(scripts), "{} bytes", up.len());
        }
        assert_eq!(keys().await, 2, "replacing a script deletes its chunks");

        // Ten hosts publish the same script concurrently, as in a deployment.
        let scripts = [script(3, &long("c"))];
        let publishing = (0..10).map(|_| {
            let migrator = migrator.clone();
            let scripts = scripts.clone();
            tokio::spawn(async move { migrator.publish(&scripts).await.unwrap() })
        });
        let mut added = 0;
        for one in publishing.collect::<Vec<_>>() {
            added += one.await.unwrap();
        }
        assert_eq!(added, 1);
        assert_eq!(migrator.migrations().await.unwrap()[2].script, scripts[0]);

        let rejected =
            migrator.publish(&[script(4, &"d".repeat(CHUNKED_VALUE_BYTES_MAX))]).await.unwrap_err();
        assert!(rejected.to_string().contains("the script 0004 has"), "{rejected}");
    });
}

#[test]
fn whitespace_around_the_name_selects_the_same_migration_set() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        Migrator::new(&client, "shop \n").publish(&[script(1, "up")]).await.unwrap();
        assert_eq!(Migrator::new(&client, "shop").migrations().await.unwrap().len(), 1);
    });
}
