//! Operations that read many entries of a cold log cause no page fault in the core, and load only what they need.

use sequor_broker::core::{OutgoingResponse, RequestOrigin, StreamId};
use sequor_client::protocol::{
    AppendRequest, Epoch, GetEndRequest, KeyRange, Offset, OffsetSpec, Op, RecordFilter, Request,
    RequestMetadata, Response, RetainRequest, Revision, Sequence, SubscribeRequest, WatchQuery,
    batch::BatchBuilder,
};

use crate::{
    manual_cluster::*,
    retention::{by_age, set_rule, trim, write_checkpoint},
    topic_storage::append_to,
};

const ROUNDS: u64 = 20;
const DENSE_PER_ROUND: u64 = 10;
const END: Offset = Offset(ROUNDS * (DENSE_PER_ROUND + 1));

/// Returns a cluster with 6 MB of the topic `dense`, between which are small records of `sparse` and changes of a key.
fn cluster_with_records() -> ManualCluster {
    let mut cluster = ManualCluster::with_leader();
    let dense = cluster.open_producer("dense");
    let sparse = cluster.open_producer("sparse");
    for round in 0..ROUNDS {
        cluster.commit_ops([Op::put("key", round.to_string())]);
        cluster.call(append_to("sparse", sparse, round, 200));
        for number in 0..DENSE_PER_ROUND {
            cluster.call(append_to("dense", dense, round * DENSE_PER_ROUND + number, 30_000));
        }
    }
    cluster
}

/// Empties the leader's page cache after a pause, so that the end of its log is cold too.
fn evict_page_cache(cluster: &mut ManualCluster) {
    cluster.advance_ticks(30);
    cluster.disks[0].set_page_cache_cold(true);
}

/// Sends a request to the cold leader, and runs disk reads until `is_last` accepts a response or a delivery. Returns
/// the number of disk reads.
fn serve_cold(
    cluster: &mut ManualCluster,
    request: Request,
    mut is_last: impl FnMut(Response) -> bool,
) -> u64 {
    evict_page_cache(cluster);
    let caller = RequestOrigin { stream: StreamId(99), ..RequestOrigin::default() };
    let metadata = RequestMetadata { timeout_ms: 1000, ..RequestMetadata::default() };
    let now = cluster.now;
    cluster.core(1).handle_request(now, caller, &metadata, request);

    let mut disk_reads = 0;
    loop {
        cluster.run_until_idle();
        let core = cluster.core(1);
        if let Some(OutgoingResponse { response, .. }) =
            core.poll_response().or_else(|| core.poll_subscriber_delivery(256 << 10))
        {
            assert!(!matches!(response, Response::Rejected(_)), "{response:?}");
            core.handle_delivery_consumed(caller.stream, caller.id);
            if is_last(response) {
                core.handle_stream_closed(caller.stream);
                assert_eq!(cluster.disks[0].cold_read_counters().page_faults, 0);
                assert!(disk_reads > 0);
                return disk_reads;
            }
        } else {
            let task = core.poll_disk_read().expect("a request without a response waits for the disk");
            core.handle_disk_read(&task.run());
            disk_reads += 1;
        }
    }
}

/// Reads from offset 0 to `end`. Returns the numbers of batches and of disk reads.
fn subscribe_cold(cluster: &mut ManualCluster, filter: RecordFilter, end: Offset) -> (u64, u64) {
    let mut batches = 0;
    let disk_reads = serve_cold(cluster, SubscribeRequest::filtered(Offset(0), filter).into(), |response| {
        let Response::Delivery(delivery) = response else { return false };
        batches += delivery.batches().count() as u64;
        delivery.next == end
    });
    (batches, disk_reads)
}

#[test]
fn scans_and_dense_topics_read_ahead_and_a_sparse_topic_does_not() {
    let mut cluster = cluster_with_records();
    let dense_batches = ROUNDS * DENSE_PER_ROUND;
    for (filter, end, expected) in [
        (RecordFilter::default(), END, END.0),
        (RecordFilter { keys: Some("absent".into()), ..RecordFilter::default() }, END, 0),
        (RecordFilter::topic("dense"), Offset(dense_batches), dense_batches),
    ] {
        let (batches, disk_reads) = subscribe_cold(&mut cluster, filter, end);
        assert_eq!(batches, expected);
        assert!(disk_reads <= 20, "{disk_reads} disk reads for {batches} batches");
    }

    assert_eq!(subscribe_cold(&mut cluster, RecordFilter::topic("sparse"), Offset(ROUNDS)).0, ROUNDS);
    let loaded_bytes = cluster.disks[0].cold_read_counters().loaded_bytes;
    assert!(loaded_bytes <= ROUNDS * 2 * 4096, "{loaded_bytes}");
}

#[test]
fn watches_and_searches_cause_no_page_fault() {
    let mut cluster = cluster_with_records();
    let mut changes = 0;
    let watch = WatchQuery::new(KeyRange::one("key")).since(Revision(2));
    serve_cold(&mut cluster, watch.into(), |response| {
        if let Response::Changes(batch) = response {
            changes += batch.items.len() as u64;
        }
        changes == ROUNDS
    });

    for at in [OffsetSpec::Time(0), OffsetSpec::Offset(Offset(END.0 - 2))] {
        let request = Request::GetEnd(GetEndRequest { at, topic: None });
        cluster.disks[0].set_page_cache_cold(false);
        let warm = cluster.call(request.clone());
        serve_cold(&mut cluster, request, |response| response == warm);
    }
}

#[test]
fn rebatched_retry_causes_no_page_fault() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("producer");
    let filler = cluster.open_producer("filler");
    let mut batch = BatchBuilder::new();
    for sequence in 0..8 {
        cluster.call(append_request(producer, sequence, "value"));
        cluster.call(append_request(filler, sequence, &"x".repeat(200_000)));
        batch.push_value(None, b"value", 0).unwrap();
    }

    let batch = batch.seal(producer, Epoch(1), Sequence(0));
    let retry = AppendRequest::new(batch, Sequence(0));
    serve_cold(&mut cluster, retry.into(), |response| offset_of(&response) == (Offset(0), true));
}

#[test]
fn deleting_segments_and_starting_a_scrub_cause_no_page_fault() {
    let mut cluster = cluster_with_records();
    set_rule(&mut cluster, "", by_age(0));
    trim(&mut cluster, END.0);
    let oldest = Some(cluster.core(1).state().kv().revision());
    cluster.call(RetainRequest { oldest, history_ms: None, history_bytes: None }.into());
    evict_page_cache(&mut cluster);
    (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
    assert!(cluster.core(1).log().first_index() > 1);
    drop(cluster.core(1).log().scrubber());
    assert_eq!(cluster.disks[0].cold_read_counters().page_faults, 0);
}

#[test]
fn follower_replicates_while_the_entries_to_apply_wait_for_the_disk() {
    let mut cluster = cluster_with_records();
    cluster.advance_ticks(30);
    cluster.cores[2] = restart(&cluster.disks[2], 3, &genesis());
    cluster.disks[2].set_page_cache_cold(true);
    cluster.partitioned_broker = Some(2);
    cluster.commit_ops([Op::put("key", "needs broker 3 for a quorum")]);
    assert_eq!(cluster.core(3).end_offset(), Offset(0));

    while let Some(task) = cluster.core(3).poll_disk_read() {
        cluster.core(3).handle_disk_read(&task.run());
        cluster.run_until_idle();
    }
    assert_eq!(cluster.core(3).end_offset(), END);
    assert_eq!(cluster.disks[2].cold_read_counters().page_faults, 0);
}
