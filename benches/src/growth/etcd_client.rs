//! A gRPC client for the few calls of etcd's API that the loads need.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream;
use hyper::{Uri, http::uri::PathAndQuery};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use prost::Message;
use sequor_cli_common::exit_codes::{CliError, cannot};
use tokio::sync::mpsc;
use tonic::{Request, Streaming, body::Body, client::Grpc};
use tonic_prost::ProstCodec;

use super::loads::VALUE;

#[derive(Clone, Message)]
struct PutRequest {
    #[prost(string, tag = 1)]
    key: String,
    #[prost(bytes = "bytes", tag = 2)]
    value: Bytes,
}

#[derive(Clone, Message)]
struct PutResponse {
    #[prost(message, required, tag = 1)]
    header: ResponseHeader,
}

#[derive(Clone, Message)]
struct ResponseHeader {
    #[prost(int64, tag = 3)]
    revision: i64,
}

#[derive(Clone, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = 2)]
    success: Vec<RequestOp>,
}

#[derive(Clone, Message)]
struct RequestOp {
    #[prost(message, required, tag = 2)]
    request_put: PutRequest,
}

#[derive(Clone, Message)]
pub(super) struct RangeRequest {
    #[prost(string, tag = 1)]
    pub(super) key: String,
    #[prost(string, tag = 2)]
    pub(super) range_end: String,
    #[prost(int64, tag = 3)]
    pub(super) limit: i64,
    #[prost(int64, tag = 4)]
    pub(super) revision: i64,
}

#[derive(Clone, Message)]
pub(super) struct RangeResponse {
    #[prost(message, repeated, tag = 2)]
    pub(super) kvs: Vec<Key>,
    #[prost(bool, tag = 3)]
    pub(super) more: bool,
}

/// The first field of etcd's `KeyValue` and `WatchCreateRequest`.
#[derive(Clone, Message)]
pub(super) struct Key {
    #[prost(string, tag = 1)]
    pub(super) key: String,
}

#[derive(Clone, Message)]
struct WatchRequest {
    #[prost(message, required, tag = 1)]
    create_request: Key,
}

#[derive(Clone, Message)]
struct WatchResponse {
    #[prost(bool, tag = 3)]
    created: bool,
    #[prost(bool, tag = 4)]
    canceled: bool,
    #[prost(string, tag = 6)]
    cancel_reason: String,
    #[prost(message, repeated, tag = 11)]
    events: Vec<()>,
}

/// A client with one HTTP/2 connection, which it opens for its first call.
#[derive(Debug)]
pub(super) struct EtcdClient {
    grpc: Grpc<Client<HttpConnector, Body>>,
}

impl EtcdClient {
    pub(super) fn new(address: SocketAddr) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http = Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
        let origin: Uri = format!("http://{address}").parse().expect("a socket address is a valid authority");
        Self { grpc: Grpc::with_origin(http, origin) }
    }

    async fn call<R: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<R, CliError> {
        let call =
            self.grpc.unary(Request::new(request), PathAndQuery::from_static(path), ProstCodec::default());
        Ok(call.await.map_err(cannot(format_args!("call {path}")))?.into_inner())
    }

    /// Writes a key, and returns the new revision.
    pub(super) async fn put(&mut self, key: &str) -> Result<i64, CliError> {
        let response: PutResponse =
            self.call("/etcdserverpb.KV/Put", PutRequest { key: key.to_owned(), value: VALUE }).await?;
        Ok(response.header.revision)
    }

    /// Writes keys in one transaction.
    pub(super) async fn put_all(&mut self, keys: impl Iterator<Item = String>) -> Result<(), CliError> {
        let success = keys.map(|key| RequestOp { request_put: PutRequest { key, value: VALUE } }).collect();
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success }).await
    }

    pub(super) async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, CliError> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Opens a stream with a watch of `key`. etcd sends no response headers before the first watch is created.
    pub(super) async fn watch(&mut self, key: String) -> Result<WatchStream, CliError> {
        let (keys, mut receiver) = mpsc::unbounded_channel();
        keys.send(key).expect("the receiver exists");
        let requests = stream::poll_fn(move |context| {
            receiver.poll_recv(context).map(|key| Some(WatchRequest { create_request: Key { key: key? } }))
        });
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let call = self.grpc.streaming(Request::new(requests), path, ProstCodec::default());
        let responses = call.await.map_err(cannot("open a watch stream"))?.into_inner();
        let mut watches = WatchStream { keys, responses };
        watches.wait_for(|response| response.created).await?;
        Ok(watches)
    }
}

/// A gRPC stream with any number of watches.
#[derive(Debug)]
pub(super) struct WatchStream {
    keys: mpsc::UnboundedSender<String>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    /// Adds a watch of each key, and waits until the server has confirmed them all.
    pub(super) async fn add(&mut self, keys: impl Iterator<Item = String>) -> Result<(), CliError> {
        let mut count = 0;
        for key in keys {
            self.keys.send(key).map_err(cannot("create a watch"))?;
            count += 1;
        }
        for _ in 0..count {
            self.wait_for(|response| response.created).await?;
        }
        Ok(())
    }

    /// Waits for an event of any watch.
    pub(super) async fn wait_for_event(&mut self) -> Result<(), CliError> {
        self.wait_for(|response| !response.events.is_empty()).await
    }

    async fn wait_for(&mut self, is_expected: fn(&WatchResponse) -> bool) -> Result<(), CliError> {
        loop {
            match self.responses.message().await.map_err(cannot("read a watch stream"))? {
                None => return Err(cannot("read a watch stream")("the server has closed it")),
                Some(response) if response.canceled => {
                    return Err(cannot("watch a key")(response.cancel_reason));
                }
                Some(response) if is_expected(&response) => return Ok(()),
                Some(_) => {}
            }
        }
    }
}
