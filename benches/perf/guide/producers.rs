//! The ways to append records. A measurement counts records for `send`, and otherwise calls.

use std::time::Instant;

use sequor_client::{Compare, Op, Producer, Transaction};

use crate::{
    Workload,
    load::{Error, Measurement, Order, Result, Run, check},
};

pub(crate) const SEQUENTIAL: &[Workload] = &[
    ("send-1-topic", |run| Box::pin(send(run, 1))),
    ("send-2-topics", |run| Box::pin(send(run, 2))),
    ("send-100-topics", |run| Box::pin(send(run, 100))),
    ("elected-send", |run| Box::pin(elected_send(run))),
    ("staged-append", |run| Box::pin(staged_append(run))),
];

pub(crate) const CONCURRENT: &[Workload] = &[
    ("append", |run| Box::pin(append(run))),
    ("append-batch", |run| Box::pin(append_batch(run))),
    ("append-once", |run| Box::pin(append_once(run))),
    ("record-once", |run| Box::pin(record_once(run))),
    ("begin-commit", |run| Box::pin(begin_commit(run))),
];

/// Sends to the topics in turn, and flushes.
async fn send_in_turn(run: &Run, producer: &Producer, topics: &[String]) -> Result<Measurement> {
    let started = Instant::now();
    let mut count = 0;
    for topic in topics.iter().cycle().take_while(|_| started.elapsed() < run.duration) {
        drop(producer.send(Order::record(count, topic)?).await?);
        count += 1;
    }
    producer.flush().await?;
    Ok(Measurement { count, elapsed: started.elapsed() })
}

async fn send(run: Run, topic_count: u64) -> Result<Measurement> {
    let topics: Vec<_> = (0..topic_count).map(|number| format!("{}/{number}", run.name)).collect();
    let before = run.client.bounds(None).await?.end;
    let measured = send_in_turn(&run, &run.producer().await?, &topics).await?;

    let end = run.client.bounds(None).await?.end;
    let mut tail = run.client.tail_topic(format!("{}/*", run.name), before).await?;
    let mut count = 0;
    while let Some(record) = tail.next_before(end).await? {
        check("the next order in the log", record.json::<Order<'_>>()?.number(), count)?;
        count += 1;
    }
    check("the number of records", count, measured.count)?;
    Ok(measured)
}

async fn elected_send(run: Run) -> Result<Measurement> {
    let candidate = run.client.elected_producer(run.name.as_str());
    let started = Instant::now();
    let import = candidate.run(async |producer, mut next| {
        while started.elapsed() < run.duration {
            drop(producer.send(Order::record(next, &run.name)?).await?);
            next += 1;
        }
        Ok::<_, Error>(next)
    });
    let count = import.await?;
    run.check_topic(&run.name, 1, Measurement { count, elapsed: started.elapsed() }).await
}

/// Imports records in transactions of 100,000.
async fn staged_append(run: Run) -> Result<Measurement> {
    let producer = run.producer().await?;
    let started = Instant::now();
    let mut count = 0;
    while started.elapsed() < run.duration {
        let mut import = producer.begin().await?;
        for _ in 0..100_000 {
            import.append(Order::record(count, &run.name)?).await?;
            count += 1;
        }
        import.commit().await?;
    }
    run.check_topic(&run.name, 1, Measurement { count, elapsed: started.elapsed() }).await
}

async fn append(run: Run) -> Result<Measurement> {
    let producer = run.producer().await?;
    let calls = run.repeat(async move |run, _, number| {
        producer.append(Order::record(number, &run.name)?).await?;
        Ok(())
    });
    run.check_topic(&run.name, 1, calls.await?).await
}

async fn append_batch(run: Run) -> Result<Measurement> {
    let producer = run.producer().await?;
    let calls = run.repeat(async move |run, _, number| {
        let order = Order::record(number, &run.name)?;
        producer.append_batch([order.clone(), order]).await?;
        Ok(())
    });
    run.check_topic(&run.name, 2, calls.await?).await
}

/// Each call has a new producer name.
async fn append_once(run: Run) -> Result<Measurement> {
    let calls = run.repeat(async |run, _, number| {
        let order = Order::record(number, &run.name)?;
        run.client.append_once(format!("{}/{number}", run.name), [order]).await?;
        Ok(())
    });
    run.check_topic(&run.name, 1, calls.await?).await
}

async fn record_once(run: Run) -> Result<Measurement> {
    let producer = run.producer().await?;
    let calls = run.repeat(async move |run, _, number| {
        let key = format!("{}/{number}", run.name);
        let transaction = Transaction::new()
            .when(Compare::absent(&key))
            .then(Op::put(&key, ""))
            .append(&Order::record(number, &run.name)?)?;
        producer.transact(transaction).await?;
        Ok(())
    });
    run.check_topic(&run.name, 1, calls.await?).await
}

/// Staged transactions of one record, on a shared producer.
async fn begin_commit(run: Run) -> Result<Measurement> {
    let producer = run.producer().await?;
    let calls = run.repeat(async move |run, _, number| {
        let mut transaction = producer.begin().await?;
        transaction.append(Order::record(number, &run.name)?).await?;
        transaction.commit().await?;
        Ok::<_, Error>(())
    });
    run.check_topic(&run.name, 1, calls.await?).await
}
