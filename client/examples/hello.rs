//! The README's program: appends two records exactly once, and prints them.

use sequor_client::{Client, Config, Record};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&Config::find()?).await?;

    // The brokers remember the name "greeting", so a second run appends nothing.
    let words = ["hello", "world"].map(|text| Record::new(text).with_topic("words"));
    client.append_once("greeting", words).await?;

    let mut tail = client.tail_topic("words", 0).await?;
    for _ in 0..2 {
        println!("{}", tail.recv().await?.text().unwrap_or_default());
    }
    Ok(client.close().await?)
}
