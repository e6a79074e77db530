//! Client connections, and the request and subscription streams on them.

pub(super) mod client_connection;
pub(super) mod client_stream;
pub(super) mod requests;
pub(super) mod exchange;
pub(super) mod subscription;
