//! Starts and stops `sequor dev` in the background.
//!
//! Once the cluster is ready, the `dev` process writes its JSON status to `dev.json` in the cluster's directory, and
//! holds a lock on that file. If another process can take the lock, `dev` has exited. In the background, `dev` logs to
//! `dev.log` in the same directory.
//!
//! `dev.json` is never deleted, because clients recognize the directory by it: see
//! `client/src/network/dev_cluster_mismatch.rs`.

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
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::stderr,
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::{sleep, timeout},
};

/// Interval between checks whether the process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes and locks `dev.json`. The cluster in `dir` counts as running for as long as the returned file is open.
pub(super) fn write_and_lock_ready_file(dir: &Path, ready: &str) -> io::Result<File> {
    let mut file = File::options().create(true).truncate(false).write(true).open(dir.join("dev.json"))?;
    file.lock()?;
    file.set_len(0)?;
    file.write_all(ready.as_bytes())?;
    Ok(file)
}

/// Returns the JSON status of the `dev` process running in `dir`, and the file that it has locked. Returns `None` if no
/// `dev` process is ready there.
fn find_running_dev(dir: &Path) -> io::Result<Option<(Value, File)>> {
    let mut file = match File::open(dir.join("dev.json")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut ready = String::new();
    file.read_to_string(&mut ready)?;
    Ok(if has_dev_exited(&file)? { None } else { Some((serde_json::from_str(&ready)?, file)) })
}

fn has_dev_exited(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => file.unlock().map(|()| true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn start_error_mapper(dir: &Path) -> impl Fn(io::Error) -> CliError + Copy {
    let text = move || format!("cannot start a process in the background, or write to {}", dir.display());
    move |error| CliError::from(error).context(text())
}

/// Runs the current command line again in the background, waits until its cluster is ready, and returns its JSON
/// status. If a `dev` is already running in `dir`, returns the status of that one.
pub(super) async fn start_in_background(dir: &Path) -> Result<Value, CliError> {
    let failed = start_error_mapper(dir);
    if let Some((ready, _)) = find_running_dev(dir).map_err(failed)? {
        return Ok(ready);
    }

    let parent_dir = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let log = tempfile::NamedTempFile::new_in(parent_dir).map_err(failed)?;
    let mut command = std::process::Command::new(env::current_exe().map_err(failed)?);
    command
        .args(env::args_os().skip(1).filter(|arg| arg != OsStr::new("--detach")))
        .args(["--output", "json"]);

    // Use a separate process group, so that Ctrl-C does not reach the background process.
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(log.reopen().map_err(failed)?);
    let mut child = Command::from(command).spawn().map_err(failed)?;
    let mut ready_line = String::new();
    let out = child.stdout.take().expect("stdout is piped");
    BufReader::new(out).read_line(&mut ready_line).await.map_err(failed)?;

    match serde_json::from_str(&ready_line) {
        Ok(ready) => {
            log.persist(dir.join("dev.log")).map_err(|error| failed(error.error))?;
            Ok(ready)
        }
        Err(_) => {
            let ended = child.wait().await.map_err(failed)?;
            stderr::write(fs::read(log.path()).map_err(failed)?);
            let code = ended.code().and_then(|code| u8::try_from(code).ok());
            Err(CliError::Code(code.filter(|code| *code > 0).unwrap_or(CliExitCode::Error as u8)))
        }
    }
}

/// Stops the `dev` running in `dir`, and waits for it to exit. Returns false if none is running.
pub(super) async fn stop_running_dev(dir: &Path, stop_timeout: Duration) -> Result<bool, CliError> {
    if !dir.is_dir() {
        let text =
            format!("there is no cluster in {}: use --data to select another directory", dir.display());
        return Err(CliExitCode::Precondition.with_message(text));
    }

    let failed = start_error_mapper(dir);
    let Some((ready, file)) = find_running_dev(dir).map_err(failed)? else { return Ok(false) };
    let pid = ready["pid"].as_i64().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    let pid = pid.ok_or_else(|| failed(io::Error::other(format!("dev.json has no valid pid: {ready}"))))?;
    kill_process(pid, Signal::TERM).map_err(|error| failed(error.into()))?;

    let ended = async {
        while !has_dev_exited(&file)? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };

    match timeout(stop_timeout, ended).await {
        Ok(ended) => ended.map(|()| true).map_err(failed),
        Err(_elapsed) => Err(CliExitCode::Unreachable.with_message(format!(
            "process {} did not exit within {} of SIGTERM",
            pid.as_raw_nonzero(),
            humantime::format_duration(stop_timeout)
        ))),
    }
}
