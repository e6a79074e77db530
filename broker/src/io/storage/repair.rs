//! How a broker repairs itself with the help of the others. No operator has to act.
//!
//! ```text
//!  damage ─► the broker leaves its core ─► what is missing? ─► peers ─► the file anew ─► the broker starts again
//! ```
//!
//! | what is damaged | what the others give | what proves that it is right |
//! |---|---|---|
//! | a segment of the log | the entries | the chain of the first good entry behind the gap |
//! | all checkpoints | a state, and the log that it needs | the state's own hash, and the chain of the log |
//! | the vote | their terms, all of them | nothing: `core/replica/lost_vote.rs` says why it is safe |
//! | the newest part of the log | their terms, all of them, and the best of their logs | the same |
//! | nothing, but the leader's log begins too late | a state, and the log that it needs | as for a checkpoint |
//!
//! One damaged checkpoint of two needs no repair by others: the running broker writes a new one (`checkpoints.rs`), and
//! it writes a vote again of which one copy is good.
//!
//! A broker that repairs itself has no core ([`RecoveringBroker`]). It waits for the others as long as one of them may
//! have what it needs, and says for whom.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    rc::Rc,
    sync::Arc,
};

use sequor_protocol::BrokerId;
use sequor_wal::{
    Damage, Disk, Entry, Gap, Identity, OpenError, Position, Repair, RepairError, Settings, Source,
    SyncError, TruncatedLog, Vote, inspect, installation, lose_end,
};
use thiserror::Error;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::io::{DataError, ServeError, host::Host, limits::{LEADER_ANSWERS_WITHIN, REOPEN_PAUSE, REOPEN_TIMEOUT}, monitor::Monitor, opening::{self, Ground}};
use super::{recovering::{RecoveringBroker, Retries}, repair_requests};
use crate::{
    config::Config,
    core::{
        Loss, LostVote, Start,
        applied::snapshot::{Next, Snapshot},
    },
};

/// The `tracing` target of this module's log lines.
pub(in crate::io) const LOG_TARGET: &str = module_path!();

/// What the broker needs the others for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::io) enum Fault {
    /// Segments of the log are damaged.
    Log(Vec<Damage>),
    /// The newest part of the log is lost.
    End(Damage),
    /// No state can be read that goes with the log.
    State,
    /// The vote is lost.
    Vote(Damage, Box<LostVote>),
    /// Nothing is damaged, but the log ends before that of this leader begins.
    Behind(BrokerId),
}

impl Fault {
    /// Whether a broker can have it again after it was cured.
    pub(in crate::io) fn may_recur(&self) -> bool {
        matches!(self, Self::Behind(_))
    }
}

/// Why a broker stays as it is.
#[derive(Debug, Error)]
pub(in crate::io) enum Failure {
    /// The broker is alone.
    #[error("there is no other broker that has the log")]
    Alone,
    /// All others have answered, and have lost their checkpoints, too.
    #[error("no other broker has a readable checkpoint either: docs/operations.md says how to go on")]
    Stateless,
    /// All other brokers have answered.
    #[error(
        "no broker has a good copy of the entries {first} to {last} in {file} any more. They held {loss}. Keep all data \
         directories as they are: docs/operations.md says how to go on"
    )]
    Lost {
        /// The segment here.
        file: String,
        /// The first entry that is missing.
        first: u64,
        /// The last one.
        last: u64,
        /// What they were.
        loss: Box<Loss>,
    },
    /// The segment could not be written, or nobody can tell what it held.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] SyncError),
    /// This broker cannot reach the others.
    #[error("the other brokers cannot be asked")]
    Start(#[from] Box<ServeError>),
}

impl ServeError {
    /// What ended the broker, if the others can help.
    pub(in crate::io) fn fault(&self) -> Option<Fault> {
        match self {
            Self::Damaged(damages) => Some(Fault::Log(damages.clone())),
            Self::Behind { leader } => Some(Fault::Behind(*leader)),
            Self::Data { source, .. } => match source {
                DataError::Log(OpenError::Damaged(damage)) => Some(Fault::Log(vec![damage.clone()])),
                DataError::Log(OpenError::EndLost(damage)) => Some(Fault::End(damage.clone())),
                DataError::StateLost(_) => Some(Fault::State),
                DataError::VoteDamaged { damage, lost_vote, .. } => {
                    Some(Fault::Vote(damage.clone(), lost_vote.clone()))
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Repairs what ails this broker. Waits for the other brokers as long as they may help.
///
/// # Errors
///
/// See [`Failure`]. What is damaged is unchanged.
pub(in crate::io) async fn repair(
    config: &Config,
    host: &dyn Host,
    monitor: &Monitor,
    fault: &Fault,
) -> Result<(), Failure> {
    let Ground { disk, identity, start, pins, credentials, endpoint_config, socket } =
        prepare(config, host).await?;
    let start = start.map(|newest| newest.start).ok();
    let met = pins.peers().collect();
    let network = opening::network(config, socket, endpoint_config, credentials).map_err(Box::new)?;
    let recovering = RecoveringBroker::new(Arc::clone(&disk), &identity, network, pins).map_err(Box::new)?;
    if let Some(start) = &start {
        recovering.know(start.state().members().iter().map(|seated| &seated.member));
    }
    let is_alone = start.is_some() && recovering.peers().is_empty();
    let settings = opening::log_settings(config, &*disk);
    let case = Case { recovering: Rc::clone(&recovering), disk, identity, settings, start, met };
    let retries = |doing: &str| Retries::new(monitor, host, doing);
    let mended = match fault {
        Fault::Vote(_, lost_vote) => {
            case.vote_again(LostVote::clone(lost_vote), &mut retries("has lost its vote and asks for terms"))
                .await
        }
        _ if is_alone => Err(Failure::Alone),
        Fault::Log(damages) => case.mend_all(damages, &mut retries("repairs its log")).await,
        Fault::End(_) => {
            case.regain_end(&mut retries("has lost the newest part of its log and asks for it")).await
        }
        Fault::Behind(leader) => {
            case.follow(*leader, &mut retries("is far behind, and asks its leader for a state and a log"))
                .await
        }
        Fault::State => case.find_state(&mut retries("has no readable checkpoint and asks for one")).await,
    };
    recovering.leave().await;
    mended
}

/// Opens everything but the log. What this process had open before may take a moment to be free.
async fn prepare(config: &Config, host: &dyn Host) -> Result<Ground, Box<ServeError>> {
    let until = Instant::now() + REOPEN_TIMEOUT;
    loop {
        match opening::prepare(config, host) {
            Err(error) if error.is_in_use() && Instant::now() < until => sleep(REOPEN_PAUSE).await,
            prepared => return prepared.map_err(Box::new),
        }
    }
}

/// One broker, and what it still has.
struct Case {
    recovering: Rc<RecoveringBroker>,
    disk: Arc<dyn Disk>,
    identity: Identity,
    settings: Settings,
    /// The newest state that can be read.
    start: Option<Start>,
    /// The brokers that this one ever had to do with.
    met: Vec<BrokerId>,
}

/// Entries that were fetched and verified, in order.
#[derive(Default)]
struct Fetched(std::collections::VecDeque<Entry>);

impl Source for Fetched {
    fn entries(&mut self, gap: Gap) -> io::Result<Vec<Entry>> {
        let entry = self.0.pop_front().filter(|entry| entry.index == gap.after.index + 1);
        entry.map(|entry| vec![entry]).ok_or(io::ErrorKind::NotFound.into())
    }
}

/// Does something that blocks, on another thread.
async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.expect("it does not panic")
}

impl Case {
    /// Repairs these segments, and all others that are damaged: a start would find them one after the other.
    async fn mend_all(&self, damages: &[Damage], retries: &mut Retries<'_>) -> Result<(), Failure> {
        let disk = Arc::clone(&self.disk);
        let found = aside(move || inspect(&*disk)).await;
        let mut files: BTreeSet<_> = damages.iter().map(|damage| damage.file.clone()).collect();
        if let Ok(inspection) = found {
            files.extend(inspection.damaged_segments().map(|damage| damage.file.clone()));
        }
        for file in files {
            self.mend_or_lose(self.before(&file), &file, retries).await?;
        }
        Ok(())
    }

    /// Repairs a segment. If nothing tells what it held, it was the newest one. The next start then asks all others for
    /// their logs.
    async fn mend_or_lose(
        &self,
        start: Position,
        file: &str,
        retries: &mut Retries<'_>,
    ) -> Result<(), Failure> {
        match self.mend(start, file, retries).await {
            Err(Failure::Repair(RepairError::Unknown { .. })) => {
                tracing::warn!(
                    file,
                    "nothing tells what this file held; all others are asked for their logs"
                );
                self.lose_end().await
            }
            mended => mended,
        }
    }

    /// The last entry before a segment. If the file is gone, the newest checkpoint remembers it.
    fn before(&self, file: &str) -> Position {
        let known =
            |start: &Start| start.segments().and_then(|table| table.before(file)).unwrap_or(start.position());
        self.start.as_ref().map_or_else(|| Position::start(&self.identity.cluster), known)
    }

    async fn lose_end(&self) -> Result<(), Failure> {
        let disk = Arc::clone(&self.disk);
        Ok(aside(move || lose_end(&*disk)).await?)
    }

    /// Repairs a segment. If it is missing, `start` is the entry after which the log begins.
    async fn mend(&self, start: Position, file: &str, retries: &mut Retries<'_>) -> Result<(), Failure> {
        let (disk, identity, name) = (Arc::clone(&self.disk), self.identity.clone(), file.to_owned());
        let plan = aside(move || Repair::plan(&*disk, &identity, start, &name)).await?;
        if !plan.knows_end() {
            self.lose_end().await?;
        }
        let mut fetched = Fetched::default();
        for gap in plan.gaps() {
            let (first, last) = (gap.after.index + 1, gap.until.index);
            tracing::warn!(
                file = plan.file(),
                first,
                last,
                "entries are damaged; they are fetched from the other brokers"
            );
            match self.fetch(gap, retries).await {
                Some(entries) => fetched.0.extend(entries),
                None => {
                    let loss = self.start.as_ref().map(|start| Loss::of(start, first, last, plan.held()));
                    let loss = loss.unwrap_or_default().into();
                    return Err(Failure::Lost { file: plan.file(), first, last, loss });
                }
            }
        }
        let (file, disk) = (plan.file(), Arc::clone(&self.disk));
        let written = aside(move || plan.write(&*disk, &mut fetched)).await?;
        tracing::warn!(file, fetched = written, "the log is repaired");
        Ok(())
    }

    /// Fetches the entries of a gap, from whoever has them. `None` if nobody does.
    async fn fetch(&self, gap: Gap, retries: &mut Retries<'_>) -> Option<Vec<Entry>> {
        let (mut entries, mut at, mut wrong) = (Vec::new(), gap.after, 0);
        while at != gap.until {
            let peers = self.recovering.peers();
            let (mut found, mut silent) = (Vec::new(), BTreeMap::new());
            for peer in peers.iter().cycle().skip(wrong).take(peers.len()) {
                let missing = Gap { after: at, ..gap };
                match self
                    .recovering
                    .ask(*peer, async |way| repair_requests::entries(way, missing).await)
                    .await
                {
                    Ok(answer) if answer.is_empty() => {}
                    Ok(answer) => {
                        found = answer;
                        break;
                    }
                    Err(why) => _ = silent.insert(*peer, why),
                }
            }
            if found.is_empty() {
                if silent.is_empty() {
                    return None;
                }
                retries.wait(&silent).await;
            }
            for entry in found {
                if entry.index != at.index + 1 || entry.term < at.term || entry.index > gap.until.index {
                    break;
                }
                at = at.then(&entry);
                entries.push(entry);
            }
            if at.index == gap.until.index && at != gap.until {
                // They do not lead to the next good entry. Another broker may have the right ones.
                wrong += 1;
                if wrong > peers.len() {
                    return None;
                }
                (at, entries) = (gap.after, Vec::new());
            }
        }
        Some(entries)
    }

    /// Fetches a state, and what it needs of the log. The vote and the identity stay.
    async fn find_state(&self, retries: &mut Retries<'_>) -> Result<(), Failure> {
        loop {
            let (peers, mut missing) = (self.recovering.peers(), BTreeMap::new());
            for peer in &peers {
                match self.recovering.ask(*peer, repair_requests::state).await {
                    Ok(None) => {}
                    Ok(Some(image)) => match self.take_state(*peer, &image, retries).await? {
                        Ok(()) => return Ok(()),
                        Err(why) => _ = missing.insert(*peer, why),
                    },
                    Err(why) => _ = missing.insert(*peer, why),
                }
            }
            if missing.is_empty() && !peers.is_empty() {
                return Err(Failure::Stateless);
            }
            retries.wait(&missing).await;
        }
    }

    /// Asks a leader for its state, and for the part of the log that this state needs. If the leader cannot help, the
    /// broker starts again with its old log: the others may need its vote. The next leader tells it whether it is still
    /// behind.
    async fn follow(&self, leader: BrokerId, retries: &mut Retries<'_>) -> Result<(), Failure> {
        let until = Instant::now() + LEADER_ANSWERS_WITHIN;
        let own = self.start.as_ref().map_or(0, Start::index);
        let why = loop {
            match self.recovering.ask(leader, repair_requests::state).await {
                Ok(Some(image)) if image.index > own => match self.take_state(leader, &image, retries).await?
                {
                    Ok(()) => return Ok(()),
                    Err(why) => break why,
                },
                Ok(_) => break "it has no newer state that can be read".to_owned(),
                Err(why) if Instant::now() >= until => break why,
                Err(why) => retries.wait(&BTreeMap::from([(leader, why)])).await,
            }
        };
        tracing::warn!(%leader, why, "this broker is still behind, and looks for a leader that can help");
        Ok(())
    }

    /// Uses a state that came from another broker, and fetches what it needs of the log. The inner error says why that
    /// was of no use.
    async fn take_state(
        &self,
        peer: BrokerId,
        image: &Snapshot,
        retries: &mut Retries<'_>,
    ) -> Result<Result<(), String>, Failure> {
        let until = image.index;
        tracing::warn!(index = until, from = %peer, "a checkpoint was fetched from another broker");
        let mut next = aside({
            let (disk, identity) = (Arc::clone(&self.disk), self.identity.clone());
            let (image, settings) = (image.clone(), self.settings.clone());
            move || image.take(&disk, &identity, settings)
        })
        .await?;
        while let Next::Receive(reception) = next {
            let gap = Gap { after: reception.reached, until: reception.until };
            let entries =
                self.recovering.ask(peer, async |way| repair_requests::entries(way, gap).await).await;
            next = match entries {
                Ok(entries) if !entries.is_empty() => aside(move || reception.take(entries)).await?,
                Ok(_) => Next::Useless("the other broker does not have the log any more".into()),
                Err(why) => Next::Useless(why),
            };
        }
        Ok(match next {
            Next::Start => {
                tracing::warn!(index = until, "this broker has a state again");
                Ok(())
            }
            Next::Lengthen { before } => {
                let first = Repair::segment_before(&*self.disk);
                let failed =
                    |source| SyncError { operation: "list", file: "the data directory".into(), source };
                if let Some(file) = first.map_err(failed)? {
                    self.mend(before, &file, retries).await?;
                }
                Err("its checkpoint needs more of the log".into())
            }
            Next::Useless(why) => Err(why),
            Next::Receive(_) => unreachable!("the loop has ended"),
        })
    }

    /// Waits until everybody has answered who may know what this broker has promised.
    async fn hear_all(&self, lost_vote: &mut LostVote, retries: &mut Retries<'_>) {
        loop {
            self.recovering.know(lost_vote.members());
            let mut silent = BTreeMap::new();
            for peer in lost_vote.missing() {
                match self.recovering.ask(peer, repair_requests::standing).await {
                    Ok(Some(standing)) => lost_vote.hear(peer, standing),
                    Ok(None) => _ = silent.insert(peer, "it starts, or repairs itself".to_owned()),
                    Err(why) => _ = silent.insert(peer, why),
                }
            }
            // An answer may have named somebody else.
            if lost_vote.missing().is_empty() {
                return;
            }
            if !silent.is_empty() {
                retries.wait(&silent).await;
            }
        }
    }

    /// Asks every other member for its term, and then writes a vote that contradicts no earlier one.
    async fn vote_again(&self, lost_vote: LostVote, retries: &mut Retries<'_>) -> Result<(), Failure> {
        self.recovering.stand(lost_vote.own());
        let mut lost_vote = lost_vote.having_met(self.met.clone());
        self.hear_all(&mut lost_vote, retries).await;
        if lost_vote.is_behind() {
            // Only the vote named the newest segment, so that may be lost, too.
            return self.catch_up(retries).await;
        }
        let vote = lost_vote.vote().expect("everybody has answered");
        let incarnation = self.identity.incarnation.expect("drawn before the log was first opened");
        let disk = Arc::clone(&self.disk);
        aside(move || vote.create(&*disk, incarnation)).await?;
        tracing::warn!(
            term = vote.term,
            "all members have told their terms; this broker votes in later ones"
        );
        Ok(())
    }

    /// Gets back the newest part of the log.
    async fn regain_end(&self, retries: &mut Retries<'_>) -> Result<(), Failure> {
        self.lose_end().await?;
        self.catch_up(retries).await
    }

    /// Makes the log at least as good as that of every other member. Only then this broker votes and acknowledges
    /// again.
    async fn catch_up(&self, retries: &mut Retries<'_>) -> Result<(), Failure> {
        let start = self.start.as_ref().ok_or(Failure::Alone)?;
        loop {
            let mut lost_vote =
                LostVote::of(BrokerId(self.identity.broker), start).having_met(self.met.clone());
            self.hear_all(&mut lost_vote, retries).await;
            let (peer, end) = lost_vote.best_log().ok_or(Failure::Alone)?;
            let truncated = self.open_truncated(retries).await?;
            let why = match self.lengthen(truncated, peer, end).await? {
                Ok(truncated) => {
                    let vote = lost_vote.vote().expect("everybody has answered");
                    let vote = Vote { term: vote.term.max(truncated.latest_term()), ..vote };
                    let identity = self.identity.clone();
                    let last = truncated.last().index;
                    aside(move || truncated.finish(&identity, vote)).await?;
                    tracing::warn!(
                        last,
                        term = vote.term,
                        "this broker has the newest part of the log again"
                    );
                    return Ok(());
                }
                Err(why) => why,
            };
            // Perhaps the others have removed what comes next, and know the state after it.
            let mut missing = BTreeMap::from([(peer, why)]);
            if let Ok(Some(image)) = self.recovering.ask(peer, repair_requests::state).await {
                match self.take_state(peer, &image, retries).await? {
                    Ok(()) => {
                        let disk = Arc::clone(&self.disk);
                        aside(move || installation::finish(&disk)).await?;
                    }
                    Err(why) => _ = missing.insert(peer, why),
                }
            }
            retries.wait(&missing).await;
        }
    }

    /// Opens what is left of the log. Removes segments at its end of which nothing can be read.
    async fn open_truncated(&self, retries: &mut Retries<'_>) -> Result<TruncatedLog, Failure> {
        let mut mended = None;
        loop {
            let (disk, identity) = (Arc::clone(&self.disk), self.identity.clone());
            let settings = self.settings.clone();
            let file = match aside(move || TruncatedLog::open(disk, &identity, settings)).await {
                Ok(truncated) => return Ok(truncated),
                Err(OpenError::Damaged(damage)) if mended.as_ref() != Some(&damage) => {
                    mended.insert(damage).file.clone()
                }
                Err(error) => return Err(RepairError::from(error).into()),
            };
            match self.mend(self.before(&file), &file, retries).await {
                Err(Failure::Repair(RepairError::Unknown { .. })) => {
                    tracing::warn!(file, "nothing can be read from here on; others have it");
                    let disk = Arc::clone(&self.disk);
                    aside(move || TruncatedLog::shorten(&*disk, &file)).await?;
                }
                mended => mended?,
            }
        }
    }

    /// Fetches entries from another broker until this log is as good as that one was. The inner error says what is in
    /// the way.
    async fn lengthen(
        &self,
        mut truncated: TruncatedLog,
        peer: BrokerId,
        end: Position,
    ) -> Result<Result<TruncatedLog, String>, Failure> {
        let is_enough = |last: Position| (last.term, last.index) >= (end.term, end.index);
        if is_enough(truncated.last()) {
            return Ok(Ok(truncated));
        }
        let mut last = truncated.committed().map_err(OpenError::from).map_err(RepairError::from)?;
        while !is_enough(last) {
            let gap = Gap { after: last, until: end };
            let entries =
                match self.recovering.ask(peer, async |way| repair_requests::entries(way, gap).await).await {
                    Ok(entries) if entries.is_empty() => {
                        return Ok(Err(format!("it does not have entry {}", last.index + 1)));
                    }
                    Ok(entries) => entries,
                    Err(why) => return Ok(Err(why)),
                };
            (truncated, last) = aside(move || {
                let last = truncated.take(last, entries)?;
                Ok::<_, SyncError>((truncated, last))
            })
            .await?;
        }
        Ok(Ok(truncated))
    }
}
