//! etcd driver: sends puts to the leader, over as many connections as etcd's own benchmark would use.

use std::cell::RefCell;

use bytes::Bytes;
use etcd_client::{Client, KvClient, Txn, TxnOp, WatchOptions, WatchStream};
use futures_util::future::try_join_all;

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
    records::{Ack, Reader, Writer},
};

/// Number of in-flight requests per connection, as in etcd's benchmark with 100 connections for 1,000 clients.
const REQUESTS_PER_CONNECTION: u64 = 10;
/// Maximum number of connections.
const CONNECTIONS_MAX: u64 = 100;
/// The prefix of the keys that hold single records.
const RECORD_PREFIX: &str = "records/";
/// Number of keys that single records overwrite in turn. A watch reports every put.
const RECORD_KEYS: usize = 1000;

/// Connections to the leader.
pub(crate) struct Etcd {
    pub(crate) leader: String,
    clients: Vec<RefCell<KvClient>>,
    shape: RequestShape,
}

impl Etcd {
    pub(crate) async fn connect(endpoints: &[String], shape: RequestShape) -> Result<Self, PeerError> {
        let leader = retry_until_ready(|| leader(endpoints)).await?;
        let count = shape.point.in_flight.div_ceil(REQUESTS_PER_CONNECTION).min(CONNECTIONS_MAX);
        let mut clients = Vec::new();
        for _ in 0..count {
            let client = Client::connect([&leader], None).await.map_err(PeerError::to("connect"))?;
            clients.push(RefCell::new(client.kv_client()));
        }
        Ok(Self { leader, clients, shape })
    }

    /// Returns the connection for a request slot.
    pub(crate) fn client(&self, slot: usize) -> KvClient {
        self.clients[slot % self.clients.len()].borrow().clone()
    }
}

/// Returns the leader's endpoint after checking that it accepts writes.
async fn leader(endpoints: &[String]) -> Result<String, PeerError> {
    for endpoint in endpoints {
        let client = Client::connect([endpoint], None).await.map_err(PeerError::to("connect"))?;
        let status = client.maintenance_client().status().await.map_err(PeerError::to("get the status"))?;
        if status.header().is_some_and(|header| header.member_id() == status.leader()) {
            client.kv_client().put("ready", "", None).await.map_err(PeerError::to("put"))?;
            return Ok(endpoint.clone());
        }
    }
    Err(PeerError::cannot("find the leader", "no endpoint is the leader"))
}

impl Peer for Etcd {
    async fn request(&self, slot: usize) -> Result<(), PeerError> {
        let mut client = self.client(slot);
        let RequestShape { how, point, record, whole } = &self.shape;
        let key = |record: u64| format!("{slot}/{record}");
        match how {
            BatchMode::Each => {
                let puts = (0..point.batch).map(|number| {
                    let mut client = client.clone();
                    let key = key(number);
                    async move { client.put(key, &record[..], None).await }
                });
                try_join_all(puts).await.map(drop).map_err(PeerError::to("put"))
            }
            BatchMode::Txn => {
                let puts: Vec<_> =
                    (0..point.batch).map(|number| TxnOp::put(key(number), &record[..], None)).collect();
                client
                    .txn(Txn::new().and_then(puts))
                    .await
                    .map(drop)
                    .map_err(PeerError::to("write a transaction"))
            }
            BatchMode::Value => {
                client.put(key(0), &whole[..], None).await.map(drop).map_err(PeerError::to("put"))
            }
        }
    }
}

/// Returns a writer and a reader, each with its own connection to the leader.
pub(crate) async fn writer_and_reader(endpoints: &[String]) -> Result<(KvClient, WatchStream), PeerError> {
    let leader = retry_until_ready(|| leader(endpoints)).await?;
    let writer = Client::connect([&leader], None).await.map_err(PeerError::to("connect"))?;
    let reader = Client::connect([&leader], None).await.map_err(PeerError::to("connect"))?;
    // A watch that falls behind gets many events in one response.
    let mut watches = reader.watch_client().max_decoding_message_size(usize::MAX);
    let watch = watches.watch(RECORD_PREFIX, Some(WatchOptions::new().with_prefix())).await;
    let mut watch = watch.map_err(PeerError::to("watch"))?;
    // The first response confirms that the watch is established.
    watch.receive(|_| {}).await?;
    Ok((writer.kv_client(), watch))
}

impl Writer for KvClient {
    async fn send(&self, number: usize, value: Bytes) -> Result<Ack, PeerError> {
        let mut client = self.clone();
        let key = format!("{RECORD_PREFIX}{}", number % RECORD_KEYS);
        Ok(Box::pin(
            async move { client.put(key, value, None).await.map(drop).map_err(PeerError::to("put")) },
        ))
    }
}

impl Reader for WatchStream {
    async fn receive(&mut self, mut on_record: impl FnMut(&[u8])) -> Result<(), PeerError> {
        let response = self.message().await.map_err(PeerError::to("watch"))?;
        let response = response.filter(|response| !response.canceled());
        let response = response.ok_or_else(|| PeerError::cannot("watch", "the server ended the watch"))?;
        for entry in response.events().iter().filter_map(|event| event.kv()) {
            on_record(entry.value());
        }
        Ok(())
    }
}
