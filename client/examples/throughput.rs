//! Measures ops/s against batch size, where one op is one record. Each append waits for a quorum, so the number of
//! batches per second is at most 1 / round-trip time, and the throughput grows with the batch size.
//!
//! ```text
//! cargo run --release -p sequor-client --example throughput
//! ```
//!
//! `sequor bench` is the complete benchmark.

use std::{error::Error, time::Instant};

use sequor_client::{Client, Config, Record};

const BATCHES_PER_SIZE: u32 = 100;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(&Config::find()?).await?;
    let producer = client.producer("throughput").open().await?;
    let mut written = 0;
    println!("{:>10}{:>12}{:>12}", "batch size", "batches/s", "ops/s");

    for size in [1, 10, 100, 1000] {
        let started = Instant::now();
        for _ in 0..BATCHES_PER_SIZE {
            let batch = (written..written + size)
                .map(|number| Record::new(format!("record {number}")).with_topic("throughput"));
            written += producer.append_batch(batch).await?.records;
        }
        let batches_per_s = f64::from(BATCHES_PER_SIZE) / started.elapsed().as_secs_f64();
        println!("{size:>10}{batches_per_s:>12.0}{:>12.0}", batches_per_s * f64::from(size));
    }

    println!("wrote {written} records");
    Ok(client.close().await?)
}
