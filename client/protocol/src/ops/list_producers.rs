//! Which producers there are, and what is known of them.

use serde::{Deserialize, Serialize};

use super::{Op, Producer};
use crate::{Refusal, StreamKind, limits::check_name};

/// Which producers there are: a page of their table. One name is a page of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListProducers {
    /// Only this name and those behind it, in the order of their bytes; empty for all.
    pub from: String,
    /// Most producers wanted. The answer may hold fewer, and says where it ends.
    pub limit: u32,
}

impl Op for ListProducers {
    const STREAM: StreamKind = StreamKind::Requests;

    fn changes(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.from.is_empty() { Ok(()) } else { check_name(&self.from) }
    }
}

/// A page of the table of producers, in the order of their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Producers {
    /// The producers.
    pub producers: Vec<Producer>,
    /// The name with which the next page begins. None if this is the last page.
    pub next: Option<String>,
}

impl Producers {
    /// The first one, if it has this name.
    #[must_use]
    pub fn named(self, name: &str) -> Option<Producer> {
        self.producers.into_iter().next().filter(|first| first.name == name)
    }
}
