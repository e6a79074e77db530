//! `sequor retention`, and the default retention of a new cluster.

use std::fs;

use crate::{
    cluster::Cluster,
    topics::{assert_fails, run_ok},
};

fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn new_cluster_has_the_chosen_default_under_every_leader() {
    let mut cluster = Cluster::create("127.0.0.1");
    let listen = [0, 1, 2].map(|broker| cluster.address(broker)).join(",");
    let dir = cluster.path("made");
    fs::remove_dir_all(&dir).unwrap();
    cluster.run_ok(&["certs", "init", dir.to_str().unwrap(), "--listen", &listen, "--retention", "30d"]);
    (0..3).for_each(|broker| cluster.launch(broker));
    for broker in 1..=3 {
        run_ok(&cluster, "status --wait 1min", "");
        run_ok(&cluster, &format!("member transfer {broker}"), "");
        assert_eq!(single_spaced(&run_ok(&cluster, "retention list", "")), "scope retention default 30days");
    }
}

#[test]
fn shortening_shows_what_it_deletes_and_topics_show_the_source_of_their_retention() {
    let cluster = Cluster::start_single();
    let ok = |command: &str| single_spaced(&run_ok(&cluster, command, ""));
    for command in ["append", "append --topic account/1", "append --topic clicks"] {
        run_ok(&cluster, command, "a\nb\n");
    }
    ok("retention set forever --topic account/*");
    let all = "from forever to 1ms would delete up to 4 records";
    assert_fails(&cluster, ("retention set 1ms --default", ""), 2, all);
    assert!(ok("topic describe clicks").contains("forever (default)"));

    assert_fails(&cluster, ("retention set 7d --without-topic", ""), 2, "no record yet. Pass --yes");
    ok("retention set 7d --without-topic --yes");
    let shortened = ok("retention set 1ms --default --yes");
    assert!(shortened.contains("clicks 2") && shortened.contains("of 1 topic now"), "{shortened}");
    assert_eq!(ok("retention list"), "scope retention default 1ms account/* forever without topic 7days");
    assert!(ok("topic list").contains("forever (account/*)"));

    assert_fails(&cluster, ("retention unset --topic account/*", ""), 2, "up to 2 records");
    ok("topic alter account/1 --retention forever");
    ok("retention unset --topic account/* --yes");
    assert_fails(&cluster, ("topic alter account/1 --retention inherit", ""), 2, "up to 2 records");
    assert_fails(&cluster, ("topic alter account/1 --retention log", ""), 2, "`inherit`");
    assert!(ok("topic list").contains("forever (own)"));
    assert_eq!(ok("tail --topic account/1"), "a b");
}
