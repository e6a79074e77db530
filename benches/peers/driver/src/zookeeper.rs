//! ZooKeeper driver: pipelined setData on existing znodes, over one session with the leader.

use futures_util::future::try_join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use zookeeper_client::{Acls, Client, CreateMode, Error};

use crate::{
    BatchMode, RequestShape,
    load::{Peer, PeerError, retry_until_ready},
};

/// Number of znodes that are created concurrently.
const CREATED_AT_ONCE: usize = 500;

/// A session with the leader.
pub(crate) struct ZooKeeper {
    client: Client,
    shape: RequestShape,
    /// The znodes to write, grouped by request slot.
    paths: Vec<String>,
}

impl ZooKeeper {
    pub(crate) async fn connect(endpoints: &[String], shape: RequestShape) -> Result<Self, PeerError> {
        let leader = retry_until_ready(|| leader(endpoints)).await?;
        let client =
            retry_until_ready(|| async { Client::connect(&leader).await.map_err(PeerError::to("connect")) });
        let client = client.await?;
        let each = if shape.how == BatchMode::Value { 1 } else { shape.point.batch };
        let paths: Vec<_> =
            (0..each * shape.point.in_flight).map(|number| format!("/bench-{number}")).collect();
        let options = CreateMode::Persistent.with_acls(Acls::anyone_all());

        for some in paths.chunks(CREATED_AT_ONCE) {
            let created = some.iter().map(|path| async {
                match client.create(path, &[], &options).await {
                    Ok(_) | Err(Error::NodeExists) => Ok(()),
                    Err(error) => Err(PeerError::cannot("create a node", error)),
                }
            });
            try_join_all(created).await?;
        }
        Ok(Self { client, shape, paths })
    }

    fn paths_of(&self, slot: usize) -> &[String] {
        let each =
            self.paths.len() / usize::try_from(self.shape.point.in_flight).expect("the paths fit in memory");
        &self.paths[slot * each..(slot + 1) * each]
    }
}

/// Returns the leader's endpoint, found with ZooKeeper's four-letter command `srvr`.
async fn leader(endpoints: &[String]) -> Result<String, PeerError> {
    for endpoint in endpoints {
        let mut stream = TcpStream::connect(endpoint).await.map_err(PeerError::to("connect"))?;
        let mut status = String::new();
        stream.write_all(b"srvr").await.map_err(PeerError::to("get the status"))?;
        stream.read_to_string(&mut status).await.map_err(PeerError::to("get the status"))?;
        if status.contains("Mode: leader") {
            return Ok(endpoint.clone());
        }
    }
    Err(PeerError::cannot("find the leader", "no endpoint is the leader"))
}

impl Peer for ZooKeeper {
    async fn request(&self, slot: usize) -> Result<(), PeerError> {
        let paths = self.paths_of(slot);
        let RequestShape { how, record, whole, .. } = &self.shape;
        match how {
            BatchMode::Each => {
                let writes = paths.iter().map(|path| self.client.set_data(path, record, None));
                try_join_all(writes).await.map(drop).map_err(PeerError::to("set data"))
            }
            BatchMode::Txn => {
                let mut multi = self.client.new_multi_writer();
                for path in paths {
                    multi.add_set_data(path, record, None).map_err(PeerError::to("set data"))?;
                }
                multi.commit().await.map(drop).map_err(PeerError::to("write a multi"))
            }
            BatchMode::Value => self
                .client
                .set_data(&paths[0], whole, None)
                .await
                .map(drop)
                .map_err(PeerError::to("set data")),
        }
    }
}
