//! Runs the script of "From the log into a table" in `docs/groups-reference.md`.

use std::process::Command;

use sequor_test_support::{combined_output, python, require_program, run_and_assert_success};

use crate::cluster::Cluster;

fn documented_script() -> &'static str {
    let page = include_str!("../../docs/groups-reference.md");
    let section = page.split_once("### From the log into a table").unwrap().1;
    section.split("```").find_map(|block| block.strip_prefix("python\n")).unwrap()
}

#[test]
fn documented_script_stores_redelivered_records_once_and_rejects_another_cluster() {
    let sqlite = require_program("sqlite3");
    let cluster = Cluster::start_single();
    let query =
        |sql: &str| run_and_assert_success(Command::new(&sqlite).arg(cluster.path("copy.db")).arg(sql));
    // Each new group delivers the topic from its start, as if all acknowledgements were lost.
    let append_and_copy = |name: &str| {
        let append = ["append", "--producer", name, "--topic", "orders"];
        let (code, _, stderr) = cluster.run_with_input(&append, format!("{name}\n").as_bytes());
        assert_eq!(code, 0, "{stderr}");

        let mut copy = cluster.command(&["consumer", "run", name, "--topic", "orders", "--until-end"]);
        copy.args(["--", python(), "-c", documented_script()]);
        copy.current_dir(cluster.path("")).output().unwrap()
    };

    for name in ["first", "second"] {
        let copied = append_and_copy(name);
        assert!(copied.status.success(), "{copied:?}");
    }

    query("UPDATE position SET cluster = 'lost'");
    let rejected = append_and_copy("third");
    assert!(!rejected.status.success(), "{rejected:?}");
    assert!(combined_output(&rejected).contains("records of the cluster lost"), "{rejected:?}");
    assert_eq!(query("SELECT topic_offset, value FROM copies").trim(), "0|first\n1|second");
}
