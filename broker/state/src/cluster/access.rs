//! Who may do what.
//!
//! ```text
//!   certificate ──► name ──► rules of this name (keys) ──► may the request touch all that it touches?
//! ```
//!
//! A gateway asks for others. Its certificate then needs the rule `impersonate` for their names, and their rules count.
//! It never asks for an administrator.
//!
//! A request *needs* something for each thing that it touches: each key, producer and session. This file lists
//! that for every operation, so a new one does not compile before somebody has thought of it. What no rule allows is
//! refused.
//!
//! The leader looks at the rules when it decides a request, against the same state as for everything else. So a rule
//! begins and ends between two requests. Reads and deliveries are checked against the state that they show.
//!
//! A session belongs to the certificate that has opened it. Its instance begins with a digest of the name there.

use sequor_protocol::{Branch, Compare, Grant, Instance, Keys, OpenSession, ProducerId, Purpose, Recipe, Refusal, Request, Rule, Scope, Step, Transact};
use xxhash_rust::xxh3::xxh3_64;

use super::rules::Grants;
pub use super::rules::{Access, Asker};
use crate::machine::Machine;
use crate::ops::Operation;

/// What a request touches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need {
    /// Every client may touch this that has at least one rule.
    AnyRule {
        /// The rule that the refusal names, if the client has none.
        suggested: Rule,
    },
    /// What this allows.
    Grant(Grant),
    /// The end of the log: new records of this producer or session.
    Append(ProducerId),
    /// The numbers of this producer or session.
    Producer(ProducerId),
    /// The end of this session, and of its keys.
    End(ProducerId),
}

impl Need {
    /// All records.
    pub const READ_LOG: Self = Self::Grant(Grant::ReadLog);
    const READ_STATE: Self = Self::Grant(Grant::ReadState);
    const EVERYTHING: Self = Self::Grant(Grant::Everything);

    /// These keys, only to read them.
    #[must_use]
    pub fn read(keys: &Keys) -> Self {
        Self::Grant(Grant::Keys { keys: keys.clone(), write: false })
    }

    fn write(keys: Keys) -> Self {
        Self::Grant(Grant::Keys { keys, write: true })
    }

    fn name(name: &str) -> Self {
        Self::Grant(Grant::Producers(name.into()))
    }

    fn any_rule(suggested: Rule) -> Self {
        Self::AnyRule { suggested }
    }
}

impl Operation {
    /// What the operation touches.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = self.touches();
        // Whatever it touches, a change is an entry of the log. Without a rule, a client can only end its own sessions.
        if !matches!(self, Self::Revoke(_)) {
            needs.push(Need::any_rule(Rule::AppendLog));
        }
        needs
    }

    fn touches(&self) -> Vec<Need> {
        vec![match self {
            Self::Append(write) => Need::Append(write.batch.producer()),
            Self::Transact(transaction) => return of_transaction(&transaction.asked),
            Self::Open(open) => Need::name(&open.name),
            Self::Resolve(asked) => Need::Producer(asked.producer),
            Self::Annotate(asked) => Need::Producer(asked.producer),
            Self::Retire(asked) => Need::Producer(asked.producer),
            Self::Revoke(asked) => Need::End(asked.session),
            Self::KeepAlive(asked) => return asked.sessions.iter().copied().map(Need::Producer).collect(),
            Self::OpenSession(asked) => Need::any_rule(match asked.purpose {
                Purpose::Writer => Rule::AppendLog,
                Purpose::Lock => Rule::Use(Recipe::Lock, "*".into()),
                Purpose::Lease => Rule::Write(String::new()),
            }),
            Self::Retain(_) | Self::Trim(_) | Self::ChangeMember(_) => Need::EVERYTHING,
            // No client can ask for these.
            Self::EndSession(_)
            | Self::RaiseLevel(_)
            | Self::Commit(_)
            | Self::Carry(_)
            | Self::SettleMembers(_) => Need::EVERYTHING,
        }]
    }
}

/// What a request touches that only reads.
#[must_use]
pub fn needs_to_answer(request: &Request) -> Vec<Need> {
    vec![match request {
        // The brokers tell this to every client that connects.
        Request::GetStatus(_) | Request::ListMembers(_) => return Vec::new(),
        Request::GetEnd(_) => Need::any_rule(Rule::ReadLog),
        Request::ListGuards(_) | Request::Retain(_) => Need::any_rule(Rule::ReadState),
        // Whoever opens a producer looks first where its numbers go on.
        Request::ListProducers(asked) if asked.limit == 1 => Need::name(&asked.from),
        Request::Subscribe(_) => Need::READ_LOG,
        Request::Range(asked) => Need::read(&asked.query.keys),
        Request::Watch(asked) => Need::read(&asked.keys),
        Request::ListGroups(asked) => Need::read(&asked.keys),
        Request::Resolve(asked) => Need::Producer(asked.producer),
        // How long a lease lives is no secret. Which keys it has is one.
        Request::ListLeases(asked) if (asked.limit, asked.keys) == (1, 0) => Need::any_rule(Rule::ReadState),
        Request::ListProducers(_) | Request::ListLeases(_) => Need::READ_STATE,
        Request::CopyPiece(_) => Need::EVERYTHING,
        // These are no questions.
        Request::Open(_)
        | Request::Append(_)
        | Request::Annotate(_)
        | Request::Retire(_)
        | Request::OpenSession(_)
        | Request::KeepAlive(_)
        | Request::Revoke(_)
        | Request::Transact(_)
        | Request::Trim(_)
        | Request::ChangeMember(_) => Need::EVERYTHING,
    }]
}

fn of_transaction(asked: &Transact) -> Vec<Need> {
    let of_scope = |scope: &Scope| match scope {
        Scope::Prefix(prefix) => Need::write(Keys::prefix(prefix.clone())),
        Scope::Producer(name) => Need::name(name),
        Scope::Log => Need::EVERYTHING,
    };
    // One without a producer has an id of its own instead.
    let mut needs = Vec::new();
    if asked.once.is_none() {
        needs.push(Need::Producer(asked.producer));
    }
    needs.extend(asked.when.iter().filter_map(Compare::keys).map(Need::read));
    for Branch { steps, batch } in [&asked.then, &asked.otherwise] {
        needs.extend(batch.iter().map(|_| Need::Append(asked.producer)));
        for step in steps {
            match step {
                Step::Get(query) => needs.push(Need::read(&query.keys)),
                Step::Put { key, lease, .. } => {
                    needs.push(Need::write(Keys::One(key.clone())));
                    needs.extend(lease.map(Need::Producer));
                }
                Step::Add { key, .. } => {
                    let key = Keys::One(key.clone());
                    needs.extend([Need::read(&key), Need::write(key)]);
                }
                Step::Delete { keys, .. } => needs.push(Need::write(keys.clone())),
                Step::Guard { scope, lease } => needs.extend([of_scope(scope), Need::Producer(*lease)]),
                Step::Unguard(scope) => needs.push(of_scope(scope)),
            }
        }
    }
    needs
}

impl Machine {
    /// Checks whether somebody may touch all this.
    ///
    /// # Errors
    /// [`Refusal::NotAllowed`], with the first rule that is missing. [`Refusal::Administrator`] if a gateway asks for one.
    pub fn check_access(&self, asker: &Asker, needs: &[Need]) -> Result<(), Refusal> {
        let access = self.kv.access();
        let without = |client: &str, rule: &Rule| {
            Err(Refusal::NotAllowed { client: client.to_owned(), lacks: rule.to_string() })
        };
        let is_administrator = access.is_administrator(&asker.name);
        match asker.gateway() {
            None if is_administrator => return Ok(()),
            None => {}
            // Everybody may ask this.
            Some(_) if needs.is_empty() => {}
            Some(_) if is_administrator => {
                return Err(Refusal::Administrator { client: asker.name.clone() });
            }
            Some(gateway) if !access.may_ask_for(gateway, &asker.name) => {
                return without(gateway, &Rule::Impersonate((&*asker.name).into()));
            }
            Some(_) => {}
        }
        let grants = access.of(&asker.name);
        match needs.iter().find_map(|need| self.lacks(asker, grants, need)) {
            Some(lacks) => without(&asker.name, &lacks),
            None => Ok(()),
        }
    }

    /// The rule that somebody lacks for this need.
    fn lacks(&self, asker: &Asker, grants: &Grants, need: &Need) -> Option<Rule> {
        let without = |wanted: &Grant| (!grants.cover(wanted)).then(|| Rule::for_grant(wanted));
        match need {
            Need::AnyRule { suggested } => grants.is_empty().then(|| suggested.clone()),
            Need::Grant(wanted) => without(wanted),
            Need::End(session) => self.lacks(asker, grants, &Need::Producer(*session)).or_else(|| {
                // All who come through a gateway share its certificate, and so its sessions.
                let is_shared = asker.gateway().is_some() || OpenSession::CHOSEN.contains(session);
                let mut keys = self.kv.attached_to(*session, &[]).take_while(|_| is_shared);
                keys.find_map(|key| without(&Grant::Keys { keys: Keys::One(key), write: true }))
            }),
            // It may have come from another system, and belongs to nobody.
            Need::Producer(lease) if OpenSession::CHOSEN.contains(lease) => None,
            Need::Append(producer) | Need::Producer(producer) => match self.producers.name(*producer) {
                Some(name) => without(&Grant::Producers((&**name).into())),
                // That a session has ended is no secret.
                None if self.sessions.instance(*producer).is_some_and(|it| !is_of(it, asker)) => {
                    Some(Rule::Admin)
                }
                None if matches!(need, Need::Append(_)) => without(&Grant::AppendLog),
                None => None,
            },
        }
    }
}

/// A request as this client means it: the same instance, if another certificate named it, is another one.
pub fn meant_by(asker: &Asker, mut request: Request) -> Request {
    if let Request::OpenSession(OpenSession { instance: Instance(bytes), .. }) = &mut request {
        bytes[..8].copy_from_slice(&digest_of(asker));
    }
    request
}

pub(crate) fn is_of(Instance(bytes): Instance, asker: &Asker) -> bool {
    bytes[..8] == digest_of(asker)
}

/// How the instances of sessions begin that this certificate has opened.
pub fn digest_of(asker: &Asker) -> [u8; 8] {
    xxh3_64(asker.certificate().as_bytes()).to_le_bytes()
}
