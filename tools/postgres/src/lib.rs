//! Code shared by `sequor-migrate` and `sequor-capture`: PostgreSQL connection URLs, TLS verification and quoting.
//!
//! This crate is internal.

pub mod libpq_options;
pub mod url;

/// Quotes `text` as an SQL string literal.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
