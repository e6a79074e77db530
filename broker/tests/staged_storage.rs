//! Staged transactions in the log: readers, retries, limits, relocation, retention and corruption.

use sequor_broker::core::{HaltReason, Subscription, WindowLimits, applied_state::restore::RestorePoint};
use sequor_client::{
    Record, Transaction,
    protocol::{
        AppendRequest, ConsumerGroupState, Epoch, HashPartition, LogPinHolder, Offset, Op, ProducerId,
        RecordFilter, Rejection, Request, Response, RetireRequest, Revision, Sequence, StageRequest,
        StageTarget, StagedAction, TopicRetention, TransactionError, TransactionOwner,
        batch::{Batch, BatchBuilder},
        limits::{STAGED_COMMIT_BYTES_MAX, STAGED_RUNS_MAX, TRANSACTION_TIMEOUT_MS_MAX},
        stored::{StoredValue as _, kinds},
    },
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig},
    cpu_cost::CostMeter,
    entry_effects::FEATURE_LEVEL,
};
use sequor_wal::Disk as _;

use crate::{
    manual_cluster::{ManualCluster, TICK_US, append_request, genesis, restart_from},
    retention::{fill_segments, load_newest_checkpoint, trim, write_checkpoint},
    topic_storage::{append_to, create_topic_request, reclaim_space},
};

/// Returns a request that stages the records as one batch with the sequence number `first`.
pub(crate) fn stage_request(
    target: StageTarget,
    producer: ProducerId,
    first: u64,
    records: &[Record],
) -> Request {
    let mut batch = BatchBuilder::new();
    records.iter().for_each(|record| batch.push(record).unwrap());
    let batch = batch.seal(producer, Epoch(1), Sequence(first));
    StageRequest { target, append: AppendRequest::new(batch, Sequence(0)) }.into()
}

/// A producer that stages in the transaction of the key with its name, as a gateway does.
struct Writer {
    name: &'static str,
    producer: ProducerId,
    modified: Revision,
    next_sequence: u64,
}

impl Writer {
    fn open(cluster: &mut ManualCluster, name: &'static str) -> Self {
        let producer = cluster.open_producer(name);
        cluster.commit_ops([Op::put(name, "")]);
        let modified = cluster.core(1).state().kv().mod_revision(name.as_bytes()).unwrap();
        Self { name, producer, modified, next_sequence: 0 }
    }

    fn request(&self, records: &[Record]) -> Request {
        let timeout_ms = TRANSACTION_TIMEOUT_MS_MAX;
        let target = StageTarget::Key { key: self.name.into(), modified: self.modified, timeout_ms };
        stage_request(target, self.producer, self.next_sequence, records)
    }

    fn stage(&mut self, cluster: &mut ManualCluster, records: &[Record]) {
        let response = cluster.call(self.request(records));
        assert!(matches!(response, Response::Stage(_)), "{response:?}");
        self.next_sequence += records.len() as u64;
    }

    fn op(&self, action: StagedAction) -> Op {
        Op::Staged(TransactionOwner::Key(self.name.into()), action)
    }

    fn commit(&self, cluster: &mut ManualCluster) {
        cluster.commit_ops([self.op(StagedAction::Commit)]);
    }

    fn try_commit(&self, cluster: &mut ManualCluster) -> Response {
        cluster.transact(Transaction::new().then(self.op(StagedAction::Commit)))
    }
}

fn record(topic: &str, value: impl Into<String>) -> Record {
    Record::new(value.into()).with_topic(topic)
}

/// Returns a record of about 100 kB whose value starts with `label` and a space.
fn large_record(topic: &str, label: impl std::fmt::Display) -> Record {
    record(topic, format!("{label} {}", "x".repeat(100_000)))
}

fn rejected(reason: TransactionError) -> Response {
    Response::Rejected(reason.into())
}

/// Returns the offset and the first word of each record that the leader delivers from `from`.
fn read(cluster: &mut ManualCluster, filter: RecordFilter, from: u64) -> Vec<(u64, String)> {
    let is_topic = filter.topic.is_some();
    let mut reader = Subscription::with_filter(Offset(from), filter);
    let mut all = Vec::new();
    while let Some(delivery) = cluster.core(1).read_subscription(&mut reader, 150_000).unwrap() {
        for stored in delivery.batches().map(Result::unwrap) {
            let first =
                if is_topic { stored.position.topic_offset().unwrap() } else { stored.position.offset };
            let batch = Batch::parse(stored.batch).unwrap();
            let words = batch.records().map(|record| {
                let value = record.unwrap().value.unwrap();
                str::from_utf8(&value).unwrap().split(' ').next().unwrap().to_owned()
            });
            all.extend((first.0..).zip(words).filter(|(offset, _)| *offset >= from));
        }
    }
    all
}

fn read_labels(cluster: &mut ManualCluster, filter: RecordFilter, from: u64) -> Vec<String> {
    read(cluster, filter, from).into_iter().map(|(_, label)| label).collect()
}

fn labels(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn cluster_with_run_bytes(batch_chain_bytes_max: u32) -> ManualCluster {
    let settings = ClusterWideSettings { batch_chain_bytes_max, ..ClusterWideSettings::default() };
    let genesis = InitialClusterConfig::new(genesis().members().to_vec(), settings).unwrap();
    let mut cluster = ManualCluster::start_with_levels(&genesis, [FEATURE_LEVEL; 3]);
    cluster.elect_first_broker();
    cluster
}

fn trim_all_and_reclaim(cluster: &mut ManualCluster) {
    let end = cluster.core(1).end_offset();
    trim(cluster, end.0);
    cluster.disks[0].set_page_cache_cold(true);
    reclaim_space(cluster);
    cluster.disks[0].set_page_cache_cold(false);
}

#[test]
fn every_reader_gets_the_same_records_from_every_offset() {
    let mut cluster = ManualCluster::with_leader();
    let mut committed = Writer::open(&mut cluster, "committed");
    let mut aborted = Writer::open(&mut cluster, "aborted");
    let plain = cluster.open_producer("plain");
    for round in 0..2 {
        for number in 4 * round..4 * round + 4 {
            // The large records need several runs.
            committed.stage(&mut cluster, &[large_record("t.a", format!("a{number}")), record("t.a", "a+")]);
            aborted.stage(&mut cluster, &[record("t.a", "aborted")]);
            committed.stage(&mut cluster, &[record("t.b", format!("b{number}"))]);
            cluster.call(append_to("t.a", plain, number, 1));
        }
        committed.commit(&mut cluster);
        cluster.commit_ops([aborted.op(StagedAction::Abort)]);
    }

    let expected = "r r r r a0 a+ a1 a+ a2 a+ a3 a+ b0 b1 b2 b3 r r r r a4 a+ a5 a+ a6 a+ a7 a+ b4 b5 b6 b7";
    let log: Vec<_> = (0..).zip(expected.split(' ').map(str::to_owned)).collect();
    let of_producer = log.iter().filter(|(_, label)| label != "r").cloned().collect();
    let of_topic =
        (0..).zip(expected.split(' ').filter(|it| !it.starts_with('b')).map(str::to_owned)).collect();
    let producer = RecordFilter { producer: Some("committed".into()), ..RecordFilter::default() };
    for (filter, expected) in [
        (RecordFilter::default(), log.clone()),
        (RecordFilter::topic("t.*"), log.clone()),
        (producer, of_producer),
        (RecordFilter::topic("t.a"), of_topic),
    ] {
        for from in 0..=expected.last().unwrap().0 {
            let rest: Vec<_> = expected.iter().filter(|(offset, _)| *offset >= from).cloned().collect();
            assert_eq!(read(&mut cluster, filter.clone(), from), rest, "{filter:?} from {from}");
        }
    }
}

#[test]
fn retried_batch_is_staged_once_and_only_in_its_own_transaction() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    let retry = writer.request(&[record("t", "0")]);
    writer.stage(&mut cluster, &[record("t", "0")]);
    assert!(matches!(cluster.call(retry.clone()), Response::Stage(staged) if staged.duplicate));
    writer.commit(&mut cluster);

    writer.stage(&mut cluster, &[record("t", "1")]);
    assert!(matches!(cluster.call(retry), Response::Rejected(Rejection::SequenceReused { .. })));
    writer.commit(&mut cluster);
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 0), labels(2));
}

#[test]
fn retried_commit_returns_its_offsets_and_leaves_the_next_transaction_open() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    writer.stage(&mut cluster, &[record("t", "0"), record("t", "1")]);
    let commit = cluster.idempotent_txn_request(Transaction::new().then(writer.op(StagedAction::Commit)));
    let Response::Txn(first) = cluster.call(commit.clone()) else { panic!("not committed") };
    assert_eq!((first.offset, first.end), (Some(Offset(0)), Offset(2)));

    writer.stage(&mut cluster, &[record("t", "2")]);
    let retried = cluster.call(commit);
    let Response::Txn(second) = retried else { panic!("{retried:?}") };
    assert_eq!((second.offset, second.end, second.duplicate), (first.offset, first.end, true));
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 0), labels(2));
}

#[test]
fn delayed_batch_is_rejected_after_its_key_has_changed() {
    let mut cluster = ManualCluster::with_leader();
    let writer = Writer::open(&mut cluster, "w");
    cluster.commit_ops([Op::put("w", "next")]);
    assert_eq!(
        cluster.call(writer.request(&[record("t", "late")])),
        rejected(TransactionError::OwnerChanged)
    );
    assert_eq!(writer.try_commit(&mut cluster), rejected(TransactionError::NotOpen));
}

#[test]
fn transaction_that_exceeds_the_size_limit_can_only_be_aborted() {
    let mut cluster = cluster_with_run_bytes(1024);
    let mut writer = Writer::open(&mut cluster, "w");
    (0..10).for_each(|number| writer.stage(&mut cluster, &[large_record("t", number)]));
    let too_large = rejected(TransactionError::TooLarge { limit_bytes: 1 << 20 });
    assert_eq!(cluster.call(writer.request(&[large_record("t", 10)])), too_large);
    assert_eq!(cluster.call(writer.request(&[record("t", "small")])), too_large);
    assert_eq!(writer.try_commit(&mut cluster), too_large);

    // The message advises to split the transaction.
    cluster.commit_ops([writer.op(StagedAction::Abort)]);
    for half in [0..6, 6..11] {
        half.for_each(|number| writer.stage(&mut cluster, &[large_record("t", number)]));
        writer.commit(&mut cluster);
    }
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 0), labels(11));
}

#[test]
fn transaction_with_the_most_runs_commits_with_the_largest_request() {
    let mut cluster = ManualCluster::with_leader();
    let mut full = Writer::open(&mut cluster, "full");
    let mut excessive = Writer::open(&mut cluster, "excessive");
    for writer in [&mut full, &mut excessive] {
        for number in 0..STAGED_RUNS_MAX {
            cluster.send(writer.request(&[record(&format!("{number:x<200}"), "x")]));
            writer.next_sequence += 1;
            if number % 512 == 511 {
                cluster.advance_ticks(1);
            }
        }
        let responses: Vec<_> = std::iter::from_fn(|| cluster.poll_response()).collect();
        assert_eq!(
            responses.iter().filter(|(_, it)| matches!(it, Response::Stage(_))).count(),
            STAGED_RUNS_MAX
        );
    }
    let one_more = excessive.request(&[record("another", "x")]);
    assert_eq!(cluster.call(one_more), rejected(TransactionError::TooManyRuns));

    let value = "v".repeat(STAGED_COMMIT_BYTES_MAX - 1024);
    cluster.commit_ops([full.op(StagedAction::Commit), Op::put("state", value)]);
    assert_eq!(read(&mut cluster, RecordFilter::default(), 0).len(), STAGED_RUNS_MAX);
}

#[test]
fn open_transaction_is_relocated_and_does_not_suspend_retention() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    let noise = cluster.open_producer("noise");
    let mut next = 0;

    // The second round extends a relocated run, and relocates it again.
    for round in 0..2 {
        (3 * round..3 * round + 3)
            .for_each(|number| writer.stage(&mut cluster, &[large_record("t", number)]));
        let staged_at = cluster.core(1).applied_index();
        next = fill_segments(&mut cluster, noise, next);
        trim_all_and_reclaim(&mut cluster);
        assert!(cluster.core(1).log().first_index() > staged_at, "round {round}: the originals are deleted");
    }

    // A restarted broker finds the transaction in its checkpoint.
    write_checkpoint(&mut cluster, 2);
    cluster.cores[1] = restart_from(load_newest_checkpoint(&cluster, 2), &cluster.disks[1], 2, FEATURE_LEVEL);
    writer.commit(&mut cluster);
    cluster.run_until_converged();
    assert_eq!(read_labels(&mut cluster, RecordFilter::default(), next), labels(6));
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 0), labels(6));
    assert_eq!(cluster.cores[1].state().hash(), cluster.cores[0].state().hash());
}

#[test]
fn commit_in_the_window_does_not_keep_the_segments_of_its_old_batches() {
    let mut cluster = ManualCluster::with_window(WindowLimits { bytes: Some(0), ..WindowLimits::DEFAULT });
    let mut writer = Writer::open(&mut cluster, "w");
    let noise = cluster.open_producer("noise");
    writer.stage(&mut cluster, &[record("t", "0")]);
    let staged_at = cluster.core(1).applied_index();
    let next = fill_segments(&mut cluster, noise, 0);
    reclaim_space(&mut cluster);
    writer.commit(&mut cluster);

    trim(&mut cluster, next);
    reclaim_space(&mut cluster);
    assert!(cluster.core(1).log().first_index() > staged_at);
    assert_eq!(read_labels(&mut cluster, RecordFilter::default(), next), labels(1));
}

#[test]
fn large_transaction_pins_its_segments_until_its_records_are_trimmed() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    let noise = cluster.open_producer("noise");
    (0..100).for_each(|number| writer.stage(&mut cluster, &[large_record("t", number)]));
    cluster.call(append_request(noise, 0, "x"));
    trim_all_and_reclaim(&mut cluster);
    let pins = cluster.core(1).retention_status().pins;
    assert!(
        pins.iter().any(|pin| pin.holder == LogPinHolder::Transactions && pin.bytes >= 8 << 20),
        "{pins:?}"
    );

    // The trim passes the entries of the batches, but not their offsets.
    writer.commit(&mut cluster);
    let next = fill_segments(&mut cluster, noise, 1);
    trim(&mut cluster, 2);
    reclaim_space(&mut cluster);
    write_checkpoint(&mut cluster, 1);
    write_checkpoint(&mut cluster, 1);
    let producer = RecordFilter { producer: Some("w".into()), ..RecordFilter::default() };
    assert_eq!(read_labels(&mut cluster, producer, 2), labels(100)[1..]);

    let committed_at = cluster.core(1).applied_index();
    fill_segments(&mut cluster, noise, next);
    trim_all_and_reclaim(&mut cluster);
    assert!(cluster.core(1).log().first_index() > committed_at);
}

#[test]
fn aborted_transaction_releases_its_segments() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    let noise = cluster.open_producer("noise");
    (0..100).for_each(|number| writer.stage(&mut cluster, &[large_record("t", number)]));
    cluster.call(append_request(noise, 0, "x"));
    trim_all_and_reclaim(&mut cluster);
    assert_eq!(cluster.core(1).log().first_index(), 1);

    cluster.commit_ops([writer.op(StagedAction::Abort)]);
    cluster.advance_ticks(60_000_000 / TICK_US);
    cluster.call(append_request(noise, 1, "x"));
    reclaim_space(&mut cluster);
    assert!(cluster.core(1).log().first_index() > 50);
}

#[test]
fn topic_keeps_committed_records_through_many_trims() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("audit", TopicRetention::FOREVER));
    let mut writer = Writer::open(&mut cluster, "w");
    let noise = cluster.open_producer("noise");
    let mut next = 0;
    for round in 0..3 {
        for number in 4 * round..4 * round + 4 {
            writer.stage(&mut cluster, &[large_record("audit", number)]);
            writer.stage(&mut cluster, &[large_record("other", number)]);
        }
        writer.commit(&mut cluster);
        let committed_at = cluster.core(1).applied_index();
        next = fill_segments(&mut cluster, noise, next);
        trim_all_and_reclaim(&mut cluster);
        assert!(cluster.core(1).log().first_index() > committed_at, "round {round}");
        assert_eq!(read_labels(&mut cluster, RecordFilter::topic("audit"), 0), labels(4 * round + 4));
    }
}

#[test]
fn age_of_a_record_counts_from_its_commit() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("t", TopicRetention::Own { age_ms: Some(1000), bytes: None }));
    let mut writer = Writer::open(&mut cluster, "w");
    let mut commit_after = |cluster: &mut ManualCluster, label: &str, open_ms: u64| {
        writer.stage(cluster, &[record("t", label)]);
        cluster.advance_ticks(open_ms * 1000 / TICK_US);
        writer.commit(cluster);
    };
    commit_after(&mut cluster, "0", 2000);
    commit_after(&mut cluster, "1", 700);
    cluster.advance_ticks(10);
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 0), labels(2));

    cluster.advance_ticks(50);
    assert_eq!(cluster.core(1).state().readable_offsets(Some("t")), Offset(1)..Offset(2));
    assert_eq!(read_labels(&mut cluster, RecordFilter::topic("t"), 1), ["1"]);
}

#[test]
fn corrupt_staged_batch_stops_the_broker_instead_of_misleading_the_reader() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    (0..3).for_each(|_| writer.stage(&mut cluster, &[record("t", "needle")]));
    writer.commit(&mut cluster);
    let disk = cluster.disks[0].clone();
    let (name, at) = (disk.list().unwrap().into_iter())
        .find_map(|name| {
            let at = disk.file_content(&name)?.windows(6).position(|it| it == b"needle")?;
            Some((name, at))
        })
        .unwrap();

    disk.flip_bit(&name, at as u64, 0);
    let read = cluster.core(1).read_subscription(&mut Subscription::new(Offset(0)), 1 << 20);
    assert!(matches!(read, Err(Rejection::LogUnreadable { .. })), "{read:?}");
    assert!(matches!(cluster.core(1).halt_reason(), Some(HaltReason::Log(_))));
}

#[test]
fn restore_drops_a_whole_commit_that_spans_its_end_offset() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    ["a", "b", "c"].into_iter().for_each(|topic| writer.stage(&mut cluster, &[record(topic, "x")]));
    writer.commit(&mut cluster);
    let log = cluster.cores[0].log();
    let entry = log.entry(log.last_index()).unwrap();
    assert_eq!(RestorePoint::Offset(Offset(2)).cut_entry(&entry).unwrap().unwrap().kept_entry, None);
    assert!(RestorePoint::Offset(Offset(3)).cut_entry(&entry).unwrap().is_none());
}

#[test]
fn group_that_a_commit_creates_needs_the_producer_of_its_records() {
    let mut cluster = ManualCluster::with_leader();
    let mut writer = Writer::open(&mut cluster, "w");
    writer.stage(&mut cluster, &[record("a", "staged")]);
    cluster.call(append_request(writer.producer, 1, "the producer's last write"));

    let filter = RecordFilter { producer: Some("w".into()), ..RecordFilter::default() };
    let group = ConsumerGroupState { name: "g".into(), position: Offset(1), filter, ..Default::default() };
    cluster.commit_ops([Op::put(group.storage_key(), group.encode()), writer.op(StagedAction::Commit)]);

    let delete = RetireRequest { producer: writer.producer, epoch: Epoch(1), delete: true, if_next: None };
    let in_use = Rejection::ProducerInUse { group: "g".into(), producer: "w".into(), offset: Offset(1) };
    assert_eq!(cluster.call(delete.into()), Response::Rejected(in_use));
}

#[test]
fn work_of_a_commit_does_not_grow_with_the_product_of_its_topics_and_the_groups() {
    const TOPICS: u64 = 600;
    let mut cluster = ManualCluster::with_leader();
    cluster.commit_ops((0..200).map(|number| {
        let partition = Some(HashPartition { number, of: 200.try_into().unwrap() });
        let filter = RecordFilter { partition, ..RecordFilter::default() };
        let group = ConsumerGroupState { name: format!("g/{number}"), filter, ..Default::default() };
        Op::put(group.storage_key(), group.encode())
    }));
    let mut writer = Writer::open(&mut cluster, "w");
    for number in 0..TOPICS {
        let keyless = record(&format!("t{number}"), "x");
        writer.stage(&mut cluster, &[keyless.clone().with_key("k"), keyless]);
    }

    let meter = CostMeter::start();
    writer.commit(&mut cluster);
    let units_per_broker = meter.units_used() / 3;
    assert!(units_per_broker < 65_536, "{units_per_broker}");
    let lags: Vec<_> = cluster.core(1).state().group_lags(&kinds::GROUP_OFFSET.all_keys(), 0).collect();
    assert_eq!(lags.iter().filter(|lag| !lag.is_exact && lag.records == 2 * TOPICS).count(), 200);
}
