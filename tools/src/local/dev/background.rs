//! A `dev` in the background: how it begins there, and how it is stopped.
//!
//! Each `dev` that is ready holds a lock on `dev.json` in its directory, and what a script is told stands there. So
//! whoever gets the lock knows that it has ended. In the background it writes what it says to `dev.log` beside that.
//!
//! The file stays afterwards. Clients recognize the directory by it: see `client/src/network/dev_dir.rs`.

use std::{
    env,
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io::{self, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::{sleep, timeout},
};

use sequor_cli_common::{exit::{Exit, Failure}, terminal::stderr};

/// Pause between two looks whether a process has ended.
const LOOK: Duration = Duration::from_millis(20);

/// Writes down that the cluster in `dir` is ready. This holds for as long as the file is open.
pub(super) fn note(dir: &Path, ready: &str) -> io::Result<File> {
    let mut file = File::options().create(true).truncate(false).write(true).open(dir.join("dev.json"))?;
    file.lock()?;
    file.set_len(0)?;
    file.write_all(ready.as_bytes())?;
    Ok(file)
}

/// What the `dev` says that runs the cluster in `dir`, and the file that it has locked. None if none is ready there.
fn running(dir: &Path) -> io::Result<Option<(Value, File)>> {
    let mut file = match File::open(dir.join("dev.json")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut ready = String::new();
    file.read_to_string(&mut ready)?;
    Ok(if has_ended(&file)? { None } else { Some((serde_json::from_str(&ready)?, file)) })
}

fn has_ended(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => file.unlock().map(|()| true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn cannot_start(dir: &Path) -> impl Fn(io::Error) -> Failure + Copy {
    let text = move || format!("cannot start a process in the background, or write to {}", dir.display());
    move |error| Failure::from(error).context(text())
}

/// Runs this very command once more, in the background, and waits until its cluster is ready. What it says of that. If
/// one runs there already, that is all.
pub(super) async fn start(dir: &Path) -> Result<Value, Failure> {
    let failed = cannot_start(dir);
    if let Some((ready, _)) = running(dir).map_err(failed)? {
        return Ok(ready);
    }
    let beside = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let log = tempfile::NamedTempFile::new_in(beside).map_err(failed)?;
    let mut command = std::process::Command::new(env::current_exe().map_err(failed)?);
    command
        .args(env::args_os().skip(1).filter(|arg| arg != OsStr::new("--detach")))
        .args(["--output", "json"]);
    // Ctrl-C is for those in the foreground.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(log.reopen().map_err(failed)?);
    let mut child = Command::from(command).spawn().map_err(failed)?;
    let mut said = String::new();
    let out = child.stdout.take().expect("it is piped");
    BufReader::new(out).read_line(&mut said).await.map_err(failed)?;
    match serde_json::from_str(&said) {
        Ok(ready) => {
            log.persist(dir.join("dev.log")).map_err(|error| failed(error.error))?;
            Ok(ready)
        }
        Err(_) => {
            let ended = child.wait().await.map_err(failed)?;
            stderr::write(fs::read(log.path()).map_err(failed)?);
            let code = ended.code().and_then(|code| u8::try_from(code).ok());
            Err(Failure::Code(code.filter(|code| *code > 0).unwrap_or(Exit::Error as u8)))
        }
    }
}

/// Stops the `dev` that runs the cluster in `dir`, and waits for its end. False if none runs.
pub(super) async fn stop(dir: &Path, within: Duration) -> Result<bool, Failure> {
    if !dir.is_dir() {
        let text = format!("there is no cluster in {}: --data names another directory", dir.display());
        return Err(Exit::Precondition.because(text));
    }
    let failed = cannot_start(dir);
    let Some((ready, file)) = running(dir).map_err(failed)? else { return Ok(false) };
    let pid = ready["pid"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    let pid = pid.ok_or_else(|| failed(io::Error::other(format!("it says {ready}"))))?;
    kill_process(pid, Signal::TERM).map_err(|error| failed(error.into()))?;
    let ended = async {
        while !has_ended(&file)? {
            sleep(LOOK).await;
        }
        Ok(())
    };
    match timeout(within, ended).await {
        Ok(ended) => ended.map(|()| true).map_err(failed),
        Err(_late) => Err(Exit::Unreachable.because(format!(
            "process {} was told to stop, and has not ended within {}",
            pid.as_raw_nonzero(),
            humantime::format_duration(within)
        ))),
    }
}
