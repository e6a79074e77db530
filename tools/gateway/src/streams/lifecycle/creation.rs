//! Creates streams and forks. Creation is idempotent.

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use sequor_client::{Compare, CompareOp, KeyRange, Op, RangeQuery, Transaction, protocol::ProducerId};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamHandle, StreamStore, lease_ttl_for_idle_timeout,
        offset::{self, StreamOffset},
        storage::{
            key_layout::{self, StreamKeys},
            message_chunk::{Chunk, ChunkHeader, RequestSummary},
            metadata::{ExpiryRule, ForkParams, InheritedRange, StreamExpiry, StreamMetadata, mime_essence},
        },
        stream_name::StreamName,
    },
};

/// The content type of a stream that was created without one.
const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";
/// The minimum TTL of a stream's lease.
const EXPIRY_MIN: Duration = Duration::from_millis(500);
/// The maximum TTL of a stream's lease.
const EXPIRY_MAX: Duration = Duration::from_secs(315_576_000);

/// A request to create a stream.
#[derive(Clone, Debug)]
pub(crate) struct CreateRequest {
    pub(crate) content_type: Option<String>,
    pub(crate) expiry: Option<ExpiryRule>,
    pub(crate) is_closed: bool,
    pub(crate) fork: Option<ForkPoint>,
    /// The stream's initial messages, in the same format as the body of an append.
    pub(crate) data: Bytes,
    pub(crate) count: u64,
}

/// The stream and the position that a fork branches from.
#[derive(Clone, Debug)]
pub(crate) struct ForkPoint {
    pub(crate) source: StreamName,
    /// The offset at which the fork branches. `None` means the end of the source stream.
    pub(crate) offset: Option<StreamOffset>,
    /// Number of messages or bytes after `offset` to include (`Stream-Fork-Sub-Offset`).
    pub(crate) sub_offset: u64,
}

/// The result of a create request: a new stream, or a matching existing one.
#[derive(Clone, Debug)]
pub(crate) struct CreateResponse {
    pub(crate) metadata: StreamMetadata,
    pub(crate) next_offset: StreamOffset,
    pub(crate) is_closed: bool,
    /// Whether this request created the stream.
    pub(crate) is_new: bool,
}

impl StreamStore {
    /// Creates a stream, or returns the existing one if it matches the request.
    ///
    /// # Errors
    /// 409 if a stream with this name exists with a different content type, expiry, closed state or source. For a fork,
    /// 400, 404 or 409 if the source is too short, missing or incompatible.
    pub(crate) async fn create(
        &self,
        name: &StreamName,
        creation: &CreateRequest,
    ) -> Result<CreateResponse, HttpError> {
        loop {
            if let Some(existing) = self.lookup(name).await? {
                if existing.metadata.deleted {
                    return Err(HttpError::conflict(
                        "a stream with this name was deleted, and is kept for its forks: the name becomes free \
                         when they are deleted",
                    ));
                }
                if self.is_alive(&existing).await? {
                    return self.match_existing(&existing, creation).await;
                }
                self.remove(&existing).await?;
            }
            if let Some(created) = self.try_to_create(name, creation).await? {
                return Ok(created);
            }
        }
    }

    /// Returns the existing stream if it matches the request, and 409 otherwise.
    async fn match_existing(
        &self,
        existing: &StreamHandle,
        creation: &CreateRequest,
    ) -> Result<CreateResponse, HttpError> {
        let (end, is_closed) = self.end_position(existing).await?;
        let metadata = &existing.metadata;
        let fork = |fork: &ForkParams| (fork.from.clone(), fork.position, fork.beyond);
        let wanted_fork = creation.fork.as_ref().map(|requested| {
            // Without an offset, the request matches the position at which the existing fork was created.
            let position =
                requested.offset.map(|at| at.position).or(metadata.fork.as_ref().map(|fork| fork.position));
            (requested.source.to_string(), position.unwrap_or_default(), requested.sub_offset)
        });
        let default = if metadata.fork.is_some() { &metadata.content_type } else { DEFAULT_CONTENT_TYPE };
        let wanted_type = creation.content_type.as_deref().unwrap_or(default);
        let rule = metadata.expiry.as_ref().map(|expiry| &expiry.rule);
        // A fork without an expiry of its own inherits the expiry of its source stream.
        let has_same_expiry =
            creation.expiry.as_ref() == rule || creation.expiry.is_none() && metadata.fork.is_some();
        let difference = if mime_essence(wanted_type) != mime_essence(&metadata.content_type) {
            format!("is {}", metadata.content_type)
        } else if !has_same_expiry {
            "has a different expiry".to_owned()
        } else if creation.is_closed != is_closed {
            (if is_closed { "is closed" } else { "is open" }).to_owned()
        } else if wanted_fork != metadata.fork.as_ref().map(fork) {
            "has a different source".to_owned()
        } else {
            let next = StreamOffset { position: end, generation: metadata.line };
            return Ok(CreateResponse {
                metadata: (**metadata).clone(),
                next_offset: next,
                is_closed,
                is_new: false,
            });
        };
        Err(HttpError::conflict(format!("a stream with this name already exists, and it {difference}")))
    }

    /// Tries to create a stream. Returns `None` if another client created it, or changed the source, concurrently.
    async fn try_to_create(
        &self,
        name: &StreamName,
        creation: &CreateRequest,
    ) -> Result<Option<CreateResponse>, HttpError> {
        let id = rand::random_range(1..offset::OFFSET_PART_LIMIT);
        let stream_keys = StreamKeys { name: name.clone(), id };
        let mut transaction = Transaction::new().when(Compare::absent(key_layout::metadata(name)));
        let content_type = creation.content_type.clone().unwrap_or_else(|| DEFAULT_CONTENT_TYPE.to_owned());
        let mut metadata = StreamMetadata::new(id, self.shared.timeline, content_type);
        let mut rule = creation.expiry.clone();
        if let Some(fork) = &creation.fork {
            let source = self.find_fork_source(fork).await?;
            self.inherit(&mut metadata, fork, &source, creation).await?;
            rule = rule.or_else(|| source.metadata.expiry.as_ref().map(|expiry| expiry.rule.clone()));
            let unchanged = Compare::Modified(
                KeyRange::One(key_layout::metadata(&fork.source)),
                CompareOp::Equal,
                source.mod_revision,
            );
            transaction = transaction.when(unchanged);
            for inherited in &metadata.inherited {
                transaction = transaction.then(Op::put(inherited.source_keys()?.fork(&stream_keys), ""));
            }
        }
        let mut alive = Op::put(stream_keys.liveness_key(), "");
        if let Some(rule) = rule {
            let expiry = self.grant_expiry_lease(rule).await?;
            let lease = ProducerId(expiry.lease);
            alive = alive.with_lease(lease);
            transaction = transaction.then(Op::put(stream_keys.expiry(), "").with_lease(lease));
            metadata.expiry = Some(expiry);
        }
        let start = metadata.start_position();
        let end = start + creation.count;
        let value = serde_json::to_vec(&metadata).expect("stream metadata is serializable");
        transaction = transaction.then(Op::put(key_layout::metadata(name), value)).then(alive);
        let header = |first, requests, tag, parts| ChunkHeader {
            first,
            summarized_until: start,
            seq: None,
            tag,
            parts,
            requests,
        };
        if creation.count > 0 {
            let bytes = u32::try_from(creation.data.len()).expect("a body is bounded");
            let request = RequestSummary { count: creation.count, bytes, sequenced: None };
            let tag = rand::random();
            let parts = self.put_parts(&stream_keys, tag, &creation.data, false).await?;
            let data: &[&[u8]] = if parts > 0 { &[] } else { &[&creation.data] };
            let chunk = header(start, vec![request], tag, parts).encode(data, metadata.is_json());
            transaction = transaction.then(Op::put(stream_keys.chunk(end), chunk));
        }
        if creation.is_closed {
            transaction = transaction.then(Op::put(
                stream_keys.close_marker(end),
                header(end, Vec::new(), 0, 0).encode(&[], false),
            ));
        }
        let done = self.transact(transaction).await;
        let exists = match &done {
            Ok(done) if done.failed_compare.is_none() => true,
            // If the transaction was retried, the existing stream may be the one that this request created.
            _ => self.lookup(name).await?.is_some_and(|existing| existing.keys == stream_keys),
        };
        if !exists && let Some(StreamExpiry { lease, .. }) = &metadata.expiry {
            // If the revoke fails, the lease expires on its own.
            let _ignored = self.shared.client.revoke(ProducerId(*lease)).await;
        }
        done?;
        let next = StreamOffset { position: end, generation: metadata.line };
        Ok(exists.then_some(CreateResponse {
            metadata,
            next_offset: next,
            is_closed: creation.is_closed,
            is_new: true,
        }))
    }

    /// Grants the lease for a stream that expires.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn grant_expiry_lease(&self, rule: ExpiryRule) -> Result<StreamExpiry, HttpError> {
        let ttl = match &rule {
            ExpiryRule::Idle(seconds) => lease_ttl_for_idle_timeout(Duration::from_secs(*seconds)),
            ExpiryRule::At(at) => self.time_until(*at).await?,
        };
        let lease = self.shared.client.grant(ttl.clamp(EXPIRY_MIN, EXPIRY_MAX)).await;
        Ok(StreamExpiry { lease: lease.map_err(HttpError::from_write_error)?.0, rule })
    }

    /// Returns the time until `at` by the cluster's clock, or zero if it has passed.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn time_until(&self, at: Timestamp) -> Result<Duration, HttpError> {
        let left = at.as_millisecond().saturating_sub(self.now_ms().await?);
        Ok(Duration::from_millis(u64::try_from(left).unwrap_or_default()))
    }

    async fn find_fork_source(&self, fork: &ForkPoint) -> Result<StreamHandle, HttpError> {
        let source = self.lookup(&fork.source).await?;
        let source = source
            .ok_or_else(|| HttpError::new(404, format!("there is no stream {} to fork", fork.source)))?;
        if source.metadata.deleted {
            return Err(HttpError::conflict(format!("the stream {} was deleted", fork.source)));
        }
        if self.is_alive(&source).await? { Ok(source) } else { Err(self.remove_expired(&source).await) }
    }

    /// Fills in the metadata that a fork inherits from its source.
    async fn inherit(
        &self,
        metadata: &mut StreamMetadata,
        fork: &ForkPoint,
        source: &StreamHandle,
        creation: &CreateRequest,
    ) -> Result<(), HttpError> {
        let wanted = &source.metadata.content_type;
        if let Some(other) =
            creation.content_type.as_ref().filter(|requested| mime_essence(requested) != mime_essence(wanted))
        {
            return Err(HttpError::conflict(format!("the source is {wanted}, and not {other}")));
        }
        let (end, _) = self.end_position(source).await?;
        let position = fork.offset.map_or(Ok(end), |at| {
            if at.position > end { Ok(at.position) } else { source.metadata.position(at) }
        })?;
        if position > end {
            return Err(HttpError::malformed("Stream-Fork-Offset is past the end of the source"));
        }
        let mut until = position;
        if fork.sub_offset > 0 {
            let boundary = self.request_boundary(source, position).await?;
            until = position.saturating_add(fork.sub_offset);
            if until > boundary {
                return Err(HttpError::malformed(format!(
                    "Stream-Fork-Sub-Offset is {}, and the message there ends after {}",
                    fork.sub_offset,
                    boundary - position
                )));
            }
        }
        metadata.line = source.metadata.line;
        metadata.former = source.metadata.former.clone();
        metadata.content_type = creation.content_type.clone().unwrap_or_else(|| wanted.clone());
        metadata.fork = Some(ForkParams { from: fork.source.to_string(), position, beyond: fork.sub_offset });
        metadata.inherited = source.metadata.inherited.clone();
        metadata.inherited.push(InheritedRange::new(&source.keys, u64::MAX));
        for inherited in &mut metadata.inherited {
            inherited.until = inherited.until.min(until);
        }
        Ok(())
    }

    /// Returns the end position of the request that appended the message at `position`.
    async fn request_boundary(&self, source: &StreamHandle, position: u64) -> Result<u64, HttpError> {
        let keys = match source.metadata.inherited.iter().find(|requested| requested.until > position) {
            Some(inherited) => (inherited.source_keys()?, inherited.until),
            None => (source.keys.clone(), u64::MAX),
        };
        let query = RangeQuery::new(keys.0.chunks_after(position)).limit(1);
        let chunk = self.kv().range(query).await.map_err(HttpError::from_read_error)?.page.items.pop();
        let Some(chunk) = chunk else { return Ok(position) };
        let chunk = Chunk::decode(&chunk.value.unwrap_or_default(), source.metadata.is_json());
        let chunk = chunk.map_err(|error| HttpError::new(500, error.to_string()))?;
        Ok(chunk.boundary_after(position).min(keys.1).max(position))
    }
}
