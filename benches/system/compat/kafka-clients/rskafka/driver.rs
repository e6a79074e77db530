//! rskafka, which has neither an idempotent producer nor groups. It always sends `acks=all`.

use std::{env, error::Error, io};

use rskafka::{
    client::{
        ClientBuilder,
        partition::{Compression, PartitionClient, UnknownTopicHandling},
    },
    record::Record,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let name = env::var("NAME")?;
    let brokers = env::var("KAFKA_BROKERS")?;
    let builder = ClientBuilder::new(brokers.split(',').map(String::from).collect());
    let client = builder.client_id(name.as_str()).build().await?;
    let partition = client.partition_client(name, 0, UnknownTopicHandling::Retry).await?;
    if env::args().any(|it| it == "produce") { produce(partition).await } else { consume(partition).await }
}

async fn produce(partition: PartitionClient) -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lines() {
        let timestamp = chrono::Utc::now();
        let record =
            |value: &str| Record { key: None, value: Some(value.into()), headers: [].into(), timestamp };
        let result =
            partition.produce(line?.split(' ').map(record).collect(), Compression::NoCompression).await;
        println!("{}", result.inspect_err(|error| eprintln!("{error}")).map_or(0, |offsets| offsets.len()));
    }
    Ok(())
}

async fn consume(partition: PartitionClient) -> Result<(), Box<dyn Error>> {
    let mut next = 0;
    loop {
        let result = partition.fetch_records(next, 1..1 << 20, 500).await;
        for found in result.inspect_err(|error| eprintln!("{error}")).unwrap_or_default().0 {
            println!("{}", String::from_utf8(found.record.value.unwrap_or_default())?);
            next = found.offset + 1;
        }
    }
}
