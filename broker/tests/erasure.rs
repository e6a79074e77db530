//! The bytes of removed records leave the disks, also if the log gets no further writes.

use sequor_broker::core::{BrokerCore, Subscription, WindowLimits};
use sequor_client::{
    Record,
    protocol::{
        AppendRequest, ChangeTopicRequest, Epoch, ListTopicsRequest, Offset, ProducerId, RecordFilter,
        Response, Sequence, TopicChange, TopicErasure, TopicRetention,
        batch::{Batch, BatchBuilder},
    },
};
use sequor_wal::Disk as _;

use crate::{
    manual_cluster::*,
    retention::{by_age, set_rule, write_checkpoint},
};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// A cluster in which time passes, and whose brokers write the checkpoints that they request.
struct QuietCluster {
    cluster: ManualCluster,
    newest_checkpoints: [u64; 3],
    producer: ProducerId,
    next_sequence: u64,
}

impl QuietCluster {
    fn start(window_hours: u64) -> Self {
        let mut cluster =
            ManualCluster::with_window(WindowLimits { age_ms: window_hours * HOUR_MS, bytes: None });
        let producer = cluster.open_producer("p");
        Self { cluster, newest_checkpoints: [0; 3], producer, next_sequence: 0 }
    }

    fn change_topic(&mut self, topic: &str, change: TopicChange) {
        let response = self.cluster.call(ChangeTopicRequest { name: topic.into(), change }.into());
        assert!(matches!(response, Response::ChangeTopic(_)), "{response:?}");
    }

    fn trim_topic(&mut self, topic: &str, before: u64) {
        let id = self.cluster.core(1).state().topics().get(topic).unwrap().id();
        self.change_topic(topic, TopicChange::Trim(id, Offset(before)));
    }

    /// Appends the values as one batch.
    fn append(&mut self, topic: &str, values: &[&'static str]) {
        let mut batch = BatchBuilder::new();
        let first = Sequence(self.next_sequence);
        values.iter().for_each(|value| batch.push(&Record::new(*value).with_topic(topic)).unwrap());
        let batch = batch.seal(self.producer, Epoch(1), first);
        self.cluster.call(AppendRequest::new(batch, first).into());
        self.next_sequence += values.len() as u64;
    }

    fn advance_ms(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(10 * MINUTE_MS) {
            self.cluster.now = self.cluster.now + 10 * MINUTE_MS * 1000;
            self.cluster.advance_ticks(5);
            for (id, newest) in (1..).zip(&mut self.newest_checkpoints) {
                if self.cluster.core(id).is_checkpoint_due(*newest, u64::MAX) {
                    *newest = self.cluster.core(id).applied_index();
                    write_checkpoint(&mut self.cluster, id);
                }
            }
        }
    }

    fn erasure_estimate(&mut self, topic: &str) -> TopicErasure {
        match self.cluster.call(ListTopicsRequest { from: topic.into(), limit: 1 }.into()) {
            Response::ListTopics(page) => page.erasure.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Waits as long as the leader estimates. Returns that time.
    fn wait_for_erasure(&mut self, topic: &str) -> u64 {
        let erasure = self.erasure_estimate(topic);
        let TopicErasure::Within(ms) = erasure else { panic!("{erasure:?}") };
        self.advance_ms(ms);
        assert_eq!(self.erasure_estimate(topic), TopicErasure::Done);
        ms
    }

    /// Returns how many brokers have this text in a file.
    fn count_disks_containing(&self, text: &str) -> usize {
        let has_text = |image: Vec<u8>| String::from_utf8_lossy(&image).contains(text);
        let disks = self.cluster.disks.iter();
        disks
            .filter(|disk| {
                disk.list().unwrap().iter().filter_map(|name| disk.file_content(name)).any(has_text)
            })
            .count()
    }
}

#[test]
fn trimmed_record_leaves_all_disks_in_the_estimated_time_and_the_rest_of_its_batch_stays() {
    let mut quiet = QuietCluster::start(8);
    set_rule(&mut quiet.cluster, "", by_age(HOUR_MS));
    quiet.change_topic("audit", TopicChange::Create(TopicRetention::FOREVER));
    quiet.append("other", &["expiring value"]);
    quiet.append("audit", &["removed value", "kept value"]);
    quiet.trim_topic("audit", 1);
    assert_eq!(quiet.count_disks_containing("removed value"), 3);

    assert!(quiet.wait_for_erasure("audit") < 15 * HOUR_MS);
    let found =
        ["expiring value", "removed value", "kept value"].map(|text| quiet.count_disks_containing(text));
    assert_eq!(found, [0, 0, 3]);
    let mut reader = Subscription::with_filter(Offset(1), RecordFilter::topic("audit"));
    let delivery = quiet.cluster.core(1).read_subscription(&mut reader, 1 << 20).unwrap().unwrap();
    let stored = delivery.batches().next().unwrap().unwrap();
    assert_eq!((stored.position.offset, stored.position.topic_offset()), (Offset(2), Some(Offset(1))));
    let batch = Batch::parse(stored.batch).unwrap();
    assert_eq!(batch.first_sequence(), Sequence(2));
    assert_eq!(
        batch.records().map(|record| record.unwrap().value.unwrap()).collect::<Vec<_>>(),
        ["kept value"]
    );

    let segments: Vec<_> = quiet.cluster.core(1).log().segment_first_indexes().collect();
    quiet.advance_ms(24 * HOUR_MS);
    let later: Vec<_> = quiet.cluster.core(1).log().segment_first_indexes().collect();
    assert_eq!(later, segments, "an idle log stops rolling and relocating");
}

#[test]
fn age_limit_trims_a_quiet_log_within_twenty_minutes_and_never_early() {
    let mut quiet = QuietCluster::start(25);
    set_rule(&mut quiet.cluster, "", by_age(2 * HOUR_MS));
    quiet.append("events", &["first"]);
    quiet.advance_ms(HOUR_MS);
    quiet.append("events", &["second"]);
    quiet.advance_ms(50 * MINUTE_MS);
    assert_eq!(quiet.cluster.core(1).first_offset(), Offset(0));
    quiet.advance_ms(30 * MINUTE_MS);
    assert_eq!(quiet.cluster.core(1).first_offset(), Offset(1));
}

#[test]
fn removed_record_stays_on_disk_for_the_window_and_then_leaves_by_itself() {
    let mut quiet = QuietCluster::start(25);
    quiet.append("events", &["removed value", "second"]);
    assert_eq!(quiet.erasure_estimate("events"), TopicErasure::Done);
    quiet.trim_topic("events", 1);
    quiet.advance_ms(25 * HOUR_MS);
    assert_eq!(quiet.count_disks_containing("removed value"), 3);

    quiet.wait_for_erasure("events");
    assert_eq!(quiet.count_disks_containing("removed value"), 0);
}

/// Returns a cluster whose topic `audit` has one extent of 12 batches, written an hour apart.
fn cluster_with_one_extent(is_relocated: bool) -> QuietCluster {
    let mut quiet = QuietCluster::start(if is_relocated { 1 } else { 25 });
    quiet.change_topic("audit", TopicChange::Create(TopicRetention::FOREVER));
    for _ in 0..12 {
        quiet.cluster.cores.iter_mut().for_each(BrokerCore::roll_segment);
        quiet.advance_ms(HOUR_MS);
        quiet.append("audit", &["value"]);
    }
    assert_eq!(quiet.cluster.core(1).log().first_index() > 1, is_relocated);
    quiet
}

impl QuietCluster {
    fn set_retention(&mut self, topic: &str, age_ms: Option<u64>, bytes: Option<u64>) {
        let id = self.cluster.core(1).state().topics().get(topic).unwrap().id();
        self.change_topic(topic, TopicChange::SetRetention(id, TopicRetention::Own { age_ms, bytes }));
    }

    /// Returns the topic offsets of the batches that a reader gets, once the leader has applied the retention.
    fn readable_offsets(&mut self, topic: &str) -> Vec<u64> {
        self.cluster.advance_ticks(20);
        self.cluster.run_until_converged();
        assert_eq!(self.cluster.cores[0].state().hash(), self.cluster.cores[1].state().hash());

        let core = self.cluster.core(1);
        let first = core.state().topics().get(topic).unwrap().first_offset();
        let mut reader = Subscription::with_filter(first, RecordFilter::topic(topic));
        let mut offsets = Vec::new();
        while let Some(delivery) = core.read_subscription(&mut reader, 1 << 20).unwrap() {
            offsets
                .extend(delivery.batches().map(|stored| stored.unwrap().position.topic_offset().unwrap().0));
        }
        offsets
    }
}

#[test]
fn lowered_age_limit_applies_to_earlier_records_in_steps_of_an_eighth() {
    for is_relocated in [false, true] {
        let mut quiet = cluster_with_one_extent(is_relocated);
        quiet.set_retention("audit", Some(200 * MINUTE_MS), None);
        for first in 8..=12 {
            assert_eq!(quiet.readable_offsets("audit"), Vec::from_iter(first..12));
            quiet.advance_ms(HOUR_MS);
        }
    }
}

#[test]
fn lowered_size_limit_applies_to_earlier_records_in_steps_of_one_batch() {
    for is_relocated in [false, true] {
        let mut quiet = cluster_with_one_extent(is_relocated);
        let batch_bytes = quiet.cluster.core(1).state().topics().get("audit").unwrap().stored_bytes() / 12;
        quiet.set_retention("audit", None, Some(5 * batch_bytes + 1));
        for first in 6..=12 {
            assert_eq!(quiet.readable_offsets("audit"), Vec::from_iter(first..first + 6));
            let applied = quiet.cluster.core(1).applied_index();
            quiet.cluster.advance_ticks(5);
            // One no-op entry may follow, for the checkpoints after the trim.
            assert!(quiet.cluster.core(1).applied_index() <= applied + 1, "the leader has stopped splitting");
            quiet.append("audit", &["value"]);
        }
    }
}

#[test]
fn lowered_size_limit_splits_relocated_batches_that_have_the_same_time() {
    let mut quiet = QuietCluster::start(1);
    (0..12).for_each(|_| quiet.append("audit", &["value"]));
    quiet.trim_topic("audit", 1);
    quiet.wait_for_erasure("audit");
    quiet.set_retention("audit", None, Some(1));
    assert_eq!(quiet.readable_offsets("audit"), [11]);
}
