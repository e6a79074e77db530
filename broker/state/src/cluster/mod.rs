//! The cluster itself: how it began, its members, who may do what, and who has changed that.

pub mod access;
pub mod audit;
pub mod genesis;
pub mod members;
pub mod quotas;
mod renewal;
