//! Client connections, and the request and subscription streams on them.

pub(super) mod connection;
pub(super) mod frame_reader;
pub(super) mod in_flight_requests;
pub(super) mod request_stream;
pub(super) mod subscription;
