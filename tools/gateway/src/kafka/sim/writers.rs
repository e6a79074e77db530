//! Two transactional ids write random records and offsets, commit or abort, and restart. A reader keeps restoring the
//! compacted partition.
//!
//! A writer may give up on a batch, and still commit. It then avoids that partition for the rest of its epoch: version
//! 1 of the protocol cannot tell the delayed batch from the next one.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::ResponseError::*;
use tokio::time::{Instant, sleep};

use super::{
    CheckResult,
    channel::Result,
    consumer::{Consumer, create_topic, stored_values},
    producer::Producer,
    world::World,
};

const FAULT_DURATION: Duration = Duration::from_secs(40);
const CHANGELOG: &str = "changelog";
const PARTITIONS: [&str; 4] = [CHANGELOG, "events", "events#1", "events#2"];

struct SentRecord {
    partition: &'static str,
    value: String,
    /// `None` if the writer has given up on the batch.
    acknowledged_at: Option<Instant>,
    /// For such a batch, the end offset of the partition after its transaction.
    end_offset: usize,
}

/// What a writer knows about one of its transactions.
#[derive(Default)]
struct Attempt {
    records: Vec<SentRecord>,
    /// The offset that a commit stores.
    pending_offset: Option<i64>,
    /// `None` if the outcome is unknown.
    is_committed: Option<bool>,
    is_abort_requested: bool,
    /// Whether the producer was fenced before its successor started.
    was_fenced: bool,
}

struct Writer<'a> {
    world: &'a World,
    name: &'static str,
    producer: Producer<'a>,
    /// The partitions that may still get a batch of a committed transaction.
    avoided: BTreeSet<&'static str>,
    /// Its group holds the writer's offset for [`CHANGELOG`].
    consumer: Consumer<'a>,
    committed_offset: i64,
    /// Makes each value, offset and group unique.
    counter: i64,
}

impl<'a> Writer<'a> {
    async fn start(world: &'a World, name: &'static str) -> Self {
        let producer = Producer::start(world, name).await;
        let consumer = Consumer::new(world, name);
        Self { world, name, producer, avoided: BTreeSet::new(), consumer, committed_offset: -1, counter: 0 }
    }

    fn next_number(&mut self) -> i64 {
        self.counter += 1;
        self.counter
    }

    async fn run(mut self) -> CheckResult<Vec<Attempt>> {
        let mut attempts = Vec::new();
        while self.world.has_faults() {
            let mut attempt = Attempt { is_committed: Some(false), ..Attempt::default() };
            let result = self.transact(&mut attempt).await;
            match result {
                // A delayed `InitProducerId` can start an epoch between two transactions.
                Err(ProducerFenced | InvalidProducerEpoch) => attempt.was_fenced = true,
                // An earlier batch is missing.
                Ok(()) | Err(OutOfOrderSequenceNumber | UnknownProducerId) => {}
                Err(error) => return Err(format!("UNEXPECTED ERROR: {} got {error:?}", self.name)),
            }
            if result.is_err() || self.avoided.len() > 1 || self.world.chance(5) {
                self.restart().await;
            }

            for record in attempt.records.iter_mut().filter(|it| it.acknowledged_at.is_none()) {
                record.end_offset =
                    self.world.native.bounds(Some(record.partition)).await.unwrap().end.0 as usize;
            }
            self.check_offset(&mut attempt).await?;
            attempts.push(attempt);
        }
        Ok(attempts)
    }

    /// Starts a successor, and returns the fenced producer.
    async fn restart(&mut self) -> Producer<'a> {
        self.avoided.clear();
        std::mem::replace(&mut self.producer, Producer::start(self.world, self.name).await)
    }

    async fn transact(&mut self, attempt: &mut Attempt) -> Result<()> {
        let world = self.world;
        for _ in 0..=world.random_below(3) {
            let partition = PARTITIONS[world.random_below(PARTITIONS.len())];
            let has_gap =
                attempt.records.iter().any(|it| it.partition == partition && it.acknowledged_at.is_none());
            if !has_gap && !self.avoided.contains(partition) {
                self.send_record(partition, attempt).await?;
            }
        }
        if attempt.records.is_empty() {
            return Ok(());
        }
        if world.chance(50) {
            self.send_offset(attempt).await?;
        }
        sleep(world.random_ms(1..100)).await;

        if world.chance(5) {
            let _must_fail = self.restart().await.end_transaction(true).await;
            return Ok(());
        }
        let commits = world.chance(70);
        attempt.is_abort_requested = !commits;
        if commits {
            attempt.is_committed = None;
            let abandoned = attempt.records.iter().filter(|it| it.acknowledged_at.is_none());
            self.avoided.extend(abandoned.map(|it| it.partition));
        }
        self.producer.end_transaction(commits).await?;
        attempt.is_committed = Some(commits);
        if !commits && world.chance(30) {
            self.producer.bump_epoch().await?;
        }
        Ok(())
    }

    async fn send_record(&mut self, partition: &'static str, attempt: &mut Attempt) -> Result<()> {
        self.producer.add_partition(partition).await?;
        sleep(self.world.random_ms(1..100)).await;
        let number = self.next_number();
        let value = format!("{}-{number}", self.name);
        let result = self.producer.produce(partition, &value, 60).await;
        let acknowledged_at = result.is_ok().then(Instant::now);
        attempt.records.push(SentRecord { partition, value, acknowledged_at, end_offset: 0 });
        result.or_else(|error| if error == NetworkException { Ok(()) } else { Err(error) })
    }

    /// Adds an offset. Sometimes a consumer then commits a higher one.
    async fn send_offset(&mut self, attempt: &mut Attempt) -> Result<()> {
        let offset = self.next_number();
        self.producer.send_offset(&self.consumer.membership, CHANGELOG, offset).await?;
        attempt.pending_offset = Some(offset);
        if self.world.chance(80) {
            return Ok(());
        }

        let higher = self.next_number();
        match self.consumer.commit_once(CHANGELOG, higher).await {
            Err(NotCoordinator) => return Ok(()),
            Ok(()) => self.committed_offset = higher,
            // As in Kafka, this commit can take effect at any later time.
            Err(_) => {
                self.consumer.membership.group = format!("{}-{higher}", self.name);
                self.committed_offset = -1;
            }
        }
        attempt.pending_offset = None;
        Ok(())
    }

    /// Checks the offset after a transaction. It also reveals an unknown outcome.
    async fn check_offset(&mut self, attempt: &mut Attempt) -> CheckResult {
        let found = self.consumer.committed_offset(CHANGELOG).await;
        if let Some(pending) = attempt.pending_offset
            && *attempt.is_committed.get_or_insert(found == pending)
        {
            self.committed_offset = pending;
        }
        if found != self.committed_offset {
            return Err(format!(
                "WRONG OFFSET: {} has {found} instead of {}",
                self.name, self.committed_offset
            ));
        }
        Ok(())
    }
}

/// One restore of [`CHANGELOG`].
struct Restore {
    started_at: Instant,
    end_offset: usize,
}

/// Returns the restores, and the values that they have fetched.
async fn keep_restoring(world: &World) -> CheckResult<(Vec<Restore>, Vec<String>)> {
    let mut consumer = Consumer::new(world, "none");
    let mut restores = Vec::new();
    let mut values = Vec::new();
    while world.has_faults() {
        let started_at = Instant::now();
        let end_offset = consumer.end_offset(CHANGELOG).await as usize;
        while values.len() < end_offset {
            values.extend(consumer.fetch(CHANGELOG, values.len() as i64).await);
        }
        restores.push(Restore { started_at, end_offset });
        sleep(world.random_ms(100..1000)).await;
    }
    Ok((restores, values))
}

/// The values of each of [`PARTITIONS`] at the end.
struct StoredValues(Vec<Vec<String>>);

impl StoredValues {
    fn offsets_of(&self, record: &SentRecord) -> Vec<usize> {
        let values = &self.0[PARTITIONS.iter().position(|it| *it == record.partition).unwrap()];
        (0..values.len()).filter(|offset| values[*offset] == record.value).collect()
    }

    fn check(&self, attempt: &Attempt, restores: &[Restore]) -> CheckResult {
        let is_stored = |record| !self.offsets_of(record).is_empty();
        let is_committed = attempt.is_committed.unwrap_or_else(|| attempt.records.iter().any(is_stored));
        for record in &attempt.records {
            let value = &record.value;
            match (&self.offsets_of(record)[..], record.acknowledged_at) {
                ([], Some(_)) if is_committed => return Err(format!("NOT ATOMIC: {value} is lost")),
                ([], Some(_)) if attempt.was_fenced && !attempt.is_abort_requested => {
                    return Err(format!("FENCED: {value} is lost"));
                }
                ([], _) => {}
                ([_], _) if !is_committed => return Err(format!("NOT ATOMIC: {value} was aborted")),
                ([offset], None) if *offset >= record.end_offset => {
                    return Err(format!("LATE BATCH: {value}"));
                }
                ([offset], Some(at)) if record.partition == CHANGELOG => {
                    if restores.iter().any(|it| it.started_at > at && it.end_offset <= *offset) {
                        return Err(format!("INCOMPLETE RESTORE: {value} is missing"));
                    }
                }
                ([_], _) => {}
                _ => return Err(format!("NOT ATOMIC: {value} is stored twice")),
            }
        }
        Ok(())
    }
}

pub(super) async fn run(world: &World) -> CheckResult {
    create_topic(world, CHANGELOG, 1, "compact").await;
    create_topic(world, "events", 3, "delete").await;
    let first = Writer::start(world, "first").await;
    let second = Writer::start(world, "second").await;
    let faults = async {
        world.inject_faults(FAULT_DURATION).await;
        Ok(())
    };
    let ((), first, second, (restores, restored)) =
        tokio::try_join!(biased; faults, first.run(), second.run(), keep_restoring(world))?;

    let mut stored = StoredValues(Vec::new());
    for partition in PARTITIONS {
        stored.0.push(stored_values(world, partition).await);
    }
    if !stored.0[0].starts_with(&restored) {
        return Err(format!("INCOMPLETE RESTORE: {restored:?} is not the start of {:?}", stored.0[0]));
    }
    if stored.0.iter().all(Vec::is_empty) {
        return Err("NO PROGRESS: no transaction has committed".into());
    }
    first.iter().chain(&second).try_for_each(|attempt| stored.check(attempt, &restores))
}
