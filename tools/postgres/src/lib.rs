//! What `sequor-migrate` and `sequor-capture` share: PostgreSQL connection URLs, TLS verification and quoting.
//!
//! This crate is internal.

pub mod libpq;
pub mod url;

/// Text as a value in a statement.
#[must_use]
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
