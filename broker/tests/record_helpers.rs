//! Helpers that write and read text records with one producer.

use sequor_client::{
    AckFuture, Client, Producer, Record,
    protocol::{Offset, TrimRequest},
};

pub(crate) async fn open_producer(client: &Client) -> Producer {
    client.producer("p").open().await.unwrap()
}

pub(crate) fn numbered_values(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("record {number}")).collect()
}

/// Queues a record without waiting for its acknowledgement.
pub(crate) async fn enqueue(producer: &Producer, value: impl Into<String>) -> AckFuture {
    producer.send(Record::new(value.into())).await.unwrap()
}

/// Appends a record and waits for it. Returns its offset.
pub(crate) async fn append(producer: &Producer, value: impl Into<String>) -> u64 {
    enqueue(producer, value).await.await.unwrap().first_offset.0
}

/// Returns the value and the timestamp of every record in the log.
pub(crate) async fn read_with_times(client: &Client) -> Vec<(String, i64)> {
    let end = client.end().await.unwrap().end;
    let mut tail = client.tail(Offset(0)).await.unwrap();
    let mut records = Vec::new();
    while let Some(read) = tail.next_before(end).await.unwrap() {
        records.push((read.text().unwrap().to_owned(), read.timestamp));
    }
    records
}

/// Returns the values of all records in the log.
pub(crate) async fn read_values(client: &Client) -> Vec<String> {
    read_with_times(client).await.into_iter().map(|(value, _)| value).collect()
}

/// Trims the log without regard to the consumer groups, as retention does. Returns the first readable offset.
pub(crate) async fn trim_as_retention(client: &Client, before: Offset) -> Offset {
    loop {
        let first = client.call(TrimRequest { before, reclaim_now: true }).await.unwrap().first;
        if first >= before {
            return first;
        }
    }
}
