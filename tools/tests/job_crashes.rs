//! Jobs whose runners and brokers are killed at random moments. Their effects are counted in a database and in a file.
//!
//! `SEQUOR_TEST_ROUNDS=100` runs the long version. `SEQUOR_TEST_SEED` changes the kill times.

use std::{
    fs,
    process::{Child, Stdio},
    thread::sleep,
    time::Duration,
};

use sequor_test_support::databases::Databases;

use crate::cluster::{Cluster, env_number_or, wait_for};

/// A seeded pseudo-random number generator.
struct Lcg(u64);

impl Lcg {
    fn next_below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

const JOB: &str = r#"
name = "close"
[[step]]
name = "export"
command = ["sh", "-c", "echo $ROUND >> exported; echo $ROUND"]
retry_on = "any"
[[step]]
name = "pay"
needs = ["export"]
command = ["sh", "-c", "exec sh $DATABASE < pay-$(cat $SEQUOR_RESULT_EXPORT)"]
grace = "200ms"
check = ["sh", "-c", "echo \"SELECT 'paid' FROM payments WHERE round = $(cat $SEQUOR_RESULT_EXPORT);\" | sh $DATABASE | grep paid"]
[[step]]
name = "tell"
needs = ["pay"]
command = ["sh", "-c", "echo $ROUND >> told"]
retry_on = "any"
"#;

#[test]
fn payment_is_made_once_whichever_process_is_killed() {
    let databases = Databases::start();
    let mut cluster = Cluster::start();
    cluster.wait_for_leader();
    let dir = cluster.path("job");
    let rounds = env_number_or("SEQUOR_TEST_ROUNDS", 3);
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("job.toml"), JOB).unwrap();

    let mut rng = Lcg(env_number_or("SEQUOR_TEST_SEED", 1));
    for name in databases.names() {
        databases.try_execute_in(&name, "CREATE TABLE payments (round integer);").unwrap();
        let database = databases.scripts_dir().join(&name);
        for file in ["exported", "told"] {
            fs::write(dir.join(file), "").unwrap();
        }

        for round in 0..rounds {
            // Write the row slowly, so that the runner can be killed before, during and after the transaction.
            let slow = if name == "sqlite" { "SELECT count(*) FROM n;" } else { "SELECT pg_sleep(0.05);" };
            let count = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 100000) ";
            let slow = if name == "sqlite" { format!("{count}{slow}") } else { slow.to_owned() };
            let pay = format!("BEGIN; INSERT INTO payments VALUES ({round}); {slow} COMMIT;");
            fs::write(dir.join(format!("pay-{round}")), pay).unwrap();

            let start = |cluster: &Cluster| -> Child {
                let id = format!("{name}-{round}");
                let mut run = cluster.command(&["run", "job.toml", "--ttl", "1s", "--id", &id]);
                run.env("ROUND", round.to_string()).env("DATABASE", &database).current_dir(&dir);
                run.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
            };

            let mut runners = [start(&cluster), start(&cluster)];
            for _ in 0..=rng.next_below(3) {
                sleep(Duration::from_millis(rng.next_below(250)));
                let at = usize::try_from(rng.next_below(2)).unwrap();
                runners[at].kill().unwrap();
                runners[at].wait().unwrap();
                runners[at] = start(&cluster);
            }

            if rng.next_below(4) == 0 {
                let leader = cluster.wait_for_leader();
                cluster.kill(leader);
                cluster.launch(leader);
            }

            wait_for("both runners to succeed", || {
                for runner in &mut runners {
                    // A runner that has lost its lock exits with an error, and is restarted.
                    if runner.try_wait().unwrap().is_some_and(|status| !status.success()) {
                        *runner = start(&cluster);
                    }
                }
                let done =
                    |runner: &mut Child| runner.try_wait().unwrap().is_some_and(|status| status.success());
                runners.iter_mut().all(done).then_some(())
            });

            cluster.run_ok(&["run", "why", "close", &format!("{name}-{round}")]);
        }

        let paid =
            databases.try_execute_in(&name, "SELECT count(*), count(DISTINCT round) FROM payments;").unwrap();
        assert_eq!(paid.trim(), format!("{rounds}|{rounds}"), "{name}: each round has paid once");
        for file in ["exported", "told"] {
            let text = fs::read_to_string(dir.join(file)).unwrap();
            let missing: Vec<_> =
                (0..rounds).filter(|round| !text.lines().any(|line| line == round.to_string())).collect();
            assert!(missing.is_empty(), "{name}: {file} lacks {missing:?}");
        }
    }
}
