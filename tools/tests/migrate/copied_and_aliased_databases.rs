//! Tests of database identity: several databases behind one address, one database with two addresses, and copies.

use std::fs;

use super::{TTL, TestEnv, combined_output, expect_rejection, run_and_assert_success};

const SCRIPTS: [(&str, &str); 3] = [
    ("1_users.sql", "CREATE TABLE users (id int, old text);"),
    ("2_drop.up.sql", "-- requires: no instance below 42\nALTER TABLE users DROP COLUMN old;"),
    ("2_drop.down.sql", "ALTER TABLE users ADD COLUMN old text;"),
];

fn old_version_starts(env: &TestEnv) -> bool {
    env.runtime.block_on(async {
        let migrator = sequor_migrate_state::Migrator::new(&env.client().await, "shop");
        let Ok(lease) = migrator.register_app_instance(41, TTL).await else { return false };
        lease.revoke().await.is_ok()
    })
}

fn run_down(env: &TestEnv, database: &str) -> String {
    let output = env.migrate_command("down", database).output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));
    combined_output(&output)
}

#[test]
fn old_version_starts_only_if_every_database_supports_it() {
    let env = TestEnv::new(&SCRIPTS);
    let [shop, europe] = ["sqlite", "europe"].map(|name| env.databases.data_dir().join(name));
    let other_address = format!("sqlite:{}", europe.display());
    run_and_assert_success(&mut env.up_command("sqlite"));
    fs::rename(&shop, &europe).unwrap();
    let second = combined_output(&env.up_command("sqlite").output().unwrap());
    assert!(second.contains("is not the same database that previously had this address"), "{second}");
    assert!(run_down(&env, "sqlite").contains("versions below 42 still cannot start"));
    assert!(!old_version_starts(&env), "two databases have had one address");
    let ambiguous = env.migrate_command("unregister", "").arg(&shop).output().unwrap();
    assert!(
        combined_output(&ambiguous).contains("several databases have had this address"),
        "{}",
        combined_output(&ambiguous)
    );
    run_down(&env, &other_address);
    assert!(old_version_starts(&env), "one database has had two addresses");

    // Even the file's inode is the same, as with a clone from a disk image.
    run_and_assert_success(&mut env.up_command("sqlite"));
    let image = fs::read(&shop).unwrap();
    run_down(&env, "sqlite");
    fs::write(&shop, image).unwrap();
    assert_eq!(run_and_assert_success(&mut env.up_command("sqlite")), "nothing to do\n");
    assert!(!old_version_starts(&env), "the clone is detected");
    run_down(&env, "sqlite");

    for database in env.database_names() {
        run_and_assert_success(&mut env.up_command(&database));
        let url = env.url(&database);
        let copy = match &*database {
            "sqlite" => {
                fs::copy(&shop, shop.with_file_name("copy")).unwrap();
                format!("sqlite:{}", shop.with_file_name("copy").display())
            }
            "postgres" => {
                env.query(&database, "CREATE DATABASE copy TEMPLATE postgres;");
                format!("{}/copy", url.rsplit_once('/').unwrap().0)
            }
            _ => {
                let table = |name| {
                    format!("CREATE TABLE copy.{name} LIKE {name}; INSERT copy.{name} SELECT * FROM {name};")
                };
                env.query(
                    &database,
                    &format!("CREATE DATABASE copy; {}{}", table("users"), table("sequor_migrations")),
                );
                format!("mysql://root@localhost/copy?{}", url.split_once('?').unwrap().1)
            }
        };
        run_down(&env, &copy);
        assert!(!old_version_starts(&env), "only the copy of {database} has the column");
        run_down(&env, &database);
        assert!(old_version_starts(&env), "{database}");
    }
    env.shutdown();
}

#[test]
fn copy_does_not_rerun_a_renamed_script_or_revert_a_modified_one() {
    let insert = ("2_row.up.sql", "INSERT INTO users VALUES (1, '');");
    let env = TestEnv::new(&[SCRIPTS[0], insert, ("2_row.down.sql", "DELETE FROM users;")]);
    let shop = env.databases.data_dir().join("sqlite");
    let file = |name| env.dir.path().join(name);
    let copy = format!("sqlite:{}", shop.with_file_name("copy").display());
    run_and_assert_success(&mut env.up_command("sqlite"));
    fs::copy(&shop, shop.with_file_name("copy")).unwrap();
    run_down(&env, "sqlite");

    env.write_script("2_row.up.sql", "INSERT INTO users VALUES (2, '');");
    run_and_assert_success(&mut env.up_command("sqlite"));
    expect_rejection(&mut env.migrate_command("down", &copy), "2_row differs from the script that was run");
    run_down(&env, "sqlite");

    ["2_row.up.sql", "2_row.down.sql"].into_iter().for_each(|name| fs::remove_file(file(name)).unwrap());
    env.write_script("3_row.sql", insert.1);
    run_and_assert_success(&mut env.up_command("sqlite"));
    expect_rejection(&mut env.up_command(&copy), "3_row has the same text as 2_row");
    run_and_assert_success(env.migrate_command("unregister", "").arg(env.url("sqlite")));
    env.shutdown();
}

#[test]
fn old_version_does_not_overwrite_a_corrected_down_script() {
    let wrong = ("2_row.down.sql", "DELETE FROM users;");
    let env = TestEnv::new(&[SCRIPTS[0], ("2_row.up.sql", "INSERT INTO users VALUES (1, '');"), wrong]);
    run_and_assert_success(&mut env.up_command("sqlite"));
    env.query("sqlite", "INSERT INTO users VALUES (99, '');");
    env.write_script(wrong.0, "DELETE FROM users WHERE id = 1;");
    run_and_assert_success(env.migrate_command("publish", "").arg(env.dir.path()));
    env.write_script(wrong.0, wrong.1);
    assert!(
        combined_output(&env.up_command("sqlite").output().unwrap())
            .contains("differs from the published one, which is kept")
    );

    run_down(&env, "sqlite");
    assert_eq!(env.query("sqlite", "SELECT id FROM users;"), "99");
    env.shutdown();
}
