//! `sequor append`: writes each piece of an input exactly once, however often the command is run.
//!
//! A piece is a line, or a record of a binary input. Its sequence is its number in the input. The producer's next
//! sequence is therefore the number of the first missing piece, and one look-up tells which pieces the log has. A rerun
//!
//! 1. looks the producer up without opening it, so a rerun with a typing error fences nobody;
//! 2. skips the pieces that the log has. It compares the newest batches with them (`input_check.rs`), or the producer's
//!    whole history (`--verify`, `past.rs`);
//! 3. opens the producer. This fences an earlier run that may still be alive. The run compares what the earlier one
//!    wrote in the meantime, too;
//! 4. appends the rest, with many batches in flight.
//!
//! This command never seals a sequence, because each sequence stands for a piece. If the outcome of a batch is unknown
//! at the deadline, the command says so, and the next run finds out.
//!
//! With `--continue` a sequence does not depend on the input: the first piece gets the producer's next sequence. Within
//! the run, each piece is still written once. A later run cannot tell which pieces this run wrote, so it skips nothing.
//!
//! With `--missing` it does not, either: the run compares contents instead of places (`append/missing.rs`).

mod conditional;
mod missing;

use std::{
    env,
    future::ready,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use tokio::{
    fs::File,
    io::{AsyncBufRead, AsyncRead, BufReader, stdin},
    sync::{mpsc, watch},
    time::timeout,
};

use sequor_client::{
    Acknowledgement, AppendError, Client, Lost, OpenProducer,
    protocol::{
        self, Codec, Producer, Remembered,
        batch::{BatchBuilder, PushError, Record},
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
    },
};

use self::missing::{Written, beyond_comparing};
use sequor_cli_common::{global::{Global, name, number}, setting::{Read, Setting, unless_empty, wrong_variable}, exit::{Context as _, Exit, Failure}, interruption::{Interruption, Interruptions}, remote, terminal::{output, shell, stderr, visible::visible_path, waiting::{self, Told}, words::plain_count}};
use crate::records::{confirmation::{Confirmation, Kind, OnItsWay, Print, Run}, form::{Form, is_marked_unended}, input_check::{InputCheck, Suspect, is_same}, past::Past, pieces::{Pieces, Rules, Skipped, Unended, is_pipe, wall_clock_ms}};

/// How long the session of a run without a producer lives when nobody keeps it alive: longer than an election.
const SESSION_TTL: Duration = Duration::from_secs(30);
/// How long a stopped run may take to end before it prints why it is still running.
const FAREWELL: Duration = Duration::from_millis(200);
/// Size of one read from the input. Bytes.
const READ_BYTES: usize = 256 << 10;

/// The variable that names the producer.
const PRODUCER: &str = "SEQUOR_PRODUCER";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
sequor numbers the lines of the input from 0. After a crash of the client or of a broker, run the same command \
again: it continues after the last line that the log has.

Before it writes, append compares the newest batches that the log remembers of this producer with the same lines of \
the input. With --verify it compares everything that the producer ever wrote. If a line differs, append writes \
nothing and ends with exit code 3.

If lines have come into the middle of the input, as rows do that a database commits late, add --missing. Then append \
reads all that the producer wrote, and appends each line that it lacks. Equal lines are counted. You can repeat this \
command, also after a crash. A line that has changed is a new line. One that is written out of its order gets \
the header `late`.

The program before a pipe may die within a line. So a last line without a line feed is not written if it comes from a \
pipe: append writes the lines before it, and ends with exit code 1. `--unended take` writes it. One exception: \
without --producer or with --continue, a single line is written, as in `printf a | sequor append`. The last line of a \
file is written as it is. If that line grows later, --missing writes it again in full, and the cut one stays in the \
log. A program that dies between two lines is not noticed: use `set -o pipefail`.

With --length-prefixed, the same holds for records instead of lines. If the input ends within a record, append \
writes the records before it and reports an error. Use the same --length-prefixed and --key-separator flags on every \
run. `sequor tail -o raw` takes these flags, too, and prints the input again byte for byte.

With --continue, the input must hold ONLY new lines, without those that are in the log. Its first line gets the \
producer's next sequence, and append compares nothing. Each line is written once within this run. Do NOT repeat the \
command if it ended with another code than 0: it would write lines again. It prints how many lines are written, and \
whether that number is final. Leave those lines out of the next input. If another run opens the producer, this run \
ends with exit code 3.

On Ctrl-C, append stops reading, writes the lines that it has read, prints how far it came, and ends with exit code \
130. A second Ctrl-C ends it at once.

Without --producer, each run writes under a session of its own. Retries write no line twice, but a later run cannot \
continue: it writes the whole input again.

Examples:
  sequor append --producer import/1 lines.txt
  date | sequor append
  zcat dump.gz | sequor append --producer import/2 --batch 1000 -o json
  sequor append --producer table --key-separator '\\t' --verify rows.tsv
  psql -Atc 'TABLE orders' | sequor append --producer orders --missing
  ./encode | sequor append --producer frames --length-prefixed
  date | sequor append --producer audit --continue
  date | sequor append --expect-end 42                only if the log still ends at offset 42")]
pub(crate) struct AppendArgs {
    /// Name of the producer, 1 to 255 bytes. Use one name for each input: a later run with the same name continues
    /// where the log ends. Default: a session for this run alone.
    #[arg(long, env = unless_empty(PRODUCER), value_name = "NAME", value_parser = Read(name))]
    producer: Option<Setting<String>>,

    /// Maximum number of records in a batch. A batch is smaller if the input has no more lines at the moment.
    #[arg(long, default_value_t = 100, value_parser = up_to(BATCH_RECORDS_MAX))]
    batch: u64,

    /// Maximum number of batches in flight.
    #[arg(long, default_value_t = 16, value_parser = up_to(IN_FLIGHT_BATCHES_MAX))]
    in_flight: u64,

    #[command(flatten)]
    form: Form,

    /// Before writing, compare everything that the producer ever wrote with the input. This reads the whole log.
    #[arg(long, conflicts_with = "goes_on", requires = "producer")]
    verify: bool,

    /// The input holds only new lines: append them after the producer's last record. Do not repeat this command: see
    /// below.
    #[arg(long = "continue", requires = "producer")]
    goes_on: bool,

    /// Append the lines that the producer lacks, wherever they stand in the input. This reads the whole log.
    #[arg(long, conflicts_with_all = ["goes_on", "verify"], requires = "producer")]
    missing: bool,

    /// What to do with a last line that has no line feed. Default: take that of a file, refuse that of a pipe.
    #[arg(long, value_name = "WHAT", conflicts_with = "length_prefixed")]
    unended: Option<LastLine>,

    /// Leave out lines that are too long for a record, name each on stderr, and go on.
    #[arg(long)]
    skip_too_long: bool,

    /// Write only if the log ends at this offset: either the whole input at once, or nothing. Exit code 3: the log ends
    /// at another offset.
    #[arg(long, value_name = "OFFSET", value_parser = number, conflicts_with_all = ["producer", "output"])]
    expect_end: Option<u64>,

    /// When a batch counts as confirmed. In every mode, exit code 0 means that a majority of the brokers has all
    /// records.
    #[arg(long, default_value = "quorum")]
    acks: Acks,

    /// How to compress batches. Brokers store and deliver them compressed.
    #[arg(long, value_name = "CODEC")]
    compress: Option<Compression>,

    /// What to print on stdout for each confirmed batch.
    #[arg(short, long, default_value = "none")]
    output: Print,

    /// The input file. Default, or `-`: standard input.
    file: Option<PathBuf>,

    /// Extra arguments. The command refuses them: a user who wants to append words may give them as file names.
    #[arg(hide = true)]
    more: Vec<PathBuf>,
}

/// When a batch counts as confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Acks {
    /// A majority of the brokers has the batch on stable storage.
    Quorum,
    /// The leader has the batch on stable storage. Its offsets are provisional.
    Leader,
    /// The batch was handed to the client library. Its offsets are unknown.
    None,
}

/// What to do with a last line that has no line feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LastLine {
    /// It is whole: write it.
    Take,
    /// It may be cut: write the lines before it, and end with exit code 1.
    Refuse,
}

/// How batches are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Compression {
    /// LZ4, one block for each batch.
    Lz4,
}

fn up_to(most: usize) -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..=most as u64)
}

impl AppendArgs {
    fn style(&self, producer: OpenProducer) -> OpenProducer {
        producer.in_flight(self.in_flight()).acks(self.acks.into())
    }

    fn in_flight(&self) -> usize {
        usize::try_from(self.in_flight).expect("it has a limit")
    }

    /// The input file. None for stdin.
    fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| path.as_os_str() != "-")
    }

    fn rules(&self) -> Rules {
        let unended = match self.unended {
            Some(LastLine::Take) => Unended::Taken,
            Some(LastLine::Refuse) => Unended::Refused,
            None if !is_pipe(self.file()) => Unended::Told,
            // To run it again costs nothing.
            None if self.producer.is_some() && !self.goes_on => Unended::Refused,
            None => Unended::ToldIfAlone,
        };
        Rules { unended, skips_too_long: self.skip_too_long, tell: |text| output::say("sequor", text) }
    }

    fn codec(&self) -> Codec {
        self.compress.map_or(Codec::None, |Compression::Lz4| Codec::Lz4)
    }
}

impl From<Acks> for protocol::Acks {
    fn from(acks: Acks) -> Self {
        match acks {
            Acks::Quorum | Acks::None => Self::Quorum,
            Acks::Leader => Self::Leader,
        }
    }
}

pub(crate) async fn run(args: AppendArgs, global: &Global) -> Result<(), Failure> {
    args.form.check()?;
    if !args.more.is_empty() {
        let words: Vec<_> = args.file.iter().chain(&args.more).map(|word| shell::word(word)).collect();
        let words = words.join(" ");
        return Err(Exit::Usage.because(format!(
            "`append` takes one file. To append words: echo {words} | sequor append. To append several files: \
             cat {words} | sequor append"
        )));
    }
    let name = args.producer.as_ref().map(Setting::get).transpose()?;
    // Without a name, the next run would write everything again.
    if name.is_none() && env::var_os(PRODUCER).is_some() {
        return Err(wrong_variable(PRODUCER, "", "it is empty. Unset it, or give it a value"));
    }
    let (input, bytes) = open(args.file()).await?;
    let mut pieces =
        Pieces::new(BufReader::with_capacity(READ_BYTES, input), args.form.clone()).by(args.rules());
    let client = remote::connect(global).await?;
    if let Some(end) = args.expect_end {
        return conditional::append(client, &mut pieces, protocol::Offset(end)).await;
    }
    let opening = begin(&args, (name.as_deref(), global), &client, &mut pieces);
    let Begun { producer, compared, mut written } = waiting::during(&client, Told::Person, opening).await?;
    let pieces_word = pieces.word();
    let run = Run {
        producer: name.clone().unwrap_or_else(|| format!("#{}", producer.opened().id)),
        word: pieces.word(),
        identity: (producer.opened().id, producer.epoch()),
        there: written
            .as_ref()
            .map_or(producer.opened().next.0, |all| all.count() + all.trimmed(producer.opened())),
        compared,
        skipped: pieces.skipped(),
        kind: match name {
            None => Kind::Session,
            Some(_) if args.goes_on => Kind::Rest,
            Some(_) if written.is_some() => Kind::Missing,
            Some(_) => Kind::Whole,
        },
    };
    let confirmation = Confirmation::new(run.clone(), bytes, args.output);
    let mut interruptions = Interruptions::listen()?;
    let (stop, stopped) = watch::channel(None);
    let source = Source { pieces: &mut pieces, written: written.as_mut(), next: None };
    let writing = write(&args, source, (&client, producer), (run, confirmation), stopped);
    tokio::select! {
        written = waiting::during(&client, Told::Person, writing) => written?,
        abandoned = abandon(&mut interruptions, &stop, pieces_word) => return Err(abandoned),
    }
    if let Some(left @ 1..) = written.as_ref().map(Written::left) {
        output::say(
            "sequor",
            &format!("the producer has {} that this input has not", plain_count(left, "record")),
        );
    }
    client.close().await;
    Ok(())
}

/// Writes the pieces until the input ends or a signal stops the run. Then waits for the outcome of every batch.
async fn write<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    source: Source<'_, R>,
    (client, producer): (&Client, sequor_client::Producer),
    (run, confirmation): (Run, Confirmation),
    stopped: watch::Receiver<Option<Interruption>>,
) -> Result<(), Failure> {
    let (to_confirm, on_their_way) = mpsc::channel(args.in_flight());
    let mut writer = Writer { client, producer, sent: 0, earlier: 0 };
    let (sent, confirmed) = tokio::join!(
        send(args, source, &mut writer, to_confirm, stopped),
        confirmation.run(on_their_way, client)
    );
    let Writer { producer, earlier, .. } = writer;
    if args.acks != Acks::Quorum {
        // `flush` has the outcome of batches that were confirmed early. A lost batch explains more than a general
        // failure.
        let flushed = producer.flush().await;
        if let Some(lost) = producer.lost().await?.into_iter().next() {
            let (first, last) = (lost.first.plus(earlier), lost.last.plus(earlier));
            return Err(Confirmation::lost(&run, Lost { first, last, ..lost }));
        }
        if confirmed.is_ok() {
            flushed?;
        }
    }
    // An unconfirmed batch comes before a read error, because its outcome may be unknown.
    let confirmation = confirmed?;
    match sent.map_err(|failure| confirmation.unread(failure))? {
        Some(interruption) => Err(confirmation.interrupted(interruption)),
        None => Ok(()),
    }
}

/// Stops reading the input at the first signal. Returns at the second signal: the user does not want to wait.
async fn abandon(
    interruptions: &mut Interruptions,
    stop: &watch::Sender<Option<Interruption>>,
    word: &'static str,
) -> Failure {
    stop.send_replace(Some(interruptions.next().await));
    let second = match timeout(FAREWELL, interruptions.next()).await {
        Ok(second) => second,
        Err(_still_writing) => {
            stderr::line(&format!(
                "waiting to hear what became of the {word}s that were sent; Ctrl-C again ends it at once"
            ));
            interruptions.next().await
        }
    };
    Failure::from(second).context(format!(
        "the {word}s on their way may or may not be written: it was not waited for. Of a producer with a name, \
         `sequor producer show NAME` tells how many are"
    ))
}

/// Sends the batches of a run. Without a name, it opens another session if one has ended between two batches, because
/// this process was frozen or cut off.
struct Writer<'a> {
    client: &'a Client,
    producer: sequor_client::Producer,
    /// Records that were sent, and how many of them in earlier sessions. Count.
    sent: u64,
    earlier: u64,
}

impl Writer<'_> {
    async fn send(&mut self, args: &AppendArgs, batch: BatchBuilder) -> Result<Acknowledgement, Failure> {
        if !self.producer.is_alive().await? {
            // No record may follow one that is not known to be written.
            self.producer.flush().await?;
            self.producer = args.style(self.client.session(SESSION_TTL)).open().await?;
            self.earlier = self.sent;
        }
        self.sent += batch.count() as u64;
        Ok(self.producer.send_batch(batch).await?)
    }
}

/// A run that is ready to write.
struct Begun {
    producer: sequor_client::Producer,
    /// How many of the newest records were compared.
    compared: u64,
    /// The producer's records, if pieces are to be compared with them one by one.
    written: Option<Written>,
}

/// Opens the producer after comparing what it wrote with the input, or opens a session.
async fn begin<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    (name, global): (Option<&str>, &Global),
    client: &Client,
    pieces: &mut Pieces<R>,
) -> Result<Begun, Failure> {
    let Some(name) = name else {
        let producer = args.style(client.session(SESSION_TTL)).open().await?;
        return Ok(Begun { producer, compared: 0, written: None });
    };
    let deadline = global.deadline.get()?;
    let past = (args.verify || args.missing).then(|| Past::new(client, deadline));
    let (word, skipped, written) = (pieces.word(), pieces.skipped(), args.missing.then(Written::default));
    let mut job = Job { client, producer: name, deadline, word, skipped, past, written };
    let mut compared_from = None;
    if !args.goes_on
        && let Some(known) = client.lookup(name).await?
    {
        job.look(pieces, &known).await?;
        compared_from = Some(known.batches.first().map_or(known.next, |batch| batch.first).0);
    }
    let opened = args.style(client.producer(name)).keep_numbers().open().await;
    let producer = opened.context(|| format!("cannot write as producer {name:?}"))?;
    if !args.goes_on {
        job.look(pieces, producer.opened()).await?;
    }
    if let Some(mut written) = job.written {
        match written.trimmed(producer.opened()) {
            0 => written.recognise(pieces, name).await?,
            trimmed => written.skip_trimmed(pieces, trimmed, name).await?,
        }
        return Ok(Begun { producer, compared: written.count(), written: Some(written) });
    }
    let there = producer.opened().next.0;
    let from = if args.verify { 0 } else { compared_from.unwrap_or(0) };
    Ok(Begun { producer, compared: there - from.min(there), written: None })
}

/// Opens the input. Also returns its size in bytes if it is a file.
async fn open(file: Option<&Path>) -> Result<(Box<dyn AsyncRead + Unpin>, Option<u64>), Failure> {
    let Some(path) = file else {
        tell_who_types();
        return Ok((Box::new(stdin()), None));
    };
    let wrong = |error: io::Error| match error.kind() {
        // Perhaps it is what somebody wants to append.
        io::ErrorKind::NotFound => Exit::Error.because(format!(
            "there is no file {}. To append the words themselves: echo {} | sequor append",
            visible_path(path),
            shell::word(path)
        )),
        _ => Exit::Error.because(format!("cannot open {}", path.display())).caused_by(&error),
    };
    let file = File::open(path).await.map_err(wrong)?;
    let metadata = file.metadata().await.map_err(wrong)?;
    if metadata.is_dir() {
        // Refused here, before the producer is opened.
        return Err(wrong(io::ErrorKind::IsADirectory.into()));
    }
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}

/// Tells a user at a terminal that the command reads what they type.
fn tell_who_types() {
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        stderr::line("reading what you type; Ctrl-D at the beginning of a line ends it");
    }
}

/// The pieces to append, the producer, and the records to compare them with first.
#[derive(Debug)]
struct Job<'a> {
    client: &'a Client,
    producer: &'a str,
    deadline: Duration,
    /// What a piece is called.
    word: &'static str,
    skipped: Skipped,
    /// Everything that the producer wrote, if `--verify` or `--missing` compares it.
    past: Option<Past<'a>>,
    /// What `--missing` has read of that.
    written: Option<Written>,
}

impl Job<'_> {
    /// Finds out which pieces the log has according to `known`.
    async fn look<R: AsyncBufRead + Unpin>(
        &mut self,
        pieces: &mut Pieces<R>,
        known: &Producer,
    ) -> Result<(), Failure> {
        // Opening the producer reports that it is retired.
        if known.retired {
            return Ok(());
        }
        if let (Some(written), Some(past)) = (&mut self.written, &mut self.past) {
            written.read(past, known).await?;
            if written.count() > 0 || written.trimmed(known) == 0 {
                return Ok(());
            }
            // All its records are trimmed. The brokers still remember the newest batches.
            (self.written, self.past) = (None, None);
        }
        self.skip(pieces, known).await
    }

    /// Skips the pieces that the log has according to `known`, and compares all of them or the newest.
    async fn skip<R: AsyncBufRead + Unpin>(
        &mut self,
        pieces: &mut Pieces<R>,
        known: &Producer,
    ) -> Result<(), Failure> {
        let (word, producer) = (self.word, self.producer);
        if let Some((first, end)) = known.sealed.first() {
            return Err(Exit::Precondition.because(format!(
                "{word}s {} to {end} can never be written in their places: producer {producer:?} has given their \
                 numbers up. Nothing was written. With --missing, the same command appends each {word} that the \
                 producer lacks",
                first.0 + 1
            )));
        }
        let mut input_check = InputCheck::new(&known.batches, pieces.number());
        while pieces.number() < known.next.0 {
            let Some(piece) = pieces.next().await? else {
                return Err(Exit::Precondition.because(format!(
                    "the input is another one: it ends after {}, and producer {producer:?} has written {}. Nothing was \
                     written. {}",
                    plain_count(pieces.number(), word),
                    known.next,
                    self.way_on()
                )));
            };
            let number = pieces.number() - 1;
            let Some(past) = &mut self.past else {
                match input_check.take(piece) {
                    Ok(()) => continue,
                    Err(suspect) => return Err(self.difference(&suspect).await?),
                }
            };
            match past.next(known.id).await?.filter(|written| written.sequence.0 == number) {
                Some(written) if is_same(&piece, &written.record) => {}
                Some(written) => return Err(self.different(number, written.offset, &written.record)),
                None => {
                    return Err(Exit::Precondition.because(format!(
                        "the log has no record of producer {producer:?} with sequence {number}, which was given up \
                         or is no longer kept: the input cannot be compared with all that the producer wrote. Nothing \
                         was written"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Reads the records that the log has in the place of these pieces, and names the first piece that differs.
    async fn difference(&self, suspect: &Suspect) -> Result<Failure, Failure> {
        let (Remembered { first, offset, count, .. }, word) = (suspect.batch, self.word);
        if offset < self.client.end().await?.first {
            return Ok(Exit::Precondition.because(format!(
                "the input is another one: between {word} {} and {word} {} it differs from what producer {:?} wrote, and \
                 the log no longer holds that. Nothing was written. {}",
                self.skipped.place(first.0 + 1),
                self.skipped.place(first.0 + u64::from(count)),
                self.producer,
                beyond_comparing(word)
            )));
        }
        let mut tail = self.client.tail(offset).await?;
        let mut written = Vec::new();
        while written.len() < count as usize {
            written.push(remote::within(self.deadline, tail.next()).await??.record);
        }
        // Only a time or a header can differ if no piece does.
        let at = (suspect.first_difference(&written) - first.0).min(u64::from(count) - 1);
        Ok(self.different(first.0 + at, offset.plus(at), &written[at as usize]))
    }

    /// The input is not the one from which the producer wrote this record.
    fn different(&self, number: u64, offset: protocol::Offset, written: &Record) -> Failure {
        let cut = if is_marked_unended(written) {
            ". That line had no line feed, and may have been cut"
        } else {
            ""
        };
        Exit::Precondition.because(format!(
            "the input is another one: {} {} is not what producer {:?} wrote as sequence {number} (offset \
             {offset}){cut}. Nothing was written. {}",
            self.word,
            self.skipped.place(number + 1),
            self.producer,
            self.way_on()
        ))
    }

    /// What a user can do whose input is another one.
    fn way_on(&self) -> String {
        format!(
            "If the same import has got further {0}s, and --key-separator is as before, add --missing: that \
             appends each {0} that the producer lacks, once. A new producer would \
             write all {0}s, also those that are there",
            self.word
        )
    }
}

/// The pieces that are to be written.
struct Source<'a, R> {
    pieces: &'a mut Pieces<R>,
    /// The records that pieces are compared with one by one, if any.
    written: Option<&'a mut Written>,
    /// A piece that did not fit the last batch.
    next: Option<Record>,
}

impl<R: AsyncBufRead + Unpin> Source<'_, R> {
    /// As [`Pieces::next`].
    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        if let Some(piece) = self.next.take() {
            return Ok(Some(piece));
        }
        match &mut self.written {
            Some(written) => written.next_missing(self.pieces).await,
            None => self.pieces.next().await,
        }
    }
}

/// Sends pieces in batches until the input ends, confirmations stop, or a signal stops the run. Returns that signal.
async fn send<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    mut source: Source<'_, R>,
    writer: &mut Writer<'_>,
    to_confirm: mpsc::Sender<OnItsWay>,
    mut stopped: watch::Receiver<Option<Interruption>>,
) -> Result<Option<Interruption>, Failure> {
    let mut interruption = None;
    let batch = usize::try_from(args.batch).expect("it has a limit");
    loop {
        let mut builder = BatchBuilder::with_limits(batch, BATCH_BYTES_MAX).packed(args.codec());
        let over = tokio::select! {
            filled = fill(&mut builder, &mut source) => filled,
            () = to_confirm.closed() => return Ok(None),
            // Sends the pieces that were read completely, and drops a partial one.
            Ok(found) = stopped.wait_for(Option::is_some) => {
                interruption = *found;
                Ok(Filled::InputOver)
            }
        };
        if !builder.is_empty() {
            let (read, records) = (source.pieces.bytes(), builder.count() as u32);
            let acknowledgement = Some(writer.send(args, builder).await?).filter(|_| args.acks != Acks::None);
            if to_confirm.send(OnItsWay { acknowledgement, records, read }).await.is_err() {
                return Ok(None);
            }
        }
        if over? == Filled::InputOver {
            return Ok(interruption);
        }
    }
}

/// Why a batch takes no more pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Filled {
    Full,
    NothingReady,
    InputOver,
}

/// Fills a batch until it is full or the input has no piece ready. A piece of a slow input therefore leaves at once,
/// and pieces of a fast input gather while earlier batches are in flight.
async fn fill<R: AsyncBufRead + Unpin>(
    builder: &mut BatchBuilder,
    source: &mut Source<'_, R>,
) -> Result<Filled, Failure> {
    loop {
        let read = tokio::select! {
            biased;
            read = source.next() => read?,
            () = ready(()), if !builder.is_empty() => return Ok(Filled::NothingReady),
        };
        let Some(piece) = read else { return Ok(Filled::InputOver) };
        let piece = piece.with_timestamp(wall_clock_ms());
        match builder.push(&piece) {
            Ok(()) => {}
            Err(PushError::Full) => {
                source.next = Some(piece);
                return Ok(Filled::Full);
            }
            Err(PushError::Record(refusal)) => return Err(AppendError::Record(refusal).into()),
        }
    }
}
