//! Creating streams and forks. To ask twice for the same stream is harmless.

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use sequor_client::{Compare, Keys, Query, Relation, Step, Transaction, protocol::ProducerId};

use crate::{streams::{storage::{about::{About, Expiry, ExpiryRule, Fork, Inherited, essence}, chunk::{Chunk, Header, Request}, keys::{self, Place}}, name::Name, offset::{self, Offset}, Found, Streams, with_slack}, server::refusal::Refusal};

/// Type of a stream that was created without one.
const UNTYPED: &str = "application/octet-stream";
/// The shortest that the lease of a stream lives.
const EXPIRY_MIN: Duration = Duration::from_millis(500);
/// The longest that a lease lives.
const EXPIRY_MAX: Duration = Duration::from_secs(315_576_000);

/// The stream that somebody wants.
#[derive(Clone, Debug)]
pub(crate) struct Creation {
    pub(crate) content_type: Option<String>,
    pub(crate) expiry: Option<ExpiryRule>,
    pub(crate) is_closed: bool,
    pub(crate) fork: Option<ForkOf>,
    /// The first messages, as in an append.
    pub(crate) data: Bytes,
    pub(crate) count: u64,
}

/// Where a fork begins.
#[derive(Clone, Debug)]
pub(crate) struct ForkOf {
    pub(crate) source: Name,
    /// None: at its end.
    pub(crate) at: Option<Offset>,
    /// So many messages or bytes behind that.
    pub(crate) beyond: u64,
}

/// A stream that is there as somebody wants it.
#[derive(Clone, Debug)]
pub(crate) struct Created {
    pub(crate) about: About,
    pub(crate) next: Offset,
    pub(crate) is_closed: bool,
    /// It was not there before.
    pub(crate) is_new: bool,
}

impl Streams {
    /// Creates a stream, or finds it as it is wanted.
    ///
    /// # Errors
    /// 409 if there is a stream of this name with another type, end or source. 400, 404 or 409 if it is to be a fork,
    /// and its source is not there, or not long enough.
    pub(crate) async fn create(&self, name: &Name, creation: &Creation) -> Result<Created, Refusal> {
        loop {
            if let Some(there) = self.look(name).await? {
                if there.about.deleted {
                    return Err(Refusal::conflict(
                        "a stream of this name was deleted, and is kept for its forks: the name is free when they are deleted",
                    ));
                }
                if self.lives(&there).await? {
                    return self.compare(&there, creation).await;
                }
                self.remove(&there).await?;
            }
            if let Some(created) = self.try_to_create(name, creation).await? {
                return Ok(created);
            }
        }
    }

    /// Whether a stream is the one that is wanted.
    async fn compare(&self, there: &Found, creation: &Creation) -> Result<Created, Refusal> {
        let (end, is_closed) = self.end(there).await?;
        let about = &there.about;
        let fork = |fork: &Fork| (fork.from.clone(), fork.position, fork.beyond);
        let wanted_fork = creation.fork.as_ref().map(|one| {
            // Without an offset, it is the end as it was then.
            let position = one.at.map(|at| at.position).or(about.fork.as_ref().map(|fork| fork.position));
            (one.source.to_string(), position.unwrap_or_default(), one.beyond)
        });
        let usual = if about.fork.is_some() { &about.content_type } else { UNTYPED };
        let wanted_type = creation.content_type.as_deref().unwrap_or(usual);
        let rule = about.expiry.as_ref().map(|expiry| &expiry.rule);
        // A fork without an expiry of its own has that of its source.
        let has_same_end =
            creation.expiry.as_ref() == rule || creation.expiry.is_none() && about.fork.is_some();
        let difference = if essence(wanted_type) != essence(&about.content_type) {
            format!("is {}", about.content_type)
        } else if !has_same_end {
            "ends at another time".to_owned()
        } else if creation.is_closed != is_closed {
            (if is_closed { "is closed" } else { "is open" }).to_owned()
        } else if wanted_fork != about.fork.as_ref().map(fork) {
            "has another source".to_owned()
        } else {
            let next = Offset { position: end, line: about.line };
            return Ok(Created { about: (**about).clone(), next, is_closed, is_new: false });
        };
        Err(Refusal::conflict(format!("there is a stream of this name, and it {difference}")))
    }

    /// Creates a stream. None if somebody else was faster, or has changed the source.
    async fn try_to_create(&self, name: &Name, creation: &Creation) -> Result<Option<Created>, Refusal> {
        let id = rand::random_range(1..offset::END);
        let place = Place { name: name.clone(), id };
        let mut transaction = Transaction::new().when(Compare::absent(keys::about(name)));
        let content_type = creation.content_type.clone().unwrap_or_else(|| UNTYPED.to_owned());
        let mut about = About::new(id, self.shared.history, content_type);
        let mut rule = creation.expiry.clone();
        if let Some(fork) = &creation.fork {
            let source = self.source(fork).await?;
            self.inherit(&mut about, fork, &source, creation).await?;
            rule = rule.or_else(|| source.about.expiry.as_ref().map(|expiry| expiry.rule.clone()));
            let unchanged =
                Compare::Modified(Keys::One(keys::about(&fork.source)), Relation::Equal, source.modified);
            transaction = transaction.when(unchanged);
            for inherited in &about.inherited {
                transaction = transaction.then(Step::put(inherited.place()?.fork(&place), ""));
            }
        }
        let mut alive = Step::put(place.alive(), "");
        if let Some(rule) = rule {
            let expiry = self.begin_expiry(rule).await?;
            let lease = ProducerId(expiry.lease);
            alive = alive.with_lease(lease);
            transaction = transaction.then(Step::put(place.ends(), "").with_lease(lease));
            about.expiry = Some(expiry);
        }
        let begin = about.begin();
        let end = begin + creation.count;
        let value = serde_json::to_vec(&about).expect("it has string keys");
        transaction = transaction.then(Step::put(keys::about(name), value)).then(alive);
        let header =
            |first, requests, tag, parts| Header { first, summed_up: begin, seq: None, tag, parts, requests };
        if creation.count > 0 {
            let bytes = u32::try_from(creation.data.len()).expect("a body is bounded");
            let request = Request { count: creation.count, bytes, numbered: None };
            let tag = rand::random();
            let parts = self.put_parts(&place, tag, &creation.data, false).await?;
            let data: &[&[u8]] = if parts > 0 { &[] } else { &[&creation.data] };
            let chunk = header(begin, vec![request], tag, parts).encode(data, about.is_json());
            transaction = transaction.then(Step::put(place.chunk(end), chunk));
        }
        if creation.is_closed {
            transaction = transaction
                .then(Step::put(place.closing(end), header(end, Vec::new(), 0, 0).encode(&[], false)));
        }
        let done = self.transact(transaction).await;
        let is_there = match &done {
            Ok(done) if done.unmet.is_none() => true,
            // It may be this very stream, if the transaction was sent twice.
            _ => self.look(name).await?.is_some_and(|there| there.place == place),
        };
        if !is_there && let Some(Expiry { lease, .. }) = &about.expiry {
            // It ends by itself if this fails.
            let _ended = self.shared.client.revoke(ProducerId(*lease)).await;
        }
        done?;
        let next = Offset { position: end, line: about.line };
        Ok(is_there.then_some(Created { about, next, is_closed: creation.is_closed, is_new: true }))
    }

    /// Grants the lease of a stream that expires.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn begin_expiry(&self, rule: ExpiryRule) -> Result<Expiry, Refusal> {
        let ttl = match &rule {
            ExpiryRule::Idle(seconds) => with_slack(Duration::from_secs(*seconds)),
            ExpiryRule::At(moment) => self.until(*moment).await?,
        };
        let lease = self.shared.client.grant(ttl.clamp(EXPIRY_MIN, EXPIRY_MAX)).await;
        Ok(Expiry { lease: lease.map_err(Refusal::unwritten)?.0, rule })
    }

    /// How long it is until a moment, by the clock of the cluster. Zero if it is over.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn until(&self, moment: Timestamp) -> Result<Duration, Refusal> {
        let left = moment.as_millisecond().saturating_sub(self.now_ms().await?);
        Ok(Duration::from_millis(u64::try_from(left).unwrap_or_default()))
    }

    async fn source(&self, fork: &ForkOf) -> Result<Found, Refusal> {
        let source = self.look(&fork.source).await?;
        let source =
            source.ok_or_else(|| Refusal::new(404, format!("there is no stream {} to fork", fork.source)))?;
        if source.about.deleted {
            return Err(Refusal::conflict(format!("the stream {} was deleted", fork.source)));
        }
        if self.lives(&source).await? { Ok(source) } else { Err(self.expired(&source).await) }
    }

    /// Gives a fork what it has from its source.
    async fn inherit(
        &self,
        about: &mut About,
        fork: &ForkOf,
        source: &Found,
        creation: &Creation,
    ) -> Result<(), Refusal> {
        let wanted = &source.about.content_type;
        if let Some(other) = creation.content_type.as_ref().filter(|one| essence(one) != essence(wanted)) {
            return Err(Refusal::conflict(format!("the source is {wanted}, and not {other}")));
        }
        let (end, _) = self.end(source).await?;
        let position = fork.at.map_or(Ok(end), |at| {
            if at.position > end { Ok(at.position) } else { source.about.position(at) }
        })?;
        if position > end {
            return Err(Refusal::malformed("Stream-Fork-Offset is behind the end of the source"));
        }
        let mut until = position;
        if fork.beyond > 0 {
            let boundary = self.boundary(source, position).await?;
            until = position.saturating_add(fork.beyond);
            if until > boundary {
                return Err(Refusal::malformed(format!(
                    "Stream-Fork-Sub-Offset is {}, and the message there ends after {}",
                    fork.beyond,
                    boundary - position
                )));
            }
        }
        about.line = source.about.line;
        about.former = source.about.former.clone();
        about.content_type = creation.content_type.clone().unwrap_or_else(|| wanted.clone());
        about.fork = Some(Fork { from: fork.source.to_string(), position, beyond: fork.beyond });
        about.inherited = source.about.inherited.clone();
        about.inherited.push(Inherited::new(&source.place, u64::MAX));
        for inherited in &mut about.inherited {
            inherited.until = inherited.until.min(until);
        }
        Ok(())
    }

    /// Where the request that has added the message at a position has ended.
    async fn boundary(&self, source: &Found, position: u64) -> Result<u64, Refusal> {
        let place = match source.about.inherited.iter().find(|one| one.until > position) {
            Some(inherited) => (inherited.place()?, inherited.until),
            None => (source.place.clone(), u64::MAX),
        };
        let query = Query::new(place.0.after(position)).limit(1);
        let chunk = self.kv().range(query).await.map_err(Refusal::unread)?.selection.items.pop();
        let Some(chunk) = chunk else { return Ok(position) };
        let chunk = Chunk::decode(&chunk.value.unwrap_or_default(), source.about.is_json());
        let chunk = chunk.map_err(|error| Refusal::new(500, error.to_string()))?;
        Ok(chunk.boundary_after(position).min(place.1).max(position))
    }
}
