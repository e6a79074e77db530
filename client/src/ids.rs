//! Unique numbers: each range is given to one caller for ever.
//!
//! ```text
//!   \0ids\0NAME\0           -> the first number that was never given
//!   \0ids\0NAME\0open\0FROM -> Claim       a range that was reserved and is not confirmed
//!   \0ids\0NAME\0kept\0FROM -> nothing     ends with the lease of that claim: then the range is free
//! ```
//!
//! A caller that *takes* a range owns it, and the unused numbers are gaps. A caller that *reserves* a range must
//! confirm it in time. Otherwise somebody else gets it, so in the end there is no gap.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::{task::JoinHandle, time::timeout};

use crate::{
    client::{Client, FAREWELL},
    core::Transaction,
    error::CallError,
    keys::{
        contention::Contention,
        kv::{Kv, KvError},
    },
    protocol::{
        Compare, KeyValue, Keys, ProducerId, Query, Refusal, Relation, Revision, Step, limits::NAME_BYTES_MAX,
    },
    recipe::{is_name, reserved},
};

/// Why numbers were not given out or not confirmed.
#[derive(Clone, Debug, Error)]
pub enum IdsError {
    /// The range is no longer reserved: its time is over, or it was confirmed or given back. Somebody else may have it.
    #[error("this range is not reserved by this claim any more")]
    Gone,
    /// Somebody has set the keys of these numbers back, so the numbers were given out twice.
    #[error("the numbers from {from} on were given before revision {revision}, and again in it")]
    GivenTwice {
        /// The first of the numbers.
        from: u64,
        /// The revision that gave them out again.
        revision: Revision,
    },
    /// The name is invalid, or it has no numbers left.
    #[error(
        "a name has 1 to {NAME_BYTES_MAX} bytes, no control characters; and there are numbers up to {}",
        u64::MAX
    )]
    Range,
    /// The cluster has not answered.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Keys could not be read or written. Numbers of a request without an answer are never given out.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// A reserved range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    /// The numbers. The end is exclusive.
    pub range: Range<u64>,
    /// Identifies the reservation. A later reservation of the same numbers has another claim.
    pub claim: ProducerId,
}

/// The value of a reserved range's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    end: u64,
    /// The range must be confirmed before this lease ends. 0 if the range was given back.
    lease: ProducerId,
}

impl Claim {
    fn value(&self) -> Bytes {
        postcard::to_stdvec(self).expect("a claim has a postcard form").into()
    }
}

/// A range that is not confirmed.
struct Open {
    range: Range<u64>,
    /// Whether somebody can still confirm it.
    is_reserved: bool,
    /// The revision that wrote it.
    modified: Revision,
}

/// The state of a name's numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The first number that was never given out.
    pub next: u64,
    /// Ranges that are reserved and not confirmed.
    pub reserved: Vec<Range<u64>>,
    /// Ranges that were given back or not confirmed in time. They are given out next.
    pub free: Vec<Range<u64>>,
    /// Number of ranges that the history of keys still shows. The check proved that no two of them overlap. Count.
    pub proven: u64,
    /// The first number of these ranges.
    pub proven_from: u64,
}

/// Unique numbers of one name, from [`Client::ids`].
///
/// ```no_run
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let ids = client.ids("order");
/// println!("these ten are ours for ever: {:?}", ids.take(10).await?);
///
/// // Without a hole: a number that is not confirmed in time is given to somebody else.
/// let invoice = ids.reserve(1, std::time::Duration::from_secs(60)).await?;
/// println!("write invoice {}, and then say so", invoice.range.start);
/// ids.confirm(&invoice).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Ids {
    client: Client,
    kv: Kv,
    name: String,
}

impl Ids {
    /// Takes `count` consecutive numbers, at least one. Nobody else ever gets them.
    ///
    /// # Errors
    ///
    /// [`IdsError`].
    pub async fn take(&self, count: u64) -> Result<Range<u64>, IdsError> {
        let count = count.max(1);
        let by = i64::try_from(count).ok().filter(|_| is_name(&self.name)).ok_or(IdsError::Range)?;
        match self.kv.add(self.key(), by).await {
            Ok(end) => Ok(end - count..end),
            Err(error) if matches!(error.refusal(), Some(Refusal::NoCounter { .. })) => Err(IdsError::Range),
            Err(error) => Err(error.into()),
        }
    }

    /// Reserves up to `count` consecutive numbers for `time` (500 ms to an hour). Numbers that others have not
    /// confirmed in time come first.
    ///
    /// # Errors
    ///
    /// [`IdsError`].
    pub async fn reserve(&self, count: u64, time: Duration) -> Result<Reserved, IdsError> {
        if !is_name(&self.name) {
            return Err(IdsError::Range);
        }
        let (count, mut contention) = (count.max(1), Contention::new(&self.client));
        let mut claim = self.client.grant(time).await?;
        loop {
            match self.try_to_reserve(count, claim).await {
                Ok(Some(range)) => return Ok(Reserved { range, claim }),
                Ok(None) => contention.pause().await?,
                // Its time has passed while others were faster, or while this process was frozen.
                Err(IdsError::Kv(error)) if matches!(error.refusal(), Some(Refusal::NoSuchLease { .. })) => {
                    contention.pause().await?;
                    claim = self.client.grant(time).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reserves a free range, or else new numbers. None if another client was faster.
    async fn try_to_reserve(&self, count: u64, claim: ProducerId) -> Result<Option<Range<u64>>, IdsError> {
        let open = |start, end, lease| Step::put(self.range_key("open", start), Claim { end, lease }.value());
        let (range, take) = match self.open().await?.into_iter().find(|open| !open.is_reserved) {
            Some(Open { range, modified, .. }) => {
                let end = range.end.min(range.start.saturating_add(count));
                let key = Keys::One(self.range_key("open", range.start));
                let unmoved = Transaction::new().when(Compare::Modified(key, Relation::Equal, modified));
                let rest = (end < range.end).then(|| open(end, range.end, ProducerId(0)));
                (range.start..end, rest.into_iter().fold(unmoved, Transaction::then))
            }
            None => {
                let next = self.kv.get(self.key()).await?;
                let (start, modified) = match &next {
                    Some(next) => (number(next)?, next.modified),
                    None => (0, Revision(0)),
                };
                let end = start.checked_add(count).ok_or(IdsError::Range)?;
                let unmoved = Compare::Modified(Keys::One(self.key()), Relation::Equal, modified);
                (start..end, Transaction::new().when(unmoved).then(Step::put(self.key(), end.to_string())))
            }
        };
        let kept = Step::put(self.range_key("kept", range.start), "").with_lease(claim);
        let take = take.then(open(range.start, range.end, claim)).then(kept);
        Ok(self.kv.transact(take).await?.unmet.is_none().then_some(range))
    }

    /// Confirms that reserved numbers are used. From then on nobody else gets them. It can be repeated as long as the
    /// brokers keep the history of keys ([`Kv::retain`]).
    ///
    /// # Errors
    ///
    /// [`IdsError::Gone`] if this range is not reserved by this claim: somebody else may use the numbers.
    pub async fn confirm(&self, reserved: &Reserved) -> Result<(), IdsError> {
        match self
            .settle(reserved, Step::delete(Keys::One(self.range_key("open", reserved.range.start))))
            .await
        {
            Err(IdsError::Gone) if self.was_confirmed(reserved).await? => Ok(()),
            settled => settled,
        }
    }

    /// Whether this claim was the last one on the range. Only a confirmation deletes the key.
    async fn was_confirmed(&self, Reserved { range, claim }: &Reserved) -> Result<bool, IdsError> {
        let own = Claim { end: range.end, lease: *claim }.value();
        let history = self.kv.history(self.range_key("open", range.start), None, 2).await?.selection.items;
        Ok(matches!(&history[..], [deleted, last] if deleted.value.is_none() && last.value == Some(own)))
    }

    /// Gives reserved numbers back. The next caller gets them at once.
    ///
    /// # Errors
    ///
    /// As of [`Ids::confirm`].
    pub async fn give_back(&self, reserved: &Reserved) -> Result<(), IdsError> {
        let free = Claim { end: reserved.range.end, lease: ProducerId(0) };
        self.settle(reserved, Step::put(self.range_key("open", reserved.range.start), free.value())).await?;
        // Nothing depends on its lease any more. If the cluster does not hear this, the lease ends by itself.
        let _unheard = timeout(FAREWELL, self.client.revoke(reserved.claim)).await;
        Ok(())
    }

    async fn settle(&self, Reserved { range, claim }: &Reserved, step: Step) -> Result<(), IdsError> {
        let own = Claim { end: range.end, lease: *claim }.value();
        let ours = Compare::Value(Keys::One(self.range_key("open", range.start)), Relation::Equal, own);
        let over = Step::delete(Keys::One(self.range_key("kept", range.start)));
        let done = self.kv.transact(Transaction::new().when(ours).then(step).then(over)).await?;
        if done.unmet.is_none() { Ok(()) } else { Err(IdsError::Gone) }
    }

    /// The state of the numbers. This also searches the history of keys for numbers that were given out twice.
    ///
    /// # Errors
    ///
    /// [`IdsError`].
    pub async fn tally(&self) -> Result<Tally, IdsError> {
        let next = self.kv.get(self.key()).await?.as_ref().map_or(Ok(0), number)?;
        let (proven, proven_from) = self.prove().await?;
        let mut tally = Tally { next, proven, proven_from, ..Tally::default() };
        for Open { range, is_reserved, .. } in self.open().await? {
            if is_reserved { tally.reserved.push(range) } else { tally.free.push(range) }
        }
        Ok(tally)
    }

    /// Goes back through the ranges that were given out, and checks that each begins at the end of the one before it.
    /// Returns their number, and the beginning of the oldest one.
    async fn prove(&self) -> Result<(u64, u64), IdsError> {
        let (mut count, mut later, mut before) = (0, None::<KeyValue>, None);
        loop {
            let page = self.kv.history(self.key(), before, 0).await?.selection;
            for item in page.items {
                let end = number(&item)?;
                if let Some(later) = later.filter(|later| number(later).is_ok_and(|later| later <= end)) {
                    return Err(IdsError::GivenTwice { from: number(&later)?, revision: later.modified });
                }
                (count, before) = (count + 1, Some(item.modified));
                later = Some(item);
            }
            if page.rest.is_none() {
                break;
            }
        }
        Ok(match later {
            Some(first) if first.version == 1 => (count, 0),
            // The history no longer has the beginning of the oldest range.
            Some(first) => (count - 1, number(&first)?),
            None => (0, 0),
        })
    }

    /// A supply that fetches `block` numbers at a time, ahead of their use. For programs that need millions of numbers.
    #[must_use]
    pub fn supply(&self, block: u64) -> Supply {
        Supply { ids: self.clone(), block: block.max(1), left: 0..0, fetching: None }
    }

    /// The ranges that are not confirmed, in order.
    async fn open(&self) -> Result<Vec<Open>, IdsError> {
        let (kept, open) = (self.range_prefix("kept"), self.range_prefix("open"));
        let both = Keys::between(kept.clone(), [&open[..], b"~"].concat());
        let items = self.kv.all(Query::new(both)).await?.selection.items;
        let start = |prefix: &Bytes, item: &KeyValue| {
            std::str::from_utf8(item.key.strip_prefix(&prefix[..])?).ok()?.parse::<u64>().ok()
        };
        let reserved: BTreeSet<_> = items.iter().filter_map(|item| start(&kept, item)).collect();
        let read = |item: &KeyValue| {
            let start = start(&open, item)?;
            let Claim { end, .. } = postcard::from_bytes(item.value.as_ref()?).ok()?;
            Some(Open { range: start..end, is_reserved: reserved.contains(&start), modified: item.modified })
        };
        Ok(items.iter().filter_map(read).collect())
    }

    fn key(&self) -> Bytes {
        reserved("ids", &self.name)
    }

    fn range_prefix(&self, kind: &str) -> Bytes {
        [&self.key()[..], kind.as_bytes(), b"\0"].concat().into()
    }

    fn range_key(&self, kind: &str, start: u64) -> Bytes {
        [&self.range_prefix(kind)[..], format!("{start:020}").as_bytes()].concat().into()
    }
}

fn number(item: &KeyValue) -> Result<u64, IdsError> {
    let text = item.value.as_deref().and_then(|value| std::str::from_utf8(value).ok());
    text.and_then(|text| text.parse().ok()).ok_or(IdsError::Range)
}

/// Gives out numbers one by one and fetches them ahead, from [`Ids::supply`]. The numbers that are left when it is
/// dropped are never used.
#[derive(Debug)]
pub struct Supply {
    ids: Ids,
    block: u64,
    left: Range<u64>,
    fetching: Option<JoinHandle<Result<Range<u64>, IdsError>>>,
}

impl Supply {
    /// The next number. Waits only if the program uses numbers faster than they arrive.
    ///
    /// # Errors
    ///
    /// [`IdsError`]; the next call tries again.
    pub async fn next(&mut self) -> Result<u64, IdsError> {
        loop {
            if self.fetching.is_none() && self.left.end - self.left.start <= self.block / 2 {
                let (ids, block) = (self.ids.clone(), self.block);
                self.fetching = Some(self.ids.client.spawn(|_| async move { ids.take(block).await }));
            }
            if let Some(next) = self.left.next() {
                return Ok(next);
            }
            let fetching = self.fetching.as_mut().expect("it was begun above");
            let fetched = fetching.await.unwrap_or(Err(IdsError::Call(CallError::Closed)));
            self.fetching = None;
            self.left = fetched?;
        }
    }
}

impl Client {
    /// Unique numbers with this name, starting at 0. The name has 1 to 255 bytes, no control characters.
    #[must_use]
    pub fn ids(&self, name: impl Into<String>) -> Ids {
        Ids { client: self.clone(), kv: self.kv(), name: name.into() }
    }
}
