//! Listing and looking up producers.

use serde::{Deserialize, Serialize};

use super::{ProducerInfo, Rpc};
use crate::{Rejection, StreamKind, limits::check_producer_name};

/// Requests a page of the producer table. To look up one name, request a page of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListProducersRequest {
    /// The first name to list, in byte order, or empty to start at the beginning.
    pub from: String,
    /// Maximum number of producers. The response may have fewer, and has a cursor for the next page.
    pub limit: u32,
}

impl ListProducersRequest {
    /// Returns the requested name, if this is a lookup. Its response has no other producer.
    #[must_use]
    pub fn wanted_name(&self) -> Option<&str> {
        (self.limit == 1 && !self.from.is_empty()).then_some(&self.from)
    }
}

impl Rpc for ListProducersRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        if self.from.is_empty() { Ok(()) } else { check_producer_name(&self.from) }
    }
}

/// A page of the producer table, ordered by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerPage {
    /// The producers.
    pub producers: Vec<ProducerInfo>,
    /// The first name of the next page, or `None` if this is the last page.
    pub next: Option<String>,
}

impl ProducerPage {
    /// Returns the first producer of the page if it has this name.
    #[must_use]
    pub fn into_first_if_named(self, name: &str) -> Option<ProducerInfo> {
        self.producers.into_iter().next().filter(|first| first.name == name)
    }
}
