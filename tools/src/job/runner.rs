//! Runs a job: its steps one after the other, from the first that is not done.

use std::{
    fs::{self, Permissions},
    io::{IsTerminal as _, stderr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use clap::ValueHint;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use sequor_client::{
    LockError,
    protocol::Revision,
    steps::{LONG_BYTES_MAX, StepEvent, StepRun, StepState, Steps, forget_runs},
};

use super::{
    file::{Job, Kind, Step, variable},
    result::Kept,
};
use sequor_cli_common::{global::{Global, lifetime, plain_name}, exit::{Context as _, Exit, Failure}, interruption::Interruptions, remote, terminal::{output, visible::visible, waiting::{self, Told}, words::time}};
use crate::supervisor::{self, Command, END_AT_ONCE, End, Place, Stop, Supervisor, by_signal, last_line};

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
    output::tell(&format!("{}\n", visible(text)))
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
        let mut run = match interruptions.during(waiting::during(&client, Told::Person, taking)).await {
            Ok(run) => run,
            // It may have the lock already. To close the client gives that back.
            Err(failure) => break Err(failure),
        };
        let supervisor = Supervisor::new(run.tenure(), END_AT_ONCE, global);
        let mut runner = Runner { job: &job, run: &mut run, supervisor: &supervisor };
        let done = supervisor.during(&mut interruptions, runner.work(&args, settled)).await;
        supervisor.give_back(run.end()).await;
        match (done, supervisor.stop()) {
            (Err(failure), None | Some(Stop::Lost)) if is_unheard(&failure, &supervisor) => {}
            (Err(failure), Some(_)) if is_unheard(&failure, &supervisor) => break Err(supervisor.failure()),
            (done, _) => break done,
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

/// Whether the work has only ended because the cluster has not heard of this runner.
fn is_unheard(failure: &Failure, supervisor: &Supervisor) -> bool {
    match failure {
        Failure::Told { exit: Exit::Unreachable, .. } => supervisor.stop().is_some(),
        failure => *failure == supervisor::lost() || *failure == LockError::Lost.into(),
    }
}

/// The holder of a run's lock.
struct Runner<'a> {
    job: &'a Job,
    run: &'a mut StepRun,
    supervisor: &'a Supervisor,
}

impl Runner<'_> {
    /// `settled` is the last event of the step that `--settle` names, as it was before the wait for the lock.
    async fn work(&mut self, args: &RunArgs, settled: Option<Revision>) -> Result<(), Failure> {
        match &args.settle {
            Some((step, _)) if self.run.found(step) != settled => {
                return Err(Exit::Precondition.because(format!(
                    "nothing was done: another runner has gone on with the step {step} while this one waited. Look \
                     again whether it needs --settle: `sequor run status`"
                )));
            }
            _ => self.refuse_complete(args).await?,
        }
        if let Some((step, was_done)) = &args.settle {
            self.settle_as_told(step, *was_done, args.result.as_deref()).await?;
        }
        let job = self.job;
        if let Some(gone) =
            self.run.begun().into_iter().find(|name| job.steps.iter().all(|step| step.name != **name))
        {
            return Err(Exit::Precondition.because(format!(
                "this run has begun the step {gone}, which the job does not have now. If it has another name, it would \
                 be done twice: give it the old one back. If it is gone, add `--settle {gone}=again`"
            )));
        }
        for step in &job.steps {
            if let StepState::Begun { worker } = self.run.state(&step.name) {
                self.settle(step, worker, &mut self.supervisor.place()?).await?;
            }
            if let StepState::Done { .. } = self.run.state(&step.name) {
                say(&format!("{}  was done before", step.name))?;
                continue;
            }
            if self.run.steps().is_cancelled().await? {
                return Err(
                    Exit::Precondition.because("somebody has cancelled this run; run it again to go on")
                );
            }
            self.carry_out(step).await?;
        }
        Ok(self.run.complete(job.commands(|_| true).as_bytes()).await?)
    }

    /// Refuses a run that is complete, if this command may mean another one.
    async fn refuse_complete(&self, args: &RunArgs) -> Result<(), Failure> {
        let (job, run) = (self.job, &*self.run);
        let is_done = |step: &Step| matches!(run.state(&step.name), StepState::Done { .. });
        if args.id.is_none() && job.steps.iter().all(is_done) {
            return Err(Exit::Precondition.because(format!(
                "nothing was done: the run {FIRST} of {} is complete, and this command does not say which run it is. \
                 Add `--id`, for example --id \"$(date +%F)\" for one run each day",
                job.name
            )));
        }
        // The file can have more steps than when the run was complete.
        if args.settle.is_none() && !run.steps().is_complete_with(job.commands(is_done).as_bytes()).await? {
            return Err(Exit::Precondition.because(format!(
                "nothing was done: this run of {} is complete, and it had other commands. If this is another job, give \
                 it another name; if it is another run, another --id",
                job.name
            )));
        }
        Ok(())
    }

    /// Notes what the user says of a step.
    async fn settle_as_told(
        &mut self,
        step: &str,
        was_done: bool,
        result: Option<&Path>,
    ) -> Result<(), Failure> {
        // The same command may be run twice, and must not do a step twice then.
        let is_unsettled = match self.run.state(step) {
            StepState::Open => false,
            StepState::Begun { .. } => true,
            StepState::Done { rest: 1.., .. } if self.job.needs(step) => true,
            StepState::Done { .. } => !was_done && self.job.steps.iter().all(|known| known.name != step),
        };
        match (is_unsettled, was_done) {
            (true, true) => {
                let result = match result {
                    Some(path) => fs::read(path).context(|| format!("cannot read {}", path.display()))?,
                    None if self.job.needs(step) => {
                        return Err(Exit::Precondition.because(format!(
                            "another step needs the result of {step}: add `--result FILE`, a file with what {step} has \
                             printed"
                        )));
                    }
                    None => Vec::new(),
                };
                Ok(self.run.done(step, result).await?)
            }
            (true, false) => Ok(self
                .run
                .note(StepEvent::Open { step: step.to_owned(), source: remote::own_name() })
                .await?),
            _ => Err(Exit::Precondition.because(format!(
                "nothing was done: the step {step} was not begun, or is done. Leave out --settle"
            ))),
        }
    }

    /// Notes that a step is done, also if its result is too long for the steps that need it.
    async fn done(&mut self, step: &Step, mut printed: Kept) -> Result<(), Failure> {
        if printed.rest > 0 {
            printed.cut(UNNEEDED_BYTES);
        }
        let Kept { kept, rest, .. } = printed;
        Ok(self.run.note(StepEvent::Done { step: step.name.clone(), result: kept.into(), rest }).await?)
    }

    /// Refuses a step that needs a result of which only the end is kept.
    fn refuse_cut_results(&self, step: &Step) -> Result<(), Failure> {
        for need in &step.needs {
            let StepState::Done { result, rest: rest @ 1.. } = self.run.state(need) else { continue };
            let why = match result.len() as u64 + rest {
                bytes if bytes > LONG_BYTES_MAX as u64 => format!(
                    "it has {bytes} bytes, and {LONG_BYTES_MAX} are possible. Let it write a file, and print the name"
                ),
                _ => "no step needed it then".to_owned(),
            };
            return Err(Exit::Error.because(format!(
                "{need} is done, and {} needs its result, but only the end of that is kept: {why}. If {need} can be \
                 done once more, add `--settle {need}=again`. Else add `--settle {need}=done --result FILE`",
                step.name
            )));
        }
        Ok(())
    }

    /// Finds out what became of a step whose end nobody has seen.
    async fn settle(&mut self, step: &Step, worker: String, place: &mut Place) -> Result<(), Failure> {
        let name = step.name.clone();
        let source = match step.kind {
            Kind::Manual => {
                return Err(Exit::Precondition.because(format!(
                    "the step {name} was begun by {worker}, and interrupted: look whether it was done, and then add \
                     `--settle {name}=done` or `--settle {name}=again`"
                )));
            }
            Kind::Idempotent => "the job: it may be run again".to_owned(),
            Kind::Transactional => match self.command(&step.check, step, place).await? {
                Ended::Code(0, printed) => return self.done(step, printed).await,
                Ended::Code(1, _) => "its check".to_owned(),
                Ended::Code(code, _) => {
                    let reason = format!("its check ended with {code}, which is neither yes (0) nor no (1)");
                    return Err(failed(&name, &reason));
                }
                Ended::Killed(reason) => return Err(failed(&name, &reason)),
            },
        };
        Ok(self.run.note(StepEvent::Open { step: name, source }).await?)
    }

    /// Runs a step until it is done, or has failed too often.
    async fn carry_out(&mut self, step: &Step) -> Result<(), Failure> {
        let (name, mut pause) = (&step.name, step.backoff);
        self.refuse_cut_results(step)?;
        for left in (0..=step.retries).rev() {
            let Some(reason) = self.attempt(step).await? else { break };
            if left == 0 {
                return Err(failed(name, &reason));
            }
            output::say("sequor run", &format!("{name} has failed ({reason}); again in {}", time(pause)));
            sleep(pause).await;
            pause = pause.saturating_mul(2).min(Duration::from_secs(3600));
        }
        Ok(())
    }

    /// Runs a step once. Returns why it is not done.
    async fn attempt(&mut self, step: &Step) -> Result<Option<String>, Failure> {
        let (name, begun, mut place) = (&step.name, Instant::now(), self.supervisor.place()?);
        self.run.begin(name).await?;
        if self.supervisor.stop().is_some() {
            // Else somebody would have to look whether it was done.
            let source = "its runner, who has not started it".to_owned();
            self.run.note(StepEvent::Open { step: name.clone(), source }).await?;
            return Err(self.supervisor.failure());
        }
        let (reason, is_unclear) = match self.command(&step.command, step, &mut place).await? {
            Ended::Code(0, printed) => {
                self.done(step, printed).await?;
                return say(&format!("{name}  done in {}", time(begun.elapsed()))).map(|()| None);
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
            self.settle(step, remote::own_name(), &mut place).await?;
            if let StepState::Done { .. } = self.run.state(name) {
                return say(&format!("{name}  was done, says its check; but {reason}")).map(|()| None);
            }
        }
        self.run.note(StepEvent::Failed { step: name.clone(), reason: reason.clone() }).await?;
        Ok(Some(reason))
    }

    /// Writes the results that a step needs into a private folder. Returns the command, and that folder.
    fn prepare(&self, words: &[String], step: &Step) -> Result<(Command, TempDir), Failure> {
        let own = Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("sequor-run-").permissions(own).tempdir();
        let cannot = || "cannot write the results into a temporary folder: see TMPDIR".to_owned();
        let folder = folder.context(cannot)?;
        let mut command = Command::new(words).unattended().limit(Some(step.limit)).stdout(Stdio::piped());
        command =
            command.env("SEQUOR_STEP", &step.name).env("SEQUOR_STEP_TOKEN", self.run.token().to_string());
        for need in &step.needs {
            if let StepState::Done { result, .. } = self.run.state(need) {
                let file = folder.path().join(variable(need));
                fs::write(&file, result).context(cannot)?;
                command = command.env(variable(need), file);
            }
        }
        // A person sees it anyway, with colours and bars.
        Ok((command.pipe_stderr(!stderr().is_terminal()), folder))
    }

    /// Runs a command of a step. What it prints is its own result.
    async fn command(&self, words: &[String], step: &Step, place: &mut Place) -> Result<Ended, Failure> {
        let started =
            self.prepare(words, step).and_then(|(command, folder)| Ok((place.start(command)?, folder)));
        let (mut outputs, _folder) = match started {
            Ok(started) => started,
            Err(error) if self.supervisor.stop().is_some() => return Err(error),
            Err(error) => {
                output::say("sequor run", &visible(&error.to_string()));
                return Ok(Ended::Code(127, Kept::new(0)));
            }
        };
        let stdout = outputs.stdout.take().expect("it is piped");
        let said = supervisor::Printed::by(outputs);
        let most = if self.job.needs(&step.name) { LONG_BYTES_MAX } else { UNNEEDED_BYTES };
        let mut printed = Kept::new(most);
        let ended = printed.read_to_end(stdout, place).await;
        // This also passes on the end of what it has said.
        let line = said.last_line().await;
        let End::Code(code) = ended? else {
            return Ok(Ended::Killed(format!("it took longer than {}", time(step.limit))));
        };
        if code != 0 && !line.is_empty() {
            // Of a failure, the last line is told, and most programs write it to stderr.
            printed.kept = line.into();
        }
        Ok(match by_signal(code) {
            Some(signal) => Ended::Killed(format!("it was ended by signal {signal}")),
            None => Ended::Code(code.into(), printed),
        })
    }
}

/// How a command has ended.
enum Ended {
    /// By itself, with this code and what it has printed.
    Code(i32, Kept),
    /// By somebody else. Nobody knows how far it came.
    Killed(String),
}
