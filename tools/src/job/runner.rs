//! Runs a job: its steps one after the other, from the first that is not done.

use std::{
    fs::{self, Permissions},
    io::{IsTerminal as _, stderr},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Stdio,
    time::{Duration, Instant},
};

use clap::ValueHint;
use tokio::{
    io::AsyncReadExt as _,
    process::ChildStdout,
    time::{sleep, timeout},
};

use sequor_client::protocol::Revision;
use sequor_jobs::{LONG_BYTES_MAX, StepEvent, StepRun, StepState, Steps, forget_runs};

use super::file::{Job, Kind, Step, variable};
use crate::{
    bound::{self, Work, cannot_start},
    exit::{Context as _, Exit, Failure},
    global::{Global, lifetime, plain_name},
    interruption::Interruptions,
    output,
    printed::{self, LAST_WORDS, last_line},
    remote,
    waiting::{self, Told},
    words::time,
};

/// The id of a run whose command says none.
const FIRST: &str = "1";
/// How much is kept of a result that no other step needs. Bytes.
const UNNEEDED_BYTES: usize = 64 << 10;

#[derive(Debug, clap::Args)]
pub(super) struct RunArgs {
    /// The job.
    #[arg(value_hint = ValueHint::FilePath, required = true)]
    file: Option<PathBuf>,

    /// Which run of the job this is: what has the same id is done once. In a schedule, it is the due time. Without it,
    /// a job is run once and never again.
    #[arg(long, value_name = "ID", value_parser = plain_name, env = "SEQUOR_DUE")]
    id: Option<String>,

    /// Say of a step that was begun whether it is done: STEP=done, or STEP=again to run it once more.
    #[arg(long, value_name = "STEP=HOW", value_parser = settlement)]
    settle: Option<(String, bool)>,

    /// What the step has printed that is settled as done, for the steps that need it.
    #[arg(long, value_name = "FILE", requires = "settle", value_hint = ValueHint::FilePath)]
    result: Option<PathBuf>,

    /// How many complete runs of this job keep their results, the newest ones.
    #[arg(long, value_name = "N", default_value_t = 100)]
    keep: usize,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,
}

fn settlement(text: &str) -> Result<(String, bool), String> {
    match text.rsplit_once('=') {
        Some((step, "done")) => Ok((step.to_owned(), true)),
        Some((step, "again")) => Ok((step.to_owned(), false)),
        _ => Err("write STEP=done or STEP=again".to_owned()),
    }
}

fn say(text: &str) -> Result<(), Failure> {
    output::tell(&format!("{}\n", crate::visible::visible(text)))
}

pub(super) async fn run(mut args: RunArgs, global: &Global) -> Result<(), Failure> {
    let job = Job::read(args.file.as_deref().expect("clap wants one"))?;
    let client = remote::connect(global).await?;
    let mut interruptions = Interruptions::listen()?;
    let steps = Steps::new(&client, &job.name, args.id.as_deref().unwrap_or(FIRST));
    // Who cancels it from now on means this run, too.
    steps.resume().await?;
    let settled = last_of_settled(&args, &steps).await?;
    let done = loop {
        let taking = async { Ok(steps.run(remote::own_name(), args.ttl).await?) };
        let mut run = tokio::select! {
            run = waiting::during(&client, Told::Person, taking) => run?,
            interruption = interruptions.next() => return Err(interruption.into()),
        };
        let lost = run.lost();
        let working = async {
            if let Some((step, _)) = &args.settle
                && run.found(step) != settled
            {
                return Err(Exit::Precondition.because(format!(
                    "nothing was done: another runner has gone on with the step {step} while this one waited. Look \
                     again whether it needs --settle: `sequor run status`"
                )));
            }
            work(&job, &args, &mut run, global).await
        };
        // A step that runs is killed if this does not wait for it, and counts as interrupted.
        let done = tokio::select! {
            biased;
            interruption = interruptions.next() => Some(Err(interruption.into())),
            () = lost => None,
            done = working => Some(done),
        };
        let _unheard = timeout(Duration::from_secs(5), run.end()).await;
        if let Some(done) = done {
            break done;
        }
        output::say(
            "sequor run",
            "the cluster has not heard of this runner for too long, and another one may go on with the run. A step that ran \
             was ended, and counts as interrupted. This runner goes on when it can",
        );
        // That is noted. If it is not, somebody has to look again.
        args.settle = None;
    };
    if done.is_ok() {
        // The next run does it otherwise.
        let _kept = timeout(Duration::from_secs(5), forget_runs(&client, &job.name, args.keep)).await;
    }
    client.close().await;
    done
}

/// The last event of the step that `--settle` names. What the user says is about this one, and no later one.
async fn last_of_settled(args: &RunArgs, steps: &Steps) -> Result<Option<Revision>, Failure> {
    let Some((step, _)) = &args.settle else { return Ok(None) };
    Ok(steps
        .last_events()
        .await?
        .into_iter()
        .find(|noted| noted.event.step() == step)
        .map(|noted| noted.revision))
}

fn failed(step: &str, reason: &str) -> Failure {
    Exit::Error.because(format!("the step {step} has failed: {reason}. Run the job again to go on with it"))
}

async fn work(job: &Job, args: &RunArgs, run: &mut StepRun, global: &Global) -> Result<(), Failure> {
    let is_done = |step: &Step| matches!(run.state(&step.name), StepState::Done { .. });
    if args.id.is_none() && job.steps.iter().all(is_done) {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: the run {FIRST} of {} is complete, and this command does not say which run it is. Add \
             `--id`, for example --id \"$(date +%F)\" for one run each day",
            job.name
        )));
    }
    // The file can have more steps than when the run was complete.
    if args.settle.is_none() && !run.steps().is_complete_with(job.commands(is_done).as_bytes()).await? {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: this run of {} is complete, and it had other commands. If this is another job, give it \
             another name; if it is another run, another --id",
            job.name
        )));
    }
    if let Some((step, was_done)) = &args.settle {
        match (run.state(step), was_done) {
            (StepState::Begun { .. }, true) => {
                let result = match &args.result {
                    Some(path) => fs::read(path).context(|| format!("cannot read {}", path.display()))?,
                    None if job.needs(step) => {
                        return Err(Exit::Precondition.because(format!(
                            "another step needs the result of {step}: add `--result FILE`, a file with what {step} has printed"
                        )));
                    }
                    None => Vec::new(),
                };
                run.done(step, result).await?;
            }
            (StepState::Begun { .. } | StepState::Done { .. }, false) => {
                run.note(StepEvent::Open { step: step.clone(), source: remote::own_name() }).await?;
            }
            _ => {
                let text = format!("the step {step} was not begun, or is done");
                return Err(Exit::Precondition.because(text));
            }
        }
    }
    if let Some(gone) = run.begun().into_iter().find(|name| job.steps.iter().all(|step| step.name != **name))
    {
        return Err(Exit::Precondition.because(format!(
            "this run has begun the step {gone}, which the job does not have now. If it has another name, it would be done \
             twice: give it the old one back. If it is gone, add `--settle {gone}=again`"
        )));
    }
    for step in &job.steps {
        if let StepState::Begun { worker } = run.state(&step.name) {
            settle(job, step, worker, run, global).await?;
        }
        if let StepState::Done { .. } = run.state(&step.name) {
            say(&format!("{}  was done before", step.name))?;
            continue;
        }
        if run.steps().is_cancelled().await? {
            return Err(Exit::Precondition.because("somebody has cancelled this run; run it again to go on"));
        }
        attempt(job, step, run, global).await?;
    }
    Ok(run.complete(job.commands(|_| true).as_bytes()).await?)
}

/// Notes that a step is done, with all that later steps need of its result.
async fn done(job: &Job, step: &Step, printed: Printed, run: &mut StepRun) -> Result<(), Failure> {
    let (step, Printed { kept, rest }) = (step.name.clone(), printed);
    if rest > 0 && job.needs(&step) {
        // It stays begun: whether it can be done again is for its kind to say.
        let reason = format!(
            "another step needs its result, which has {} bytes, and {LONG_BYTES_MAX} are possible: let it write a file, \
             and print the name",
            kept.len() as u64 + rest
        );
        return Err(failed(&step, &reason));
    }
    Ok(run.note(StepEvent::Done { step, result: kept.into(), rest }).await?)
}

/// Finds out what became of a step whose end nobody has seen.
async fn settle(
    job: &Job,
    step: &Step,
    worker: String,
    run: &mut StepRun,
    global: &Global,
) -> Result<(), Failure> {
    let name = step.name.clone();
    let source = match step.kind {
        Kind::Manual => {
            return Err(Exit::Precondition.because(format!(
                "the step {name} was begun by {worker}, and interrupted: look whether it was done, and then add `--settle \
                 {name}=done` or `--settle {name}=again`"
            )));
        }
        Kind::Idempotent => "the job: it may be run again".to_owned(),
        Kind::Transactional => match command(&step.check, job, step, run, global).await {
            Ended::Code(0, printed) => return done(job, step, printed, run).await,
            Ended::Code(1, _) => "its check".to_owned(),
            Ended::Code(code, _) => {
                let reason = format!("its check ended with {code}, which is neither yes (0) nor no (1)");
                return Err(failed(&name, &reason));
            }
            Ended::Killed(reason) => return Err(failed(&name, &reason)),
        },
    };
    Ok(run.note(StepEvent::Open { step: name, source }).await?)
}

/// Runs a step until it is done, or has failed too often.
async fn attempt(job: &Job, step: &Step, run: &mut StepRun, global: &Global) -> Result<(), Failure> {
    let (name, mut pause) = (&step.name, step.backoff);
    for need in &step.needs {
        if let StepState::Done { rest: 1.., .. } = run.state(need) {
            let reason = format!(
                "{name} needs all of its result, and no step did when it was done. If it can be done once more, add \
                 `--settle {need}=again`"
            );
            return Err(failed(need, &reason));
        }
    }
    for left in (0..=step.retries).rev() {
        let begun = Instant::now();
        run.begin(name).await?;
        let (reason, is_unclear) = match command(&step.command, job, step, run, global).await {
            Ended::Code(0, printed) => {
                done(job, step, printed, run).await?;
                return say(&format!("{name}  done in {}", time(begun.elapsed())));
            }
            Ended::Code(code, printed) => {
                let line = last_line(&printed.kept);
                let line = if line.is_empty() { line } else { format!(", and it printed: {line}") };
                (format!("exit code {code}{line}"), step.kind == Kind::Transactional)
            }
            Ended::Killed(reason) => (reason, true),
        };
        // Nobody knows how far it came, as if its runner had died. A program also fails if it has committed, and the
        // answer of the database was lost.
        if is_unclear {
            settle(job, step, remote::own_name(), run, global).await?;
            if let StepState::Done { .. } = run.state(name) {
                return say(&format!("{name}  was done, says its check; but {reason}"));
            }
        }
        run.note(StepEvent::Failed { step: name.clone(), reason: reason.clone() }).await?;
        if left == 0 {
            return Err(failed(name, &reason));
        }
        output::say("sequor run", &format!("{name} has failed ({reason}); again in {}", time(pause)));
        sleep(pause).await;
        pause = pause.saturating_mul(2).min(Duration::from_secs(3600));
    }
    Ok(())
}

/// What a command has printed.
#[derive(Default)]
struct Printed {
    kept: Vec<u8>,
    /// How much stood before that. Bytes.
    rest: u64,
}

impl Printed {
    /// Keeps the end of it.
    fn cut(&mut self, most: usize) {
        let before = self.kept.len().saturating_sub(most);
        self.kept.drain(..before);
        self.rest += before as u64;
    }
}

/// How a command has ended.
enum Ended {
    /// By itself, with this code and what it has printed.
    Code(i32, Printed),
    /// By somebody else. Nobody knows how far it came.
    Killed(String),
}

/// Runs a command of a step, with the results of those that it needs. What it prints is its own result.
async fn command(words: &[String], job: &Job, step: &Step, run: &StepRun, global: &Global) -> Ended {
    let words: Vec<_> = words.iter().map(Into::into).collect();
    // Nobody else can read what is in there. It goes with this variable.
    let own = Permissions::from_mode(0o700);
    let place = tempfile::Builder::new().prefix("sequor-run-").permissions(own).tempdir();
    let started = bound::unattended(&words, global).and_then(|mut command| {
        command.stdout(Stdio::piped()).env("SEQUOR_STEP", &step.name);
        command.env("SEQUOR_STEP_TOKEN", run.token().to_string());
        let place = place.as_ref().map_err(|error| {
            Exit::Error.because("cannot make a temporary folder for the results: see TMPDIR").caused_by(error)
        })?;
        for need in &step.needs {
            if let StepState::Done { result, .. } = run.state(need) {
                let file = place.path().join(variable(need));
                fs::write(&file, result).map_err(cannot_start(&words))?;
                command.env(variable(need), file);
            }
        }
        // A person sees it anyway, with colours and bars.
        if !stderr().is_terminal() {
            command.stderr(Stdio::piped());
        }
        Work::start(command, &words)
    });
    let mut work = match started {
        Ok(work) => work,
        Err(error) => {
            output::say("sequor run", &crate::visible::visible(&error.to_string()));
            return Ended::Code(127, Printed::default());
        }
    };
    let (mut stdout, mut printed) = (work.stdout.take().expect("it is piped"), Printed::default());
    let said = printed::Printed::by(&mut work);
    let most = if job.needs(&step.name) { LONG_BYTES_MAX } else { UNNEEDED_BYTES };
    let ended = timeout(step.limit, async {
        tokio::select! {
            // It reads until nobody has the other end any more.
            () = read(&mut stdout, &mut printed, most) => work.ended().await,
            ended = work.ended() => ended,
        }
    });
    match ended.await {
        Ok(Ok(code)) => {
            // The last output may still be in the pipe.
            let _last = timeout(LAST_WORDS, read(&mut stdout, &mut printed, most)).await;
            printed.cut(most);
            // This also passes on the end of what it has said.
            let line = said.last_line().await;
            if code != 0 {
                // Of a failure, the last line is told, and most programs write it to stderr.
                printed.kept = if line.is_empty() { printed.kept } else { line.into() };
            }
            bound::by_signal(code).map_or_else(
                || Ended::Code(code.into(), printed),
                |signal| Ended::Killed(format!("it was ended by signal {signal}")),
            )
        }
        Ok(Err(error)) => Ended::Killed(error.to_string()),
        Err(_) => {
            drop(work);
            Ended::Killed(format!("it took longer than {}", time(step.limit)))
        }
    }
}

/// Reads what a command prints, and keeps at least the last bytes of it, so many. The rest is read all the same, or
/// the command would wait for ever.
async fn read(stdout: &mut ChildStdout, printed: &mut Printed, most: usize) {
    let mut buffer = [0; 8192];
    while let Ok(count @ 1..) = stdout.read(&mut buffer).await {
        printed.kept.extend_from_slice(&buffer[..count]);
        if printed.kept.len() > 2 * most {
            printed.cut(most);
        }
    }
}
