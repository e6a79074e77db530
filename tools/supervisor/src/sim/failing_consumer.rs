//! A command that fails on a few bad records, and on all of them while its database is down.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{CheckResult, random_duration_ms};
use crate::restart_policy::{self, CommandFailureCause, DeadLetterPolicy, RestartBackoffState};

const RECORDS: usize = 200;
/// How long the simulated command takes to start.
const START_TIME: Duration = Duration::from_millis(100);
const TIME_PER_RECORD: Duration = Duration::from_millis(50);
/// After the outage, the remaining records must be processed within this time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// The group state that the cluster stores.
#[derive(Default)]
struct Group {
    position: usize,
    current_record_failure_count: u32,
    consecutive_dead_letters: u32,
    dead_letter_offsets: Vec<usize>,
}

pub(super) fn run(seed: u64) -> CheckResult {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let policy = DeadLetterPolicy {
        max_attempts: random.random_range(1..4),
        max_consecutive: random.random_range(2..12),
    };
    let outage_start = random_duration_ms(&mut random, 0..5000);
    let outage = outage_start..outage_start + random_duration_ms(&mut random, 0..3_600_000);

    // The outage never overlaps a bad record: at the consecutive dead-letter limit, the two are indistinguishable.
    let bad = [random.random_range(150..170), random.random_range(180..RECORDS)];
    let mut now = Duration::ZERO;
    let mut group = Group::default();
    let mut restarts = RestartBackoffState::new(false);
    while group.position < RECORDS {
        if now > outage.end + RECOVERY_TIMEOUT {
            return Err(format!("NO PROGRESS on record {} at {now:?}", group.position));
        }

        if random.random_ratio(1, 20) {
            // Simulate a takeover by another group member, which starts with a fresh restart state.
            restarts = RestartBackoffState::new(group.current_record_failure_count > 0);
        }
        now += START_TIME;

        let end = group.position.saturating_add(restarts.max_records_per_process()).min(RECORDS);
        while group.position < end && !outage.contains(&now) && !bad.contains(&group.position) {
            group.position += 1;
            group.current_record_failure_count = 0;
            group.consecutive_dead_letters = 0;
            now += TIME_PER_RECORD;
        }

        match end - group.position {
            0 => restarts.on_success(),
            remaining => now += group.handle_command_failure(&mut restarts, policy, remaining),
        }
    }

    let good = group.dead_letter_offsets.iter().filter(|record| !bad.contains(record)).count();
    if good > policy.max_consecutive as usize {
        Err(format!("DEAD LETTERS: {good} good records"))
    } else {
        Ok(())
    }
}

impl Group {
    /// Handles a failure of the command with `remaining` records left. Returns the backoff.
    fn handle_command_failure(
        &mut self,
        restarts: &mut RestartBackoffState,
        policy: DeadLetterPolicy,
        remaining: usize,
    ) -> Duration {
        let mut cause = CommandFailureCause::Records;
        if remaining == 1 {
            self.current_record_failure_count += 1;
            cause = CommandFailureCause::Record {
                failures: self.current_record_failure_count,
                consecutive_dead_letters: self.consecutive_dead_letters,
            };
        }

        match restarts.on_failure(cause, policy) {
            restart_policy::RestartDecision::Retry | restart_policy::RestartDecision::Outage => {
                restarts.next_backoff()
            }
            restart_policy::RestartDecision::DeadLetter => {
                restarts.reset_backoff();
                self.dead_letter_offsets.push(self.position);
                self.position += 1;
                self.current_record_failure_count = 0;
                self.consecutive_dead_letters += 1;
                Duration::ZERO
            }
        }
    }
}
