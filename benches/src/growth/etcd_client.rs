//! A gRPC client for the few calls of etcd's API that the loads need.

use std::net::SocketAddr;

use futures_util::stream;
use hyper::{Uri, http::uri::PathAndQuery};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use prost::Message;
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_etcd_messages::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tonic::{Request, Streaming, body::Body, client::Grpc};
use tonic_prost::ProstCodec;

use super::loads::VALUE;

fn put_request(key: String) -> PutRequest {
    PutRequest { key: key.into(), value: VALUE, ..PutRequest::default() }
}

fn watch_request(key: String) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    WatchRequest { create_request: Some(create), ..WatchRequest::default() }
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
        Ok(call.await.map_err(wrap_action_error(format_args!("call {path}")))?.into_inner())
    }

    /// Writes a key, and returns the new revision.
    pub(super) async fn put(&mut self, key: &str) -> Result<i64, CliError> {
        let response: PutResponse = self.call("/etcdserverpb.KV/Put", put_request(key.to_owned())).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Writes keys in one transaction.
    pub(super) async fn put_all(&mut self, keys: impl Iterator<Item = String>) -> Result<(), CliError> {
        let success = keys
            .map(|key| RequestOp { request_put: Some(put_request(key)), ..RequestOp::default() })
            .collect();
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success, ..TxnRequest::default() }).await
    }

    pub(super) async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, CliError> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Opens a stream with a watch of `key`. etcd sends no response headers before the first watch is created.
    pub(super) async fn watch(&mut self, key: String) -> Result<WatchStream, CliError> {
        let (keys_to_watch, mut receiver) = mpsc::unbounded_channel();
        keys_to_watch.send(key).expect("the receiver exists");
        let requests =
            stream::poll_fn(move |context| receiver.poll_recv(context).map(|key| key.map(watch_request)));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let call = self.grpc.streaming(Request::new(requests), path, ProstCodec::default());
        let responses = call.await.map_err(wrap_action_error("open a watch stream"))?.into_inner();
        let mut watches = WatchStream { keys_to_watch, responses };
        watches.wait_for(|response| response.created).await?;
        Ok(watches)
    }
}

/// A gRPC stream with any number of watches.
#[derive(Debug)]
pub(super) struct WatchStream {
    keys_to_watch: mpsc::UnboundedSender<String>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    /// Adds a watch of each key, and waits until the server has confirmed them all.
    pub(super) async fn add_watches(&mut self, keys: impl Iterator<Item = String>) -> Result<(), CliError> {
        let mut count = 0;
        for key in keys {
            self.keys_to_watch.send(key).map_err(wrap_action_error("create a watch"))?;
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
            match self.responses.message().await.map_err(wrap_action_error("read a watch stream"))? {
                None => return Err(wrap_action_error("read a watch stream")("the server has closed it")),
                Some(response) if response.canceled => {
                    return Err(wrap_action_error("watch a key")(response.cancel_reason));
                }
                Some(response) if is_expected(&response) => return Ok(()),
                Some(_) => {}
            }
        }
    }
}
