//! The records of topics on disk: relocation, reads of cold and corrupt data, restores and limits.

use sequor_broker::core::{HaltReason, Subscription, applied_state::restore::RestorePoint};
use sequor_client::{
    Record, Transaction,
    protocol::{
        AppendRequest, ChangeTopicRequest, Epoch, LimitedResourceKind, LogPin, LogPinHolder, Offset, Op,
        ProducerId, RecordFilter, Rejection, Request, Response, Sequence, TopicChange, TopicRetention,
        batch::BatchBuilder,
    },
};
use sequor_state::{
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig},
    entry_effects::FEATURE_LEVEL,
};
use sequor_wal::Disk as _;

use crate::{
    manual_cluster::{ManualCluster, genesis},
    retention::{fill_segments, trim, write_checkpoint},
};

pub(crate) fn append_to(topic: &str, producer: ProducerId, sequence: u64, bytes: usize) -> Request {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(vec![b'r'; bytes]).with_topic(topic)).unwrap();
    let batch = batch.seal(producer, Epoch(1), Sequence(sequence));
    AppendRequest::new(batch, Sequence(sequence)).into()
}

pub(crate) fn create_topic_request(name: &str, retention: TopicRetention) -> Request {
    ChangeTopicRequest { name: name.into(), change: TopicChange::Create(retention) }.into()
}

/// Returns the topic offset and the log offset of each batch that the leader delivers.
fn read_topic(cluster: &mut ManualCluster, topic: &str) -> Vec<(u64, u64)> {
    let mut reader = Subscription::with_filter(Offset(0), RecordFilter::topic(topic));
    let mut all = Vec::new();
    while let Some(delivery) = cluster.core(1).read_subscription(&mut reader, 1 << 20).unwrap() {
        let positions = delivery.batches().map(|stored| stored.unwrap().position);
        all.extend(positions.map(|position| (position.topic_offset().unwrap().0, position.offset.0)));
    }
    all
}

/// Lets the leader write checkpoints and run the disk reads and slices of relocations, until it has freed all it can.
pub(crate) fn reclaim_space(cluster: &mut ManualCluster) {
    for _ in 0..1000 {
        if cluster.core(1).is_checkpoint_due(0, u64::MAX) {
            write_checkpoint(cluster, 1);
        }
        cluster.advance_ticks(1);
        while let Some(task) = cluster.core(1).poll_disk_read() {
            cluster.core(1).handle_disk_read(&task.run());
        }

        if !cluster.core(1).retention_status().is_reclaiming
            && cluster.cores[1].applied_index() == cluster.cores[0].applied_index()
        {
            return;
        }
    }
    panic!("the leader is still busy: {:?}", cluster.core(1).retention_status());
}

#[test]
fn kept_records_are_relocated_with_both_offsets_and_the_old_segments_are_deleted() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("audit", TopicRetention::FOREVER));
    let auditor = cluster.open_producer("auditor");
    let noise = cluster.open_producer("noise");
    let mut expected = Vec::new();
    let mut next = 0;

    // The second round appends to a relocated extent, and relocates it again.
    for round in 0..2 {
        for sequence in 5 * round..5 * round + 5 {
            expected.push((sequence, cluster.core(1).end_offset().0));
            cluster.call(append_to("audit", auditor, sequence, 100_000));
        }
        let written = cluster.core(1).applied_index();
        next = fill_segments(&mut cluster, noise, next);
        let end = cluster.core(1).end_offset();
        trim(&mut cluster, end.0);
        cluster.disks[0].set_page_cache_cold(true);
        reclaim_space(&mut cluster);
        cluster.disks[0].set_page_cache_cold(false);

        assert!(cluster.core(1).log().first_index() > written, "round {round}: the originals are deleted");
        assert_eq!(read_topic(&mut cluster, "audit"), expected);
        assert_eq!(cluster.core(1).end_offset(), end, "a relocation appends no record");
        assert_eq!(cluster.core(1).read_subscription(&mut Subscription::new(end), 1 << 20), Ok(None));
    }
    assert_eq!(cluster.cores[1].state().hash(), cluster.cores[0].state().hash());
}

#[test]
fn topic_that_fills_most_of_the_trimmed_segments_is_not_relocated() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("big", TopicRetention::FOREVER));
    cluster.commit_ops([Op::put("small", "v".repeat(100))]);
    let producer = cluster.open_producer("p");
    (0..20).for_each(|sequence| _ = cluster.call(append_to("big", producer, sequence, 900_000)));
    trim(&mut cluster, 20);
    let written = cluster.core(1).log().counters().synced_block_bytes;
    reclaim_space(&mut cluster);
    assert!(cluster.core(1).log().counters().synced_block_bytes < written + 900_000, "no record is copied");

    let pins = cluster.core(1).retention_status().pins;
    let [_, LogPin { holder, bytes }] = pins[..] else { panic!("{pins:?}") };
    assert_eq!((holder, bytes / 900_000), (LogPinHolder::Topics, 16), "the key is not the cause");
    assert_eq!(read_topic(&mut cluster, "big").len(), 20);
}

#[test]
fn corrupt_link_between_batches_stops_the_broker_instead_of_misleading_the_reader() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    (0..3).for_each(|sequence| _ = cluster.call(append_to("needle", producer, sequence, 10)));
    let (name, content) = cluster.disks[0]
        .list()
        .unwrap()
        .into_iter()
        .filter_map(|name| Some((name.clone(), cluster.disks[0].file_content(&name)?)))
        .find(|(_, content)| content.windows(6).any(|it| it == b"needle"))
        .unwrap();

    // The link to the previous batch is 24 bytes before the batch, whose header and record precede the topic's name.
    let name_at = content.windows(6).rposition(|it| it == b"needle").unwrap();
    cluster.disks[0].flip_bit(&name, (name_at - 12 - 64 - 24) as u64, 0);
    let read = cluster
        .core(1)
        .read_subscription(&mut Subscription::with_filter(Offset(0), RecordFilter::topic("needle")), 1 << 20);
    assert!(matches!(read, Err(Rejection::LogUnreadable { .. })), "{read:?}");
    assert!(matches!(cluster.core(1).halt_reason(), Some(HaltReason::Log(_))));
}

#[test]
fn restore_drops_a_whole_transaction_that_spans_its_end_offset() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    let records = ["a", "b", "c"].map(|topic| Record::new("x").with_topic(topic));
    let transaction = records.iter().fold(Transaction::new(), |txn, record| txn.append(record).unwrap());
    cluster.call(transaction.into_request(producer, Epoch(1), Sequence(0)).into());
    let log = cluster.cores[0].log();
    let entry = log.entry(log.last_index()).unwrap();
    assert_eq!(RestorePoint::Offset(Offset(2)).cut_entry(&entry).unwrap().unwrap().kept_entry, None);
    assert!(RestorePoint::Offset(Offset(3)).cut_entry(&entry).unwrap().is_none());
}

#[test]
fn full_table_rejects_only_new_topics() {
    let settings = ClusterWideSettings { topics_max: 1, ..ClusterWideSettings::default() };
    let genesis = InitialClusterConfig::new(genesis().members().to_vec(), settings).unwrap();
    let mut cluster = ManualCluster::start_with_levels(&genesis, [FEATURE_LEVEL; 3]);
    cluster.elect_first_broker();

    let producer = cluster.open_producer("p");
    let full = Rejection::TooMany { of: LimitedResourceKind::Topics, limit: 1 };
    let records = ["a", "b"].map(|topic| Record::new("x").with_topic(topic));
    let both = records.iter().fold(Transaction::new(), |txn, record| txn.append(record).unwrap());
    assert_eq!(
        cluster.call(both.into_request(producer, Epoch(1), Sequence(0)).into()),
        Response::Rejected(full.clone())
    );
    assert!(matches!(cluster.call(append_to("a", producer, 0, 1)), Response::Append(_)));
    for request in [append_to("b", producer, 1, 1), create_topic_request("b", TopicRetention::Inherited)] {
        assert_eq!(cluster.call(request), Response::Rejected(full.clone()));
    }
    assert!(matches!(cluster.call(append_to("a", producer, 1, 1)), Response::Append(_)));
}
