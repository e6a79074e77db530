//! Cluster-wide state: the initial configuration, the members, ACLs, quotas and shares, and the audit log.

pub(crate) mod acl;
pub mod audit_log;
mod audit_retention;
pub mod authorization;
pub mod initial_state;
mod managed_changes;
pub mod members;
pub(crate) mod ownership;
pub mod quotas;
pub mod restore;
pub mod shared_limits;
