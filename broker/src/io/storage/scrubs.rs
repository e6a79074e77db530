//! The scrubs of a running broker: a thread that reads the log, one piece after the other, with pauses. So damage is
//! found while other brokers still have good copies. The first scrub begins soon after the start, for a start reads
//! only the end of the log. It looks at the checkpoints and the vote, too.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use sequor_wal::{Damage, Scrub, SyncError};

use super::checkpoints::Checkpoints;
use crate::io::{host::DiskFailure, limits::{SCRUB_BYTES_PER_SECOND, SCRUB_PAUSE_MAX}, worker::{Order, Worker}};
use crate::core::Core;

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// The first scrub begins when this part of the time between two of them has passed: after a minute, by default.
const FIRST_AFTER_PART: u32 = 1440;

/// Begins a scrub whenever one is due.
#[derive(Debug)]
pub(in crate::io) struct Scrubs {
    scrubber: Worker<Scrubbing>,
    every: Duration,
    /// When the next one begins. `None` while one is under way.
    due: Option<Instant>,
    stop: Arc<AtomicBool>,
    /// Damaged segments. The broker stops to repair them all.
    found: Vec<Damage>,
}

impl Scrubs {
    pub(in crate::io) fn start(every: Duration, ends: DiskFailure) -> io::Result<Self> {
        let (due, stop) = (Some(Instant::now() + every / FIRST_AFTER_PART), Arc::default());
        Ok(Self { scrubber: Worker::start(ends)?, every, due, stop, found: Vec::new() })
    }

    /// All damaged segments that the last scrub has found.
    pub(in crate::io) fn take_found(&mut self) -> Vec<Damage> {
        std::mem::take(&mut self.found)
    }

    /// Begins the next scrub if it is due, and sees to what the last one found.
    pub(in crate::io) fn look(&mut self, core: &mut Core, checkpoints: &mut Checkpoints) {
        if let Some(Ok(found)) = self.scrubber.try_report() {
            self.due = Some(Instant::now() + self.every.max(SCRUB_PAUSE_MAX));
            for damage in found {
                match damage.file.as_str() {
                    _ if damage.is_in_log() => {
                        core.handle_damage(damage.clone());
                        self.found.push(damage);
                        self.due = None;
                    }
                    // This broker has the vote and the state in its memory.
                    "vote" => {
                        tracing::warn!(%damage, "the vote is written again");
                        core.renew_vote();
                    }
                    _ => {
                        tracing::warn!(%damage, "a new checkpoint is written");
                        checkpoints.handle_damage(core);
                    }
                }
            }
        }
        if self.due.take_if(|due| *due <= Instant::now()).is_some() {
            let (every, stop) = (self.every, Arc::clone(&self.stop));
            self.scrubber.give(Scrubbing { scrub: Mutex::new(core.log().scrub()), every, stop });
        }
    }
}

impl Drop for Scrubs {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// One scrub.
#[derive(Debug)]
struct Scrubbing {
    scrub: Mutex<Scrub>,
    /// The scrub ends well within this time.
    every: Duration,
    stop: Arc<AtomicBool>,
}

impl Order for Scrubbing {
    type Report = Vec<Damage>;
    const WORKER: &'static str = "sequor-scrubber";
    const IS_AWAITED: bool = false;

    fn carry_out(&self) -> Result<Vec<Damage>, SyncError> {
        let mut scrub = self.scrub.lock().expect("it is carried out once");
        let mut found = scrub.look_beside_the_log();
        let in_time = (2 * scrub.bytes()).checked_div(self.every.as_secs()).unwrap_or_default();
        let bytes_per_second = SCRUB_BYTES_PER_SECOND.max(in_time);
        while !self.stop.load(Ordering::Relaxed) {
            let read = match scrub.step() {
                Ok(Some(read)) => read,
                Ok(None) => {
                    tracing::debug!(bytes = scrub.bytes(), "the old part of the log is as it was written");
                    break;
                }
                Err(damage) => {
                    found.push(damage);
                    continue;
                }
            };
            let pause = Duration::from_micros(read.saturating_mul(1_000_000) / bytes_per_second);
            thread::sleep(pause.min(SCRUB_PAUSE_MAX));
        }
        Ok(found)
    }
}
