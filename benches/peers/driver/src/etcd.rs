//! etcd driver: sends puts to the leader, over as many connections as etcd's own benchmark would use.

use std::cell::RefCell;

use etcd_client::{Client, KvClient, Txn, TxnOp};
use futures_util::future::try_join_all;

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
};

/// Number of in-flight requests per connection, as in etcd's benchmark with 100 connections for 1,000 clients.
const REQUESTS_PER_CONNECTION: u64 = 10;
/// Maximum number of connections.
const CONNECTIONS_MAX: u64 = 100;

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
