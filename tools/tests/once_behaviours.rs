//! Runs the scenarios of `once_behaviours.toml` against the Rust library and against `sequor once`.

use std::{
    collections::VecDeque,
    fs,
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use sequor_client::{Client, Config};
use sequor_jobs::{
    CHUNKED_VALUE_BYTES_MAX, JobsExt, RunOnceBuilder, TaskError, TaskResolution, TaskState, TaskUpdateError,
    list_tasks,
};
use serde::Deserialize;
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, exit_code_of, stderr_of, wait_for};

#[derive(Debug, Deserialize)]
struct Table {
    scenario: Vec<Scenario>,
}

#[derive(Debug, Deserialize)]
struct Scenario {
    name: String,
    steps: Vec<Step>,
}

/// One step of a scenario. The header of the table describes the fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Step {
    work: Option<String>,
    check: Option<Vec<String>>,
    arguments: Option<String>,
    retry_on_any: bool,
    ignore_result: bool,
    grace_ms: u64,
    wait_ms: Option<u64>,
    retention_ms: Option<u64>,
    expire_after_ms: Option<u64>,
    operator: Option<String>,
    supply: Option<String>,
    expect: Option<String>,
    result: Option<String>,
    runs: usize,
    state: Option<String>,
}

impl Step {
    fn work(&self) -> &str {
        self.work.as_deref().unwrap_or("succeed")
    }

    fn arguments(&self) -> &str {
        self.arguments.as_deref().unwrap_or("a")
    }
}

/// What a call returned.
#[derive(Debug)]
struct CallOutcome {
    /// `None` if the worker crashed.
    outcome: Option<&'static str>,
    result: Vec<u8>,
    /// Number of answers that the call did not ask its check for.
    unused_check_answers: usize,
}

/// Runs the steps of one scenario.
trait FrontEnd {
    fn call(&self, step: &Step) -> CallOutcome;
    /// Returns whether the operator's action was accepted.
    fn operate(&self, action: &str, supply: Option<&str>) -> bool;
    fn runs(&self) -> usize;
    fn state(&self) -> String;
}

/// Runs all scenarios concurrently. `front_end` receives the name of the scenario's task.
fn run_scenarios<F: FrontEnd>(front_end: impl Fn(String) -> F + Sync) {
    let table: Table = toml::from_str(include_str!("once_behaviours.toml")).unwrap();
    let run_scenario = |number: usize, scenario: &Scenario| {
        let front_end = front_end(format!("task-{number:03}"));
        for step in &scenario.steps {
            let at = format!("{}: {step:?}", scenario.name);
            if let Some(action) = &step.operator {
                let outcome =
                    if front_end.operate(action, step.supply.as_deref()) { "done" } else { "rejected" };
                assert_eq!(Some(outcome), step.expect.as_deref(), "{at}");
            } else {
                let call = front_end.call(step);
                assert_eq!((call.outcome, call.unused_check_answers), (step.expect.as_deref(), 0), "{at}");
                if let Some(result) = &step.result {
                    assert_eq!(String::from_utf8_lossy(&call.result), *result, "{at}");
                }
                assert!(call.outcome == Some("done") || call.result.is_empty(), "{at}");
            }

            assert_eq!(front_end.runs(), step.runs, "{at}");
            if let Some(state) = &step.state {
                assert_eq!(front_end.state(), *state, "{at}");
            }
        }
    };

    thread::scope(|threads| {
        for (number, scenario) in table.scenario.iter().enumerate() {
            threads.spawn(move || run_scenario(number, scenario));
        }
    });
}

#[derive(Debug, thiserror::Error)]
#[error("the work failed")]
struct WorkFailure {
    is_safe_to_retry: bool,
}

struct Library<'a> {
    runtime: &'a Runtime,
    client: &'a Client,
    name: String,
    run_count: Arc<AtomicUsize>,
}

impl FrontEnd for Library<'_> {
    fn call(&self, step: &Step) -> CallOutcome {
        let ms = |time: Option<u64>| time.map(Duration::from_millis).into_iter();
        let mut once = self.client.once(&self.name).arguments(step.arguments());
        once = once
            .grace(Duration::from_millis(step.grace_ms))
            .retry_on(|error: &WorkFailure| error.is_safe_to_retry);
        once = ms(step.wait_ms).fold(once, RunOnceBuilder::wait);
        once = ms(step.retention_ms).fold(once, RunOnceBuilder::retention);
        once = ms(step.expire_after_ms).fold(once, RunOnceBuilder::expire_after);
        once = if step.retry_on_any { once.retry_on_any() } else { once };
        once = if step.ignore_result { once.ignore_result() } else { once };

        let answers = Arc::new(Mutex::new(VecDeque::from(step.check.clone().unwrap_or_default())));
        if step.check.is_some() {
            let answers = Arc::clone(&answers);
            once = once.check(move || {
                std::future::ready(match &*answers.lock().unwrap().pop_front().unwrap() {
                    "done" => Ok(Some("checked")),
                    "not-done" => Ok(None),
                    _ => Err("no answer"),
                })
            });
        }

        let work = step.work().to_owned();
        let runs = Arc::clone(&self.run_count);
        let call = self.runtime.spawn(once.run(move |_| async move {
            let run = runs.fetch_add(1, Ordering::SeqCst) + 1;
            match &*work {
                "succeed" => Ok(format!("run {run}")),
                "oversize" => Ok("x".repeat(CHUNKED_VALUE_BYTES_MAX + 1)),
                "crash" => std::panic::resume_unwind(Box::new("the worker crashed")),
                work => Err(WorkFailure { is_safe_to_retry: work == "fail-safely" }),
            }
        }));

        let (outcome, result) = match self.runtime.block_on(call) {
            Ok(Ok(done)) => (Some("done"), done.result),
            Ok(Err(TaskError::Failed(_))) => (Some("failed"), None),
            Ok(Err(TaskError::Unknown { .. })) => (Some("unknown"), None),
            Ok(Err(TaskError::Conflict { .. })) => (Some("conflict"), None),
            Ok(Err(TaskError::ResultUnavailable(_))) => (Some("result-unavailable"), None),
            Ok(Err(error)) => panic!("{error:?}"),
            Err(_panicked) => (None, None),
        };
        let unused_check_answers = answers.lock().unwrap().len();
        CallOutcome { outcome, result: result.unwrap_or_default().into(), unused_check_answers }
    }

    fn operate(&self, action: &str, supply: Option<&str>) -> bool {
        let once = self.client.once(&self.name);
        let result = supply.map(|result| result.to_owned().into());
        let done = match action {
            "resolve-done" => self.runtime.block_on(once.resolve(TaskResolution::Done(result))),
            "resolve-again" => self.runtime.block_on(once.resolve(TaskResolution::Again)),
            _ => self.runtime.block_on(once.delete()),
        };
        assert!(!matches!(done, Err(TaskUpdateError::Kv(_))), "{done:?}");
        done.is_ok()
    }

    fn runs(&self) -> usize {
        self.run_count.load(Ordering::SeqCst)
    }

    fn state(&self) -> String {
        let task = self.runtime.block_on(list_tasks(self.client, &self.name)).unwrap().items.pop();
        let state = task.map_or("absent", |task| match task.state {
            TaskState::Running => "running",
            TaskState::Unknown(_) => "unknown",
            TaskState::Failed(_) => "failed",
            TaskState::Done => "done",
        });
        state.to_owned()
    }
}

#[test]
fn library_follows_the_table() {
    let cluster = Cluster::start_single();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let client = runtime.block_on(Client::connect(&config)).unwrap();
    run_scenarios(|name| Library { runtime: &runtime, client: &client, name, run_count: Arc::default() });
}

/// The work. It reads its behaviour from the environment, because the command line identifies the task.
const WORK: &str = r#"echo >> "$SEQUOR_ONCE.runs"
case $WORK in
succeed) printf 'run %d' $(wc -l < "$SEQUOR_ONCE.runs");;
oversize) head -c 1048577 /dev/zero;;
crash) exec sleep 600;;
fail-safely) exit 75;;
*) exit 1;;
esac"#;

/// The check. It removes its answer from a file, and marks a question too many with an extra line.
const CHECK: &str = r#"sh -c 'file=$SEQUOR_ONCE.answers; read answer < $file || { echo extra > $file; exit 2; }
sed -i 1d $file; case $answer in done) printf checked;; not-done) exit 1;; *) exit 2;; esac'"#;

struct CommandLine<'a> {
    cluster: &'a Cluster,
    name: String,
}

impl CommandLine<'_> {
    fn file(&self, suffix: &str) -> std::path::PathBuf {
        self.cluster.path(&format!("{}.{suffix}", self.name))
    }

    fn count_file_lines(&self, suffix: &str) -> usize {
        fs::read_to_string(self.file(suffix)).unwrap_or_default().lines().count()
    }
}

impl FrontEnd for CommandLine<'_> {
    fn call(&self, step: &Step) -> CallOutcome {
        let retry_on = if step.retry_on_any { "any" } else { "75" };
        let mut once = self.cluster.command(&["once", &self.name, "--retry-on", retry_on]);
        let times = [
            ("grace", step.check.as_ref().map(|_| step.grace_ms)),
            ("wait", step.wait_ms),
            ("keep", step.retention_ms),
            ("expire-after", step.expire_after_ms),
            ("ttl", (step.work() == "crash").then_some(3000)),
        ];
        once.args(times.iter().filter_map(|(flag, ms)| Some(format!("--{flag}={}ms", (*ms)?))));
        once.args(step.ignore_result.then_some("--ignore-result"));
        once.args(step.check.iter().flat_map(|_| ["--check", CHECK]));
        once.args(["--", "sh", "-c", WORK, step.arguments()]);
        once.env("WORK", step.work()).current_dir(self.cluster.path(""));

        let answers: String = step.check.iter().flatten().map(|answer| format!("{answer}\n")).collect();
        fs::write(self.file("answers"), answers).unwrap();
        let mut call = once.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        if step.work() == "crash" {
            wait_for("the work to start", || (self.runs() == step.runs).then_some(()));
            call.kill().unwrap();
        }

        let output = call.wait_with_output().unwrap();
        let says = |text| stderr_of(&output).contains(text);
        let outcome = output.status.code().map(|code| match code {
            0 => "done",
            7 => "result-unavailable",
            3 if says("different arguments") => "conflict",
            1 | 3 if says("is unknown") => "unknown",
            1 | 75 if says("The next call runs its command again") => "failed",
            _ => panic!("{output:?}"),
        });
        CallOutcome { outcome, result: output.stdout, unused_check_answers: self.count_file_lines("answers") }
    }

    fn operate(&self, action: &str, supply: Option<&str>) -> bool {
        let mut once =
            self.cluster.command(&["once", &self.name, &format!("--{}", action.replace('-', "="))]);
        if let Some(result) = supply {
            fs::write(self.file("result"), result).unwrap();
            once.arg("--result").arg(self.file("result"));
        }
        let output = once.output().unwrap();
        assert!(matches!(exit_code_of(&output), 0 | 3), "{output:?}");
        output.status.success()
    }

    fn runs(&self) -> usize {
        self.count_file_lines("runs")
    }

    fn state(&self) -> String {
        let listed = self.cluster.run_ok(&["once", "--list", &self.name, "-o", "json"]);
        if listed.is_empty() {
            return "absent".to_owned();
        }
        serde_json::from_slice::<serde_json::Value>(&listed).unwrap()["state"].as_str().unwrap().to_owned()
    }
}

#[test]
fn command_line_follows_the_table() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    run_scenarios(|name| CommandLine { cluster: &cluster, name });
}
