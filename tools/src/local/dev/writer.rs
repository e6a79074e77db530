//! The writer behind the page's buttons: it appends records, and reads them back from the log.
//!
//! Whoever stops a leader wants to know whether anything was lost. So the page does not take the word of the brokers:
//! it shows how many records were sent, how many were confirmed, and how many a reader has found.

use std::{convert::Infallible, time::Duration};

use sequor_cli_common::dev_control::Tally;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

use sequor_client::{
    Client, Config, Producer, Record, Tail,
    protocol::{Filter, Sequence},
};

use sequor_cli_common::{exit::{Exit, Failure}, terminal::visible::excerpt};

/// The name of its producer.
const NAME: &str = "page";
/// Records that wait for the ones before them. Count.
const WAITING_MAX: usize = 64;
/// Pause between two records while it keeps writing.
const PAUSE: Duration = Duration::from_millis(250);
/// It keeps writing for so long. A page that somebody has forgotten fills no disk.
const KEEPS_WRITING: Duration = Duration::from_secs(30 * 60);

/// See the file's header. It ends when it is dropped.
#[derive(Debug)]
pub(super) struct Writer {
    texts: mpsc::Sender<String>,
    /// Until when it keeps writing.
    until: watch::Sender<Instant>,
    tally: watch::Sender<Tally>,
    _task: JoinSet<()>,
}

impl Writer {
    pub(super) fn start(config: Config) -> Self {
        let ((texts, given), (until, told)) = (mpsc::channel(WAITING_MAX), watch::channel(Instant::now()));
        let (tally, mut task) = (watch::Sender::new(Tally::default()), JoinSet::new());
        let work = Work { given, until: told, tally: tally.clone() };
        let own = tally.clone();
        task.spawn(async move {
            let Err(failure) = work.run(config).await;
            own.send_modify(|tally| tally.trouble = Some(failure.to_string()));
        });
        Self { texts, until, tally, _task: task }
    }

    pub(super) fn tally(&self) -> Tally {
        let tally = self.tally.borrow().clone();
        Tally { is_writing: tally.trouble.is_none() && *self.until.borrow() > Instant::now(), ..tally }
    }

    /// Hands over a record, and does not wait for it.
    pub(super) fn append(&self, text: String) -> Result<String, Failure> {
        let said = format!("You have sent the record “{}”.", excerpt(text.as_bytes()));
        let full = |_| Exit::Unreachable.because(format!("{WAITING_MAX} records already wait for a leader"));
        self.texts.try_send(text).map_err(full)?;
        self.tally.send_modify(|tally| tally.sent += 1);
        Ok(said)
    }

    pub(super) fn keep_writing(&self, on: bool) -> String {
        self.until.send_replace(Instant::now() + if on { KEEPS_WRITING } else { Duration::ZERO });
        if on { "You have started the writer." } else { "You have stopped the writer." }.to_owned()
    }
}

/// The task of a writer.
struct Work {
    given: mpsc::Receiver<String>,
    until: watch::Receiver<Instant>,
    tally: watch::Sender<Tally>,
}

impl Work {
    async fn run(mut self, config: Config) -> Result<Infallible, Failure> {
        let client = Client::connect(&config).await?;
        let producer = client.producer(NAME).open().await?;
        let own = Filter { producer: Some(NAME.to_owned()), ..Filter::default() };
        let (tail, tally) = (client.tail_filtered(client.end().await?.end, own).await?, self.tally.clone());
        tokio::select! {
            failed = self.write(&producer) => failed,
            failed = read_back(tail, producer.opened().next, &tally) => failed,
        }
    }

    async fn write(&mut self, producer: &Producer) -> Result<Infallible, Failure> {
        let mut made = 0;
        loop {
            let keeps_writing = *self.until.borrow_and_update() > Instant::now();
            let record = tokio::select! {
                Some(text) = self.given.recv() => Record::new(text),
                _ = self.until.changed() => continue,
                () = sleep(PAUSE), if keeps_writing => {
                    made += 1;
                    self.tally.send_modify(|tally| tally.sent += 1);
                    Record::new(format!("tick {made}")).with_key("clock")
                }
            };
            let begun = Instant::now();
            producer.append(record).await?;
            let took_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.tally.send_modify(|tally| {
                tally.confirmed += 1;
                tally.longest_ms = tally.longest_ms.max(took_ms);
            });
        }
    }
}

async fn read_back(
    mut tail: Tail,
    mut due: Sequence,
    tally: &watch::Sender<Tally>,
) -> Result<Infallible, Failure> {
    loop {
        let sequence = tail.next().await?.sequence;
        tally
            .send_modify(|tally| *if sequence == due { &mut tally.found } else { &mut tally.misplaced } += 1);
        due = sequence.plus(1);
    }
}
