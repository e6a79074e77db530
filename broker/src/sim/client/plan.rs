//! Plans a client's next transaction on keys: either random steps, or a recipe of the library.
//!
//! | recipe | what the client does |
//! |---|---|
//! | lock | locks with its own lease, and writes the guarded keys. Sometimes it loses the lease and still writes |
//! | group | moves the position, and appends a record as the result |
//! | numbers | reserves the next numbers |

use std::time::Duration;

use sequor_client::core::{ProducerKey, ProducerOptions};
use sequor_protocol::{ProducerId, Revoke, Scope, Step};

use super::super::chance::{chance, within};
use super::{Client, DEADLINE_US, TTL_US};
use crate::core::time::Time;
use crate::history::{Asked, HELD, IDS, POSITION};

/// How many transactions follow each recipe. Per thousand.
const LOCKS_PER_MILLE: u64 = 200;
const POSITIONS_PER_MILLE: u64 = 80;
const IDS_PER_MILLE: u64 = 80;
/// How often the holder of the lock lets its lease expire before it writes, and how often it ends the lease.
/// Per thousand.
const LETS_GO_PER_MILLE: u64 = 200;
const REVOKES_PER_MILLE: u64 = 150;
/// How far a counter moves.
const ADVANCE: (u64, u64) = (1, 100);
/// A key that is sometimes guarded.
pub(super) const GUARDED: &str = "k/5";

/// The plan of a transaction. See the file's header.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) asked: Asked,
    /// The guard that this transaction sets or removes.
    pub(super) guard: Option<Step>,
    /// Whether the transaction appends a record.
    pub(super) has_record: bool,
}

/// The client's progress with the lock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Hold {
    #[default]
    Nothing,
    Leasing(ProducerKey),
    Leased(ProducerKey, ProducerId),
    /// The client has the lock, as far as it knows.
    Locked(ProducerKey, ProducerId),
}

impl Hold {
    /// The lease of the client, which the library keeps alive.
    pub(super) fn key(self) -> Option<ProducerKey> {
        match self {
            Self::Nothing => None,
            Self::Leasing(key) | Self::Leased(key, _) | Self::Locked(key, _) => Some(key),
        }
    }
}

impl Client {
    /// Plans the next transaction of a session. `id` is the number of the question.
    pub(super) fn plan(&mut self, now: Time, id: u64, session: ProducerId) -> Plan {
        let recipe = if self.stopping { 1000 } else { within(&mut self.random, (0, 999)) };
        let counters_from = LOCKS_PER_MILLE + POSITIONS_PER_MILLE;
        if recipe < LOCKS_PER_MILLE {
            if let Some(plan) = self.hold(now, id) {
                return plan;
            }
        } else if recipe < counters_from + IDS_PER_MILLE {
            let has_record = recipe < counters_from;
            let counter = if has_record { POSITION } else { IDS };
            let by = within(&mut self.random, ADVANCE);
            let asked = Asked::advance(id, counter, by, &self.keeper.seen);
            return Plan { asked, guard: None, has_record };
        }
        let mut asked = Asked::draw(id, &self.keeper.seen, |per_mille| chance(&mut self.random, per_mille));
        // Keys written with this lease disappear when the session ends, and watchers see that.
        asked.lease = chance(&mut self.random, 150).then_some(session.0);
        // Sometimes one key is guarded. Other clients are then refused there. When the session is over, all
        // are.
        let scope = Scope::Prefix(GUARDED.into());
        let guard = if asked.lease.is_some() && chance(&mut self.random, 300) {
            Some(Step::Guard { scope, lease: session })
        } else {
            chance(&mut self.random, 20).then_some(Step::Unguard(scope))
        };
        Plan { asked, guard, has_record: chance(&mut self.random, 200) }
    }

    /// The next step with the lock; `None` while there is no lease for it.
    fn hold(&mut self, now: Time, id: u64) -> Option<Plan> {
        let deadline = self.deadline(now, DEADLINE_US);
        match self.keeper.hold {
            Hold::Nothing => {
                let ttl = Duration::from_micros(within(&mut self.random, TTL_US));
                let key =
                    self.session.open_session(self.time(now), ttl, ProducerOptions::default(), deadline);
                self.keeper.sessions.insert(key);
                self.keeper.hold = Hold::Leasing(key);
                None
            }
            Hold::Leasing(_) => None,
            Hold::Leased(_, lease) => {
                let guard = Some(Step::Guard { scope: Scope::Prefix(HELD.into()), lease });
                Some(Plan { asked: Asked::lock(id, lease.0), guard, has_record: false })
            }
            Hold::Locked(key, lease) => {
                if chance(&mut self.random, LETS_GO_PER_MILLE) {
                    self.session.close_producer(key);
                } else if chance(&mut self.random, REVOKES_PER_MILLE) {
                    self.session.call(self.time(now), Revoke { session: lease }, deadline);
                }
                Some(Plan { asked: Asked::guarded(id, lease.0), guard: None, has_record: false })
            }
        }
    }
}
