//! Cluster-wide state: the initial configuration, the members, ACLs and quotas, and the audit log of their changes.

pub(crate) mod acl;
pub mod audit_log;
pub mod authorization;
pub mod initial_state;
pub mod members;
pub mod quotas;
pub mod restore;
