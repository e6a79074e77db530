//! One connection to one broker, from the first packet to its end.
//!
//! ```text
//!   control stream   kind 1   hello ─►  ◄─ hello    then status and other small questions
//!   request stream   kind 2   appends and the rest  ─►  ◄─  answers in any order
//!   subscription     kind 3   one stream each: Subscribe ─►  ◄─ deliveries
//! ```
//!
//! Where the configuration names a carrier (`carrier.rs`), frames travel by it instead, one by one.
//!
//! A connection is a task. It reports what happens to it as [`ConnectionEvent`], under the number that it was given, so
//! that news of a connection that was given up can be told from news of its successor.

use std::{
    convert::Infallible,
    future::pending,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TokioRuntime};
use rustls::pki_types::UnixTime;
use tokio::{
    net::UdpSocket,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::sleep,
};

#[cfg(feature = "carrier")]
use crate::network::carrier::{Arrival, Carrier, Reading, Wire};
use crate::{core::{CALLS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX}, network::{credentials::{Credentials, LOOKED_EVERY, Set}, dev_dir, tls::server_name, trouble::LinkError}, protocol::{BrokerId, ClientHello, RequestId, Response, ServerHello, StreamKind, frame::{self, Decoder, Frame, RawFrame, encode_client_hello}}};
use sequor_transport::{address::{self, Address, Resolver}, transport::{self, Profile}};

/// How much is taken from a stream at once. Bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// Frames that are put together into one write. Count.
const FRAMES_PER_WRITE: usize = 256;
/// Maximum number of frames that wait for a stream. It is above what the session keeps in flight, so it is reached only
/// if the broker has stopped reading. The client then closes the connection.
pub(crate) const FRAMES_MAX: usize = WRITES_IN_FLIGHT_MAX + 8 * CALLS_IN_FLIGHT_MAX;

/// What happens to a connection.
#[derive(Debug)]
pub(crate) enum ConnectionEvent {
    /// It stands.
    Connected { broker: BrokerId, link: u64, hello: Box<ServerHello>, lines: Lines },
    /// A frame arrived. A delivery holds its place among those that the caller has not taken yet.
    Response {
        broker: BrokerId,
        link: u64,
        id: RequestId,
        response: Response,
        place: Option<OwnedSemaphorePermit>,
    },
    /// A subscription's stream is over.
    StreamClosed { broker: BrokerId, link: u64, id: RequestId },
    /// It is over, or was not made.
    Lost { broker: BrokerId, link: u64, why: LinkError },
}

/// The driver's end of a connection.
#[derive(Debug)]
pub(crate) enum Lines {
    /// Two streams, and the connection for those of subscriptions.
    Quic { connection: Connection, control: mpsc::Sender<Frame>, requests: mpsc::Sender<Frame> },
    /// A wire of the carrier.
    #[cfg(feature = "carrier")]
    Carried(Arc<dyn Wire>),
}

impl Lines {
    /// Hands a frame over; false if too many wait already, or the connection is just over.
    pub(crate) fn send(&self, frame: Frame, is_urgent: bool) -> bool {
        match self {
            Self::Quic { control, requests, .. } => {
                let line = if is_urgent { control } else { requests };
                line.try_send(frame).is_ok()
            }
            #[cfg(feature = "carrier")]
            Self::Carried(wire) => {
                wire.send(frame);
                true
            }
        }
    }

    /// Where subscriptions begin.
    pub(crate) fn source(&self) -> Source {
        match self {
            Self::Quic { connection, .. } => Source::Quic(connection.clone()),
            #[cfg(feature = "carrier")]
            Self::Carried(wire) => Source::Carried(Arc::clone(wire)),
        }
    }

    /// Ends the connection, and tells the broker.
    pub(crate) fn close(&self) {
        match self {
            Self::Quic { connection, .. } => connection.close(0_u32.into(), b""),
            #[cfg(feature = "carrier")]
            Self::Carried(wire) => wire.close(),
        }
    }
}

/// Where a subscription begins.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    /// A stream of its own on this connection.
    Quic(Connection),
    /// A wire of the carrier.
    #[cfg(feature = "carrier")]
    Carried(Arc<dyn Wire>),
}

/// How brokers are reached.
#[derive(Debug)]
pub(crate) enum Network {
    /// As they are in reality.
    Quic(Box<Endpoints>),
    /// In a world where there are no sockets.
    #[cfg(feature = "carrier")]
    Carried(Arc<dyn Carrier>),
}

impl Network {
    /// The sockets that were opened.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        match self {
            Self::Quic(endpoints) => endpoints.opened(),
            #[cfg(feature = "carrier")]
            Self::Carried(_) => Vec::new(),
        }
    }
}

/// The sockets of a client: one for each kind of address, opened when it is needed.
#[derive(Debug)]
pub(crate) struct Endpoints {
    credentials: Arc<Credentials>,
    mtu: u16,
    dev_dir: Option<PathBuf>,
    resolver: Resolver,
    v4: Mutex<Option<Endpoint>>,
    v6: Mutex<Option<Endpoint>>,
}

impl Endpoints {
    pub(crate) fn new(credentials: Credentials, mtu: u16, dev_dir: Option<PathBuf>) -> Self {
        let (resolver, v4, v6) = Default::default();
        Self { credentials: Arc::new(credentials), mtu, dev_dir, resolver, v4, v6 }
    }

    fn endpoint(&self, address: SocketAddr) -> io::Result<Endpoint> {
        let (place, any): (_, SocketAddr) = match address {
            SocketAddr::V4(_) => (&self.v4, (Ipv4Addr::UNSPECIFIED, 0).into()),
            SocketAddr::V6(_) => (&self.v6, (Ipv6Addr::UNSPECIFIED, 0).into()),
        };
        let mut place = place.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(endpoint) = &*place {
            return Ok(endpoint.clone());
        }
        let endpoint = Endpoint::new(
            transport::endpoint_config(self.mtu),
            None,
            transport::socket(any)?,
            Arc::new(TokioRuntime),
        )?;
        *place = Some(endpoint.clone());
        Ok(endpoint)
    }

    fn opened(&self) -> Vec<Endpoint> {
        [&self.v4, &self.v6]
            .into_iter()
            .filter_map(|place| place.lock().unwrap_or_else(PoisonError::into_inner).clone())
            .collect()
    }
}

/// A connection that is wanted.
#[derive(Debug)]
pub(crate) struct Dial {
    pub(crate) broker: BrokerId,
    pub(crate) link: u64,
    pub(crate) address: String,
    pub(crate) network: Arc<Network>,
    pub(crate) hello: ClientHello,
    pub(crate) news: mpsc::Sender<ConnectionEvent>,
}

impl Dial {
    /// Makes the connection and serves it until it ends. Only who drops it ends it without news.
    pub(crate) async fn run(self) {
        let (broker, link, news) = (self.broker, self.link, self.news.clone());
        let network = Arc::clone(&self.network);
        let Err(why) = match &*network {
            Network::Quic(endpoints) => {
                let (address, cluster) = (self.address.clone(), self.hello.cluster);
                let over = self.serve(endpoints).await;
                let certificate = &endpoints.credentials.files().cert;
                over.map_err(|why| why.explained(broker, &address, cluster, certificate))
            }
            #[cfg(feature = "carrier")]
            Network::Carried(carrier) => self.serve_carried(&**carrier).await,
        };
        // If nobody listens any more, nobody wants to know.
        let _gone = news.send(ConnectionEvent::Lost { broker, link, why }).await;
    }

    async fn serve(self, endpoints: &Endpoints) -> Result<Infallible, LinkError> {
        let set = endpoints.credentials.read().await;
        let (connection, control, answers, hello) = self.greet(endpoints, &set).await?;
        if let Some(dir) = &endpoints.dev_dir {
            dev_dir::check(dir, self.broker, &self.address)?;
        }
        let since = UnixTime::now();
        let (mut requests, recv) = connection.open_bi().await?;
        requests.write_chunk(Bytes::from_static(&[StreamKind::Requests as u8])).await?;
        // What is small and urgent goes first.
        let _closed = control.set_priority(1);
        let (control_tx, control_rx) = mpsc::channel(FRAMES_MAX);
        let (requests_tx, requests_rx) = mpsc::channel(FRAMES_MAX);
        let lines =
            Lines::Quic { connection: connection.clone(), control: control_tx, requests: requests_tx };
        let (broker, link, hello) = (self.broker, self.link, Box::new(hello));
        let _gone = self.news.send(ConnectionEvent::Connected { broker, link, hello, lines }).await;
        tokio::select! {
            over = write(control, control_rx) => over,
            over = write(requests, requests_rx) => over,
            over = self.read(answers) => over,
            over = self.read(Frames::new(recv)) => over,
            over = self.renew(endpoints, &connection, &set, since) => over,
        }
    }

    #[cfg(feature = "carrier")]
    async fn serve_carried(self, carrier: &dyn Carrier) -> Result<Infallible, LinkError> {
        let (broker, link, news) = (self.broker, self.link, self.news);
        let (sender, mut arrivals) = mpsc::unbounded_channel();
        let wire = carrier.connect(broker, sender);
        let hello = match arrivals.recv().await {
            Some(Arrival::Hello(hello)) => hello,
            Some(Arrival::Refused(why)) => return Err(*why),
            Some(Arrival::Response(..)) | None => return Err(LinkError::Ended),
        };
        let lines = Lines::Carried(wire);
        let _gone = news.send(ConnectionEvent::Connected { broker, link, hello, lines }).await;
        while let Some(arrival) = arrivals.recv().await {
            if let Arrival::Response(id, response) = arrival {
                let _gone =
                    news.send(ConnectionEvent::Response { broker, link, id, response, place: None }).await;
            }
        }
        Err(LinkError::Ended)
    }

    /// Connects, and says hello.
    async fn greet(
        &self,
        endpoints: &Endpoints,
        set: &Set,
    ) -> Result<(Connection, SendStream, Frames, ServerHello), LinkError> {
        let connection = self.connect(endpoints, set).await?;
        let (mut control, recv) = connection.open_bi().await?;
        let hello = encode_client_hello(&self.hello).map_err(LinkError::Hello)?;
        begin(&mut control, StreamKind::Control, hello).await?;
        let mut answers = Frames::new(recv);
        let hello = answers.next().await?.server_hello().map_err(LinkError::Hello)?;
        Ok((connection, control, answers, hello))
    }

    /// Ends when this client has other certificates than those that the connection was made with, and the broker takes
    /// them. See `credentials.rs`.
    async fn renew(
        &self,
        endpoints: &Endpoints,
        connection: &Connection,
        made_with: &Arc<Set>,
        since: UnixTime,
    ) -> Result<Infallible, LinkError> {
        let mut last = Arc::clone(made_with);
        let mut said = String::new();
        loop {
            sleep(LOOKED_EVERY).await;
            let now = endpoints.credentials.read().await;
            let is_settled = Arc::ptr_eq(&now, &last);
            last = Arc::clone(&now);
            if !is_settled || Arc::ptr_eq(&now, made_with) {
                continue;
            }
            if !now.trusts(self.broker, connection, since) {
                return Err(LinkError::Distrusted { broker: self.broker });
            }
            let Err(why) = self.greet(endpoints, &now).await else { return Err(LinkError::Renewed) };
            if said != why.to_string() {
                tracing::warn!(broker = %self.broker, error = &why as &dyn std::error::Error,
                    "no connection with the new certificates; the old connection stays");
                said = why.to_string();
            }
        }
    }

    async fn connect(&self, endpoints: &Endpoints, set: &Set) -> Result<Connection, LinkError> {
        let unresolved = |source| LinkError::Resolve { address: self.address.clone(), source };
        let address = self.address.parse::<Address>()?;
        let places = endpoints.resolver.resolve(&address).await.map_err(unresolved)?;
        let tries = places.into_iter().map(|place| self.connect_to(endpoints, set, place));
        address::first(tries).await.map_err(LinkError::most_telling)
    }

    async fn connect_to(
        &self,
        endpoints: &Endpoints,
        set: &Set,
        address: SocketAddr,
    ) -> Result<Connection, LinkError> {
        let endpoint = endpoints.endpoint(address).map_err(LinkError::Socket)?;
        let mut config = set.config.clone();
        config.transport_config(transport::config(Profile::Client, endpoints.mtu, address));
        let connecting = endpoint.connect_with(config, address, &server_name(self.broker));
        let connecting = connecting.map_err(|source| LinkError::Connect { address, source })?;
        tokio::select! {
            connected = connecting => Ok(connected?),
            source = unreachable(address) => Err(LinkError::NobodyThere { address, source }),
        }
    }

    async fn read(&self, mut frames: Frames) -> Result<Infallible, LinkError> {
        loop {
            let (id, response) = frames.next().await?.response()?;
            let (broker, link) = (self.broker, self.link);
            let _gone =
                self.news.send(ConnectionEvent::Response { broker, link, id, response, place: None }).await;
        }
    }
}

/// Ends when the system, or the host at the other end, says that nothing can be reached there. A socket that is
/// connected to one place is told so; the one that QUIC uses for all of them is not, and would ask for seconds.
async fn unreachable(address: SocketAddr) -> io::Error {
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let asked = async {
        let socket = UdpSocket::bind(any).await?;
        socket.connect(address).await?;
        // No packet of QUIC is so short: a broker ignores it.
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    match asked.await {
        Err(error) if is_nobody_there(&error) => error,
        _ => pending().await,
    }
}

fn is_nobody_there(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
    // The first: this machine has no address of that kind, as where IPv6 is switched off.
    matches!(error.kind(), AddrNotAvailable | ConnectionRefused | HostUnreachable | NetworkUnreachable)
}

async fn begin(send: &mut SendStream, kind: StreamKind, frame: Frame) -> Result<(), LinkError> {
    let mut chunks = vec![Bytes::copy_from_slice(&[kind as u8])];
    chunks.extend(frame.into_chunks());
    Ok(send.write_all_chunks(&mut chunks).await?)
}

/// Writes frames as they come, all that wait in one go.
async fn write(mut send: SendStream, mut frames: mpsc::Receiver<Frame>) -> Result<Infallible, LinkError> {
    let mut waiting = Vec::new();
    loop {
        if frames.recv_many(&mut waiting, FRAMES_PER_WRITE).await == 0 {
            return Err(LinkError::Ended);
        }
        let mut chunks = frame::gather(waiting.drain(..));
        send.write_all_chunks(&mut chunks).await?;
    }
}

/// The frames of one stream.
#[derive(Debug)]
struct Frames {
    recv: RecvStream,
    decoder: Decoder,
}

impl Frames {
    fn new(recv: RecvStream) -> Self {
        Self { recv, decoder: Decoder::new() }
    }

    async fn next(&mut self) -> Result<RawFrame, LinkError> {
        loop {
            if let Some(frame) = self.decoder.next()? {
                return Ok(frame);
            }
            let chunk = self.recv.read_chunk(CHUNK_BYTES, true).await?.ok_or(LinkError::Ended)?;
            self.decoder.push(chunk.bytes);
        }
    }
}

/// A subscription that is wanted on a connection.
#[derive(Debug)]
pub(crate) struct Follow {
    pub(crate) broker: BrokerId,
    pub(crate) link: u64,
    pub(crate) id: RequestId,
    pub(crate) subscribe: Frame,
    pub(crate) source: Source,
    /// Places for deliveries that the caller has not taken yet: without a free one, nothing is read.
    pub(crate) places: Arc<Semaphore>,
    pub(crate) news: mpsc::Sender<ConnectionEvent>,
}

impl Follow {
    /// Opens the stream and hands on what arrives until it ends.
    pub(crate) async fn run(self) {
        let (broker, link, id, news) = (self.broker, self.link, self.id, self.news.clone());
        let over = match self.source.clone() {
            Source::Quic(connection) => self.read(connection).await,
            #[cfg(feature = "carrier")]
            Source::Carried(wire) => self.read_carried(wire).await,
        };
        if let Err(why) = over {
            tracing::debug!(%broker, error = &why as &dyn std::error::Error, "a subscription's stream ended");
        }
        let _gone = news.send(ConnectionEvent::StreamClosed { broker, link, id }).await;
    }

    async fn read(self, connection: Connection) -> Result<(), LinkError> {
        let (mut send, recv) = connection.open_bi().await?;
        begin(&mut send, StreamKind::Subscription, self.subscribe).await?;
        let mut frames = Frames::new(recv);
        loop {
            let Ok(place) = Arc::clone(&self.places).acquire_owned().await else { return Ok(()) };
            let (id, response) = frames.next().await?.response()?;
            let (broker, link, place) = (self.broker, self.link, Some(place));
            let response = ConnectionEvent::Response { broker, link, id, response, place };
            if self.news.send(response).await.is_err() {
                return Ok(());
            }
        }
    }

    #[cfg(feature = "carrier")]
    async fn read_carried(self, wire: Arc<dyn Wire>) -> Result<(), LinkError> {
        let Self { broker, link, id, subscribe, places, news, .. } = self;
        let (sender, mut arrivals) = mpsc::unbounded_channel();
        wire.subscribe(id, subscribe, sender);
        let reading = Reading { wire, id };
        loop {
            let Ok(place) = Arc::clone(&places).acquire_owned().await else { return Ok(()) };
            let Some(Arrival::Response(id, response)) = arrivals.recv().await else {
                return Err(LinkError::Ended);
            };
            reading.wire.took(id);
            let response = ConnectionEvent::Response { broker, link, id, response, place: Some(place) };
            if news.send(response).await.is_err() {
                return Ok(());
            }
        }
    }
}
