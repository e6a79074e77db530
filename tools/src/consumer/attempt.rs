//! One process of a group's command: it is given records, and what it acknowledges is committed.

use std::{ffi::OsString, future::pending, io, process::Stdio, time::Duration};

use bytes::{Buf as _, BytesMut};
use serde_json::value::RawValue;
use tokio::{
    io::AsyncWriteExt as _,
    net::unix::pipe::{Sender, pipe},
    time::{Instant, sleep_until, timeout},
};

use sequor_client::{Consumer, ConsumerError, TailRecord, protocol::Offset};

use super::{
    acknowledgements::{Done, Ledger, Lines, fit_together},
    fault::Fault,
    way::{Mode, Way, stopped},
};
use sequor_cli_common::{exit::{Exit, Failure, cannot}, content::Printed};
use crate::supervisor::{self, Command, End, LAST_WORDS, Place, Stop, Supervisor};

/// Maximum size of records that wait for a command that does not read. Bytes.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;
/// How long a command may have all the records that it can get, and acknowledge none.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a command may take to end when its partition is to be handed over and it has nothing left to do.
const ENDS_WITHIN: Duration = Duration::from_secs(5);
/// How often the member looks whether somebody has moved the group or wants a record to be processed again. Then it
/// also commits its position behind the records that it skips.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What a process of the command is given before its input ends.
#[derive(Debug)]
pub(super) enum Portion {
    /// So many records of the log.
    Next(usize),
    /// Those that the group had set aside.
    Retried(Vec<TailRecord>),
}

/// How a process of the command has ended.
#[derive(Debug)]
pub(super) enum Ended {
    /// It has processed its portion, and the group is at its end.
    AtEnd,
    /// It has processed its portion.
    AfterPortion,
    /// With code 0, because somebody has asked for it.
    Left,
    /// In a way that it should not.
    Wrongly(Blame),
}

/// A fault, and whose it is.
#[derive(Debug)]
pub(super) struct Blame {
    pub(super) fault: Fault,
    /// The last line that the command has said, if somebody listened.
    pub(super) said: Option<String>,
    /// The first record that is not processed, if the command was given any.
    pub(super) record: Option<Offset>,
    /// Whether it was the only one.
    pub(super) is_alone: bool,
}

impl Blame {
    fn of(fault: Fault, ledger: &Ledger) -> Self {
        let record = ledger.open.front().copied();
        Self { fault, said: None, record, is_alone: ledger.open.len() == 1 }
    }
}

/// Commits what the command acknowledged: small acknowledgements in one transaction, as far as they fit.
async fn commit(consumer: &mut Consumer, mut all: &[Done]) -> Result<Result<(), Blame>, ConsumerError> {
    let mut most = usize::MAX;
    while !all.is_empty() {
        let (now, later) = all.split_at(fit_together(all).min(most));
        if let Some(state) = now.iter().rev().find_map(|done| done.state.clone()) {
            consumer.set_state(state);
        }
        let commits = now.iter().map(|done| (done.last.plus(1), done.results.iter().cloned()));
        match consumer.commit_each(commits).await {
            Ok(()) => all = later,
            // What brokers keep for each result can be more than the result.
            Err(ConsumerError::TooLarge { .. }) if now.len() > 1 => most = 1,
            Err(source @ (ConsumerError::TooLarge { .. } | ConsumerError::Record(_))) => {
                let Done { first, last, .. } = now[0];
                let fault = Fault::Results { offset: last, source };
                return Ok(Err(Blame { fault, said: None, record: Some(first), is_alone: first == last }));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Ok(()))
}

/// The first line that the command gets, if its group keeps a state.
fn first_line(consumer: &Consumer, initial: &str) -> Result<String, Failure> {
    let Some(state) = consumer.state() else { return Ok(format!("{{\"state\":{initial}}}\n")) };
    let state: &RawValue = serde_json::from_slice(state).map_err(|error| {
        Exit::Error
            .because("the state of this group is not JSON, so another program has written it")
            .caused_by(&error)
    })?;
    Ok(format!("{{\"state\":{state}}}\n"))
}

/// Starts the command, gives it its portion, and commits what it acknowledges. When this returns without an error, the
/// command has ended.
pub(super) async fn attempt(
    consumer: &mut Consumer,
    (way, portion): (&Way, Portion),
    (command, supervisor): (&[OsString], &Supervisor),
) -> Result<Ended, Failure> {
    let first = way.state.as_ref().map(|initial| first_line(consumer, initial)).transpose()?;
    let (is_retried, left, records) = match portion {
        Portion::Next(count) => (false, count, Vec::new()),
        Portion::Retried(records) => (true, 0, records),
    };
    let pipe = pipe().and_then(|(stdin, other_end)| Ok((stdin, other_end.into_blocking_fd()?)));
    let ((stdin, other_end), mut place) = (pipe.map_err(cannot("make a pipe"))?, supervisor.place()?);
    let command = Command::new(command).stdin(other_end).stdout(Stdio::piped());
    let mut outputs = place.start(command.pipe_stderr(way.set_aside.is_some() || is_retried))?;
    let now = Instant::now();
    let mut attempt = Attempt {
        consumer,
        way,
        supervisor,
        place,
        stdin: Some(stdin),
        unwritten: first.unwrap_or_default().as_bytes().into(),
        lines: outputs.stdout.take().map(Lines::of),
        ledger: Ledger { with_state: way.state.is_some(), ..Ledger::default() },
        left,
        is_at_end: false,
        prefetch: way.prefetch.records,
        heard: now,
        look_at: (!is_retried).then_some(now + LOOK_EVERY),
        busy_at: now,
    };
    let said = supervisor::Printed::by(outputs);
    for record in &records {
        attempt.give(record).await?;
    }
    let ended = attempt.run().await?;
    attempt.place.kill();
    attempt.place.ended().await?;
    let said = Some(said.last_line().await).filter(|line| !line.is_empty());
    match ended {
        // Nobody is to blame, and nothing is tried again.
        Ended::Wrongly(blame) if attempt.is_interrupted() => {
            Err(blame.fault.code().map_or_else(|| supervisor.failure(), Failure::Code))
        }
        Ended::Wrongly(blame) => Ok(Ended::Wrongly(Blame { said, ..blame })),
        ended => Ok(ended),
    }
}

/// What happens next.
enum News {
    /// None if the command has closed its output. It may still be working.
    Line(Option<Vec<u8>>),
    Written(io::Result<usize>),
    Ended(Result<End, Failure>),
    /// The command has acknowledged nothing for too long.
    Silent,
    Look,
    Record(Result<Option<TailRecord>, ConsumerError>),
}

struct Attempt<'a> {
    consumer: &'a mut Consumer,
    way: &'a Way,
    supervisor: &'a Supervisor,
    place: Place,
    /// None once the command's input has ended.
    stdin: Option<Sender>,
    unwritten: BytesMut,
    lines: Option<Lines>,
    ledger: Ledger,
    /// How many more records the command gets. Count.
    left: usize,
    is_at_end: bool,
    prefetch: usize,
    /// Since when the command has had records, and has acknowledged none.
    heard: Instant,
    look_at: Option<Instant>,
    /// The last look at which the command had a reason to run.
    busy_at: Instant,
}

/// Waits for something, or for ever if there is nothing to wait for.
async fn maybe<T>(wait: Option<impl Future<Output = T>>) -> T {
    match wait {
        Some(wait) => wait.await,
        None => pending().await,
    }
}

impl Attempt<'_> {
    async fn run(&mut self) -> Result<Ended, Failure> {
        loop {
            match self.news().await {
                News::Line(Some(line)) => {
                    if let Err(blame) = self.take(&line).await? {
                        return Ok(Ended::Wrongly(blame));
                    }
                }
                News::Line(None) => self.lines = None,
                News::Written(Ok(written)) => self.unwritten.advance(written),
                News::Written(Err(_closed)) => self.stdin = None,
                News::Ended(end) => return self.conclude(end).await,
                News::Silent => return Ok(self.blame(Fault::Silent(self.way.patience.unwrap_or_default()))),
                News::Look => self.look().await?,
                News::Record(Ok(Some(record))) => {
                    self.left -= 1;
                    self.give(&record).await?;
                }
                News::Record(Ok(None)) => self.is_at_end = true,
                News::Record(Err(ConsumerError::Superseded)) if self.consumer.is_revoked() => self.left = 0,
                News::Record(Err(error)) => return Err(stopped(error)),
            }
        }
    }

    async fn news(&mut self) -> News {
        if self.is_fed() && self.unwritten.is_empty() {
            // The command sees the end of its input, and ends.
            self.stdin = None;
        }
        let has_room = !self.is_fed()
            && self.ledger.open.len() < self.prefetch
            && self.unwritten.len() < UNWRITTEN_BYTES_MAX
            && self.stdin.is_some();
        let stdin = self.stdin.as_mut().filter(|_| !self.unwritten.is_empty());
        let patience = self.way.patience.filter(|_| !self.ledger.open.is_empty());
        let end = self.way.end.unwrap_or(Offset(u64::MAX));
        tokio::select! {
            biased;
            line = maybe(self.lines.as_mut().map(Lines::next)) => News::Line(line),
            written = maybe(stdin.map(|stdin| stdin.write(&self.unwritten))) => News::Written(written),
            end = self.place.ended() => News::Ended(end),
            () = maybe(patience.map(|patience| sleep_until(self.heard + patience))) => News::Silent,
            () = maybe(self.look_at.map(sleep_until)) => News::Look,
            record = self.consumer.next_before(end), if has_room => News::Record(record),
        }
    }

    fn is_fed(&self) -> bool {
        self.is_at_end || self.left == 0
    }

    fn is_interrupted(&self) -> bool {
        matches!(self.supervisor.stop(), Some(Stop::Signal(_) | Stop::Insisted(_)))
    }

    fn blame(&self, fault: Fault) -> Ended {
        Ended::Wrongly(Blame::of(fault, &self.ledger))
    }

    async fn give(&mut self, record: &TailRecord) -> Result<(), ConsumerError> {
        self.unwritten.extend(serde_json::to_vec(&Printed::new(record)).expect("it has a JSON form"));
        self.unwritten.extend(b"\n");
        match self.way.mode {
            Mode::ExactlyOnce => self.ledger.open.push_back(record.offset),
            Mode::AtMostOnce => self.consumer.commit([]).await?,
        }
        if self.ledger.open.len() == 1 {
            self.heard = Instant::now();
        }
        Ok(())
    }

    /// Takes a line of the command, and those that are ready, and commits them.
    async fn take(&mut self, line: &[u8]) -> Result<Result<(), Blame>, ConsumerError> {
        let (Some(lines), Mode::ExactlyOnce) = (&mut self.lines, self.way.mode) else { return Ok(Ok(())) };
        let (done, all_read) = lines.with(line, &mut self.ledger).await;
        let committed = commit(self.consumer, &done).await?;
        self.heard = Instant::now();
        Ok(committed.and(all_read.map_err(|fault| Blame::of(fault, &self.ledger))))
    }

    /// Looks whether the group was moved, or the command has to make way. Passes the records that the group skips.
    async fn look(&mut self) -> Result<(), ConsumerError> {
        let (consumer, is_idle) = (&mut *self.consumer, self.ledger.open.is_empty());
        let is_stuffed = self.ledger.open.len() >= self.prefetch && self.heard.elapsed() > PATIENCE;
        if is_stuffed && !self.way.prefetch.is_fixed {
            // It may acknowledge more records at once.
            (self.prefetch, self.heard) = (self.prefetch * 2, Instant::now());
        }
        if self.stdin.is_some() || !is_idle || !consumer.is_revoked() {
            self.busy_at = Instant::now();
        } else if self.busy_at.elapsed() > ENDS_WITHIN {
            // It does not notice that its input has ended, and has processed all of it.
            self.place.cancel();
        }
        // Partitions stay together at the end of a run, so that the group can get another number of them.
        let read = self.way.end.map_or(consumer.read(), |end| end.min(consumer.read()));
        if is_idle && consumer.group().position < read {
            // The position can also pass the records that the group has skipped since.
            consumer.commit_up_to(read, []).await?;
        } else if !consumer.is_current().await? {
            return Err(ConsumerError::Superseded);
        }
        if consumer.is_revoked() || consumer.has_retried().await? {
            self.left = 0;
        }
        self.look_at = Some(Instant::now() + LOOK_EVERY);
        Ok(())
    }

    /// Says what the end of the command means.
    async fn conclude(&mut self, end: Result<End, Failure>) -> Result<Ended, Failure> {
        let mut taken = Ok(());
        // The last acknowledgements may still be in the pipe.
        while let Some(lines) = &mut self.lines
            && taken.is_ok()
            && let Ok(Some(line)) = timeout(LAST_WORDS, lines.next()).await
        {
            taken = self.take(&line).await?;
        }
        let (is_idle, is_endless) = (self.ledger.open.is_empty(), self.way.end.is_none());
        let is_complete = self.is_fed() && self.unwritten.is_empty() && is_idle;
        Ok(match (end?, taken) {
            (_, Err(blame)) => Ended::Wrongly(blame),
            (End::Cancelled | End::Overdue, _) => Ended::AfterPortion,
            (End::Code(0), _) if is_complete && self.is_at_end => Ended::AtEnd,
            (End::Code(0), _) if is_complete && !self.is_interrupted() => Ended::AfterPortion,
            (End::Code(0), _) if is_endless && self.is_interrupted() => Ended::Left,
            (End::Code(0), _) if is_endless && !self.is_fed() && is_idle => self.blame(Fault::Left),
            (End::Code(0), _) => self.blame(Fault::Unprocessed),
            (End::Code(code), _) => self.blame(Fault::Ended(code)),
        })
    }
}
