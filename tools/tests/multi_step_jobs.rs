//! Multi-step jobs, and how they resume after their runner is killed.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use crate::cluster::{CHECK, Cluster, run_advised_command, wait_for};

const FILE: &str = r#"
name = "month"
[[step]]
name = "pay"
needs = ["export"]
command = ["sh", "-c", "cat $SEQUOR_RESULT_EXPORT >> paid; touch paying; while [ -e hold ]; do sleep 0.05; done"]
grace = "200ms"
check = ["test", "-e", "paid"]
[[step]]
name = "export"
command = ["sh", "-c", "echo export >> exported; echo 42"]
retry_on = "any"
[[step]]
name = "tell"
needs = ["pay"]
command = ["sh", "-c", "echo told >> told; [ -e well ]"]
retry_on = [1]
retries = 1
backoff = "10ms"
"#;

#[test]
fn job_resumes_where_its_runner_was_killed() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let dir = cluster.path("job");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("job.toml"), FILE).unwrap();
    fs::write(dir.join("hold"), "").unwrap();
    let run = |id: &str| {
        let mut run = cluster.command(&["run", "job.toml", "--id", id, "--ttl", "1s"]);
        run.current_dir(&dir).stdout(Stdio::piped()).stderr(Stdio::piped());
        run
    };
    let mut first = run("2026-12").spawn().unwrap();
    wait_for("the second step to run", || dir.join("paying").exists().then_some(()));
    first.kill().unwrap();
    first.wait().unwrap();
    fs::remove_file(dir.join("hold")).unwrap();

    // The second step's `check` command finds that the step was done. The last step fails twice.
    let second = run("2026-12").output().unwrap();
    let message =
        String::from_utf8_lossy(&second.stdout).into_owned() + &String::from_utf8_lossy(&second.stderr);
    assert_eq!(second.status.code(), Some(1), "{message}");
    assert!(message.contains("export  already done") && message.contains("tell failed"), "{message}");
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    assert_eq!((read("exported").as_str(), read("paid").as_str()), ("export\n", "42\n"));
    assert_eq!(read("told"), "told\ntold\n");

    fs::write(dir.join("well"), "").unwrap();
    assert!(run("2026-12").output().unwrap().status.success());
    let status = String::from_utf8(cluster.run_ok(&["run", "status", "month", "2026-12"])).unwrap();
    assert_eq!(status.matches("done").count(), 3, "{status}");
    let text = |args: &[&str]| String::from_utf8(cluster.run_ok(args)).unwrap();
    let list = text(&["run", "history"]);
    assert!(list.contains("month") && list.contains("2026-12") && list.contains("  complete\n"), "{list}");

    // The history of a run can be deleted, but the run stays completed.
    assert!(text(&["run", "status", "month", "2026-12", "-o", "json"]).contains("\"result\":\"42\\n\""));
    assert_eq!(text(&["run", "delete-history", "month", "--keep", "1"]), "deleted the history of 0 runs\n");
    assert_eq!(text(&["run", "delete-history", "month"]), "deleted the history of 1 run\n");
    let explanation = text(&["run", "why", "month", "2026-12"]);
    assert!(
        explanation.lines().count() == 3
            && explanation.contains("done, with 3 bytes of its result truncated"),
        "{explanation}"
    );
    let message = read("told");
    let paid = read("paid");
    for _ in 0..2 {
        let again = run("2026-12").output().unwrap();
        assert!(again.status.success(), "{again:?}");
        assert_eq!(String::from_utf8_lossy(&again.stdout).matches("already done").count(), 3, "{again:?}");
    }
    assert_eq!((read("told"), read("paid")), (message, paid), "nothing is done twice");
    assert_eq!(cluster.run(&["run", "why", "month", "2027-01"]).status.code(), Some(3));

    // The next runner stays alive, but loses its lease.
    let hold = dir.join("hold");
    let paying = dir.join("paying");
    fs::write(&hold, "").unwrap();
    fs::remove_file(&paying).unwrap();
    let third = run("2027-01").spawn().unwrap();
    wait_for("its second step to run", || paying.exists().then_some(()));
    let leases = String::from_utf8(cluster.run_ok(&["lease", "list", "--all", "-o", "json"])).unwrap();
    let leases = leases.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let lease = leases.into_iter().find(|lease| lease["purpose"] == "lock").unwrap()["lease"].to_string();
    cluster.run_ok(&["lease", "revoke", &lease]);
    let third = third.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&third.stderr);
    assert!(third.status.success() && message.contains("continues when it can"), "{third:?}");
    fs::remove_file(hold).unwrap();
}

#[test]
fn interrupted_step_waits_for_an_operator_to_resolve_it() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let file = cluster.path("job.toml");
    let started = cluster.path("begun");
    let script = format!("echo begun >> {0}; [ $(wc -l < {0}) -gt 1 ] || sleep 600", started.display());
    fs::write(&file, format!("name = 'j'\n[[step]]\nname = 's'\ncommand = ['sh', '-c', '{script}']"))
        .unwrap();

    let run = |more: &[&str]| {
        let mut run = cluster.command(&["run", file.to_str().unwrap(), "--ttl", "1s"]);
        run.args(more).stdout(Stdio::null()).stderr(Stdio::piped());
        run
    };
    let mut first = run(&[]).spawn().unwrap();
    let has_started = || fs::read_to_string(&started).is_ok_and(|text| !text.is_empty());
    wait_for("the step to run", || has_started().then_some(()));
    first.kill().unwrap();
    first.wait().unwrap();

    let second = run(&[]).output().unwrap();
    assert_eq!(second.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&second.stderr).contains("--resolve s=done"), "{second:?}");
    assert_eq!(fs::read_to_string(&started).unwrap().lines().count(), 1, "it was not run again");
    let check = || String::from_utf8(cluster.run(CHECK).stdout).unwrap();
    assert!(check().contains("the run 1 of j is stalled, s failed: its worker"), "{}", check());

    cluster.run_ok(&["run", "cancel", "j", "1"]);
    assert!(!check().contains("stalled"), "{}", check());
    assert!(run(&["--resolve", "s=again"]).output().unwrap().status.success());
    assert_eq!(fs::read_to_string(&started).unwrap().lines().count(), 2);
}

/// A job file, with helpers to write and run it.
struct Job<'a>(&'a Cluster, PathBuf);

impl<'a> Job<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        cluster.wait_for_leader();
        Self(cluster, cluster.path("job.toml"))
    }

    /// Writes a job of shell steps. Each has a name, a script and extra TOML keys.
    fn write(&self, steps: &[(&str, &str, &str)]) {
        let step = |(name, script, more): &(&str, &str, &str)| {
            format!("[[step]]\nname = '{name}'\ncommand = ['sh', '-c', \"\"\"{script}\"\"\"]\n{more}\n")
        };
        fs::write(&self.1, format!("name = 'j'\n{}", steps.iter().map(step).collect::<String>())).unwrap();
    }

    fn run(&self, more: &[&str]) -> (Option<i32>, String) {
        let mut run = self.0.command(&["run", self.1.to_str().unwrap()]);
        let run = run.args(more).current_dir(self.1.parent().unwrap()).output().unwrap();
        (run.status.code(), String::from_utf8_lossy(&run.stderr).into_owned())
    }

    /// Returns the contents of a file that a step has written, or an empty string if it does not exist.
    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.1.with_file_name(file)).unwrap_or_default()
    }
}

#[test]
fn step_gets_the_whole_result_of_its_dependency_or_does_not_start() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    let bill = |list| job.write(&[("list", list, "retry_on = 'any'"), ("bill", BILL, "needs = ['list']")]);
    const BILL: &str = "wc -c < $SEQUOR_RESULT_LIST >> billed; ls $SEQUOR_RESULT_LIST > place; \
                        stat -c %a $(dirname $SEQUOR_RESULT_LIST) > mode; \
                        [ $(cut -d ' ' -f 6 /proc/$$/stat) = $$ ] && echo apart > session";
    bill("echo >> listed; head -c 17000000 /dev/zero");
    for _ in 0..2 {
        let (code, message) = job.run(&[]);
        assert!(
            code == Some(1) && message.contains("has 17000000 bytes, and the limit is 16777216"),
            "{message}"
        );
        assert!(message.contains("`--resolve list=again`"), "{message}");
    }
    assert_eq!(
        (&*job.read("listed"), &*job.read("billed")),
        ("\n", ""),
        "the step counts as done, although its result is unusable"
    );
    bill("head -c 2000000 /dev/zero");
    assert_eq!(job.run(&["--resolve", "list=again"]).0, Some(0));
    let (code, message) = job.run(&["--id", "1", "--resolve", "list=again"]);
    assert!(
        code == Some(3) && message.contains("or is already done"),
        "the same command once more: {message}"
    );
    assert_eq!(job.read("billed").trim(), "2000000");
    assert!(!Path::new(job.read("place").trim()).exists(), "the result file is deleted from this machine");
    assert_eq!(job.read("mode"), "700\n", "other users cannot read the result");
    assert_eq!(job.read("session"), "apart\n", "the step has no terminal on which it could wait for input");

    // The same command runs again the next night.
    let (code, message) = job.run(&[]);
    assert!(code == Some(3) && message.contains("--id"), "{message}");
    bill("seq 20");
    assert_eq!(job.run(&["--id", "2"]).0, Some(0));
    // A different job with the same name and id, as when a file is copied.
    let (code, message) = job.run(&["--id", "1"]);
    assert!(code == Some(3) && message.contains("completed with different commands"), "{message}");
    job.write(&[("list", "seq 7", ""), ("send", "touch sent", "")]);
    let (code, message) = job.run(&["--id", "1"]);
    assert!(code == Some(3) && message.contains("completed with different commands"), "{message}");

    // A step that is added later needs a result that was not kept in full.
    job.write(&[("list", "seq 20000", "")]);
    assert_eq!(job.run(&["--id", "3"]).0, Some(0));
    let explanation = String::from_utf8(cluster.run_ok(&["run", "why", "j", "3"])).unwrap();
    assert!(
        explanation.contains("with 43,358 bytes of its result truncated")
            && explanation.trim().ends_with("20000"),
        "{explanation}"
    );
    bill("seq 20000");
    let (code, message) = job.run(&["--id", "3"]);
    assert!(code == Some(1) && message.contains("--resolve list=again"), "{message}");
    assert_eq!(job.run(&["--id", "3", "--resolve", "list=again"]).0, Some(0));
    assert!(job.read("billed").ends_with("\n108894\n"));
}

#[test]
fn each_fire_time_of_a_schedule_is_a_separate_run() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    job.write(&[("report", "echo made >> reports", "retry_on = 'any'")]);
    for due in ["2026-12-22T02:30:00Z", "2026-12-23T02:30:00Z", "2026-12-23T02:30:00Z"] {
        let mut run = cluster.command(&["run", job.1.to_str().unwrap()]);
        let run = run.current_dir(job.1.parent().unwrap()).env("SEQUOR_FIRE_TIME", due).output().unwrap();
        assert!(run.status.success(), "{run:?}");
    }
    assert_eq!(job.read("reports"), "made\nmade\n");
}

#[test]
fn renamed_step_is_not_run_again() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    let steps = |name| {
        [(name, "echo paid >> paid", ""), ("tell", "[ -e well ] && cat $SEQUOR_RESULT_PAY", "retry_on = [1]")]
    };
    job.write(&steps("pay"));
    assert_eq!(job.run(&[]).0, Some(1));

    job.write(&steps("pay-all"));
    let (code, message) = job.run(&[]);
    assert!(
        code == Some(3) && message.contains("started the step pay, which is no longer in the job file"),
        "{message}"
    );
    assert_eq!(job.read("paid"), "paid\n");

    let unknown = job.run(&["--resolve", "pay-all=done"]);
    assert!(unknown.1.contains("pay-all was not started"), "{}", unknown.1);
    assert_eq!(job.run(&["--resolve", "pay=again"]).0, Some(1), "the other step still fails");
    assert_eq!(job.read("paid"), "paid\npaid\n", "the operator asked for the step to run again");
}

#[test]
fn step_that_fails_after_its_commit_is_not_run_again() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    // The step fails as psql does if the connection breaks at the end of the transaction.
    let pay = "echo tried >> tried; [ -e well ] && echo paid >> paid; echo broken >&2; exit 2";
    let more = "grace = '0s'\ncheck = ['sh', '-c', 'echo 7; test -e paid']\nretries = 1\nbackoff = '10ms'";
    job.write(&[("pay", pay, more), ("bill", "cat $SEQUOR_RESULT_PAY > billed", "needs = ['pay']")]);

    let (code, message) = job.run(&[]);
    assert!(code == Some(3) && message.contains("code 2, last output: broken"), "{message}");
    assert_eq!(job.read("tried"), "tried\ntried\n", "the check reports that the step was not done");
    let list = String::from_utf8(cluster.run_ok(&["run", "history", "j"])).unwrap();
    assert!(list.contains("pay failed: it exited with code 2"), "{list}");

    fs::write(cluster.path("well"), "").unwrap();
    assert_eq!(job.run(&[]).0, Some(0));
    assert_eq!((&*job.read("paid"), &*job.read("billed")), ("paid\n", "7\n"));
}

#[test]
fn failed_step_runs_again_only_if_that_is_known_to_be_safe() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    const PAY: &str = "echo >> paid; [ -e well ] || exit 28";
    job.write(&[("pay it", PAY, "retries = 3\nretry_on = [75]")]);
    for _ in 0..2 {
        let (code, message) = job.run(&["--id", "a b"]);
        assert!(code == Some(3) && message.contains("is unknown: it exited with code 28"), "{message}");
    }
    // The effect arrives after the first check.
    job.write(&[("pay it", PAY, "check = ['test', '-e', 'booked']\ngrace = '1h'")]);
    let (code, message) = job.run(&["--id", "a b", "--no-wait"]);
    assert!(code == Some(3) && message.contains("the effect can still arrive"), "{message}");
    fs::write(cluster.path("booked"), "").unwrap();
    assert_eq!((job.run(&["--id", "a b"]).0, &*job.read("paid")), (Some(0), "\n"));

    job.write(&[("pay it", PAY, "")]);
    let (_, message) = job.run(&["--id", "c d"]);
    fs::write(cluster.path("well"), "").unwrap();
    assert!(run_advised_command(&cluster, &message, "=again").status.success());
    assert_eq!(job.read("paid"), "\n\n\n");
}

#[test]
fn resolving_a_step_as_done_requires_its_result() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    job.write(&[
        ("list", "kill -9 $$", ""),
        ("bill", "cat $SEQUOR_RESULT_LIST > billed", "needs = ['list']"),
    ]);
    assert_eq!(job.run(&[]).0, Some(3), "an operator must resolve the step");
    let (code, message) = job.run(&["--resolve", "list=done"]);
    assert!(code == Some(3) && message.contains("pass `--result FILE`"), "{message}");

    fs::write(cluster.path("list"), "customer 7\n").unwrap();
    assert_eq!(job.run(&["--resolve", "list=done", "--result", "list"]).0, Some(0));
    assert_eq!(job.read("billed"), "customer 7\n");
}

#[test]
fn resolve_applies_only_to_the_state_of_the_step_before_the_wait() {
    let cluster = Cluster::start_single();
    let job = Job::new(&cluster);
    job.write(&[("pay", "echo paid >> paid; while [ -e hold ]; do sleep 0.05; done", "")]);
    let hold = job.1.with_file_name("hold");
    fs::write(&hold, "").unwrap();

    std::thread::scope(|threads| {
        let first = threads.spawn(|| job.run(&["--id", "1"]));
        wait_for("the step to run", || (job.read("paid") == "paid\n").then_some(()));
        let second = threads.spawn(|| job.run(&["--id", "1", "--resolve", "pay=again"]));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let config = sequor_client::Config::load(cluster.path("made/context.toml")).unwrap();
        let client = runtime.block_on(sequor_client::Client::connect(&config)).unwrap();
        wait_for("the second runner to wait", || {
            (runtime.block_on(client.locks().entries("@job/j/1")).unwrap().len() == 2).then_some(())
        });
        fs::remove_file(&hold).unwrap();
        assert_eq!(first.join().unwrap().0, Some(0));
        let (code, message) = second.join().unwrap();
        assert!(code == Some(3) && message.contains("another runner continued the step pay"), "{message}");
    });
    assert_eq!(job.read("paid"), "paid\n");
}

#[test]
fn step_is_not_retried_after_a_failed_check_and_cannot_start_its_own_run() {
    let cluster = Cluster::start_single();
    let script = format!("echo >> runs; {:?} run job.toml", env!("CARGO_BIN_EXE_sequor"));
    let step =
        format!("command = ['sh', '-c', '{script}']\ncheck = ['cat', 'missing']\ngrace = '0s'\nretries = 1");
    fs::write(cluster.path("job.toml"), format!("name = 'job'\n[[step]]\nname = 'pay'\n{step}")).unwrap();
    let output = cluster.command(&["run", "job.toml"]).current_dir(cluster.path("")).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("would deadlock") && stderr.contains("does not count as not done"), "{stderr}");
    assert_eq!((output.status.code(), fs::read(cluster.path("runs")).unwrap().len()), (Some(3), 1));
}
