//! A machine: a holder that takes jobs with its lease, runs their commands, and writes the outcomes. When the holder is
//! gone, another one begins.

use std::{collections::BTreeMap, time::Duration};

use rand_chacha::ChaCha8Rng;

use super::{Verdict, cluster::Cluster, tree::Tree};
use crate::{
    Time,
    supervisor::{Ending, Event, Order, Place, Remark, Rules, Supervisor},
};

/// How long a command may take.
pub(super) const LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Holder {
    pub(super) supervisor: Supervisor,
    pub(super) lease: u64,
    renew_at: Time,
    next_tick: Option<Time>,
    /// The job of each place, and whether its command has ended.
    pub(super) work: BTreeMap<Place, (usize, bool)>,
    has_said_full: bool,
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) holder: Option<Holder>,
    pub(super) trees: Vec<Tree>,
    /// The holder alone does nothing before then.
    pub(super) frozen_until: Time,
    /// Nothing at all runs before then.
    pub(super) asleep_until: Time,
    pub(super) cut_until: Time,
    /// Nobody reads the log before then. At worst, whoever says something waits for so long.
    pub(super) unread_until: Time,
    /// Its rule is taken away. It can still renew its lease, and give it back.
    pub(super) is_refused: bool,
}

/// Until when a lease is sure that was renewed now, as the client library counts.
fn sure(now: Time, ttl: Duration) -> Time {
    now + ttl - ttl / 50
}

impl Machine {
    /// Whether its holder runs and gets answers.
    pub(super) fn is_heard(&self, now: Time, cluster: &Cluster) -> bool {
        now >= self.frozen_until.max(self.asleep_until).max(self.cut_until).max(cluster.down_until)
    }

    /// Whether it could begin a job now.
    pub(super) fn is_able(&self, now: Time, cluster: &Cluster, rules: Rules) -> bool {
        let has_room = |it: &Holder| it.supervisor.stop().is_none() && it.work.len() < rules.places;
        self.is_heard(now, cluster) && !self.is_refused && self.holder.as_ref().is_none_or(has_room)
    }

    /// Something happens to its holder.
    pub(super) fn handle(&mut self, now: Time, event: Event) {
        if let Some(holder) = &mut self.holder {
            holder.supervisor.handle(now, event);
            holder.next_tick = Some(now);
        }
    }

    pub(super) fn end_holder(&mut self) {
        self.holder = None;
        self.trees.iter_mut().for_each(Tree::orphan);
    }

    pub(super) fn step(
        &mut self,
        now: Time,
        cluster: &mut Cluster,
        rules: Rules,
        random: &mut ChaCha8Rng,
    ) -> Verdict {
        if now < self.asleep_until {
            return Ok(());
        }
        if now >= self.frozen_until {
            if self.is_heard(now, cluster) {
                self.talk(now, cluster, rules);
            }
            self.listen(now);
            self.obey(now, cluster, rules)?;
        }
        self.trees.iter_mut().try_for_each(|tree| tree.step(now, random))?;
        self.trees.retain(|tree| !tree.is_heard || tree.runs() || tree.has_watchdog());
        Ok(())
    }

    /// Gets a lease or renews it, and writes outcomes.
    fn talk(&mut self, now: Time, cluster: &mut Cluster, rules: Rules) {
        let ttl = cluster.ttl;
        let Some(holder) = &mut self.holder else {
            self.holder = (!self.is_refused).then(|| Holder {
                supervisor: Supervisor::new(rules, ttl, sure(now, ttl)),
                lease: cluster.grant(),
                renew_at: now + ttl / 3,
                next_tick: Some(now),
                work: BTreeMap::new(),
                has_said_full: false,
            });
            return;
        };
        let mut events = Vec::new();
        if now >= holder.renew_at {
            holder.renew_at = now + ttl / 3;
            events.push(if cluster.renew(holder.lease) {
                Event::Renewed(sure(now, ttl))
            } else {
                Event::Lost
            });
        }
        if self.is_refused {
            events.push(Event::Refused);
        } else {
            for (place, (job, _)) in holder.work.extract_if(.., |_, (_, has_ended)| *has_ended) {
                cluster.end(job, holder.lease);
                events.push(Event::Release(place));
            }
        }
        events.into_iter().for_each(|event| self.handle(now, event));
    }

    /// Hears of watchdogs that have ended.
    fn listen(&mut self, now: Time) {
        let mut events = Vec::new();
        for tree in self.trees.iter_mut().filter(|tree| !tree.has_watchdog() && !tree.is_heard) {
            if tree.report.is_none() {
                tree.kill_orphans();
            }
            tree.is_heard = true;
            events.push(Event::Ended(tree.place, tree.report));
        }
        events.into_iter().for_each(|event| self.handle(now, event));
    }

    /// Takes a job if one is free, and carries out what the supervisor wants.
    fn obey(&mut self, now: Time, cluster: &mut Cluster, rules: Rules) -> Verdict {
        let may_claim = self.is_heard(now, cluster) && !self.is_refused;
        let Some(holder) = &mut self.holder else { return Ok(()) };
        let mut is_asleep = holder.next_tick.is_none_or(|at| now < at);
        let mut is_full = false;
        if let Some(job) = cluster.free_job(holder.lease).filter(|_| may_claim) {
            is_asleep = false;
            match holder.supervisor.occupy(now) {
                Some(place) => {
                    cluster.claim(job, holder.lease);
                    holder.work.insert(place, (job, false));
                    let until = holder
                        .supervisor
                        .start(now, place, Some(LIMIT))
                        .expect("it has just given the place");
                    self.trees.push(Tree::new((holder.lease, place, job), cluster.ttl, until));
                }
                None => is_full = holder.supervisor.stop().is_none() && holder.work.len() >= rules.places,
            }
        }
        holder.supervisor.tick(now);
        holder.next_tick = holder.supervisor.next_tick();
        while let Some(order) = self.holder.as_mut().and_then(|holder| holder.supervisor.poll_order()) {
            if is_asleep {
                return Err(format!("OVERSLEPT: a supervisor wants {order:?} at {now:?}"));
            }
            self.carry_out(order, now, cluster)?;
        }
        match &self.holder {
            Some(holder) if is_full && !holder.has_said_full => Err(format!("SILENT at {now:?}")),
            _ => Ok(()),
        }
    }

    fn carry_out(&mut self, order: Order, now: Time, cluster: &mut Cluster) -> Verdict {
        let (is_heard, is_watched) = (self.is_heard(now, cluster), self.is_watched(now));
        let holder = self.holder.as_mut().expect("it has given the order");
        let lease = holder.lease;
        let is_at = |place| move |tree: &&mut Tree| (tree.lease, tree.place) == (lease, place);
        match order {
            Order::Tell(place, word) => {
                self.trees.iter_mut().filter(is_at(place)).for_each(|tree| tree.tell(word));
            }
            Order::Kill(place) => self.trees.iter_mut().filter(is_at(place)).for_each(|tree| {
                tree.kill_watchdog();
                tree.kill_orphans();
            }),
            Order::Ended(place, ending) => {
                holder.work.entry(place).and_modify(|(_, has_ended)| *has_ended = true);
                if ending == Ending::Code(0)
                    && self.trees.iter_mut().filter(is_at(place)).any(|tree| tree.is_spoilt)
                {
                    return Err(format!("FALSE SUCCESS at {now:?}"));
                }
                if ending == Ending::Lost && cluster.is_calm {
                    return Err(format!("FALSE ALARM at {now:?}"));
                }
            }
            Order::Say(remark) => {
                holder.has_said_full |= matches!(remark, Remark::Full(_));
                if is_watched {
                    self.frozen_until = self.frozen_until.max(self.unread_until);
                }
            }
            Order::GiveBack if is_heard => cluster.revoke(lease),
            Order::GiveBack => {}
            Order::Leave => {
                // It ends after it has given its lease back.
                self.frozen_until = now + Duration::from_millis(100);
                self.end_holder();
            }
        }
        Ok(())
    }

    /// Whether all of its commands would end without the holder.
    pub(super) fn is_watched(&self, now: Time) -> bool {
        self.trees.iter().all(|tree| tree.is_watched(now))
    }
}
