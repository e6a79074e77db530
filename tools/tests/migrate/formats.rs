//! Runs the examples of `tools/migrate/formats.toml`, and checks the page that is generated from them.

use std::{collections::BTreeMap, fs, path::Path};

use sequor_test_support::{combined_output, run_and_assert_success};
use serde::Deserialize;
use snapbox::Data;

use super::TestEnv;
use crate::help::golden_assert;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tool {
    name: String,
    files: BTreeMap<String, String>,
    #[serde(rename = "case")]
    cases: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    feature: String,
    behaviour: String,
    files: BTreeMap<String, String>,
    #[serde(default)]
    placeholders: BTreeMap<String, String>,
    rejected_at: Option<String>,
    rows: Option<String>,
    rows_after_down: Option<String>,
}

fn tools() -> Vec<Tool> {
    let mut table: toml::Table = include_str!("../../migrate/formats.toml").parse().unwrap();
    table.remove("tool").unwrap().try_into().unwrap()
}

fn write_files(files: impl Iterator<Item = (impl AsRef<Path>, impl AsRef<[u8]>)>) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    dir
}

#[test]
fn each_feature_of_other_tools_is_honoured_or_rejected_before_anything_runs() {
    let env = TestEnv::with_postgres(&[]);
    let tools = tools();
    let cases = tools.iter().flat_map(|tool| tool.cases.iter().map(move |case| (tool, case)));
    for (number, (tool, case)) in cases.enumerate() {
        let label = format!("{}: {}", tool.name, case.feature);
        let dir = write_files(tool.files.iter().chain(&case.files));
        let migrate = |subcommand| {
            let mut command = env.migrate_command(subcommand, "postgres");
            command.env("SEQUOR_MIGRATIONS", format!("case-{number}"));
            command
                .args(case.placeholders.iter().map(|(name, value)| format!("--placeholder={name}={value}")));
            command
        };

        if let Some(location) = &case.rejected_at {
            for flags in [&["--dry-run"][..], &[]] {
                let output = migrate("up").arg(dir.path()).args(flags).output().unwrap();
                let text = combined_output(&output);
                assert!(output.status.code() == Some(2) && text.contains(location), "{label}: {text}");
            }
            let tables =
                env.query("postgres", "SELECT tablename FROM pg_tables WHERE schemaname = 'public';");
            assert_eq!(tables, "", "{label}");
            continue;
        }

        let rows = || Some(env.query("postgres", "SELECT string_agg(v, ' ' ORDER BY id) FROM t;"));
        run_and_assert_success(migrate("up").arg(dir.path()));
        assert_eq!(rows(), case.rows, "{label}");
        if case.rows_after_down.is_some() {
            run_and_assert_success(&mut migrate("down"));
            assert_eq!(rows(), case.rows_after_down, "{label}");
        }
        env.query("postgres", "DROP TABLE t, sequor_migrations;");
    }
    env.shutdown();
}

#[test]
fn new_script_has_the_format_of_the_newest() {
    for (files, created, text) in [
        (&[][..], "0001_add_paid_at.sql", ""),
        (&[("09_a.up.sql", ""), ("09_a.down.sql", "")], "10_add_paid_at.up.sql 10_add_paid_at.down.sql", ""),
        (
            &[("V1__a.sql", ""), ("U1__a.sql", ""), ("R__b.sql", "")],
            "V2__add_paid_at.sql U2__add_paid_at.sql",
            "",
        ),
        (&[("0_init/migration.sql", "")], "1_add_paid_at/migration.sql", ""),
        (&[("1_a.sql", "-- +goose Up")], "2_add_paid_at.sql", "-- +goose Up\n\n-- +goose Down\n"),
    ] {
        let dir = write_files(files.iter().copied());
        let mut new = crate::cluster::subcommand("migrate");
        let output = run_and_assert_success(new.args(["new", ".", "add paid_at"]).current_dir(&dir));

        assert_eq!(output.replace("./", "").lines().collect::<Vec<_>>().join(" "), created);
        for path in output.lines() {
            assert_eq!(fs::read_to_string(dir.path().join(path)).unwrap(), text);
        }
    }
}

/// `SEQUOR_GOLDEN=write` rewrites the page's tables.
#[test]
fn documentation_lists_each_feature() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/migration-formats.md");
    let page = fs::read_to_string(&path).unwrap();

    let mut expected = page.split("\n## ").next().unwrap().to_owned();
    for tool in tools() {
        expected += &format!("\n## {}\n\n| feature | behaviour |\n|---|---|\n", tool.name);
        for case in tool.cases {
            let verdict = if case.rejected_at.is_some() { "**Rejected.** " } else { "" };
            expected += &format!("| {} | {verdict}{} |\n", case.feature, case.behaviour);
        }
    }
    golden_assert().eq(expected, Data::read_from(&path, None).raw());
}
