//! What the workloads share: their records, their callers, and the check of their results.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use sequor_client::{Client, Producer, Record};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_local;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The number of different keys in a backlog.
pub(crate) const KEYS: u64 = 1000;
/// The id of the first order. All ids have ten digits.
const FIRST_ID: u64 = 1_000_000_000;
/// Fills an order up to 126 bytes.
const NOTE: &str = "two pots of green tea, one slice of lemon cake and a glass of water for table number 4";

/// A record of 126 bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order<'a> {
    id: u64,
    cents: u64,
    note: &'a str,
}

impl Order<'_> {
    pub(crate) fn record(number: u64, topic: &str) -> Result<Record> {
        Ok(Record::json(&Order { id: FIRST_ID + number, cents: 1250, note: NOTE })?.with_topic(topic))
    }

    pub(crate) fn number(&self) -> u64 {
        self.id - FIRST_ID
    }
}

/// A number of records or calls, and the time that they took.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) count: u64,
    pub(crate) elapsed: Duration,
}

/// One run of a workload.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) client: Client,
    /// A name that no other run uses, for topics, keys, producers and locks.
    pub(crate) name: String,
    pub(crate) duration: Duration,
    pub(crate) callers: u64,
}

impl Run {
    /// Repeats `call` in a task for each caller. It gets the run, the number of the caller and the number of the call.
    pub(crate) async fn repeat(
        &self,
        call: impl AsyncFn(&Self, u64, u64) -> Result<()> + 'static,
    ) -> Result<Measurement> {
        let shared = Rc::new((self.clone(), call, Cell::new(0)));
        let started = Instant::now();
        let callers = (0..self.callers).map(|caller| {
            let shared = Rc::clone(&shared);
            spawn_local(async move {
                let (run, call, count) = &*shared;
                while started.elapsed() < run.duration {
                    call(run, caller, count.replace(count.get() + 1)).await?;
                }
                Ok::<_, Error>(())
            })
        });
        try_join_all(callers).await?.into_iter().collect::<Result<()>>()?;
        Ok(Measurement { count: shared.2.get(), elapsed: started.elapsed() })
    }

    pub(crate) async fn producer(&self) -> Result<Producer> {
        Ok(self.client.producer(self.name.as_str()).open().await?)
    }

    /// Fills the run's topic with enough orders for a reader of this rate. Returns their number.
    pub(crate) async fn write_backlog(&self, records_per_second: u64) -> Result<u64> {
        let count = records_per_second * u64::try_from(self.duration.as_millis())? / 1000;
        let producer = self.producer().await?;
        for number in 0..count {
            drop(
                producer
                    .send(Order::record(number, &self.name)?.with_key((number % KEYS).to_string()))
                    .await?,
            );
        }
        producer.flush().await?;
        Ok(count)
    }

    pub(crate) async fn records_in(&self, topic: &str) -> Result<u64> {
        Ok(self.client.bounds(Some(topic)).await?.end.0)
    }

    /// Checks that a topic has `per_call` records for each measured call.
    pub(crate) async fn check_topic(
        &self,
        topic: &str,
        per_call: u64,
        measured: Measurement,
    ) -> Result<Measurement> {
        check("the number of records", self.records_in(topic).await?, per_call * measured.count)?;
        Ok(measured)
    }
}

pub(crate) fn check(what: &str, found: u64, expected: u64) -> Result<()> {
    if found == expected { Ok(()) } else { Err(format!("{what} is {found} instead of {expected}").into()) }
}
