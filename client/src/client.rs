//! The client's handle, with which a program uses its cluster.

use std::{
    pin::Pin,
    sync::{
        Arc,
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
    core::Whom,
    error::{CallError, ConnectError, TooManySubscriptions},
    health::Health,
    locks::keeper::Keeper,
    network::{
        command::{Command, Released},
        connection::{Endpoints, Network},
        credentials::Credentials,
        driver,
        trouble::Outlook,
    },
    protocol::{
        self, BrokerId, End, Epoch, GetEnd, GetStatus, ListProducers, Member, Moment, Offset, Op, ProducerId,
        Producers, Reads, Report, Request, Resolve, Resolved, Response, Retire, Retired, Scope, Sequence,
        Token, Trim,
    },
};

/// Longest wait for the cluster to end the leases that nobody holds any more.
pub(crate) const FAREWELL: Duration = Duration::from_secs(5);
/// Commands that wait for the driver. At the limit, callers wait. Count.
const COMMANDS_MAX: usize = 1024;

/// A connection to a cluster. Cheap to clone: all clones share their network connections.
///
/// The client finds the leader, and finds the new one after an election. When the program drops the last handle
/// (client, producer or tail), the client's task waits for the outcome of everything in flight, and ends.
///
/// ```no_run
/// use sequor_client::{Client, Config, Record, protocol::Offset};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::connect(&Config::load("demo/context.toml")?).await?;
///
/// // A producer is a durable name. To open it fences whoever had it before.
/// let producer = client.producer("orders").open().await?;
/// let receipt = producer.append(Record::new("hello").with_key("greeting")).await?;
/// println!("written at offset {}", receipt.first_offset);
///
/// let mut tail = client.tail(Offset(0)).await?;
/// let first = tail.next().await?;
/// println!("{} {:?}", first.offset, first.record.value);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    config: Config,
    commands: mpsc::Sender<Command>,
    released: mpsc::UnboundedSender<Released>,
    health: watch::Receiver<Health>,
    /// One permit per open watch or tail.
    subscriptions: Arc<Semaphore>,
    /// Dropped leases that the cluster has not heard of yet. Count.
    farewells: watch::Sender<usize>,
    keeper: Keeper,
    /// The highest token that this client has carried.
    newest_token: AtomicU64,
}

impl Client {
    /// Connects to the first broker that accepts this client, and finds the leader from there. Must be called in a
    /// tokio runtime, of either flavour, with time and I/O enabled.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: at once if waiting cannot help, otherwise after the configured deadline at the latest.
    pub async fn connect(config: &Config) -> Result<Self, ConnectError> {
        let config = config.clone().within_limits();
        if config.brokers.is_empty() {
            return Err(ConnectError::NoBroker);
        }
        let network = network(&config)?;
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (released, released_queue) = mpsc::unbounded_channel();
        let (healthy, health) = watch::channel(Health::default());
        let (farewells, _) = watch::channel(0);
        driver::start(&config, network, command_queue, released_queue, healthy);
        let (keeper, newest_token) = Default::default();
        let subscriptions = Arc::new(Semaphore::new(config.subscriptions));
        let shared =
            Shared { config, commands, released, health, subscriptions, farewells, keeper, newest_token };
        let client = Self { shared: Arc::new(shared) };
        client.wait_for_a_broker().await?;
        Ok(client)
    }

    async fn wait_for_a_broker(&self) -> Result<(), ConnectError> {
        let (config, mut health) = (&self.shared.config, self.shared.health.clone());
        let begun = Instant::now();
        let is_decided = |health: &Health| {
            health.connected
                || match health.outlook(&config.brokers) {
                    Outlook::Open | Outlook::Silent => false,
                    Outlook::Absent => begun.elapsed() >= config.absence,
                    Outlook::Hopeless => true,
                }
        };
        let decided = matches!(timeout(config.deadline, health.wait_for(is_decided)).await, Ok(Ok(_)));
        let health = self.shared.health.borrow();
        if health.connected {
            return Ok(());
        }
        let address = |member: &Member| format!("broker {} at {}", member.id, member.address);
        let tried = config.brokers.iter().map(address).collect::<Vec<_>>().join(", ");
        Err(match health.trouble().filter(|_| decided) {
            Some(source) if source.outlook() == Outlook::Hopeless => ConnectError::Refused(source),
            Some(source) => ConnectError::NobodyThere { tried, source },
            None => {
                let seconds = begun.elapsed().as_secs_f64();
                ConnectError::Unreachable { seconds, tried, source: health.trouble() }
            }
        })
    }

    /// Sends an operation to the leader: each operation is a type of [`protocol::ops`]. The client repeats the request
    /// until the leader answers or the configured deadline passes.
    ///
    /// ```no_run
    /// # async fn example(client: &sequor_client::Client) -> Result<(), sequor_client::CallError> {
    /// use sequor_client::protocol::GetEnd;
    ///
    /// println!("the log ends at offset {}", client.call(GetEnd::now()).await?.end);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`CallError`]. [`CallError::Unknown`] can happen only for an operation that changes something.
    pub async fn call<O: Op>(&self, op: O) -> Result<O::Answer, CallError> {
        self.ask(op, Whom::Leader, self.shared.config.deadline).await
    }

    /// Like [`Client::call`], for a program that has these fencing tokens. The client adds the tokens of its own locks
    /// that the request needs.
    ///
    /// # Errors
    ///
    /// As [`Client::call`], with [`TooLarge`](protocol::Refusal::TooLarge) if there are more than
    /// [`TOKENS_MAX`](protocol::limits::TOKENS_MAX) tokens in total.
    pub async fn call_with_tokens<O: Op>(&self, op: O, tokens: Vec<Token>) -> Result<O::Answer, CallError> {
        let answer = self.answer(op.into(), Whom::Leader, tokens, self.shared.config.deadline).await?;
        Ok(own_answer::<O>(answer))
    }

    /// Like [`Client::call`], but other brokers than the leader may answer a read. An operation that changes something
    /// always goes to the leader.
    ///
    /// # Errors
    ///
    /// As [`Client::call`].
    pub async fn read<O: Op>(&self, op: O, reads: Reads) -> Result<O::Answer, CallError> {
        let whom = match reads {
            Reads::Leader => Whom::Leader,
            Reads::Any => Whom::Any { stale: false },
            Reads::Stale => Whom::Any { stale: true },
        };
        self.ask(op, whom, self.shared.config.deadline).await
    }

    /// Like [`Client::call`], for this long.
    pub(crate) async fn ask<O: Op>(
        &self,
        op: O,
        whom: Whom,
        patience: Duration,
    ) -> Result<O::Answer, CallError> {
        Ok(own_answer::<O>(self.answer(op.into(), whom, Vec::new(), patience).await?))
    }

    /// What all operations have in common. The box keeps it in this library: otherwise each program would compile it
    /// again for each operation that it calls.
    fn answer(
        &self,
        request: Request,
        whom: Whom,
        tokens: Vec<Token>,
        patience: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Response, CallError>> + Send + '_>> {
        Box::pin(async move {
            let deadline = Instant::now() + patience;
            let command = |reply| Command::Call { request, whom, tokens, deadline, reply };
            self.command(command).await.unwrap_or(Err(CallError::Closed))
        })
    }

    /// The end of the log. Every record that was acknowledged before this call lies before it.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn end(&self) -> Result<End, CallError> {
        self.call(GetEnd::now()).await
    }

    /// The offset of the first record that was written at or after a moment, in milliseconds since 1970; the end of the
    /// log if there is none yet. If the first records were trimmed, it is never one of those.
    ///
    /// The [time of the brokers](Client::time_ms) decides, not the timestamps of the producers.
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
    /// [`CallError`].
    pub async fn offset_at(&self, time_ms: i64) -> Result<Offset, CallError> {
        let at = Moment::Time(u64::try_from(time_ms).unwrap_or_default());
        Ok(self.call(GetEnd { at }).await?.end)
    }

    /// Forgets the records before an offset, so that the brokers can free disk space. Returns the first offset that can
    /// be read. Offsets never change, and no record that was written can be written again. Repeating the call is
    /// harmless.
    ///
    /// # Errors
    ///
    /// [`CallError`], with [`OffsetOutOfRange`](protocol::Refusal::OffsetOutOfRange) if the log ends before that offset.
    pub async fn trim(&self, before: Offset) -> Result<Offset, CallError> {
        Ok(self.call(Trim { before, at_once: true }).await?.first)
    }

    /// The state of a producer, or none if the name was never opened. This call fences nobody.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lookup(&self, name: impl Into<String>) -> Result<Option<protocol::Producer>, CallError> {
        let name = name.into();
        Ok(self.call(ListProducers { from: name.clone(), limit: 1 }).await?.named(&name))
    }

    /// A page of the table of producers, sorted by name, starting with the name `from` or the one behind it. It has at
    /// most `limit` producers, and no more than fit into one answer. It says with which name the next page begins.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn producers(&self, from: impl Into<String>, limit: u32) -> Result<Producers, CallError> {
        self.call(ListProducers { from: from.into(), limit }).await
    }

    /// Looks up the outcome of a producer's sequence number. If the number is open and `seal` is set, this call seals
    /// the number and every open number before it: no record can ever be written with them. The caller needs the
    /// producer's current epoch for that.
    ///
    /// # Errors
    ///
    /// [`CallError`]. [`CallError::Unknown`] can happen only with `seal`.
    pub async fn resolve(
        &self,
        producer: ProducerId,
        epoch: Epoch,
        sequence: Sequence,
        seal: bool,
    ) -> Result<Resolved, CallError> {
        self.call(Resolve { producer, epoch, sequence, seal }).await
    }

    /// Closes a producer's name for ever: nobody can write with it or open it again. The name stays in the table of
    /// producers. `epoch` must be the current one. Repeating the call is harmless.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn retire(&self, producer: ProducerId, epoch: Epoch) -> Result<Retired, CallError> {
        self.call(Retire { producer, epoch, forget: false }).await
    }

    /// Removes a producer's name from the table of producers. Its records stay, and nobody can write with this producer
    /// any more. Whoever opens the name later gets a new producer: the brokers then do not notice if it writes the same
    /// records again. `epoch` must be the current one. Repeating the call is harmless.
    ///
    /// If the producer has written over HTTP, delete its [numbers there](protocol::http_numbers) afterwards.
    ///
    /// # Errors
    ///
    /// [`CallError`], with [`Unprocessed`](protocol::Refusal::Unprocessed) while a consumer group needs the name.
    pub async fn forget(&self, producer: ProducerId, epoch: Epoch) -> Result<Retired, CallError> {
        self.call(Retire { producer, epoch, forget: true }).await
    }

    /// The status of a single broker, which it reports about itself without asking the others: its place in the log,
    /// whether it takes part in writes, the room on its disk, the end of its certificates, and its version. Two
    /// reports give [rates](Report::rates_since).
    ///
    /// # Errors
    ///
    /// [`CallError`]. [`CallError::Unanswered`] if the broker has not answered after `patience`.
    pub async fn status(&self, broker: BrokerId, patience: Duration) -> Result<Report, CallError> {
        self.ask(GetStatus, Whom::Broker(broker), patience).await.map(|report| *report)
    }

    /// The brokers of the cluster that this client knows, from its configuration and from the brokers themselves.
    ///
    /// # Errors
    ///
    /// [`CallError::Closed`].
    pub async fn brokers(&self) -> Result<Vec<Member>, CallError> {
        self.command(Command::Brokers).await.ok_or(CallError::Closed)
    }

    /// The health of the connection to the cluster, and every change of it: the leader, and the reason if the client
    /// waits.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<Health> {
        self.shared.health.clone()
    }

    /// What this client and its clones have done so far.
    #[must_use]
    pub fn stats(&self) -> crate::Stats {
        self.shared.health.borrow().stats
    }

    /// Closes all connections, and waits until the brokers are told. The client first ends its leases, so the next
    /// holder gets each of its locks at once. The outcome of everything in flight is unknown. All handles of this
    /// client stop working.
    pub async fn close(self) {
        self.keeper().let_all_go(&self);
        let mut farewells = self.shared.farewells.subscribe();
        let all_told = async { farewells.wait_for(|count| *count == 0).await.is_ok() };
        let _unheard = timeout(FAREWELL, all_told).await;
        let _closed_before = self.command(Command::Close).await;
    }

    /// The time of day on which the brokers agree: milliseconds since 1970. One machine whose clock is wrong does not
    /// change it, be it a broker or this one. Schedules go by it.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn time_ms(&self) -> Result<i64, CallError> {
        Ok(self.call(GetStatus).await?.health.clock.now_ms)
    }

    /// What the clock of this machine shows: milliseconds since 1970, for the timestamps of records. In a cluster in
    /// virtual time, it is the time there.
    #[must_use]
    pub fn wall_clock_ms(&self) -> i64 {
        self.shared.config.wall_clock()
    }

    /// The configuration that this client was given, with each limit in its valid range.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.shared.config
    }

    /// Sends a command to the driver. None if the driver has ended.
    pub(crate) async fn send(&self, command: Command) -> Option<()> {
        self.shared.commands.send(command).await.ok()
    }

    /// A place in the driver's queue, if there is one now.
    pub(crate) fn try_reserve(&self) -> Option<mpsc::Permit<'_, Command>> {
        self.shared.commands.try_reserve().ok()
    }

    /// Sends a command to the driver and waits for the reply.
    pub(crate) async fn command<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.send(command(reply)).await?;
        answer.await.ok()
    }

    /// Reserves a stream for a watch or tail. Beyond the broker's stream limit, QUIC would wait without an error.
    pub(crate) fn reserve_subscription(&self) -> Result<OwnedSemaphorePermit, TooManySubscriptions> {
        let permit = Arc::clone(&self.shared.subscriptions).try_acquire_owned();
        permit.map_err(|_| TooManySubscriptions { limit: self.shared.config.subscriptions })
    }

    /// Starts a task with a handle of this client.
    pub(crate) fn spawn<F>(&self, task: impl FnOnce(Self) -> F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.shared.config.spawn(task(self.clone()))
    }

    /// The task that keeps this client's leases alive.
    pub(crate) fn keeper(&self) -> &Keeper {
        &self.shared.keeper
    }

    /// Counts the leases that must still be ended: one more, or one less if `is_over`.
    pub(crate) fn farewell(&self, is_over: bool) {
        self.shared.farewells.send_modify(|count| if is_over { *count -= 1 } else { *count += 1 });
    }

    /// Sends a fencing token with all writes of this client from now on. Use it for a token that the holder of a lock
    /// has passed on to this process. The tokens of this client's own locks need no such call.
    ///
    /// # Errors
    ///
    /// [`CallError::Closed`] if the client is closed. [`TooLarge`](protocol::Refusal::TooLarge) if it carries
    /// [`UNSCOPED_TOKENS_MAX`](protocol::limits::UNSCOPED_TOKENS_MAX) such tokens already, which stay in use. For more,
    /// use [`Client::call_with_tokens`] or another client.
    pub async fn carry(&self, token: Token) -> Result<(), CallError> {
        self.carry_in(token, Vec::new()).await
    }

    /// Sends a fencing token with the writes to these scopes from now on. With no scopes, as [`Client::carry`].
    pub(crate) async fn carry_in(&self, token: Token, scopes: Vec<Scope>) -> Result<(), CallError> {
        self.shared.newest_token.fetch_max(token.0, Ordering::Relaxed);
        let carried = self.command(|reply| Command::Carry { token, scopes, reply }).await;
        carried.ok_or(CallError::Closed)?.map_err(CallError::Refused)
    }

    /// The highest token that this client has carried.
    pub(crate) fn newest_token(&self) -> Token {
        Token(self.shared.newest_token.load(Ordering::Relaxed))
    }

    /// Stops sending a token.
    pub(crate) fn put_down(&self, token: Token) {
        self.release(Released::Token(token));
    }

    /// Tells the driver that a handle was dropped.
    pub(crate) fn release(&self, released: Released) {
        // If the driver has ended, it holds nothing.
        let _gone = self.shared.released.send(released);
    }
}

fn own_answer<O: Op>(answer: Response) -> O::Answer {
    O::answer(answer).expect("the session has looked whether it answers the request")
}

fn network(config: &Config) -> Result<Network, ConnectError> {
    #[cfg(feature = "carrier")]
    if let Some(carrier) = &config.carrier {
        return Ok(Network::Carried(Arc::clone(carrier)));
    }
    let credentials = Credentials::load(&config.tls)?;
    Ok(Network::Quic(Box::new(Endpoints::new(credentials, config.mtu, config.dev_dir.clone()))))
}
