//! Which database is which: behind one address, by two addresses, and as a copy.

use std::fs;

use super::{Place, TTL, ok, refused, said};

const SCRIPTS: [(&str, &str); 3] = [
    ("1_users.sql", "CREATE TABLE users (id int, old text);"),
    ("2_drop.up.sql", "-- requires: no instance below 42\nALTER TABLE users DROP COLUMN old;"),
    ("2_drop.down.sql", "ALTER TABLE users ADD COLUMN old text;"),
];

fn old_version_starts(place: &Place) -> bool {
    place.runtime.block_on(async {
        let migrator = sequor_jobs::Migrator::new(&place.client().await, "shop");
        let Ok(lease) = migrator.instance(41, TTL).await else { return false };
        lease.revoke().await.is_ok()
    })
}

fn down(place: &Place, database: &str) -> String {
    let output = place.migrate("down", database).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    said(&output)
}

#[test]
fn an_old_version_starts_only_if_each_database_has_what_it_needs() {
    let place = Place::new(&SCRIPTS);
    let [shop, europe] = ["sqlite", "europe"].map(|name| place.databases.place().join(name));
    let other_address = format!("sqlite:{}", europe.display());
    ok(&mut place.up("sqlite"));
    fs::rename(&shop, &europe).unwrap();
    let second = said(&place.up("sqlite").output().unwrap());
    assert!(second.contains("is another database than the one that had this address"), "{second}");
    assert!(down(&place, "sqlite").contains("versions below 42 still cannot start"));
    assert!(!old_version_starts(&place), "two databases have had one address");
    let unclear = place.migrate("forget", "").arg(&shop).output().unwrap();
    assert!(said(&unclear).contains("several databases have had this address"), "{}", said(&unclear));
    down(&place, &other_address);
    assert!(old_version_starts(&place), "one database has had two addresses");

    // Even the file is the same, as in the image of a disk.
    ok(&mut place.up("sqlite"));
    let image = fs::read(&shop).unwrap();
    down(&place, "sqlite");
    fs::write(&shop, image).unwrap();
    assert_eq!(ok(&mut place.up("sqlite")), "nothing to do\n");
    assert!(!old_version_starts(&place), "a twin has shown itself");
    down(&place, "sqlite");

    for database in place.names() {
        ok(&mut place.up(&database));
        let url = place.url(&database);
        let copy = match &*database {
            "sqlite" => {
                fs::copy(&shop, shop.with_file_name("copy")).unwrap();
                format!("sqlite:{}", shop.with_file_name("copy").display())
            }
            "postgres" => {
                place.ask(&database, "CREATE DATABASE copy TEMPLATE postgres;");
                format!("{}/copy", url.rsplit_once('/').unwrap().0)
            }
            _ => {
                let table = |name| {
                    format!("CREATE TABLE copy.{name} LIKE {name}; INSERT copy.{name} SELECT * FROM {name};")
                };
                place.ask(
                    &database,
                    &format!("CREATE DATABASE copy; {}{}", table("users"), table("sequor_migrations")),
                );
                format!("mysql://root@localhost/copy?{}", url.split_once('?').unwrap().1)
            }
        };
        down(&place, &copy);
        assert!(!old_version_starts(&place), "only the copy of {database} has the column");
        down(&place, &database);
        assert!(old_version_starts(&place), "{database}");
    }
    place.end();
}

#[test]
fn a_copy_runs_no_script_again_and_takes_none_back_that_it_has_with_another_text() {
    let insert = ("2_row.up.sql", "INSERT INTO users VALUES (1, '');");
    let place = Place::new(&[SCRIPTS[0], insert, ("2_row.down.sql", "DELETE FROM users;")]);
    let (shop, file) = (place.databases.place().join("sqlite"), |name| place.folder.path().join(name));
    let copy = format!("sqlite:{}", shop.with_file_name("copy").display());
    ok(&mut place.up("sqlite"));
    fs::copy(&shop, shop.with_file_name("copy")).unwrap();
    down(&place, "sqlite");

    place.write("2_row.up.sql", "INSERT INTO users VALUES (2, '');");
    ok(&mut place.up("sqlite"));
    refused(&mut place.migrate("down", &copy), "2_row is not the script that was run");
    down(&place, "sqlite");

    ["2_row.up.sql", "2_row.down.sql"].into_iter().for_each(|name| fs::remove_file(file(name)).unwrap());
    place.write("3_row.sql", insert.1);
    ok(&mut place.up("sqlite"));
    refused(&mut place.up(&copy), "3_row has the text of 2_row");
    ok(place.migrate("forget", "").arg(place.url("sqlite")));
    place.end();
}

#[test]
fn an_old_version_does_not_put_back_a_way_back_that_was_mended() {
    let wrong = ("2_row.down.sql", "DELETE FROM users;");
    let place = Place::new(&[SCRIPTS[0], ("2_row.up.sql", "INSERT INTO users VALUES (1, '');"), wrong]);
    ok(&mut place.up("sqlite"));
    place.ask("sqlite", "INSERT INTO users VALUES (99, '');");
    place.write(wrong.0, "DELETE FROM users WHERE id = 1;");
    ok(place.migrate("publish", "").arg(place.folder.path()));
    place.write(wrong.0, wrong.1);
    assert!(said(&place.up("sqlite").output().unwrap()).contains("is not the published one, which stays"));
    down(&place, "sqlite");
    assert_eq!(place.ask("sqlite", "SELECT id FROM users;"), "99");
    place.end();
}
