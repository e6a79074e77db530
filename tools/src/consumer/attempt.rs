//! One process of a group's command: it is given records, and what it acknowledges is committed.

use std::{
    ffi::OsString,
    future::pending,
    pin::{Pin, pin},
    process::Stdio,
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use rustix::process::Signal;
use serde_json::value::RawValue;
use tokio::{
    io::AsyncWriteExt as _,
    time::{Instant, MissedTickBehavior, interval, sleep_until, timeout},
};

use sequor_client::{Consumer, ConsumerError, TailRecord, protocol::Offset};

use super::{
    Mode,
    acknowledgements::{Done, Ledger, Lines, fit_together},
    fault::Fault,
    last_words::LastWords,
    member::{Way, stopped},
};
use crate::{
    bound::{self, Work},
    exit::{Exit, Failure},
    global::Global,
    interruption::{Interruption, Interruptions},
    tail::Printed,
};

/// Maximum size of records that wait for a command that does not read. Bytes.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;
/// How long to wait for the last output after the command has ended.
const LAST_WORDS: Duration = Duration::from_millis(100);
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
    /// One that the group had set aside.
    Retried(TailRecord),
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

/// Takes a line of the command, and those that are ready, and commits them.
async fn take(
    consumer: &mut Consumer,
    (lines, line): (&mut Lines, &[u8]),
    ledger: &mut Ledger,
) -> Result<Result<(), Blame>, ConsumerError> {
    let (done, all_read) = lines.with(line, ledger).await;
    let committed = commit(consumer, &done).await?;
    Ok(committed.and(all_read.map_err(|fault| Blame::of(fault, ledger))))
}

/// The first line that the command gets, if its group keeps a state.
fn first_line(consumer: &Consumer, initial: &str) -> Result<String, serde_json::Error> {
    let Some(state) = consumer.state() else { return Ok(format!("{{\"state\":{initial}}}\n")) };
    let state: &RawValue = serde_json::from_slice(state)?;
    Ok(format!("{{\"state\":{state}}}\n"))
}

/// Waits for an answer of the cluster. The command gets its signals all the while. None if the lock is lost before.
async fn while_held<T>(
    answer: impl Future<Output = T>,
    mut lost: Pin<&mut impl Future<Output = ()>>,
    (work, interruptions): (&Work, &mut Interruptions),
    interrupted: &mut Option<Interruption>,
) -> Option<T> {
    let mut answer = pin!(answer);
    loop {
        tokio::select! {
            answer = &mut answer => return Some(answer),
            () = &mut lost => return None,
            interruption = interruptions.next() => {
                work.pass_on(interruption);
                *interrupted = Some(interruption);
            }
        }
    }
}

/// Starts the command, gives it its portion, and commits what it acknowledges. Signals are passed on to it. If the
/// group's lock is lost, it is ended.
pub(super) async fn attempt(
    consumer: &mut Consumer,
    (way, portion): (&Way, Portion),
    (command, global): (&[OsString], &Global),
    interruptions: &mut Interruptions,
) -> Result<Ended, Failure> {
    let mut unwritten = BytesMut::new();
    if let Some(initial) = &way.state {
        unwritten.extend(
            first_line(consumer, initial)
                .map_err(|error| {
                    let text = "the state of this group is not JSON, so another program has written it";
                    Exit::Error.because(text).caused_by(&error)
                })?
                .as_bytes(),
        );
    }
    let mut bound = bound::command(command, global)?;
    bound.stdin(Stdio::piped()).stdout(Stdio::piped());
    if way.set_aside_after.is_some() || matches!(portion, Portion::Retried(_)) {
        bound.stderr(Stdio::piped());
    }
    let mut work = Work::start(bound, command)?;
    let words = work.stderr.take().map(LastWords::of);
    let (mut stdin, mut lines) = (work.stdin.take(), work.stdout.take().map(Lines::of));
    let mut ledger = Ledger { with_state: way.state.is_some(), ..Ledger::default() };
    let (soon, lost) = (consumer.lock().lost_within(way.ttl / 4), consumer.lock().lost());
    let (mut soon, mut lost, mut is_asked) = (pin!(soon), pin!(lost), false);
    let (mut interrupted, mut heard, mut is_at_end) = (None, Instant::now(), false);
    let (mut look, mut waits_since) = (interval(LOOK_EVERY), Instant::now());
    let mut prefetch = way.prefetch.records;
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut left, mut given) = match portion {
        Portion::Next(count) => (count, None),
        Portion::Retried(record) => (0, Some(record)),
    };
    let is_retried = given.is_some();
    // Who was told to stop does not join again.
    let over = |interrupted: Option<Interruption>| interrupted.map_or_else(|| way.unheard(), Failure::from);
    let blame = loop {
        if let Some(record) = given.take() {
            unwritten.extend(serde_json::to_vec(&Printed::new(&record)).expect("it has a JSON form"));
            unwritten.extend(b"\n");
            match way.mode {
                Mode::ExactlyOnce => ledger.open.push_back(record.offset),
                Mode::AtMostOnce => consumer.commit([]).await?,
            }
            if ledger.open.len() == 1 {
                heard = Instant::now();
            }
        }
        let is_fed = is_at_end || left == 0;
        if is_fed && unwritten.is_empty() {
            // The command sees the end of its input, and ends.
            stdin = None;
        }
        let has_room = !is_fed
            && ledger.open.len() < prefetch
            && unwritten.len() < UNWRITTEN_BYTES_MAX
            && stdin.is_some();
        let next = async {
            match &mut lines {
                Some(lines) => lines.next().await,
                None => pending().await,
            }
        };
        let write = async {
            match &mut stdin {
                Some(stdin) if !unwritten.is_empty() => stdin.write(&unwritten).await,
                _ => pending().await,
            }
        };
        let silent = async {
            match way.patience {
                Some(patience) if !ledger.open.is_empty() => sleep_until(heard + patience).await,
                _ => pending().await,
            }
        };
        tokio::select! {
            biased;
            interruption = interruptions.next() => {
                work.pass_on(interruption);
                interrupted = Some(interruption);
            }
            () = &mut lost => return Err(over(interrupted)),
            () = &mut soon, if !is_asked => {
                work.send(Signal::TERM);
                is_asked = true;
            }
            line = next => match (line, &mut lines) {
                (Some(_), _) if way.mode == Mode::AtMostOnce => {}
                (Some(line), Some(lines)) => {
                    let taken = take(consumer, (lines, &line), &mut ledger);
                    let held = while_held(taken, lost.as_mut(), (&work, interruptions), &mut interrupted);
                    let Some(taken) = held.await else { return Err(over(interrupted)) };
                    heard = Instant::now();
                    if let Err(blame) = taken? {
                        break blame;
                    }
                }
                // The command has closed its output. It may still be working.
                _ => lines = None,
            },
            written = write => match written {
                Ok(written) => unwritten.advance(written),
                Err(_closed) => stdin = None,
            },
            ended = work.done() => {
                let mut taken = Ok(());
                // The last acknowledgements may still be in the pipe.
                while let Some(lines) = &mut lines
                    && taken.is_ok()
                    && let Ok(Some(line)) = timeout(LAST_WORDS, lines.next()).await
                    && way.mode == Mode::ExactlyOnce
                {
                    let last = take(consumer, (lines, &line), &mut ledger);
                    let held = while_held(last, lost.as_mut(), (&work, interruptions), &mut interrupted);
                    let Some(last) = held.await else { return Err(over(interrupted)) };
                    taken = last?;
                }
                // It has ended because it was asked to.
                if is_asked {
                    return Err(over(interrupted));
                }
                let is_complete = is_fed && unwritten.is_empty() && ledger.open.is_empty();
                break match (taken, ended) {
                    (Err(blame), _) => blame,
                    (_, Ok(())) if is_complete && is_at_end => return Ok(Ended::AtEnd),
                    (_, Ok(())) if is_complete && interrupted.is_none() => return Ok(Ended::AfterPortion),
                    (_, Ok(())) if way.end.is_none() && interrupted.is_some() => return Ok(Ended::Left),
                    (_, Ok(())) if way.end.is_none() && !is_fed && ledger.open.is_empty() => {
                        Blame::of(Fault::Left, &ledger)
                    }
                    (_, Ok(())) => Blame::of(Fault::Unprocessed, &ledger),
                    (_, Err(Failure::Code(code))) => Blame::of(Fault::Ended(code), &ledger),
                    (_, Err(failure)) => return Err(failure),
                };
            }
            () = silent => break Blame::of(Fault::Silent(way.patience.unwrap_or_default()), &ledger),
            _now = look.tick(), if !is_retried => {
                if ledger.open.len() >= prefetch && heard.elapsed() > PATIENCE && !way.prefetch.is_fixed {
                    // It may acknowledge more records at once.
                    (prefetch, heard) = (prefetch * 2, Instant::now());
                }
                if stdin.is_some() || !ledger.open.is_empty() || !consumer.is_revoked() {
                    waits_since = Instant::now();
                } else if waits_since.elapsed() > ENDS_WITHIN {
                    // It does not notice that its input has ended, and has processed all of it.
                    work.end().await;
                    return Ok(Ended::AfterPortion);
                }
                let is_idle = ledger.open.is_empty();
                let looked = async {
                    // Partitions stay together at the end of a run, so that the group can get another number of them.
                    let read = way.end.map_or(consumer.read(), |end| end.min(consumer.read()));
                    if is_idle && consumer.group().position < read {
                        // The position can also pass the records that the group has skipped since.
                        consumer.commit_up_to(read, []).await?;
                    } else if !consumer.is_current().await? {
                        return Err(ConsumerError::Superseded);
                    }
                    Ok(consumer.is_revoked() || consumer.has_retried().await?)
                };
                let held = while_held(looked, lost.as_mut(), (&work, interruptions), &mut interrupted);
                let Some(is_wanted) = held.await else { return Err(over(interrupted)) };
                if is_wanted? {
                    left = 0;
                }
            }
            record = consumer.next_before(way.end.unwrap_or(Offset(u64::MAX))), if has_room => match record {
                Ok(Some(record)) => (left, given) = (left - 1, Some(record)),
                Ok(None) => is_at_end = true,
                Err(ConsumerError::Superseded) if consumer.is_revoked() => left = 0,
                Err(error) => return Err(stopped(error)),
            },
        }
    };
    drop(work);
    if let Some(interruption) = interrupted {
        // Nobody is to blame, and nothing is tried again.
        return Err(blame.fault.code().map_or_else(|| interruption.into(), Failure::Code));
    }
    let said = match words {
        Some(words) => words.line(LAST_WORDS).await,
        None => None,
    };
    Ok(Ended::Wrongly(Blame { said, ..blame }))
}
