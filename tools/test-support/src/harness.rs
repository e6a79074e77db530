//! A test harness that can skip a test at run time, which Rust's built-in harness cannot.
//!
//! A test binary sets `harness = false`, calls [`main`], and replaces the `#[test]` attribute with
//! `#[macro_use] extern crate sequor_test_support;`. That attribute also accepts `async` functions. The harness does
//! not capture output, so a test should print only when it fails.

use std::{
    cell::RefCell,
    env,
    panic::{catch_unwind, resume_unwind},
    pin::Pin,
    process::ExitCode,
    sync::Arc,
    thread,
    time::Instant,
};

#[doc(hidden)]
pub use inventory::submit as register;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use procfs::process::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

thread_local! {
    /// Why the test on this thread is skipped, if it is. `None` on a thread that runs no test.
    static SKIP_REASONS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// The payload with which [`skip`] unwinds.
struct SkipUnwind;

/// A test that the `#[test]` attribute has registered.
#[derive(Clone, Copy, Debug)]
pub struct TestCase {
    /// The path of the function, starting with its crate.
    pub path: &'static str,
    /// The test, which fails by panicking.
    pub function: fn(),
}

inventory::collect!(TestCase);

impl TestCase {
    fn name(self) -> &'static str {
        self.path.split_once("::").unwrap().1
    }

    fn module(self) -> &'static str {
        self.name().split("::").next().unwrap()
    }

    /// Runs the test on a thread with its name, which a panic message then shows.
    fn run(self, allows_skip: bool) -> Result<Completion, Failed> {
        let thread = thread::Builder::new().name(self.name().to_owned()).spawn(move || {
            SKIP_REASONS.set(Some(Vec::new()));
            let started = Instant::now();
            if let Err(panic) = catch_unwind(self.function)
                && !panic.is::<SkipUnwind>()
            {
                resume_unwind(panic);
            }
            if env::var_os("SEQUOR_TEST_DURATIONS").is_some() {
                eprintln!("{:7.2} s  {}", started.elapsed().as_secs_f64(), self.name());
            }
            SKIP_REASONS.take().unwrap().join("; ")
        })?;

        match thread.join().unwrap_or_else(|panic| resume_unwind(panic)) {
            reasons if reasons.is_empty() => Ok(Completion::Completed),
            reasons if allows_skip => Ok(Completion::ignored_with(reasons)),
            reasons => Err(format!("this run allows no skipped test, but {reasons}").into()),
        }
    }
}

/// Runs an async test. The future is boxed, so that the runtime is not compiled once for each test.
pub fn block_on(test: Pin<Box<dyn Future<Output = ()>>>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.unwrap().block_on(test);
}

/// Marks the current test as skipped. The test may continue with the checks that it can run, and may still fail.
///
/// # Panics
///
/// Panics unless it is called on the thread of a test of this harness, because the test would then pass.
pub fn mark_skipped(reason: &str) {
    SKIP_REASONS.with_borrow_mut(|reasons| {
        let reasons = reasons.as_mut().unwrap_or_else(|| panic!("{reason}, and this thread runs no test"));
        if !reasons.iter().any(|known| known == reason) {
            reasons.push(reason.to_owned());
        }
    });
}

/// Ends the current test, and reports it as skipped. Like [`mark_skipped`], it needs the test's own thread.
pub fn skip(reason: &str) -> ! {
    mark_skipped(reason);
    resume_unwind(Box::new(SkipUnwind))
}

/// Runs the tests that the command line selects. With `SEQUOR_TEST_ALL` in the environment, a skipped test fails.
///
/// The tests in the modules of `second_tier` are ignored, unless the command line has a name filter, `--ignored` or
/// `--include-ignored`.
pub fn main(second_tier: &[&str]) -> ExitCode {
    // libtest-mimic rejects this spelling of libtest's flag, and captures nothing anyway.
    let mut arguments = Arguments::from_iter(env::args().filter(|argument| argument != "--no-capture"));
    if let Ok(count) = env::var("RUST_TEST_THREADS") {
        arguments.test_threads.get_or_insert(count.parse().expect("RUST_TEST_THREADS is a number"));
    }
    // Nextest sees only the exit code, and would report a skipped test as passed.
    let allows_skip = ["SEQUOR_TEST_ALL", "NEXTEST"].iter().all(|name| env::var_os(name).is_none());
    let to_trial = |&test: &TestCase| {
        let is_ignored =
            (arguments.filter.is_none() || arguments.ignored) && second_tier.contains(&test.module());
        Trial::ignorable_test(test.name(), move || test.run(allows_skip)).with_ignored_flag(is_ignored)
    };
    let mut trials: Vec<_> = inventory::iter::<TestCase>().map(to_trial).collect();
    trials.sort_unstable_by(|left, right| left.name().cmp(right.name()));

    // Many tests run brokers and clients in this process at the same time.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    handle_ignored_signals();
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Installs a handler without effect for each signal that this process ignores, as it does under `nohup`. A child would
/// inherit an ignored signal, whereas `exec` resets a handled one, so that tests can send it.
fn handle_ignored_signals() {
    let ignored_mask = Process::myself().unwrap().status().unwrap().sigign;
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        if ignored_mask & 1 << (signal - 1) != 0 {
            signal_hook::flag::register(signal, Arc::default()).unwrap();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{find_program, require_program};

    #[test]
    fn missing_program_skips_or_fails_a_test_but_never_passes_it() {
        for function in [|| _ = find_program("no-such-program"), || _ = require_program("no-such-program")] {
            let test = TestCase { path: "tests::example", function };
            let Ok(Completion::Ignored { reason }) = test.run(true) else {
                panic!("the test was not skipped")
            };
            assert_eq!(reason.unwrap(), "no-such-program is not installed");
            assert!(test.run(false).is_err());
        }
    }

    #[test]
    #[should_panic = "a later check"]
    fn skipped_test_can_still_fail() {
        let function = || {
            mark_skipped("one check cannot run");
            panic!("a later check");
        };
        let _ = TestCase { path: "tests::example", function }.run(true);
    }
}
