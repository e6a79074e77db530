//! A load that follows a clock, or the answers to it: [`sequor_cli::local::load`] with a window in which answers count.
//!
//! `bench append --raw-limits` says what a batch costs that was made before, and what it would cost to push record by
//! record. Requests are never joined: a batch is the records of one request frame.
//!
//! ```text
//!   window               |◄───────────────►|◄── grace ──►|
//!   intended, open loop  │ │ │ │ │ │ │ │ │ │             |     what was meant to leave in the window is timed,
//!   sent                 │ │   │    │    │     │  │    │ |     however late its answer comes;
//!   never sent           |                 |             |     what has not left by the end of the grace is counted
//! ```

use std::time::{Duration, Instant};

use tokio::{sync::mpsc, time::timeout_at};

use sequor_client::{
    Acknowledgement, AppendError, Client, Producer,
    protocol::{batch::BatchBuilder, limits::IN_FLIGHT_BATCHES_MAX},
};

use super::{
    lists::{Point, Pressure},
    pace::{Pace, Timer},
};
use sequor_cli_common::exit::Failure;
use sequor_cli::local::load::{self, Answered, SESSION_TTL};

/// How long an open loop goes on after its window to send what was meant to leave in it. Longer than an election.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// When answers count. Before it the load is warming up.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) from: Instant,
    pub(super) to: Instant,
}

impl Window {
    pub(super) fn contains(&self, moment: Instant) -> bool {
        (self.from..self.to).contains(&moment)
    }
}

/// See the file's header.
#[derive(Debug)]
pub(super) struct Load {
    producer: Producer,
    batch: BatchBuilder,
    point: Point,
}

impl Load {
    /// Begins a session to write in.
    pub(super) async fn prepare(client: &Client, point: &Point) -> Result<Self, Failure> {
        let in_flight = match point.pressure {
            Pressure::InFlight(count) => usize::try_from(count).expect("it has a limit"),
            // The clock decides, and nothing else.
            Pressure::Rate(_) => IN_FLIGHT_BATCHES_MAX,
        };
        let batch = load::batch(point.batch, point.size)?;
        let producer = client.session(SESSION_TTL).in_flight(in_flight).open().await?;
        Ok(Self { producer, batch, point: *point })
    }

    /// Writes until the window is over and everything is answered; tells of each answer. How many requests were meant
    /// to leave in the window and never did: in a closed loop, none.
    pub(super) async fn run(self, window: Window, mut note: impl FnMut(Answered)) -> Result<u64, Failure> {
        match self.point.pressure {
            Pressure::InFlight(count) => {
                let in_flight = usize::try_from(count).expect("it has a limit");
                load::run(&self.producer, &self.batch, in_flight, |now| now < window.to, note).await?;
                Ok(0)
            }
            Pressure::Rate(rate) => self.open(rate, window, &mut note).await,
        }
    }

    async fn send(&self) -> Result<Acknowledgement, AppendError> {
        self.producer.send_batch(self.batch.clone()).await
    }

    /// Sends one more, unless that is not possible before a moment.
    async fn send_before(&self, moment: Instant) -> Result<Option<Acknowledgement>, AppendError> {
        if Instant::now() >= moment {
            return Ok(None);
        }
        timeout_at(moment.into(), self.send()).await.ok().transpose()
    }

    /// The next request leaves when the clock says so.
    async fn open(&self, rate: u64, window: Window, note: &mut impl FnMut(Answered)) -> Result<u64, Failure> {
        let timer = Timer::new()?;
        let (flying, mut landing) = mpsc::unbounded_channel();
        let pace = Pace::new(Instant::now(), self.point.batch, rate);
        let send = async move {
            let (first, end) = (pace.before(window.from), pace.before(window.to));
            for request in 0..end {
                let begun = pace.intended(request);
                timer.until(begun).await?;
                let Some(sent) = self.send_before(window.to + GRACE).await? else {
                    return Ok(end - request.max(first));
                };
                // Whoever listens has failed, and says why.
                if flying.send((begun, sent)).is_err() {
                    break;
                }
            }
            Ok(0)
        };
        let listen = async {
            while let Some((begun, next)) = landing.recv().await {
                next.await?;
                note(Answered { begun, at: Instant::now(), records: self.point.batch });
            }
            Ok::<(), Failure>(())
        };
        tokio::try_join!(send, listen).map(|(unsent, ())| unsent)
    }
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;
    use sequor_client::Config;

    use super::*;

    /// A producer that has room for one request at a time, and a load that wants many.
    async fn held_up(pressure: Pressure) -> (Cluster, Load) {
        let point = Point { batch: 1, size: 100_000, pressure };
        let cluster = Cluster::start(1).await.unwrap();
        let config = Config {
            in_flight_bytes: load::batch(1, point.size).unwrap().bytes(),
            ..cluster.client_config()
        };
        let client = Client::connect(&config).await.unwrap();
        let load = Load::prepare(&client, &point).await.unwrap();
        (cluster, load)
    }

    #[tokio::test]
    async fn what_is_answered_while_a_full_producer_holds_up_the_next_request_is_noted_at_once() {
        let (_cluster, load) = held_up(Pressure::InFlight(4096)).await;
        let from = Instant::now();
        let window = Window { from, to: from + Duration::from_millis(300) };
        let mut timely = 0;
        let noted = load.run(window, |answered| timely += u64::from(window.contains(answered.at)));
        assert_eq!(noted.await.unwrap(), 0);
        // No disk and no loopback take 4096 of these in this time: they would have been noted after it.
        assert!(timely > 0, "nothing was noted in the window");
    }

    #[tokio::test]
    async fn an_open_loop_that_fell_behind_stops_after_its_grace_and_counts_what_never_left() {
        let (_cluster, load) = held_up(Pressure::Rate(1_000_000)).await;
        let start = Instant::now();
        let window = Window { from: start + Duration::from_secs(1), to: start + Duration::from_millis(1100) };
        let mut meant = 0;
        let noted = load.run(window, |answered| meant += u64::from(window.contains(answered.begun)));
        let unsent = noted.await.unwrap();
        // The pace began a little after `start`, at a request each microsecond.
        assert_eq!(unsent + meant, 100_000);
        assert!(unsent > 0, "some were sent, not all: {unsent}");
        assert!(Instant::now() >= window.to + GRACE, "it went on until its grace was over");
    }
}
