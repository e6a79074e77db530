//! Finds and signals the descendants of this process, using `/proc`.

use std::{fmt, fs, path::Path};

use procfs_core::{FromRead as _, process::Stat};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};

/// Maximum number of processes that a message lists.
const PROCESSES_LISTED_MAX: usize = 3;

/// A process, as described by `/proc/PID/stat`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProcStat {
    pid: Pid,
    parent: Option<Pid>,
    /// Whether the process is in the foreground process group of a terminal.
    pub(crate) is_in_foreground: bool,
    name: String,
    /// Start time in clock ticks since boot.
    pub(crate) start_ticks: u64,
    /// Whether the process is a zombie: its main thread has exited, and its parent has not reaped it.
    is_zombie: bool,
}

impl fmt::Display for ProcStat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, process {}", self.name, self.pid)
    }
}

impl ProcStat {
    /// Reads a process from `/proc`. Returns `None` if it does not exist or is hidden.
    pub(crate) fn read_for_pid(pid: Pid) -> Option<Self> {
        Self::parse(&fs::read(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = Stat::from_read(stat).ok()?;
        Some(Self {
            pid: Pid::from_raw(stat.pid)?,
            parent: Pid::from_raw(stat.ppid),
            is_in_foreground: stat.pgrp == stat.tpgid,
            name: stat.comm,
            start_ticks: stat.starttime,
            is_zombie: matches!(stat.state, 'Z' | 'X'),
        })
    }
}

fn current_process() -> Option<ProcStat> {
    ProcStat::parse(&fs::read("/proc/self/stat").ok()?)
}

/// Returns whether this process is in the foreground of a terminal.
pub(crate) fn is_in_foreground() -> bool {
    current_process().is_some_and(|own| own.is_in_foreground)
}

fn parse_pids<'a>(words: impl Iterator<Item = &'a str>) -> impl Iterator<Item = Pid> {
    words.filter_map(|word| Pid::from_raw(word.parse().ok()?))
}

/// Returns the children of a process from the `children` file of each of its threads. The cost is independent of the
/// total number of processes, and processes that `/proc` hides are included.
fn read_child_pids(parent: Pid) -> Vec<Pid> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    parse_pids(lists.split_whitespace()).collect()
}

/// Returns all processes, as a fallback for kernels without `children` files.
fn all_processes() -> Vec<ProcStat> {
    let names = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names: Vec<_> = names.filter_map(|name| name.file_name().into_string().ok()).collect();
    parse_pids(names.iter().map(|name| &**name)).filter_map(ProcStat::read_for_pid).collect()
}

/// Visits the children of this process that match `filter`, and all of their descendants. Each process is visited as
/// soon as it is found, because it may be about to fork and exit.
fn visit_descendants(filter: impl Fn(Pid) -> bool, mut visit: impl FnMut(Pid)) {
    // If `/proc` belongs to another PID namespace, its pids refer to different processes here.
    let Some(own) = current_process().map(|own| own.pid).filter(|own| *own == getpid()) else { return };
    let mut unlisted = (!Path::new("/proc/thread-self/children").exists()).then(all_processes);
    let mut children = |parent| match &mut unlisted {
        Some(all) => all.extract_if(.., |it| it.parent == Some(parent)).map(|it| it.pid).collect(),
        None => read_child_pids(parent),
    };
    let mut next = children(own);
    next.retain(|child| filter(*child));

    while let Some(process) = next.pop() {
        // List the children first: a signal can kill the process, which reparents them.
        next.extend(children(process));
        visit(process);
    }
}

/// Describes the live children that match `filter`, and their descendants. Returns `None` if there are none.
pub(crate) fn describe_descendants(filter: impl Fn(Pid) -> bool) -> Option<String> {
    let mut all = Vec::new();
    visit_descendants(filter, |pid| match ProcStat::read_for_pid(pid) {
        Some(process) => all.extend((!process.is_zombie).then(|| process.to_string())),
        None => all.push(format!("process {pid}")),
    });

    let more = match all.len().saturating_sub(PROCESSES_LISTED_MAX) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    all.truncate(PROCESSES_LISTED_MAX);
    (!all.is_empty()).then(|| all.join("; ") + &more)
}

/// Sends a signal to the children that match `filter`, and to all of their descendants. Returns the processes that
/// received it; the others belong to another user.
///
/// A process can fork just before it dies, so a caller that wants to kill all of them must call this repeatedly.
pub(crate) fn signal_descendants(signal: Signal, filter: impl Fn(Pid) -> bool) -> Vec<Pid> {
    let mut reached = Vec::new();
    // Also signal apparent zombies, which can still have running threads.
    visit_descendants(filter, |process| {
        reached.extend(kill_process(process, signal).is_ok().then_some(process));
    });
    reached
}

/// Reaps the children that match `filter` and have exited.
pub(crate) fn reap_children(filter: impl Fn(Pid) -> bool) {
    visit_descendants(filter, |process| _ = waitpid(Some(process), WaitOptions::NOHANG));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_parsed_for_any_process_name() {
        let rest = "4 4 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 987 1 1 0 0 0 0 0 0 0 0 0 0 0 0 0";
        let read = ProcStat::parse(format!("42 (a) b (c) Z 7 {rest}").as_bytes()).unwrap();
        assert_eq!((read.pid, read.parent), (Pid::from_raw(42).unwrap(), Pid::from_raw(7)));
        assert!(!read.is_in_foreground);
        assert_eq!((&*read.name, read.start_ticks, read.is_zombie), ("a) b (c", 987, true));
        assert_eq!(read.to_string(), "a) b (c, process 42");
        assert_eq!(ProcStat::parse(b"42 (cut"), None);
        let own = ProcStat::read_for_pid(getpid()).unwrap();
        assert!(own.start_ticks > 0 && !own.is_zombie);
    }

    #[test]
    fn children_file_and_full_scan_agree_on_the_parent() {
        let parent = rustix::process::getppid().unwrap();
        assert!(all_processes().iter().any(|it| it.pid == getpid() && it.parent == Some(parent)));
        let is_listed = Path::new("/proc/thread-self/children").exists();
        assert_eq!(read_child_pids(parent).contains(&getpid()), is_listed);
    }
}
