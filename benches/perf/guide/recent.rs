//! The workloads that need a recent API. To compile the benchmark in a commit without it, replace this file by:
//!
//! ```text
//! pub(crate) const SEQUENTIAL: &[crate::Workload] = &[];
//! pub(crate) const CONCURRENT: &[crate::Workload] = &[];
//! ```

use std::time::Instant;

use sequor_client::{CasBackoff, Offset, Record, TailRecord, Transaction};
use tokio::time::sleep;

use crate::{
    Workload,
    consumers::invoice,
    load::{Error, Measurement, Result, Run, check},
};

/// The number of events after which an entity is replaced by a new one.
const EVENTS_PER_ENTITY: u64 = 20;

pub(crate) const SEQUENTIAL: &[Workload] = &[("handler-loop", |run| Box::pin(handler_loop(run)))];
pub(crate) const CONCURRENT: &[Workload] =
    &[("entities", |run| Box::pin(entities(run))), ("modify-one-key", |run| Box::pin(modify_one_key(run)))];

/// The same work as `commit-each`: one invoice for each order.
async fn handler_loop(run: Run) -> Result<Measurement> {
    let backlog = run.write_backlog(300_000).await?;
    let invoices = format!("{}-invoices", run.name);
    let started = Instant::now();
    let group = run.client.consumer(&run.name).topic(&run.name);
    let billing = group.handler_loop().until_offset(Offset(backlog)).until(sleep(run.duration));
    let summary = billing.run(async |order: TailRecord| Ok([invoice(&order, &invoices)])).await?;
    run.check_topic(&invoices, 1, Measurement { count: summary.processed, elapsed: started.elapsed() }).await
}

/// Each call loads an entity of its caller, and appends an event if the entity is unchanged.
async fn entities(run: Run) -> Result<Measurement> {
    let before = run.client.bounds(None).await?.end;
    let calls = run.repeat(async |run, caller, number| {
        let topic = format!("{}/{caller}/{}", run.name, number / (run.callers * EVENTS_PER_ENTITY));
        let mut backoff = CasBackoff::new(&run.client);
        loop {
            let account = run.client.load_topic(&topic).await?;
            let event = Record::json(&account.records.len())?.with_topic(&topic);
            let append = Transaction::new().when(account.unchanged()).append(&event)?;
            if run.client.kv().transact(append).await?.failed_compare.is_none() {
                return Ok(());
            }
            backoff.sleep_after_conflict().await?;
        }
    });
    let measured = calls.await?;
    check("the number of events", run.client.bounds(None).await?.end.0 - before.0, measured.count)?;
    Ok(measured)
}

/// The same work as `cas-one-key`: each call increments one counter.
async fn modify_one_key(run: Run) -> Result<Measurement> {
    let calls = run.repeat(async |run, _, _| {
        let kv = run.client.kv();
        let modified = kv.modify(run.name.clone(), |old| {
            let count: u64 = old.map_or(Ok(0), serde_json::from_slice)?;
            Ok::<_, Error>((count + 1).to_string())
        });
        modified.await?;
        Ok(())
    });
    let measured = calls.await?;
    check("the counter", run.client.kv().add(run.name.clone(), 0).await?, measured.count)?;
    Ok(measured)
}
