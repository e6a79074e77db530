//! Brokers reclaim garbage by themselves, within their copy ratios and their free space, and change no retained record.

use sequor_broker::core::{SnapshotReport, Subscription, TransferId, WindowLimits};
use sequor_client::{
    Record, Transaction,
    protocol::{
        BrokerId, Epoch, GetEndRequest, Offset, OffsetSpec, Op, ProducerId, RecordFilter, Rejection,
        RemovalId, Response, RetainRequest, Sequence, SnapshotProgress, TopicError, TopicRetention,
        limits::COUNTED_TOPICS_MAX,
    },
};

use crate::{
    manual_cluster::*,
    retention::{by_age, set_rule, trim, write_checkpoint},
    topic_storage::append_to,
};

const MIB: u64 = 1 << 20;
const SMALL_WINDOW: WindowLimits = WindowLimits { bytes: Some(4 * MIB), ..WindowLimits::DEFAULT };

/// A cluster whose brokers write the checkpoints that they request. The topic `noise` keeps only its last batch.
struct Workload {
    cluster: ManualCluster,
    newest_checkpoints: [u64; 3],
    /// Whether the brokers learn of their free space before their disks are full.
    measures_space: bool,
    producer: ProducerId,
    next_sequence: u64,
    /// The log offsets of the records in the topics `account/*`.
    account_offsets: Vec<u64>,
}

impl Workload {
    fn start(window: WindowLimits, volume_bytes: Option<u64>) -> Self {
        let mut cluster = ManualCluster::with_window(window);
        cluster.disks.iter().for_each(|disk| disk.set_capacity(volume_bytes));
        set_rule(&mut cluster, "noise", TopicRetention::Own { age_ms: None, bytes: Some(1) });
        let producer = cluster.open_producer("p");
        Self {
            cluster,
            newest_checkpoints: [0; 3],
            measures_space: true,
            producer,
            next_sequence: 0,
            account_offsets: Vec::new(),
        }
    }

    fn run_ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.cluster.advance_ticks(1);
            let now = self.cluster.now;
            for (id, newest) in (1..).zip(&mut self.newest_checkpoints) {
                if self.cluster.core(id).is_checkpoint_due(*newest, u64::MAX) {
                    *newest = self.cluster.core(id).applied_index();
                    write_checkpoint(&mut self.cluster, id);
                }
                if let Some(free) =
                    self.cluster.disks[id as usize - 1].free_bytes().filter(|_| self.measures_space)
                {
                    self.cluster.core(id).set_free_disk_bytes(now, free);
                }
            }
        }
    }

    fn finish_write(&mut self, response: Response, sequences: u64) -> Result<(), Rejection> {
        self.run_ticks(20);
        if let Response::Rejected(rejection) = response {
            return Err(rejection);
        }
        self.next_sequence += sequences;
        Ok(())
    }

    fn append(&mut self, topic: &str, bytes: usize) -> Result<(), Rejection> {
        let response = self.cluster.call(append_to(topic, self.producer, self.next_sequence, bytes));
        self.finish_write(response, 1)
    }

    /// Appends one record to each of 100 topics.
    fn append_to_accounts(&mut self, bytes: usize) -> Result<(), Rejection> {
        let records =
            (0..100).map(|number| Record::new(vec![7; bytes]).with_topic(format!("account/{number}")));
        let transaction = records.fold(Transaction::new(), |all, record| all.append(&record).unwrap());
        let first = self.cluster.core(1).end_offset().0;
        let request = transaction.into_request(self.producer, Epoch(1), Sequence(self.next_sequence));
        let response = self.cluster.call(request.into());
        self.finish_write(response, 101)?;
        self.account_offsets.extend(first..first + 100);
        Ok(())
    }

    fn write_noise_until_reclaimed(&mut self) {
        let written = self.cluster.core(1).applied_index();
        let is_reclaimed = (0..40).any(|_| {
            self.append("noise", 900_000).unwrap();
            self.cluster.core(1).log().first_index() > written
        });
        assert!(is_reclaimed, "{:?}", self.cluster.core(1).retention_status());
    }

    /// Returns the log offsets of the batches that a reader gets.
    fn read(&mut self, from: u64, filter: RecordFilter) -> Result<Vec<u64>, Rejection> {
        let mut reader = Subscription::with_filter(Offset(from), filter);
        let mut offsets = Vec::new();
        while let Some(delivery) = self.cluster.core(1).read_subscription(&mut reader, 1 << 20)? {
            offsets.extend(delivery.batches().map(|stored| stored.unwrap().position.offset.0));
        }
        Ok(offsets)
    }

    fn assert_accounts_are_exact(&mut self) {
        assert!(self.read(0, RecordFilter::topic("account/*")).unwrap() == self.account_offsets);
        self.cluster.core(1).state().check_invariants();
    }

    /// Returns the bytes that relocations have written, and by how many more the deleted segments were larger.
    fn copied_and_freed_bytes(&mut self) -> (u64, u64) {
        let leader = self.cluster.core(1);
        let copied = leader.retention_status().relocated_bytes;
        (copied, leader.status().counters.removed_bytes.saturating_sub(copied))
    }
}

#[test]
fn every_kind_of_reader_gets_the_retained_records_before_and_within_the_window() {
    let mut workload = Workload::start(SMALL_WINDOW, None);
    let other = workload.cluster.open_producer("other");
    workload.cluster.call(append_request(other, 0, "without a topic"));
    workload.append_to_accounts(10).unwrap();
    workload.write_noise_until_reclaimed();
    workload.append_to_accounts(10).unwrap();
    workload.assert_accounts_are_exact();

    let mut expected = [&[0, workload.account_offsets[100] - 1][..], &workload.account_offsets].concat();
    expected.sort_unstable();
    let all = RecordFilter::default().skipping_removals_up_to(RemovalId::ALL);
    assert_eq!(workload.read(0, all.clone()).unwrap(), expected);
    assert_eq!(workload.read(0, RecordFilter { producer: Some("p".into()), ..all }).unwrap(), expected[1..]);
}

#[test]
fn resumed_reader_fails_only_for_a_later_removal_of_records_that_it_has_not_read() {
    for is_before_window in [false, true] {
        let mut workload = Workload::start(WindowLimits::DEFAULT, None);
        ["a", "noise", "a", "noise", "a"].into_iter().for_each(|topic| workload.append(topic, 1).unwrap());
        trim(&mut workload.cluster, if is_before_window { 5 } else { 0 });
        let started = workload.cluster.core(1).state().log_bounds(TIMELINE).last_removal;
        let filter = RecordFilter::default().skipping_removals_up_to(started);
        assert_eq!(workload.read(0, filter.clone()), Ok(vec![0, 2, 3, 4]));

        workload.append("noise", 1).unwrap();
        assert_eq!(workload.read(3, filter.clone()), Err(TopicError::Trimmed.into_rejection("noise")));
        assert_eq!(workload.read(4, filter), Ok(vec![4, 5]));
        assert_eq!(workload.read(1, RecordFilter::topic("a*")), Ok(vec![2, 4]));
    }
}

#[test]
fn reader_of_a_producer_fails_only_for_removals_in_the_topics_of_that_producer() {
    let mut workload = Workload::start(SMALL_WINDOW, None);
    let quiet = workload.cluster.open_producer("quiet");
    workload.cluster.call(append_to("kept", quiet, 0, 1));
    (0..COUNTED_TOPICS_MAX).for_each(|number| workload.append(&format!("counted/{number}"), 1).unwrap());
    workload.write_noise_until_reclaimed();

    let of_producer = |name: &str| RecordFilter { producer: Some(name.into()), ..RecordFilter::default() };
    assert_eq!(workload.read(0, of_producer("quiet")), Ok(vec![0]));
    assert_eq!(workload.read(0, of_producer("p")), Err(TopicError::Trimmed.into_rejection("noise")));
}

#[test]
fn lookup_before_the_window_is_early_by_time_and_rejected_by_offset() {
    const HOUR_MS: u64 = 3_600_000;
    let mut workload = Workload::start(SMALL_WINDOW, None);
    for _ in 0..3 {
        workload.append_to_accounts(10).unwrap();
        workload.cluster.now = workload.cluster.now + HOUR_MS * 1000;
        workload.run_ticks(10);
    }
    workload.write_noise_until_reclaimed();

    let mut look_up = |at| workload.cluster.call(GetEndRequest { at, topic: None }.into());
    let found = look_up(OffsetSpec::Time(HOUR_MS / 2));
    assert!(matches!(found, Response::GetEnd(bounds) if bounds.end == Offset(100)), "{found:?}");
    let found = look_up(OffsetSpec::Offset(Offset(100)));
    assert!(matches!(found, Response::Rejected(Rejection::BeforeWindow { .. })), "{found:?}");
}

#[test]
fn log_without_garbage_stays_in_place() {
    let mut workload = Workload::start(SMALL_WINDOW, None);
    (0..20).for_each(|_| workload.append_to_accounts(9000).unwrap());
    assert_eq!(workload.cluster.core(1).state().window_start().offset, Offset(0));
    assert_eq!(workload.cluster.core(1).log().first_index(), 1);
}

#[test]
fn records_with_one_age_limit_are_not_relocated() {
    let mut workload = Workload::start(SMALL_WINDOW, None);
    set_rule(&mut workload.cluster, "", by_age(40 * 60_000));
    workload.cluster.commit_ops([Op::put("setting", "v".repeat(100))]);
    for topic in ["a", "b", "c"].repeat(40) {
        workload.append(topic, 300_000).unwrap();
        workload.cluster.now = workload.cluster.now + 60_000_000;
        workload.run_ticks(5);
    }
    let (copied, freed) = workload.copied_and_freed_bytes();
    assert!(copied < 10_000 && freed > 16 * MIB, "{copied} bytes copied, {freed} freed");
}

#[test]
fn full_disk_is_freed_although_all_extents_start_in_its_oldest_segment() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, Some(64 * MIB));
    workload.measures_space = false;
    while workload.append_to_accounts(8000).and_then(|()| workload.append("noise", 1_000_000)).is_ok() {}
    assert!(workload.account_offsets.len() * 8000 > 16 << 20, "the extents exceed the reserve");

    workload.measures_space = true;
    workload.run_ticks(3000);
    (0..4).for_each(|_| workload.append("noise", 1_000_000).unwrap());
    workload.assert_accounts_are_exact();
    let topic = workload.cluster.core(1).state().topics().get("account/0").unwrap();
    assert!(topic.extents_from(Offset(0)).count() <= 2, "the split extents are merged again");
}

#[test]
fn volume_that_is_full_of_records_rejects_only_appends_until_a_retention_is_shortened() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, Some(80 * MIB));
    let puts = || (0..10).map(|number| Op::put(number.to_string().repeat(4000), "1"));
    workload.cluster.commit_ops(puts());
    let rejection = (0..).find_map(|_| workload.append_to_accounts(4000).err());
    assert_eq!(rejection, Some(Rejection::DiskFull { is_temporary: false }));
    let created = workload.cluster.transact(Transaction::new().then(Op::put("new", "1")));
    assert_eq!(Some(created), rejection.map(Response::Rejected));

    // The garbage of these small writes exceeds the free space.
    workload.cluster.call(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }.into());
    for _ in 0..800 {
        workload.cluster.commit_ops(puts());
        workload.run_ticks(5);
    }
    workload.run_ticks(1000);
    workload.assert_accounts_are_exact();
    let (copied, freed) = workload.copied_and_freed_bytes();
    assert!((1..=4 * freed).contains(&copied), "{copied} bytes copied, {freed} freed");

    set_rule(&mut workload.cluster, "account/1", by_age(1));
    workload.run_ticks(10);
    workload.append("other", 1000).unwrap();
}

#[test]
fn small_appends_continue_under_backpressure_while_a_relocation_runs() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, None);
    (0..10).for_each(|_| workload.append_to_accounts(8000).unwrap());
    (0..16).for_each(|_| workload.append("noise", 1_000_000).unwrap());
    let now = workload.cluster.now;
    workload.cluster.cores.iter_mut().for_each(|core| _ = core.set_free_disk_bytes(now, MIB));

    let backpressure = Err(Rejection::DiskFull { is_temporary: true });
    assert_eq!(workload.append("other", 100), backpressure);
    workload.run_ticks(100);
    assert_eq!(workload.append("noise", 1_000_000), backpressure);
    assert_eq!(workload.append("other", 100), Ok(()));
}

#[test]
fn backup_holds_no_garbage_under_backpressure() {
    let mut workload = Workload::start(SMALL_WINDOW, None);
    let now = workload.cluster.now;
    workload.cluster.core(1).hold_log_for_transfer(now, TransferId::Backup(7), 1);
    (0..12).for_each(|_| workload.append("noise", 1_000_000).unwrap());
    assert!(workload.cluster.core(1).poll_segment_deletion().is_none());

    workload.cluster.core(1).set_free_disk_bytes(now, MIB);
    workload.cluster.run_until_idle();
    assert!(workload.cluster.core(1).poll_segment_deletion().is_some());
}

#[test]
fn relocation_follows_a_backup_instead_of_taking_the_last_free_space() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, None);
    (0..8).for_each(|_| workload.append("kept", 1_000_000).unwrap());
    let middle = workload.cluster.core(1).applied_index();
    (0..8).for_each(|_| workload.append("kept", 1_000_000).unwrap());
    (0..70).for_each(|_| workload.append("noise", 1_000_000).unwrap());
    let mut copied_with = |held_index, free_bytes| {
        let now = workload.cluster.now;
        workload.cluster.core(1).hold_log_for_transfer(now, TransferId::Backup(7), held_index);
        workload.cluster.core(1).set_free_disk_bytes(now, free_bytes);
        workload.run_ticks(300);
        workload.append("noise", 1).unwrap();
        workload.run_ticks(300);
        workload.copied_and_freed_bytes().0
    };

    assert!(copied_with(1, 25 * MIB) < 1000, "only no-op entries are written");
    assert!((MIB..8 * MIB).contains(&copied_with(middle, 25 * MIB)));
    assert!(copied_with(middle, 10 * MIB) > 8 * MIB, "appends outrank the backup");
}

#[test]
fn leader_reclaims_its_window_for_a_member_whose_snapshot_does_not_fit() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, None);
    (0..24).for_each(|_| workload.append("noise", 1_000_000).unwrap());
    let now = workload.cluster.now;
    let leader = workload.cluster.core(1);
    leader.handle_snapshot_request(now, BrokerId(3), None);
    let progress = SnapshotProgress { is_disk_full: true, ..SnapshotProgress::default() };
    leader.handle_snapshot_report(now, BrokerId(3), SnapshotReport { progress, ..SnapshotReport::default() });

    workload.run_ticks(300);
    assert!(workload.copied_and_freed_bytes().1 > 16 * MIB);
}

#[test]
fn scan_does_not_read_a_long_run_of_entries_without_records() {
    let mut workload = Workload::start(WindowLimits::DEFAULT, None);
    workload.append("a", 1).unwrap();
    (0..200).for_each(|_| workload.cluster.commit_ops([Op::put("key", "v".repeat(8000))]));
    workload.append("a", 1).unwrap();

    workload.cluster.disks[0].set_page_cache_cold(true);
    assert_eq!(workload.read(0, RecordFilter::default()), Ok(vec![0, 1]));
    assert!((1..50).contains(&workload.cluster.disks[0].cold_read_counters().page_faults));
}
