//! Records of one producer, written and read as text.

use sequor_client::{Acknowledgement, Client, Producer, Record, protocol::Offset};

pub(crate) async fn open(client: &Client) -> Producer {
    client.producer("p").open().await.unwrap()
}

pub(crate) fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("record {number}")).collect()
}

/// Gives the library a record, and does not wait for its outcome.
pub(crate) async fn hand_over(producer: &Producer, value: impl Into<String>) -> Acknowledgement {
    producer.send(Record::new(value.into())).await.unwrap()
}

/// Appends a record and waits for it. Returns its offset.
pub(crate) async fn append(producer: &Producer, value: impl Into<String>) -> u64 {
    hand_over(producer, value).await.await.unwrap().first_offset.0
}

/// The whole log: each value and its timestamp.
pub(crate) async fn read_with_times(client: &Client) -> Vec<(String, i64)> {
    let end = client.end().await.unwrap().end;
    let mut tail = client.tail(Offset(0)).await.unwrap();
    let mut records = Vec::new();
    while let Some(read) = tail.next_before(end).await.unwrap() {
        records.push((read.text().unwrap().to_owned(), read.record.timestamp));
    }
    records
}

/// The values of the whole log.
pub(crate) async fn read(client: &Client) -> Vec<String> {
    read_with_times(client).await.into_iter().map(|(value, _)| value).collect()
}
