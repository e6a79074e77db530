//! The ways to read a backlog. A measurement counts records, and includes the time to join a group.

use std::{
    num::NonZeroU32,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use sequor_client::{Consumer, Record, TailRecord};
use tokio::{sync::Notify, time::timeout};

use crate::{
    Workload,
    load::{KEYS, Measurement, Order, Result, Run, check},
};

pub(crate) const SEQUENTIAL: &[Workload] = &[
    ("commit-each", |run| Box::pin(commit_results(run, 1, 5000))),
    ("commit-batch", |run| Box::pin(commit_results(run, 500, 300_000))),
    ("group-1-partition", |run| Box::pin(partitioned_group(run, 1))),
    ("group-32-partitions", |run| Box::pin(partitioned_group(run, 32))),
];

pub(crate) const CONCURRENT: &[Workload] = &[("tail", |run| Box::pin(tail(run)))];

pub(crate) fn invoice(order: &TailRecord, topic: &str) -> Record {
    Record::new(format!("invoice for {}", order.text().unwrap_or_default())).with_topic(topic)
}

/// Commits batches of orders with one invoice for each.
async fn commit_results(run: Run, batch_records: usize, backlog_per_second: u64) -> Result<Measurement> {
    let backlog = run.write_backlog(backlog_per_second).await?;
    let invoices = format!("{}-invoices", run.name);
    let started = Instant::now();
    let mut orders = run.client.consumer(run.name.as_str()).topic(run.name.as_str()).join().await?;
    let mut count = 0;
    while count < backlog && started.elapsed() < run.duration {
        let batch = orders.next_batch(batch_records).await?;
        orders.commit_with(&batch, batch.iter().map(|order| invoice(order, &invoices))).await?;
        count += batch.len() as u64;
    }
    run.check_topic(&invoices, 1, Measurement { count, elapsed: started.elapsed() }).await
}

/// One member commits the batches of all partitions, without results.
async fn partitioned_group(run: Run, partitions: u32) -> Result<Measurement> {
    // The group exists before its records. A new group would first count its backlog, for up to a second.
    let partitions = NonZeroU32::try_from(partitions)?;
    let group = run.client.consumer(run.name.as_str()).topic(run.name.as_str());
    drop(group.clone().join_partitioned(partitions).await?);
    let backlog = run.write_backlog(500_000).await?;

    let next_offset_by_key = Mutex::new((0..KEYS).collect::<Vec<_>>());
    let count = AtomicU64::new(0);
    let finished = Notify::new();
    let process = async |mut orders: Consumer| -> Result<()> {
        loop {
            let batch = orders.next_batch(500).await?;
            for order in &batch {
                let mut next_offsets = next_offset_by_key.lock().expect("no holder panics");
                let next = &mut next_offsets[usize::try_from(order.offset.0 % KEYS)?];
                check("the next offset of a key", order.offset.0, *next)?;
                *next += KEYS;
            }
            orders.commit(&batch).await?;
            if count.fetch_add(batch.len() as u64, Relaxed) + batch.len() as u64 == backlog {
                finished.notify_one();
            }
        }
    };

    let started = Instant::now();
    let mut measured = None;
    let shutdown = async {
        let _timed_out = timeout(run.duration, finished.notified()).await;
        measured = Some(Measurement { count: count.load(Relaxed), elapsed: started.elapsed() });
    };
    group.run_partitioned(partitions, shutdown, process).await?;
    Ok(measured.ok_or("the member has ended before its shutdown")?)
}

/// Each call reads a topic of 10,000 records for each second of the run.
async fn tail(run: Run) -> Result<Measurement> {
    let backlog = run.write_backlog(10_000).await?;
    let calls = run.repeat(async move |run, _, _| {
        let bounds = run.client.bounds(Some(&run.name)).await?;
        let mut tail = run.client.tail_topic(run.name.as_str(), bounds.first).await?;
        let mut count = 0;
        while let Some(record) = tail.next_before(bounds.end).await? {
            check("the next order", record.json::<Order<'_>>()?.number(), count)?;
            count += 1;
        }
        check("the number of records", count, backlog)
    });
    let calls = calls.await?;
    Ok(Measurement { count: calls.count * backlog, ..calls })
}
