//! An elected producer and an exactly-once consumer.

use sequor_client::{Client, Config, ElectionError, Record};

const ORDERS: u64 = 1000;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&Config::find()?).await?;

    // One process is elected. `next` counts the records of all earlier leaders.
    let shop = client.elected_producer("shop");
    shop.run(async |producer, next| {
        for first in (next..ORDERS).step_by(10) {
            let batch = (first..ORDERS.min(first + 10))
                .map(|n| Record::new(format!("order {n}")).with_topic("orders"));
            producer.append_batch(batch).await?;
        }
        Ok::<_, ElectionError>(())
    })
    .await?;

    // The invoices and the consumer offset are committed in one transaction.
    // The consumer waits for more orders until the process is stopped.
    let billing = client.consumer("billing").topic("orders").handler_loop();
    billing
        .run(async |order| {
            let invoice = format!("invoice for {}", order.text().unwrap_or_default());
            Ok([Record::new(invoice).with_topic("invoices")])
        })
        .await?;
    Ok(())
}
