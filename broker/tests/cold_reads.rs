//! Reads of data that is not in the page cache. A background thread reads it, and the event loop continues meanwhile.

use sequor_broker::core::{DiskReadTask, RequestOrigin, StreamId};
use sequor_client::{
    core::Transaction,
    protocol::{
        BackupChunkRequest, BackupChunkResponse, Compare, CompareOp, Epoch, KeyRange, Offset, Op, OpResult,
        ProducerId, RangeQuery, RangeRequest, Request, RequestId, RequestMetadata, Response, Sequence,
        SubscribeRequest, TransactionResult, WatchQuery,
    },
};
use sequor_wal::deserialize_entries;

use crate::manual_cluster::*;

/// A value that is too long to be stored inline in the state machine.
const VALUE: &str = "a value that is long enough to stay in the log, where it was written";

/// Returns a cluster in which no broker has `VALUE` in memory, and the producer that wrote it.
fn cluster_with_cold_value() -> (ManualCluster, ProducerId) {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("writer");
    let put = cluster.call(txn_request(Transaction::new().then(Op::put("key", VALUE)), producer, 0));
    assert!(matches!(put, Response::Txn(_)), "{put:?}");

    // The most recent writes count as cached, so push the value out with more data.
    let filler = cluster.open_producer("filler");
    for first in 0..10 {
        cluster.call(append_request(filler, first, &"x".repeat(900_000)));
    }
    cluster.disks.iter().for_each(|disk| disk.set_page_cache_cold(true));
    cluster.run_until_idle();
    (cluster, producer)
}

fn range_request(key: &'static str) -> Request {
    Request::Range(RangeRequest { query: RangeQuery::new(KeyRange::one(key)), history: false })
}

fn txn_request(transaction: Transaction, producer: ProducerId, first: u64) -> Request {
    Request::Txn(transaction.into_request(producer, Epoch(1), Sequence(first)))
}

/// Takes all disk reads that broker 1 has requested.
fn pending_disk_reads(cluster: &mut ManualCluster) -> Vec<DiskReadTask> {
    std::iter::from_fn(|| cluster.core(1).poll_disk_read()).collect()
}

fn has_value(response: &Response) -> bool {
    let items = match response {
        Response::Range(ranged) => &ranged.page.items,
        Response::Txn(TransactionResult { results, .. }) => match &results[..] {
            [OpResult::Get(selection)] => &selection.items,
            _ => return false,
        },
        _ => return false,
    };
    items.len() == 1 && items[0].value.as_deref() == Some(VALUE.as_bytes())
}

#[test]
fn cold_read_waits_for_the_disk_without_blocking_other_reads() {
    let (mut cluster, _) = cluster_with_cold_value();
    let cold = cluster.send(range_request("key"));
    cluster.run_until_idle();
    assert_eq!(cluster.poll_response(), None);
    assert!(matches!(cluster.call(range_request("other")), Response::Range(_)));
    let disk_reads = pending_disk_reads(&mut cluster);
    assert_eq!(disk_reads.len(), 1);

    // The value is always evicted again, so after a few attempts the broker falls back to a blocking read.
    let mut completion = disk_reads[0].run();
    let response = loop {
        cluster.disks[0].set_page_cache_cold(true);
        cluster.core(1).handle_disk_read(&completion);
        cluster.run_until_idle();
        match cluster.poll_response() {
            Some(response) => break response,
            None => completion = pending_disk_reads(&mut cluster)[0].run(),
        }
    };
    assert_eq!(response.0, cold);
    assert!(has_value(&response.1), "{response:?}");
}

fn run_disk_reads(cluster: &mut ManualCluster) {
    let disk_reads = pending_disk_reads(cluster);
    assert!(!disk_reads.is_empty(), "there is neither a disk read nor a response");
    disk_reads.iter().for_each(|disk_read| cluster.core(1).handle_disk_read(&disk_read.run()));
    cluster.run_until_idle();
}

#[test]
fn transaction_comparing_a_cold_value_keeps_its_order_within_its_producer() {
    let (mut cluster, producer) = cluster_with_cold_value();
    let same = Compare::Value(KeyRange::one("key"), CompareOp::Equal, VALUE.into());
    let compared =
        cluster.send(txn_request(Transaction::new().when(same).then(Op::put("key", "short")), producer, 1));
    let next =
        cluster.send(txn_request(Transaction::new().then(Op::delete(KeyRange::one("key"))), producer, 2));
    cluster.run_until_idle();
    assert_eq!(cluster.poll_response(), None);

    // Another producer is not blocked by the pending disk read.
    let other = cluster.open_producer("other");
    assert!(matches!(cluster.call(append_request(other, 0, "x")), Response::Append(_)));

    let mut responses = Vec::new();
    while responses.len() < 2 {
        run_disk_reads(&mut cluster);
        responses.extend(std::iter::from_fn(|| cluster.poll_response()));
    }

    let has_failed_compare = |response: &Response| match response {
        Response::Txn(TransactionResult { failed_compare: has_failed_compare, .. }) => {
            has_failed_compare.is_some()
        }
        other => panic!("rejected: {other:?}"),
    };
    let answered: Vec<_> =
        responses.iter().map(|(id, response)| (*id, has_failed_compare(response))).collect();
    assert_eq!(answered, [(compared, false), (next, false)]);
}

#[test]
fn transaction_waiting_for_a_cold_value_is_rejected_on_leader_change() {
    let (mut cluster, producer) = cluster_with_cold_value();
    let get =
        txn_request(Transaction::new().then(Op::get(RangeQuery::new(KeyRange::one("key")))), producer, 1);
    let request_id = cluster.send(get);
    cluster.run_until_idle();
    assert_eq!(cluster.poll_response(), None);

    let now = cluster.now;
    cluster.core(1).transfer_leadership(now);
    cluster.run_until_idle();
    assert!(!cluster.core(1).is_leader());
    let (id, response) = cluster.poll_response().expect("the former leader cannot evaluate the request");
    assert!(id == request_id && matches!(response, Response::Rejected(_)), "{response:?}");
}

#[test]
fn lagging_follower_gets_cold_entries_without_blocking_the_leader() {
    let mut cluster = ManualCluster::with_leader();
    let writer = cluster.open_producer("writer");
    cluster.partitioned_broker = Some(3);
    for first in 0..40 {
        cluster.call(append_request(writer, first, &"x".repeat(900_000)));
    }

    cluster.advance_ticks(20);
    cluster.disks[0].set_page_cache_cold(true);
    cluster.partitioned_broker = None;
    cluster.advance_ticks(30);
    assert!(
        cluster.core(1).is_leader() && cluster.core(3).end_offset() < Offset(30),
        "the start of the log is not in memory"
    );

    while cluster.core(3).end_offset() < Offset(40) {
        cluster.advance_ticks(3);
        if cluster.core(3).end_offset() < Offset(40) {
            run_disk_reads(&mut cluster);
        }
    }
    assert_eq!(cluster.disks[0].cold_read_counters().page_faults, 0);
}

#[test]
fn tails_and_watches_wait_for_cold_data_and_miss_nothing() {
    let (mut cluster, _) = cluster_with_cold_value();
    let requests = [
        Request::Subscribe(SubscribeRequest::all(Offset(0))),
        Request::Watch(WatchQuery::new(KeyRange::one("key")).with_snapshot()),
    ];

    for (session, request) in (10..).zip(requests) {
        let caller =
            RequestOrigin { stream: StreamId(session), id: RequestId(1), ..RequestOrigin::default() };
        let now = cluster.now;
        cluster.core(1).handle_request(
            now,
            caller,
            &RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() },
            request,
        );
    }

    cluster.run_until_idle();
    std::iter::from_fn(|| cluster.poll_response()).for_each(drop);
    (10..12).for_each(|session| cluster.core(1).handle_delivery_consumed(StreamId(session), RequestId(1)));

    let mut records = 0;
    let mut changes = 0;
    while records < 10 || changes == 0 {
        match cluster.core(1).poll_subscriber_delivery(1 << 20).map(|reply| (reply.caller, reply.response)) {
            Some((caller, Response::Delivery(delivery))) => {
                records = delivery.next.0;
                cluster.core(1).handle_delivery_consumed(caller.stream, caller.id);
            }
            Some((caller, Response::Changes(watch_changes))) => {
                changes += watch_changes
                    .items
                    .iter()
                    .filter(|item| item.current.value.as_deref() == Some(VALUE.as_bytes()))
                    .count();
                cluster.core(1).handle_delivery_consumed(caller.stream, caller.id);
            }
            Some((_, other)) => panic!("{other:?}"),
            None => run_disk_reads(&mut cluster),
        }
    }
    assert_eq!((records, changes), (10, 1));
}

#[test]
fn backup_chunks_are_read_in_the_background_one_at_a_time() {
    let (mut cluster, _) = cluster_with_cold_value();
    let send_request = |cluster: &mut ManualCluster, from| {
        cluster.send(Request::BackupChunk(BackupChunkRequest::Log { from, until: u64::MAX }))
    };
    let request_ids = [send_request(&mut cluster, 1), send_request(&mut cluster, 8)];
    cluster.run_until_idle();

    let mut responses = Vec::new();
    for _ in request_ids {
        assert_eq!(cluster.poll_response(), None);
        let copy_job = cluster.core(1).poll_backup_read().expect("there is a chunk to read");
        assert!(cluster.core(1).poll_backup_read().is_none(), "one at a time");
        assert!(
            matches!(cluster.call(range_request("other")), Response::Range(_)),
            "other reads are not blocked"
        );
        let now = cluster.now;
        cluster.core(1).handle_backup_read(now, copy_job.run());
        responses.extend(cluster.poll_response());
    }

    let log = cluster.core(1).log();
    for ((id, response), (request_id, from)) in responses.into_iter().zip(request_ids.into_iter().zip([1, 8]))
    {
        let Response::BackupChunk(BackupChunkResponse::Log(chunk)) = response else { panic!("{response:?}") };
        let before = log.entry_id(from - 1).unwrap().unwrap();
        let entries = deserialize_entries(before, &chunk.entries).unwrap();
        assert_eq!((id, chunk.term, chunk.chain), (request_id, before.term, before.chained_crc));
        assert!(chunk.next > from && chunk.entries.len() <= 1 << 20, "{} bytes", chunk.entries.len());
        assert_eq!(entries, log.entries(from, chunk.next, u64::MAX).unwrap());
    }
}
