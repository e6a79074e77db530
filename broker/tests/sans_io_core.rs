//! Tests of the sans-io core: three brokers whose disk writes and messages are driven manually by the test.

use raft::eraftpb::{Entry, Message, MessageType};
use sequor_broker::core::{RequestOrigin, StreamId, Subscription, time::MonotonicTime};
use sequor_client::{
    core::Transaction,
    protocol::{
        Acks, AppendRequest, BrokerId, Epoch, GetEndRequest, LastSeenLogPosition, ListProducersRequest,
        Offset, Op, ProducerPage, ProtocolFeature, Rejection, Request, RequestId, RequestMetadata, Response,
        Revision, Sequence,
        batch::{Batch, BatchBuilder},
    },
};
use sequor_wal::{BrokerIdentity, disk::memory::MemoryDisk};

use crate::manual_cluster::*;

#[test]
fn group_commit_puts_all_pending_requests_into_one_entry() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let before = cluster.core(1).status().last_index;
    for first in 0..100 {
        cluster.send(append_request(producer, first, "x"));
    }
    cluster.run_until_idle();
    assert_eq!(cluster.core(1).status().last_index, before + 1);

    for expected in 0..100 {
        let (_, response) = cluster.poll_response().unwrap();
        assert_eq!(offset_of(&response), (Offset(expected), false));
    }
}

#[test]
fn append_is_acknowledged_only_after_a_quorum_has_synced_it() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    cluster.deliver_to(2);
    cluster.deliver_to(1);
    assert_eq!(
        cluster.poll_response(),
        None,
        "the follower has not synced the entry, so it does not acknowledge it"
    );

    cluster.run_write_task(1);
    assert_eq!(cluster.poll_response(), None, "one disk of three is not a quorum");
    cluster.run_write_task(2);
    cluster.deliver_to(1);
    let (_, response) = cluster.poll_response().expect("two disks of three have it");
    assert_eq!(offset_of(&response), (Offset(0), false));
}

#[test]
fn acks_leader_responds_after_the_leaders_sync_and_again_after_commit() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let Request::Append(plain) = append_request(producer, 0, "x") else { unreachable!("it is an append") };
    let id = cluster.send(Request::Append(AppendRequest { acks: Acks::Leader, ..plain.clone() }));
    cluster.run_iteration(1);
    assert_eq!(cluster.poll_response(), None, "no disk has it");
    cluster.run_write_task(1);
    let Some((response_id, Response::Accepted(accepted))) = cluster.poll_response() else {
        panic!("the leader's disk has it")
    };
    assert_eq!((response_id, accepted.first), (id, Offset(0)));
    assert_eq!(cluster.poll_response(), None, "one disk of three is not a quorum");
    cluster.run_until_idle();
    let (response_id, response) = cluster.poll_response().expect("a majority has it");
    assert_eq!((response_id, offset_of(&response)), (id, (Offset(0), false)));
    assert_eq!(cluster.poll_response(), None, "there is no third response");

    let again = cluster.call(Request::Append(AppendRequest { acks: Acks::Leader, ..plain }));
    assert_eq!(offset_of(&again), (Offset(0), true), "a duplicate gets one response");
}

#[test]
fn acks_leader_responds_once_if_the_commit_precedes_the_leaders_sync() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let Request::Append(plain) = append_request(producer, 0, "x") else { unreachable!("it is an append") };
    cluster.send(Request::Append(AppendRequest { acks: Acks::Leader, ..plain }));
    cluster.run_iteration(1);

    for follower in [2, 3] {
        cluster.deliver_to(follower);
        cluster.run_write_task(follower);
    }

    cluster.deliver_to(1);
    let (_, response) = cluster.poll_response().expect("two disks of three have it");
    assert_eq!(offset_of(&response), (Offset(0), false));
    cluster.run_write_task(1);
    assert_eq!(cluster.poll_response(), None, "the leader's own disk adds nothing");
}

#[test]
fn advancing_the_commit_index_causes_no_disk_write() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "x"));
    let syncs: Vec<u64> = (1..=3).map(|id| cluster.core(id).status().counters.log_syncs).collect();
    let last = cluster.core(1).status().last_index;
    assert!(cluster.core(2).status().commit < last, "followers learn of a commit with the next message");

    while cluster.core(2).status().commit < last || cluster.core(3).status().commit < last {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
        cluster.run_until_idle();
        assert!(now < MonotonicTime::from_ms(1000), "a heartbeat carries the commit index");
    }

    let after: Vec<u64> = (1..=3).map(|id| cluster.core(id).status().counters.log_syncs).collect();
    assert_eq!(syncs[1..], after[1..], "followers learnt of the commit without a write");
    assert!(after[0] <= syncs[0] + 1, "the leader wrote at most the sync marker of an idle log");
}

#[test]
fn duplicate_of_an_uncommitted_append_waits_for_the_commit() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let first = cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    let second = cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    assert_eq!(cluster.poll_response(), None);

    cluster.run_until_idle();
    let responses = [cluster.poll_response().unwrap(), cluster.poll_response().unwrap()];
    assert_eq!(offset_of(&responses.iter().find(|(id, _)| *id == first).unwrap().1), (Offset(0), false));
    assert_eq!(offset_of(&responses.iter().find(|(id, _)| *id == second).unwrap().1), (Offset(0), true));
}

#[test]
fn duplicate_of_an_applied_append_gets_an_immediate_response() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "x"));
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    assert_eq!(offset_of(&cluster.poll_response().unwrap().1), (Offset(0), true));
}

#[test]
fn rejection_waits_until_leadership_is_confirmed() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.send(append_request(producer, 5, "too early"));
    cluster.run_iteration(1);
    assert_eq!(
        cluster.poll_response(),
        None,
        "a deposed leader could not know that 0 to 4 are written by now"
    );

    cluster.run_until_idle();
    let gap = Rejection::SequenceGap { expected: Sequence(0), found: Sequence(5) };
    assert_eq!(cluster.poll_response().unwrap().1, Response::Rejected(gap));
}

#[test]
fn read_sees_everything_committed_before_it_arrived() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "x"));
    let Response::GetEnd(end) = cluster.call(Request::GetEnd(GetEndRequest::current())) else {
        panic!("no end")
    };
    assert_eq!(end.end, Offset(1));

    let lookup = |name: &str| Request::ListProducers(ListProducersRequest { from: name.into(), limit: 1 });
    let Response::ListProducers(found) = cluster.call(lookup("a")) else {
        panic!("expected a list of producers")
    };
    let found = found.into_first_if_named("a").expect("it was opened");
    assert_eq!((found.next, found.epoch), (Sequence(1), Epoch(1)));
    assert_eq!(
        cluster.call(lookup("b")),
        Response::ListProducers(ProducerPage { producers: Vec::new(), next: None })
    );
}

/// Elects a new leader while broker 1 is partitioned and does not notice. Returns the new leader.
fn depose_leader(cluster: &mut ManualCluster) -> u64 {
    for _ in 0..100 {
        cluster.now = cluster.now + TICK_US;
        for id in [2, 3] {
            let now = cluster.now;
            cluster.core(id).handle_tick(now);
            cluster.run_iteration(id);
        }

        for _ in 0..4 {
            (2..=3).for_each(|id| _ = cluster.run_write_task(id));
            (2..=3).for_each(|id| cluster.deliver_to(id));
        }

        cluster.messages.retain(|(from, to, _)| *from != 1 && *to != 1);
        if let Some(leader) = [2, 3].into_iter().find(|id| cluster.core(*id).is_leader()) {
            return leader;
        }
    }
    panic!("brokers 2 and 3 elected no leader within a second");
}

#[test]
fn deposed_leader_reports_uncommitted_writes_as_unknown_and_redirects_rejections() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let written = cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    let rejected = cluster.send(append_request(producer, 9, "gap"));
    cluster.run_iteration(1);
    cluster.messages.clear();
    let leader = depose_leader(&mut cluster);
    assert_eq!(cluster.poll_response(), None, "broker 1 does not know yet");

    let now = cluster.now;
    for id in [2, 3] {
        cluster.core(id).handle_tick(now + 5 * TICK_US);
    }
    cluster.run_until_idle();
    let mut responses = [cluster.poll_response().unwrap(), cluster.poll_response().unwrap()];
    responses.sort_by_key(|(id, _)| *id);
    assert_eq!(responses[0], (written, Response::Rejected(Rejection::OutcomeUnknown)));
    let not_leader = Response::Rejected(Rejection::NotLeader { leader: Some(BrokerId(leader)) });
    assert_eq!(responses[1], (rejected, not_leader));
}

#[test]
fn follower_redirects_clients_to_the_leader() {
    let mut cluster = ManualCluster::with_leader();
    let now = cluster.now;
    let caller = RequestOrigin { stream: StreamId(1), id: RequestId(1), ..RequestOrigin::default() };
    let context = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
    cluster.core(2).handle_request(now, caller, &context, Request::GetEnd(GetEndRequest::current()));
    cluster.run_iteration(2);
    let response = cluster.core(2).poll_response().unwrap().response;
    assert_eq!(response, Response::Rejected(Rejection::NotLeader { leader: Some(BrokerId(1)) }));
}

#[test]
fn corrupt_batch_is_rejected_and_the_broker_keeps_running() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let mut bad = batch(producer, 0, "x").to_vec();
    *bad.last_mut().unwrap() ^= 1;
    let append_bad = AppendRequest::new(bad.into(), Sequence(0));
    let response = cluster.call(Request::Append(append_bad));
    assert!(matches!(response, Response::Rejected(Rejection::BadChecksum { .. })), "{response:?}");
    assert_eq!(offset_of(&cluster.call(append_request(producer, 0, "x"))), (Offset(0), false));
}

#[test]
fn follower_is_quarantined_if_its_log_differs_from_the_leaders() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);

    let now = cluster.now;
    for (from, to, mut message) in std::mem::take(&mut cluster.messages) {
        if to == 2 {
            message.prev_log_checksum ^= 1;
            cluster.core(2).handle_peer_message(now, BrokerId(from), message);
        }
    }

    let reason = cluster.core(2).quarantine_reason().unwrap();
    assert!(reason.contains("the log differs from the leader's"), "{reason}");
}

/// Returns the next heartbeat from the leader, broker 1, to broker 2.
fn next_heartbeat(cluster: &mut ManualCluster) -> sequor_broker::core::PeerMessage {
    loop {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
        cluster.run_iteration(1);
        if let Some((.., message)) = cluster.messages.iter().find(|(_, to, _)| *to == 2) {
            return message.clone();
        }
    }
}

#[test]
fn follower_halts_if_its_log_has_lost_acknowledged_entries() {
    let mut cluster = ManualCluster::with_leader();
    let mut message = next_heartbeat(&mut cluster);
    let now = cluster.now;
    message.raft.commit = 99;
    cluster.core(2).handle_peer_message(now, BrokerId(1), message);
    let halt = cluster.core(2).halt_reason().expect("the broker must halt").to_string();
    assert!(halt.contains("has lost entries that it had acknowledged"), "{halt}");
}

#[test]
fn follower_is_quarantined_if_a_heartbeat_has_another_term_for_a_committed_entry() {
    let mut cluster = ManualCluster::with_leader();
    let mut message = next_heartbeat(&mut cluster);
    let now = cluster.now;
    assert_eq!((message.raft.commit, message.raft.log_term), (1, message.raft.term), "the no-op of its term");
    cluster.core(2).handle_peer_message(now, BrokerId(1), message.clone());
    assert!(cluster.core(2).quarantine_reason().is_none(), "the follower has that entry");

    message.raft.log_term = 0;
    cluster.core(2).handle_peer_message(now, BrokerId(1), message.clone());
    assert!(cluster.core(2).quarantine_reason().is_none(), "the heartbeat carries no log term");

    message.raft.log_term = message.raft.term + 1;
    message.raft.term += 1;
    cluster.core(2).handle_peer_message(now, BrokerId(1), message);
    let reason = cluster.core(2).quarantine_reason().unwrap();
    assert!(reason.contains("this broker has committed entry 1 of term 1"), "{reason}");
}

/// Resending lost entries would repair the follower's log before the follower has detected the loss.
#[test]
fn leader_does_not_resend_entries_that_a_follower_has_acknowledged() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "x"));
    let last = cluster.core(1).log().last_index();
    let term = cluster.core(1).status().term;
    cluster.core(1).handle_peer_lost(BrokerId(2));
    cluster.send(append_request(producer, 1, "y"));
    cluster.run_iteration(1);
    cluster.messages.clear();

    for rejected in [last + 1, last, last + 1, last] {
        let now = cluster.now;
        let mut rejection = forged_message(MessageType::MsgAppendResponse, 2, 1, term);
        rejection.raft.reject = true;
        rejection.raft.index = rejected;
        rejection.raft.reject_hint = 0;
        cluster.core(1).handle_peer_message(now, BrokerId(2), rejection);
        cluster.send(append_request(producer, 2, "z"));
        cluster.run_iteration(1);

        let again = cluster.messages.iter().find(|(_, to, message)| {
            *to == 2 && message.raft.entries.first().is_some_and(|first| first.index <= last)
        });
        assert!(again.is_none(), "{again:?}");
        cluster.messages.clear();
    }
}

#[test]
fn leader_confirms_leadership_before_rejecting_a_newer_epoch() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let mut builder = BatchBuilder::new();
    builder.push_value(None, b"x", 0).unwrap();
    let batch = builder.seal(producer, Epoch(2), Sequence(0));
    cluster.send(Request::Append(AppendRequest::new(batch, Sequence(0))));
    cluster.run_iteration(1);
    assert_eq!(cluster.poll_response(), None, "another leader may have granted epoch 2");
}

#[test]
fn entry_overwritten_by_a_new_leader_within_one_iteration_is_not_acknowledged() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let id = cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    cluster.messages.clear();

    let status = cluster.core(1).status();
    let index = status.last_index;
    let term = status.term;
    let now = cluster.now;
    let mut message = forged_message(MessageType::MsgAppend, 3, 1, term + 1);
    message.prev_log_checksum = cluster.core(1).log().entry_id(index - 1).unwrap().unwrap().chained_crc;

    let no_op = Entry { index, term: term + 1, ..Entry::default() };
    message.raft = Message { index: index - 1, log_term: term, commit: index, ..message.raft };
    message.raft.entries.push(no_op);
    cluster.core(1).handle_peer_message(now, BrokerId(3), message);
    cluster.run_iteration(1);
    assert_eq!(cluster.poll_response(), Some((id, Response::Rejected(Rejection::OutcomeUnknown))));
}

#[test]
fn malformed_batch_is_rejected_despite_a_valid_checksum() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    for at in [64, 48] {
        let mut bytes = batch(producer, 0, "x").to_vec();
        bytes[at] ^= 0xff;
        let batch = Batch::parse_trusted(bytes.into()).unwrap().with_epoch(Epoch(1)).into_bytes();
        let append = AppendRequest::new(batch, Sequence(0));
        let response = cluster.call(Request::Append(append));
        let rejected = matches!(
            response,
            Response::Rejected(
                Rejection::Malformed { .. } | Rejection::Unsupported { what: ProtocolFeature::Flags(_) }
            )
        );
        assert!(rejected, "byte {at}: {response:?}");
    }
}

#[test]
fn append_message_with_an_impossible_previous_entry_is_dropped() {
    let mut cluster = ManualCluster::with_leader();
    let now = cluster.now;
    let term = cluster.core(2).status().term;
    for (index, log_term) in [(10, 0), (u64::MAX, 1), (0, 1)] {
        let mut message = forged_message(MessageType::MsgAppend, 1, 2, term);
        let entry = Entry { index: 1, term: 1, ..Entry::default() };
        message.raft = Message { index, log_term, commit: 10, ..message.raft };
        message.raft.entries.push(entry);
        cluster.core(2).handle_peer_message(now, BrokerId(1), message);
        cluster.run_iteration(2);
    }
    assert_eq!(cluster.core(2).status().last_index, cluster.core(1).status().last_index);
}

#[test]
fn message_with_an_unreachable_term_is_ignored() {
    let mut cluster = ManualCluster::with_leader();
    let now = cluster.now;
    let term = cluster.core(2).status().term;
    for kind in [
        MessageType::MsgHeartbeat,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
    ] {
        let mut message = forged_message(kind, 3, 2, u64::MAX);
        message.prev_log_checksum = cluster.core(2).log().entry_id(0).unwrap().unwrap().chained_crc;
        cluster.core(2).handle_peer_message(now, BrokerId(3), message);
        cluster.run_iteration(2);
    }
    assert_eq!(cluster.core(2).status().term, term);
}

#[test]
fn append_rejection_with_a_hint_beyond_the_log_is_ignored() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let now = cluster.now;
    let status = cluster.core(1).status();
    for reject_hint in [status.last_index + 1, u64::MAX] {
        let mut message = forged_message(MessageType::MsgAppendResponse, 2, 1, status.term);
        message.raft = Message { reject: true, index: status.last_index, reject_hint, ..message.raft };
        cluster.core(1).handle_peer_message(now, BrokerId(2), message);
        cluster.run_iteration(1);
    }
    offset_of(&cluster.call(append_request(producer, 0, "x")));
}

#[test]
fn message_from_a_deposed_leader_does_not_halt_a_follower() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "x"));
    let now = cluster.now;
    let status = cluster.core(2).status();
    let mut message = forged_message(MessageType::MsgAppend, 1, 2, status.term - 1);
    message.raft = Message { index: status.last_index, log_term: status.term, ..message.raft };
    message.prev_log_checksum = 7;
    cluster.core(2).handle_peer_message(now, BrokerId(1), message);
    cluster.run_iteration(2);
}

#[test]
fn broker_rejects_a_client_that_has_seen_newer_data() {
    let mut cluster = ManualCluster::with_leader();
    cluster.open_producer("a");
    let seen = Some(LastSeenLogPosition { timeline: TIMELINE, end: Offset(9), revision: Revision(0) });
    let context = RequestMetadata { timeout_ms: 1000, seen, ..RequestMetadata::default() };
    let now = cluster.now;
    let caller = RequestOrigin { stream: StreamId(1), id: RequestId(77), ..RequestOrigin::default() };
    cluster.core(1).handle_request(now, caller, &context, Request::GetEnd(GetEndRequest::current()));
    assert_eq!(cluster.poll_response(), Some((RequestId(77), Response::Rejected(Rejection::ReplicaBehind))));
}

#[test]
fn vote_survives_a_power_cut() {
    let disk = MemoryDisk::new();
    let genesis = genesis();
    let identity =
        BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: 2, incarnation: None };
    BrokerIdentity::create(&disk, &identity).unwrap();
    BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut cluster = ManualCluster::start();
    *cluster.core(2) = restart(&disk, 2, &genesis);
    assert_eq!(request_vote(&mut cluster, 1), Some(true), "the first candidate of term 5 gets the vote");

    disk.simulate_power_failure(3);
    *cluster.core(2) = restart(&disk, 2, &genesis);
    assert_eq!(request_vote(&mut cluster, 3), Some(false), "broker 2 has already voted in term 5");
    assert_eq!(request_vote(&mut cluster, 1), Some(true), "the same candidate gets the vote again");
}

/// Sends a vote request for term 5 from `candidate` to broker 2. Returns whether the vote is granted.
fn request_vote(cluster: &mut ManualCluster, candidate: u64) -> Option<bool> {
    let now = cluster.now;
    cluster.core(2).handle_peer_message(
        now,
        BrokerId(candidate),
        forged_message(MessageType::MsgRequestVote, candidate, 2, 5),
    );
    cluster.run_iteration(2);
    let early = cluster.messages.iter().any(|(from, _, message)| *from == 2 && !message.raft.reject);
    assert!(!early || cluster.write_tasks[1].is_none(), "a vote is granted only after it is synced");

    cluster.run_write_task(2);
    let response = cluster.messages.iter().find(|(from, to, _)| *from == 2 && *to == candidate);
    let granted = response.map(|(.., message)| !message.raft.reject);
    cluster.messages.clear();
    granted
}

/// Building all messages for a lagging follower at once would delay the leader's heartbeats.
#[test]
fn lagging_follower_catches_up_with_few_messages_in_flight() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let value = "x".repeat(900_000);
    for first in 0..40 {
        cluster.send(append_request(producer, first, &value));
        for _ in 0..3 {
            [1, 2].iter().for_each(|id| cluster.deliver_to(*id));
            [1, 2].iter().for_each(|id| _ = cluster.run_write_task(*id));
        }
        cluster.messages.retain(|(_, to, _)| *to != 3);
    }

    assert_eq!(cluster.core(1).end_offset(), Offset(40));
    cluster.core(1).handle_peer_lost(BrokerId(3));
    let mut max_in_flight = 0;
    while cluster.core(3).end_offset() < Offset(40) {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
        for id in 1..=3 {
            cluster.deliver_to(id);
            cluster.run_write_task(id);
            max_in_flight = max_in_flight.max(cluster.messages.iter().filter(|(_, to, _)| *to == 3).count());
        }
    }
    assert!((3..=8).contains(&max_in_flight), "{max_in_flight} messages at once");
}

#[test]
fn slow_disk_is_not_mistaken_for_an_idle_one() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);

    for _ in 0..10 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.core(1).handle_tick(now);
    }

    cluster.run_iteration(1);
    assert!(cluster.run_write_task(1), "the leader has written the record");
    assert!(
        cluster.write_tasks[0].is_none(),
        "a sync marker would keep the next record waiting for another sync"
    );
}

#[test]
fn bit_rot_found_while_running_halts_the_broker() {
    let disk = MemoryDisk::new();
    let genesis = genesis();
    let identity =
        BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: TIMELINE.0, broker_id: 1, incarnation: None };
    BrokerIdentity::create(&disk, &identity).unwrap();
    BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    let mut cluster = ManualCluster::start();
    *cluster.core(1) = restart(&disk, 1, &genesis);
    cluster.elect_first_broker();
    let producer = cluster.open_producer("a");
    cluster.call(append_request(producer, 0, "a value that is found again on the disk"));

    let name = "segment-00000000000000000001";
    let image = disk.file_content(name).unwrap();
    let at = image.windows(7).position(|bytes| bytes == b"a value").unwrap();
    disk.flip_bit(name, at as u64, 0);
    let read = cluster.core(1).read_subscription(&mut Subscription::new(Offset(0)), 1 << 20);
    assert_eq!(read, Err(Rejection::LogUnreadable { at: Offset(0) }));
    let halt = cluster.core(1).halt_reason().expect("the broker must halt").to_string();
    assert!(halt.contains("the log cannot be read"), "{halt}");
}

#[test]
fn transaction_waits_while_its_stream_has_no_capacity_for_a_response() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let now = cluster.now;
    let put = |key: &'static str| Transaction::new().then(Op::put(key, "value"));
    let request_ids = [(0, "first"), (1, "second")]
        .map(|(at, key)| cluster.send(Request::Txn(put(key).into_request(producer, Epoch(1), Sequence(at)))));
    let before = cluster.core(1).log().last_index();
    cluster.core(1).run_iteration_with_backpressure(now, 0, &|_| false);
    assert_eq!(cluster.core(1).log().last_index(), before, "nothing is evaluated");

    cluster.run_until_idle();
    let responses = [cluster.poll_response(), cluster.poll_response()].map(|response| response.unwrap());
    assert_eq!(responses.each_ref().map(|(id, _)| *id), request_ids);
    assert!(responses.iter().all(|(_, response)| matches!(response, Response::Txn(_))), "{responses:?}");
}
