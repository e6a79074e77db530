//! Former holders of a lock that still tried to write. The brokers refuse such writes, and a note about them is kept
//! for an hour.
//!
//! ```text
//!   \0late\0TOKEN -> Attempt        ends with the session in which it was written
//! ```
//!
//! The refused client writes the note itself, once.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    client::{Client, FAREWELL},
    core::{Failure, Transaction},
    error::{AppendError, CallError},
    keys::kv::KvError,
    locks::lock::Claimant,
    network::command::Command,
    protocol::{Compare, KeyValue, Keys, Query, Refusal, Revision, Scope, Step, Token},
};

/// How long a note is kept. The history of keys must still show who held the lock: see
/// [`Kv::retain`](crate::Kv::retain).
const KEPT: Duration = Duration::from_secs(3600);
const PREFIX: &[u8] = b"\0late\0";

/// The value of a note.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Attempt {
    scope: Scope,
    /// The token that the write needed.
    needed: Token,
    at_ms: i64,
}

/// A former holder of a lock that still tried to write, from [`Client::superseded`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superseded {
    /// The former holder, with its token.
    pub claimant: Claimant,
    /// The guarded scope of the write.
    pub scope: Scope,
    /// Time of the first refusal by the former holder's clock. Milliseconds since 1970.
    pub at_ms: i64,
}

impl Client {
    /// The former holders of a lock that tried to write to its guarded scope in the last hour. The brokers refused
    /// these writes. A former holder is missing here if its connection broke before it could write the note.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn superseded(&self, lock: &str) -> Result<Vec<Superseded>, KvError> {
        let notes = self.kv().all(Query::new(Keys::prefix(PREFIX))).await?;
        let mut all = Vec::new();
        for (token, Attempt { scope, needed, at_ms }) in notes.selection.items.iter().filter_map(read) {
            // A client also notes the tokens whose scopes it does not know. The write belongs to this lock if the
            // missing token does, too.
            if self.granted(lock, needed).await?.is_some()
                && let Some(claimant) = self.granted(lock, token).await?
            {
                all.push(Superseded { claimant, scope, at_ms });
            }
        }
        Ok(all)
    }

    /// The claimant that got this token with the lock, if the history still shows it.
    async fn granted(&self, lock: &str, token: Token) -> Result<Option<Claimant>, KvError> {
        match self.claimants_at(lock, Some(Revision(token.0))).await {
            Err(KvError::Read(CallError::Refused(Refusal::Compacted { .. }))) => Ok(None),
            known => Ok(known?.into_iter().find(|claimant| claimant.token == Some(token))),
        }
    }

    /// Writes a note if a write was refused because its token is too old.
    pub(crate) async fn note_refused(&self, error: &AppendError) {
        if let AppendError::Failed(Failure::Refused(Refusal::Guarded { scope, token, .. })) = error {
            let at_ms = self.config().wall_clock();
            let attempt = Attempt { scope: scope.clone(), needed: *token, at_ms };
            // The write stays refused, even if the note is lost.
            let _unheard = timeout(FAREWELL, self.note(&attempt)).await;
        }
    }

    async fn note(&self, attempt: &Attempt) -> Result<(), KvError> {
        let scope = attempt.scope.clone();
        let tokens =
            self.command(|reply| Command::Carried { scope, reply }).await.ok_or(CallError::Closed)?;
        for token in tokens.into_iter().filter(|token| *token <= attempt.needed) {
            let key: Bytes = [PREFIX, format!("{:016x}", token.0).as_bytes()].concat().into();
            if self.kv().get(key.clone()).await?.is_some() {
                continue;
            }
            let session = self.session(KEPT).open().await?;
            let value = postcard::to_stdvec(attempt).expect("an attempt has a postcard form");
            let note = Step::put(key.clone(), value).with_lease(session.opened().id);
            session.transact(Transaction::new().when(Compare::absent(key)).then(note)).await?;
        }
        Ok(())
    }
}

fn read(note: &KeyValue) -> Option<(Token, Attempt)> {
    let token = std::str::from_utf8(note.key.get(PREFIX.len()..)?).ok()?;
    let attempt = postcard::from_bytes(note.value.as_ref()?).ok()?;
    Some((Token(u64::from_str_radix(token, 16).ok()?), attempt))
}
