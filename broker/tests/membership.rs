//! Membership changes, with manually driven brokers.

use sequor_broker::core::{CoreStartupState, HaltReason};
use sequor_client::protocol::{
    BrokerId, ChangeMemberRequest, ListMembersRequest, MemberChange, MemberRole, MembershipError, Rejection,
    Request, Response,
};

use crate::manual_cluster::*;

fn add_request(id: u8, replaces: Option<u64>) -> Request {
    let address = format!("broker-{id}:7400");
    let certificate = [id; 32];
    let change = MemberChange::Add { address, certificate, replaces: replaces.map(BrokerId) };
    ChangeMemberRequest { member: BrokerId(id.into()), change }.into()
}

fn promote_request(id: u64) -> Request {
    ChangeMemberRequest { member: BrokerId(id), change: MemberChange::Promote }.into()
}

fn transfer_leadership_request(id: u64) -> Request {
    ChangeMemberRequest { member: BrokerId(id), change: MemberChange::TransferLeadership }.into()
}

fn remove_request(id: u64) -> Request {
    ChangeMemberRequest { member: BrokerId(id), change: MemberChange::Remove }.into()
}

fn member_roles(cluster: &mut ManualCluster, id: u64) -> Vec<(u64, MemberRole)> {
    cluster.core(id).state().members().iter().map(|entry| (entry.member.id.0, entry.role)).collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, MemberRole)> {
    ids.iter().map(|id| (*id, MemberRole::Voter)).collect()
}

const DONE: Response = Response::ChangeMember(());

/// Adds the next broker as a voter.
fn add_voter(cluster: &mut ManualCluster) {
    let id = cluster.start_next_broker();
    assert_eq!(cluster.call(add_request(u8::try_from(id).unwrap(), None)), DONE);
    cluster.advance_ticks(10);
    assert_eq!(cluster.call(promote_request(id)), DONE);
    cluster.advance_ticks(1);
}

#[test]
fn new_member_joins_as_a_learner_and_is_then_promoted() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    (0..200).for_each(|n| _ = cluster.call(append_request(producer, n, "x")));
    assert_eq!(cluster.call(add_request(4, None)), DONE);
    let silent = Rejection::MembershipChange { member: BrokerId(4), reason: MembershipError::Unreachable };
    assert_eq!(cluster.call(promote_request(4)), Response::Rejected(silent), "broker 4 is not running yet");

    cluster.start_next_broker();
    cluster.advance_ticks(10);
    assert_eq!(cluster.core(4).applied_index(), cluster.core(1).applied_index());
    let learning = [voters(&[1, 2, 3]), vec![(4, MemberRole::Learner)]].concat();
    assert_eq!(member_roles(&mut cluster, 4), learning);
    assert_eq!((cluster.call(promote_request(4)), cluster.call(promote_request(4))), (DONE, DONE));
    cluster.advance_ticks(5);
    for id in 1..=4 {
        assert_eq!(member_roles(&mut cluster, id), voters(&[1, 2, 3, 4]));
    }
    let Response::ListMembers(listed) = cluster.call(ListMembersRequest.into()) else {
        panic!("expected a list of members")
    };
    assert!(listed.members.iter().all(|member| member.lag == Some(0)), "{listed:?}");
}

#[test]
fn cluster_grows_to_five_and_shrinks_to_three_other_voters() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    add_voter(&mut cluster);
    add_voter(&mut cluster);

    for removed in [2, 3] {
        assert_eq!(cluster.call(remove_request(removed)), DONE);
        cluster.advance_ticks(5);
        assert_eq!(cluster.call(remove_request(removed)), DONE, "removal is idempotent");
    }

    assert_eq!(member_roles(&mut cluster, 1), voters(&[1, 4, 5]));
    assert!(!offset_of(&cluster.call(append_request(producer, 0, "x"))).1, "the append is not a duplicate");
    let used = Rejection::MembershipChange {
        member: BrokerId(3),
        reason: MembershipError::IdAlreadyUsed { newest: BrokerId(5) },
    };
    assert_eq!(cluster.call(add_request(3, None)), Response::Rejected(used));
}

#[test]
fn promotion_replaces_another_voter_atomically() {
    let mut cluster = ManualCluster::with_leader();
    cluster.start_next_broker();
    assert_eq!(cluster.call(add_request(4, Some(3))), DONE);
    cluster.advance_ticks(10);
    assert_eq!(cluster.call(promote_request(4)), DONE);
    cluster.advance_ticks(5);
    assert_eq!(member_roles(&mut cluster, 4), voters(&[1, 2, 4]));
}

#[test]
fn the_only_broker_can_be_replaced() {
    let mut cluster = ManualCluster::with_leader();
    for removed in [2, 3] {
        cluster.advance_ticks(5);
        assert_eq!(cluster.call(remove_request(removed)), DONE);
    }

    cluster.advance_ticks(5);
    cluster.start_next_broker();
    assert_eq!(cluster.call(add_request(4, Some(1))), DONE);

    cluster.advance_ticks(10);
    assert_eq!(cluster.call(promote_request(4)), DONE);
    cluster.advance_ticks(60);
    assert!(cluster.core(4).is_leader());
    assert_eq!(member_roles(&mut cluster, 4), voters(&[4]));
}

#[test]
fn leader_transfers_leadership_before_it_is_removed() {
    let mut cluster = ManualCluster::with_leader();
    assert_eq!(cluster.call(remove_request(1)), Response::Rejected(Rejection::Unavailable));
    cluster.advance_ticks(5);
    assert!(!cluster.core(1).is_leader());
    assert!(cluster.core(2).is_leader() || cluster.core(3).is_leader());
    assert_eq!(member_roles(&mut cluster, 1), voters(&[1, 2, 3]), "nothing has changed yet");
}

#[test]
fn leadership_is_transferred_to_the_named_broker() {
    let mut cluster = ManualCluster::with_leader();
    cluster.advance_ticks(5);
    assert_eq!(cluster.call(transfer_leadership_request(1)), DONE);
    assert_eq!(cluster.call(transfer_leadership_request(3)), Response::Rejected(Rejection::Unavailable));
    cluster.advance_ticks(5);
    assert!(cluster.core(3).is_leader());
}

#[test]
fn change_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = ManualCluster::with_leader();
    // Broker 3 stops responding.
    for _ in 0..60 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        cluster.messages.retain(|(_, to, _)| *to <= 2);
        for id in [1, 2, 1] {
            cluster.core(id).handle_tick(now);
            cluster.deliver_to(id);
            cluster.run_write_task(id);
        }
    }

    let Response::Rejected(Rejection::MembershipChange { reason, .. }) =
        cluster.call_immediate(remove_request(2))
    else {
        panic!("the change was accepted")
    };
    assert_eq!(reason, MembershipError::NoQuorum { reachable: 1, voters: 2 });
}

#[test]
fn checkpoint_preserves_the_membership_even_in_a_joint_configuration() {
    let mut cluster = ManualCluster::with_leader();
    cluster.start_next_broker();
    assert_eq!(cluster.call(add_request(4, Some(2))), DONE);

    cluster.advance_ticks(10);
    let id = cluster.send(promote_request(4));
    let mut seen = Vec::new();
    for _ in 0..50 {
        cluster.run_iteration(1);
        cluster.broker_ids().for_each(|id| _ = cluster.run_write_task(id));
        cluster.broker_ids().for_each(|id| cluster.deliver_to(id));
        let checkpoint = cluster.core(1).checkpoint().unwrap();
        let again = CoreStartupState::from_checkpoint(&checkpoint).unwrap();
        assert_eq!(again.state().members(), cluster.core(1).state().members());
        assert_eq!(again.state().hash(), cluster.core(1).state().hash());

        let disk = cluster.disks[0].clone();
        if again.state().members().is_joint() && again.last_index() <= cluster.core(1).log().durable_index() {
            let restarted = restart_from(again, &disk, 1, sequor_state::entry_effects::FEATURE_LEVEL);
            assert!(restarted.state().members().is_joint());
        }
        seen.push(cluster.core(1).state().members().is_joint());
    }

    assert!(seen.contains(&true) && seen.last() == Some(&false), "{seen:?}");
    assert_eq!(cluster.poll_response(), Some((id, DONE)));
}

#[test]
fn removed_broker_halts() {
    let mut cluster = ManualCluster::with_leader();
    assert_eq!(cluster.call(remove_request(3)), DONE);
    cluster.advance_ticks(5);
    assert!(cluster.core(1).is_removed_peer(BrokerId(3)) && !cluster.core(1).is_removed_peer(BrokerId(4)));
    cluster.core(3).handle_removal_notice();
    assert!(matches!(cluster.core(3).halt_reason(), Some(HaltReason::Removed)));
}

#[test]
fn restart_during_a_voter_removal_still_reaches_a_quorum() {
    for steps in 0..24 {
        let mut cluster = ManualCluster::with_leader();
        assert_eq!(cluster.call(remove_request(3)), DONE);
        cluster.advance_ticks(5);
        cluster.send(remove_request(2));
        cluster.run_iteration(1);

        for step in 0..steps {
            match step % 4 {
                0 => _ = cluster.run_write_task(1),
                1 => cluster.deliver_to(1),
                2 => cluster.deliver_to(2),
                _ => _ = cluster.run_write_task(2),
            }
        }

        let disk = cluster.disks[0].durable_copy();
        *cluster.core(1) = restart(&disk, 1, &genesis());
        cluster.write_tasks[0] = None;
        cluster.messages.clear();
        cluster.advance_ticks(100);
        assert!(cluster.core(1).is_leader() || cluster.core(2).is_leader(), "no leader after {steps} steps");
    }
}
