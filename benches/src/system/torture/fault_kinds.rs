//! The kinds of faults that the nemesis can inject, and their requirements.

use std::{
    fmt,
    fs::OpenOptions,
    io,
    path::Path,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use procfs::{FromRead as _, process::Status};

/// Timeout for strace to attach to a process.
const TRACE_TIMEOUT: Duration = Duration::from_secs(10);
const TRACE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Fault {
    /// SIGKILL to the leader.
    Leader,
    /// SIGKILL to any broker.
    Broker,
    /// SIGKILL to all brokers at once, which are then restarted in random order.
    Cluster,
    /// SIGSTOP to a broker, and SIGCONT later. The broker resumes with stale state.
    Pause,
    /// SIGTERM to a broker, which transfers leadership and shuts down gracefully.
    Restart,
    /// A network partition between brokers. Clients reach all brokers, or only one side.
    Partition,
    /// An asymmetric partition: datagrams are dropped in one direction only.
    OneWay,
    /// The network delays, drops, duplicates and reorders datagrams.
    Network,
    /// The disk of one broker, or of all, is full for a while. No broker may exit, and writes resume afterwards. Needs
    /// root.
    Full,
    /// An fsync of a broker fails. That broker must exit at once, and the others continue. Needs strace and ptrace
    /// permission.
    Sync,
}

/// The faults that one item of `--faults` stands for.
#[derive(Clone, Debug)]
pub(super) struct FaultSelection(pub(super) Vec<Fault>);

impl Fault {
    /// The default faults, which need neither privileges nor external tools.
    pub(super) const DEFAULTS: [Self; 8] = [
        Self::Leader,
        Self::Broker,
        Self::Cluster,
        Self::Pause,
        Self::Restart,
        Self::Partition,
        Self::OneWay,
        Self::Network,
    ];

    /// Parses one item of `--faults`: the name of a fault, or `all`.
    pub(super) fn parse(name: &str) -> Result<FaultSelection, String> {
        if name == "all" {
            return Ok(FaultSelection(Self::value_variants().to_vec()));
        }
        let found = Self::from_str(name, false).map(|fault| FaultSelection(vec![fault]));
        found.map_err(|_| {
            let names: Vec<_> = Self::value_variants().iter().map(ToString::to_string).collect();
            format!("the faults are {}; or all", names.join(", "))
        })
    }

    /// Returns the reason why this fault is unavailable on this machine, if it is.
    pub(super) fn unavailable_reason(self) -> Option<String> {
        match self {
            Self::Full => disk_images_unavailable_reason(),
            Self::Sync => tool_unavailable_reason("strace", "-V").or_else(ptrace_unavailable_reason),
            _ => None,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no kind is hidden");
        f.write_str(value.get_name())
    }
}

fn disk_images_unavailable_reason() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("it needs root to mount disk images".into());
    }
    // Opening the control file does not create a device.
    if let Err(error) = OpenOptions::new().read(true).write(true).open(Path::new("/dev/loop-control")) {
        return Some(format!("it needs loop devices: /dev/loop-control: {error}"));
    }
    tool_unavailable_reason("mkfs.ext4", "-V").or_else(|| tool_unavailable_reason("mount", "-V"))
}

/// Checks for ptrace permission by attaching strace to a sleeping process. A system may allow tracing only child
/// processes, or none at all.
fn ptrace_unavailable_reason() -> Option<String> {
    let reason =
        |error: io::Error| format!("it needs ptrace permission, which could not be checked: {error}");
    let start = |name: &str, args: &[&str]| {
        let mut command = std::process::Command::new(name);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    };
    let mut sleeping = match start("sleep", &["60"]) {
        Ok(sleeping) => sleeping,
        Err(error) => return Some(reason(error)),
    };
    let id = sleeping.id().to_string();
    let traced = start("strace", &["-qq", "-p", &id]).and_then(|mut tracing| {
        let traced = wait_until_traced(&id, &mut tracing);
        // The kill fails if strace has already exited, which is fine.
        let _ended = tracing.kill();
        tracing.wait()?;
        traced
    });

    let _ended = sleeping.kill();
    match sleeping.wait().and(traced) {
        Ok(true) => None,
        Ok(false) => Some("it needs permission to trace a non-child process: see ptrace(2)".into()),
        Err(error) => Some(reason(error)),
    }
}

/// Waits until a process is traced, and returns `false` if the tracer exits or times out first.
fn wait_until_traced(id: &str, tracing: &mut Child) -> io::Result<bool> {
    let start = Instant::now();
    while start.elapsed() < TRACE_TIMEOUT && tracing.try_wait()?.is_none() {
        if Status::from_file(format!("/proc/{id}/status")).map_err(io::Error::other)?.tracerpid != 0 {
            return Ok(true);
        }
        thread::sleep(TRACE_POLL_INTERVAL);
    }
    Ok(false)
}

fn tool_unavailable_reason(name: &str, version: &str) -> Option<String> {
    let mut command = std::process::Command::new(name);
    let ran = command.arg(version).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    ran.err().map(|error| format!("it needs {name}: {error}"))
}
