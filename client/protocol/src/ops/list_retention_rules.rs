//! Listing the retentions that topics inherit.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{Rejection, StreamKind};

/// Requests all retention rules, ordered by prefix. The first one is the cluster's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRetentionRulesRequest;

impl Rpc for ListRetentionRulesRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        Ok(())
    }
}
