//! Reports of stale lock holders: clients that tried to write after losing their lock. The brokers reject such writes,
//! and each report is kept for an hour.
//!
//! The rejected client writes the report itself, once per fencing token. It needs the ACL rule `fence SCOPE` for that.

use std::time::Duration;

use tokio::time::timeout;

use crate::{
    Locks,
    client::{Client, REVOKE_TIMEOUT},
    core::Transaction,
    error::{AppendError, CallError},
    keys::kv::KvError,
    locks::lock::LockQueueEntry,
    network::driver_commands::DriverCommand,
    protocol::{Compare, FenceScope, KeyValue, Op, RangeQuery, Rejection, Revision, Token},
    stored::{
        StoredValue as _,
        locks::{REJECTED_WRITE, RejectedWriteReport},
    },
};

/// How long the report of a stale lock holder is kept. A report is usable only while the key history still shows who
/// held the lock: see [`Kv::set_retention`](crate::Kv::set_retention).
const REPORT_TTL: Duration = Duration::from_secs(3600);

/// A former lock holder that still tried to write. Returned by [`Locks::stale_holders`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StaleLockHolder {
    /// The former holder, with its fencing token.
    pub entry: LockQueueEntry,
    /// The fenced scope of the write.
    pub scope: FenceScope,
    /// When the first write was rejected, in milliseconds since the Unix epoch, by the former holder's clock.
    pub at_ms: i64,
}

impl Locks<'_> {
    /// Returns the former holders of a lock whose writes to its fenced scope were rejected in the last hour. A former
    /// holder is missing if it lost its connection before it could report the rejection, or lacks the ACL rule
    /// `fence SCOPE`. Reading the reports requires `read state`.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed, and
    /// [`KvError::Decode`] if an entry cannot be decoded.
    pub async fn stale_holders(self, lock: &str) -> Result<Vec<StaleLockHolder>, KvError> {
        let reports = self.client.kv().all(RangeQuery::new(REJECTED_WRITE.all_keys())).await?;
        let mut all = Vec::new();
        for report in &reports.page.items {
            // A malformed report may be about another lock.
            let (Some(token), Ok(RejectedWriteReport { scope, needed, at_ms })) =
                (parse_token_from_report(report), RejectedWriteReport::decode(report))
            else {
                continue;
            };

            // A client that does not know the scopes of a token may report it for any rejected write. Count the report
            // for this lock only if this lock also issued the token that the write needed.
            if self.holder_of_token(lock, needed).await?.is_some()
                && let Some(entry) = self.holder_of_token(lock, token).await?
            {
                all.push(StaleLockHolder { entry, scope, at_ms });
            }
        }
        Ok(all)
    }

    /// Returns the holder that acquired the lock with this fencing token, unless that revision is compacted.
    async fn holder_of_token(self, lock: &str, token: Token) -> Result<Option<LockQueueEntry>, KvError> {
        match self.entries_at(lock, Some(Revision(token.0))).await {
            Err(KvError::Read(CallError::Rejected(Rejection::Compacted { .. }))) => Ok(None),
            known => Ok(known?.into_iter().find(|entry| entry.token == Some(token))),
        }
    }
}

impl Client {
    /// Writes a report if a write was rejected because its fencing token is stale.
    pub(crate) async fn report_if_stale_holder(&self, error: &AppendError) {
        if let Some(Rejection::FencingTokenRequired { scope, token, .. }) = error.rejection() {
            let at_ms = self.config().wall_clock_ms();
            let attempt = RejectedWriteReport { scope: scope.clone(), needed: *token, at_ms };
            // The report is best effort: the write is rejected either way.
            let _best_effort = timeout(REVOKE_TIMEOUT, self.write_stale_holder_report(&attempt)).await;
        }
    }

    async fn write_stale_holder_report(&self, attempt: &RejectedWriteReport) -> Result<(), KvError> {
        let scope = attempt.scope.clone();
        let tokens = self
            .send_command(|reply| DriverCommand::GetTokens { scope, reply })
            .await
            .ok_or(CallError::Closed)?;

        for token in tokens.into_iter().filter(|token| *token <= attempt.needed) {
            let key =
                REJECTED_WRITE.key_with_suffix(&attempt.scope.qualified_name(), format!("{:016x}", token.0));
            if self.kv().get(key.clone()).await?.is_some() {
                continue;
            }
            let session = self.anonymous_producer(REPORT_TTL).open().await?;
            let report = Op::put(key.clone(), attempt.encode()).with_lease(session.initial_state().id);
            session.transact(Transaction::new().when(Compare::absent(key)).then(report)).await?;
        }
        Ok(())
    }
}

/// Parses the fencing token in the key of a report.
fn parse_token_from_report(report: &KeyValue) -> Option<Token> {
    let (_, digits) = report.key.split_last_chunk::<16>()?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok().map(Token)
}
