//! The closed-loop load generator: a fixed number of requests is in flight, and each response triggers the next
//! request.

use std::{
    cell::RefCell,
    fmt::Display,
    io,
    time::{Duration, Instant},
};

use futures_util::future::{join, try_join_all};
use thiserror::Error;
use tokio::{
    task::unconstrained,
    time::{sleep, sleep_until, timeout},
};

use crate::{
    measurement::{LatencyStats, Measurement},
    process_cpu_time::{cpu_us, cpu_us_between},
    sweep_point::LoadPoint,
};

/// How long to wait for a newly started system to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one attempt. A system that is still electing a leader may never respond.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of failed requests after which the run is aborted.
const ERRORS_MAX: u64 = 100;

/// An error that prevents measuring a peer system.
#[derive(Debug, Error)]
pub(crate) enum PeerError {
    /// The peer system or its client library returned an error.
    #[error("cannot {what}: {message}")]
    Peer {
        /// The operation that failed.
        what: &'static str,
        /// The error message.
        message: String,
    },
    /// The peer system did not respond in time.
    #[error("the request timed out")]
    Timeout,
    /// The tokio runtime could not be started.
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl PeerError {
    pub(crate) fn cannot(what: &'static str, message: impl Display) -> Self {
        Self::Peer { what, message: message.to_string() }
    }

    /// Returns a closure for `map_err` that wraps an error of the operation `what`.
    pub(crate) fn to<E: Display>(what: &'static str) -> impl Fn(E) -> Self {
        move |message| Self::cannot(what, message)
    }
}

/// A system under test.
pub(crate) trait Peer {
    /// Writes one batch and waits until it is acknowledged. `slot` distinguishes the concurrent requests.
    async fn request(&self, slot: usize) -> Result<(), PeerError>;
}

/// Retries `attempt` until it succeeds or `START_TIMEOUT` expires, because a system may be slow to start.
pub(crate) async fn retry_until_ready<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, PeerError>
where
    F: Future<Output = Result<T, PeerError>>,
{
    let until = Instant::now() + START_TIMEOUT;
    loop {
        let done = timeout(ATTEMPT_TIMEOUT, attempt()).await.unwrap_or(Err(PeerError::Timeout));
        match done {
            Err(_) if Instant::now() < until => sleep(RETRY_DELAY).await,
            done => return done,
        }
    }
}

/// The parameters and duration of one measurement.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) point: LoadPoint,
    pub(crate) size: u64,
    pub(crate) warm_up: Duration,
    pub(crate) time: Duration,
    pub(crate) processes: Vec<u32>,
}

/// The results of the requests so far.
#[derive(Default)]
struct RunStats {
    tally: LatencyStats,
    errors: u64,
}

impl Load {
    /// Runs the load. Only responses that arrive after the warm-up are counted.
    pub(crate) async fn run(&self, peer: &impl Peer) -> Result<Measurement, PeerError> {
        let start = Instant::now() + self.warm_up;
        let end = start + self.time;
        let outcome = RefCell::new(RunStats::default());
        let in_flight = usize::try_from(self.point.in_flight).unwrap_or(usize::MAX);
        let slots = (0..in_flight).map(|slot| repeat(peer, slot, (start, end), &outcome));

        // All slots run in one task. With tokio's cooperative scheduling, the first requests would use up the task's
        // budget on every poll, and starve the other slots and the timer.
        let everything = unconstrained(join(try_join_all(slots), self.cpu(start, end)));
        let (done, (own, nodes)) = everything.await;
        done?;

        let RunStats { tally, errors } = outcome.into_inner();
        if tally.request_count() == 0 {
            return Err(PeerError::cannot(
                "measure",
                "no request was acknowledged in the measurement window",
            ));
        }

        let records = (tally.request_count() * self.point.batch) as f64;
        let each = |us: Option<u64>| us.map(|us| us as f64 / records);
        let measurement = tally.to_measurement(self.point, self.size, self.time.as_secs_f64());
        Ok(Measurement {
            client_cpu_us_per_record: each(own),
            broker_cpu_us_per_record: each(nodes),
            errors,
            ..measurement
        })
    }

    /// Returns the CPU time in microseconds that this process and the nodes used in the measurement window. A value is
    /// `None` if one of its processes exited.
    async fn cpu(&self, start: Instant, end: Instant) -> (Option<u64>, Option<u64>) {
        let used = || (cpu_us(&[std::process::id()]), cpu_us(&self.processes));
        sleep_until(start.into()).await;
        let before = used();
        sleep_until(end.into()).await;
        let after = used();
        (cpu_us_between(before.0, after.0), cpu_us_between(before.1, after.1))
    }
}

/// Runs one slot: sends requests back to back until the end of the window.
async fn repeat(
    peer: &impl Peer,
    slot: usize,
    (start, end): (Instant, Instant),
    outcome: &RefCell<RunStats>,
) -> Result<(), PeerError> {
    while Instant::now() < end {
        let sent = Instant::now();
        let response = timeout(REQUEST_TIMEOUT, peer.request(slot)).await.map_err(|_| PeerError::Timeout)?;
        let now = Instant::now();
        let mut outcome = outcome.borrow_mut();
        match response {
            Ok(()) if (start..end).contains(&now) => {
                outcome.tally.record(u64::try_from((now - sent).as_micros()).unwrap_or(u64::MAX));
            }
            Ok(()) => {}
            Err(error) => {
                outcome.errors += 1;
                if outcome.errors > ERRORS_MAX {
                    return Err(error);
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::task::{consume_budget, yield_now};

    use super::*;

    /// A fake peer that responds after a delay. Every `fails`-th request fails.
    struct Slow {
        after: Duration,
        fails: u64,
        requests: Cell<u64>,
    }

    impl Peer for Slow {
        async fn request(&self, _slot: usize) -> Result<(), PeerError> {
            self.requests.set(self.requests.get() + 1);
            sleep(self.after).await;
            if self.requests.get().is_multiple_of(self.fails) {
                Err(PeerError::cannot("respond", "injected failure"))
            } else {
                Ok(())
            }
        }
    }

    fn load(in_flight: u64) -> Load {
        let point = LoadPoint { batch: 10, in_flight };
        let warm_up = Duration::from_millis(200);
        let time = Duration::from_secs(1);
        Load { point, size: 100, warm_up, time, processes: vec![std::process::id()] }
    }

    #[tokio::test]
    async fn in_flight_requests_run_concurrently() {
        let peer = Slow { after: Duration::from_millis(20), fails: u64::MAX, requests: Cell::new(0) };
        let one = load(1).run(&peer).await.unwrap();
        let eight = load(8).run(&peer).await.unwrap();
        // One slot completes at most 50 requests per second, of ten records each. A slow machine may do fewer.
        assert!(one.records_per_s <= 510.0 && eight.records_per_s <= 4080.0);
        assert!(eight.records_per_s > 2.0 * one.records_per_s, "{one:?} {eight:?}");
        assert!(one.p50_us >= 20_000);
    }

    /// A fake peer that uses up tokio's budget a thousand times before it waits for a response.
    struct BudgetHog {
        record: Vec<Cell<u64>>,
    }

    impl Peer for BudgetHog {
        async fn request(&self, slot: usize) -> Result<(), PeerError> {
            for _ in 0..1000 {
                consume_budget().await;
            }
            // Simulates waiting for the response.
            yield_now().await;
            self.record[slot].set(self.record[slot].get() + 1);
            Ok(())
        }
    }

    #[tokio::test]
    async fn task_budget_does_not_starve_slots_or_the_timer() {
        let peer = BudgetHog { record: vec![Cell::default(); 16] };
        let measurement = load(16).run(&peer).await.unwrap();
        let record = || peer.record.iter().map(Cell::get);
        assert!(record().min() > record().max().map(|most| most / 2), "{:?}", peer.record);
        assert!(measurement.client_cpu_us_per_record.unwrap() > 0.0, "{measurement:?}");
    }

    #[tokio::test]
    async fn run_without_responses_is_an_error() {
        let peer = Slow { after: Duration::from_secs(3), fails: u64::MAX, requests: Cell::new(0) };
        load(1).run(&peer).await.unwrap_err();
    }

    #[tokio::test]
    async fn run_is_aborted_after_too_many_errors() {
        let peer = Slow { after: Duration::ZERO, fails: 1, requests: Cell::new(0) };
        load(4).run(&peer).await.unwrap_err();
        let peer = Slow { after: Duration::from_millis(10), fails: 10, requests: Cell::new(0) };
        assert!(load(1).run(&peer).await.unwrap().errors > 0);
    }
}
