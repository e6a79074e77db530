//! `sequor capture run`: one process reads, and the others wait for its lock.
//!
//! Each attempt begins from what the cluster has, so it does not matter how the one before has ended:
//!
//! 1. Open the producer. That stops a process before this one that is only frozen.
//! 2. Read the position. That of the slot is only a hint: after a crash of the server, it is older.
//! 3. Connect, and compare the histories (`history.rs`).
//! 4. Read (`reader.rs`), and write (`writer.rs`).

use std::time::Duration;

use sequor_cli_common::{global::{Global, lifetime}, exit::{Context as _, Exit, Failure}, interruption::Interruptions, remote};
use sequor_client::{
    Client, Lock, Record,
    protocol::{Captured, Revision},
};
use sequor_jobs::{Capture, Gap, OldRows, Position, Source};
use tokio::time::{sleep, timeout};

use super::{
    DatabaseArgs, Stop, WantedArgs, caller,
    connection::{Connection, Database, PostgresError},
    history::{self, Replay, Server},
    look, name, now_s, old_rows,
    pgoutput::Lsn,
    reader::Reader,
    setup::{Named, Slot, Wanted, ready},
    shape::Shape,
    take_slot,
    writer::Writer,
};
use sequor_postgres::quoted;
use sequor_cli_common::{program::print_progress, remote::connected};

/// Interval at which a standby retries to take the lock of the capture.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failure doubles up to this.
const PAUSE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It makes a publication and a replication slot, unless they are there. From then on the database keeps its WAL until the capture \
has read it: run it always, or delete it. It waits through outages of database and cluster. It ends with code 3 if changes are \
missing, or if the database has another history than the log.

Examples:
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor capture run orders --database postgres://shop@db/shop --outbox events --key customer --value payload
  sequor capture run orders --database postgres://shop@db/shop --messages
  sequor capture run shop --database postgres://shop@db/shop --table orders --table customers")]
#[command(mut_group("source", |group| group.required(true)))]
pub(super) struct RunArgs {
    /// What the capture is called. Its records have the producer capture/NAME.
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    wanted: WantedArgs,

    /// Go on after the capture has stopped for another history, or for changes that are missing. A record says so. It
    /// counts for one such event, which has to be before this start. Do not leave it in the file of a service.
    #[arg(long)]
    accept_new_history: bool,

    /// Take another --key or --value than before. The records that are in the log stay as they are.
    #[arg(long)]
    change_columns: bool,

    /// If a change does not fit into a record, write a record that says so, and go on.
    #[arg(long)]
    skip_unfit: bool,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    ttl: Duration,
}

pub(super) async fn run(args: RunArgs, global: &Global) -> Result<(), Failure> {
    let mut stop = Interruptions::listen()?;
    let database = args.database.database();
    let wanted = args.wanted.of(&args.name, args.skip_unfit).expect("clap asks for a source");
    connected(global, async |client| {
        let accepts = args.accept_new_history;
        let mut runner = Runner {
            client,
            name: &args.name,
            database,
            wanted,
            accepts,
            changes_columns: args.change_columns,
            told: String::new(),
            pause: Duration::ZERO,
        };
        tokio::select! {
            _ = stop.next() => Ok(()),
            failure = Box::pin(runner.serve(args.ttl)) => failure,
        }
    })
    .await
}

fn passes(failure: &Failure) -> bool {
    matches!(failure, Failure::Told { exit: Exit::Unreachable, .. })
}

/// The gap with which a new capture begins, if somebody has read its slot before.
async fn was_read(sql: &mut Connection, slot: &str) -> Result<Option<Gap>, PostgresError> {
    let find = format!(
        "SELECT 1 FROM pg_stat_replication_slots WHERE slot_name = {} AND total_txns > 0",
        quoted(slot)
    );
    Ok(sql.find::<1>(&find).await?.map(|_| {
        history::gap(format!(
            "somebody has read the slot {slot} before: another cluster, or this one before it was restored from a \
             backup. The log lacks the changes that were read then"
        ))
    }))
}

struct Runner<'a> {
    client: &'a Client,
    name: &'a str,
    database: Database,
    wanted: Wanted,
    /// The next gap is accepted.
    accepts: bool,
    changes_columns: bool,
    /// The last news for people, which is not repeated.
    told: String,
    pause: Duration,
}

impl Runner<'_> {
    fn tell(&mut self, news: String) {
        if self.told != news {
            print_progress(&news);
            self.told = news;
        }
    }

    /// Works until waiting cannot help.
    async fn serve(&mut self, ttl: Duration) -> Result<(), Failure> {
        loop {
            let lock = self.lock(ttl).await?;
            let work = async {
                loop {
                    if let Some(failure) = self.attempt(&lock).await? {
                        self.tell(format!("tries again: {failure}"));
                        self.pause = (self.pause * 2).clamp(Duration::from_millis(50), PAUSE_MAX);
                        sleep(self.pause).await;
                    }
                }
            };
            tokio::select! {
                () = lock.lost() => self.tell("has lost its lock, and waits for it again".to_owned()),
                failure = work => return failure,
            }
        }
    }

    async fn lock(&mut self, ttl: Duration) -> Result<Lock, Failure> {
        let (client, own) = (self.client, Capture::own(self.name));
        loop {
            let mut take = Box::pin(client.lock(&own).ttl(ttl).value(remote::own_name()).acquire());
            let taken = match timeout(POLL_INTERVAL, &mut take).await {
                Ok(taken) => taken,
                Err(_) => {
                    let tell = async {
                        if let Some(holder) = client.holders(&own).await.unwrap_or_default().first() {
                            self.tell(format!(
                                "waits to take over from {}. If that is dead, its lock ends within its --ttl",
                                holder.value.escape_ascii()
                            ));
                        }
                        std::future::pending().await
                    };
                    tokio::select! { taken = take => taken, never = tell => never }
                }
            };
            match taken {
                Err(error) if error.is_outage() => self.tell(format!("waits for the cluster: {error}")),
                taken => return Ok(taken?),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// One attempt. Returns the failure after which the next one should wait, if there is one.
    async fn attempt(&mut self, lock: &Lock) -> Result<Option<Failure>, Failure> {
        let passing = |failure| if passes(&failure) { Ok(Some(failure)) } else { Err(failure) };
        let opened = async {
            let producer = self.client.producer(Capture::own(self.name)).open().await?;
            Ok::<_, Failure>((producer, Capture::read(self.client, self.name).await?))
        };
        let mut writer = match opened.await {
            Err(failure) => return passing(failure),
            Ok((producer, Some(stored))) => Writer::new(lock, producer, stored),
            Ok((producer, None)) => {
                // Who starts a new capture is there to read what is wrong: nothing is tried again.
                let capture = self.plan(producer.opened().next.0 > 0).await?;
                let mut writer = Writer::new(lock, producer, (capture, Revision(0)));
                // The cluster knows of the slot before it is there, so nobody forgets it.
                writer.note = Some(Captured { at_s: now_s(self.client).await?, ..Captured::default() });
                writer
            }
        };
        let stopped = match self.read(lock, &mut writer).await {
            Ok(()) => None,
            Err(Stop::Gap(gap)) => {
                writer.capture.gap = Some(gap.clone());
                (!self.accepts).then(|| self.stopped(&gap))
            }
            Err(Stop::Refused(why)) => {
                return Err(Exit::Precondition.because(format!("nothing was started: {why}")));
            }
            Err(Stop::Failure(failure)) => {
                writer.capture.fault = Some(failure.to_string().chars().take(1000).collect());
                Some(failure)
            }
        };
        // What was read before goes into the log, and so does the reason.
        let written = if writer.is_sound() { writer.flush().await } else { Ok(()) };
        written.err().or(stopped).map_or(Ok(None), passing)
    }

    fn stopped(&self, gap: &Gap) -> Failure {
        let from = if gap.needs_new_slot { "from now on" } else { "with what the database has" };
        Exit::Precondition.because(format!(
            "the capture {} stops: {}. To go on {from}, start it once with --accept-new-history: a record in the log \
             then says what has happened",
            self.name, gap.what
        ))
    }

    /// A connection for the stream, and one for SQL.
    ///
    /// The first one takes SQL, too. But the server would keep what that has read of its catalog, and decode earlier
    /// changes with it: see `findings/postgres-stream-after-sql.sh`.
    async fn connect(&self, caller: &str) -> Result<(Connection, Connection), Failure> {
        let connect = async |replicates| {
            let mut connection = self.database.connect(caller, replicates).await?;
            let [started] = connection.row("SELECT pg_postmaster_start_time()").await?;
            Ok::<_, PostgresError>((connection, started))
        };
        let both = tokio::try_join!(connect(true), connect(false));
        let ((stream, one), (sql, other)) =
            both.context(|| format!("cannot connect to {}", self.database.shown))?;
        match one == other {
            true => Ok((stream, sql)),
            false => {
                Err(Exit::Unreachable
                    .because("two connections to one address have reached different servers"))
            }
        }
    }

    /// A new capture, if the database is ready for it.
    async fn plan(&self, was_there: bool) -> Result<Capture, Failure> {
        let Wanted { source, shape: Shape { key, value }, slot, publication, old_rows, .. } =
            self.wanted.clone();
        let (lacks, sql) = look(&self.database, Some(&self.wanted)).await?;
        ready(&lacks)?;
        let mut sql = sql.expect("else the right to replicate lacks");
        let system = Server::ask(&mut sql).await?.system;
        // Who may run one capture need not see the others.
        let others = Capture::standings(self.client).await.unwrap_or_default();
        if let Some(other) = others.iter().find(|it| it.capture.system == system && it.capture.slot == slot) {
            let other = &other.capture.name;
            return Err(Exit::Precondition
                .because(format!("the capture {other} reads the slot {slot}: say another --slot")));
        }
        let tables = self.wanted.tables(&mut sql).await?;
        for Named { quoted, .. } in tables.iter().filter(|_| was_there && old_rows) {
            if sql.find::<1>(&format!("SELECT 1 FROM {quoted} LIMIT 1")).await?.is_some() {
                return Err(Exit::Precondition.because(format!(
                    "nothing was started: there was a capture {} before, so the log may have the rows that lie in \
                     {quoted}. Say --from-now to leave them out, or choose another name to have them appended",
                    self.name
                )));
            }
        }
        if Slot::find(&mut sql, &slot).await?.is_some()
            && self.wanted.published(&mut sql, &tables).await?.is_empty()
        {
            return Err(Exit::Precondition.because(format!(
                "the slot {slot} is there, and the publication {publication} is not. A slot cannot tell what has \
                 happened before its publication was made: say --publication if there is one, or another --slot"
            )));
        }
        let gap = was_read(&mut sql, &slot).await?;
        if let Some(gap) = gap.as_ref().filter(|_| !self.accepts) {
            return Err(self.stopped(gap));
        }
        let old_rows = if old_rows { OldRows::Wanted } else { OldRows::Done };
        let (name, database) = (self.name.to_owned(), self.database.shown.clone());
        Ok(Capture {
            name,
            source,
            key,
            value,
            database,
            slot,
            publication,
            system,
            old_rows,
            gap,
            ..Capture::default()
        })
    }

    /// Connects, compares and reads. It returns without an error only after the old rows of an outbox.
    async fn read(&mut self, lock: &Lock, writer: &mut Writer<'_>) -> Result<(), Stop> {
        let caller = caller(self.client, lock);
        let (mut stream, mut sql) = self.connect(&caller).await?;
        let mut server = Server::ask(&mut stream).await?;
        let (hosts, capture) = (self.database.hosts(), &writer.capture);
        let is_former = capture.system == server.system
            && capture.position.as_ref().is_some_and(|it| server.timeline < it.timeline);
        if is_former && hosts > 1 && (!self.accepts || self.database.passed < hosts) {
            self.database.passed += 1;
            let why = "a host is a former primary, and another one may be the right one. If none is, say --accept-new-history";
            return Err(Exit::Unreachable.because(why).into());
        }
        if let Some(gap) = writer.capture.gap.clone().filter(|_| !self.accepts) {
            return Err(gap.into());
        }
        let tables = self.wanted.tables(&mut sql).await?;
        self.check_same(&mut writer.capture, &server, &tables)?;
        take_slot(&mut sql, &self.wanted.slot, &caller).await?;
        if writer.capture.position.is_none() || writer.capture.gap.is_some() {
            self.begin(&mut sql, &server, &tables, writer).await?;
            server = Server::ask(&mut stream).await?;
        }
        let position = server.continued(writer.position())?;
        let Wanted { slot, publication, shape, .. } = &self.wanted;
        let slot = history::whole(Slot::find(&mut sql, slot).await?, slot, &position)?;
        history::same_publication(&self.wanted.published(&mut sql, &tables).await?, publication, &position)?;
        let replay = Replay::new(self.client, self.name, &position, &slot).await?;
        writer.capture.position = Some(position);
        (writer.capture.key, writer.capture.value) = (shape.key.clone(), shape.value.clone());
        (writer.capture.source, writer.capture.database) =
            (self.wanted.source.clone(), self.database.shown.clone());
        if writer.capture.old_rows == OldRows::Wanted {
            writer.capture.old_rows =
                if self.wanted.old_rows { old_rows::send(&mut sql, &tables).await? } else { OldRows::Done };
            writer.flush().await?;
        }
        let (wanted, shape, own) = (self.wanted.clone(), shape.clone(), Capture::own(self.name));
        let mut reader = Reader::start(self.client, &wanted, tables, (stream, sql), writer).await?;
        self.tell(format!(
            "reads {} of {}. `sequor tail -f --producer {own}` prints the records",
            wanted.source, self.database.shown
        ));
        if reader.writer.capture.old_rows != OldRows::Done {
            return old_rows::append(&mut reader, &shape).await;
        }
        let mut has_caught_up = false;
        let ended = reader.run(replay, server.end, &mut has_caught_up).await;
        if has_caught_up {
            (self.accepts, self.pause) = (false, Duration::ZERO);
        }
        ended
    }

    /// Refuses what looks like a slip of the user. The process that comes next may have the right words, so this is no
    /// gap unless the user accepts one.
    fn check_same(&self, capture: &mut Capture, server: &Server, tables: &[Named]) -> Result<(), Stop> {
        let Wanted { source, shape, slot, publication, .. } = &self.wanted;
        // A table may have got another name.
        let has_same_tables = capture
            .position
            .as_ref()
            .is_some_and(|it| it.tables.iter().eq(tables.iter().map(|table| &table.id)));
        let is_same_source = capture.source == *source
            || matches!(
                (&capture.source, source),
                (Source::Outbox(_), Source::Outbox(_)) | (Source::Tables(_), Source::Tables(_))
            ) && has_same_tables;
        if (&capture.slot, &capture.publication) != (slot, publication) {
            let Capture { name, slot, publication, .. } = capture;
            return Err(Stop::Refused(format!(
                "the capture {name} needs --slot {slot} --publication {publication}"
            )));
        }
        if !is_same_source {
            return Err(Stop::Refused(format!(
                "until now the capture has read `{}`, and this start says `{source}`. That is another capture: give it \
                 another name, or delete this one first",
                capture.source
            )));
        }
        if (&capture.key, &capture.value) != (&shape.key, &shape.value) && !self.changes_columns {
            return Err(Stop::Refused(format!(
                "until now the capture has run with `{}`. With another --key or --value, its readers would get other \
                 records. If that is to be, say --change-columns",
                capture.words()
            )));
        }
        if capture.system == server.system {
            return Ok(());
        }
        let what = format!(
            "the server at {} is not the one that the capture has read at {}: its system identifier is {}, and not {}",
            self.database.shown, capture.database, server.system, capture.system
        );
        if !self.accepts {
            return Err(Stop::Refused(format!(
                "{what}. If the database has moved there, say --accept-new-history"
            )));
        }
        capture.gap.get_or_insert(history::gap(what));
        Ok(())
    }

    /// Makes publication and slot where they lack, and puts the position where the slot is. After a gap, a record says
    /// so.
    async fn begin(
        &mut self,
        sql: &mut Connection,
        server: &Server,
        tables: &[Named],
        writer: &mut Writer<'_>,
    ) -> Result<(), Stop> {
        if writer.note.is_some() {
            writer.flush().await?;
        }
        let old_rows = self.wanted.old_rows && writer.capture.old_rows == OldRows::Wanted;
        let (wanted, gap) = (Wanted { old_rows, ..self.wanted.clone() }, writer.capture.gap.clone());
        wanted.publish(sql, tables).await?;
        let slot = match Slot::find(sql, &wanted.slot).await? {
            Some(slot) if slot.is_lost || gap.as_ref().is_some_and(|gap| gap.needs_new_slot) => {
                Slot::drop(sql, &wanted.slot).await?;
                Slot::create(sql, &wanted.slot).await?
            }
            Some(slot) => {
                print_progress(&format!("uses the slot {}, from {} on", wanted.slot, Lsn(slot.confirmed)));
                slot
            }
            None => Slot::create(sql, &wanted.slot).await?,
        };
        let before = writer.capture.position.as_ref().filter(|_| writer.capture.system == server.system);
        let unsure_until =
            before.map_or(0, |it| it.end.max(it.unsure_until).max(it.last.map_or(0, |last| last.commit + 1)));
        let published = wanted.published(sql, tables).await?;
        if let Some(Gap { what, .. }) = gap {
            let value = serde_json::json!({ "new-history": what, "from": Lsn(slot.confirmed).to_string() });
            let record = Record::new(value.to_string()).with_header("op", "new-history");
            writer.push(&record.with_timestamp(self.client.wall_clock_ms())).await?;
            print_progress(&format!("goes on at {}, and a record says why: {what}", Lsn(slot.confirmed)));
            self.accepts = false;
        }
        let tables = tables.iter().map(|table| table.id).collect();
        let position = Position {
            timeline: server.timeline,
            tables,
            published,
            end: slot.confirmed,
            last: None,
            unsure_until,
        };
        let capture = &mut writer.capture;
        (capture.position, capture.gap, capture.system, capture.source) =
            (Some(position), None, server.system.clone(), wanted.source);
        Ok(writer.flush().await?)
    }
}
