//! The core: it makes all decisions of a broker, and does no I/O.
//!
//! # The life of an append
//!
//! 1. The driver hands a client's request to [`Core::handle_request`]. The core checks its bytes and queues it.
//! 2. [`Core::pass`] decides all queued requests, in their order, against a draft of the head state
//!    (`leader/admission.rs`). Their writes become **one** raft entry, which already holds their offsets
//!    (`sequor_state::effect`). Each request then waits for the index and term of that entry (`leader/waiting.rs`). A
//!    batch that is already written is recognised here (`judge_append` in `sequor_state::append`). It is answered, and
//!    not written again.
//! 3. Raft wants the entry stored and sent (`replica/node.rs`). The core stages it in the log. The messages to the
//!    followers leave at once, by [`Core::poll_peer`]. [`Core::poll_ticket`] gives the driver a ticket, which writes
//!    and syncs the entry.
//! 4. The driver runs the ticket and returns it by [`Core::handle_synced`]. The followers do the same. Their
//!    acknowledgements arrive by [`Core::handle_peer`]. When a majority has the entry on stable storage, raft commits
//!    it.
//! 5. The leader knew the result when it proposed the entry. So the answer can leave now, by [`Core::poll_reply`].
//! 6. Every broker applies the entry: it decides the entry again, compares the stamps, and changes its state
//!    (`applied/state.rs`). From now on, readers can receive the records.
//!
//! # Four values
//!
//! | | |
//! |---|---|
//! | `Replica` | raft, the log, the disk and the peers: which entries are committed |
//! | `State` | what is applied, and where the log holds it |
//! | `Leader` | there only while this broker leads: the state after everything that it has proposed |
//! | `Reads` | whoever reads, and what waits for the disk |
//!
//! None of them can change another one. [`Core`] lets them work together.
//!
//! # Events
//!
//! The driver hands in events by `handle_*`, and calls `pass`. Then it takes out the resulting work by `poll_*`,
//! until there is no more. Time is an argument, and all randomness comes from a seed. Two drivers run the core: `io`
//! on a real machine, and `sim` in a simulated world.
//!
//! # When it stops
//!
//! After some faults a broker must not go on: this state cannot reproduce an entry, the disk returns other bytes than
//! were written, or the log has lost entries that the broker had acknowledged. The core then *halts*. It answers
//! nobody any more, and [`Core::halted`] says why. A panic in an operation before its commit does not stop the broker
//! (`panics.rs`).

pub mod applied;
mod clients;
mod events;
mod figures;
mod follower;
mod halt;
mod idle;
mod leader;
mod limits;
mod panics;
mod reads;
mod replica;
mod settings;
mod status;
pub mod time;

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;

use sequor_protocol::{BrokerId, Counters, LeaderChanged, Offset, Refusal, Response};
use sequor_state::cluster::access::Asker;
use sequor_state::cluster::members::Members;
use sequor_state::keys::kv::Kv;
use sequor_state::machine::Machine;
use sequor_state::work::Meter;
use sequor_wal::{Index, Log};

use self::applied::retention::Retention;
use self::applied::state::{Applied, State};
use self::clients::Clients;
use self::figures::Requests;
use self::leader::head::Leader;
use self::leader::queue::Queue;
use self::leader::waiting::Waiting;
use self::limits::{Accounts, check_connections};
use self::panics::Panics;
use self::reads::Reads;
use self::replica::{Replica, Work, from_raft};
use self::time::Time;

pub use self::applied::retention::CHECKPOINTS_KEPT;
pub use self::applied::start::{Needs, SaveError, Start};
pub use self::clients::{Caller, ClientId, StreamId};
pub use self::figures::{Surroundings, Traffic};
pub use self::halt::Halt;
pub use self::panics::PanicReport;
pub use self::reads::{CopyDone, CopyJob, DELIVERIES_AHEAD_MAX, Read, Reading, Subscription};
pub use self::replica::loss::Loss;
pub use self::replica::lost_vote::{LostVote, Standing};
pub use self::replica::peer::{
    Lane, PEER_HELLO_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, PEER_VERSIONS, PeerError, PeerHello, PeerMessage,
};
pub use self::replica::resource;
pub use self::settings::{Keep, Settings, Timing};
#[cfg(feature = "sim")]
pub(crate) use self::{leader::queue::Task, panics::INJECTED, reads::Question};
pub use sequor_protocol::Readiness;
pub use sequor_state::checkpoint::StateError;

/// After so much work a pass ends, and the driver can hand in events again. An entry ends there, too, so this also
/// bounds the work of a follower that applies it. The unit is the step of [`sequor_state::work`].
const EFFORT_PER_PASS_MAX: usize = 1 << 16;
/// The effort for an entry. Count.
const EFFORT_PER_ENTRY: usize = 64;
/// The effort for each KiB of an entry, and for each write to a key. Count.
const EFFORT_PER_WRITE: usize = 16;

/// An answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The client's request that it answers.
    pub caller: Caller,
    /// The answer itself.
    pub response: Response,
}

/// Hears what the core does next. So the driver can measure how long it takes: the core itself has no clock.
pub trait Observer: Debug + Send + Sync {
    /// The core begins with something: with the name of a request, or of other work. Never with what a client wrote.
    fn does(&self, what: &'static str);
}

/// The core of a broker. See the module's header.
///
/// Invariants:
/// 1. `head`, if there is one, is `state` plus the entries behind it up to `head.index`. This broker has proposed all
///    of them in `head.term`, and leads that term.
/// 2. An answer leaves only when what it says is committed, or when something that began after the request arrived
///    has proven leadership. Early answers and stale reads are exceptions, because their clients ask for less.
#[derive(Debug)]
pub struct Core {
    settings: Settings,
    replica: Replica,
    state: State,
    /// There while this broker leads.
    leading: Option<Leader>,
    reads: Reads,
    clients: Clients,
    accounts: Accounts,
    queue: Queue,
    waiting: Waiting,
    /// The leader that this follower has asked for the commit index, and when it asks again.
    asking: Option<(LeaderChanged, Time)>,
    replies: VecDeque<Reply>,
    retention: Retention,
    /// How much this pass has worked, in looks at a key.
    effort: Cell<usize>,
    counters: Counters,
    requests: Requests,
    panics: Panics,
    #[cfg(feature = "sim")]
    injected_panics: panics::InjectedPanics,
    /// When this core was made.
    begun: Time,
    traffic: Traffic,
    surroundings: Surroundings,
    /// The leader that clients were last told of.
    told: Option<LeaderChanged>,
    /// The members that clients were last told of.
    told_members: Arc<Members>,
    halt: Option<Halt>,
    observer: Option<Arc<dyn Observer>>,
}

impl Core {
    /// A core over a recovered log. Everything up to `commit` was already known to be committed. The core goes on
    /// from `start`.
    ///
    /// # Panics
    /// If `start` does not [fit](Start::fits) the log.
    #[must_use]
    pub fn new(settings: Settings, start: Start, log: Log, commit: Index, now: Time) -> Self {
        assert!(start.fits(&log), "the log does not hold the entry after which the state holds");
        let state = State::new(start, log.first_index(), settings.level);
        let members = Arc::clone(state.machine().members());
        Self {
            replica: Replica::new(&settings, log, state.machine(), (state.index(), commit), now),
            state,
            leading: None,
            reads: Reads::new(settings.lineage),
            clients: Clients::default(),
            accounts: Accounts::default(),
            queue: Queue::default(),
            waiting: Waiting::default(),
            asking: None,
            replies: VecDeque::new(),
            retention: Retention::default(),
            effort: Cell::new(0),
            counters: Counters::default(),
            requests: Requests::default(),
            panics: Panics::default(),
            #[cfg(feature = "sim")]
            injected_panics: panics::InjectedPanics::default(),
            begun: now,
            traffic: Traffic::default(),
            surroundings: Surroundings::default(),
            told: None,
            told_members: members,
            halt: None,
            observer: None,
            settings,
        }
    }

    /// Somebody with this name in its certificate has connected, to ask for itself or for another client. The default
    /// [`ClientId`] is the administrator.
    ///
    /// # Errors
    /// [`Refusal::AtLimit`] if it has too many connections.
    pub fn meet(&mut self, certificate: &str, impersonates: Option<&str>) -> Result<ClientId, Refusal> {
        let asker = Asker::new(certificate, impersonates);
        check_connections(&self.clients, self.state.machine().kv().access(), &asker)?;
        Ok(self.clients.meet(asker))
    }

    /// Counts a request of so many bytes. The driver calls this before it reads the request.
    ///
    /// # Errors
    /// [`Refusal::AtLimit`]. The request does not count then.
    pub fn charge(&mut self, now: Time, client: ClientId, bytes: usize) -> Result<(), Refusal> {
        let Some(asker) = self.clients.asker(client) else { return Ok(()) };
        self.accounts.charge(now, self.state.machine().kv().access(), asker, bytes)
    }

    /// Whether somebody with this name in its certificate may do everything, as far as this broker knows.
    #[must_use]
    pub fn is_administrator(&self, certificate: &str) -> bool {
        self.state.machine().kv().access().is_administrator(certificate)
    }

    /// A client has left. What it still waits for is refused.
    pub fn leave(&mut self, client: ClientId) {
        self.clients.leave(client);
    }

    /// True if the last pass left work behind. The driver should look for new events, and then call [`Core::pass`]
    /// again.
    #[must_use]
    pub fn wants_pass(&self) -> bool {
        self.halt.is_none() && (self.replica.has_work() || self.budget_exhausted())
    }

    /// True if this pass has worked enough: the cluster waits for this broker's heartbeats.
    fn budget_exhausted(&self) -> bool {
        self.effort.get() >= EFFORT_PER_PASS_MAX
    }

    /// Works on everything that the driver has handed in. A pass ends after a limited effort, so that the driver can
    /// hand in events again after a few milliseconds. Only a single request may take longer. `wall_ms` is the wall
    /// clock of this machine, in milliseconds since 1970: see [`Clock`](sequor_protocol::Clock).
    pub fn pass(&mut self, now: Time, wall_ms: u64) {
        self.pass_with(now, wall_ms, &|_| true);
    }

    /// As [`Core::pass`]. The answer of a transaction can be a thousand times as large as its request. So transactions
    /// wait while their stream has no room for an answer.
    pub fn pass_with(&mut self, now: Time, wall_ms: u64, has_room: &dyn Fn(StreamId) -> bool) {
        if sequor_wal::bugs::is_planted("expiry-by-wall-clock") {
            self.replica.clock_mut().follow(wall_ms, now);
        }
        self.effort.set(0);
        let members = self.state.machine().members();
        self.replica.agree_on_time(now, i64::try_from(wall_ms).unwrap_or(i64::MAX), members.voters());
        self.replica.mind_the_disk(now, members);
        self.replica.mind_the_room(now, members);
        self.advance(now);
        if self.halt.is_none() {
            self.admit(now, has_room);
            // What a leader has just decided leaves in any case. Everything else can wait for the next pass.
            if self.leads() || !self.budget_exhausted() {
                self.advance(now);
            }
        }
        if self.halt.is_none() {
            let ready = self.waiting.ready(self.state.index());
            self.give(ready);
        }
    }

    /// True while this broker leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// The current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<BrokerId> {
        self.replica.leader()
    }

    /// One past the last offset that is committed and applied here.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.state.machine().end()
    }

    /// The log.
    #[must_use]
    pub fn log(&self) -> &Log {
        self.replica.log()
    }

    /// The state up to [`Core::applied_index`].
    #[must_use]
    pub fn state(&self) -> &Machine {
        self.state.machine()
    }

    /// Raft index of the last applied entry.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.state.index()
    }

    /// Log time now, in milliseconds.
    #[must_use]
    pub fn log_time_ms(&self, now: Time) -> u64 {
        self.replica.log_time_ms(now)
    }

    /// Raft index of the last entry that is known to be committed.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.replica.commit()
    }

    /// Why this core has halted, if it has. The driver must then stop the broker.
    #[must_use]
    pub fn halted(&self) -> Option<&Halt> {
        self.halt.as_ref()
    }

    fn halt(&mut self, halt: Halt) {
        self.halt.get_or_insert(halt);
    }

    /// Tells an observer of all work from now on.
    pub fn observe_with(&mut self, observer: Arc<dyn Observer>) {
        self.observer = Some(observer);
    }

    fn does(&self, what: &'static str) {
        if let Some(observer) = &self.observer {
            observer.does(what);
        }
    }

    /// Does the work that raft has, until there is no more, or until this pass has worked enough: at least one piece.
    fn advance(&mut self, now: Time) {
        self.settle(now);
        while self.halt.is_none() {
            self.notice_leadership(now);
            self.does("replicating entries");
            let work = match self.replica.next_work() {
                Ok(Some(work)) => work,
                Ok(None) => break,
                Err(error) => return self.halt(Halt::Log(error)),
            };
            if let Err(halt) = self.carry_out(now, work) {
                return self.halt(halt);
            }
            self.settle(now);
            if self.budget_exhausted() {
                break;
            }
        }
    }

    /// Tells raft what has become durable, and sends the messages that waited for it.
    fn settle(&mut self, now: Time) {
        if self.halt.is_some() {
            return;
        }
        self.give_early_answers();
        if let Err(halt) = self.replica.settle(now) {
            self.halt(halt);
        }
    }

    fn carry_out(&mut self, now: Time, work: Work) -> Result<(), Halt> {
        self.replica.send(now, work.messages)?;
        self.give_committed_answers();
        for (number, commit) in work.reads {
            self.waiting.proven(number, commit);
        }
        if !work.committed.is_empty() {
            self.does("applying entries");
        }
        for entry in work.committed {
            self.apply(now, &from_raft(&entry))?;
        }
        self.replica.applied(self.state.index());
        Ok(())
    }

    /// Applies one committed entry, and answers the requests that waited for it.
    fn apply(&mut self, now: Time, entry: &sequor_wal::Entry) -> Result<(), Halt> {
        let (index, members) = (entry.index, Arc::clone(self.state.machine().members()));
        let keys = self.take_keys(index);
        let (is_new, mut writes) = (keys.is_none(), 0);
        let (effort, meter) = (self.effort.get(), Meter::start());
        self.state.apply(entry, keys, |effect| {
            writes += if is_new { effect.writes() } else { 0 };
            if let Some(change) = effect.change_of_keys() {
                self.reads.note(&change, index);
            }
        })?;
        // A new leader has applied all earlier entries. So its clock goes on from the latest time in the log.
        self.replica.clock_mut().pass(self.state.machine().log_time_ms(), now);
        self.works(EFFORT_PER_ENTRY + (entry.data.len() / 1024 + writes) * EFFORT_PER_WRITE);
        self.charge_measured(effort, meter);
        #[cfg(sequor_bugs)]
        if sequor_wal::bugs::is_planted("producers-lost-at-restart")
            && index == self.replica.found_committed()
        {
            self.state.forget_producers();
        }
        self.check_head();
        let questions = self.waiting.applied(index);
        self.give(questions);
        // Who is removed by this entry has applied it, too, before it stops.
        self.follow_members(index, &members)
    }

    fn applied(&self) -> Applied<'_> {
        Applied { state: &self.state, replica: &self.replica, effort: &self.effort }
    }

    /// Counts work of this pass, in looks at a key.
    fn works(&self, effort: usize) {
        self.effort.set(self.effort.get() + effort);
    }

    /// Counts the work that `meter` has measured since the effort was `before`, unless more was charged for it already.
    fn charge_measured(&self, before: usize, meter: Meter) {
        self.effort.set(self.effort.get().max(before + meter.steps() as usize));
    }

    /// Makes the next `count` operations with this name panic, after they have changed the leader's draft. The name is
    /// that of a request that writes, or `LeaseExpiry` or `Retention`.
    #[cfg(feature = "sim")]
    pub fn inject_panics(&mut self, operation: &'static str, count: u32) {
        self.injected_panics.set(operation, count);
    }

    fn trigger_injected_panic(&self, _operation: &str) {
        #[cfg(feature = "sim")]
        self.injected_panics.trigger(_operation);
    }

    /// The keys after an entry that this leader has proposed. Admission has already computed them. So the leader
    /// computes them only once, and holds them in memory only once.
    fn take_keys(&mut self, index: Index) -> Option<Kv> {
        let head = self.leading.as_mut()?.head.as_mut()?;
        head.keys.pop_front_if(|(proposed, _)| *proposed == index).map(|(_, keys)| keys)
    }

    /// Checks invariant 1: when all proposed entries are applied, the head state equals the applied state. Only
    /// builds with assertions do this, because it hashes the whole state.
    fn check_head(&self) {
        if cfg!(debug_assertions)
            && let Some(head) = self.head().filter(|head| head.index == self.state.index())
        {
            assert_eq!(head.machine.hash(), self.state.machine().hash(), "head and applied state differ");
        }
    }
}
