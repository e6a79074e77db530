//! `sequor rotate`: logs of a program, taken away once in each period.
//!
//! Run it on each machine as often as you like. The first run of a period does it, and the others see that it is done.
//! So a machine that was off does it when it is back, and who was killed half way is followed by the next run, which
//! does the rest.
//!
//! | file | noun |
//! |---|---|
//! | `period.rs` | how often, and what a period is called |
//! | `files.rs` | a log, and what was taken from it: each change of a file can be repeated |
//! | `packing.rs` | an old file on its way to being compressed |
//! | `earlier.rs` | what earlier periods have left to do |
//!
//! Each file is a step of a run, as of `sequor run`: `sequor run why rotate/NAME ID` tells what happened.

mod earlier;
mod files;
mod packing;
mod period;

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use clap::ValueHint;
use sequor_client::Client;
use sequor_client::steps::{StepEvent, StepRun, StepState, Steps, forget_runs, step_state};
use tokio::task::spawn_blocking;

use self::{
    earlier::{COMMAND, Earlier},
    files::{Log, Oldest, Rotated, text},
    packing::Packing,
    period::{Period, period_of},
};
use sequor_cli_common::{global::{Global, duration, lifetime}, exit::{Context as _, Exit, Failure}, interruption::Interruptions, remote, terminal::{output, visible::visible, waiting::{self, Told}}};
use crate::supervisor::{Command, END_AT_ONCE, Supervisor};

/// The step that is done when all others are.
const WHOLE: &str = "rotation";
/// Complete runs of which everything is kept that happened. Count.
const RUNS_KEPT: usize = 100;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The first run in a period renames each FILE to FILE-20261220 and makes an empty one. Then it runs the command, which tells \
the program to open its log again. Further runs in the same period do nothing. If a run is killed, the next one does the rest; \
only the command can run twice then. Empty files are left alone. An old file that a program of this machine \
still writes to is neither compressed nor removed.

Start it on each machine, by cron or a timer, more often than the period: a machine that was off catches up.

Examples:
  sequor rotate shop /var/log/shop/*.log --keep 14 --compress -- systemctl reload shop
  sequor rotate consul /var/log/consul/*.log --no-create --max-age 14d    each start of it begins another log
  sequor rotate legacy /var/log/legacy.log --copy         its program cannot open it again
  sequor rotate billing /mnt/logs/$(hostname).log         on a shared disk, each machine has a log of its own
  sequor run history rotate/shop                          which periods are done, and where")]
pub(crate) struct RotateArgs {
    /// What this rotation is called. Each set of files has a name of its own.
    name: String,

    /// The logs.
    #[arg(required = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    files: Vec<PathBuf>,

    /// How often.
    #[arg(long, value_name = "PERIOD", default_value = "day")]
    every: Period,

    /// The time zone in which a period begins, such as Europe/Berlin.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,

    /// How many old files of each log are kept. Without it: all.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    /// Remove old files of all logs that this rotation has had when they are older, such as 14d.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_age: Option<Duration>,

    /// Make no empty log after the renaming: for a program that makes one itself, or another one at each start.
    #[arg(long, conflicts_with = "copy")]
    no_create: bool,

    /// Compress old files with gzip. The newest one stays as it is until the next period, because the program may still
    /// write to it.
    #[arg(long)]
    compress: bool,

    /// Copy each log and then empty it, for a program that cannot open its log again. It has to append. Lines that it
    /// writes at the moment of emptying are lost.
    #[arg(long)]
    copy: bool,

    /// Go on when the command itself has ended, and not the last process that it has started. For a script that
    /// restarts a daemon.
    #[arg(long, requires = "command")]
    leave_running: bool,

    /// How long the next run waits when this one is killed: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = lifetime)]
    ttl: Duration,

    /// What to run after the logs were renamed, without a shell. It gets the new names in SEQUOR_ROTATED, one on each
    /// line.
    #[arg(last = true)]
    command: Vec<String>,
}

pub(crate) async fn run(args: RotateArgs, global: &Global) -> Result<(), Failure> {
    let client = remote::connect(global).await?;
    let mut interruptions = Interruptions::listen()?;
    let taken = interruptions.during(take_run(&args, &client)).await;
    let Ok(Some((mut run, id))) = taken else {
        client.close().await;
        return taken.map(drop);
    };
    let supervisor = Supervisor::new(run.tenure(), END_AT_ONCE, global);
    let mut rotation =
        Rotation { args: &args, client: &client, id: &id, run: &mut run, supervisor: &supervisor };
    let done = supervisor.during(&mut interruptions, rotation.work()).await;
    if supervisor.give_back(run.end()).await {
        client.close().await;
    }
    done
}

/// Where its logs are.
fn folders(args: &RotateArgs) -> Vec<u8> {
    let folder = |path: &PathBuf| std::path::absolute(path).ok()?.parent().map(Path::to_path_buf);
    let folders: BTreeSet<_> = args.files.iter().filter_map(folder).collect();
    format!("{folders:?}").into_bytes()
}

/// What its runs belong to.
fn job(args: &RotateArgs) -> String {
    format!("rotate/{}", args.name)
}

/// The id of this machine's run in the period that runs now.
async fn id_now(args: &RotateArgs, client: &Client) -> Result<String, Failure> {
    let period = args.every.name(&args.timezone, client.time_ms().await?)?;
    Ok(format!("{}/{period}", rustix::system::uname().nodename().to_string_lossy()))
}

/// Waits for the lock of this period's run. Returns it with its id; none if it is done.
async fn take_run(args: &RotateArgs, client: &Client) -> Result<Option<(StepRun, String)>, Failure> {
    let mut id = id_now(args, client).await?;
    loop {
        let steps = Steps::new(client, job(args), &id);
        if was_done(args, &steps, &id).await? {
            return Ok(None);
        }
        let taking = async { Ok(steps.run(remote::own_name(), args.ttl).await?) };
        let run = waiting::during(client, Told::Person, taking).await?;
        // The period may have ended during the wait. Newer lines under its name would be the first to be removed.
        let waited_for = std::mem::replace(&mut id, id_now(args, client).await?);
        if waited_for == id {
            return Ok(Some((run, id)));
        }
        let _unheard = run.end().await;
    }
}

/// Whether another run has done it in this period.
async fn was_done(args: &RotateArgs, steps: &Steps, id: &str) -> Result<bool, Failure> {
    let events = steps.events().await?;
    let StepState::Done { .. } = step_state(events.iter().map(|noted| &noted.event), WHOLE) else {
        return Ok(false);
    };
    // A program can begin another log at each start, also behind a link. But then the one before is gone, or named
    // here, too.
    let done: BTreeSet<_> = events.iter().map(|noted| noted.event.step()).collect();
    let named: BTreeSet<_> = args.files.iter().map(|path| text(&followed(path))).collect();
    let is_new = |path: &PathBuf| !path.is_symlink() && !done.contains(&*text(&followed(path)));
    let is_left_out =
        |step: &&str| !named.contains(*step) && Path::new(step).is_absolute() && Path::new(step).exists();
    let is_other = args.files.iter().any(is_new) && done.iter().any(is_left_out);
    if is_other || !steps.is_complete_with(&folders(args)).await? {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: other logs were rotated as {} in this period. Give these another name",
            args.name
        )));
    }
    output::tell(&format!("{}  {id}  was done before\n", visible(&args.name)))?;
    Ok(true)
}

/// Where a log is. The working directory of the next run may be another one.
fn followed(path: &Path) -> PathBuf {
    files::followed(path).unwrap_or_else(|_| path.to_owned())
}

/// The holder of the lock of a period's run.
struct Rotation<'a> {
    args: &'a RotateArgs,
    client: &'a Client,
    id: &'a str,
    run: &'a mut StepRun,
    supervisor: &'a Supervisor,
}

impl Rotation<'_> {
    async fn work(&mut self) -> Result<(), Failure> {
        let (args, client) = (self.args, self.client);
        if was_done(args, self.run.steps(), self.id).await? {
            return Ok(());
        }
        let files: Vec<_> = args.files.iter().map(|path| followed(path)).collect();
        let finish = async |path: &Path, period: &str| self.rotate(path, period).await;
        let Earlier { logs: earlier, untold: mut rotated, unfinished } =
            Earlier::than(client, &job(args), self.id, finish).await?;
        // `*` finds what was taken before, too. Two names can lead to one log.
        let is_old = |path: &Path| Log(path).is_old_one_of(&files) || Log(path).is_old_one_of(&earlier);
        let mut logs: BTreeSet<_> = files.iter().filter(|path| !is_old(path)).collect();
        let mut is_there = !rotated.is_empty();
        for path in &logs {
            is_there |= path.exists() || self.run.state(&text(path)) != StepState::Open;
            rotated.extend(self.take(path).await?.then(|| Log(path).of(period_of(self.id))));
        }
        let is_told = matches!(self.run.state(COMMAND), StepState::Done { .. });
        if !args.command.is_empty() && !rotated.is_empty() && !is_told {
            self.command(&rotated).await?;
        }
        // The program has let go of what they have taken. Nobody goes on with a period that is over.
        for steps in unfinished {
            steps.cancel().await?;
        }
        logs.extend(&earlier);
        self.tidy(logs).await?;
        // Perhaps the names are wrong: then the period must not be over.
        if is_there {
            self.run.done(WHOLE, "").await?;
            self.run.complete(&folders(args)).await?;
            forget_runs(client, &job(args), RUNS_KEPT).await?;
        }
        Ok(())
    }

    /// Does the step of a log, unless it is done. False if there was nothing.
    async fn take(&mut self, path: &Path) -> Result<bool, Failure> {
        let (step, period) = (text(path), period_of(self.id).to_owned());
        let taken = Log(path).of(&period);
        match self.run.state(&step) {
            StepState::Done { result, .. } => return Ok(!result.is_empty()),
            StepState::Open if !path.exists() => {
                return output::tell(&(visible(&format!("{step}  does not exist")) + "\n")).map(|()| false);
            }
            StepState::Open => {
                let period = period.clone();
                if self.file("look at", path, move |log| log.is_taken(&period)).await? {
                    return Err(Exit::Error.because(format!(
                        "there is {} already, or the same with .gz, and this rotation has not made it: move it away, \
                         or let the other program rotate this log for the rest of the period",
                        taken.display()
                    )));
                }
                // Only somebody who was killed after this note can have made a file of that name.
                self.run.begin(&step).await?;
            }
            StepState::Begun { .. } => {}
        }
        let rotated = self.rotate(path, &period).await?;
        let (became, result) = match rotated {
            Rotated::Yes => (format!("is now {}", text(&taken)), taken.as_os_str().as_bytes().to_vec()),
            Rotated::Empty => ("is empty, and stays".to_owned(), Vec::new()),
            Rotated::Absent => ("does not exist".to_owned(), Vec::new()),
            Rotated::NoFile => ("is no file, and stays".to_owned(), Vec::new()),
        };
        self.run.done(&step, result).await?;
        output::tell(&(visible(&format!("{step}  {became}")) + "\n"))?;
        Ok(rotated == Rotated::Yes)
    }

    /// Gives a log the name of a period, or does what is left of that.
    async fn rotate(&self, path: &Path, period: &str) -> Result<Rotated, Failure> {
        let (period, is_copied, is_made_again) = (period.to_owned(), self.args.copy, !self.args.no_create);
        let take = move |log: Log<'_>| {
            if is_copied { log.copy(&period) } else { log.rename(&period, is_made_again) }
        };
        self.file("rotate", path, take).await
    }

    /// Runs the command. One that was interrupted runs again: to miss it would leave the program with its old log.
    async fn command(&mut self, rotated: &[PathBuf]) -> Result<(), Failure> {
        let mut place = self.supervisor.place()?;
        self.run.begin(COMMAND).await?;
        let names: Vec<_> = rotated.iter().map(|path| path.as_os_str().as_bytes()).collect();
        let command = Command::new(&self.args.command).unattended().leave_running(self.args.leave_running);
        let reason =
            match place.run(command.env("SEQUOR_ROTATED", OsStr::from_bytes(&names.join(&b'\n')))).await? {
                0 => return Ok(self.run.done(COMMAND, "").await?),
                code => format!("exit code {code}"),
            };
        self.run.note(StepEvent::Failed { step: COMMAND.to_owned(), reason: reason.clone() }).await?;
        Err(Exit::Error.because(format!(
            "the logs are rotated, and the command has failed: {reason}. The next run tries it again"
        )))
    }

    /// Removes and compresses the old files of these logs.
    async fn tidy(&self, mut logs: BTreeSet<&PathBuf>) -> Result<(), Failure> {
        let (args, oldest, mut in_use) = (self.args, self.oldest().await?, BTreeSet::new());
        // The folder of an earlier log may be gone.
        logs.retain(|path| path.parent().is_some_and(Path::is_dir));
        // This comes first: `gzip` may need the room.
        for path in logs.iter().filter(|_| args.keep.is_some() || oldest.is_some()) {
            let (kept, oldest) = (args.keep.map_or(usize::MAX, |kept| kept as usize), oldest.clone());
            let prune = move |log: Log<'_>| log.prune(kept, oldest.as_ref());
            in_use.extend(self.file("remove the old files of", path, prune).await?);
        }
        for path in logs.iter().filter(|_| args.compress) {
            let left = usize::from(!args.copy);
            let (used, free) =
                self.file("look at the old files of", path, move |log| log.plain(left)).await?;
            in_use.extend(used);
            for old in free {
                in_use.extend((!self.compress(&old).await?).then_some(old));
            }
        }
        for path in in_use.iter().map(|path| visible(&text(path))) {
            let told =
                format!("{path} stays as it is: a program still writes to it. Tell it to open its log again");
            output::say("sequor rotate", &told);
        }
        Ok(())
    }

    /// Where the files begin that are too old.
    async fn oldest(&self) -> Result<Option<Oldest>, Failure> {
        let Some(age) = self.args.max_age else { return Ok(None) };
        let now_ms = u64::try_from(self.client.time_ms().await?).unwrap_or(0);
        let then = Duration::from_millis(now_ms).saturating_sub(age);
        let then_ms = i64::try_from(then.as_millis()).unwrap_or(i64::MAX);
        let period = self.args.every.name(&self.args.timezone, then_ms)?;
        Ok(Some(Oldest { period, written: UNIX_EPOCH + then }))
    }

    /// Replaces an old file by a compressed one. False if it stays, because somebody has written to it meanwhile.
    async fn compress(&self, old: &Path) -> Result<bool, Failure> {
        let (packing, [from, to]) = self.file("compress", old, |old| Packing::begin(old.0)).await?;
        let gzip = Command::new(&["gzip", "-c"]).unattended().stdin(from).stdout(to);
        match self.supervisor.place()?.run(gzip).await? {
            0 => {}
            code => {
                let old = old.display();
                return Err(Exit::Error
                    .because(format!("gzip has ended with exit code {code}, so {old} stays as it is")));
            }
        }
        self.file("compress", old, |_| packing.finish()).await
    }

    /// Changes files on a thread of its own, while this one keeps the lock. Nothing begins once the lock is lost.
    async fn file<T: Send + 'static>(
        &self,
        what: &'static str,
        path: &Path,
        change: impl FnOnce(Log<'_>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        // Without a place, the change is not waited for when the supervisor stops: this process ends, and so does it.
        drop(self.supervisor.place()?);
        let own = path.to_owned();
        let changed = spawn_blocking(move || change(Log(&own))).await.map_err(io::Error::other).flatten();
        changed.context(|| format!("cannot {what} {}", path.display()))
    }
}
