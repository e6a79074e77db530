//! What became of the batches of an `append`: each is waited for in order, told, and counted.

use std::{
    io::{self, IsTerminal as _},
    path::Path,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::{sync::mpsc, time::timeout};

use sequor_client::{
    Acknowledgement, AppendError, Client, Lost, Receipt,
    core::Failure as NotDone,
    protocol::{Epoch, ProducerId, Refusal, Sequence},
};

use sequor_cli_common::{exit::Failure, interruption::Interruption, terminal::{output::Output, shell, stderr, visible::visible, words::plain_count}};
use crate::records::pieces::Skipped;

/// How long it may take to settle how much of an input is written, when not all of it is.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(5);

/// What to print for each batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Print {
    /// Nothing. The summary goes to stderr.
    None,
    /// `{"first_offset":…,"last_offset":…,"records":…,"duplicate":…}`, and `"provisional":true` if only the leader has
    /// the batch.
    Json,
}

/// A batch that was handed over.
#[derive(Debug)]
pub(crate) struct OnItsWay {
    /// Its outcome; none if nobody waits for it here.
    pub(crate) acknowledgement: Option<Acknowledgement>,
    /// How many records it has.
    pub(crate) records: u32,
    /// How much of the input was read when it was full. Bytes.
    pub(crate) read: u64,
}

/// One run of `append`.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// Whose records are written.
    pub(crate) producer: String,
    /// What a piece of the input is called.
    pub(crate) word: &'static str,
    /// Under which id and epoch.
    pub(crate) identity: (ProducerId, Epoch),
    /// Records that were in the log before.
    pub(crate) there: u64,
    /// How many of these, the newest ones, were compared with the input.
    pub(crate) compared: u64,
    /// The pieces that were too long, and have no number.
    pub(crate) skipped: Skipped,
    /// What the input is to the producer.
    pub(crate) kind: Kind,
}

/// What an input is to its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// All of its stream: the input can be appended again and again.
    Whole,
    /// The same in any order: only the pieces that it lacks are written.
    Missing,
    /// What comes after all that is there. It cannot be appended again.
    Rest,
    /// All that a session wrote. It cannot be appended again: nobody can go on under a session.
    Session,
}

/// One line of `-o json`.
#[derive(Debug, Serialize)]
struct Printed {
    first_offset: Option<u64>,
    last_offset: Option<u64>,
    records: u32,
    duplicate: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    provisional: bool,
}

impl Printed {
    fn new(records: u32, receipt: Option<&Receipt>) -> Self {
        Self {
            first_offset: receipt.map(|receipt| receipt.first_offset.0),
            last_offset: receipt.map(|receipt| receipt.last_offset.0),
            records,
            duplicate: receipt.is_some_and(|receipt| receipt.duplicate),
            provisional: receipt.is_none_or(|receipt| receipt.provisional),
        }
    }
}

/// Counts what is confirmed.
#[derive(Debug)]
pub(crate) struct Confirmation {
    run: Run,
    print: Print,
    progress: ProgressBar,
    start: Instant,
    records: u64,
    batches: u64,
    duplicates: u64,
    /// First and last offset.
    offsets: Option<(u64, u64)>,
}

impl Confirmation {
    /// Begins after the records that are there, in an input of so many bytes, if that is known.
    pub(crate) fn new(run: Run, bytes: Option<u64>, print: Print) -> Self {
        // Two writers to one terminal would spoil each other's lines.
        let prints = matches!(print, Print::Json) && io::stdout().is_terminal();
        let progress = if prints { ProgressBar::hidden() } else { progress(bytes) };
        let start = Instant::now();
        Self { run, print, progress, start, records: 0, batches: 0, duplicates: 0, offsets: None }
    }

    /// Waits for each batch in order, until there will be no other or one is not written.
    ///
    /// # Errors
    /// If not all is written, or stdout takes nothing.
    pub(crate) async fn run(
        mut self,
        on_their_way: mpsc::Receiver<OnItsWay>,
        client: &Client,
    ) -> Result<Self, Failure> {
        let mut output = Output::new();
        let outcome = self.follow(on_their_way, client, &mut output).await;
        self.progress.finish_and_clear();
        let printed = match output.flush().await {
            Err(Failure::ReaderGone) => Ok(()),
            printed => printed,
        };
        self.tell();
        // What is not known to be written weighs more than what could not be printed.
        outcome.and(printed).map(|()| self)
    }

    async fn follow(
        &mut self,
        mut on_their_way: mpsc::Receiver<OnItsWay>,
        client: &Client,
        output: &mut Output,
    ) -> Result<(), Failure> {
        while let Some(OnItsWay { acknowledgement, records, read }) = on_their_way.recv().await {
            let receipt = match acknowledgement {
                Some(acknowledgement) => match acknowledgement.await {
                    Ok(receipt) => Some(receipt),
                    Err(error) => {
                        on_their_way.close();
                        let mut sent = self.records + u64::from(records);
                        while let Some(behind) = on_their_way.recv().await {
                            sent += u64::from(behind.records);
                        }
                        return Err(self.settled(client, sent, error).await);
                    }
                },
                None => None,
            };
            self.take(records, receipt.as_ref());
            self.progress.set_position(read);
            if self.print == Print::Json {
                output.push_json(&Printed::new(records, receipt.as_ref()));
                // Others wait for these lines: whatever is confirmed is printed before the next wait.
                let printed =
                    if on_their_way.is_empty() { output.flush().await } else { output.settle().await };
                match printed {
                    // The lines are what was asked for: they are appended to the last one, read about or not.
                    Err(Failure::ReaderGone) => self.print = Print::None,
                    printed => printed?,
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, records: u32, receipt: Option<&Receipt>) {
        self.records += u64::from(records);
        self.batches += 1;
        let Some(receipt) = receipt else { return };
        self.duplicates += u64::from(receipt.duplicate);
        let first = self.offsets.map_or(receipt.first_offset.0, |(first, _)| first);
        self.offsets = Some((first, receipt.last_offset.0));
    }

    /// What of the input was lost, though it was confirmed.
    pub(crate) fn lost(run: &Run, lost: Lost) -> Failure {
        if run.kind == Kind::Missing {
            return Failure::from(lost.why).context(unfinished_missing(run));
        }
        let before = if run.kind == Kind::Rest { run.there } else { 0 };
        let [first, last] =
            [lost.first, lost.last].map(|sequence| run.skipped.place(sequence.0 - before + 1));
        Failure::from(lost.why).context(format!(
            "{}s {first} to {last} of this input were handed over, and are not known to be written",
            run.word
        ))
    }

    /// Why it ends here. If the input cannot be appended again, it is settled before how much of it is written: what of
    /// the first `sent` pieces is not written yet never will be.
    async fn settled(&self, client: &Client, sent: u64, error: AppendError) -> Failure {
        let settling =
            async { timeout(SETTLING_TIME_MAX, written_in_the_end(client, &self.run, sent)).await };
        let is_open = self.run.kind == Kind::Rest && !is_replaced(&error) && !is_closed(&error);
        let settled = if is_open { settling.await.ok().flatten() } else { None };
        let text = self.stopped(&error, settled);
        Failure::from(error).context(text)
    }

    /// What to tell when a batch is not written, or not known to be. `settled` says how many pieces are, if no other
    /// one ever will be.
    fn stopped(&self, error: &AppendError, settled: Option<u64>) -> String {
        let (Run { producer, word, there, kind, .. }, written) = (&self.run, self.written());
        if is_replaced(error) {
            return format!(
                "another run of producer {producer:?} has taken over; {}",
                replaced_after(&self.run, written)
            );
        }
        let first = format!("{} of this input {}", plain_count(written, word), is_or_are(written));
        let show = format!("`sequor producer show {}`", shell::word(Path::new(producer)));
        match kind {
            Kind::Whole | Kind::Rest if is_closed(error) => format!(
                "producer {producer:?}: only the first {first} known to be written. Somebody else has sealed numbers of it \
                 or closed the name: do not run the same command again. {show} tells what is written and what is sealed"
            ),
            Kind::Rest => match settled {
                Some(written) => self.partial(written),
                None => format!(
                    "producer {producer:?}: the first {first} written. Whether more of it is, is not known. Do not run the \
                     same command again, it would write what is there once more. Until somebody else writes under the \
                     name, {show} tells the last number that was written; the first {word} of this run had number {there}"
                ),
            },
            Kind::Whole | Kind::Missing | Kind::Session => self.unfinished(),
        }
    }

    /// How far it came when a signal stopped it. All that was read before has its outcome.
    pub(crate) fn interrupted(&self, by: Interruption) -> Failure {
        Failure::from(by).context(match self.run.kind {
            Kind::Rest => self.partial(self.records),
            Kind::Whole | Kind::Missing | Kind::Session => self.unfinished(),
        })
    }

    /// Adds how far it came to why the input was not read to its end. All that was read before has its outcome.
    pub(crate) fn unread(&self, mut failure: Failure) -> Failure {
        if let Failure::Told { text, .. } = &mut failure
            && matches!(self.run.kind, Kind::Rest | Kind::Session)
            && self.records > 0
        {
            let written = self.written();
            *text += &format!(
                ". The first {} of this input {} written: leave out what is written, or it is written once more",
                plain_count(written, self.run.word),
                is_or_are(written)
            );
        }
        failure
    }

    /// The last piece of the input that is known to be written, counted from 1.
    fn written(&self) -> u64 {
        let before = if self.run.kind == Kind::Whole { self.run.there } else { 0 };
        self.run.skipped.place(before + self.records)
    }

    /// An input that can be appended again, or that a session has written, is not written to its end.
    fn unfinished(&self) -> String {
        let (Run { producer, word, kind, .. }, written) = (&self.run, self.written());
        if *kind == Kind::Missing {
            return unfinished_missing(&self.run);
        }
        if *kind == Kind::Whole {
            return format!(
                "producer {producer:?}: only the {word}s up to {written} are known to be written. Run the same command \
                 again: it goes on where the log ends, and writes nothing twice"
            );
        }
        format!(
            "only the first {} of this input {} known to be written. Running the same command again would write them once \
             more, also with --producer. A run that has --producer NAME from its start can be repeated",
            plain_count(written, word),
            is_or_are(written)
        )
    }

    /// An input that cannot be appended again was written up to here, and the rest of it never will be.
    fn partial(&self, records: u64) -> String {
        let written = self.run.skipped.place(records);
        format!(
            "producer {:?}: the first {} of this input {} written, and nothing after that. Do not run the same command \
             again: leave out what is written",
            self.run.producer,
            plain_count(written, self.run.word),
            is_or_are(written)
        )
    }

    /// Tells on stderr what was there and what is there now.
    fn tell(&self) {
        stderr::line(&self.summary(self.start.elapsed()));
    }

    fn summary(&self, took: Duration) -> String {
        let Self { records, batches, duplicates, .. } = *self;
        let Run { producer, word, there, compared, kind, .. } = &self.run;
        let before = match kind {
            Kind::Whole | Kind::Missing => {
                let doubt = match compared {
                    _ if compared >= there => String::new(),
                    0 => " (not compared)".to_owned(),
                    _ => format!(" (the newest {compared} compared)"),
                };
                format!("{} {} already there{doubt}; ", plain_count(*there, word), was_or_were(*there))
            }
            // Those before need not have been lines.
            Kind::Rest => {
                format!("{} {} already there; ", plain_count(*there, "record"), was_or_were(*there))
            }
            Kind::Session => String::new(),
        };
        let done = match self.offsets {
            None if records == 0 && *kind == Kind::Whole && *there > 0 => format!(
                "nothing appended. If the input gets more {word}s, run the same command again: it appends those"
            ),
            None if records == 0 => "nothing appended".to_owned(),
            None => format!("appended {records} in {}", plain_count(batches, "batch")),
            Some((first, last)) => format!(
                "appended {records} in {}, offsets {first} to {last}, in {:.2} s",
                plain_count(batches, "batch"),
                took.as_secs_f64()
            ),
        };
        let again = match duplicates {
            0 => String::new(),
            _ => format!(
                "; {} {} written when the answer was lost, and not written again",
                plain_count(duplicates, "batch"),
                was_or_were(duplicates)
            ),
        };
        let skipped = match self.run.skipped.count() {
            0 => String::new(),
            count => format!("; {} {} too long, and left out", plain_count(count, word), was_or_were(count)),
        };
        format!("{}: {before}{done}{again}{skipped}", visible(producer))
    }
}

/// What to tell when not all missing pieces are written.
fn unfinished_missing(Run { producer, word, .. }: &Run) -> String {
    format!(
        "producer {producer:?}: not all missing {word}s are known to be written. Run the same command again: it writes \
         nothing twice"
    )
}

/// Whether another run has taken the name.
fn is_replaced(error: &AppendError) -> bool {
    matches!(
        error,
        AppendError::Fenced { .. } | AppendError::Failed(NotDone::Refused(Refusal::Fenced { .. }))
    )
}

/// Whether somebody else has given numbers up, or has closed the name.
fn is_closed(error: &AppendError) -> bool {
    matches!(error, AppendError::Failed(NotDone::Refused(Refusal::Sealed { .. } | Refusal::Retired)))
}

/// How far a run came that was replaced, and how that can be avoided.
fn replaced_after(run: &Run, written: u64) -> String {
    let done = match written {
        0 => "this one wrote nothing".to_owned(),
        _ => format!("this one wrote nothing after {} {written}", run.word),
    };
    match run.kind {
        Kind::Rest => done + ". Runs at the same time need names of their own, or no name",
        Kind::Missing => "this one has stopped".to_owned(),
        Kind::Whole | Kind::Session => done,
    }
}

/// How many pieces of an input are written in the end, when none of the first `sent` ones is on its way any more. None
/// if nobody can tell.
async fn written_in_the_end(client: &Client, run: &Run, sent: u64) -> Option<u64> {
    let (id, epoch) = run.identity;
    let last = Sequence(run.there + sent.checked_sub(1)?);
    client.resolve(id, epoch, last, true).await.ok()?;
    let known = client.lookup(&run.producer).await.ok()??;
    let given_up = known.sealed.iter().find(|(_, end)| end.0 > run.there).map(|(first, _)| first.0);
    let end = given_up.unwrap_or(last.0 + 1).max(run.there);
    (known.epoch == epoch && !known.retired).then_some(end - run.there)
}

fn is_or_are(number: u64) -> &'static str {
    if number == 1 { "is" } else { "are" }
}

fn was_or_were(number: u64) -> &'static str {
    if number == 1 { "was" } else { "were" }
}

/// A bar on a terminal, nothing elsewhere.
fn progress(bytes: Option<u64>) -> ProgressBar {
    let style = |template| ProgressStyle::with_template(template).expect("the template is sound");
    stderr::bar(bytes).with_style(style(match bytes {
        Some(_) => "{bar:40} {binary_bytes} of {binary_total_bytes}, {elapsed}, {eta} to go",
        None => "{spinner} {binary_bytes} appended, {elapsed}",
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(producer: &str, there: u64, kind: Kind) -> Run {
        let identity = (ProducerId(1), Epoch(3));
        let (producer, skipped) = (producer.to_owned(), Skipped::default());
        Run { producer, word: "line", identity, there, compared: there.min(100), skipped, kind }
    }

    /// What is told of a producer when so many lines were there and these batches of one record each were confirmed.
    fn told(producer: &str, there: u64, batches: u64, duplicates: u64) -> String {
        let confirmation = Confirmation {
            records: batches,
            batches,
            duplicates,
            offsets: batches.checked_sub(1).map(|last| (0, last)),
            ..Confirmation::new(run(producer, there, Kind::Whole), None, Print::None)
        };
        confirmation.summary(Duration::from_millis(1500))
    }

    #[test]
    fn one_is_no_plural() {
        assert_eq!(told("p", 0, 0, 0), "p: 0 lines were already there; nothing appended");
        assert_eq!(
            told("p", 1, 1, 1),
            "p: 1 line was already there; appended 1 in 1 batch, offsets 0 to 0, in 1.50 s; 1 batch was written when \
             the answer was lost, and not written again"
        );
        assert_eq!(
            told("p", 20_000, 3, 2),
            "p: 20000 lines were already there (the newest 100 compared); appended 3 in 3 batches, offsets 0 to 2, in 1.50 s; 2 batches were \
             written when the answer was lost, and not written again"
        );
    }

    #[tokio::test]
    async fn how_much_is_written_is_settled_for_ever_unless_somebody_else_writes() {
        let cluster = sequor_broker::testing::Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        for value in ["before", "a", "b"] {
            producer.append(sequor_client::Record::new(value)).await.unwrap();
        }
        let identity = (producer.opened().id, producer.epoch());
        let run = Run { identity, ..run("p", 1, Kind::Rest) };
        assert_eq!(written_in_the_end(&client, &run, 5).await, Some(2), "of five pieces two");
        let late = producer.append(sequor_client::Record::new("c")).await;
        assert!(late.is_err(), "numbers 3 to 5 were given up: {late:?}");
        client.producer("p").open().await.unwrap();
        assert_eq!(written_in_the_end(&client, &run, 9).await, None, "another run has the name");
    }

    #[test]
    fn the_producer_cannot_command_the_terminal() {
        assert!(told("\u{1b}[2Jp\n", 0, 0, 0).starts_with(r"\u{1b}[2Jp\n: "));
    }

    #[test]
    fn who_may_not_repeat_the_command_is_told_so() {
        let stopped = |kind| {
            let confirmation = Confirmation::new(run("it's", 7, kind), None, Print::None);
            Confirmation { records: 2, ..confirmation }.stopped(&AppendError::Closed, None)
        };
        assert_eq!(
            stopped(Kind::Whole),
            "producer \"it's\": only the lines up to 9 are known to be written. Run the same command again: it goes on \
             where the log ends, and writes nothing twice"
        );
        assert_eq!(
            stopped(Kind::Rest),
            r#"producer "it's": the first 2 lines of this input are written. Whether more of it is, is not known. Do not run the same command again, it would write what is there once more. Until somebody else writes under the name, `sequor producer show 'it'\''s'` tells the last number that was written; the first line of this run had number 7"#
        );
        assert_eq!(
            stopped(Kind::Session),
            "only the first 2 lines of this input are known to be written. Running the same command again would write \
             them once more, also with --producer. A run that has --producer NAME from its start can be repeated"
        );
    }
}
