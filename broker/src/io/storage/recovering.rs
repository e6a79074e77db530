//! A broker in recovery: it repairs itself. It has no core, so it neither votes nor acknowledges. It asks the other
//! brokers, and answers their questions (`repair_requests.rs`).
//!
//! It calls the members that it knows, and whoever calls it. So it finds the others even if it can read no state that
//! names them.

use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc, sync::Arc, time::Instant};

use quinn::Connection;
use sequor_transport::close::Close;
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Lineage};
use sequor_state::{cluster::genesis::Member, effect::LEVEL};
use sequor_wal::{Disk, Identity};
use tokio::{
    task::spawn_local,
    time::{sleep, timeout},
};

use crate::io::{ServeError, broker::Network, causes::with_causes, host::Host, limits::{REPAIR_ANSWER_TIMEOUT, REPAIR_PAUSE, REPAIR_TOLD_EVERY}, monitor::Monitor, opening, peers::{peer_hello::{self, Greeter}, peer_link::PeerLink, pins::{PinError, Pins}}, tls::{Role, chain_of, protocol_of}};
use super::repair_requests;
use crate::core::{PEER_VERSIONS, PeerHello, Standing};

/// See the file's header.
pub(in crate::io) struct RecoveringBroker {
    disk: Arc<dyn Disk>,
    hello: PeerHello,
    network: Network,
    pins: RefCell<Pins>,
    /// What it tells others that have lost their votes, too, if its own log is whole.
    standing: RefCell<Option<Standing>>,
    ways: RefCell<BTreeMap<BrokerId, Rc<Way>>>,
}

/// The way to another broker.
struct Way {
    link: PeerLink,
    open: RefCell<Option<Connection>>,
}

impl Greeter for RecoveringBroker {
    fn peer_hello(&self) -> PeerHello {
        self.hello.clone()
    }

    fn check_pin(&self, peer: BrokerId, incarnation: Incarnation) -> Result<(), PinError> {
        self.pins.borrow_mut().check(peer, incarnation)
    }

    fn standing(&self) -> Option<Standing> {
        self.standing.borrow().clone()
    }
}

impl RecoveringBroker {
    /// A broker that others can reach from now on.
    ///
    /// # Errors
    ///
    /// The system gives no random bytes.
    pub(in crate::io) fn new(
        disk: Arc<dyn Disk>,
        identity: &Identity,
        network: Network,
        pins: Pins,
    ) -> Result<Rc<Self>, ServeError> {
        let hello = PeerHello {
            versions: PEER_VERSIONS,
            cluster: ClusterId(identity.cluster),
            lineage: Lineage(identity.lineage),
            broker: BrokerId(identity.broker),
            incarnation: Incarnation(identity.incarnation.expect("drawn before the log was first opened")),
            life: u64::from_le_bytes(opening::random()?),
            level: LEVEL,
            first_index: 0,
            last: (0, 0, 0),
        };
        let (pins, standing, ways) = (pins.into(), RefCell::default(), RefCell::default());
        let recovering = Rc::new(Self { disk, hello, network, pins, standing, ways });
        spawn_local(listen(Rc::clone(&recovering)));
        Ok(recovering)
    }

    /// Has something to tell to others that have lost their votes.
    pub(in crate::io) fn stand(&self, standing: &Standing) {
        self.standing.replace(Some(standing.clone()));
    }

    /// Notes where these members are.
    pub(in crate::io) fn know<'a>(&self, members: impl IntoIterator<Item = &'a Member>) {
        let mut ways = self.ways.borrow_mut();
        for member in members.into_iter().filter(|member| member.id != self.hello.broker) {
            match ways.get(&member.id) {
                Some(way) => way.link.move_to(&member.address),
                None => _ = ways.insert(member.id, Way::to(member.id, &member.address)),
            }
        }
    }

    /// The other brokers that are known.
    pub(in crate::io) fn peers(&self) -> Vec<BrokerId> {
        self.ways.borrow().keys().copied().collect()
    }

    /// Asks another broker. The error says why there is no answer.
    pub(in crate::io) async fn ask<T>(
        &self,
        peer: BrokerId,
        question: impl AsyncFnOnce(&Connection) -> io::Result<T>,
    ) -> Result<T, String> {
        let way = self.ways.borrow().get(&peer).cloned().ok_or("its address is not known")?;
        let open = way.open.take();
        let connection = match open {
            Some(connection) => connection,
            None => {
                let dialled = way.link.dial(&self.network, &self.network.credentials()).await;
                let connection = dialled.map_err(|error| with_causes(&error))?;
                let greeted = peer_hello::as_caller(self, peer, &connection).await;
                greeted.map_err(|error| with_causes(&error))?;
                connection
            }
        };
        let answer = question(&connection).await.map_err(|error| error.to_string())?;
        way.open.replace(Some(connection));
        Ok(answer)
    }

    fn is_called(&self, peer: BrokerId, life: u64, from: SocketAddr) {
        let mut ways = self.ways.borrow_mut();
        ways.entry(peer).or_insert_with(|| Way::to(peer, &from.to_string())).link.peer_lives(life, from);
    }

    /// Ends all connections, so that the socket is free again.
    pub(in crate::io) async fn leave(&self) {
        self.network.close(Close::Done, b"this broker starts again").await;
    }
}

impl Way {
    fn to(peer: BrokerId, address: &str) -> Rc<Self> {
        Rc::new(Self { link: PeerLink::new(peer, address), open: RefCell::default() })
    }
}

/// Answers other brokers that repair themselves too. Clients are sent away.
async fn listen(recovering: Rc<RecoveringBroker>) {
    while let Some(incoming) = recovering.network.endpoint.accept().await {
        let recovering = Rc::clone(&recovering);
        spawn_local(async move {
            let Ok(Ok(connection)) =
                timeout(REPAIR_ANSWER_TIMEOUT, async { recovering.network.accept(incoming)?.await }).await
            else {
                return;
            };
            let credentials = recovering.network.credentials();
            let now = credentials.tls.time().now();
            match credentials.tls.role(protocol_of(&connection).as_deref(), &chain_of(&connection), now) {
                Ok(Role::Peer(peer)) => match peer_hello::as_callee(&*recovering, peer, &connection).await {
                    Ok(life) => {
                        recovering.is_called(peer, life, connection.remote_address());
                        let disk = Arc::clone(&recovering.disk);
                        repair_requests::answer(recovering, disk, connection).await;
                    }
                    Err(error) => error.close().close(&connection, &with_causes(&error)),
                },
                Ok(Role::Client) => Close::Stopping.close(&connection, "this broker repairs itself"),
                Err(wrong) => Close::WrongRole.close(&connection, &with_causes(&wrong)),
            }
        });
    }
}

/// A wait for other brokers. Says who is missing, and why: at once, when that changes, and then now and then.
pub(in crate::io) struct Retries<'a> {
    monitor: &'a Monitor,
    host: &'a dyn Host,
    /// What the broker does, for people.
    doing: String,
    told: Option<(Instant, Vec<BrokerId>)>,
}

impl<'a> Retries<'a> {
    pub(in crate::io) fn new(monitor: &'a Monitor, host: &'a dyn Host, doing: impl Into<String>) -> Self {
        let doing = doing.into();
        monitor.say(&doing);
        host.repairs(&doing);
        Self { monitor, host, doing, told: None }
    }

    /// Waits a moment for those that are missing, each with the reason why it did not answer.
    pub(in crate::io) async fn wait(&mut self, missing: &BTreeMap<BrokerId, String>) {
        let names: Vec<String> = missing.keys().map(ToString::to_string).collect();
        let whom = match names.as_slice() {
            [] => "any other broker".to_owned(),
            [one] => format!("broker {one}"),
            all => format!("brokers {}", all.join(", ")),
        };
        let ids: Vec<BrokerId> = missing.keys().copied().collect();
        let is_old = |at: Instant| at.elapsed() >= REPAIR_TOLD_EVERY;
        if self.told.as_ref().is_none_or(|(at, told)| is_old(*at) || *told != ids) {
            let why: Vec<_> = missing.iter().map(|(id, why)| format!("{id}: {why}")).collect();
            tracing::warn!(why = why.join("; "), "this broker {}, and waits for {whom}", self.doing);
            self.told = Some((Instant::now(), ids));
        }
        let text = format!("{}, and waits for {whom}", self.doing);
        self.monitor.say(&text);
        self.host.repairs(&text);
        sleep(REPAIR_PAUSE).await;
    }
}
