//! A well-behaved client that checks the broker's health between invalid inputs.

use sequor_broker::testing::Cluster;
use sequor_client::{Client, Producer, Record, Tail, protocol::Offset};

/// A well-behaved client with a producer and a tail. `end_offset` is the expected end offset.
pub(crate) struct Canary {
    pub(crate) client: Client,
    pub(crate) producer: Producer,
    tail: Tail,
    pub(crate) end_offset: u64,
}

impl Canary {
    pub(crate) async fn new(cluster: &Cluster) -> Self {
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let producer = client.producer("good").open().await.unwrap();
        let tail = client.tail(Offset(0)).await.unwrap();
        Self { client, producer, tail, end_offset: 0 }
    }

    /// Connects a new client and reads one record.
    pub(crate) async fn assert_new_client_can_read(cluster: &Cluster) {
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.tail(Offset(0)).await.unwrap().recv().await.unwrap();
    }

    /// Appends one record, and asserts that it is read back at the expected offset.
    pub(crate) async fn assert_served_after(&mut self, case: &str) {
        let value = format!("after {case}");
        let receipt = self.producer.append(Record::new(value.clone())).await;
        let receipt = receipt.unwrap_or_else(|error| panic!("after {case}: {error:?}"));
        assert_eq!(receipt.first_offset, Offset(self.end_offset), "after {case}");
        self.end_offset += 1;
        let read = self.tail.recv().await.unwrap();
        assert_eq!((read.offset, read.value), (receipt.first_offset, Some(value.into())));
    }

    /// Skips a record that another producer has written.
    pub(crate) async fn skip_foreign_record(&mut self) {
        self.tail.recv().await.unwrap();
    }

    /// Reads the whole log again, and asserts that it has every record exactly once.
    pub(crate) async fn assert_nothing_lost(&self) {
        let mut tail = self.client.tail(Offset(0)).await.unwrap();
        for offset in 0..self.end_offset {
            assert_eq!(tail.recv().await.unwrap().offset, Offset(offset));
        }
        assert_eq!(self.client.end().await.unwrap().end, Offset(self.end_offset));
    }
}
