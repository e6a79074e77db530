//! The read path: catch-up reads, long polling and server-sent events.

pub(crate) mod cache_busting_cursor;
pub(crate) mod catch_up_read;
pub(crate) mod fanout_buffer;
pub(crate) mod live_fanout;
pub(crate) mod sse;
