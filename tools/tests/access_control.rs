//! ACL tests against broker processes.

use std::process::Output;

use sequor_client::protocol::AclRule;

use crate::cluster::{Cluster, sequor};

/// Runs a command as the client with this name.
fn run_as(cluster: &Cluster, client: &str, args: &[&str]) -> Output {
    let context = cluster.path(&format!("made/{client}.toml"));
    sequor().arg("--context").arg(context).args(args).current_dir(cluster.path(".")).output().unwrap()
}

fn exit_code_as(cluster: &Cluster, client: &str, args: &[&str]) -> i32 {
    run_as(cluster, client, args).status.code().unwrap()
}

/// Returns whether the rule `granted` gives all permissions of the rule `wanted`.
fn implies(granted: &str, wanted: &str) -> bool {
    let permissions = |rule: &str| rule.parse::<AclRule>().unwrap().permissions();
    permissions(wanted)
        .iter()
        .all(|wanted| permissions(granted).iter().any(|granted| granted.implies(wanted)))
}

/// A consumer command that acknowledges each record.
const ACK: [&str; 4] = ["--", "sed", "-u", r#"s/^{"offset":\([0-9]*\),.*/{"ack":\1}/"#];

/// For each kind of ACL rule, a command that needs it.
const COMMANDS: [(&str, &[&str]); 22] = [
    ("append log", &["append", "line"]),
    ("append producer:billing/*", &["append", "--producer", "billing/1", "line"]),
    ("read log", &["tail", "--from", "start", "-n", "1"]),
    ("manage topic:orders", &["topic", "create", "orders", "--retention", "forever"]),
    ("append topic:orders", &["append", "--topic", "orders", "line"]),
    ("manage topic:orders", &["topic", "trim", "orders", "--before", "1"]),
    ("read state", &["topic", "list"]),
    ("write keys:invoices/", &["kv", "put", "invoices/1", "open"]),
    ("read keys:invoices/", &["kv", "get", "invoices/1"]),
    ("write keys:invoices/", &["kv", "del", "invoices/1"]),
    ("lock deploy", &["lock", "deploy", "--", "true"]),
    ("lock deploy*", &["elect", "deploy-eu", "--", "true"]),
    ("ids orders", &["ids", "allocate", "orders"]),
    ("group mail", &["consumer", "run", "mail", "--until-end", ACK[0], ACK[1], ACK[2], ACK[3]]),
    (
        "group pay",
        &["consumer", "run", "pay", "--partitions", "3", "--until-end", ACK[0], ACK[1], ACK[2], ACK[3]],
    ),
    ("job close", &["run", "close.toml", "--id", "1"]),
    ("once bills/*", &["once", "bills/7", "--", "true"]),
    ("reboot-lock fleet", &["reboot-lock", "take", "--fleet", "fleet"]),
    ("manage cron nightly", &["cron", "add", "nightly", "0 3 * * *", "--", "true"]),
    ("read state", &["producer", "list"]),
    ("read state", &["access", "history"]),
    ("admin", &["trim", "--before", "0", "--yes"]),
];

#[test]
fn each_command_needs_its_own_acl_rule_and_no_other() {
    let mut cluster = Cluster::start();
    std::fs::write(cluster.path("line"), "a line\n").unwrap();
    std::fs::write(
        cluster.path("close.toml"),
        "name = \"close\"\n[[step]]\nname = \"pay\"\ncommand = [\"true\"]\nretry_on = \"any\"\n",
    )
    .unwrap();
    for client in ["billing", "shipping"] {
        let created =
            sequor().args(["certs", "add-client"]).arg(cluster.path("made")).arg(client).output().unwrap();
        assert!(created.status.success(), "{created:?}");
    }
    let others: Vec<_> = COMMANDS.iter().map(|(rule, _)| *rule).filter(|rule| *rule != "admin").collect();
    for (rule, args) in COMMANDS {
        let rejected = run_as(&cluster, "billing", args);
        assert_eq!(rejected.status.code(), Some(6), "{args:?} without a rule");
        // These commands open a session first, which shows nothing about the rules that they need.
        if matches!(args, ["lock", ..] | ["append", "--topic", ..]) {
            let stderr = String::from_utf8(rejected.stderr).unwrap();
            assert!(stderr.contains("`sequor access explain billing -- COMMAND`"), "{stderr}");
        }
        // Skip rules that also imply the rule under test.
        let is_unrelated =
            |other: &&&str| !(implies(other, rule) || rule == "lock deploy" && other.starts_with("lock"));
        let others: Vec<_> = others.iter().filter(is_unrelated).copied().collect();
        cluster.run_ok(&["access", "grant", "shipping", &others.join(",")]);
        assert_eq!(cluster.run(&["access", "explain", "shipping", rule]).status.code(), Some(6), "{rule}");
        let rejected = run_as(&cluster, "shipping", args);
        assert_eq!(rejected.status.code(), Some(6), "{args:?} with {others:?}: {rejected:?}");
        let stderr = String::from_utf8(rejected.stderr).unwrap();
        assert_eq!(stderr.contains("sequor access grant shipping '"), rule != "admin", "{stderr}");
        cluster.run_ok(&["access", "revoke", "shipping", "--all"]);

        // The rule that `explain` names is sufficient.
        let explained = cluster.run(&[&["access", "explain", "billing", "--"], args].concat());
        let stderr = String::from_utf8(explained.stderr).unwrap();
        let rule = match explained.status.code() {
            Some(6) => stderr.split('`').nth(1).unwrap(),
            _ => {
                assert_eq!(args[0], "run", "the rule should be derivable from the arguments: {stderr}");
                let known = stderr.split_once("Supported commands: ").unwrap().1.trim_end();
                let is_covered =
                    |known: &&str| COMMANDS.iter().any(|(_, args)| args.join(" ").starts_with(known));
                assert_eq!(
                    known.split(", ").find(|known| !is_covered(known)),
                    None,
                    "this test covers every supported command"
                );
                rule
            }
        };
        cluster.run_ok(&["access", "grant", "billing", rule]);
        for rule in rule.split(", ") {
            cluster.run_ok(&["access", "explain", "billing", rule]);
        }
        let done = run_as(&cluster, "billing", args);
        assert!(done.status.success(), "{args:?} with `{rule}`: {done:?}");
        cluster.run_ok(&["access", "revoke", "billing", "--all"]);
    }

    // Granting or revoking rules must fail or warn if the client's resulting access would differ from what the
    // administrator expects.
    for (args, code) in [
        (["revoke", "biling", "--all"], 3),
        (["revoke", "admin", "--all"], 2),
        (["grant", "billing", "locks deploy"], 2),
        (["grant", "billing ", "read log"], 2),
        (["grant", "billing", "read keys:invoices/*"], 2),
        (["grant", "billing", "limit requests:10/s, limit requests:20/s"], 2),
    ] {
        let rejected = cluster.run(&[&["access"][..], &args].concat());
        assert_eq!(rejected.status.code(), Some(code), "{args:?}: {rejected:?}");
    }
    let all_keys = cluster.run(&["access", "grant", "billing", "read keys:*"]);
    let stderr = String::from_utf8(all_keys.stderr).unwrap();
    assert!(stderr.ends_with(": write `read keys:`\n"), "{stderr}");
    cluster.run_ok(&["access", "grant", "billing", "read topic:mail, read log"]);
    let revoked = cluster.run(&["access", "revoke", "billing", "read topic:mail"]);
    let stderr = String::from_utf8(revoked.stderr).unwrap();
    assert!(stderr.contains("billing still has `read topic:mail` through `read log`"), "{stderr}");
    cluster.run_ok(&["access", "revoke", "billing", "--all"]);

    // If a quota prevents a client from acquiring a lock, the error names the quota, not other holders.
    cluster.run_ok(&["access", "grant", "billing", "lock deploy, limit leases:1"]);
    let limited = run_as(&cluster, "billing", &["--request-timeout", "5s", "lock", "deploy", "--", "true"]);
    let stderr = String::from_utf8(limited.stderr).unwrap();
    assert_eq!(limited.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("`limit leases:1`") && !stderr.contains("other clients are waiting"), "{stderr}");
    cluster.run_ok(&["access", "revoke", "billing", "--all"]);

    // The rules survive a leader change and a restart of all brokers.
    cluster.run_ok(&["access", "grant", "billing", "write keys:invoices/, read log"]);
    let allowed = ["kv", "put", "invoices/2", "open"];
    let rejected = ["kv", "put", "orders/2", "open"];
    let assert_rules_apply = |cluster: &Cluster| {
        assert_eq!(exit_code_as(cluster, "billing", &allowed), 0);
        assert_eq!(exit_code_as(cluster, "billing", &rejected), 6);
    };
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    assert_rules_apply(&cluster);
    cluster.launch(leader);
    cluster.wait_until_converged();
    cluster.restart_all([0, 1, 2]);
    assert_rules_apply(&cluster);
    let listed = String::from_utf8(cluster.run_ok(&["access", "list", "-o", "json"])).unwrap();
    assert_eq!(listed.lines().count(), 2, "{listed}");
    assert!(listed.contains(r#"{"client":"billing","rule":"write keys:invoices/"}"#), "{listed}");

    // The audit log survives restarts too. It has each change once, with the client that made it.
    cluster.run_ok(&["access", "grant", "ops", "admin"]);
    let created =
        sequor().args(["certs", "add-client"]).arg(cluster.path("made")).arg("ops").output().unwrap();
    assert!(created.status.success(), "{created:?}");
    assert_eq!(exit_code_as(&cluster, "ops", &["access", "revoke", "billing", "read log"]), 0);
    let newest =
        String::from_utf8(cluster.run_ok(&["access", "history", "--limit", "2", "-o", "json"])).unwrap();
    let changes: Vec<_> =
        newest.lines().map(|line| line.split_once(r#","client":"#).expect("each has a client").1).collect();
    let given = r#""admin","change":"rule granted","target":"ops: admin","impersonator":null}"#;
    let taken = r#""ops","change":"rule revoked","target":"billing: read log","impersonator":null}"#;
    assert_eq!(changes, [given, taken]);
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    let since = ["access", "history", "--since", "1h", "-o", "json"];
    let all = String::from_utf8(cluster.run_ok(&since)).unwrap();
    assert!(all.ends_with(&newest), "{all}");
    let once = all
        .lines()
        .filter(|line| line.ends_with(r#""target":"billing: write keys:invoices/","impersonator":null}"#));
    assert_eq!(once.count(), 1, "{all}");
    cluster.launch(leader);
    cluster.wait_until_converged();

    // A lost administrator key can be replaced by issuing a new certificate with the CA's key.
    let created =
        sequor().args(["certs", "add-client"]).arg(cluster.path("made")).arg("admin").output().unwrap();
    assert!(created.status.success(), "{created:?}");
    assert_eq!(exit_code_as(&cluster, "admin", &["access", "list"]), 0);
}

#[test]
fn client_with_topic_rules_reads_and_consumes_only_its_topic() {
    let cluster = Cluster::start_single();
    assert!(
        sequor()
            .args(["certs", "add-client"])
            .arg(cluster.path("made"))
            .arg("shop")
            .output()
            .unwrap()
            .status
            .success()
    );

    cluster.run_ok(&["access", "grant", "shop", "read topic:orders/*, group billing"]);
    for topic in ["orders/eu", "salaries"] {
        assert_eq!(cluster.run_with_input(&["append", "--topic", topic], b"1\n").0, 0);
    }

    for (source, code) in [
        (&["--topic", "orders/eu"][..], 0),
        (&["--topic", "salaries"], 6),
        (&["--topic", "orders/*"], 0),
        (&["--topic", "o*"], 6),
        (&[], 6),
    ] {
        assert_eq!(exit_code_as(&cluster, "shop", &[&["tail"], source].concat()), code, "{source:?}");
        let consume = [&["consumer", "run", "billing", "--until-end"], source, &ACK].concat();
        assert_eq!(exit_code_as(&cluster, "shop", &consume), code, "{source:?}");
        assert_eq!(cluster.run(&["consumer", "delete", "billing", "--yes"]).status.success(), code == 0);
    }
}

/// Starts a cluster with the client `bob`, which has these rules.
fn cluster_with_bob(rules: &str) -> Cluster {
    let cluster = Cluster::start_single();
    cluster.run_ok(&["certs", "add-client", cluster.path("made").to_str().unwrap(), "bob"]);
    cluster.run_ok(&["access", "grant", "bob", rules]);
    cluster
}

#[test]
fn denied_consumer_stores_no_group() {
    let cluster = cluster_with_bob("group h");
    cluster.run_ok(&["topic", "create", "secret"]);
    for flags in [&["--topic", "secret"][..], &["--topic", "secret", "--partitions", "2"], &[]] {
        assert_eq!(exit_code_as(&cluster, "bob", &[&["consumer", "run", "h"], flags, &ACK].concat()), 6);
    }
    assert_eq!(cluster.run_ok(&["consumer", "list", "-o", "json"]), b"");
}

#[test]
fn denied_change_of_an_object_advises_a_rule_that_suffices() {
    let cluster = cluster_with_bob("lock other");
    cluster.run_ok(&["ids", "create", "n"]);
    assert_eq!(cluster.run_with_input(&["append"], b"1\n").0, 0);
    cluster.run_ok(&[&["consumer", "run", "g", "--until-end"][..], &ACK].concat());
    for (command, rule) in [
        ("cron add c @daily -- true", "manage cron c"),
        ("cron add c @hourly --replace -- true", "manage cron c"),
        ("cron pause c", "manage cron c"),
        ("cron resume c", "manage cron c"),
        ("cron remove c", "manage cron c"),
        ("ids alter n --max 99", "manage ids n"),
        ("ids delete n --yes", "manage ids n"),
        ("consumer delete g --yes", "manage group g"),
    ] {
        let args: Vec<_> = command.split(' ').collect();
        let stderr = String::from_utf8(run_as(&cluster, "bob", &args).stderr).unwrap();
        assert!(stderr.contains(&format!("`sequor access grant bob '{rule}'`")), "{command}: {stderr}");
        cluster.run_ok(&["access", "grant", "bob", rule]);
        assert_eq!(exit_code_as(&cluster, "bob", &args), 0, "{command}");
        cluster.run_ok(&["access", "revoke", "bob", rule]);
    }
}

#[test]
fn only_an_administrator_lowers_an_id_sequence() {
    let cluster = cluster_with_bob("manage ids n");
    for (command, code) in [
        ("ids create n --start 10", 0),
        ("ids allocate n --start 20 --idempotency-key k", 0),
        ("ids allocate n --gapless", 0),
        ("ids alter n --start 30 --max 99", 0),
        ("ids alter n --start 0 --allow-reuse", 6),
        ("ids delete n --yes", 0),
        ("ids create n --start 0 --allow-reuse", 6),
    ] {
        assert_eq!(exit_code_as(&cluster, "bob", &command.split(' ').collect::<Vec<_>>()), code, "{command}");
    }
    assert_eq!(cluster.run_ok(&["ids", "allocate", "n"]), b"30\n");
}
