//! Maintenance of the data directory: checkpoints, scrubs, and repair from peers.

pub(super) mod checkpoints;
pub(super) mod scrubs;
pub(super) mod repair;
pub(super) mod repair_requests;
pub(super) mod recovering;
pub(super) mod bar;
pub(super) mod growth;
