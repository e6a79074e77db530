//! What the brokers report about the sequence numbers of staged records, while their transaction is open and after it.

use sequor_client::{
    Record,
    protocol::{
        AppendRequest, Epoch, Instance, Op, OpenProducerRequest, ProducerId, Rejection, ResolveRequest,
        Response, Sequence, SequenceOutcome, StageTarget, StagedAction,
    },
};
use sequor_state::state_machine::StateMachine;

use crate::{
    manual_cluster::{ManualCluster, TICK_US, append_request, batch},
    staged_storage::stage_request,
};

const TIMEOUT_MS: u64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Owner {
    NamedProducer,
    Session,
    Key,
}

/// A cluster with one producer, each of whose batches has one record.
struct Fixture {
    cluster: ManualCluster,
    producer: ProducerId,
    /// The target of a transaction's first batch.
    begin: StageTarget,
    next: u64,
}

impl Fixture {
    fn new(owner: Owner) -> Self {
        let mut cluster = ManualCluster::with_leader();
        let producer =
            if owner == Owner::Session { cluster.grant_lease(60_000) } else { cluster.open_producer("p") };
        let begin = if owner == Owner::Key {
            key_target(&mut cluster, "k")
        } else {
            StageTarget::Begin { timeout_ms: TIMEOUT_MS }
        };
        Self { cluster, producer, begin, next: 0 }
    }

    fn state(&mut self) -> &StateMachine {
        self.cluster.core(1).state()
    }

    fn stage(&mut self) {
        let owner = self.begin.owner(self.producer);
        let continues = matches!(self.begin, StageTarget::Begin { .. })
            && self.state().staging().get_by_owner(&owner).is_some();
        let target = if continues { StageTarget::Continue } else { self.begin.clone() };
        let response =
            self.cluster.call(stage_request(target, self.producer, self.next, &[Record::new("x")]));
        assert!(matches!(response, Response::Stage(_)), "{response:?}");
        self.next += 1;
    }

    /// Appends a record, which evicts all earlier batches from the deduplication window.
    fn append(&mut self) {
        let request = AppendRequest::new(batch(self.producer, self.next, "x"), Sequence(self.next));
        assert!(matches!(self.cluster.call(request.into()), Response::Append(_)));
        self.next += 1;
    }

    fn end(&mut self, action: StagedAction) {
        self.cluster.commit_ops([Op::Staged(self.begin.owner(self.producer), action)]);
    }

    /// Returns the outcome of a used sequence number. Asserts that an abort and a duplicate get matching responses.
    fn outcome(&mut self, number: u64) -> &'static str {
        let sequence = Sequence(number);
        let resolve = ResolveRequest { producer: self.producer, epoch: Epoch(1), sequence, abort: false };
        let Response::Resolve(outcome) = self.cluster.call(resolve.into()) else { panic!("not resolved") };
        assert_eq!(
            self.cluster.call(ResolveRequest { abort: true, ..resolve }.into()),
            Response::Resolve(outcome)
        );
        self.cluster.core(1).check_invariants();

        let info = self.state().producers().describe_by_id(resolve.producer).unwrap();
        assert!(
            info.batches.iter().all(|batch| batch.first != sequence || batch.outcome == outcome),
            "{info:?}"
        );
        let duplicate = self.cluster.call(append_request(self.producer, number, "x"));
        let is_in_doubt = duplicate == Response::Rejected(Rejection::SequenceInDoubt { first: sequence })
            && info.in_doubt.is_some_and(|(first, end)| (first..end).contains(&sequence));
        match (outcome, duplicate) {
            (SequenceOutcome::Staged { .. }, _) if is_in_doubt => "staged",
            (SequenceOutcome::Unknown, _) if is_in_doubt => "unknown",
            (SequenceOutcome::Aborted, Response::Rejected(Rejection::Aborted { .. })) => "aborted",
            (SequenceOutcome::Committed { .. }, _) if !is_in_doubt => "committed",
            other => panic!("the responses for {number} disagree: {other:?}"),
        }
    }

    fn outcomes<const N: usize>(&mut self, numbers: [u64; N]) -> [&'static str; N] {
        numbers.map(|number| self.outcome(number))
    }
}

fn key_target(cluster: &mut ManualCluster, key: &'static str) -> StageTarget {
    cluster.commit_ops([Op::put(key, "")]);
    let modified = cluster.core(1).state().kv().revision();
    StageTarget::Key { key: key.into(), modified, timeout_ms: TIMEOUT_MS }
}

/// Stages the sequence numbers 0 and 2, and appends 1. The deduplication window has only the last two.
fn open_transaction(owner: Owner) -> Fixture {
    let mut fixture = Fixture::new(owner);
    fixture.stage();
    fixture.append();
    fixture.stage();
    assert_eq!(fixture.outcomes([0, 1, 2]), ["staged", "committed", "staged"], "{owner:?}");
    fixture
}

#[test]
fn staged_records_get_the_outcome_of_their_transaction() {
    for owner in [Owner::NamedProducer, Owner::Session, Owner::Key] {
        for (action, outcome) in [
            (StagedAction::Commit, "committed"),
            (StagedAction::Abort, "aborted"),
            (StagedAction::Fail, "aborted"),
        ] {
            let mut fixture = open_transaction(owner);
            fixture.end(action);
            assert_eq!(fixture.outcomes([0, 1, 2]), [outcome, "committed", outcome], "{owner:?} {action:?}");
        }

        let mut expired = open_transaction(owner);
        expired.cluster.advance_ticks(2 * TIMEOUT_MS * 1000 / TICK_US);
        assert_eq!(expired.outcomes([0, 1, 2]), ["aborted", "committed", "aborted"], "{owner:?}");
    }
}

#[test]
fn reopened_producer_learns_that_its_staged_records_are_aborted() {
    for owner in [Owner::NamedProducer, Owner::Key] {
        let mut fixture = open_transaction(owner);
        let open = OpenProducerRequest {
            name: "p".into(),
            instance: Instance([0xee; 16]),
            expected_epoch: Epoch(1),
        };
        let Response::OpenProducer(info) = fixture.cluster.call(open.into()) else { panic!("not opened") };
        assert_eq!((info.aborted_count, info.in_doubt), (2, None), "{owner:?}");
        assert_eq!(fixture.outcomes([0, 1, 2]), ["aborted", "committed", "aborted"], "{owner:?}");
    }
}

#[test]
fn records_beyond_the_limit_of_staged_ranges_are_committed_only_by_the_commit() {
    for (action, expected) in
        [(StagedAction::Commit, ["committed"; 3]), (StagedAction::Abort, ["aborted", "unknown", "unknown"])]
    {
        let mut fixture = Fixture::new(Owner::NamedProducer);
        for _ in 0..258 {
            fixture.append();
            fixture.stage();
        }
        assert_eq!(fixture.outcomes([509, 513, 514, 515]), ["staged", "unknown", "committed", "staged"]);
        fixture.end(action);
        assert_eq!(fixture.outcomes([509, 513, 515]), expected);
    }
}

#[test]
fn record_of_a_second_transaction_is_unknown_if_no_staged_range_is_free() {
    let mut fixture = Fixture::new(Owner::NamedProducer);
    for _ in 0..256 {
        fixture.append();
        fixture.stage();
    }
    fixture.begin = key_target(&mut fixture.cluster, "second");
    fixture.stage();
    fixture.end(StagedAction::Abort);
    assert_eq!(fixture.outcomes([511, 512]), ["staged", "unknown"]);
}

#[test]
fn evicted_aborts_become_unknown_and_the_newest_stay_exact() {
    let mut fixture = Fixture::new(Owner::Key);
    for action in [StagedAction::Abort, StagedAction::Commit].repeat(34) {
        fixture.stage();
        fixture.end(action);
    }
    let expected = ["unknown", "unknown", "committed", "aborted", "aborted", "committed"];
    assert_eq!(fixture.outcomes([0, 2, 3, 4, 66, 67]), expected);
    fixture.append();
    assert_eq!(fixture.outcomes([0, 2, 3, 4, 66, 67]), expected);
}
