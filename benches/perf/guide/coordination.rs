//! Keys, ids, locks and tasks that run once. A measurement counts calls.

use std::{cell::Cell, rc::Rc};

use sequor_client::{CasBackoff, CasResult, FenceScope, Kv};
use sequor_jobs::JobsExt as _;

use crate::{
    Workload,
    load::{Measurement, Result, Run, check},
};

pub(crate) const CONCURRENT: &[Workload] = &[
    ("put", |run| Box::pin(put(run))),
    ("get", |run| Box::pin(get(run))),
    ("cas-own-key", |run| Box::pin(cas(run, u64::MAX))),
    ("cas-one-key", |run| Box::pin(cas(run, 1))),
    ("ids-take", |run| Box::pin(take_ids(run))),
    ("ids-allocator", |run| Box::pin(allocate_ids(run))),
    ("lock-own-name", |run| Box::pin(lock(run, u64::MAX))),
    ("lock-one-name", |run| Box::pin(lock(run, 1))),
    ("once", |run| Box::pin(once(run))),
];

/// Returns the number that a key holds, or 0 if it is missing.
async fn read_number(kv: &Kv, key: &str) -> Result<u64> {
    let Some(value) = kv.get(key.to_owned()).await?.and_then(|found| found.value) else { return Ok(0) };
    Ok(serde_json::from_slice(&value)?)
}

/// Checks that the counters of the callers add up to the number of calls.
async fn check_counters(run: &Run, measured: Measurement) -> Result<Measurement> {
    let mut sum = 0;
    for caller in 0..run.callers {
        sum += read_number(&run.client.kv(), &format!("{}/{caller}/count", run.name)).await?;
    }
    check("the sum of the counters", sum, measured.count)?;
    Ok(measured)
}

async fn put(run: Run) -> Result<Measurement> {
    let counts: Vec<_> = (0..run.callers).map(|_| Cell::new(0_u64)).collect();
    let calls = run.repeat(async move |run, caller, _| {
        let count = &counts[usize::try_from(caller)?];
        count.set(count.get() + 1);
        run.client.kv().put(format!("{}/{caller}/count", run.name), count.get().to_string()).await?;
        Ok(())
    });
    check_counters(&run, calls.await?).await
}

async fn get(run: Run) -> Result<Measurement> {
    run.client.kv().put(run.name.clone(), "7").await?;
    run.repeat(async |run, _, _| check("the value", read_number(&run.client.kv(), &run.name).await?, 7)).await
}

/// Increments one of at most `keys` counters with compare-and-set.
async fn cas(run: Run, keys: u64) -> Result<Measurement> {
    let calls = run.repeat(async move |run, caller, _| {
        let key = format!("{}/{}/count", run.name, caller % keys);
        let kv = run.client.kv();
        let mut backoff = CasBackoff::new(&run.client);
        loop {
            let old = kv.get(key.clone()).await?.and_then(|found| found.value);
            let count: u64 = old.as_deref().map_or(Ok(0), serde_json::from_slice)?;
            match kv.cas(key.clone(), old, (count + 1).to_string()).await? {
                CasResult::Written { .. } => return Ok(()),
                CasResult::Conflict { .. } => backoff.sleep_after_conflict().await?,
            }
        }
    });
    check_counters(&run, calls.await?).await
}

async fn take_ids(run: Run) -> Result<Measurement> {
    let calls = run.repeat(async |run, _, _| {
        run.client.ids(run.name.as_str()).take(1000).await?;
        Ok(())
    });
    let measured = calls.await?;
    check("the next id", run.client.ids(run.name.as_str()).take(1).await?.start, 1 + 1000 * measured.count)?;
    Ok(measured)
}

async fn allocate_ids(run: Run) -> Result<Measurement> {
    let allocator = run.client.ids(run.name.as_str()).allocator(10_000);
    let last = Cell::new(0);
    run.repeat(async move |_, _, _| {
        let id = allocator.next().await?;
        check("the next id", id, last.replace(id) + 1)
    })
    .await
}

/// Increments one of at most `names` counters under its lock.
async fn lock(run: Run, names: u64) -> Result<Measurement> {
    let calls = run.repeat(async move |run, caller, _| {
        let name = format!("{}/{}", run.name, caller % names);
        let fence = FenceScope::Prefix(format!("{name}/").into());
        let lock = run.client.lock(name.as_str()).fence(fence).acquire().await?;
        lock.kv().add(format!("{name}/count"), 1).await?;
        lock.release().await?;
        Ok(())
    });
    check_counters(&run, calls.await?).await
}

async fn once(run: Run) -> Result<Measurement> {
    let executions = Rc::new(Cell::new(0));
    let counter = Rc::clone(&executions);
    let calls = run.repeat(async move |run, _, number| {
        let task = run.client.once(format!("{}/{number}", run.name));
        let done = task.run(move |_token| async move { Ok::<_, std::io::Error>(number.to_string()) }).await?;
        counter.set(counter.get() + u64::from(done.result == Some(number.to_string().into())));
        Ok(())
    });
    let measured = calls.await?;
    check("the number of correct results", executions.get(), measured.count)?;
    Ok(measured)
}
