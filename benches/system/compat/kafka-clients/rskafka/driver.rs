//! rskafka, which has neither an idempotent producer nor groups. It always sends `acks=all`.

use std::{env, error::Error, io};

use rskafka::{
    client::{
        ClientBuilder, Credentials, SaslConfig,
        partition::{Compression, PartitionClient, UnknownTopicHandling},
    },
    record::Record,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let name = env::var("NAME")?;
    let brokers = env::var("KAFKA_BROKERS")?;
    let builder = ClientBuilder::new(brokers.split(',').map(String::from).collect());
    let login = SaslConfig::Plain(Credentials::new(name.clone(), env::var("PASSWORD")?));
    let client = builder.client_id(name.as_str()).sasl_config(login).build().await?;
    let mut partitions = Vec::new();
    for index in 0..env::var("PARTITIONS")?.parse()? {
        partitions.push(client.partition_client(&name, index, UnknownTopicHandling::Retry).await?);
    }
    if env::args().any(|it| it == "produce") {
        produce(&partitions).await
    } else {
        consume(&partitions).await
    }
}

async fn produce(partitions: &[PartitionClient]) -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lines() {
        let line = line?;
        let mut batches = vec![Vec::new(); partitions.len()];
        for value in line.split(' ') {
            batches[value.parse::<usize>()? % partitions.len()].push(value);
        }
        let timestamp = chrono::Utc::now();
        let record =
            |value: &str| Record { key: None, value: Some(value.into()), headers: [].into(), timestamp };
        for (partition, values) in partitions.iter().zip(batches) {
            let records = values.iter().copied().map(record).collect();
            if let Err(error) = partition.produce(records, Compression::NoCompression).await {
                eprintln!("{error}");
                print!("{} ", values.join(" "));
            }
        }
        println!();
    }
    Ok(())
}

async fn consume(partitions: &[PartitionClient]) -> Result<(), Box<dyn Error>> {
    let mut offsets = vec![0; partitions.len()];
    loop {
        for (partition, next) in partitions.iter().zip(&mut offsets) {
            let result = partition.fetch_records(*next, 1..1 << 20, 100).await;
            for found in result.inspect_err(|error| eprintln!("{error}")).unwrap_or_default().0 {
                println!("{}", String::from_utf8(found.record.value.unwrap_or_default())?);
                *next = found.offset + 1;
            }
        }
    }
}
