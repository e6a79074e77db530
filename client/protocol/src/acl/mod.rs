//! Access control lists (ACLs): the rules that say what a client may do. `docs/access.md` lists them.
//!
//! A client is identified by the common name in its certificate. Its rules are stored as keys.

pub mod any_kind;
mod object_permissions;
mod permission;
mod quota;
mod rule;

pub use permission::{AclPermission, NamePattern, TopicAccess};
pub use quota::QuotaKind;
pub use rule::{AclRule, ParseAclRuleError};

/// The principal that always has all permissions. `sequor certs init` creates its certificate.
pub const ADMINISTRATOR: &str = "admin";
