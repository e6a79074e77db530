//! What is guarded.

use serde::{Deserialize, Serialize};

use super::Op;
use crate::{ProducerId, Refusal, Scope, StreamKind, Token};

/// What is guarded, and by which tokens: a page of the guards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListGuards {
    /// Only this scope and those behind it; none for all.
    pub from: Option<Scope>,
    /// Most guards wanted. The answer may hold fewer, and says where it ends.
    pub limit: u32,
}

/// A page of the guards, in the order of their scopes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guards {
    /// The guards.
    pub guards: Vec<Guard>,
    /// The scope with which the next page begins. None if this is the last page.
    pub next: Option<Scope>,
}

/// A guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guard {
    /// What it covers.
    pub scope: Scope,
    /// Who writes there has to carry this.
    pub token: Token,
    /// The session of its holder.
    pub lease: ProducerId,
    /// Whether that session lives. If not, nobody may write there.
    pub is_held: bool,
}

impl Op for ListGuards {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        self.from.as_ref().map_or(Ok(()), Scope::check)
    }
}
