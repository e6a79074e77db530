//! Three cores, and others that join them, whose disks and messages move only when a test says so.

#![allow(dead_code, reason = "each file of tests uses its part of this")]

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use sequor_broker::core::time::Time;
use sequor_broker::core::{
    Caller, ClientId, Core, Halt, Keep, PeerMessage, Settings, Start, StreamId, Timing,
};
use sequor_client::core::Transaction;
use sequor_client::protocol::batch::BatchBuilder;
use sequor_client::protocol::{
    Acks, Append, Appended, BrokerId, ClusterId, Context, Epoch, IdempotencyKey, Incarnation, Instance,
    Lineage, Offset, Open, OpenSession, ProducerId, Purpose, Request, RequestId, Response, Sequence, Step,
    Token,
};
use sequor_state::cluster::genesis::{Genesis, Member, Settings as Shared};
use sequor_state::effect::LEVEL;
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{Identity, Opened, Ticket, open_after};

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(crate) const LINEAGE: Lineage = Lineage([8; 16]);
pub(crate) const TICK_US: u64 = 10_000;
const HEARTBEAT_TICKS: u64 = 3;

/// Three cores, and what is on its way between them.
pub(crate) struct Trio {
    pub now: Time,
    /// What the wall clock of each broker showed when time began. Milliseconds since 1970, modulo 2^64.
    clocks_ms: [u64; 3],
    pub cores: Vec<Core>,
    pub disks: Vec<MemoryDisk>,
    pub messages: VecDeque<(u64, u64, PeerMessage)>,
    pub tickets: Vec<Option<Ticket>>,
    pub next_id: u64,
    /// This broker hears nobody, and nobody hears it.
    pub deaf: Option<u64>,
    /// The fencing tokens that each request carries.
    pub tokens: Vec<Token>,
}

impl Trio {
    pub(crate) fn start() -> Self {
        Self::start_as(&genesis(), [LEVEL; 3])
    }

    /// Starts brokers that know these feature levels.
    pub(crate) fn start_as(genesis: &Genesis, levels: [u16; 3]) -> Self {
        let start = |(id, level)| {
            let (_, disk) = core(id, genesis);
            (restart_as(&disk, id, genesis, level), disk)
        };
        let (cores, disks) = (1..).zip(levels).map(start).unzip();
        let tickets = (0..3).map(|_| None).collect();
        let messages = VecDeque::new();
        Self {
            now: Time(0),
            clocks_ms: [0; 3],
            cores,
            disks,
            messages,
            tickets,
            next_id: 0,
            deaf: None,
            tokens: Vec::new(),
        }
    }

    /// Starts, and lets broker 1 become leader with its no-op applied.
    pub(crate) fn with_leader() -> Self {
        let mut trio = Self::start();
        trio.elect_first();
        trio
    }

    /// Lets time pass for broker 1 alone until it leads.
    pub(crate) fn elect_first(&mut self) {
        while !self.cores[0].leads() {
            self.now = self.now + TICK_US;
            self.cores[0].handle_tick(self.now);
            self.settle();
        }
        self.settle();
    }

    pub(crate) fn core(&mut self, id: u64) -> &mut Core {
        &mut self.cores[usize::try_from(id - 1).unwrap()]
    }

    /// One pass of a broker. Its messages and its ticket stay on their way.
    pub(crate) fn pass(&mut self, id: u64) {
        let clock_ms = self.clocks_ms.get(usize::try_from(id - 1).unwrap()).copied().unwrap_or_default();
        let (now, wall_ms) = (self.now, clock_ms.wrapping_add(self.now.0 / 1000));
        let core = self.core(id);
        core.pass(now, wall_ms);
        while core.wants_pass() {
            core.pass(now, wall_ms);
        }
        if let Some(Halt::Removed) = core.halted() {
            return;
        }
        assert!(matches!(core.halted(), None | Some(Halt::Behind { .. })), "{:?}", core.halted());
        while let Some(copy_job) = core.poll_copy_job() {
            core.handle_copy_job(now, copy_job.run());
        }
        let messages: Vec<_> = std::iter::from_fn(|| core.poll_peer()).collect();
        while let Some(order) = core.poll_spare(now) {
            core.handle_spare(now, order.run().unwrap());
        }
        let ticket = core.poll_ticket(now);
        let deaf = self.deaf;
        let heard = messages.into_iter().filter(|(to, _)| deaf != Some(id) && deaf != Some(to.0));
        self.messages.extend(heard.map(|(to, message)| (id, to.0, message)));
        if ticket.is_some() {
            self.tickets[usize::try_from(id - 1).unwrap()] = ticket;
        }
    }

    /// Runs the ticket of a broker, if it has one; false if not.
    pub(crate) fn sync(&mut self, id: u64) -> bool {
        let Some(ticket) = self.tickets[usize::try_from(id - 1).unwrap()].take() else { return false };
        let (now, done) = (self.now, ticket.run().unwrap());
        self.core(id).handle_synced(now, done);
        self.pass(id);
        true
    }

    /// Delivers everything that is on its way to a broker.
    pub(crate) fn deliver_to(&mut self, id: u64) {
        let now = self.now;
        for (from, to, message) in std::mem::take(&mut self.messages) {
            if to == id {
                self.core(id).handle_peer(now, BrokerId(from), message);
            } else {
                self.messages.push_back((from, to, message));
            }
        }
        self.pass(id);
    }

    /// Lets everything happen until nothing more does.
    pub(crate) fn settle(&mut self) {
        self.ids().for_each(|id| self.pass(id));
        loop {
            // Nobody is there yet.
            let all = self.ids();
            self.messages.retain(|(_, to, _)| all.contains(to));
            let synced = self.ids().filter(|id| self.sync(*id)).count();
            if synced == 0 && self.messages.is_empty() {
                return;
            }
            self.ids().for_each(|id| self.deliver_to(id));
        }
    }

    /// The ids of all cores.
    pub(crate) fn ids(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.cores.len() as u64
    }

    /// Starts the next broker, which has the genesis and an empty log.
    pub(crate) fn join(&mut self) -> u64 {
        let id = self.ids().end() + 1;
        let (core, disk) = core(id, &genesis());
        self.cores.push(core);
        self.disks.push(disk);
        self.tickets.push(None);
        id
    }

    /// Lets time pass for everybody.
    pub(crate) fn wait(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now = self.now + TICK_US;
            let now = self.now;
            self.cores.iter_mut().for_each(|core| core.handle_tick(now));
            self.settle();
        }
    }

    /// Sets the wall clocks, and lets the leader hear of it. They show these times when this returns.
    pub(crate) fn set_clocks(&mut self, walls_ms: [u64; 3]) {
        let heard = self.now + (HEARTBEAT_TICKS + 1) * TICK_US;
        self.clocks_ms = walls_ms.map(|wall_ms| wall_ms.wrapping_sub(heard.0 / 1000));
        self.wait(HEARTBEAT_TICKS + 1);
    }

    /// Asks broker 1 something; the answer, if there is one, comes later.
    pub(crate) fn ask(&mut self, request: Request) -> RequestId {
        self.ask_as(ClientId::default(), request)
    }

    pub(crate) fn ask_as(&mut self, client: ClientId, request: Request) -> RequestId {
        self.next_id += 1;
        let (now, id) = (self.now, RequestId(self.next_id));
        let context = Context { deadline_ms: 1000, tokens: self.tokens.clone(), ..Context::default() };
        self.core(1).handle_request(now, Caller { stream: StreamId(1), id, client }, &context, request);
        id
    }

    /// The next answer of broker 1.
    pub(crate) fn answer(&mut self) -> Option<(RequestId, Response)> {
        self.core(1).poll_reply().map(|reply| (reply.caller.id, reply.response))
    }

    /// Asks, lets everything happen, and returns the answer.
    pub(crate) fn call(&mut self, request: Request) -> Response {
        self.call_as(ClientId::default(), request)
    }

    /// The same, as another client than the administrator.
    pub(crate) fn call_as(&mut self, client: ClientId, request: Request) -> Response {
        let id = self.ask_as(client, request);
        self.settle();
        let (answered, response) = self.answer().expect("everything has happened");
        assert_eq!(answered, id);
        response
    }

    /// Asks, and returns an answer that needs nothing but one pass of the broker.
    pub(crate) fn call_at_once(&mut self, request: Request) -> Response {
        let id = self.ask(request);
        self.pass(1);
        let (answered, response) = self.answer().expect("it waits for nothing");
        assert_eq!(answered, id);
        response
    }

    /// A request for a transaction with a new idempotency key.
    pub(crate) fn once(&mut self, transaction: Transaction) -> Request {
        self.next_id += 1;
        let (now, id) = (self.now, u128::from(self.next_id).to_le_bytes());
        transaction.once(IdempotencyKey { id, until_ms: self.core(1).log_time_ms(now) + 60_000 }).into()
    }

    pub(crate) fn transact(&mut self, transaction: Transaction) -> Response {
        let request = self.once(transaction);
        self.call(request)
    }

    /// Carries out these steps in one transaction, which has to succeed.
    pub(crate) fn commit(&mut self, steps: impl IntoIterator<Item = Step>) {
        let response = self.transact(steps.into_iter().fold(Transaction::new(), Transaction::then));
        assert!(matches!(response, Response::Transacted(_)), "{response:?}");
    }

    /// Grants a lease.
    pub(crate) fn grant(&mut self, ttl_ms: u64) -> ProducerId {
        let instance = Instance(u128::from(self.next_id).to_be_bytes());
        match self.call(OpenSession { instance, ttl_ms, purpose: Purpose::Lease, chosen: None }.into()) {
            Response::SessionOpened(session) => session.id,
            other => panic!("not granted: {other:?}"),
        }
    }

    pub(crate) fn open(&mut self, name: &str) -> ProducerId {
        match self.call(open(name)) {
            Response::Opened(producer) => producer.id,
            other => panic!("not opened: {other:?}"),
        }
    }
}

pub(crate) fn open(name: &str) -> Request {
    Request::Open(Open { name: name.into(), instance: Instance([1; 16]), expected_epoch: Epoch(0) })
}

pub(crate) fn genesis() -> Genesis {
    let member = |id: u8| Member {
        id: BrokerId(id.into()),
        address: format!("broker-{id}:7400"),
        certificate: [id; 32],
    };
    Genesis::new((1..=3).map(member).collect(), Shared::default()).unwrap()
}

/// A broker, and a disk of its own.
pub(crate) fn core(id: u64, genesis: &Genesis) -> (Core, MemoryDisk) {
    let disk = MemoryDisk::new();
    let identity = Identity { cluster: CLUSTER.0, lineage: LINEAGE.0, broker: id, incarnation: None };
    Identity::create(&disk, &identity).unwrap();
    Identity::load(&disk).unwrap().set_incarnation(&disk, [1; 16]).unwrap();
    (restart(&disk, id, genesis), disk)
}

/// A broker on a disk that has a log already.
pub(crate) fn restart(disk: &MemoryDisk, id: u64, genesis: &Genesis) -> Core {
    restart_as(disk, id, genesis, LEVEL)
}

/// The same, as a version that knows this feature level.
pub(crate) fn restart_as(disk: &MemoryDisk, id: u64, genesis: &Genesis, level: u16) -> Core {
    restart_from(Start::genesis(CLUSTER, genesis), disk, id, level)
}

/// The same, from a state.
pub(crate) fn restart_from(start: Start, disk: &MemoryDisk, id: u64, level: u16) -> Core {
    restart_keeping(Keep::default(), start, disk, id, level)
}

/// The same, as one that trims.
pub(crate) fn restart_keeping(keep: Keep, start: Start, disk: &MemoryDisk, id: u64, level: u16) -> Core {
    let identity = Identity::load(disk).unwrap();
    let sizes = sequor_wal::Settings { segment_bytes: 4 << 20, ..sequor_wal::Settings::default() };
    let opened = open_after(start.position(), Arc::new(disk.clone()), &identity, sizes, |_, _| {});
    let Opened { log, commit, .. } = opened.unwrap();
    let settings = Settings {
        cluster: CLUSTER,
        lineage: LINEAGE,
        broker: BrokerId(id),
        incarnation: Incarnation([1; 16]),
        tick_us: TICK_US,
        timing: Timing { heartbeat_ticks: HEARTBEAT_TICKS as u32, election_ticks: 15 },
        level,
        keep,
        seed: id,
    };
    Core::new(settings, start, log, commit, Time(0))
}

pub(crate) fn batch(producer: ProducerId, first: u64, value: &str) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push_value(None, value.as_bytes(), 0).unwrap();
    builder.seal(producer, Epoch(1), Sequence(first))
}

pub(crate) fn append(producer: ProducerId, first: u64, value: &str) -> Request {
    let batch = batch(producer, first, value);
    Request::Append(Append { acks: Acks::Quorum, settled: Sequence(0), batch })
}

pub(crate) fn offset_of(response: &Response) -> (Offset, bool) {
    match response {
        Response::Appended(Appended { first, duplicate, .. }) => (*first, *duplicate),
        other => panic!("not written: {other:?}"),
    }
}

/// A message of a peer that no broker of ours would send at this moment.
pub(crate) fn forged(kind: MessageType, from: u64, to: u64, term: u64) -> PeerMessage {
    let mut raft = Message { from, to, term, ..Message::default() };
    raft.set_msg_type(kind);
    PeerMessage { raft, chain: 0, log_time_ms: 0, wall_ms: 0, level: 1, held_up_ms: 0 }
}
