//! Prints a topic and then follows its new records, even across leader changes.
//!
//! ```text
//! cargo run --example tail -- invoices
//! ```

use std::error::Error;

use sequor_client::{Client, Config, RecordFilter};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let topic = std::env::args().nth(1).ok_or("usage: tail TOPIC")?;
    let client = Client::connect(&Config::find()?).await?;
    let bounds = client.bounds(Some(&topic)).await?;

    let mut tail = client.tail_from_earliest(bounds.first..bounds.end, RecordFilter::topic(topic)).await?;
    while let Some(record) = tail.next().await {
        let record = record?;
        println!("{}\t{}\t{}", record.offset, record.producer, record.text().unwrap_or("(not text)"));
    }
    Ok(client.close().await?)
}
