//! The client handle, through which an application uses its cluster.

use std::{
    any::Any,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    task::JoinHandle,
    time::{Instant, timeout},
};

use crate::{
    config::Config,
    core::TargetBroker,
    error::{AppendError, CallError, ConnectError, TooManySubscriptions},
    health::ConnectionHealth,
    keys::write_session::WriteSessions,
    locks::{keep_alive::LeaseRenewer, shared_lease::SharedLeases, suspend_aware_clock::Stopwatch},
    network::{
        connection::ClientTransport,
        connection_error::ConnectFailureKind,
        connector::Connector,
        credentials::Credentials,
        driver_commands::{DriverCommand, DroppedHandle},
        io_driver,
    },
    protocol::{
        FenceScope, GetEndRequest, GetStatusRequest, LogBounds, Member, Offset, ReadConsistency, Request,
        Response, Rpc, Token,
    },
};

/// Maximum time to wait for the revocation of leases that are no longer needed.
pub(crate) const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of the driver's command queue. Callers wait while it is full (backpressure).
const COMMANDS_MAX: usize = 1024;

/// A client of a sequor cluster. It is cheap to clone, and all clones share their connections.
///
/// The client discovers the leader, and fails over after an election. When the last handle (client, producer or tail)
/// is dropped, the background task waits for the outcomes of all in-flight writes, and then stops.
///
/// | to | call |
/// |---|---|
/// | append records | [`producer`](Self::producer), [`elected_producer`](Self::elected_producer) |
/// | append a list of records only once | [`append_once`](Self::append_once) |
/// | append up to 256 MiB atomically | [`Producer::begin`](crate::Producer::begin) |
/// | read records | [`tail_topic`](Self::tail_topic), or [`consumer`](Self::consumer) for committed offsets |
/// | use keys and compare-and-set | [`kv`](Self::kv) |
/// | allocate ids or key ranges | [`ids`](Self::ids) |
/// | coordinate processes | [`lock`](Self::lock), [`lease`](Self::lease) |
/// | manage records | [`topics`](Self::topics), [`producers`](Self::producers), [`groups`](Self::groups) |
/// | manage coordination | [`locks`](Self::locks), [`leases`](Self::leases), [`fences`](Self::fences) |
/// | list and abort open transactions | [`transactions`](Self::transactions) |
/// | manage the cluster | [`acls`](Self::acls), [`cluster`](Self::cluster) |
/// | exit | [`close`](Self::close) |
///
/// The [crate documentation](crate) has a complete program.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<ClientInner>,
    /// It is not in `shared`, because each session holds a handle, which would then never be dropped.
    write_sessions: Arc<WriteSessions>,
}

#[derive(Debug)]
struct ClientInner {
    config: Config,
    commands: mpsc::Sender<DriverCommand>,
    dropped_handles: mpsc::UnboundedSender<DroppedHandle>,
    health: watch::Receiver<ConnectionHealth>,
    /// One permit per open watch or tail.
    subscription_permits: Arc<Semaphore>,
    /// Number of dropped leases and backup holds whose revocation is still pending.
    pending_revoke_count: watch::Sender<usize>,
    lease_renewer: LeaseRenewer,
    shared_leases: SharedLeases,
    /// At most one value of each type: see [`Client::extension_state`].
    extension_states: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
    /// The last result of [`Client::time_ms`], and the time since it was received.
    cached_cluster_time: Mutex<Option<(i64, Stopwatch)>>,
    /// The highest fencing token that this client has held.
    highest_fencing_token: AtomicU64,
}

impl Client {
    /// Connects to the first broker that accepts this client, and discovers the leader from there. Must be called
    /// within a tokio runtime that has time and I/O enabled.
    ///
    /// # Errors
    ///
    /// Fails immediately if retrying cannot help: with [`ConnectError::Tls`] for unusable certificate files,
    /// [`ConnectError::NoBroker`] for an empty broker list, [`ConnectError::InvalidTimeout`] for a request timeout that
    /// is out of range, and [`ConnectError::Rejected`] if every broker rejects the client. Returns
    /// [`ConnectError::NotListening`] if nothing listens at the addresses, and [`ConnectError::Unreachable`] after the
    /// request timeout.
    pub async fn connect(config: &Config) -> Result<Self, ConnectError> {
        let config = config.clone().with_clamped_limits();
        if config.brokers.is_empty() {
            return Err(ConnectError::NoBroker);
        }
        if !Config::REQUEST_TIMEOUT_RANGE.contains(&config.request_timeout) {
            return Err(ConnectError::InvalidTimeout(config.request_timeout));
        }

        let network = create_transport(&config)?;
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (released, released_queue) = mpsc::unbounded_channel();
        let (health_tx, health) = watch::channel(ConnectionHealth::default());
        let (pending_revoke_count, _) = watch::channel(0);
        io_driver::spawn_driver(&config, network, command_queue, released_queue, health_tx);

        let subscription_permits = Arc::new(Semaphore::new(config.subscriptions));
        let shared = ClientInner {
            config,
            commands,
            dropped_handles: released,
            health,
            subscription_permits,
            pending_revoke_count,
            lease_renewer: LeaseRenewer::default(),
            shared_leases: SharedLeases::default(),
            extension_states: Mutex::default(),
            cached_cluster_time: Mutex::default(),
            highest_fencing_token: AtomicU64::new(0),
        };
        let client = Self { shared: Arc::new(shared), write_sessions: Arc::default() };
        client.wait_for_any_broker().await?;
        Ok(client)
    }

    async fn wait_for_any_broker(&self) -> Result<(), ConnectError> {
        let config = &self.shared.config;
        let mut health = self.shared.health.clone();
        let started = Instant::now();
        let is_decided = |health: &ConnectionHealth| {
            health.has_ever_connected
                || match health.mildest_connect_failure(&config.brokers) {
                    ConnectFailureKind::Transient | ConnectFailureKind::NoResponse => false,
                    ConnectFailureKind::Unreachable => started.elapsed() >= config.unreachable_timeout,
                    ConnectFailureKind::Permanent => true,
                }
        };

        let decided = matches!(timeout(config.request_timeout, health.wait_for(is_decided)).await, Ok(Ok(_)));
        let health = self.shared.health.borrow();
        if health.has_ever_connected {
            return Ok(());
        }

        let address = |member: &Member| format!("broker {} at {}", member.id, member.address);
        let tried = config.brokers.iter().map(address).collect::<Vec<_>>().join(", ");
        Err(match health.most_serious_link_error().filter(|_| decided) {
            Some(source) if source.failure_kind() == ConnectFailureKind::Permanent => {
                ConnectError::Rejected(source)
            }
            Some(source) => ConnectError::NotListening { tried, source },
            None => {
                let seconds = started.elapsed().as_secs_f64();
                ConnectError::Unreachable { seconds, tried, source: health.most_serious_link_error() }
            }
        })
    }

    /// Sends a request to the leader. The request types are in `protocol::ops`. The client retries until the leader
    /// responds or the request timeout expires.
    ///
    /// ```no_run
    /// # async fn example(client: &sequor_client::Client) -> Result<(), sequor_client::CallError> {
    /// use sequor_client::protocol::GetEndRequest;
    ///
    /// println!("the next record gets offset {}", client.call(GetEndRequest::current()).await?.end);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a broker rejects the request permanently, [`CallError::TimedOut`] if it times
    /// out without effect, and [`CallError::Closed`] if the client is closed. Only a write can return
    /// [`CallError::Unknown`], which means that it may have been applied.
    #[doc(hidden)]
    pub async fn call<O: Rpc>(&self, request: O) -> Result<O::Response, CallError> {
        self.call_with_timeout(request, TargetBroker::Leader, self.shared.config.request_timeout).await
    }

    /// Like [`Client::call`], but returns once the request is queued. The request proceeds whether or not the returned
    /// future is polled, so a caller can pipeline requests in order.
    #[doc(hidden)]
    pub async fn start_call<O: Rpc>(
        &self,
        request: O,
    ) -> impl Future<Output = Result<O::Response, CallError>> {
        let timeout = self.shared.config.request_timeout;
        let response = self.queue_request(request.into(), TargetBroker::Leader, Vec::new(), timeout).await;
        async { Ok(typed_response::<O>(response.await?)) }
    }

    /// Like [`Client::call`], but also sends these fencing tokens. The client adds the tokens of its own locks that the
    /// request needs.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::call`]. In addition, the request is rejected with
    /// [`TooLarge`](crate::protocol::Rejection::TooLarge) if there are more than
    /// [`TOKENS_MAX`](crate::protocol::limits::TOKENS_MAX) tokens in total.
    #[doc(hidden)]
    pub async fn call_with_tokens<O: Rpc>(
        &self,
        request: O,
        tokens: Vec<Token>,
    ) -> Result<O::Response, CallError> {
        let response = self
            .send_request(request.into(), TargetBroker::Leader, tokens, self.shared.config.request_timeout)
            .await?;
        Ok(typed_response::<O>(response))
    }

    /// Like [`Client::call`], but with the given read consistency, so that a follower may serve the read. A write
    /// always goes to the leader.
    ///
    /// # Errors
    ///
    /// Fails if a broker rejects the request, the request times out, or the client is closed: see [`Client::call`].
    #[doc(hidden)]
    pub async fn read<O: Rpc>(&self, request: O, reads: ReadConsistency) -> Result<O::Response, CallError> {
        let target = match reads {
            ReadConsistency::Leader => TargetBroker::Leader,
            ReadConsistency::Any => TargetBroker::Any { stale: false },
            ReadConsistency::Stale => TargetBroker::Any { stale: true },
        };
        self.call_with_timeout(request, target, self.shared.config.request_timeout).await
    }

    /// Like [`Client::call`], but with an explicit target and timeout.
    pub(crate) async fn call_with_timeout<O: Rpc>(
        &self,
        request: O,
        target: TargetBroker,
        timeout: Duration,
    ) -> Result<O::Response, CallError> {
        Ok(typed_response::<O>(self.send_request(request.into(), target, Vec::new(), timeout).await?))
    }

    /// The non-generic part of all calls. Boxing the future keeps its code in this crate, so that applications do not
    /// compile it again for each request type.
    fn send_request(
        &self,
        request: Request,
        target: TargetBroker,
        tokens: Vec<Token>,
        timeout: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Response, CallError>> + Send + '_>> {
        Box::pin(async move { self.queue_request(request, target, tokens, timeout).await.await })
    }

    /// Passes a request to the driver, and returns a future for its response.
    async fn queue_request(
        &self,
        request: Request,
        target: TargetBroker,
        tokens: Vec<Token>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, CallError>> {
        let deadline = Instant::now() + timeout.min(*Config::REQUEST_TIMEOUT_RANGE.end());
        let (reply, response) = oneshot::channel();
        if let Some(slot) = self.reserve_command_slot().await {
            slot.send(DriverCommand::Call { request, target, tokens, deadline, reply });
        }
        async { response.await.unwrap_or(Err(CallError::Closed)) }
    }

    /// Returns the offset range and revision of the log. Every record that was acknowledged before this call is below
    /// the end offset.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if no leader responds within the request timeout. See [`CallError`] for the
    /// other errors.
    pub async fn end(&self) -> Result<LogBounds, CallError> {
        self.call(GetEndRequest::current()).await
    }

    /// Returns the offset of the first record that was written at or after `time_ms`, in milliseconds since the Unix
    /// epoch. Returns the end offset if there is no such record yet. It never returns a trimmed offset.
    ///
    /// The lookup uses the [cluster time](Client::time_ms) of each write, and not the timestamps that producers set.
    ///
    /// ```no_run
    /// # async fn example(client: &sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let an_hour_ago = client.time_ms().await? - 3_600_000;
    /// let mut tail = client.tail(client.offset_at(an_hour_ago).await?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if no leader responds within the request timeout. See [`CallError`] for the
    /// other errors.
    pub async fn offset_at(&self, time_ms: i64) -> Result<Offset, CallError> {
        self.offset_at_in(None, time_ms).await
    }

    /// Returns a channel that reports the health of the connection to the cluster: the current leader, and why requests
    /// are delayed.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<ConnectionHealth> {
        self.shared.health.clone()
    }

    /// Returns the counters of this client and its clones.
    #[must_use]
    pub fn stats(&self) -> crate::ClientStats {
        self.shared.health.borrow().stats
    }

    /// Returns the measured round-trip time to the most distant broker that this client has connected to. Use it to
    /// extend short timeouts: a connection takes two round trips, and so does a request that needs a quorum of brokers
    /// that are equally far apart.
    #[must_use]
    pub fn max_round_trip_time(&self) -> Duration {
        self.shared.health.borrow().longest_round_trip
    }

    /// Flushes all producers, releases all locks and leases, and closes the connections. All handles of this client
    /// stop working. Call this before the program exits, because records that are still queued then are not written.
    ///
    /// The flush ends at the latest when a producer has had no acknowledgement for its request timeout.
    ///
    /// # Errors
    ///
    /// Returns the error of the first record that fails during the flush (see
    /// [`Producer::append`](crate::Producer::append)). Also returns an earlier failure if the program had already
    /// dropped its [`AckFuture`](crate::AckFuture), and has not flushed since. The client is closed in either case.
    #[doc(alias = "shutdown")]
    pub async fn close(self) -> Result<(), AppendError> {
        // If the client is already closed, the first call has reported the outcome.
        let flushed = self.send_command(DriverCommand::CloseProducers).await.unwrap_or(Ok(()));
        self.close_without_flush().await;
        flushed
    }

    /// Like [`Client::close`], but does not wait for writes in flight, whose outcomes are then unknown. Use it if the
    /// program has awaited all its writes, or must exit quickly.
    pub async fn close_without_flush(self) {
        let mut pending_revokes = self.shared.pending_revoke_count.subscribe();
        let all_revoked = async {
            // The release of a lock with a shared lease may undo a write, which it can do only while the lease lasts.
            let _never_closed = pending_revokes.wait_for(|count| *count == 0).await.is_ok();
            self.lease_renewer().revoke_all(&self);
            pending_revokes.wait_for(|count| *count == 0).await.is_ok()
        };
        if timeout(REVOKE_TIMEOUT, all_revoked).await.is_err() {
            self.lease_renewer().revoke_all(&self);
        }
        let _closed_before = self.send_command(DriverCommand::Close).await;
    }

    /// Returns the cluster time in milliseconds since the Unix epoch. A single wrong clock, on a broker or on this
    /// machine, does not affect it. Schedules use this time.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if no broker responds within the request timeout. See [`CallError`] for the
    /// other errors.
    pub async fn time_ms(&self) -> Result<i64, CallError> {
        let now_ms = self.call(GetStatusRequest).await?.health.clock.now_ms;
        *self.cached_cluster_time() = Some((now_ms, Stopwatch::start(self.config())));
        Ok(now_ms)
    }

    /// Like [`Client::time_ms`], but extrapolates a response of the last second. The result is behind by the time that
    /// this response took to arrive.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Client::time_ms`].
    pub async fn estimated_cluster_time_ms(&self) -> Result<i64, CallError> {
        let last = self.cached_cluster_time().map(|(now_ms, received)| (now_ms, received.elapsed()));
        match last.filter(|(_, age)| *age < Duration::from_secs(1)) {
            Some((now_ms, age)) => Ok(now_ms + i64::from(age.subsec_millis())),
            None => self.time_ms().await,
        }
    }

    fn cached_cluster_time(&self) -> MutexGuard<'_, Option<(i64, Stopwatch)>> {
        self.shared.cached_cluster_time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this machine's wall-clock time in milliseconds since the Unix epoch, for record timestamps. In a
    /// simulated cluster, it returns the virtual time.
    #[must_use]
    pub fn wall_clock_ms(&self) -> i64 {
        self.shared.config.wall_clock_ms()
    }

    /// Returns the configuration of this client, with each limit clamped to its valid range.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Waits for a slot in the driver's command queue. Returns `None` if the driver has stopped.
    pub(crate) async fn reserve_command_slot(&self) -> Option<mpsc::Permit<'_, DriverCommand>> {
        self.shared.commands.reserve().await.ok()
    }

    /// Returns whether the driver has stopped.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.commands.is_closed()
    }

    /// Reserves a slot in the driver's command queue, if one is free.
    pub(crate) fn try_reserve_command_slot(&self) -> Option<mpsc::Permit<'_, DriverCommand>> {
        self.shared.commands.try_reserve().ok()
    }

    /// Sends a command to the driver and waits for the reply.
    pub(crate) async fn send_command<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> DriverCommand,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.reserve_command_slot().await?.send(command(reply));
        response.await.ok()
    }

    /// Reserves a stream for a watch or tail. The client enforces the limit itself, because at the broker's stream
    /// limit QUIC would block instead of failing.
    pub(crate) fn reserve_subscription(&self) -> Result<OwnedSemaphorePermit, TooManySubscriptions> {
        let permit = Arc::clone(&self.shared.subscription_permits).try_acquire_owned();
        permit.map_err(|_| TooManySubscriptions { limit: self.shared.config.subscriptions })
    }

    /// Starts a task with a handle of this client. In a simulated cluster, the task is paused and killed together
    /// with the client's process.
    pub fn spawn<F>(&self, task: impl FnOnce(Self) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.shared.config.spawn(task(self.clone()))
    }

    /// Returns the task that renews this client's leases.
    pub(crate) fn lease_renewer(&self) -> &LeaseRenewer {
        &self.shared.lease_renewer
    }

    pub(crate) fn write_sessions(&self) -> &WriteSessions {
        &self.write_sessions
    }

    /// Returns a handle that does not keep this client's write sessions open.
    pub(crate) fn without_write_sessions(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), write_sessions: Arc::default() }
    }

    pub(crate) fn shared_leases(&self) -> &SharedLeases {
        &self.shared.shared_leases
    }

    /// Returns the value of type `T` that all handles of this client share, and creates it on the first call. A library
    /// that is built on the client keeps its caches there. The value must not hold a `Client`, which would never be
    /// dropped.
    #[must_use]
    pub fn extension_state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut states = self.shared.extension_states.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(state) = states.iter().find_map(|state| Arc::clone(state).downcast().ok()) {
            return state;
        }

        let state = Arc::<T>::default();
        states.push(state.clone());
        state
    }

    /// Increments the number of pending lease revocations, or decrements it if `is_finished` is set.
    pub(crate) fn update_pending_revoke_count(&self, is_finished: bool) {
        self.shared
            .pending_revoke_count
            .send_modify(|count| if is_finished { *count -= 1 } else { *count += 1 });
    }

    /// Adds a fencing token to all later writes of this client. Use it for a token that a lock holder has passed to
    /// this process. The tokens of this client's own locks are added automatically.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Closed`] if the client is closed. The token is rejected with
    /// [`TooLarge`](crate::protocol::Rejection::TooLarge) if the client already has
    /// [`UNSCOPED_TOKENS_MAX`](crate::protocol::limits::UNSCOPED_TOKENS_MAX) such tokens, which stay in use. For more
    /// tokens, use [`Client::call_with_tokens`] or another client.
    pub async fn add_fencing_token(&self, token: Token) -> Result<(), CallError> {
        self.add_scoped_fencing_token(token, Vec::new()).await
    }

    /// Adds a fencing token to all later writes to these scopes. With no scopes, it behaves like
    /// [`Client::add_fencing_token`].
    pub(crate) async fn add_scoped_fencing_token(
        &self,
        token: Token,
        scopes: Vec<FenceScope>,
    ) -> Result<(), CallError> {
        self.shared.highest_fencing_token.fetch_max(token.0, Ordering::Relaxed);
        let added = self.send_command(|reply| DriverCommand::AddToken { token, scopes, reply }).await;
        added.ok_or(CallError::Closed)?.map_err(CallError::Rejected)
    }

    /// Returns the highest fencing token that this client has held.
    pub(crate) fn highest_fencing_token(&self) -> Token {
        Token(self.shared.highest_fencing_token.load(Ordering::Relaxed))
    }

    /// Stops sending a fencing token.
    pub(crate) fn remove_fencing_token(&self, token: Token) {
        self.notify_handle_dropped(DroppedHandle::Token(token));
    }

    /// Notifies the driver that a handle was dropped.
    pub(crate) fn notify_handle_dropped(&self, released: DroppedHandle) {
        // If the driver has stopped, there is nothing to release.
        let _gone = self.shared.dropped_handles.send(released);
    }
}

fn typed_response<O: Rpc>(response: Response) -> O::Response {
    O::from_response(response).expect("the core has checked that the response matches the request")
}

fn create_transport(config: &Config) -> Result<ClientTransport, ConnectError> {
    #[cfg(feature = "test-transport")]
    if let Some(transport) = &config.test_transport {
        return Ok(ClientTransport::Simulated(Arc::clone(transport)));
    }
    let credentials = Credentials::load(&config.tls)?;
    Ok(ClientTransport::Quic(Box::new(Connector::new(credentials, config))))
}
