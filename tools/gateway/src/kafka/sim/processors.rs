//! Two members of a group write a numbered invoice for each order. They stall, crash, and lose their connections.
//!
//! The number is state: a new owner restores it from the end offset of the invoices, before it reads the committed
//! offset of the orders. Kafka Streams uses the same order.

use std::{collections::BTreeMap, time::Duration};

use kafka_protocol::{ResponseError::*, protocol::StrBytes};
use sequor_client::{Record, protocol::partition::topic_name};
use tokio::time::{Instant, sleep};

use super::{
    CheckResult,
    channel::{Result, is_retriable},
    consumer::{Consumer, SESSION_TIMEOUT, create_topic, stored_values},
    producer::Producer,
    world::World,
};

const FAULT_DURATION: Duration = Duration::from_secs(60);
/// The default of Java's client and of librdkafka.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const PARTITION_COUNT: u32 = 2;
const ORDERS_PER_PARTITION: i64 = 20;

fn invoices_for(orders: &str) -> String {
    orders.replace("orders", "invoices")
}

/// The state for one partition of the orders.
struct Task {
    position: i64,
    invoice_count: i64,
}

struct Processor<'a> {
    world: &'a World,
    consumer: Consumer<'a>,
    /// When the member sent its last heartbeat that the coordinator has accepted.
    heartbeat_at: Option<Instant>,
}

impl Processor<'_> {
    /// Runs until a violation.
    async fn run(world: &World, name: &str, partitions: &[String]) -> String {
        let mut processor =
            Processor { world, consumer: Consumer::new(world, "billing"), heartbeat_at: None };
        loop {
            let mut producer = Producer::start(world, name).await;
            let Err(error) = processor.process_assignment(&mut producer, partitions).await;
            match error {
                UnknownMemberId => {
                    let idle_time = processor.heartbeat_at.take().map(|at| at.elapsed());
                    if let Some(idle_time) = idle_time.filter(|it| *it < SESSION_TIMEOUT) {
                        return format!("EVICTED: {name}, {idle_time:?} after its heartbeat");
                    }
                    processor.consumer.membership.id = StrBytes::default();
                }
                RebalanceInProgress | IllegalGeneration | ProducerFenced | InvalidProducerEpoch => {}
                _ => return format!("UNEXPECTED ERROR: {name} got {error:?}"),
            }
        }
    }

    /// Joins the group, and processes orders until a request fails.
    async fn process_assignment(
        &mut self,
        producer: &mut Producer<'_>,
        partitions: &[String],
    ) -> Result<std::convert::Infallible> {
        let mut tasks = BTreeMap::new();
        for partition in self.consumer.join(partitions).await? {
            let invoice_count = self.consumer.end_offset(&invoices_for(&partition)).await;
            let position = self.consumer.committed_offset(&partition).await.max(0);
            tasks.insert(partition, Task { position, invoice_count });
        }

        loop {
            self.heartbeat().await?;
            let next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            if self.world.fault_chance(20) {
                self.consumer.to_group.disconnect();
            }
            while Instant::now() < next_heartbeat {
                for (partition, task) in tasks.iter_mut().filter(|(_, it)| it.position < ORDERS_PER_PARTITION)
                {
                    self.process_order(producer, partition, task).await?;
                }
                sleep(self.world.random_ms(500..2000)).await;
            }
        }
    }

    async fn heartbeat(&mut self) -> Result<()> {
        loop {
            let sent_at = Instant::now();
            match self.consumer.heartbeat_once().await {
                Err(error) if is_retriable(error) => sleep(self.world.random_ms(10..60)).await,
                result => return result.map(|()| self.heartbeat_at = Some(sent_at)),
            }
        }
    }

    async fn process_order(
        &mut self,
        producer: &mut Producer<'_>,
        partition: &str,
        task: &mut Task,
    ) -> Result<()> {
        let orders = self.consumer.fetch(partition, task.position).await;
        let Some(order) = orders.first() else { return Ok(()) };
        let invoices = &invoices_for(partition);
        let invoice = &format!("invoice {} for {order}", task.invoice_count);
        producer.add_partition(invoices).await?;
        producer.produce(invoices, invoice, 0).await?;
        self.maybe_stall(2).await;
        producer.send_offset(&self.consumer.membership, partition, task.position + 1).await?;
        self.maybe_stall(8).await;
        if self.world.fault_chance(2) {
            // The process crashes, and forgets its membership.
            self.heartbeat_at = None;
            self.consumer.to_group.disconnect();
            return Err(UnknownMemberId);
        }
        producer.end_transaction(true).await?;
        task.position += 1;
        task.invoice_count += 1;
        Ok(())
    }

    /// Sometimes stalls for long enough that another member takes over.
    async fn maybe_stall(&self, percent: usize) {
        if self.world.fault_chance(percent) {
            sleep(SESSION_TIMEOUT + self.world.random_ms(0..12_000)).await;
        }
    }
}

pub(super) async fn run(world: &World) -> CheckResult {
    let partitions: &Vec<_> = &(0..PARTITION_COUNT).map(|number| topic_name("orders", number)).collect();
    create_topic(world, "orders", PARTITION_COUNT.cast_signed(), "delete").await;
    create_topic(world, "invoices", PARTITION_COUNT.cast_signed(), "delete").await;
    let input = world.native.producer("input").open().await.unwrap();
    for partition in partitions {
        for number in 0..ORDERS_PER_PARTITION {
            input
                .append(Record::new(format!("order {number}")).with_topic(partition.as_str()))
                .await
                .unwrap();
        }
    }

    let all_committed = async {
        world.inject_faults(FAULT_DURATION).await;
        let mut monitor = Consumer::new(world, "billing");
        for partition in partitions {
            while monitor.committed_offset(partition).await < ORDERS_PER_PARTITION {
                sleep(Duration::from_secs(1)).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = all_committed => {}
        violation = Processor::run(world, "first", partitions) => return Err(violation),
        violation = Processor::run(world, "second", partitions) => return Err(violation),
    }

    let expected: Vec<_> =
        (0..ORDERS_PER_PARTITION).map(|it| format!("invoice {it} for order {it}")).collect();
    for partition in partitions {
        let invoices = stored_values(world, &invoices_for(partition)).await;
        if invoices != expected {
            return Err(format!("WRONG RESULT: {partition} has {invoices:?}"));
        }
    }
    Ok(())
}
