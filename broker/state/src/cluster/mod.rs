//! The state keeps the genesis, the members, the rules of clients, and an audit of their changes.

pub mod access;
pub mod audit;
pub mod genesis;
pub mod members;
pub mod quotas;
mod renewal;
pub(crate) mod rules;
