//! Sequence numbers: duplicates with different batch boundaries, aborted sequence numbers, and retired producers.

use sequor_client::protocol::{
    AppendRequest, AppendResponse, Epoch, Offset, OffsetSpan, ProducerId, Rejection, Request, ResolveRequest,
    Response, RetireRequest, Sequence, SequenceOutcome, batch::BatchBuilder,
};

use crate::manual_cluster::*;

/// Returns an append of `values` from sequence number `first` on. The timestamps depend on the batch, so they differ in
/// a rebatched retry.
fn append_values_request(producer: ProducerId, first: u64, values: &[&str]) -> Request {
    let mut builder = BatchBuilder::new();
    for (value, at) in values.iter().zip(0..) {
        builder.push_value(None, value.as_bytes(), i64::from(values.len() as u32) * 100 + at).unwrap();
    }
    let batch = builder.seal(producer, Epoch(1), Sequence(first));
    Request::Append(AppendRequest::new(batch, Sequence(0)))
}

fn expect_append_response(response: Response) -> AppendResponse {
    match response {
        Response::Append(appended) => appended,
        other => panic!("not written: {other:?}"),
    }
}

/// Advances time, so that a heartbeat carries the commit index to the followers.
fn propagate_commit_index(cluster: &mut ManualCluster) {
    for _ in 0..6 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        (1..=3).for_each(|id| cluster.core(id).handle_tick(now));
        cluster.run_until_idle();
    }
}

fn span(offset: u64, count: u32) -> OffsetSpan {
    OffsetSpan { offset: Offset(offset), count, epoch: Epoch(1), topic_offset: None }
}

/// Returns a cluster with two producers. Sequence numbers 0 to 6 of the first are written as `ab`, `c` and `defg`, with
/// records of the second in between.
fn cluster_with_interleaved_batches() -> (ManualCluster, ProducerId) {
    let mut cluster = ManualCluster::with_leader();
    let ours = cluster.open_producer("ours");
    let others = cluster.open_producer("others");
    for request in [
        append_values_request(ours, 0, &["a", "b"]),
        append_values_request(others, 0, &["1", "2", "3"]),
        append_values_request(ours, 2, &["c"]),
        append_values_request(ours, 3, &["d", "e", "f", "g"]),
    ] {
        assert!(!expect_append_response(cluster.call(request)).duplicate);
    }
    (cluster, ours)
}

#[test]
fn rebatched_duplicates_are_recognised_at_any_position() {
    let (mut cluster, ours) = cluster_with_interleaved_batches();
    let last = cluster.core(1).status().last_index;
    for (first, values, at, rest) in [
        (0, &["a", "b", "c", "d", "e", "f", "g"][..], 0, &[span(5, 5)][..]),
        (1, &["b", "c", "d"], 1, &[span(5, 2)]),
        (0, &["a"], 0, &[]),
        (1, &["b"], 1, &[]),
        (2, &["c", "d"], 5, &[]),
        (4, &["e", "f"], 7, &[]),
        (6, &["g"], 9, &[]),
    ] {
        let again = expect_append_response(cluster.call(append_values_request(ours, first, values)));
        assert!(again.duplicate);
        assert_eq!((again.first, again.count as usize), (Offset(at), values.len()), "{values:?}");
        assert_eq!(again.rest, rest, "{values:?}");
        assert_eq!(again.end, Offset(10));
    }
    assert_eq!(cluster.core(1).status().last_index, last, "nothing was written");
}

#[test]
fn retry_with_one_different_record_is_rejected_at_any_position() {
    let (mut cluster, ours) = cluster_with_interleaved_batches();
    for (first, values, sequence, offset) in [
        (0, &["a", "X", "c"][..], 1, 1),
        (0, &["X"], 0, 0),
        (1, &["b", "c", "d", "X"], 4, 7),
        (0, &["a", "b", "c", "d", "e", "f", "X"], 6, 9),
    ] {
        let reused = Rejection::SequenceReused { first: Sequence(sequence), offset: Offset(offset) };
        assert_eq!(
            cluster.call(append_values_request(ours, first, values)),
            Response::Rejected(reused),
            "{values:?}"
        );
    }
}

#[test]
fn partly_committed_batch_reports_its_committed_prefix() {
    let (mut cluster, ours) = cluster_with_interleaved_batches();
    let partly = Rejection::PartlyCommitted { up_to: Sequence(7) };
    assert_eq!(cluster.call(append_values_request(ours, 5, &["f", "g", "h"])), Response::Rejected(partly));
}

#[test]
fn rebatched_retry_of_uncommitted_records_is_compared_after_the_commit() {
    let mut cluster = ManualCluster::with_leader();
    let ours = cluster.open_producer("ours");
    cluster.send(append_values_request(ours, 0, &["a", "b", "c"]));
    let same = cluster.send(append_values_request(ours, 0, &["a", "b"]));
    let other = cluster.send(append_values_request(ours, 1, &["b", "X"]));
    cluster.run_iteration(1);
    assert_eq!(cluster.poll_response(), None, "nothing of it is committed");

    cluster.run_until_idle();
    let mut responses: Vec<_> = std::iter::from_fn(|| cluster.poll_response()).collect();
    responses.sort_by_key(|(id, _)| *id);
    assert_eq!((responses[1].0, responses[2].0), (same, other));
    assert_eq!(expect_append_response(responses[1].1.clone()).first, Offset(0));
    let reused = Rejection::SequenceReused { first: Sequence(2), offset: Offset(2) };
    assert_eq!(responses[2].1, Response::Rejected(reused));
}

#[test]
fn many_small_batches_are_recognised_when_retried_as_one() {
    let mut cluster = ManualCluster::with_leader();
    let ours = cluster.open_producer("ours");
    let others = cluster.open_producer("others");
    let values: Vec<String> = (0..2000).map(|at| format!("{at:0100}")).collect();
    for (at, value) in (0..).zip(&values) {
        cluster.send(append_values_request(ours, at, &[value]));
        if at % 3 == 0 {
            cluster.send(append_values_request(others, at / 3, &["in between"]));
        }
        if at % 100 == 0 {
            cluster.run_until_idle();
        }
    }

    cluster.run_until_idle();
    while cluster.poll_response().is_some() {}
    let all: Vec<&str> = values.iter().map(String::as_str).collect();
    let again = expect_append_response(cluster.call(append_values_request(ours, 0, &all)));
    assert!(again.duplicate);
    let scattered: u32 = again.rest.iter().map(|span| span.count).sum();
    assert_eq!((again.first, again.count - scattered), (Offset(0), 1));
    assert_eq!(again.rest.len(), 667, "one span between any two records of the other producer");
}

#[test]
fn aborted_sequence_numbers_are_aborted_on_every_broker() {
    let (mut cluster, ours) = cluster_with_interleaved_batches();
    let resolve = |sequence, resolve| {
        Request::Resolve(ResolveRequest {
            producer: ours,
            epoch: Epoch(1),
            sequence: Sequence(sequence),
            abort: resolve,
        })
    };
    assert_eq!(cluster.call(resolve(8, false)), Response::Resolve(SequenceOutcome::Unwritten));
    assert_eq!(cluster.call(resolve(8, true)), Response::Resolve(SequenceOutcome::Aborted));
    assert_eq!(cluster.call(resolve(7, false)), Response::Resolve(SequenceOutcome::Aborted));

    let written = SequenceOutcome::Committed { offset: Some(Offset(9)), epoch: Some(Epoch(1)) };
    assert_eq!(cluster.call(resolve(6, true)), Response::Resolve(written));
    let aborted = Rejection::Aborted { first: Sequence(7), end: Sequence(9) };
    assert_eq!(cluster.call(append_values_request(ours, 7, &["h"])), Response::Rejected(aborted));
    assert_eq!(
        expect_append_response(cluster.call(append_values_request(ours, 9, &["j"]))).first,
        Offset(10)
    );

    propagate_commit_index(&mut cluster);
    let hashes: Vec<u64> = (1..=3).map(|id| cluster.core(id).state().hash()).collect();
    assert_eq!(hashes, [hashes[0]; 3]);
}

#[test]
fn retired_producer_is_rejected_on_every_broker() {
    let (mut cluster, ours) = cluster_with_interleaved_batches();
    let retire =
        Request::Retire(RetireRequest { producer: ours, epoch: Epoch(1), delete: false, if_next: None });
    let Response::Retire(retired) = cluster.call(retire.clone()) else {
        panic!("expected the producer to be retired")
    };
    assert_eq!(retired.next, Sequence(7));
    assert_eq!(cluster.call(retire), Response::Retire(retired), "retiring is idempotent");
    assert_eq!(
        cluster.call(append_values_request(ours, 0, &["a", "b"])),
        Response::Rejected(Rejection::Retired)
    );

    propagate_commit_index(&mut cluster);
    for id in 1..=3 {
        assert!(cluster.core(id).state().producers().describe("ours").unwrap().retired);
    }
}
