//! Full and hanging disks, with three brokers whose disk writes and messages are driven manually by the test.

use raft::eraftpb::{Message, MessageType};
use sequor_broker::core::{BrokerCore, HaltReason, RequestOrigin, StreamId, time::MonotonicTime};
use sequor_client::{
    core::Transaction,
    protocol::{
        BrokerId, Epoch, Instance, KeepAliveRequest, KeepAliveResponse, ListProducersRequest, Offset, Op,
        OpenProducerRequest, OpenSessionRequest, ProducerId, Rejection, Request, RequestId, RequestMetadata,
        ResolveRequest, Response, RetainRequest, Revision, SegmentResourceKind, Sequence, SessionPurpose,
        TopicRetention,
    },
};
use sequor_state::cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member};
use sequor_wal::{WriteTask, disk::memory::MemoryDisk};

use crate::{
    manual_cluster::*,
    retention::{fill_segments, trim, write_checkpoint},
    topic_storage::{append_to, create_topic_request},
};

/// Size of a large value, in bytes. The tests use such values to fill a disk quickly.
const LARGE_BYTES: usize = 900 << 10;
/// The TTL of a lease whose renewals are all logged. The tests use them to exhaust the reserve of a full disk.
const DAY_MS: u64 = 86_400_000;

fn open_session(cluster: &mut ManualCluster) -> ProducerId {
    match cluster.call(Request::OpenSession(OpenSessionRequest {
        instance: Instance([2; 16]),
        ttl_ms: 5000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    })) {
        Response::OpenSession(session) => session.id,
        other => panic!("not opened: {other:?}"),
    }
}

/// Writes until the disk of broker 1 has no space for the next segment. Returns the next sequence number.
fn write_until_full(cluster: &mut ManualCluster, producer: ProducerId) -> u64 {
    let large = "x".repeat(LARGE_BYTES);
    cluster.disks[0].set_full(true);
    (0..)
        .find(|next| {
            assert_eq!(
                offset_of(&cluster.call(append_request(producer, *next, &large))),
                (Offset(*next), false)
            );
            cluster.core(1).exhausted_resource().is_some()
        })
        .unwrap()
        + 1
}

#[test]
fn leader_with_a_full_disk_rejects_writes_and_recovers_automatically() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let session = open_session(&mut cluster);
    let next = write_until_full(&mut cluster, producer);
    let large = "x".repeat(LARGE_BYTES);
    let full = Response::Rejected(Rejection::ResourceExhausted {
        resource: SegmentResourceKind::Disk,
        segment_bytes: 4 << 20,
    });
    assert!(cluster.core(1).status().exhausted == Some(SegmentResourceKind::Disk));
    assert_eq!(cluster.call_immediate(append_request(producer, next, "no room")), full);
    assert_eq!(cluster.call_immediate(append_request(producer, next + 1, "what follows it is no gap")), full);
    let open =
        OpenProducerRequest { name: "b".into(), instance: Instance([3; 16]), expected_epoch: Epoch(0) };
    assert_eq!(cluster.call_immediate(Request::OpenProducer(open)), full);
    let resolve = ResolveRequest { producer, epoch: Epoch(1), sequence: Sequence(next), abort: true };
    assert_eq!(cluster.call_immediate(Request::Resolve(resolve)), full);
    assert_eq!(
        offset_of(&cluster.call_immediate(append_request(producer, 0, &large))),
        (Offset(0), true),
        "a duplicate needs no disk space"
    );
    let alive = cluster.call(Request::KeepAlive(KeepAliveRequest { sessions: vec![session] }));
    assert!(
        matches!(alive, Response::KeepAlive(KeepAliveResponse { ref ttls_ms }) if ttls_ms[0] > 0),
        "keep-alives may use the reserve: {alive:?}"
    );

    cluster.disks[0].set_full(false);
    assert_eq!(cluster.call_immediate(append_request(producer, next, "tried again too early")), full);
    cluster.now = cluster.now + 1_000_000;
    cluster.run_until_idle();
    assert!(cluster.core(1).exhausted_resource().is_none());
    assert_eq!(offset_of(&cluster.call(append_request(producer, next, "room"))), (Offset(next), false));
}

#[test]
fn follower_with_a_full_disk_stops_acknowledging_and_catches_up_later() {
    let mut cluster = ManualCluster::start();
    cluster.disks[2].set_full(true);
    cluster.elect_first_broker();

    let producer = cluster.open_producer("a");
    let large = "x".repeat(LARGE_BYTES);
    for sequence in 0..16 {
        assert_eq!(
            offset_of(&cluster.call(append_request(producer, sequence, &large))),
            (Offset(sequence), false)
        );
    }

    let last = cluster.core(1).status().last_index;
    assert!(
        cluster.core(3).exhausted_resource().is_some() && cluster.core(3).log().durable_index() < last,
        "its reserve is used up"
    );

    cluster.disks[2].set_full(false);
    cluster.now = cluster.now + 1_000_000;
    for _ in 0..20 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
        cluster.run_until_idle();
    }

    assert_eq!(cluster.core(3).log().durable_index(), cluster.core(1).status().last_index);
    assert!(cluster.core(3).exhausted_resource().is_none());
}

/// Returns a cluster whose leader has just proposed an append. Its sync and its messages to the followers are in
/// flight.
fn cluster_with_pending_append() -> (ManualCluster, ProducerId) {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    (cluster, producer)
}

/// Lets the followers sync the entries that the leader has sent.
fn sync_followers(cluster: &mut ManualCluster) {
    (2..=3).for_each(|id| cluster.deliver_to(id));
    (2..=3).for_each(|id| assert!(cluster.run_write_task(id)));
}

/// Advances time by `ms` while all disks hang, except those of the `working` brokers.
fn run_with_hung_disks(cluster: &mut ManualCluster, ms: u64, working: &[u64]) {
    run_with_hung_disks_and_loss(cluster, ms, working, |_| false);
}

/// Like `run_with_hung_disks`, but also drops the messages that match `is_lost`.
fn run_with_hung_disks_and_loss(
    cluster: &mut ManualCluster,
    ms: u64,
    working: &[u64],
    is_lost: impl Fn(&Message) -> bool,
) {
    for _ in 0..ms * 1000 / TICK_US {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        for id in 1..=3 {
            cluster.core(id).handle_tick(now);
            cluster.run_iteration(id);
        }

        for id in [2, 3, 1] {
            cluster.messages.retain(|(.., message)| !is_lost(&message.raft));
            cluster.deliver_to(id);
            if working.contains(&id) {
                cluster.run_write_task(id);
            }
        }
    }
}

#[test]
fn leader_with_a_hung_disk_rejects_writes_then_transfers_leadership() {
    let (mut cluster, producer) = cluster_with_pending_append();
    sync_followers(&mut cluster);
    cluster.deliver_to(1);
    let (_, response) = cluster.poll_response().expect("two disks of three have it, though not the leader's");
    assert_eq!(offset_of(&response), (Offset(0), false));

    run_with_hung_disks(&mut cluster, 80, &[2, 3]);
    assert_eq!(
        cluster.call_immediate(append_request(producer, 1, "y")),
        Response::Rejected(Rejection::Unavailable)
    );
    assert!(cluster.core(1).is_leader());

    run_with_hung_disks(&mut cluster, 150, &[2, 3]);
    assert!(
        !cluster.core(1).is_leader() && (2..=3).any(|id| cluster.core(id).is_leader()),
        "leadership has moved"
    );
}

#[test]
fn follower_with_a_hung_disk_reports_it_in_heartbeats_and_acknowledges_nothing() {
    let (mut cluster, _) = cluster_with_pending_append();
    let pending_index = cluster.core(1).status().last_index;
    let mut sent = Vec::new();
    for _ in 0..30 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        for id in 1..=2 {
            cluster.core(id).handle_tick(now);
            cluster.run_iteration(id);
            cluster.deliver_to(id);
        }
        sent.extend(
            cluster.messages.iter().filter(|(from, ..)| *from == 2).map(|(.., message)| message.raft.clone()),
        );
    }

    let is_heartbeat_response =
        |message: &&Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
    let stall_flags: Vec<_> =
        sent.iter().filter(is_heartbeat_response).map(|message| message.reject).collect();
    assert!(stall_flags.len() >= 9, "a heartbeat every 30 ms: {stall_flags:?}");
    assert_eq!((stall_flags[0], stall_flags.last()), (false, Some(&true)), "{stall_flags:?}");
    assert!(
        sent.iter().all(|message| is_heartbeat_response(&message) || message.index < pending_index),
        "{sent:?}"
    );
}

#[test]
fn stall_of_a_shared_disk_causes_no_election() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let term = cluster.core(1).status().term;
    for (sequence, ms) in (0..).zip([150, 200, 250, 290, 310, 1000, 10_000]) {
        cluster.send(append_request(producer, 2 * sequence, "x"));
        cluster.run_iteration(1);
        run_with_hung_disks(&mut cluster, ms, &[]);
        let rejected = cluster.call_immediate(append_request(producer, 2 * sequence + 1, "y"));
        assert_eq!(rejected, Response::Rejected(Rejection::Unavailable), "{ms} ms");
        (1..=3).for_each(|id| assert!(cluster.run_write_task(id)));
        cluster.run_until_idle();
        assert_eq!(offset_of(&cluster.poll_response().unwrap().1), (Offset(2 * sequence), false), "{ms} ms");
        let written = cluster.call(append_request(producer, 2 * sequence + 1, "y"));
        assert_eq!(offset_of(&written), (Offset(2 * sequence + 1), false), "{ms} ms");
    }
    assert!(cluster.core(1).is_leader() && cluster.core(1).status().term == term);
}

#[test]
fn idle_followers_detect_a_hung_disk_in_time_to_keep_the_leader() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    for sequence in 0..6 {
        // Vary the phase relative to the heartbeats.
        run_with_hung_disks(&mut cluster, 200 + 10 * sequence, &[1, 2, 3]);
        cluster.send(append_request(producer, sequence, "x"));
        cluster.run_iteration(1);
        sync_followers(&mut cluster);
        run_with_hung_disks(&mut cluster, 1000, &[]);
        assert!(cluster.core(1).is_leader(), "{sequence}");
        let (_, response) = cluster.poll_response().expect("two disks had it");
        assert_eq!(offset_of(&response), (Offset(sequence), false));
        cluster.run_write_task(1);
    }
    assert_eq!(cluster.core(1).status().counters.elections_won, 1);
}

#[test]
fn leader_steps_down_after_100_election_timeouts_if_all_disks_hang() {
    let (mut cluster, _) = cluster_with_pending_append();
    run_with_hung_disks(&mut cluster, 14_900, &[]);
    assert!(cluster.core(1).is_leader());
    run_with_hung_disks(&mut cluster, 200, &[]);
    assert!(!cluster.core(1).is_leader());
    run_with_hung_disks(&mut cluster, 60_000, &[]);
    assert!((1..=3).all(|id| !cluster.core(id).is_leader()), "no broker can sync a vote");
    run_with_hung_disks(&mut cluster, 1000, &[1, 2, 3]);
    assert!((1..=3).any(|id| cluster.core(id).is_leader()), "the disks are back");
}

#[test]
fn leader_with_a_hung_disk_is_replaced_once_a_quorum_of_disks_works() {
    let (mut cluster, _) = cluster_with_pending_append();
    run_with_hung_disks(&mut cluster, 1000, &[3]);
    assert!(cluster.core(1).is_leader(), "only one disk of three works, so no other leader could commit");
    run_with_hung_disks(&mut cluster, 100, &[2, 3]);
    assert!(cluster.core(1).is_leader(), "the disks must have worked for an election timeout");

    run_with_hung_disks(&mut cluster, 200, &[2, 3]);
    assert!(
        !cluster.core(1).is_leader() && (2..=3).any(|id| cluster.core(id).is_leader()),
        "leadership has moved"
    );
}

#[test]
fn leader_with_a_hung_disk_stays_while_a_needed_follower_catches_up() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let is_append_to_2 =
        |message: &Message| message.to == 2 && message.get_msg_type() == MessageType::MsgAppend;
    cluster.send(append_request(producer, 0, "missed"));
    run_with_hung_disks_and_loss(&mut cluster, 50, &[1, 2, 3], is_append_to_2);
    cluster.send(append_request(producer, 1, "x"));
    run_with_hung_disks_and_loss(&mut cluster, 2000, &[2, 3], is_append_to_2);
    assert!(cluster.core(1).is_leader(), "brokers 2 and 3 could not commit anything yet");
    run_with_hung_disks(&mut cluster, 400, &[2, 3]);
    assert!(!cluster.core(1).is_leader() && (2..=3).any(|id| cluster.core(id).is_leader()), "now they can");
}

#[test]
fn silent_peer_is_not_mistaken_for_one_with_a_hung_disk() {
    let (mut cluster, _) = cluster_with_pending_append();
    run_with_hung_disks(&mut cluster, 300, &[3]);
    assert!(cluster.core(1).is_leader());
    run_with_hung_disks_and_loss(&mut cluster, 600, &[2, 3], |message| (message.from, message.to) == (2, 1));
    assert!(
        !cluster.core(1).is_leader() && (2..=3).any(|id| cluster.core(id).is_leader()),
        "leadership has moved"
    );
}

#[test]
fn leader_with_a_hung_disk_steps_down_after_two_timeouts_if_no_peer_is_ahead() {
    let (mut cluster, _) = cluster_with_pending_append();
    let is_append = |message: &Message| message.get_msg_type() == MessageType::MsgAppend;
    run_with_hung_disks_and_loss(&mut cluster, 280, &[2, 3], is_append);
    assert!(cluster.core(1).is_leader());
    run_with_hung_disks_and_loss(&mut cluster, 30, &[2, 3], is_append);
    assert!(!cluster.core(1).is_leader());
    assert_eq!(cluster.poll_response().unwrap().1, Response::Rejected(Rejection::OutcomeUnknown));
}

#[test]
fn leader_with_a_full_disk_transfers_leadership_to_a_broker_with_space() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.disks[1].set_full(true);
    write_until_full(&mut cluster, producer);
    run_with_hung_disks(&mut cluster, 120, &[1, 2, 3]);
    assert!(cluster.core(1).is_leader(), "the leader first queries its peers");
    run_with_hung_disks(&mut cluster, 100, &[1, 2, 3]);
    assert!(cluster.core(3).is_leader(), "only broker 3 has disk space");
}

#[test]
fn leader_stays_and_serves_reads_when_all_disks_and_the_reserve_are_full() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let session = open_session(&mut cluster);
    let tracked = cluster.grant_lease(60_000);
    let long = cluster.grant_lease(DAY_MS);
    cluster.disks.iter().for_each(|disk| disk.set_full(true));
    write_until_full(&mut cluster, producer);
    let [alive, renew_tracked, renew_long] =
        [session, tracked, long].map(|id| Request::KeepAlive(KeepAliveRequest { sessions: vec![id] }));
    cluster.call(renew_tracked.clone());
    while let Response::KeepAlive(_) = cluster.call(renew_long.clone()) {}
    let renewed = Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![60_000] });
    assert_eq!(cluster.call(renew_tracked), renewed, "this renewal needs no entry");
    let rejected = cluster.call_immediate(alive.clone());
    assert!(matches!(rejected, Response::Rejected(Rejection::ResourceExhausted { .. })), "{rejected:?}");
    run_with_hung_disks(&mut cluster, 20_000, &[1, 2, 3]);
    assert!(cluster.core(1).is_leader());
    let found = cluster.call(Request::ListProducers(ListProducersRequest { from: "a".into(), limit: 1 }));
    assert!(matches!(found, Response::ListProducers(_)), "{found:?}");

    cluster.disks.iter().for_each(|disk| disk.set_full(false));
    run_with_hung_disks(&mut cluster, 1_500, &[1, 2, 3]);
    let alive = cluster.call(alive);
    assert!(
        matches!(alive, Response::KeepAlive(KeepAliveResponse { ref ttls_ms }) if ttls_ms[0] > 0),
        "the session survives although renewals were rejected for longer than its TTL: {alive:?}"
    );
}

#[test]
fn trim_frees_space_while_writes_are_rejected() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.disks.iter().for_each(|disk| disk.set_full(true));
    let next = write_until_full(&mut cluster, producer);
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    assert!(!cluster.core(1).is_checkpoint_due(0, 1_000_000), "another checkpoint would free nothing");
    trim(&mut cluster, next);
    assert_segments_are_deleted(&mut cluster, 4);
}

#[test]
fn leader_with_space_leaves_room_for_a_trim_on_the_followers_that_it_needs() {
    for is_third_down in [false, true] {
        let mut cluster = ManualCluster::with_leader();
        let producer = cluster.open_producer("a");
        cluster.disks[1].set_full(true);
        cluster.disks[2].set_full(!is_third_down);
        cluster.partitioned_broker = is_third_down.then_some(3);
        cluster.advance_ticks(50);
        let large = "x".repeat(LARGE_BYTES);
        let is_rejected =
            |response| matches!(response, Response::Rejected(Rejection::ResourceExhausted { .. }));
        let next =
            (0..20).find(|next| is_rejected(cluster.call(append_request(producer, *next, &large)))).unwrap();
        assert!(matches!(trim(&mut cluster, next), Response::Trim(_)));

        cluster.disks[1].set_full(false);
        cluster.advance_ticks(150);
        assert_eq!(offset_of(&cluster.call(append_request(producer, next, "room"))), (Offset(next), false));
    }
}

#[test]
fn follower_that_cannot_store_a_trim_fetches_a_snapshot_once_that_fits() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let mut next = fill_segments(&mut cluster, producer, 0);
    cluster.disks[2].set_full(true);
    next = fill_segments(&mut cluster, producer, next);

    for (kept, fits) in [(32, false), (15, true)] {
        trim(&mut cluster, next - kept);
        (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
        cluster.advance_ticks(50);
        assert!(
            cluster.cores[0].log().first_index() < cluster.cores[2].log().durable_index(),
            "the logs overlap"
        );
        assert_eq!(matches!(cluster.core(3).halt_reason(), Some(HaltReason::NeedsSnapshot { .. })), fits);
    }
}

#[test]
fn expired_topic_frees_a_full_disk_without_a_trim() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("t", TopicRetention::Own { age_ms: Some(5_000), bytes: None }));
    let producer = cluster.open_producer("a");
    cluster.disks.iter().for_each(|disk| disk.set_full(true));
    let request = |sequence| append_to("t", producer, sequence, LARGE_BYTES);
    assert!((0..100).any(|next| matches!(cluster.call(request(next)), Response::Rejected(_))));
    assert_segments_are_deleted(&mut cluster, 15);
}

/// Runs for `seconds` and writes every checkpoint that is due. Asserts that all brokers have then deleted segments.
fn assert_segments_are_deleted(cluster: &mut ManualCluster, seconds: usize) {
    let mut saved = [0; 3];
    for _ in 0..seconds {
        for (id, saved) in (1..).zip(&mut saved) {
            if cluster.core(id).is_checkpoint_due(*saved, 1_000_000) {
                *saved = cluster.core(id).applied_index();
                write_checkpoint(cluster, id);
            }
        }
        run_with_hung_disks(cluster, 1_000, &[1, 2, 3]);
    }

    for id in 1..=3 {
        assert!(cluster.core(id).log().first_index() > 1, "broker {id} has removed nothing");
    }
}

#[test]
fn compaction_frees_space_while_writes_are_rejected() {
    for is_explicit in [true, false] {
        let mut cluster = ManualCluster::with_leader();
        let producer = cluster.open_producer("a");
        let retain =
            |oldest, history_ms| Request::Retain(RetainRequest { oldest, history_ms, history_bytes: None });
        if !is_explicit {
            cluster.call(retain(None, Some(2_000)));
        }
        cluster.disks.iter().for_each(|disk| disk.set_full(true));

        let put = |next| {
            let write = Transaction::new().then(Op::put("status", "x".repeat(LARGE_BYTES)));
            Request::Txn(write.into_request(producer, Epoch(1), Sequence(next)))
        };
        let next = (0..).find(|next| matches!(cluster.call(put(*next)), Response::Rejected(_))).unwrap();
        if is_explicit {
            let compacted = cluster.call(retain(Some(Revision(next + 1)), None));
            assert!(matches!(compacted, Response::Retain(_)), "{compacted:?}");
        }
        assert_segments_are_deleted(&mut cluster, 8);
    }
}

#[test]
fn memory_queued_for_a_full_disk_is_bounded() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.disks[2].set_full(true);
    for sequence in 0..16 {
        cluster.call(append_request(producer, sequence, &"x".repeat(LARGE_BYTES)));
    }

    let now = cluster.now;
    let term = cluster.core(1).status().term;
    let follower = cluster.core(3);
    let held = follower.log().unsynced_bytes();
    assert!(held > 0, "its reserve is used up");

    // Send more heartbeats than may be queued, then more entries.
    let mut steps = 0;
    for _ in 0..100_000 {
        follower.handle_peer_message(now, BrokerId(1), forged_message(MessageType::MsgHeartbeat, 1, 3, term));
        steps += u64::from(follower.needs_iteration());
        follower.run_iteration(now, 0);
    }

    assert!(steps <= 1 << 16, "{steps} messages wait for the disk");
    cluster.call(append_request(producer, 16, "it is not asked any more"));
    assert_eq!(cluster.core(3).log().unsynced_bytes(), held);

    cluster.disks[2].set_full(false);
    cluster.now = cluster.now + 1_000_000;
    run_with_hung_disks(&mut cluster, 200, &[1, 2, 3]);
    cluster.run_until_idle();
    assert_eq!(cluster.core(3).log().durable_index(), cluster.core(1).status().last_index, "it catches up");
}

#[test]
fn stopping_leader_transfers_leadership_to_a_broker_with_a_working_disk() {
    for (hung, working) in [(2, 3), (3, 2)] {
        let mut cluster = ManualCluster::with_leader();
        let producer = cluster.open_producer("a");
        assert_eq!(offset_of(&cluster.call(append_request(producer, 0, "x"))), (Offset(0), false));
        // The write that hangs now holds no entry, so both followers have the same log.
        run_with_hung_disks(&mut cluster, 150, &[1, working]);
        let now = cluster.now;
        cluster.core(1).transfer_leadership(now);
        cluster.run_iteration(1);
        let is_timeout_now = |message: &Message| message.get_msg_type() == MessageType::MsgTimeoutNow;
        let transfers = cluster.messages.iter().filter(|(.., message)| is_timeout_now(&message.raft));
        assert_eq!(transfers.map(|(_, to, _)| *to).collect::<Vec<_>>(), [working], "{hung}");
    }
}

#[test]
fn leader_that_was_paused_waits_for_its_peers_before_stepping_down() {
    let (mut cluster, _) = cluster_with_pending_append();
    run_with_hung_disks(&mut cluster, 140, &[]);
    cluster.now = cluster.now + 1_000_000;
    run_with_hung_disks(&mut cluster, 500, &[]);
    assert!(cluster.core(1).is_leader());
}

/// The only voter of a cluster, and its disk.
struct SingleVoter {
    core: BrokerCore,
    disk: MemoryDisk,
    now: MonotonicTime,
    write_task: Option<WriteTask>,
    last_request_id: u64,
}

impl SingleVoter {
    fn start_as_leader() -> Self {
        let member =
            Member { id: BrokerId(1), address: "broker-1:7400".into(), certificate_fingerprint: [1; 32] };
        let genesis = InitialClusterConfig::new(vec![member], ClusterWideSettings::default()).unwrap();
        let (core, disk) = core(1, &genesis);
        let mut single = Self { core, disk, now: MonotonicTime(0), write_task: None, last_request_id: 0 };
        while !single.core.is_leader() {
            single.advance_ms(TICK_US / 1000, true);
        }
        single.advance_ms(50, true);
        single
    }

    /// Advances time by `ms`. The disk hangs unless `disk_works` is set.
    fn advance_ms(&mut self, ms: u64, disk_works: bool) {
        for _ in 0..ms * 1000 / TICK_US {
            self.now = self.now + TICK_US;
            self.core.handle_tick(self.now);
            self.core.run_iteration(self.now, 0);
            while let Some(task) = self.core.poll_preallocate_task(self.now) {
                self.core.handle_segment_preallocated(self.now, task.run().unwrap());
            }
            self.write_task = self.write_task.take().or_else(|| self.core.poll_write_task(self.now));
            if let Some(write_task) = self.write_task.take_if(|_| disk_works) {
                self.core.handle_write_completion(self.now, write_task.run().unwrap());
                self.core.run_iteration(self.now, 0);
            }
        }
    }

    fn send(&mut self, request: Request) {
        self.last_request_id += 1;
        let caller = RequestOrigin {
            stream: StreamId(1),
            id: RequestId(self.last_request_id),
            ..RequestOrigin::default()
        };
        let context = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
        self.core.handle_request(self.now, caller, &context, request);
    }

    fn poll_response(&mut self) -> Option<Response> {
        self.core.poll_response().map(|reply| reply.response)
    }
}

#[test]
fn session_gets_a_grace_period_after_a_disk_stall_rejected_its_keep_alives() {
    let mut single = SingleVoter::start_as_leader();
    single.send(Request::OpenSession(OpenSessionRequest {
        instance: Instance([2; 16]),
        ttl_ms: 5000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    }));

    single.advance_ms(50, true);
    let Some(Response::OpenSession(session)) = single.poll_response() else { panic!("not opened") };
    let alive = Request::KeepAlive(KeepAliveRequest { sessions: vec![session.id] });
    single.send(Request::OpenProducer(OpenProducerRequest {
        name: "b".into(),
        instance: Instance([3; 16]),
        expected_epoch: Epoch(0),
    }));

    for _ in 0..12 {
        single.advance_ms(500, false);
        single.send(alive.clone());
    }

    single.advance_ms(10, false);
    let rejected = std::iter::from_fn(|| single.poll_response()).collect::<Vec<_>>();
    assert_eq!(
        rejected,
        vec![Response::Rejected(Rejection::Unavailable); 12],
        "the disk has hung for longer than the ttl"
    );
    assert!(single.core.is_leader(), "a single voter has no successor to step down for");

    single.advance_ms(2000, true);
    assert!(
        matches!(single.poll_response(), Some(Response::OpenProducer(_))),
        "the request from before the stall completes"
    );

    single.send(alive.clone());
    single.advance_ms(50, true);
    assert_eq!(single.poll_response(), Some(Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![5000] })));

    single.advance_ms(9000, true);
    single.send(alive);
    single.advance_ms(50, true);
    let expired = Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![0] });
    assert_eq!(single.poll_response(), Some(expired), "the session expired without keep-alives");
}

#[test]
fn session_gets_a_grace_period_after_a_full_disk_rejected_its_keep_alives() {
    let mut single = SingleVoter::start_as_leader();
    single.send(Request::OpenSession(OpenSessionRequest {
        instance: Instance([2; 16]),
        ttl_ms: 5000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    }));

    single.advance_ms(50, true);
    let Some(Response::OpenSession(session)) = single.poll_response() else { panic!("not opened") };
    let alive = Request::KeepAlive(KeepAliveRequest { sessions: vec![session.id] });
    let instance = Instance([3; 16]);
    let purpose = SessionPurpose::Lease;
    single.send(OpenSessionRequest { instance, ttl_ms: DAY_MS, purpose, requested_id: None }.into());
    single.advance_ms(50, true);
    let Some(Response::OpenSession(long)) = single.poll_response() else { panic!("not granted") };
    single.disk.set_full(true);

    let mut response = None;
    while !matches!(response, Some(Response::Rejected(_))) {
        single.send(KeepAliveRequest { sessions: vec![session.id, long.id] }.into());
        single.advance_ms(50, true);
        response = single.poll_response();
        assert_ne!(response, Some(Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![0, DAY_MS] })));
    }

    single.advance_ms(6000, true);
    single.disk.set_full(false);

    // A rejected client retries twice per second.
    for _ in 0..4 {
        single.advance_ms(500, true);
        single.send(alive.clone());
    }

    single.advance_ms(50, true);
    let response = std::iter::from_fn(|| single.poll_response()).last();
    assert_eq!(response, Some(Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![5000] })));
}
